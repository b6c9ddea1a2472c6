//! The waiting watches of keys, by prefix. A change wakes only the watches that match its key.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use graven_net::lock::lock;
use graven_replica::features::keys::table::KeyChange;
use tokio::sync::SetOnce;

/// Maximum number of keys or key changes in one response.
pub(crate) const PAGE: usize = 1024;
pub(crate) const PAGE_BYTES: usize = 256 << 10;

/// Set when a wait ends, to a revision up to which no key of its prefix has changed.
type Wake = Arc<SetOnce<u64>>;

#[derive(Debug)]
pub(crate) struct KeyWatches(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last revision that was published.
    revision: u64,
    waiting: BTreeMap<String, Wake>,
    /// The changes since all watches were last woken, and their bytes.
    changes: usize,
    bytes: usize,
}

/// A wait for a change under one prefix.
///
/// It also ends after each page of other changes, so that the watch's revision stays within the
/// history that the nodes keep.
#[derive(Debug)]
pub(crate) struct Waiting<'a> {
    all: &'a KeyWatches,
    prefix: &'a str,
    /// Is `None` only during the drop.
    wake: Option<Wake>,
    /// The wait covers the changes after this revision.
    pub(crate) since: u64,
}

impl KeyWatches {
    pub(crate) fn new(revision: u64) -> KeyWatches {
        KeyWatches(Mutex::new(State { revision, ..State::default() }))
    }

    /// The revision of the keys that readers of this node see.
    pub(crate) fn revision(&self) -> u64 {
        lock(&self.0).revision
    }

    pub(crate) fn wait<'a>(&'a self, prefix: &'a str) -> Waiting<'a> {
        let mut state = lock(&self.0);
        let wake = Arc::clone(state.waiting.entry(prefix.to_owned()).or_default());
        Waiting { all: self, prefix, wake: Some(wake), since: state.revision }
    }

    /// Wakes the watches for the changes up to `revision`. `changes` has all of those since the
    /// last call, and is `None` if some are not known. Looks at one page of them at most.
    pub(crate) fn publish<'a>(&self, revision: u64, changes: Option<impl Iterator<Item = &'a (u64, KeyChange)>>) {
        let mut state = lock(&self.0);
        let before = state.revision;
        if changes.is_none() {
            state.wake_all(before);
        }

        for (revision, change) in changes.into_iter().flatten() {
            if state.waiting.is_empty() {
                break;
            }
            state.wake_prefixes_of(&change.key);

            state.changes += 1;
            state.bytes += change.key.len() + change.value.as_ref().map_or(0, |value| value.len());
            if state.changes >= PAGE || state.bytes >= PAGE_BYTES {
                state.wake_all(*revision);
            }
        }
        state.revision = revision;
    }
}

impl State {
    fn wake_all(&mut self, unchanged_upto: u64) {
        for wake in std::mem::take(&mut self.waiting).into_values() {
            let _ = wake.set(unchanged_upto);
        }
        self.changes = 0;
        self.bytes = 0;
    }

    fn last_prefix_upto(&self, name: &str) -> Option<&String> {
        let mut earlier = self.waiting.range::<str, _>((Bound::Unbounded, Bound::Included(name)));
        earlier.next_back().map(|(prefix, _)| prefix)
    }

    /// All watches that one call of [`KeyWatches::publish`] matches get the same revision, so that
    /// they share one read of the changes.
    fn wake_prefixes_of(&mut self, key: &str) {
        let mut rest = key;
        while let Some(closest) = self.last_prefix_upto(rest) {
            // A prefix of the key that is longer than their common part would sort after `closest`.
            let same = closest.chars().zip(rest.chars()).take_while(|(one, other)| one == other);
            let common: usize = same.map(|(character, _)| character.len_utf8()).sum();
            rest = &rest[..common];
            if let Some(wake) = self.waiting.remove(rest) {
                let _ = wake.set(self.revision);
            }
        }
    }
}

