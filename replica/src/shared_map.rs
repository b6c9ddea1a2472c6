//! An ordered map and an ordered set whose clones share their entries.
//!
//! The replicated tables are cloned for checkpoints and reports, on the thread that sends
//! heartbeats. So the entries lie in sorted chunks behind reference counts. A clone copies one
//! pointer for each chunk, and a change copies the chunk that it touches if a clone still has it.
//! Values that can be large belong in an `Arc`, so that copying a chunk stays cheap.
//!
//! Invariants: no chunk is empty, and the keys ascend through all chunks.

use std::borrow::Borrow;
use std::fmt::{self, Debug};
use std::ops::Bound;
use std::sync::Arc;

/// An ordered map that is cheap to clone. Its methods are those of `BTreeMap`.
#[derive(Clone)]
pub(crate) struct SharedMap<K, V> {
    chunks: Vec<Chunk<K, V>>,
    len: usize,
}

#[derive(Clone)]
struct Chunk<K, V> {
    /// A key that is above all keys of earlier chunks, and not above any key of this chunk. It is
    /// not used in the first chunk.
    lower_bound: K,
    entries: Arc<Vec<(K, V)>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> SharedMap<K, V> {
        SharedMap { chunks: Vec::new(), len: 0 }
    }
}

impl<K, V> SharedMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.iter_from(0, 0)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn last_key(&self) -> Option<&K> {
        self.chunks.last()?.entries.last().map(|(key, _)| key)
    }

    /// The last entry whose value satisfies `is_early`, by binary search. All values that satisfy
    /// it must come before all others.
    pub(crate) fn last_where(&self, is_early: impl Fn(&V) -> bool) -> Option<(&K, &V)> {
        let chunk = self.chunks.partition_point(|chunk| is_early(&chunk.entries[0].1)).checked_sub(1)?;
        let entries = &self.chunks[chunk].entries;
        let (key, value) = &entries[entries.partition_point(|(_, value)| is_early(value)) - 1];
        Some((key, value))
    }

    fn iter_from(&self, chunk: usize, at: usize) -> impl Iterator<Item = (&K, &V)> {
        let first = self.chunks.get(chunk).map_or(&[][..], |chunk| &chunk.entries[at..]);
        let later = self.chunks.iter().skip(chunk + 1).flat_map(|chunk| chunk.entries.iter());
        let entries = first.iter().chain(later);
        #[cfg(test)]
        let entries = entries.inspect(|_| VISITED.set(VISITED.get() + 1));
        entries.map(|(key, value)| (key, value))
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, at) = self.search(key);
        let at = at.ok()?;
        Some(&self.chunks[chunk].entries[at].1)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (chunk, at) = self.search(key);
        let at = at.ok()?;
        Some(&mut self.entries_mut(chunk)[at].1)
    }

    /// The entries from `start` on, in ascending order.
    pub(crate) fn range_from<'a, Q: Ord + ?Sized>(
        &'a self,
        start: Bound<&Q>,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let (Bound::Included(key) | Bound::Excluded(key)) = start else { return self.iter_from(0, 0) };
        match self.search(key) {
            (chunk, Ok(at)) if matches!(start, Bound::Excluded(_)) => self.iter_from(chunk, at + 1),
            (chunk, Ok(at) | Err(at)) => self.iter_from(chunk, at),
        }
    }

    /// The entries of the chunks that `other` does not share, in ascending order. They include all
    /// entries that `other` lacks or has with another value.
    pub(crate) fn not_shared_with<'a>(&'a self, other: &SharedMap<K, V>) -> impl Iterator<Item = (&'a K, &'a V)> {
        let is_shared = |chunk: &Chunk<K, V>| {
            let theirs = other.chunks.get(other.chunk_of(&chunk.entries[0].0));
            theirs.is_some_and(|theirs| Arc::ptr_eq(&chunk.entries, &theirs.entries))
        };
        let own = self.chunks.iter().enumerate().filter(move |(_, chunk)| !is_shared(chunk));
        own.flat_map(|(at, chunk)| self.iter_from(at, 0).take(chunk.entries.len()))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let entries = self.chunks.iter_mut().flat_map(|chunk| Arc::make_mut(&mut chunk.entries).iter_mut());
        entries.map(|(key, value)| (&*key, value))
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (chunk, at) = match self.search(&key) {
            (chunk, Ok(at)) => return Some(std::mem::replace(&mut self.entries_mut(chunk)[at].1, value)),
            (chunk, Err(at)) => (chunk, at),
        };
        self.len += 1;

        // When appending to a full last chunk, start a new chunk instead of splitting. Keys that
        // arrive in ascending order, such as ids or a checkpoint's rows, then fill each chunk.
        if self.chunks.is_empty() || (at == CHUNK_MAX && chunk + 1 == self.chunks.len()) {
            self.chunks.push(Chunk::new(vec![(key, value)]));
            return None;
        }

        let entries = self.entries_mut(chunk);
        if entries.len() < CHUNK_MAX {
            entries.insert(at, (key, value));
            return None;
        }

        let mut upper = entries.split_off(CHUNK_MAX / 2);
        match at.checked_sub(CHUNK_MAX / 2) {
            Some(at) => upper.insert(at, (key, value)),
            None => entries.insert(at, (key, value)),
        }
        self.chunks.insert(chunk + 1, Chunk::new(upper));
        None
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.remove_entry(key).map(|(_, value)| value)
    }

    pub(crate) fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let (chunk, at) = self.search(key);
        let at = at.ok()?;
        let entry = self.entries_mut(chunk).remove(at);
        self.len -= 1;

        if self.chunks[chunk].entries.is_empty() {
            self.chunks.remove(chunk);
        } else {
            self.maybe_merge(chunk);
        }
        if let Some(previous) = chunk.checked_sub(1) {
            self.maybe_merge(previous);
        }
        Some(entry)
    }

    /// Joins `chunk` and the next chunk if both are small, so that removals leave few chunks.
    fn maybe_merge(&mut self, chunk: usize) {
        let Some([one, next]) = self.chunks.get(chunk..chunk + 2) else { return };
        if one.entries.len() + next.entries.len() <= CHUNK_MAX / 2 {
            let next = self.chunks.remove(chunk + 1);
            self.entries_mut(chunk).extend(Arc::unwrap_or_clone(next.entries));
        }
    }

    /// The chunk that `key` belongs to, and the result of a binary search in that chunk.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let chunk = self.chunk_of(key);
        let Some(Chunk { entries, .. }) = self.chunks.get(chunk) else { return (0, Err(0)) };
        (chunk, entries.binary_search_by(|(found, _)| found.borrow().cmp(key)))
    }

    fn chunk_of<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        let later = self.chunks.get(1..).unwrap_or_default();
        later.partition_point(|chunk| chunk.lower_bound.borrow() <= key)
    }

    fn entries_mut(&mut self, chunk: usize) -> &mut Vec<(K, V)> {
        Arc::make_mut(&mut self.chunks[chunk].entries)
    }
}

