//! The recent changes of all streams, for readers of topics and prefixes.
//!
//! Such a reader cannot subscribe to each stream, because matching streams can be created later.
//! The protocol thread lists the changes once, and each reader filters that list on the reader's
//! own thread.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use graven_replica::streams::table::Streams;

/// Maximum number of buffered stream changes. A reader that misses changes must list its streams
/// again.
const CHANGES_MAX: usize = 16_384;

/// A buffer of the stream changes that some reader may not have seen yet. The buffer is empty while
/// there is no reader.
#[derive(Debug, Default)]
pub(crate) struct StreamChanges(Mutex<Listed>);

#[derive(Debug, Default)]
struct Listed {
    changes: VecDeque<Change>,
    /// The serial number of the next change.
    next: u64,
    /// A log offset. Every append before this offset is either in the list of changes, or older
    /// than all current readers.
    horizon: u64,
    readers: usize,
}

/// A stream that has changed.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) id: u64,
    /// The stream's new state; `None` if the stream was dropped.
    pub(crate) state: Option<Changed>,
}

#[derive(Debug, Clone)]
pub(crate) struct Changed {
    pub(crate) name: Arc<str>,
    /// Log position (offset plus one) of the stream's newest append.
    pub(crate) newest: u64,
    pub(crate) next_offset: u64,
}

/// One reader's position in the [`StreamChanges`].
#[derive(Debug)]
pub(crate) struct ChangeReader {
    all: Arc<StreamChanges>,
    /// The serial number of the next stream change that this reader will read; `None` before the
    /// first read.
    next: Option<u64>,
}

impl StreamChanges {
    fn lock(&self) -> MutexGuard<'_, Listed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the `changed` streams to the list of changes. If `changed` is `None`, the changes are
    /// unknown, and the list is emptied instead. `streams` reflects every append before the log
    /// offset `horizon`.
    pub(crate) fn publish(&self, changed: Option<&HashSet<u64>>, streams: &Streams, horizon: u64) {
        let mut listed = self.lock();
        listed.horizon = horizon;
        if listed.readers == 0 {
            return;
        }

        let Some(changed) = changed.filter(|changed| changed.len() <= CHANGES_MAX) else {
            listed.changes.clear();
            listed.next += 1;
            return;
        };

        let surplus = (listed.changes.len() + changed.len()).saturating_sub(CHANGES_MAX);
        listed.changes.drain(..surplus);
        listed.next += changed.len() as u64;
        listed.changes.extend(changed.iter().map(|&id| {
            let stream = streams.get(id).filter(|stream| !stream.info.is_dropped);
            let state = stream.map(|stream| Changed {
                name: stream.name(),
                newest: stream.newest(),
                next_offset: stream.info.next_offset,
            });
            Change { id, state }
        }));
    }

    pub(crate) fn reader(self: &Arc<StreamChanges>) -> ChangeReader {
        self.lock().readers += 1;
        ChangeReader { all: Arc::clone(self), next: None }
    }
}

impl ChangeReader {
    /// Returns the log offset up to which stream changes are known, and the changes since the last
    /// call. The result includes every dropped stream, and each changed stream whose name passes
    /// `is_wanted`. The changes are `None` at the first call, or if this reader has missed some.
    pub(crate) fn read(&mut self, is_wanted: impl Fn(&str) -> bool) -> (u64, Option<Vec<Change>>) {
        let listed = self.all.lock();
        let unread = self.next.replace(listed.next).and_then(|next| usize::try_from(listed.next - next).ok());
        let first = unread.and_then(|unread| listed.changes.len().checked_sub(unread));
        let is_wanted = |change: &&Change| change.state.as_ref().is_none_or(|state| is_wanted(&state.name));
        (listed.horizon, first.map(|first| listed.changes.range(first..).filter(is_wanted).cloned().collect()))
    }
}

impl Drop for ChangeReader {
    fn drop(&mut self) {
        let mut listed = self.all.lock();
        listed.readers -= 1;
        if listed.readers == 0 {
            listed.changes = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_change_once_or_learns_that_it_has_missed_some() {
        let (all, streams) = (Arc::new(StreamChanges::default()), Streams::default());
        let mut reader = all.reader();
        let mut read = || {
            let (horizon, changes) = reader.read(|_| true);
            (horizon, changes.map(|changes| changes.len()))
        };
        assert_eq!(read(), (0, None));
        all.publish(Some(&HashSet::from([1, 2])), &streams, 7);
        assert_eq!([read(), read()], [(7, Some(2)), (7, Some(0))]);
        all.publish(None, &streams, 8);
        assert_eq!(read(), (8, None));
        all.publish(Some(&(0..CHANGES_MAX as u64).collect()), &streams, 9);
        all.publish(Some(&HashSet::from([1])), &streams, 10);
        assert_eq!([read(), read()], [(10, None), (10, Some(0))]);
    }
}
