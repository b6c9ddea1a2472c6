//! Rebuilds damaged segments in temporary files, from the segments' intact entries and from entries
//! fetched from other nodes. Rebuilding pauses at each entry that has not been fetched yet.

use std::sync::Arc;

use graven_frame::{Frame, HEADER_BYTES};

use crate::error::SegmentId;
use crate::format::{Opening, PREFIX_BYTES, extent, segment_name};
use crate::open::scan::{Content, Probe, Scanner};
use crate::repair::error::io_of;
use crate::repair::plan::{GapRef, Group, Item, RaftState, Target};
use crate::repair::replacement::Replacement;
use crate::repair::sequence::{Gap, leads_to};
use crate::repair::survey::Run;
use crate::repair::tolerant_disk::TolerantDisk;
use crate::repair::{Filled, RepairError};
use crate::salvage::{quarantine_name, quarantine_segment};
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{Identity, LogBase};
use crate::writer::log::follows;

#[derive(Debug)]
pub(crate) struct Filling {
    pub(crate) gap: Gap,
    /// The last entry fetched so far. Before the first fetch, this is the intact entry just before
    /// the missing range.
    pub(crate) tail: LogBase,
    pub(crate) filled: bool,
    /// On-disk sizes of the entries fetched from other nodes, for those that were certainly stored
    /// in the damaged bytes. If these entries fill the damaged bytes, no hard state (term and vote)
    /// can have been lost there.
    pub(crate) extents: Vec<u64>,
}

impl Filling {
    pub(crate) fn new(gap: Gap) -> Filling {
        Filling { tail: gap.before, gap, filled: false, extents: Vec::new() }
    }

    pub(crate) fn progress(&self) -> Filled {
        Filled { next: self.tail.index + 1, done: self.filled }
    }

    fn start_over(&mut self) {
        self.tail = self.gap.before;
        self.filled = false;
        self.extents.clear();
    }

    /// Number of fetched entries accepted so far.
    pub(crate) fn taken(&self) -> u64 {
        self.tail.index - self.gap.before.index
    }

    /// Checks that a fetched frame is intact and is the next missing entry.
    fn check(&self, frame: &Frame) -> Result<(), FrameRejection> {
        let header = frame.header();
        if self.filled || self.gap.last.is_none_or(|last| header.index > last) {
            return Err(FrameRejection::Batch("the entry with this index is not missing"));
        }
        if header.index != self.tail.index + 1 {
            return Err(FrameRejection::Batch("it is not the next missing entry"));
        }
        if frame.verify(None).is_err() {
            return Err(FrameRejection::Batch("its body does not match its checksum"));
        }

        follows(&self.tail, header).map_err(FrameRejection::Branch)?;
        match &self.gap.after {
            Some(after) if self.gap.last == Some(header.index) => {
                leads_to(after, &LogBase::after(header)).map_err(FrameRejection::Branch)
            }
            _ => Ok(()),
        }
    }

    fn took(&mut self, frame: &Frame) {
        let header = frame.header();
        self.tail = LogBase::after(header);
        self.filled = self.gap.last == Some(header.index);
        if header.index > self.gap.only_above {
            self.extents.push(extent(header.frame_len()));
        }
    }
}