impl<K: Clone, V> Chunk<K, V> {
    fn new(entries: Vec<(K, V)>) -> Chunk<K, V> {
        Chunk { lower_bound: entries[0].0.clone(), entries: Arc::new(entries) }
    }
}

impl<K: Debug, V: Debug> Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &SharedMap<K, V>) -> bool {
        let pairs = self.chunks.iter().zip(&other.chunks);
        let shared = pairs.take_while(|(own, theirs)| Arc::ptr_eq(&own.entries, &theirs.entries)).count();
        self.len == other.len && self.iter_from(shared, 0).eq(other.iter_from(shared, 0))
    }
}

/// An ordered set that is cheap to clone. Its methods are those of `BTreeSet`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SharedSet<K>(SharedMap<K, ()>);

impl<K> Default for SharedSet<K> {
    fn default() -> SharedSet<K> {
        SharedSet(SharedMap::default())
    }
}

impl<K: Ord + Clone> SharedSet<K> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &K> {
        self.0.iter().map(|(key, ())| key)
    }

    pub(crate) fn first(&self) -> Option<&K> {
        self.0.chunks.first()?.entries.first().map(|(key, ())| key)
    }

    pub(crate) fn last(&self) -> Option<&K> {
        self.0.last_key()
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.get(key).is_some()
    }

    /// The keys that are at least `start`, in ascending order.
    pub(crate) fn range_from<'a>(&'a self, start: &K) -> impl Iterator<Item = &'a K> + use<'a, K> {
        self.0.range_from(Bound::Included(start)).map(|(key, ())| key)
    }

    /// Returns whether `key` is new.
    pub(crate) fn insert(&mut self, key: K) -> bool {
        self.0.insert(key, ()).is_none()
    }

    pub(crate) fn remove(&mut self, key: &K) {
        self.0.remove(key);
    }
}

