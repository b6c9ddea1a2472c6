//! Recent latencies of writing and syncing the log, for `graven doctor`.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use graven_protocol::SyncHealth;

/// Durations of the log's most recent write-and-sync rounds, in microseconds.
#[derive(Debug, Default)]
pub(crate) struct WriteTimes(Mutex<VecDeque<u64>>);

/// Number of write durations kept; enough for ten samples to lie above the 99th percentile.
const ROUNDS_KEPT: usize = 1024;
const RECENT_ROUNDS: usize = 9;

impl WriteTimes {
    pub(crate) fn note(&self, took: Duration) {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.len() == ROUNDS_KEPT {
            latest.pop_front();
        }
        latest.push_back(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    /// The median of the last few durations, in microseconds; 0 before the first write.
    pub(crate) fn recent_us(&self) -> u64 {
        let latest =
            self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().rev().take(RECENT_ROUNDS).copied().collect();
        SyncHealth::of(latest).p50_us
    }

    pub(crate) fn read(&self) -> SyncHealth {
        let latest = self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect();
        SyncHealth::of(latest)
    }
}
