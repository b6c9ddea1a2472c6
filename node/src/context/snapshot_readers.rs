//! Tracks which of this node's state machine snapshots other nodes are fetching, so that their
//! files are not removed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use graven_net::lock::lock;

/// Snapshot files that other nodes are downloading, or were downloading until recently. Such a file
/// is kept for a while after a disconnect, because the download can be resumed only from this node.
#[derive(Debug, Clone, Default)]
pub(crate) struct SnapshotReaders(Arc<Mutex<BTreeMap<String, Readers>>>);

#[derive(Debug)]
struct Readers {
    count: usize,
    /// When a download of this snapshot file last began or ended.
    last: Instant,
}

/// Marks a snapshot file as being downloaded, until the guard is dropped.
pub(crate) struct SnapshotReaderGuard {
    of: SnapshotReaders,
    file: String,
}

impl SnapshotReaders {
    /// Whether another node is downloading the snapshot `file` at time `now`, or may still resume
    /// an interrupted download.
    pub(crate) fn is_in_use(&self, file: &str, now: Instant) -> bool {
        self.files().get(file).is_some_and(|readers| readers.are_awaited(now))
    }

    pub(crate) fn register(&self, file: &str) -> SnapshotReaderGuard {
        let now = Instant::now();
        let mut files = self.files();
        files.retain(|_, readers| readers.are_awaited(now));
        let readers = files.entry(file.to_owned()).or_insert(Readers { count: 0, last: now });
        readers.count += 1;
        SnapshotReaderGuard { of: self.clone(), file: file.to_owned() }
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Readers>> {
        lock(&self.0)
    }
}

impl Readers {
    fn are_awaited(&self, now: Instant) -> bool {
        self.count > 0 || now.saturating_duration_since(self.last) < RETURN_MAX
    }
}

impl Drop for SnapshotReaderGuard {
    fn drop(&mut self) {
        if let Some(readers) = self.of.files().get_mut(&self.file) {
            readers.count -= 1;
            readers.last = Instant::now();
        }
    }
}

/// How long a snapshot file is kept after its download was interrupted. This is enough for the
/// downloading node to restart and repair its log. A leader keeps log entries for an absent
/// follower equally long.
const RETURN_MAX: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_in_use_while_it_is_read_and_for_a_while_after() {
        let all = SnapshotReaders::default();
        let (first, second) = (all.register("state-1"), all.register("state-1"));
        let later = || Instant::now() + RETURN_MAX;
        assert!(all.is_in_use("state-1", later()) && !all.is_in_use("state-2", Instant::now()));
        drop(first);
        assert!(all.is_in_use("state-1", later()), "another one still reads it");
        let before = Instant::now();
        drop(second);
        assert!(all.is_in_use("state-1", before), "its reader may come back");
        assert!(!all.is_in_use("state-1", later()), "but not for ever");
    }
}