/// Maximum number of entries in a chunk, and so the most that one change copies. At this size, the
/// largest table has about 16,000 chunks.
const CHUNK_MAX: usize = 64;

#[cfg(test)]
thread_local! {
    /// The number of entries that this thread has iterated over.
    pub(crate) static VISITED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A run of keys that are all inserted or all removed.
    #[derive(Debug, Clone)]
    struct Run {
        first: u16,
        step: u16,
        count: u16,
        inserts: bool,
    }

    fn run() -> impl Strategy<Value = Run> {
        let step = prop::sample::select(vec![1, 2, 7, 611, KEYS - 1]);
        (0..KEYS, step, 1..900u16, any::<bool>()).prop_map(|(first, step, count, inserts)| Run {
            first,
            step,
            count,
            inserts,
        })
    }

    const KEYS: u16 = 1500;

    #[test]
    fn a_search_by_value_finds_the_last_early_entry_of_any_chunk() {
        let mut map = SharedMap::default();
        for key in 0..KEYS {
            map.insert(key, 2 * key);
        }
        for limit in 0..=2 * KEYS {
            let found = map.last_where(|value| *value < limit).map(|(key, _)| *key);
            assert_eq!(found, limit.div_ceil(2).checked_sub(1), "below {limit}");
        }
    }

    proptest! {
        #[test]
        fn a_map_and_its_earlier_clones_behave_like_btree_maps(runs in prop::collection::vec(run(), 1..12)) {
            let mut map = SharedMap::default();
            let mut model = BTreeMap::new();
            let mut clones: Vec<(SharedMap<u16, usize>, BTreeMap<u16, usize>)> = Vec::new();

            for (value, Run { first, step, count, inserts }) in runs.into_iter().enumerate() {
                let mut key = first;
                for _ in 0..count {
                    if inserts {
                        prop_assert_eq!(map.insert(key, value), model.insert(key, value));
                    } else {
                        prop_assert_eq!(map.remove(&key), model.remove(&key));
                    }
                    key = (key + step) % KEYS;
                }

                prop_assert_eq!(map.get_mut(&key), model.get_mut(&key));
                for start in [Bound::Included(&first), Bound::Excluded(&first)] {
                    prop_assert!(map.range_from(start).eq(model.range::<u16, _>((start, Bound::Unbounded))));
                }
                prop_assert!(map.chunks.len() <= 2 + map.len() / (CHUNK_MAX / 4), "{} chunks", map.chunks.len());
                for (earlier, earlier_model) in &clones {
                    prop_assert_eq!(map == *earlier, model == *earlier_model);
                    let differs = |(key, value): &(&u16, &usize)| earlier_model.get(*key) != Some(*value);
                    prop_assert!(map.not_shared_with(earlier).filter(differs).eq(model.iter().filter(differs)));
                }
                clones.push((map.clone(), model.clone()));
            }

            for (map, model) in clones {
                prop_assert_eq!(map.len(), model.len());
                prop_assert!(map.iter().eq(&model));
                prop_assert!((0..KEYS).all(|key| map.get(&key) == model.get(&key)));
            }
        }
    }
}
