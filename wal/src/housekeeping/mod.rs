//! Paces the work that a log needs between appends: sync points, zero-filling, and freeing the
//! space of deleted segments.
//!
//! A journal and a node's log thread share it. Not a stable interface.

mod freeing;

use std::time::{Duration, Instant};

use self::freeing::Freeing;
use crate::error::AppendError;
use crate::storage::disk::Disk;
use crate::types::PrepareState;
use crate::writer::log::Wal;

/// The housekeeping that one log is owed.
pub struct Housekeeping<D: Disk> {
    is_preparing: bool,
    /// Bytes of prepared space that appends have used up, and that have not been replaced yet.
    behind_bytes: u64,
    prepared_at: Instant,
    freeing: Freeing<D::File>,
}

impl<D: Disk> Housekeeping<D> {
    /// Starts the housekeeping of a log that was just opened.
    #[must_use]
    pub fn new(now: Instant) -> Housekeeping<D> {
        Housekeeping { is_preparing: true, behind_bytes: 0, prepared_at: now, freeing: Freeing::new(now) }
    }

    /// Accounts for a synced write of `bytes`.
    pub fn note_write(&mut self, wal: &Wal<D>, bytes: u64, now: Instant) {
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
    pub fn prepare(&mut self, wal: &mut Wal<D>, now: Instant) -> Result<(), AppendError> {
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
    pub fn pause(&self, wal: &Wal<D>, now: Instant) -> Option<Duration> {
        if let Some(due) = self.freeing.due() {
            Some(due.saturating_duration_since(now))
        } else if wal.is_releasing() {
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
    pub fn on_idle(&mut self, wal: &mut Wal<D>, now: Instant) -> Result<(), AppendError> {
        // While files are being deleted, the pause can be too short to show that the log is idle.
        if self.freeing.quiet_for(now) < SYNC_POINT_AFTER {
            Ok(())
        } else if wal.sync_point_due() {
            wal.write_sync_point()
        } else if self.is_freeing() || wal.is_releasing() {
            Ok(())
        } else {
            self.prepare(wal, now)
        }
    }

    /// Whether a deleted segment still has space. The next segment is deleted after that.
    #[must_use]
    pub fn is_freeing(&self) -> bool {
        self.freeing.due().is_some()
    }

    /// Starts to free the space of a file from [`Wal::release_step_open`].
    pub fn begin_freeing(&mut self, file: Option<D::File>, now: Instant) {
        self.freeing.begin(file, now);
    }

    /// Frees a part of the deleted segment, if a step is due.
    pub fn free_step(&mut self, now: Instant) {
        self.freeing.step(now);
    }

    /// Frees the rest of the deleted segment, for a disk that is short of space.
    pub fn free_at_once(&mut self) {
        self.freeing.finish();
    }
}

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
