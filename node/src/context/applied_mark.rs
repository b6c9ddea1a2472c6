//! How far the embedded state machine has applied the log.

use std::sync::atomic::{AtomicU64, Ordering};

use graven_raft::Index;

/// The last index that the state machine has applied. The protocol thread reads it in each turn, so
/// that the machine's thread need not wake it for every entry. Stays 0 without a machine.
#[derive(Debug, Default)]
pub(crate) struct AppliedMark(AtomicU64);

impl AppliedMark {
    pub(crate) fn advance(&self, index: Index) {
        self.0.fetch_max(index.0, Ordering::Release);
    }

    pub(crate) fn index(&self) -> Index {
        Index(self.0.load(Ordering::Acquire))
    }
}
