//! Segment rotation, which seals the active segment and begins the next segment, and deletion of
//! trimmed segments.
//!
//! A segment's file goes through four stages:
//!
//! 1. **Spare**: allocated ahead of time by the [pool](crate::writer::pool).
//! 2. **Active**: begins with a header block ([`Opening`]), and takes the appends. With direct I/O,
//!    readers use an in-memory copy of the segment ([`Mirror`]).
//! 3. **Sealed**: a [`Footer`] with the segment's index follows the last record. A trailer at the
//!    end of the file points to the footer.
//! 4. **Released**: no entry is needed any more. The file becomes a spare again, or is removed.
//!
//! Recovery relies on two invariants:
//!
//! - A sealed segment is durable before the next segment's header block is written.
//! - Segments are released oldest first, and each release is durable before the next begins.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use graven_frame::Frame;

use crate::error::AppendError;
use crate::format::{
    Footer, OPENING_BYTES, Opening, POINT_BYTES, PREFIX_BYTES, RecordKind, TRAILER_BYTES, encode_trailer, extent,
    segment_name,
};
use crate::open::torn_tail;
use crate::reader::index::SegmentIndex;
use crate::reader::view::View;
use crate::storage::disk::{Disk, WriteMode, is_full, lacks_descriptors};
use crate::storage::map::Mirror;
use crate::types::{Counters, SyncMethod};
use crate::writer::deletion::Obsolete;
use crate::writer::joint_release;
use crate::writer::log::{Active, PADDING, RetiredMirror, Wal};
use crate::writer::pool::{Failure, Prepared};

impl<D: Disk> Wal<D> {
    /// Deletes the segments at the start of the log that have only entries before `index`. Returns
    /// the first remaining entry. Entries that are appended later are not released, whatever their
    /// index.
    ///
    /// Up to [`crate::Options::recycled_segments`] files that no reader has mapped are kept for
    /// reuse; the others are removed. A removed file occupies the disk until its last reader is
    /// gone: see [`crate::ReaderStats::held_bytes`].
    ///
    /// # Errors
    /// The first error closes the log for good.
    pub fn release_before(&mut self, index: u64) -> Result<u64, AppendError> {
        self.release_from_now(index);
        while self.release_step()? {}
        Ok(self.shared.read().base.index + 1)
    }

    /// Schedules the deletion of the segments that have only entries before `index`. Each call of
    /// [`Wal::release_step`] then deletes one segment, so that appends need not wait for a
    /// directory sync per segment. A crash between two calls merely leaves some old segments in the
    /// log.
    pub fn release_from_now(&mut self, index: u64) {
        self.release_to = self.release_to.max(index);
    }

