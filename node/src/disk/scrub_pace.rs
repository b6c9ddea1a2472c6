//! The pace of the scrub. Three threads verify a node's files: the log with its checkpoints, the
//! snapshots, and the archive. They share `wal.scrub_bytes_per_second`, and let readers go first.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::disk::calls::{DiskReads, READS_MAX};

/// The longest time for which one step of the scrub yields to readers. The limit lets the scrub
/// finish even if the readers never pause.
const YIELD_MAX: Duration = Duration::from_millis(100);
const YIELD_POLL: Duration = Duration::from_millis(5);

#[derive(Debug, Clone)]
pub(crate) struct ScrubPace {
    bytes_per_second: u64,
    /// The number of scrub passes that currently share `bytes_per_second`.
    passes: Arc<AtomicU32>,
    reads: DiskReads,
}

/// One scrub pass over one kind of files. Until it is dropped, it shares the scrub's rate limit
/// equally with the other passes.
#[derive(Debug)]
pub(crate) struct Pass(ScrubPace);

impl ScrubPace {
    pub(crate) fn new(bytes_per_second: u64, reads: &DiskReads) -> ScrubPace {
        ScrubPace { bytes_per_second, passes: Arc::default(), reads: reads.clone() }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.bytes_per_second > 0
    }

    /// Begins a pass; `None` if the scrub is turned off.
    pub(crate) fn begin(&self) -> Option<Pass> {
        if !self.is_on() {
            return None;
        }
        self.passes.fetch_add(1, Ordering::Relaxed);
        Some(Pass(self.clone()))
    }

    /// Waits until no reader of old records uses the disk, but at most [`YIELD_MAX`].
    pub(crate) async fn yield_to_readers(&self) {
        let until = Instant::now() + YIELD_MAX;
        while self.reads.old.available_permits() < READS_MAX && Instant::now() < until {
            tokio::time::sleep(YIELD_POLL).await;
        }
    }
}

impl Pass {
    /// The minimum time that this pass must take to verify `bytes`, to stay within its share of the
    /// rate limit.
    pub(crate) fn time_for(&self, bytes: u64) -> Duration {
        let Pass(pace) = self;
        Duration::from_secs_f64(bytes as f64 / pace.bytes_per_second as f64) * pace.passes.load(Ordering::Relaxed)
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.0.passes.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn concurrent_passes_share_the_rate() {
        let pace = ScrubPace::new(1000, &DiskReads::default());
        let log = pace.begin().expect("the scrub is on");
        assert_eq!(log.time_for(500), Duration::from_millis(500));

        let archive = pace.begin();
        assert_eq!(log.time_for(500), Duration::from_secs(1));
        drop(archive);
        assert_eq!(log.time_for(500), Duration::from_millis(500));
        assert!(ScrubPace::new(0, &DiskReads::default()).begin().is_none());
    }

    #[tokio::test]
    async fn a_step_waits_for_a_reader_but_not_for_ever() {
        let reads = DiskReads::default();
        let pace = ScrubPace::new(1000, &reads);
        assert_eq!(pace.yield_to_readers().now_or_never(), Some(()));

        let _reader = reads.old.acquire().await;
        let began = Instant::now();
        pace.yield_to_readers().await;
        assert!(began.elapsed() >= YIELD_MAX);
    }
}
