//! Segment rotation: sealing the active segment and beginning the next one; and deletion of trimmed
//! segments.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use crate::disk::{Disk, DiskFile, WriteMode};
use crate::error::AppendError;
use crate::format::{
    Footer, OPENING_BYTES, Opening, POINT_BYTES, PREFIX_BYTES, RecordKind, TRAILER_BYTES, encode_trailer, extent,
    segment_name,
};
use crate::index::SegmentIndex;
use crate::log::{Active, PADDING, Wal};
use crate::map::Mirror;
use crate::pool::{Failure, Prepared};
use crate::types::{Counters, SyncMethod};
use crate::view::View;

impl<D: Disk> Wal<D> {
    /// Deletes the segments at the start of the log that have only entries before `index`. Returns
    /// the first remaining entry.
    ///
    /// Files without borrowing readers are kept for reuse, up to
    /// [`crate::Options::recycled_segments`]; the others are removed. The bytes of a removed file
    /// stay on the disk until the last reader is gone: [`crate::ReaderStats::held_bytes`].
    ///
    /// # Errors
    /// The first error closes the log for good.
    pub fn release_before(&mut self, index: u64) -> Result<u64, AppendError> {
        self.release_from_now(index);
        while self.release_step()? {}
        Ok(self.shared.read().base.index + 1)
    }

    /// Like [`Wal::release_before`], but leaves the work to [`Wal::release_step`], one segment at a
    /// time. Each needs a sync of the directory, and appends should not wait for all of them. After
    /// a crash in between, the log begins earlier.
    pub fn release_from_now(&mut self, index: u64) {
        self.release_to = self.release_to.max(index);
    }

