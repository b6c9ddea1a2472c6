//! Pacing of snapshot I/O, so that appends to a log on the same disk stay fast.
//!
//! Snapshots are written, received and removed in pieces. While appends are being written, each
//! piece first waits for the log's current sync. After each piece, the snapshot I/O pauses in
//! proportion to the time that the piece took. Nothing is delayed while the log is idle.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use graven_net::bulk;
use graven_snapshot::body::{self, BodyError};
use graven_wal::{DIRECT_BYTES, RealDisk};

/// Tracks when the log writes to its disk, so that snapshot I/O on the same disk can yield to it.
#[derive(Debug)]
pub(crate) struct LogActivity {
    started: Instant,
    /// When the log's current write and sync began, in microseconds since `started`; 0 if there is
    /// none.
    begun_us: AtomicU64,
    /// When the log's last write and sync ended, in microseconds since `started`; 0 if there was
    /// none.
    ended_us: AtomicU64,
    /// When the log thread last completed a sync of any file, in microseconds since `started`.
    synced_us: AtomicU64,
}

impl Default for LogActivity {
    fn default() -> LogActivity {
        LogActivity {
            started: Instant::now(),
            begun_us: AtomicU64::new(0),
            ended_us: AtomicU64::new(0),
            synced_us: AtomicU64::new(0),
        }
    }
}

impl LogActivity {
    pub(crate) fn begin(&self) {
        self.begun_us.store(self.now_us(), Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.ended_us.store(self.now_us(), Ordering::Relaxed);
        self.begun_us.store(0, Ordering::Relaxed);
    }

    /// Makes each sync of the current thread count as the log's.
    pub(crate) fn watch_syncs(self: Arc<Self>) {
        graven_wal::watch_syncs(move || self.synced_us.store(self.now_us(), Ordering::Relaxed));
    }

    /// When the log thread last completed a sync; before the first one, when the node started.
    pub(crate) fn last_sync(&self) -> Instant {
        self.started + Duration::from_micros(self.synced_us.load(Ordering::Relaxed))
    }

    /// Removes a snapshot's file. While the log is being written, the file is removed in several
    /// steps. Blocks the calling thread.
    ///
    /// # Errors
    /// As [`body::remove`].
    pub(crate) fn remove(&self, disk: &RealDisk, file: &str) -> Result<(), BodyError> {
        body::remove_in_steps(disk, file, || {
            if self.is_in_use() {
                sleep(REMOVE_PAUSE);
            }
        })
    }

    fn is_in_use(&self) -> bool {
        let ended_us = self.ended_us.load(Ordering::Relaxed);
        self.is_syncing() || (ended_us > 0 && self.now_us().saturating_sub(ended_us) < IDLE_AFTER_US)
    }

    fn is_syncing(&self) -> bool {
        self.begun_us.load(Ordering::Relaxed) > 0
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX).max(1)
    }
}

/// Slows down the write of one snapshot file while the log is writing to the same disk.
pub(crate) struct BackgroundPace {
    log: Arc<LogActivity>,
    rate: bulk::RateLimit,
    admitted: Instant,
    /// Time to sleep before writing the next piece of the snapshot.
    rest: Duration,
}

impl BackgroundPace {
    /// Creates the pacing state for one snapshot file. `bytes_per_second` limits the write rate
    /// even while the log is idle; 0 means no limit.
    pub(crate) fn new(log: &Arc<LogActivity>, bytes_per_second: u64) -> BackgroundPace {
        let rate = bulk::RateLimit::new(bytes_per_second);
        BackgroundPace { log: Arc::clone(log), rate, admitted: Instant::now(), rest: Duration::ZERO }
    }
}

impl body::Pace for BackgroundPace {
    fn admit(&mut self, bytes: usize) -> usize {
        let mut piece = bytes;
        // Small writes are not paced, because a write of less than one disk block is very cheap.
        if bytes as u64 >= DIRECT_BYTES && self.log.is_in_use() {
            piece = bytes.min(PIECE_BYTES);
            sleep(std::mem::take(&mut self.rest));
            let begun = Instant::now();
            while self.log.is_syncing() && begun.elapsed() < SYNC_WAIT_MAX {
                sleep(SYNC_POLL);
            }
        }
        sleep(self.rate.take(piece, Instant::now()));
        self.admitted = Instant::now();
        piece
    }

    fn written(&mut self) {
        self.rest = (self.rest + self.admitted.elapsed() * REST).min(REST_MAX);
    }
}

/// The log counts as idle this long after its last sync.
const IDLE_AFTER_US: u64 = 200_000;
/// Size of one snapshot write while the log is in use: small enough to delay an append by less than
/// a millisecond on an SSD.
const PIECE_BYTES: usize = 256 << 10;
/// The pause after writing a piece of a snapshot, as a multiple of the time that the write took.
/// Snapshots thus get at most a quarter of the disk's time.
const REST: u32 = 3;
/// Longest pause between two snapshot writes, in case one write was very slow on a stalled disk.
const REST_MAX: Duration = Duration::from_millis(100);
/// Longest time that a snapshot write waits for the log's sync to finish, so that the snapshot
/// makes progress even if the log syncs continuously.
const SYNC_WAIT_MAX: Duration = Duration::from_millis(10);
/// How often a waiting snapshot write checks whether the log's sync has finished; shorter than the
/// fastest sync.
const SYNC_POLL: Duration = Duration::from_micros(50);
/// Pause between the steps in which a large snapshot file is removed while the log is in use.
const REMOVE_PAUSE: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use graven_snapshot::body::Pace;

    use super::*;

    #[test]
    fn a_snapshot_written_beside_appends_goes_in_pieces_with_rests() {
        let log: Arc<LogActivity> = Arc::default();
        let mut pace = BackgroundPace::new(&log, 0);
        assert_eq!(pace.admit(1 << 20), 1 << 20, "the log is idle");
        log.begin();
        let begun = Instant::now();
        assert_eq!(pace.admit(1 << 20), PIECE_BYTES);
        assert!(begun.elapsed() >= SYNC_WAIT_MAX, "a sync is under way");
        let took = Duration::from_millis(2);
        sleep(took);
        pace.written();
        let begun = Instant::now();
        assert_eq!(pace.admit(8192), 8192);
        assert!(begun.elapsed() >= SYNC_WAIT_MAX + took * REST);
        log.end();
        sleep(Duration::from_micros(IDLE_AFTER_US + 1000));
        assert_eq!(pace.admit(1 << 20), 1 << 20, "the log is idle again");
    }
}
