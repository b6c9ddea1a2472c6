//! Schedules the checks that the node's files still exist.
//!
//! Before it changes the voters, the leader checks that the cluster keeps its snapshots and archive
//! files. It relies on each member's report of its files. A deleted file must therefore be noticed
//! quickly, so a file check follows every change of the data directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The longest time between two checks that the node's files still exist.
pub(crate) const FILE_CHECK_EVERY: Duration = Duration::from_secs(10);
/// The time that a member needs to notice a deleted file, and to report it to a nearby leader.
pub(crate) const DELETION_NOTICED: Duration = Duration::from_millis(400);
/// Interval between two reads of the data directory's modification time.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The minimum pause after a check of the node's files, as a multiple of that check's duration. A
/// check can be slow, because a directory may have very many files.
const REST_FACTOR: u32 = 10;

/// Decides when one thread next checks that the node's files still exist.
#[derive(Debug)]
pub(crate) struct FileChecks {
    dir: PathBuf,
    /// The directory's modification time when the last check of its files began.
    modified: Option<SystemTime>,
    began: Instant,
    earliest: Instant,
}

impl FileChecks {
    pub(crate) fn new(dir: &Path) -> FileChecks {
        let now = Instant::now();
        FileChecks { dir: dir.to_owned(), modified: None, began: now, earliest: now }
    }

    pub(crate) fn is_due(&self) -> bool {
        let now = Instant::now();
        now >= self.began + FILE_CHECK_EVERY || (now >= self.earliest && self.modification_time() != self.modified)
    }

    /// Resolves when the next check of the node's files is due.
    pub(crate) async fn due(&self) {
        while !self.is_due() {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    pub(crate) fn begin(&mut self) {
        self.modified = self.modification_time();
        self.began = Instant::now();
    }

    pub(crate) fn finish(&mut self) {
        self.earliest = Instant::now() + POLL_EVERY.max(REST_FACTOR * self.began.elapsed());
    }

    fn modification_time(&self) -> Option<SystemTime> {
        std::fs::metadata(&self.dir).and_then(|dir| dir.modified()).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn a_deletion_makes_a_check_due() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("snapshot");
        fs::write(&file, b"state").expect("written");
        File::open(dir.path()).and_then(|dir| dir.set_modified(SystemTime::UNIX_EPOCH)).expect("set");

        let mut file_checks = FileChecks::new(dir.path());
        file_checks.begin();
        assert!(!file_checks.is_due());

        fs::remove_file(&file).expect("removed");
        assert!(file_checks.is_due());
    }
}