    /// Whether a trimmed segment still awaits its deletion by [`Wal::release_step`].
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        self.closed.is_none() && self.shared.read().releasable(self.release_to).is_some()
    }

    /// Deletes the oldest segment if all its entries are below the index given to
    /// [`Wal::release_from_now`]. Returns whether a segment was deleted.
    ///
    /// If later segments have overwritten entries of the oldest segment, all these segments can
    /// only be deleted together. The oldest segment then stays until the entries of the later
    /// segments are below that index too.
    ///
    /// # Errors
    /// The first error closes the log for good.
    pub fn release_step(&mut self) -> Result<bool, AppendError> {
        let has_released = self.release_oldest()?;
        self.finish_deletion()?;
        Ok(has_released)
    }

    /// Like [`Wal::release_step`], but returns an open handle to the deleted file, if no reader
    /// maps the file. The file's space is freed when the handle is dropped, or gradually by
    /// [`crate::DiskFile::give_back`]. If several segments go together, no handle is returned,
    /// and their space is freed at once.
    ///
    /// # Errors
    /// As [`Wal::release_step`].
    pub fn release_step_open(&mut self) -> Result<Option<D::File>, AppendError> {
        self.release_oldest()?;

        let mut opened = None;
        if let Some(deletion) = &self.deletion {
            // `finish_deletion` returns the same error, and closes the log.
            let _ = deletion.run(|file| opened = Some(file));
        }
        self.finish_deletion()?;
        Ok(opened)
    }

    /// Takes the oldest segments out of the log, if they are released, and returns whether it did.
    /// Their files are recycled as spare segments, or queued for deletion.
    pub(crate) fn release_oldest(&mut self) -> Result<bool, AppendError> {
        self.finish_deletion()?;
        let Some(count) = self.shared.read().releasable(self.release_to) else {
            self.shared.sweep_held(&self.counters);
            return Ok(false);
        };

        // Sync before deleting: the segment may be obsolete only because of an unsynced reset or
        // overwrite. A power failure could then lose both the old entries and the new entries.
        self.sync()?;

        // Remove the segments from the sparse index first, so that no new reader can find them.
        let released = self.shared.write().drop_first(count);
        for segment in &released {
            let id = segment.view.id;
            assert!(segment.range().is_none_or(|(_, last)| last < self.release_to), "segment {id} has needed entries");
        }

        match <[SegmentIndex; 1]>::try_from(released) {
            Ok([segment]) => self.release_one(segment)?,
            Err(segments) => self.release_together(segments)?,
        }
        Ok(true)
    }

    /// Makes room for `frames` on a full disk, if all entries are released: moves on to the reserve
    /// segment, and makes the active segment the new reserve. Returns whether it did.
    pub(crate) fn maybe_release_active(&mut self, frames: &[Frame]) -> Result<bool, AppendError> {
        let is_all_released = self.release_to > self.tail.index;
        let extends_log = frames.first().is_some_and(|first| first.header().index > self.tail.index);
        let is_used = self.active.written > OPENING_BYTES;
        let is_making_room = self.is_releasing() || self.deletion.is_some();
        if !(is_all_released && extends_log && is_used) || is_making_room || !self.has_reserve() {
            return Ok(false);
        }

        self.ensure(&[self.options.segment_bytes], 0)?;
        self.rotate(self.options.segment_bytes)?;
        while self.release_step()? {}
        Ok(true)
    }

    /// Begins a new segment after a truncation, if the last segments each supersede entries of
    /// their predecessor. Such a run is deleted only as a whole, and frequent truncations would
    /// extend it for ever. Nearly empty segments do not count, which bounds the wasted space.
    ///
    /// On a full disk this takes the reserve, because no trim could free the run otherwise.
    pub(crate) fn maybe_end_tied_run(&mut self) -> Result<(), AppendError> {
        let segment_bytes = self.options.segment_bytes;
        if self.shared.read().bytes_tied_to_active().is_none_or(|bytes| bytes < segment_bytes) {
            return Ok(());
        }

        match self.ensure(&[segment_bytes], 0) {
            Ok(()) => self.rotate(segment_bytes).and_then(|()| self.sync()),
            Err(AppendError::DiskFull { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes room on a full disk if the sealed segments are released, but tied to the active one:
    /// moves on to the reserve. Once the active segment is released too, all of them can go.
    /// Returns whether it did.
    pub(crate) fn maybe_leave_tied_segment(&mut self) -> Result<bool, AppendError> {
        if !self.shared.read().is_held_by_tie(self.release_to) || !self.has_reserve() {
            return Ok(false);
        }

        self.ensure(&[self.options.segment_bytes], 0)?;
        self.rotate(self.options.segment_bytes)?;
        self.sync()?;
        Ok(true)
    }

    /// Allocates what a journal's truncation by the entry `frame` needs. If that ties the active
    /// segment to earlier ones, a spare must remain: they are deleted only together, after the log
    /// has moved on to another segment.
    pub(crate) fn allocate_for_truncation(&mut self, frame: &Frame) -> Result<(), AppendError> {
        self.allocate_for(std::slice::from_ref(frame), 1)?;

        let before_active = self.shared.read().segments.last().map_or(0, |active| active.opened_at.index);
        if frame.header().index <= before_active { self.ensure(&[], 1) } else { Ok(()) }
    }

    /// Deletes the spare segments beyond [`crate::Options::prepared_segments`].
    pub(crate) fn delete_surplus_spares(&mut self) -> Result<(), AppendError> {
        self.finish_spare_deletion()?;
        self.pool.delete_surplus(&self.counters).map_err(|failure| self.close_for(failure))
    }

    fn release_together(&mut self, released: Vec<SegmentIndex>) -> Result<(), AppendError> {
        let first = released[0].view.id;
        let count = released.len() as u64;
        let bytes = released.iter().map(|segment| segment.capacity).sum();

        for segment in released {
            let leases = segment.view.release();
            if leases.iter().any(|lease| lease.strong_count() > 0) {
                self.shared.hold(leases, segment.capacity);
            }
        }

        let marked = joint_release::begin(&self.disk, first..first + count, &self.space_wait);
        let has_freed_reserve =
            marked.map_err(Failure::at("remove", first, 0)).map_err(|failure| self.close_for(failure))?;

        self.plan_deletion(Obsolete::Joint { first, count }, bytes);
        if has_freed_reserve {
            self.finish_deletion()?;
            self.reserve_for_torn_writes()?;
        }
        Ok(())
    }

    /// Takes back the space that a deletion has borrowed. Without room, the next opening does that.
    fn reserve_for_torn_writes(&mut self) -> Result<(), AppendError> {
        match torn_tail::reserve(&self.disk) {
            Err(cause) if !is_full(&cause) && !lacks_descriptors(&cause) => {
                let failure = Failure::at("allocate space for cut bytes of", self.active.view.id, 0)(cause);
                Err(self.close_for(failure))
            }
            _ => Ok(()),
        }
    }

    /// Recycles the file of a segment that is no longer in the index, or plans its deletion.
    fn release_one(&mut self, released: SegmentIndex) -> Result<(), AppendError> {
        let id = released.view.id;
        let capacity = released.capacity;

        // A lease is a weak reference to a memory map, and shows whether readers still use the map.
        let leases = released.view.release();
        let may_have_earlier_readers = self.readers_lock.has_earlier_readers && id <= self.last_inherited;
        let has_no_readers = !may_have_earlier_readers && leases.iter().all(|lease| lease.strong_count() == 0);
        // The fence makes all reads through the dropped memory maps happen before any write into
        // the recycled file.
        fence(Ordering::Acquire);
        let recycled = if has_no_readers {
            self.pool.recycle(id, capacity, &self.counters)
        } else {
            self.shared.hold(leases, capacity);
            Ok(false)
        };
        if recycled.map_err(|failure| self.close_for(failure))? {
            Counters::sub(&self.counters.segments, 1);
            return Ok(());
        }

        let file = if has_no_readers { Obsolete::Segment(id) } else { Obsolete::BorrowedSegment(id) };
        self.plan_deletion(file, capacity);
        Ok(())
    }

    /// Seals the active segment and begins the next one, which [`Wal::ensure`] must have opened. A
    /// rotation cannot be refused halfway, so it does without any further descriptor.
    pub(crate) fn rotate(&mut self, capacity: u64) -> Result<(), AppendError> {
        self.check_in_place()?;
        if !self.active.sealed {
            self.seal()?;
        }
        // Sync first: recovery takes the next segment's header block as proof that this whole
        // segment is durable.
        self.sync()?;
        let Some(next) = self.pool.take(&self.counters) else {
            return Err(AppendError::DiskFull { segment_bytes: capacity });
        };

        self.begin_segment(next).map_err(|failure| self.close_for(failure))?;
        Counters::add(&self.counters.rotations, 1);
        Counters::add(&self.counters.segments, 1);

        // Best effort: `ensure` tries again before the next rotation.
        let _ = self.pool.open_first(1);
        Ok(())
    }

    /// Makes the spare file `next` the active segment.
    fn begin_segment(&mut self, mut next: Prepared<D::File>) -> Result<(), Failure> {
        let file = self.pool.open(&mut next)?;
        let Prepared { id, capacity, recycled, filled, .. } = next;
        let salt = self.disk.random().map_err(Failure::at("draw a salt for", id, 0))?;
        let mut block = self.header_block(id, salt, capacity);
        if recycled {
            // Append zeros, so that recovery does not take an old record of the reused file for the
            // first record of this segment.
            block.resize(block.len() + PREFIX_BYTES, 0);
        }

        // With `Dsync`, the header block is durable as soon as it is written.
        let durable = self.options.sync == SyncMethod::Dsync;
        let (file, map, mirror) = if self.options.sync == SyncMethod::Direct {
            let mirror = self.take_mirror(capacity).map_err(Failure::at("take memory for", id, 0))?;
            let direct = self.disk.open(&segment_name(id), Some(WriteMode::Direct));
            // The same blocks can be written through the page cache.
            let file = if_descriptors_suffice(direct).map_err(Failure::at("open", id, 0))?.unwrap_or(file);
            (file, Some(mirror.view()), Some(mirror))
        } else {
            // Without a map, the first reader makes one.
            let map = if_descriptors_suffice(self.shared.maps().map(&file, capacity, &[]));
            (file, map.map_err(Failure::at("map", id, 0))?, None)
        };
        let view = Arc::new(View::new(id, salt, capacity, OPENING_BYTES, self.shared.maps()));
        if let Some(map) = map {
            view.set_map(map);
        }

        let mut active = Active {
            view: Arc::clone(&view),
            file,
            capacity,
            written: OPENING_BYTES,
            synced: if durable { OPENING_BYTES } else { 0 },
            proven: OPENING_BYTES,
            sealed: false,
            filled,
            recycled,
            mirror,
        };
        active.write_at(0, &mut [IoSlice::new(&block)], &self.space_wait).map_err(Failure::at("write", id, 0))?;

        // The header block is not synced here, but together with the first records. A power failure
        // before that sync may tear the header and leave records intact. Recovery then treats the
        // segment as unused, which is safe: none of its records was acknowledged.
        self.shared.write().segments.push(SegmentIndex::new(view, capacity, self.tail));
        // Dropping the old `Active` closes its file, whose footer is synced by now.
        self.active = active;
        Counters::add(&self.counters.bytes_written, OPENING_BYTES);
        Ok(())
    }

    /// Encodes the header block of a segment that continues the log at its current end.
    fn header_block(&self, id: u64, salt: u64, capacity: u64) -> Vec<u8> {
        let opening = Opening {
            segment: id,
            salt,
            identity: self.identity,
            capacity,
            hard_state: self.hard_state,
            base: self.tail,
            known_commit: self.noted_commit.min(self.durable_index),
        };
        opening.encode()
    }

    /// Ends the active segment with its footer and trailer. The caller syncs them.
    fn seal(&mut self) -> Result<(), AppendError> {
        let EncodedFooter { payload, points } = self.encode_footer();
        let footer_at = self.active.written;
        let points_at = footer_at + (PREFIX_BYTES + payload.len() - points * POINT_BYTES) as u64;
        self.write_footer(footer_at, &payload)?;
        self.write_trailer(footer_at)?;

        self.active.sealed = true;
        if let Some(segment) = self.shared.write().segments.last_mut() {
            segment.leave_points_in_file(points_at);
        }
        self.remap_for_readers();
        Ok(())
    }

    fn write_footer(&mut self, at: u64, payload: &[u8]) -> Result<(), AppendError> {
        let prefix = self.prefix(RecordKind::Footer, at, payload.len(), crc32fast::hash(payload)).encode();
        let end = at + extent(payload.len());
        let padding = &PADDING[..(end - at) as usize - PREFIX_BYTES - payload.len()];
        self.write(&mut [IoSlice::new(&prefix), IoSlice::new(payload), IoSlice::new(padding)], end)
    }

    fn write_trailer(&mut self, footer_at: u64) -> Result<(), AppendError> {
        let at = self.active.capacity - TRAILER_BYTES;
        let trailer = self.trailer(at, footer_at);
        let written = self.active.write_at(at, &mut [IoSlice::new(&trailer)], &self.space_wait);
        written.map_err(Failure::at("write", self.active.view.id, at)).map_err(|failure| self.close_for(failure))
    }

    /// Returns a buffer for the in-memory copy of the next segment. Reuses the previous segment's
    /// buffer unless readers still borrow from it.
    fn take_mirror(&mut self, capacity: u64) -> io::Result<Mirror> {
        if let Some(RetiredMirror { mut mirror, lease, written }) = self.retired.take() {
            // `lease` is a weak reference that shows whether readers still use the buffer. If they
            // do, keep it, to count the buffer as held until they finish. Otherwise drop it here,
            // because any weak reference makes `is_unborrowed` return false.
            let lease_of_borrowed = (lease.strong_count() > 1).then_some(lease);
            if lease_of_borrowed.is_none() && mirror.capacity() == capacity && mirror.is_unborrowed() {
                return Ok(mirror);
            }
            if let Some(lease) = lease_of_borrowed {
                self.shared.hold(vec![lease], written);
            }
        }
        Mirror::new(capacity)
    }

    /// Gives the readers of the segment that was just sealed their own memory map. While the
    /// segment was active, they used the writer's map or, with direct I/O, the in-memory copy.
    fn remap_for_readers(&mut self) {
        let mirror = self.active.mirror.take();
        let Active { view, written, .. } = &self.active;
        match mirror {
            Some(mirror) => {
                self.retired =
                    view.take_map().map(|map| RetiredMirror { mirror, lease: map.lease(), written: *written })
            }
            None => view.close_map(),
        }
        // Map the file now, so that readers at the end of the log need not wait for the mapping. On
        // failure, the next reader retries.
        let _ = view.map();
    }

    /// Seals the active segment early if the next append will probably not fit. The pending sync
    /// then covers the footer too, which saves a sync at rotation.
    ///
    /// `bytes` is the size of the last append, and serves as the estimated size of the next append.
    /// At most a sixteenth of the segment is wasted. Does nothing if only the spare segment
    /// reserved for a full disk is left, or if the next spare would need a sync.
    pub(crate) fn maybe_seal_ahead(&mut self, bytes: u64) -> Result<(), AppendError> {
        if self.active.sealed || self.pool.len() < 2 || !self.pool.is_next_durable() {
            return Ok(());
        }
        if self.fill().takes(bytes.min(self.active.capacity / 16)) {
            return Ok(());
        }
        self.seal()?;
        Counters::add(&self.counters.sealed_ahead, 1);
        Ok(())
    }

    /// Encodes the trailer record for the file position `at`.
    pub(crate) fn trailer(&self, at: u64, footer_at: u64) -> Vec<u8> {
        let payload = encode_trailer(footer_at);
        let prefix = self.prefix(RecordKind::Trailer, at, payload.len(), crc32fast::hash(&payload)).encode();
        [prefix.as_slice(), &payload].concat()
    }

    fn encode_footer(&self) -> EncodedFooter {
        let index = self.shared.read();
        let mut footer = Footer {
            base: index.base,
            tail: self.tail,
            hard_state: self.hard_state,
            known_commit: self.noted_commit.min(self.durable_index),
            // A segment is sealed only when a spare file exists to follow it, and the length of
            // that file has been synced.
            successor_ready: true,
            ..Footer::default()
        };

        let mut points = Vec::new();
        if let Some(segment) = index.segments.last() {
            footer.reset = segment.reset;
            footer.runs.clone_from(&segment.runs);
            footer.memberships.clone_from(&segment.memberships);
            points = segment.points.known().to_vec();
        }
        EncodedFooter { payload: footer.encode(&points), points: points.len() }
    }
}

/// Turns a lack of descriptors into `None`.
fn if_descriptors_suffice<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(cause) if lacks_descriptors(&cause) => Ok(None),
        opened => opened.map(Some),
    }
}

struct EncodedFooter {
    payload: Vec<u8>,
    /// Number of sparse index points, which are stored at the end of `payload`.
    points: usize,
}
