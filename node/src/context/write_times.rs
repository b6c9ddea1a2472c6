//! Recent latencies of writing and syncing the log, for `graven doctor`.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_protocol::SyncHealth;

/// The log's most recent write-and-sync rounds, oldest first.
#[derive(Debug, Default)]
pub(crate) struct WriteTimes(Mutex<VecDeque<Round>>);

#[derive(Debug)]
struct Round {
    ended: Instant,
    took_us: u64,
}

/// Number of write durations kept; enough for ten samples to lie above the 99th percentile.
const ROUNDS_KEPT: usize = 1024;
const RECENT_ROUNDS: usize = 9;
/// Maximum age of the write durations that are reported. Without this limit, a warning about a slow
/// disk would never end on an idle node.
const REPORTED_FOR: Duration = Duration::from_secs(300);

impl WriteTimes {
    pub(crate) fn note(&self, took: Duration) {
        let mut rounds = self.rounds();
        if rounds.len() == ROUNDS_KEPT {
            rounds.pop_front();
        }
        rounds.push_back(Round { ended: Instant::now(), took_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX) });
    }

    /// The median of the last few durations, in microseconds; 0 before the first write.
    pub(crate) fn recent_us(&self) -> u64 {
        let latest = self.rounds().iter().rev().take(RECENT_ROUNDS).map(|round| round.took_us).collect();
        SyncHealth::of(latest).p50_us
    }

    pub(crate) fn read(&self) -> SyncHealth {
        let now = Instant::now();
        let is_reported = |round: &&Round| now < round.ended + REPORTED_FOR;
        let latest = self.rounds().iter().filter(is_reported).map(|round| round.took_us).collect();
        SyncHealth::of(latest)
    }

    fn rounds(&self) -> MutexGuard<'_, VecDeque<Round>> {
        lock(&self.0)
    }
}
