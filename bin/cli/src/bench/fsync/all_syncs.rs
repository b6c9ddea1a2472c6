//! Counts and times every sync of this process, also those that prepare files or belong to other
//! threads. A stall is a fact about the disk, whichever sync has met it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

static COUNT: AtomicU64 = AtomicU64::new(0);
static LONGEST_US: AtomicU64 = AtomicU64::new(0);
static RECENT_LONGEST_US: AtomicU64 = AtomicU64::new(0);

/// Statistics of all syncs that this process has made since [`begin`].
#[derive(Debug, Clone, Copy)]
pub(super) struct AllSyncs {
    pub(super) count: u64,
    pub(super) longest: Duration,
}

/// Records all further syncs of `graven_wal`. Other syncs must call [`record`].
pub(super) fn begin() {
    graven_wal::time_syncs(record);
}

pub(super) fn record(took: Duration) {
    let took_us = took.as_micros() as u64;
    COUNT.fetch_add(1, Ordering::Relaxed);
    LONGEST_US.fetch_max(took_us, Ordering::Relaxed);
    RECENT_LONGEST_US.fetch_max(took_us, Ordering::Relaxed);
}

pub(super) fn so_far() -> AllSyncs {
    AllSyncs {
        count: COUNT.load(Ordering::Relaxed),
        longest: Duration::from_micros(LONGEST_US.load(Ordering::Relaxed)),
    }
}

/// The longest sync since the last call of this function.
pub(super) fn take_recent_longest() -> Duration {
    Duration::from_micros(RECENT_LONGEST_US.swap(0, Ordering::Relaxed))
}
