//! What the [archive thread](crate::threads::archive) shares with the rest of the node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A backup keeps the node from deleting archived log and replaced files for this long after its
/// last read.
const BACKUP_HOLDS: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct ArchiveState {
    bytes: AtomicU64,
    missing_files: AtomicU64,
    /// When a backup has last read from this node.
    backed_up: Mutex<Option<Instant>>,
}

impl ArchiveState {
    pub(crate) fn set(&self, bytes: u64, missing_files: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
        self.missing_files.store(missing_files, Ordering::Relaxed);
    }

    /// Total size of the listed files.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Number of listed files that this node lacks, or that are damaged here.
    pub(crate) fn missing_files(&self) -> u64 {
        self.missing_files.load(Ordering::Relaxed)
    }

    pub(crate) fn note_backup(&self) {
        *self.backed_up.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    pub(crate) fn is_backed_up(&self) -> bool {
        self.backed_up.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|at| at.elapsed() < BACKUP_HOLDS)
    }
}
