//! Reports how far an open log can still grow.

use crate::error::AppendError;
use crate::space::free_space::FreeSpace;
use crate::storage::disk::Disk;
use crate::writer::log::Wal;

impl<D: Disk> Wal<D> {
    /// Whether the caller should refuse new client records, because no further segment can be
    /// allocated and the allocated segments are nearly used up.
    ///
    /// The result becomes true early, while about 16 MiB of the allocated space are still left for
    /// entries in flight (less if less was allocated). Appends fail only when they would need the
    /// last spare segment, which is reserved. The result becomes false once another segment can be
    /// allocated.
    #[must_use]
    pub fn disk_full(&self) -> bool {
        self.free_space().is_full()
    }

    /// The space left for client records, not counting the segment reserved for a full disk.
    #[must_use]
    pub fn free_space(&self) -> FreeSpace {
        if self.pool.no_space() { self.allocated_space() } else { FreeSpace::unlimited() }
    }

    /// Measures by how many bytes the log and the other files in its directory can still grow. The
    /// space for spare segments does not count. The unused part of the active segment does, so
    /// each append lowers the result. `None` if the file system does not report its free space. If
    /// a failed allocation has revealed a [quota](Wal::quota), the result stays within that quota.
    ///
    /// If space is scarce, surplus spare segments are deleted, because other files cannot use them.
    ///
    /// # Errors
    /// The first error closes the log for good.
    pub fn measure_free_bytes(&mut self) -> Result<Option<u64>, AppendError> {
        let free = self.measure_without_deleting()?;
        if self.pool.has_unaffordable_spare() {
            self.delete_surplus_spares()?;
        }
        Ok(free)
    }

    /// [`Wal::measure_free_bytes`] for a caller that leaves the surplus spare segments to
    /// [`Wal::begin_deletion`].
    #[doc(hidden)]
    pub fn measure_without_deleting(&mut self) -> Result<Option<u64>, AppendError> {
        self.check_open()?;
        self.maybe_finish_deletion()?;
        self.shared.sweep_held(&self.counters);
        let Some(free) = self.free_bytes_within_quota()? else { return Ok(None) };

        let segment_bytes = self.options.segment_bytes;
        let allocated = self.fill().left().min(segment_bytes) + self.pool.len() as u64 * segment_bytes;
        let kept_ready = (self.pool.target() as u64 + 1) * segment_bytes;

        self.pool.note_free_bytes(free);
        Ok(Some(free.saturating_add(allocated).saturating_sub(kept_ready)))
    }

    /// Deletes spare segments of at least `bytes`, to make space for the checkpoint that is about
    /// to replace the log. Call [`Wal::prepare_reset`] first. The reserve goes only if the reset
    /// frees a segment to take its place. Returns false, and deletes nothing, if too few can go.
    ///
    /// # Errors
    /// The first error closes the log for good.
    #[doc(hidden)]
    pub fn give_up_spares_for_reset(&mut self, bytes: u64) -> Result<bool, AppendError> {
        self.finish_deletion()?;
        // Recovery also relies on the spare after a sealed segment.
        let keeps_reserve = self.active.sealed || self.shared.read().segments.len() < 2;
        self.pool.give_up(bytes, usize::from(keeps_reserve), &self.counters).map_err(|failure| self.close_for(failure))
    }

    /// Whether too little space is preallocated for entries in flight, although no allocation has
    /// failed yet. In this state, [`Wal::free_space`] still reports no limit. The next
    /// [`Wal::prepare`] allocates more, or finds the disk full.
    #[must_use]
    pub fn lacks_margin(&self) -> bool {
        self.pool.wants_space() && !self.pool.no_space() && self.allocated_space().is_full()
    }

    fn allocated_space(&self) -> FreeSpace {
        let spare = self.pool.len().saturating_sub(1);
        let margin = FULL_MARGIN_BYTES - self.surrendered_bytes();

        // A vote or a trim has begun the reserve. Records must leave some of it for further ones.
        let kept = if self.has_reserve() { 0 } else { LAST_RESERVE_BYTES.min(self.options.segment_bytes / 2) };
        FreeSpace::left(self.fill().left().saturating_sub(kept), spare as u64, self.options.segment_bytes, margin)
    }

    /// Bytes of the log's writable files that were holes when it was opened, and that the disk had
    /// no room for.
    #[doc(hidden)]
    #[must_use]
    pub fn unallocated_bytes(&self) -> u64 {
        self.unallocated_bytes
    }

    /// Whether a spare segment is left as the reserve for a full disk.
    #[doc(hidden)]
    #[must_use]
    pub fn has_reserve(&self) -> bool {
        self.pool.len() > 0
    }
}

/// Free space below which [`Wal::disk_full`] becomes true. The margin covers the entries that still
/// arrive: a leader may have 5 MiB in flight, and keeps sending until it learns that this disk is
/// full. The margin also covers space wasted at the ends of small segments, and one entry of the
/// largest size.
const FULL_MARGIN_BYTES: u64 = (16 << 20) + (256 << 10);
/// The end of the last segment that records leave free if there is no spare segment. It holds more
/// than a hundred hard states.
const LAST_RESERVE_BYTES: u64 = 1 << 20;