impl Waiting<'_> {
    /// Resolves when a key of the prefix may have changed. Cancel safe.
    pub(crate) async fn ended(&self) {
        if let Some(wake) = &self.wake {
            wake.wait().await;
        }
    }

    /// A revision up to which no key of the prefix has changed since [`Waiting::since`].
    pub(crate) fn unchanged_upto(&self) -> u64 {
        let state = lock(&self.all.0);
        self.wake.as_ref().and_then(|wake| wake.get()).copied().unwrap_or(state.revision)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        // The reference is given up under the lock, so that the last of two waits sees that it is.
        let mut state = lock(&self.all.0);
        self.wake = None;
        if state.waiting.get(self.prefix).is_some_and(|wake| Arc::strong_count(wake) == 1) {
            state.waiting.remove(self.prefix);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn publish(watches: &KeyWatches, after: u64, keys: &[&str], value_bytes: usize) {
        let change = |key: &&str| KeyChange::new((*key).to_owned(), Some(Bytes::from(vec![0; value_bytes])));
        let changes = Vec::from_iter((after + 1..).zip(keys.iter().map(change)));
        watches.publish(after + keys.len() as u64, Some(changes.iter()));
    }

    fn is_woken(waiting: &Waiting<'_>) -> bool {
        waiting.wake.as_ref().is_some_and(|wake| wake.initialized())
    }

    #[test]
    fn a_change_wakes_exactly_the_watches_of_its_prefixes() {
        let names = ["", "a", "aa", "ab", "aba", "abb", "b", "ba", "è", "é", "éa"];
        for key in &names[1..] {
            for subset in 0..1_u32 << names.len() {
                let watches = KeyWatches::new(5);
                let chosen = names.iter().enumerate().filter(|(at, _)| subset >> at & 1 == 1);
                let waits = Vec::from_iter(chosen.map(|(_, prefix)| watches.wait(prefix)));
                publish(&watches, 5, &[key], 1);

                for wait in &waits {
                    let matches = key.starts_with(wait.prefix);
                    let expected = (matches, if matches { 5 } else { 6 });
                    assert_eq!((is_woken(wait), wait.unchanged_upto()), expected, "{key:?}, {:?}", wait.prefix);
                }
                drop(waits);
                assert!(lock(&watches.0).waiting.is_empty());
            }
        }
    }

    #[test]
    fn a_page_of_other_changes_wakes_a_watch_and_so_do_unknown_changes() {
        let watches = KeyWatches::new(0);
        let by_count = watches.wait("mine");
        publish(&watches, 0, &["other"; PAGE - 1], 1);
        assert!(!is_woken(&by_count));
        publish(&watches, 1023, &["other"; 2], 1);
        assert_eq!((is_woken(&by_count), by_count.unchanged_upto()), (true, 1024));

        let by_bytes = watches.wait("mine");
        publish(&watches, 1025, &["other"], PAGE_BYTES);
        assert_eq!((is_woken(&by_bytes), by_bytes.unchanged_upto()), (true, 1026));

        let by_checkpoint = watches.wait("mine");
        watches.publish(2000, None::<std::iter::Empty<_>>);
        assert_eq!((is_woken(&by_checkpoint), by_checkpoint.unchanged_upto()), (true, 1026));
    }

    #[test]
    fn the_watches_of_one_batch_go_on_from_the_same_revision() {
        let watches = KeyWatches::new(7);
        let waits = ["a", "b"].map(|prefix| watches.wait(prefix));
        publish(&watches, 7, &["a", "b"], 1);
        assert_eq!(waits.each_ref().map(Waiting::unchanged_upto), [7, 7]);
    }

    #[test]
    fn a_watch_that_leaves_does_not_end_another_of_its_prefix() {
        let watches = KeyWatches::new(0);
        let staying = watches.wait("mine");
        drop(watches.wait("mine"));
        publish(&watches, 0, &["mine"], 1);
        assert!(is_woken(&staying));
    }
}