/// Why a fetched frame was rejected.
#[derive(Debug)]
enum FrameRejection {
    /// Only this frame is wrong or damaged; the frames accepted before stay valid.
    Batch(&'static str),
    /// The frame does not follow from its neighbours, so the frames accepted before may be from a
    /// diverged log. All of those frames must be fetched again.
    Branch(&'static str),
}

/// Writes the replacement files for a group of damaged segments that must be replaced together.
pub(crate) struct Builder<D: Disk> {
    disk: TolerantDisk<D>,
    identity: Identity,
    pub(crate) group: Arc<Group>,
    target: usize,
    item: usize,
    current: Option<Replacement<D::File>>,
    tail: LogBase,
    /// The range of missing entries that was being fetched when the previous replacement segment
    /// filled up. The rest of the range is written to the current segment.
    carried: Option<GapRef>,
    pub(crate) whole: Vec<Replacement<D::File>>,
}

/// Where a [`Builder`] stopped: at a range of missing entries that must be fetched, or at the end
/// of its segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum At {
    Gap(usize),
    Done,
}

impl<D: Disk> Builder<D> {
    pub(crate) fn new(disk: &TolerantDisk<D>, identity: Identity, group: Arc<Group>) -> Builder<D> {
        let tail = group.start;
        Builder {
            disk: disk.clone(),
            identity,
            group,
            target: 0,
            item: 0,
            current: None,
            tail,
            carried: None,
            whole: Vec::new(),
        }
    }

    /// Copies intact entries into the replacement files, up to the first entry that has not been
    /// fetched yet.
    pub(crate) fn advance(&mut self, gaps: &[Filling]) -> Result<At, RepairError> {
        let group = Arc::clone(&self.group);
        while let Some(target) = group.targets.get(self.target) {
            self.begin(target)?;
            if let Some(GapRef { number, .. }) = self.carried {
                if !gaps[number].filled {
                    return Ok(At::Gap(number));
                }
                self.carried = None;
            }

            match target.items.get(self.item) {
                Some(Item::Gap(gap)) if !gaps[gap.number].filled => return Ok(At::Gap(gap.number)),
                Some(Item::Gap(..)) => self.item += 1,
                Some(Item::Run(run)) => {
                    self.copy(run)?;
                    self.item += 1;
                }
                Some(Item::Reset(base)) => {
                    if let Some(current) = &mut self.current {
                        current.reset(*base).map_err(io_of("write the replacement of", target.id))?;
                    }
                    self.item += 1;
                }
                None => self.end(target)?,
            }
        }
        Ok(At::Done)
    }

    /// Verifies and writes fetched entries for the missing range at which [`Builder::advance`]
    /// stopped.
    pub(crate) fn fill(&mut self, gaps: &mut [Filling], gap: usize, frames: &[Frame]) -> Result<Filled, RepairError> {
        for frame in frames {
            let index = frame.header().index;
            match gaps[gap].check(frame) {
                Ok(()) => {}
                Err(FrameRejection::Batch(what)) => return Err(RepairError::Refused { index, what }),
                Err(FrameRejection::Branch(what)) => {
                    // The entries accepted so far may be from a diverged log, so discard them and
                    // rebuild these segments from the start.
                    self.group.gaps().for_each(|gap| gaps[gap].start_over());
                    *self = Builder::new(&self.disk, self.identity, Arc::clone(&self.group));
                    return Err(RepairError::Refused { index, what });
                }
            }
            self.push(frame)?;
            gaps[gap].took(frame);
        }
        Ok(gaps[gap].progress())
    }

    /// Durably copies the damaged segment files to a quarantine directory, and returns its name.
    /// Uses the directory named by `quarantine`, or creates a new one if the argument is `None`.
    pub(crate) fn keep_damaged(&self, quarantine: Option<String>) -> Result<String, RepairError> {
        let quarantine = quarantine.map_or_else(|| quarantine_name(&self.disk), Ok)?;
        self.disk.create_dir(&quarantine).map_err(io_of("make a directory in", 0))?;
        // This sync makes the new quarantine directory durable, and also the names of the
        // replacement files.
        self.disk.sync_dir().map_err(io_of("sync", 0))?;
        for target in self.group.targets.iter().filter(|target| target.file_exists) {
            quarantine_segment(&self.disk, &quarantine, target.id).map_err(io_of("keep a copy of", target.id))?;
        }
        Ok(quarantine)
    }

