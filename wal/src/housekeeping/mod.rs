//! Paces the work that a log needs between appends: sync points, zero-filling, and deletions.
//!
//! Each deletion gets a thread of its own, so that a slow one delays no sync. One runs at a time.
//!
//! A journal and a node's log thread share it. Not a stable interface.

mod freeing;

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub use self::freeing::Freeing;
use crate::error::AppendError;
use crate::storage::disk::Disk;
use crate::types::PrepareState;
pub use crate::writer::deletion::Deletion;
use crate::writer::log::Wal;

/// The housekeeping that one log is owed. `E` is the error of a deletion.
///
/// Dropping it waits for the running deletion, so drop it before the log unlocks its directory.
pub struct Housekeeping<E> {
    is_preparing: bool,
    /// Bytes of prepared space that appends have used up, and that have not been replaced yet.
    behind_bytes: u64,
    prepared_at: Instant,
    freeing: Arc<Freeing>,
    deleter: Option<Deleter<E>>,
}

/// The thread of a deletion.
struct Deleter<E> {
    thread: JoinHandle<Result<(), E>>,
    started_at: Instant,
    next_poll: Instant,
}

impl<E> Housekeeping<E> {
    /// Starts the housekeeping of a log that was just opened.
    #[must_use]
    pub fn new(now: Instant) -> Housekeeping<E> {
        let freeing = Arc::new(Freeing::new(now));
        Housekeeping { is_preparing: true, behind_bytes: 0, prepared_at: now, freeing, deleter: None }
    }

    /// Accounts for a synced write of `bytes`.
    pub fn note_write<D: Disk>(&mut self, wal: &Wal<D>, bytes: u64, now: Instant) {
        self.freeing.note_append(bytes, now);
        self.is_preparing |= bytes > 0;
        if bytes < BULK_BYTES {
            self.behind_bytes += bytes;
        } else if wal.wants_space() {
            self.behind_bytes += PREPARE_STEP_BYTES;
        }
    }

