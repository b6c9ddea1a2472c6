//! Repairs a sealed segment of an open log.
//!
//! A [`SegmentRepair`] reads the segment and writes its replacement in steps, on any thread that
//! may wait for the disk. The repair needs the log's writer only twice, briefly:
//! [`Wal::repair_segment`] starts the repair, and [`Wal::finish_segment_repair`] puts the durable
//! replacement in place, with one rename, one sync of the directory, and a new memory map. Readers
//! keep the old map as long as they borrow from it.

use std::sync::Arc;

use graven_frame::Frame;

use crate::error::SegmentId;
use crate::format::{OPENING_BYTES, Opening, OpeningFound, segment_name};
use crate::reader::index::{Points, PointsInFile, SegmentIndex};
use crate::reader::scrub::MISSING;
use crate::reader::view::View;
use crate::repair::build::{At, Builder, Filling};
use crate::repair::error::io_of;
use crate::repair::plan::plan;
use crate::repair::replacement::{Closed, put_in_place, replacement_name};
use crate::repair::sequence::Sequence;
use crate::repair::survey::{Run, Segment, entry_of, lost_segment, read_segment};
use crate::repair::tolerant_disk::TolerantDisk;
use crate::repair::{Filled, RepairError};
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{Counters, Identity, LogBase};
use crate::writer::log::Wal;
use crate::writer::pool::Failure;

/// Repair of one sealed segment of an open log. Dropping an unfinished repair leaves the segment
/// unchanged.
pub struct SegmentRepair<D: Disk> {
    tolerant: TolerantDisk<D>,
    identity: Identity,
    id: u64,
    salt: u64,
    capacity: u64,
    opened_at: LogBase,
    /// The last entry before the next segment, according to the next segment's header block. The
    /// rebuilt segment must end with this entry.
    next: LogBase,
    work: Option<Work<D>>,
    quarantine: Option<String>,
    /// While this token is alive, the log refuses to start another repair.
    _token: Arc<()>,
}

struct Work<D: Disk> {
    gaps: Vec<Filling>,
    builder: Builder<D>,
}

/// What the caller must do next, after a call of [`SegmentRepair::step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairStep {
    /// There is more to do: call [`SegmentRepair::step`] again.
    More,
    /// Entries are missing: pass them to [`SegmentRepair::fill`], in batches of any size.
    Wants {
        /// Index of the next entry to fetch from another node.
        first: u64,
        /// Index of the last entry to fetch for this damaged range, inclusive.
        last: u64,
    },
    /// The replacement file is complete: call [`Wal::finish_segment_repair`].
    Ready,
}

impl<D: Disk> Wal<D> {
    /// Starts the repair of a sealed segment. Does not access the disk. The log can be used
    /// meanwhile.
    ///
    /// # Errors
    /// [`RepairError::Gone`] if the segment was trimmed; [`RepairError::NotSealed`] if it is the
    /// active segment, or another segment is being repaired.
    pub fn repair_segment(&mut self, segment: SegmentId) -> Result<SegmentRepair<D>, RepairError> {
        let refuse = |what| RepairError::NotSealed { segment, what };
        if self.repairing.upgrade().is_some() {
            return Err(refuse("another segment is being repaired"));
        }

        let index = self.shared.read();
        let at = index.segments.iter().position(|indexed| indexed.view.id == segment.0);
        let at = at.ok_or(RepairError::Gone { segment })?;
        let next = index.segments.get(at + 1).ok_or_else(|| refuse("it is the active segment"))?.opened_at;
        let SegmentIndex { view, opened_at, capacity, .. } = &index.segments[at];

        let token = Arc::new(());
        self.repairing = Arc::downgrade(&token);
        Ok(SegmentRepair {
            tolerant: TolerantDisk::new(self.disk.clone()),
            identity: self.identity,
            id: segment.0,
            salt: view.salt,
            capacity: *capacity,
            opened_at: *opened_at,
            next,
            work: None,
            quarantine: None,
            _token: token,
        })
    }