    /// Whether [`Wal::release_step`] has a segment to delete.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        self.closed.is_none() && self.shared.read().releasable(self.release_to).is_some()
    }

    /// Deletes one segment, up to the index given to [`Wal::release_from_now`]. Returns false if
    /// there was none.
    ///
    /// # Errors
    /// The first error closes the log for good.
    pub fn release_step(&mut self) -> Result<bool, AppendError> {
        self.check_open()?;
        let Some((id, capacity)) = self.shared.read().releasable(self.release_to) else {
            self.shared.sweep_held(&self.counters);
            return Ok(false);
        };
        // The segment may be deletable because of a later reset or superseding entry. These must be
        // durable first: otherwise a power failure after the deletion could lose both them and the
        // old entries.
        self.sync()?;
        self.release_first(id, capacity)?;
        Ok(true)
    }

    fn release_first(&mut self, id: u64, capacity: u64) -> Result<(), AppendError> {
        // Remove it from the index first, so that no new reader can find it.
        let Some(released) = self.shared.write().drop_first() else { return Ok(()) };
        let leases = released.view.release();
        let unread = leases.iter().all(|lease| lease.strong_count() == 0);
        // All reads through dropped maps happen before writes into the reused file.
        fence(Ordering::Acquire);
        let recycled = if unread {
            self.pool.recycle(id, capacity, &self.counters)
        } else {
            self.shared.hold(leases, capacity);
            Ok(false)
        };
        if recycled.map_err(|failure| self.close_for(failure))? {
            Counters::sub(&self.counters.segments, 1);
            return Ok(());
        }
        let removed = self.disk.remove(&segment_name(id)).map_err(Failure::at("remove", id, 0));
        // Make each removal durable before the next one: after a power failure a gap between
        // segments would look like damage.
        let removed = removed.and_then(|()| self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0)));
        removed.map_err(|failure| self.close_for(failure))?;
        Counters::sub(&self.counters.segments, 1);
        Counters::sub(&self.counters.bytes_on_disk, capacity);
        Ok(())
    }

    /// Seals the active segment and begins the next one, which must be in the pool.
    pub(crate) fn rotate(&mut self, capacity: u64) -> Result<(), AppendError> {
        if !self.active.sealed {
            self.seal()?;
        }
        // The opening block of the next segment will prove that all of this one is durable.
        self.sync()?;
        let Some(next) = self.pool.take(&self.counters) else {
            return Err(AppendError::DiskFull { segment_bytes: capacity });
        };
        let begun = self.begin(next);
        begun.map_err(|failure| self.close_for(failure))?;
        Counters::add(&self.counters.rotations, 1);
        Counters::add(&self.counters.segments, 1);
        Ok(())
    }

    fn begin(&mut self, next: Prepared<D::File>) -> Result<(), Failure> {
        let Prepared { id, file, capacity, recycled, filled, .. } = next;
        let salt = self.disk.random().map_err(Failure::at("draw a salt for", id, 0))?;
        let opening = Opening {
            segment: id,
            salt,
            identity: self.identity,
            capacity,
            hard_state: self.hard_state,
            base: self.tail,
            known_commit: self.noted_commit.min(self.durable_index),
        };
        let mut block = opening.encode();
        if recycled {
            // The end mark of a segment without records.
            block.resize(block.len() + PREFIX_BYTES, 0);
        }
        let durable = self.options.sync == SyncMethod::Dsync;
        let (file, map, mirror) = if self.options.sync == SyncMethod::Direct {
            let mirror = self.take_mirror(capacity).map_err(Failure::at("take memory for", id, 0))?;
            let direct = self.disk.open(&segment_name(id), Some(WriteMode::Direct));
            (direct.map_err(Failure::at("open", id, 0))?, mirror.view(), Some(mirror))
        } else {
            let map = file.map(capacity).map_err(Failure::at("map", id, 0))?;
            (file, map, None)
        };
        let view = Arc::new(View::new(id, salt, capacity, OPENING_BYTES, self.shared.maps()));
        view.set_map(map);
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
        active.write_at(0, &mut [IoSlice::new(&block)]).map_err(Failure::at("write", id, 0))?;
        // No sync here: the next one makes the opening block durable together with the first
        // records, which have a watermark of 0. If power fails before, the block may be incomplete
        // although records after it are intact. The segment then counts as prepared, which is
        // right, because none of its records was acknowledged.
        self.shared.write().segments.push(SegmentIndex::new(view, capacity, self.tail));
        // This closes the old segment's file, after its footer was synced.
        self.active = active;
        Counters::add(&self.counters.bytes_written, OPENING_BYTES);
        Ok(())
    }

    fn seal(&mut self) -> Result<(), AppendError> {
        let (payload, points) = self.footer();
        let at = self.active.written;
        let points_at = at + (PREFIX_BYTES + payload.len() - points * POINT_BYTES) as u64;
        let prefix = self.prefix(RecordKind::Footer, at, payload.len(), crc32fast::hash(&payload)).encode();
        let end = at + extent(payload.len());
        let padding = &PADDING[..(end - at) as usize - PREFIX_BYTES - payload.len()];
        self.write(&mut [IoSlice::new(&prefix), IoSlice::new(&payload), IoSlice::new(padding)], end)?;
        let trailer_at = self.active.capacity - TRAILER_BYTES;
        let trailer = self.trailer(trailer_at, at);
        let written = self.active.write_at(trailer_at, &mut [IoSlice::new(&trailer)]);
        written.map_err(|cause| self.close_for(Failure::at("write", self.active.view.id, trailer_at)(cause)))?;
        self.active.sealed = true;
        if let Some(segment) = self.shared.write().segments.last_mut() {
            segment.leave_points_in_file(points_at);
        }
        self.leave_map();
        Ok(())
    }

    /// Returns memory for a segment: that of the previous one if no reader borrows from it,
    /// otherwise new memory.
    fn take_mirror(&mut self, capacity: u64) -> io::Result<Mirror> {
        if let Some((mut mirror, lease, written)) = self.retired.take() {
            // The mirror holds one strong reference itself. While the lease exists, `is_unborrowed`
            // would fail, so drop it unless readers hold the map.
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

    /// Lets readers of a sealed segment map its file, instead of using the writer's map or the
    /// in-memory copy for direct I/O.
    fn leave_map(&mut self) {
        let mirror = self.active.mirror.take();
        let Active { view, written, .. } = &self.active;
        match mirror {
            Some(mirror) => self.retired = view.take_map().map(|map| (mirror, map.lease(), *written)),
            None => view.close_map(),
        }
        // Readers at the end of the log would otherwise wait for it. If it fails, they try again.
        let _ = view.map();
    }

    /// Seals the active segment early if the next append will probably not fit. The sync for the
    /// records just written then makes the footer durable too, and the next append needs no extra
    /// sync.
    ///
    /// `bytes` is the size of the last append, as an estimate for the next one. The unused space is
    /// smaller than that, and at most a sixteenth of the segment. Does nothing if only the reserve
    /// is left: then the whole segment is used.
    pub(crate) fn maybe_seal_ahead(&mut self, bytes: u64) -> Result<(), AppendError> {
        if self.active.sealed || self.pool.len() < 2 {
            return Ok(());
        }
        if self.fill().takes(bytes.min(self.active.capacity / 16)) {
            return Ok(());
        }
        self.seal()?;
        Counters::add(&self.counters.sealed_ahead, 1);
        Ok(())
    }

    pub(crate) fn trailer(&self, at: u64, footer_at: u64) -> Vec<u8> {
        let payload = encode_trailer(footer_at);
        let prefix = self.prefix(RecordKind::Trailer, at, payload.len(), crc32fast::hash(&payload)).encode();
        [prefix.as_slice(), &payload].concat()
    }

    /// The payload of the footer, and the number of index points at its end.
    fn footer(&self) -> (Vec<u8>, usize) {
        let index = self.shared.read();
        let mut footer = Footer {
            base: index.base,
            tail: self.tail,
            hard_state: self.hard_state,
            known_commit: self.noted_commit.min(self.durable_index),
            // A segment is sealed only if the pool has a next one, and all files in the pool have a
            // durable length.
            successor_ready: true,
            ..Footer::default()
        };
        let mut points = Vec::new();
        if let Some(segment) = index.segments.last() {
            footer.reset = segment.reset;
            footer.runs.clone_from(&segment.runs);
            footer.memberships.clone_from(&segment.memberships);
            points = segment.points.to_vec(&segment.view);
        }
        (footer.encode(&points), points.len())
    }
}