    fn begin(&mut self, target: &Target) -> Result<(), RepairError> {
        if self.current.is_some() {
            return Ok(());
        }

        let salt = match target.salt {
            Some(salt) => salt,
            None => self.disk.random().map_err(io_of("generate a salt for", target.id))?,
        };
        let fresh = Opening {
            segment: target.id,
            salt,
            identity: self.identity,
            capacity: target.capacity,
            hard_state: target.at_start.hard_state,
            base: self.tail,
            known_commit: target.at_start.known_commit.min(self.tail.index),
        };
        let opening = target.opening.map_or(fresh, |opening| Opening { base: self.tail, ..opening });

        let begun = Replacement::begin(self.disk.inner(), opening);
        self.current = Some(begun.map_err(io_of("create the replacement of", target.id))?);
        Ok(())
    }

    fn end(&mut self, target: &Target) -> Result<(), RepairError> {
        let Some(mut current) = self.current.take() else { return Ok(()) };
        let RaftState { hard_state, known_commit } = target.at_end;
        let ended = if target.closed {
            current.close(hard_state, known_commit.min(current.tail.index), self.group.log_base)
        } else {
            current.leave_open(hard_state, known_commit)
        };
        ended.map_err(io_of("write the replacement of", target.id))?;

        self.tail = current.tail;
        self.whole.push(current);
        self.target += 1;
        self.item = 0;
        Ok(())
    }

    /// Copies a run of intact entries from the damaged segment into the replacement file.
    fn copy(&mut self, run: &Run) -> Result<(), RepairError> {
        let Some(current) = &mut self.current else { return Ok(()) };
        let id = run.segment;
        let file = self.disk.open(&segment_name(id), None).map_err(io_of("open", id))?;
        let len = file.len().map_err(io_of("open", id))?;
        let mut scanner = Scanner::new(&file, id, Some(run.salt), len);

        let mut at = run.from;
        while at < run.to {
            let probe = scanner.probe(at).map_err(io_of("read", id))?;
            let Probe::Good(record) = probe else {
                return Err(RepairError::Changed { segment: SegmentId(id), at });
            };
            if let Content::Frame(header) = &record.content {
                let frame_at = at + PREFIX_BYTES as u64;
                let bytes = scanner.bytes(frame_at, header.frame_len()).map_err(io_of("read", id))?;
                let pushed = current.push(header, std::iter::once(bytes), record.known_commit);
                pushed.map_err(io_of("write the replacement of", id))?;
            }
            at = record.end;
        }

        if current.tail != run.tail {
            return Err(RepairError::Changed { segment: SegmentId(id), at });
        }
        Ok(())
    }

    /// Writes a fetched entry, which must have passed [`Filling::check`].
    fn push(&mut self, frame: &Frame) -> Result<(), RepairError> {
        let group = Arc::clone(&self.group);
        let Some(target) = group.targets.get(self.target) else { return Ok(()) };
        let (gap, is_last_item) = match (self.carried, target.items.get(self.item)) {
            (Some(carried), rest) => (Some(carried), rest.is_none()),
            (None, Some(Item::Gap(gap))) => (Some(*gap), target.items.len() == self.item + 1),
            _ => (None, false),
        };

        // If the replacement file is full and the damage extends into the next segment, move on to
        // that segment. The last damaged segment grows to take all remaining entries.
        if let Some(gap) = gap
            && let Some(current) = &self.current
            && is_last_item
            && target.id < gap.last_segment
            && current.tail.index > current.opening.base.index
            && !current.takes(frame.encoded_len())
        {
            self.end(target)?;
            if let Some(next) = group.targets.get(self.target) {
                self.begin(next)?;
                self.carried = Some(gap);
            }
        }

        let Some(current) = &mut self.current else { return Ok(()) };
        let id = current.opening.segment;
        let head: &[u8] = &frame.head()[..HEADER_BYTES];
        let pieces = std::iter::once(head).chain(frame.body().chunks().iter().map(|chunk| &chunk[..]));
        let commit = current.known_commit;
        current.push(frame.header(), pieces, commit).map_err(io_of("write the replacement of", id))
    }
}