    /// Replaces the damaged segment file by the repaired file. Returns the name of the quarantine
    /// directory that holds a copy of the damaged file.
    ///
    /// # Errors
    /// [`RepairError::NotSealed`] if the replacement is not complete, [`RepairError::Gone`] if the
    /// segment was trimmed meanwhile; then nothing is changed. A disk error closes the log for
    /// good.
    pub fn finish_segment_repair(&mut self, mut repair: SegmentRepair<D>) -> Result<String, RepairError> {
        let segment = SegmentId(repair.id);
        let refuse = |what| RepairError::NotSealed { segment, what };
        let whole = repair.work.take().and_then(|mut work| work.builder.whole.pop());
        let Some((whole, quarantine)) = whole.zip(repair.quarantine.take()) else {
            return Err(refuse("its replacement is not complete"));
        };
        let Some(closed) = whole.closed.clone() else { return Err(refuse("its replacement is not complete")) };

        let is_repaired = |indexed: &SegmentIndex| indexed.view.id == repair.id && indexed.view.salt == repair.salt;
        let old_view = self
            .shared
            .read()
            .segments
            .iter()
            .find(|indexed| is_repaired(indexed))
            .map(|indexed| Arc::clone(&indexed.view));
        let Some(old_view) = old_view else {
            // The segment was trimmed, so its replacement is not needed.
            self.disk.remove(&replacement_name(repair.id)).map_err(io_of("remove the replacement of", repair.id))?;
            return Err(RepairError::Gone { segment });
        };

        // Map the old file before the rename: a reader that has already looked up an entry holds a
        // position that is valid only in the old file. Ignore a failure, because that reader could
        // not have mapped the file either.
        let _ = old_view.map();
        if let Err(cause) = put_in_place(&self.disk, repair.id) {
            // Close the log, because it is unknown whether the rename is durable. A retry would not
            // help: after a failed sync of the directory, a later sync proves nothing.
            let kind = cause.kind();
            self.close_for(Failure::at("put in place", repair.id, 0)(cause));
            return Err(io_of("put in place", repair.id)(kind.into()));
        }

        let view = View::new(repair.id, repair.salt, closed.capacity, closed.end, self.shared.maps());
        let mut index = self.shared.write();
        let Some(indexed) = index.segments.iter_mut().find(|indexed| is_repaired(indexed)) else {
            return Err(RepairError::Gone { segment });
        };
        let capacity = indexed.capacity;
        indexed.view = Arc::new(view);
        indexed.points = points_of(&closed, indexed.last);
        indexed.capacity = closed.capacity;
        drop(index);

        self.shared.hold(old_view.release(), capacity);
        Counters::add(&self.counters.bytes_on_disk, closed.capacity.saturating_sub(capacity));
        Ok(quarantine)
    }
}

/// The sparse index of a rebuilt segment, limited to entries up to `last`. Later entries were
/// overwritten while the repair ran.
fn points_of(closed: &Closed, last: u64) -> Points {
    let mut points = closed.points.clone();
    points.retain(|point| point.index <= last);
    match PointsInFile::new(closed.points_at, &points, last) {
        Some(stored) if points.len() == closed.points.len() && closed.last == last => Points::InFile(stored),
        _ => Points::Resident(points),
    }
}

impl<D: Disk> SegmentRepair<D> {
    /// Does the next step of the repair: scanning the segment, copying its intact entries, or
    /// quarantining the damaged file. Blocks for at most the time to read and write one segment.
    ///
    /// # Errors
    /// [`RepairError::NotSealed`] if the segment can be repaired only while the log is closed; disk
    /// errors.
    pub fn step(&mut self) -> Result<RepairStep, RepairError> {
        let Some(work) = &mut self.work else {
            self.work = Some(self.begin()?);
            return Ok(RepairStep::More);
        };
        match work.builder.advance(&work.gaps)? {
            At::Gap(gap) => {
                let filling = &work.gaps[gap];
                let last = filling.gap.last.unwrap_or(filling.tail.index);
                Ok(RepairStep::Wants { first: filling.tail.index + 1, last })
            }
            At::Done if self.quarantine.is_none() => {
                self.quarantine = Some(work.builder.keep_damaged(None)?);
                Ok(RepairStep::Ready)
            }
            At::Done => Ok(RepairStep::Ready),
        }
    }