    /// Whether [`Housekeeping::prepare`] is due at once. Under steady load a log is never idle.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_preparing && self.behind_bytes >= PREPARE_STEP_BYTES
    }

    /// Does one step of allocating or zero-filling segments.
    ///
    /// # Errors
    /// As [`Wal::prepare`].
    pub fn prepare<D: Disk>(&mut self, wal: &mut Wal<D>, now: Instant) -> Result<(), AppendError> {
        self.prepared_at = now;
        self.behind_bytes = self.behind_bytes.saturating_sub(PREPARE_STEP_BYTES);
        self.is_preparing = wal.prepare(PREPARE_STEP_BYTES)? == PrepareState::More;
        Ok(())
    }

    /// The time of the last call of [`Housekeeping::prepare`].
    #[must_use]
    pub fn prepared_at(&self) -> Instant {
        self.prepared_at
    }

    /// How long to wait for a write before the next step; `None` if no work is left.
    #[must_use]
    pub fn pause<D: Disk>(&self, wal: &Wal<D>, now: Instant) -> Option<Duration> {
        if let Some(deleter) = &self.deleter {
            let until_poll = deleter.next_poll.saturating_duration_since(now);
            let until_sync_point = SYNC_POINT_AFTER.saturating_sub(self.freeing.quiet_for(now)).max(POLL_MIN);
            Some(if wal.sync_point_due() { until_poll.min(until_sync_point) } else { until_poll })
        } else if wal.is_deletion_due() {
            Some(Duration::ZERO)
        } else if wal.sync_point_due() {
            Some(SYNC_POINT_AFTER)
        } else {
            self.is_preparing.then_some(PREPARE_PAUSE)
        }
    }

    /// Writes a sync point or prepares space, after a pause without writes.
    ///
    /// # Errors
    /// The first disk error, which closes the log.
    pub fn on_idle<D: Disk>(&mut self, wal: &mut Wal<D>, now: Instant) -> Result<(), AppendError> {
        // While files are being deleted, the pause can be too short to show that the log is idle.
        if self.freeing.quiet_for(now) < SYNC_POINT_AFTER {
            Ok(())
        } else if wal.sync_point_due() {
            wal.write_sync_point()
        } else if self.is_deleting() || wal.is_releasing() {
            Ok(())
        } else {
            self.prepare(wal, now)
        }
    }

    /// Whether a deletion was running when it was last polled. The next one begins after it.
    #[must_use]
    pub fn is_deleting(&self) -> bool {
        self.deleter.is_some()
    }

    /// Runs `delete` on a new thread, or on this one if the process cannot have another thread.
    ///
    /// # Errors
    /// That of `delete`, if it ran on this thread.
    pub fn start_deletion<F>(&mut self, delete: F, now: Instant) -> Result<(), E>
    where
        F: FnOnce(&Freeing) -> Result<(), E> + Clone + Send + 'static,
        E: Send + 'static,
    {
        assert!(!self.is_deleting(), "one deletion runs at a time");
        let freeing = Arc::clone(&self.freeing);
        let fallback = delete.clone();

        match thread::Builder::new().name("graven-delete".to_owned()).spawn(move || delete(&freeing)) {
            Ok(thread) => self.deleter = Some(Deleter { thread, started_at: now, next_poll: now + POLL_MIN }),
            Err(_) => fallback(&self.freeing)?,
        }
        Ok(())
    }

    /// Notes the end of the running deletion, if it has ended.
    ///
    /// # Errors
    /// That of the deletion.
    pub fn poll_deletion(&mut self, now: Instant) -> Result<(), E> {
        let Some(deleter) = &mut self.deleter else { return Ok(()) };
        if deleter.thread.is_finished() {
            return self.wait_for_deletion();
        }

        deleter.next_poll = now + now.saturating_duration_since(deleter.started_at).clamp(POLL_MIN, POLL_MAX);
        Ok(())
    }

    /// Waits for the running deletion, which frees the rest of its space at once.
    ///
    /// # Errors
    /// That of the deletion.
    pub fn wait_for_deletion(&mut self) -> Result<(), E> {
        self.join().unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Waits for the running deletion of a log that has failed or is dropped.
    pub fn stop(&mut self) {
        // A file that stays is deleted after the next opening.
        let _ = self.join();
    }

    /// Sets whether deleted segments are freed at once, for a disk that is short of space.
    pub fn set_short_of_space(&mut self, is_short: bool) {
        self.freeing.set_urgent(is_short);
    }

    fn join(&mut self) -> thread::Result<Result<(), E>> {
        let Some(deleter) = self.deleter.take() else { return Ok(Ok(())) };
        self.freeing.set_urgent(true);
        let outcome = deleter.thread.join();
        self.freeing.set_urgent(false);
        outcome
    }
}

impl<E> Drop for Housekeeping<E> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The first pause before the writer looks whether a deletion has ended. Most take about this long.
const POLL_MIN: Duration = Duration::from_millis(1);
/// The longest such pause. Each look interrupts a journal's lone writer.
const POLL_MAX: Duration = Duration::from_millis(20);
/// If the log is idle this long after a sync, a sync-point record is written to prove that the
/// preceding entries were durable. Until then, recovery could mistake corruption of those entries
/// for a torn write.
const SYNC_POINT_AFTER: Duration = Duration::from_millis(8);
/// Bytes of segment space preallocated in one step. Small, because an arriving write has to wait
/// until the current step is finished.
const PREPARE_STEP_BYTES: u64 = 256 << 10;
/// Pause between segment preallocation steps while the log is idle. It limits preallocation to 4
/// MB/s, leaving disk and CPU to readers.
const PREPARE_PAUSE: Duration = Duration::from_millis(64);
/// Write batches of at least this size go into segment space that was not zeroed beforehand. That
/// makes their syncs slower, but costs less than writing the zeroes (docs/decisions/storage.md).
const BULK_BYTES: u64 = 64 << 10;
