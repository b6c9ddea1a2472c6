//! A lazily updated min-heap, used to find the next client session or stored append result to
//! evict.
//!
//! Each id has a log position that mostly increases. An ordered set would need two removals and two
//! insertions per append, although the minimum is needed only when the session table is full. This
//! heap is not updated when a position increases. A stored position may thus be too low, and is
//! corrected when it reaches the top.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use graven_raft::Index;

/// A min-heap of (position, id) pairs. A stored position may be lower than the id's current one,
/// and is corrected lazily.
#[derive(Debug, Clone, Default)]
pub(crate) struct LowWatermark(BinaryHeap<Reverse<(Index, u64)>>);

impl LowWatermark {
    /// Adds `id` to the heap at position `place`. The call is needed only for a new id, or if the
    /// id's position may have decreased.
    pub(crate) fn note(&mut self, place: Index, id: u64) {
        self.0.push(Reverse((place, id)));
    }

    /// The id with the lowest position; ties go to the lowest id. `place_of` returns the current
    /// position of an id, or `None` if it was removed.
    pub(crate) fn first(&mut self, place_of: impl Fn(u64) -> Option<Index>) -> Option<u64> {
        while let Some(mut top) = self.0.peek_mut() {
            let Reverse((known, id)) = *top;
            match place_of(id) {
                Some(place) if place == known => return Some(id),
                Some(place) => {
                    debug_assert!(
                        place > known,
                        "the position of {id} decreased from {known} to {place} without a report"
                    );
                    *top = Reverse((place, id));
                }
                None => _ = PeekMut::pop(top),
            }
        }
        None
    }

    /// Removes the id that [`LowWatermark::first`] has just returned.
    pub(crate) fn remove_first(&mut self) {
        self.0.pop();
    }

    /// Number of heap entries, including stale ones.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl FromIterator<(Index, u64)> for LowWatermark {
    fn from_iter<T: IntoIterator<Item = (Index, u64)>>(places: T) -> Self {
        LowWatermark(places.into_iter().map(Reverse).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The heap finds the same minimum as a linear search, after any sequence of increases,
        /// removals and insertions.
        #[test]
        fn the_first_one_is_the_least_of_all(steps in proptest::collection::vec((0u64..8, 0u64..20, 0u8..4), 0..200)) {
            let mut places: BTreeMap<u64, Index> = BTreeMap::new();
            let mut oldest = LowWatermark::default();
            for (id, by, what) in steps {
                match (what, places.get_mut(&id)) {
                    (0, _) => _ = places.remove(&id),
                    (_, Some(place)) => *place = *place + by,
                    (_, None) => {
                        places.insert(id, Index(by));
                        oldest.note(Index(by), id);
                    }
                }
                if what == 1 {
                    let least = places.iter().map(|(id, place)| (*place, *id)).min();
                    prop_assert_eq!(oldest.first(|id| places.get(&id).copied()), least.map(|(_, id)| id));
                }
            }
        }
    }
}