    /// Supplies fetched entries, in order, starting at the index that [`RepairStep::Wants`] asked
    /// for.
    ///
    /// # Errors
    /// [`RepairError::Refused`] as for [`crate::repair::LogRepair::fill`]; disk errors.
    pub fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError> {
        if let Some(work) = &mut self.work
            && let At::Gap(gap) = work.builder.advance(&work.gaps)?
        {
            return work.builder.fill(&mut work.gaps, gap, frames);
        }
        match frames.first() {
            Some(frame) => Err(RepairError::Refused { index: frame.header().index, what: "no entry is missing" }),
            None => Ok(Filled { next: 0, done: true }),
        }
    }

    /// Reads the segment and plans the content of its replacement.
    fn begin(&self) -> Result<Work<D>, RepairError> {
        let refuse = |what| RepairError::NotSealed { segment: SegmentId(self.id), what };
        let mut segment = self.survey()?;
        segment.salt = Some(self.salt);

        let next_opening = self.opening_of(self.id + 1)?.filter(|opening| opening.base == self.next);
        let next_opening =
            next_opening.ok_or_else(|| refuse("the opening block of the next segment is damaged too"))?;
        let next = self.tolerant.open(&segment_name(self.id + 1), None).map_err(io_of("open", self.id + 1))?;
        let mut stub = lost_segment(self.id + 1, false, "");
        stub.file_exists = true;
        stub.opening = Some(next_opening);
        stub.len = next.len().map_err(io_of("open", self.id + 1))?;
        stub.parts.clear();

        let mut sequence = Sequence::new(self.opened_at);
        let read_again = |run: &Run, index| entry_of(&self.tolerant, run, index);
        sequence.segment(&segment, true, &read_again)?;
        sequence.segment(&stub, false, &read_again)?;
        sequence.close().map_err(|_| refuse("its first entries replace earlier ones"))?;

        let segments = [segment, stub];
        let plan = plan(&sequence, &segments, self.opened_at, self.capacity);
        let mut groups = plan.groups.into_iter();
        match (groups.next(), groups.next()) {
            (None, _) => Err(RepairError::Whole { segment: SegmentId(self.id) }),
            (Some(group), None) if group.targets.len() == 1 => {
                let gaps = plan.gaps.into_iter().map(Filling::new).collect();
                Ok(Work { gaps, builder: Builder::new(&self.tolerant, self.identity, Arc::new(group)) })
            }
            _ => Err(refuse("the next segment continues a superseded entry, which no other node has")),
        }
    }

    /// Splits the segment into intact and damaged parts. A missing file is damaged as a whole.
    fn survey(&self) -> Result<Segment, RepairError> {
        let file = match self.tolerant.open(&segment_name(self.id), None) {
            Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => {
                return Ok(lost_segment(self.id, true, MISSING));
            }
            opened => opened.map_err(io_of("open", self.id))?,
        };

        let ours = self.opening_of(self.id)?.filter(|opening| opening.salt == self.salt);
        let ours = ours.filter(|opening| opening.base == self.opened_at);
        Ok(read_segment(&file, self.id, ours, true, &|_| false)?)
    }

    fn opening_of(&self, id: u64) -> Result<Option<Opening>, RepairError> {
        let file = self.tolerant.open(&segment_name(id), None).map_err(io_of("open", id))?;
        let mut block = vec![0; OPENING_BYTES as usize];
        let read = file.read_at(0, &mut block).map_err(io_of("read", id))?;
        Ok(match Opening::decode(&block[..read]) {
            OpeningFound::Good(opening) if opening.segment == id => Some(opening),
            _ => None,
        })
    }
}

impl<D: Disk> Drop for SegmentRepair<D> {
    /// Removes the unfinished replacement file. If that fails, the next open of the log removes it.
    fn drop(&mut self) {
        if self.work.take().is_some() {
            let _ = self.tolerant.inner().remove_unfinished(&replacement_name(self.id));
        }
    }
}

impl<D: Disk> std::fmt::Debug for SegmentRepair<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SegmentRepair").field("segment", &SegmentId(self.id)).finish_non_exhaustive()
    }
}
