//! Repairs a damaged log with entries from other nodes.
//!
//! The damage is reported as [`Hole`]s: ranges of missing entries, which the caller fetches.
//! Fetched entries are accepted only if their checksums are right and their chain hashes connect
//! the entries on both sides of the hole. A damaged segment is replaced only when all of its
//! entries are available. The damaged file is first copied to a directory `quarantine-<n>`.
//!
//! - A closed log: [`LogRepair`] reads every byte and fills the holes. Afterwards
//!   [`crate::Wal::open`] finds the same entries, hard state, base and memberships as before the
//!   damage.
//! - A damaged end: the number of missing entries is unknown, so the hole cannot be filled.
//!   [`LogRepair::cut_tail`] truncates the log before the damage and writes a [`Marker`], because
//!   this node may have acknowledged entries that it has lost.
//! - An open log: [`crate::LogReader::scrub`] finds damage in sealed segments, and a
//!   [`SegmentRepair`] replaces one of them.
//!
//! # Lost votes
//!
//! If a term or vote were lost, this node could vote twice. Every header block, footer and
//! hard-state record contains the latest hard state, so only damage after the last intact one of
//! these can hide a newer hard state.
//!
//! A hard state is stored as two copies of 128 bytes, on both sides of a 4 KiB block boundary. The
//! fetched entries were in the damaged bytes too, and their sizes are known. If the entries leave
//! no room for two such copies, no hard state was lost. The same holds if the prefixes of the
//! damaged records are intact and show only frames. In all other cases
//! [`LogRepair::hard_state_certain`] is false, the marker says so too, and the node must never vote
//! again under its identity.

pub(crate) mod at_start;
mod build;
mod error;
mod give_up;
mod hidden_hard_state;
mod marker;
mod plan;
mod readable_entries;
mod refused;
mod replacement;
mod sealed_segment;
mod sequence;
mod survey;
mod tolerant_disk;

use std::collections::BTreeSet;

use bytes::Bytes;
use graven_frame::{Frame, HEADER_BYTES, Header};

use crate::error::{OpenError, SegmentId};
use crate::format::{OPENING_BYTES, PREFIX_BYTES, segment_name};
use crate::limits::{InvalidOption, settled_options};
use crate::open::recovery::RecordsIn;
use crate::open::{Surveyed, identify, io_at, judge, list_segments, lock, survey};
use crate::reader::view::UNREADABLE;
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{HardState, Identity, LogBase, Options};
use crate::writer::log::follows;

use build::{At, Builder, Filling};
use error::io_of;
use hidden_hard_state::{Hidden, hidden_in, hides_pair};
use plan::{find_start, hole_without_loss, holes, plan};
use refused::{hides_records, note_refused, rewrite_prepared};
use sequence::Sequence;
use survey::{Highest, Run, Segment, entry_of, lost_segment, read_segment};

pub use at_start::{is_requested, request_at_start, withdraw_request};
pub use error::RepairError;
pub(crate) use marker::{MARKER, UNFINISHED_MARKER};
pub use marker::{Marker, MarkerError};
pub use readable_entries::{EntryUnavailable, ReadableEntries};
pub(crate) use replacement::{REPLACEMENT_PREFIX, Replacement, put_in_place, remove_unfinished, replacement_name};
pub use sealed_segment::{RepairStep, SegmentRepair};
pub(crate) use tolerant_disk::{TolerantDisk, UnreadableRange};

/// Recommended size of the batches of fetched entries passed to a repair. Larger batches only use
/// more memory.
pub const BATCH_BYTES: usize = 4 << 20;
/// Maximum number of entries returned by [`LogRepair::memberships`]. The newest membership entries
/// suffice to find the addresses of the other nodes.
pub const MOST_MEMBERSHIPS: usize = 32;
/// Maximum size of a membership entry that a repair reads to find the other nodes. Real membership
/// entries are smaller.
const MEMBERSHIP_BYTES: usize = 1 << 20;
/// Sentinel for the size of a damaged range whose length is unknown, such as a missing file.
pub(crate) const NO_LAST: u64 = u64::MAX;
/// Disk space of the smallest possible log entry. A smaller damaged range cannot have held an
/// entry.
pub(crate) const LEAST_FRAME_RECORD: u64 = (PREFIX_BYTES + HEADER_BYTES).next_multiple_of(64) as u64;

/// A damaged byte range in a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Place {
    pub segment: SegmentId,
    /// Position of the first damaged byte in the segment's file.
    pub from: u64,
    /// End of the damaged range, exclusive. An empty range means that the whole file is missing.
    pub to: u64,
}

/// Damage in a log, and the entries needed to repair it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hole {
    /// The segment shown in damage reports. If `places` has several damaged ranges, this is the
    /// segment of the first range that is large enough to have held an entry.
    pub segment: SegmentId,
    /// Position of the first damaged byte in the file of `segment`.
    pub from: u64,
    /// End of the damaged byte range in the file of `segment`, exclusive.
    pub to: u64,
    /// All damaged ranges that the missing entries may have been in.
    pub places: Vec<Place>,
    /// Index of the first entry that must be fetched from another node.
    pub first: u64,
    /// Index of the last missing entry; below `first` if no entry is missing. `None` if the damage
    /// is at the end of the log, so that the index is unknown.
    pub last: Option<u64>,
    /// The intact entry just before the missing entries; all zero if no entry is missing.
    pub before: LogBase,
    /// The intact data after the damage, against which the last fetched entry is verified.
    pub after: Option<After>,
    /// A description for the operator, such as "frame body is damaged".
    pub what: &'static str,
}

impl Hole {
    /// Whether the damage destroyed log entries. Damage that destroyed no entries can be repaired
    /// without other nodes.
    #[must_use]
    pub fn needs_frames(&self) -> bool {
        self.last.is_none_or(|last| last >= self.first)
    }
}

impl std::fmt::Display for Hole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (nth, place) in self.places.iter().enumerate() {
            let and = if nth > 0 { ", " } else { "" };
            if place.to > place.from {
                write!(f, "{and}segment {} bytes {}..{}", place.segment, place.from, place.to)?;
            } else {
                write!(f, "{and}segment {}, the whole file", place.segment)?;
            }
        }
        write!(f, ": {}", self.what)?;
        match self.last {
            None => write!(f, " (entries from {} to the end of the log)", self.first),
            Some(last) if last >= self.first => write!(f, " (entries {} to {last})", self.first),
            Some(_) => write!(f, " (no entry is lost)"),
        }
    }
}

/// The intact data that follows a range of missing entries. The last fetched entry must match this
/// data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum After {
    /// The intact data is a footer or a segment header, which describes the last missing entry. The
    /// last fetched entry must have the same index, term, chain hash and other fields.
    Base(LogBase),
    /// Header of the first intact entry after the damage. That entry must follow from the last
    /// fetched entry.
    Entry(Header),
}

/// The range of entries that a repair needs next from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Wanted {
    /// Position in [`LogRepair::holes`] of the damage that these entries repair.
    pub hole: usize,
    /// Index of the next entry to fetch.
    pub first: u64,
    /// Index of the last entry to fetch for this damage, inclusive.
    pub last: u64,
}

/// The progress of a repair after it was given a batch of fetched entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filled {
    /// Index of the entry that the next batch must begin with.
    pub next: u64,
    /// Whether this range of missing entries is now complete.
    pub done: bool,
}

/// The summary returned by [`LogRepair::finish`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repaired {
    /// Number of entries fetched from other nodes and written into the log.
    pub entries: u64,
    /// The subdirectory with the damaged files; `None` if no file was replaced.
    pub quarantine: Option<String>,
    /// Whether it is proven that no term or vote was lost. If false, the node must not vote any
    /// more; the [`Marker`] file records that too.
    pub hard_state_certain: bool,
    /// The damage that was not repaired; empty after a complete repair.
    pub left: Vec<Hole>,
}

/// Repair of a closed log. Locks the directory until it is dropped or [`LogRepair::finish`] is
/// called.
pub struct LogRepair<D: Disk> {
    tolerant: TolerantDisk<D>,
    identity: Identity,
    base: LogBase,
    known_commit: u64,
    hard_state: HardState,
    state: RepairState<D>,
    memberships: Vec<Frame>,
    options: Options,
    origin: Option<LogBase>,
    quarantine: Option<String>,
    /// Number of fetched entries in the segments that have been replaced so far.
    entries: u64,
    _lock: D::Lock,
}

impl<D: Disk> LogRepair<D> {
    /// Locks the directory and reads every byte of the log.
    ///
    /// # Errors
    /// As [`crate::Wal::open`] if there is no log, or it is locked, from a newer version, or of
    /// another cluster or node; [`OpenError::Damaged`] only if no header block is left, so that
    /// the log's identity is unknown; [`OpenError::WrongChain`] if the segments are from different
    /// logs.
    pub fn open(disk: D, options: Options) -> Result<LogRepair<D>, OpenError> {
        LogRepair::open_behind(disk, options, None)
    }

    /// Like [`LogRepair::open`], but also detects lost segments at the start of the log. The log is
    /// expected to hold every entry after the entry `origin`; missing entries are reported as
    /// damage. For a log that was never trimmed, pass `Some(LogBase::default())`.
    ///
    /// # Errors
    /// As [`LogRepair::open`].
    pub fn open_behind(disk: D, options: Options, origin: Option<LogBase>) -> Result<LogRepair<D>, OpenError> {
        let options = settled_options(&options).map_err(InvalidOption::into_open_error)?;
        list_segments(&disk)?;
        let lock = lock(&disk)?;

        let tolerant = TolerantDisk::new(disk);
        let found = examine(&tolerant, &options, origin)?;
        let memberships = memberships_of(&tolerant, &found.segments);

        Ok(LogRepair {
            identity: found.identity,
            base: found.sequence.base,
            known_commit: found.sequence.known_commit,
            hard_state: found.sequence.hard_state,
            state: initial_state(&tolerant, found, options.segment_bytes),
            tolerant,
            memberships,
            options,
            origin,
            quarantine: None,
            entries: 0,
            _lock: lock,
        })
    }

    /// All damage found, in file order. Repaired damage stays in the list, so list positions are
    /// stable.
    #[must_use]
    pub fn holes(&self) -> &[Hole] {
        &self.state.holes
    }

    /// The range of entries to fetch next from another node. `None` if nothing is missing, except
    /// perhaps at a damaged end of the log.
    #[must_use]
    pub fn wanted(&self) -> Option<Wanted> {
        self.state.gap_of.iter().enumerate().find_map(|(hole, gap)| {
            let filling = &self.state.gaps[(*gap)?];
            let last = filling.gap.last.filter(|_| !filling.filled)?;
            Some(Wanted { hole, first: filling.tail.index + 1, last })
        })
    }

    /// Whether the end of the log is damaged, so that its last entry is unknown.
    #[must_use]
    pub fn has_damaged_tail(&self) -> bool {
        self.kept_before_tail().is_some()
    }

    /// The index that [`LogRepair::cut_tail`] would truncate the log to; `None` if the end of the
    /// log is not damaged.
    #[must_use]
    pub fn kept_before_tail(&self) -> Option<u64> {
        self.damaged_tail().map(|gap| self.state.gaps[gap].gap.before.index)
    }

    /// The readable membership entries, newest first, at most [`MOST_MEMBERSHIPS`], including
    /// overwritten entries. The memberships give the addresses of the nodes to ask for missing
    /// entries.
    #[must_use]
    pub fn memberships(&self) -> &[Frame] {
        &self.memberships
    }

    /// Whether it is proven that the damage destroyed no term or vote. The result may become true
    /// as missing entries arrive, and is final once all entries have arrived.
    #[must_use]
    pub fn hard_state_certain(&self) -> bool {
        self.state.hidden.iter().all(|hidden| hidden.ruled_out)
    }

    /// The cluster and node that own the log, as stored in its segment headers.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The entry just before the log's first entry; all zero when the log begins with entry 1.
    #[must_use]
    pub fn base(&self) -> LogBase {
        self.base
    }

    /// The highest Raft term and vote in the readable parts of the log.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The highest commit index stored in the log.
    #[must_use]
    pub fn known_commit(&self) -> u64 {
        self.known_commit
    }

    /// Supplies fetched entries for one damaged range; `hole` is its position in
    /// [`LogRepair::holes`]. The entries must be in order, and start at the index that
    /// [`LogRepair::wanted`] returns. Pass an empty slice if the damage lost no entries. Damaged
    /// files are replaced durably as soon as all their entries are available.
    ///
    /// # Errors
    /// [`RepairError::Refused`] for the first frame that does not fit. Earlier frames are kept,
    /// unless the mismatch suggests that they are from a different log; then they must be fetched
    /// again. A refusal does not change the log's files.
    pub fn fill(&mut self, hole: usize, frames: &[Frame]) -> Result<Filled, RepairError> {
        let Some(found) = self.state.holes.get(hole) else { return Err(RepairError::NoSuchHole { hole }) };
        let segment = found.segment.0;
        let first = found.first;
        let group = self.group_of(segment).ok_or(RepairError::NoSuchHole { hole })?;
        let gap = self.state.gap_of[hole];
        if gap.is_some_and(|gap| self.state.gaps[gap].gap.last.is_none()) {
            return Err(RepairError::Tail);
        }
        if self.state.in_place[group] {
            return frames.first().map_or(Ok(Filled { next: first, done: true }), |frame| {
                Err(RepairError::Refused { index: frame.header().index, what: "the hole is complete" })
            });
        }

        let waits = self.advance(group)?;
        let filled = match (gap, waits) {
            (Some(gap), At::Gap(waits)) if gap == waits => self.put(group, gap, frames)?,
            (Some(gap), _) if self.state.gaps[gap].filled && frames.is_empty() => self.state.gaps[gap].progress(),
            (Some(_), At::Gap(waits)) => {
                let first = self.state.gap_of.iter().position(|gap| *gap == Some(waits)).unwrap_or(0);
                return Err(RepairError::Order { hole, first });
            }
            _ => match frames.first() {
                None => Filled { next: first, done: waits == At::Done },
                Some(frame) => {
                    let what = "no entry is missing there";
                    return Err(RepairError::Refused { index: frame.header().index, what });
                }
            },
        };

        if self.advance(group)? == At::Done {
            self.put_in_place(group)?;
        }
        Ok(filled)
    }

    /// Truncates the log before its damaged end. First durably writes a [`Marker`], which records
    /// that acknowledged entries may be lost, and keeps a copy of the damaged files.
    ///
    /// # Errors
    /// [`RepairError::NoTail`] if the end is not damaged, or damage before the end is not repaired
    /// yet; disk errors.
    pub fn cut_tail(&mut self) -> Result<Marker, RepairError> {
        let gap = self.damaged_tail().ok_or(RepairError::NoTail)?;
        if self.wanted().is_some() {
            return Err(RepairError::NoTail);
        }

        let places = &self.state.gaps[gap].gap.places;
        let group = places.first().and_then(|place| self.group_of(place.segment)).ok_or(RepairError::NoTail)?;
        let room = places.iter().fold(0_u64, |sum, place| sum.saturating_add(place.room));
        if self.advance(group)? != At::Gap(gap) {
            return Err(RepairError::NoTail);
        }

        for hidden in self.state.hidden.iter_mut().filter(|hidden| hidden.gap == Some(gap)) {
            hidden.ruled_out = !hides_pair(hidden.broken.from, hidden.broken.room, &[]);
        }

        let kept = self.state.gaps[gap].gap.before.index;
        let marker = Marker {
            last_kept: kept,
            highest_index: self.state.highest.index.max(kept),
            possible_index: if room == NO_LAST {
                u64::MAX
            } else {
                (kept + room / LEAST_FRAME_RECORD).max(self.state.highest.index)
            },
            highest_term: self.state.highest.term.max(self.hard_state.term),
            hard_state_certain: self.hard_state_certain(),
        };
        let marker = marker.write(self.tolerant.inner())?;
        self.state.gaps[gap].filled = true;

        if self.advance(group)? == At::Done {
            self.put_in_place(group)?;
        }
        Ok(marker)
    }

    /// Repairs damage that needs no entries, and unlocks the directory.
    ///
    /// # Errors
    /// Disk errors.
    pub fn finish(mut self) -> Result<Repaired, RepairError> {
        for group in 0..self.state.builders.len() {
            if !self.state.in_place[group] && self.advance(group)? == At::Done {
                self.put_in_place(group)?;
            }
        }
        for place in &self.state.prepared {
            rewrite_prepared(self.tolerant.inner(), place).map_err(io_of("write", place.segment.0))?;
        }

        let left = |hole: &&Hole| {
            let is_replaced = self.group_of(hole.segment.0).is_some_and(|group| self.state.in_place[group]);
            !is_replaced && !self.state.prepared.iter().any(|place| place.segment == hole.segment)
        };
        Ok(Repaired {
            entries: self.entries,
            quarantine: self.quarantine.clone(),
            hard_state_certain: self.hard_state_certain(),
            left: self.state.holes.iter().filter(left).cloned().collect(),
        })
    }

    /// Position in `gaps` of the entries missing at the end of the log; `None` if the end is intact
    /// or already truncated.
    fn damaged_tail(&self) -> Option<usize> {
        self.state.gaps.iter().position(|filling| filling.gap.last.is_none() && !filling.filled)
    }

    fn group_of(&self, segment: u64) -> Option<usize> {
        self.state.builders.iter().position(|builder| builder.group.holds(segment))
    }

    fn advance(&mut self, group: usize) -> Result<At, RepairError> {
        self.state.builders[group].advance(&self.state.gaps)
    }

    fn put(&mut self, group: usize, gap: usize, frames: &[Frame]) -> Result<Filled, RepairError> {
        let filled = self.state.builders[group].fill(&mut self.state.gaps, gap, frames)?;
        if filled.done {
            let extents = &self.state.gaps[gap].extents;
            for hidden in self.state.hidden.iter_mut().filter(|hidden| hidden.gap == Some(gap)) {
                hidden.ruled_out = !hides_pair(hidden.broken.from, hidden.broken.room, extents);
            }
        }
        Ok(filled)
    }

    /// Replaces the damaged files of one group of interdependent segments by renaming the rebuilt
    /// files over them.
    fn put_in_place(&mut self, group: usize) -> Result<(), RepairError> {
        let builder = &self.state.builders[group];
        if self.state.hidden.iter().any(|hidden| !hidden.ruled_out && builder.group.holds(hidden.broken.segment)) {
            let tail = builder.whole.last().map_or(0, |last| last.tail.index);
            let highest_term = self.state.highest.term.max(self.hard_state.term);
            let index = self.state.highest.index.max(tail);
            // The damaged bytes are the only evidence that a vote may have been lost. So record the
            // possible loss in the marker file before they are replaced.
            Marker {
                last_kept: tail,
                highest_index: index,
                possible_index: index,
                highest_term,
                hard_state_certain: false,
            }
            .write(self.tolerant.inner())?;
        }

        self.quarantine = Some(builder.keep_damaged(self.quarantine.clone())?);
        for target in builder.group.targets.iter().rev() {
            put_in_place(self.tolerant.inner(), target.id).map_err(io_of("put in place", target.id))?;
        }

        let gaps: BTreeSet<usize> = builder.group.gaps().collect();
        self.entries += gaps.into_iter().map(|gap| self.state.gaps[gap].taken()).sum::<u64>();
        self.state.in_place[group] = true;
        self.state.builders[group].whole.clear();
        self.update_readable(group);
        Ok(())
    }
}

impl<D: Disk> std::fmt::Debug for LogRepair<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogRepair")
            .field("holes", &self.state.holes)
            .field("in_place", &self.state.in_place)
            .finish_non_exhaustive()
    }
}

/// Reads a closed log and returns its damage. Does not lock or change anything; the caller must
/// ensure that no process writes to the log. `origin` is as for [`LogRepair::open_behind`].
///
/// # Errors
/// As [`LogRepair::open`].
pub fn find_holes<D: Disk>(disk: &D, origin: Option<LogBase>) -> Result<Vec<Hole>, OpenError> {
    let options = Options::default();
    let tolerant = TolerantDisk::new(disk.clone());
    let found = examine(&tolerant, &options, origin)?;
    Ok(initial_state(&tolerant, found, options.segment_bytes).holes)
}

struct ScannedLog {
    identity: Identity,
    segments: Vec<Segment>,
    sequence: Sequence,
    start: LogBase,
    prepared: Vec<Place>,
}

/// The working state of a repair: the damage found, and the progress of the replacement segments.
struct RepairState<D: Disk> {
    holes: Vec<Hole>,
    /// For each damage report in `holes`: the position in `gaps` of the range of entries to fetch.
    /// `None` if the damage destroyed no entries.
    gap_of: Vec<Option<usize>>,
    gaps: Vec<Filling>,
    /// One builder for each group of segments that must be replaced together.
    builders: Vec<Builder<D>>,
    in_place: Vec<bool>,
    hidden: Vec<Hidden>,
    /// The intact log entries, as runs of consecutive entries in log order. Overwritten entries are
    /// omitted.
    readable: Vec<Run>,
    /// Unreadable ranges in preallocated spare files, which hold no entries.
    prepared: Vec<Place>,
    /// The highest log index and the highest Raft term found anywhere in the damaged log.
    highest: Highest,
}

fn initial_state<D: Disk>(disk: &TolerantDisk<D>, found: ScannedLog, segment_bytes: u64) -> RepairState<D> {
    let ScannedLog { identity, segments, sequence, start, prepared } = found;
    let plan = plan(&sequence, &segments, start, segment_bytes);
    let of_prepared = prepared.iter().map(|place| (hole_without_loss(*place, UNREADABLE), None));
    let (holes, gap_of) = holes(&plan, &sequence.spare).into_iter().chain(of_prepared).unzip();
    let gaps: Vec<Filling> = plan.gaps.into_iter().map(Filling::new).collect();
    let hidden = sequence.hidden.iter().map(|broken| hidden_in(broken, &gaps)).collect();

    let mut highest = Highest { index: sequence.known_commit, term: sequence.hard_state.term };
    for segment in &segments {
        let named = segment.opening.map_or(0, |opening| opening.base.index);
        let sealed = segment.footer.as_ref().map_or(0, |footer| footer.tail.index);
        highest = highest.merge(segment.highest);
        highest.index = highest.index.max(named).max(sealed);
    }

    let readable = sequence.pieces.into_iter().filter_map(|piece| match piece {
        sequence::Piece::Run(run) => Some(run),
        sequence::Piece::Gap(_) => None,
    });
    let in_place = vec![false; plan.groups.len()];
    let builders = plan.groups.into_iter().map(|group| Builder::new(disk, identity, group.into())).collect();
    RepairState { holes, gap_of, gaps, builders, in_place, hidden, readable: readable.collect(), prepared, highest }
}

fn examine<D: Disk>(
    tolerant: &TolerantDisk<D>,
    options: &Options,
    origin: Option<LogBase>,
) -> Result<ScannedLog, OpenError> {
    let surveyed = survey(tolerant, &list_segments(tolerant)?)?;
    let identity = identify(&surveyed, options)?;
    let mut segments = read_segments(tolerant, &surveyed, &identity)?;
    let prepared = note_refused(tolerant, &mut segments);

    let mut start = find_start(&segments);
    if let Some(origin) = origin.filter(|origin| origin.index < start.index)
        && segments[0].id > 1
    {
        let first_id = segments[0].id;
        // Segment files are missing at the start of the log. If the log was never trimmed, all
        // earlier segments are missing, back to id 1. Otherwise only the segment just before
        // `first_id` is known to be missing.
        let lost = if origin.index == 0 { first_id.saturating_sub(LOST_FIRST_MAX).max(1) } else { first_id - 1 };
        segments.splice(0..0, (lost..first_id).map(|id| lost_segment(id, true, "the file is missing")));
        start = origin;
    }
    if let Some(origin) = origin.filter(|origin| origin.index > 0)
        && !begins_after(&segments[0], &start)
        && begin_after(tolerant, &mut segments[0], &origin)?
    {
        start = origin;
    }

    let mut sequence = Sequence::new(start);
    for (nth, segment) in segments.iter().enumerate() {
        sequence.segment(segment, nth == 0, &|run, index| entry_of(tolerant, run, index))?;
    }
    sequence.close()?;
    Ok(ScannedLog { identity, segments, sequence, start, prepared })
}

/// Whether `start` can be trusted as the entry just before `segment`. False if the file's header
/// block is lost and its first entry does not follow from `start`.
fn begins_after(segment: &Segment, start: &LogBase) -> bool {
    let continues = segment.runs().next().is_some_and(|run| follows(start, &run.head).is_ok());
    !segment.file_exists || segment.opening.is_some() || continues
}

/// Drops the entries up to the entry `origin` from a segment whose header block is lost. Those
/// entries are already trimmed, and cannot be verified without the header. Returns false, changing
/// nothing, if the segment has a different entry at `origin.index`.
fn begin_after<D: Disk>(
    tolerant: &TolerantDisk<D>,
    segment: &mut Segment,
    origin: &LogBase,
) -> Result<bool, OpenError> {
    for (part, _) in &mut segment.parts {
        if let survey::Part::Run(run) = part
            && run.head.index <= origin.index
            && origin.index < run.tail.index
        {
            match survey::run_after(tolerant, run, origin)? {
                Some(rest) => *run = rest,
                None => return Ok(false),
            }
        }
    }
    segment.parts.retain(|(part, _)| !matches!(part, survey::Part::Run(run) if run.tail.index <= origin.index));
    Ok(true)
}

/// Maximum number of lost segment files to recreate at the start of a log. The limit saves disk
/// space, because each file is allocated at full size. If more files were lost, their entries are
/// packed into this many files.
const LOST_FIRST_MAX: u64 = 64;

/// Reads all segments that were in use. A missing file yields a completely damaged segment.
fn read_segments<D: Disk>(
    tolerant: &TolerantDisk<D>,
    surveyed: &[Surveyed],
    identity: &Identity,
) -> Result<Vec<Segment>, OpenError> {
    let verdicts = judge(surveyed, identity);
    let begun = surveyed.iter().zip(&verdicts).filter(|(_, verdict)| verdict.is_begun());
    let mut last = begun.map(|(segment, _)| segment.id).max().unwrap_or(surveyed[0].id);
    let read = |id: u64, closed: bool| match surveyed.iter().find(|segment| segment.id == id) {
        None => Ok(lost_segment(id, closed, "the file is missing")),
        Some(found) => {
            let opening = found.good().filter(|opening| opening.segment == id).copied();
            let file = tolerant.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
            read_segment(&file, id, opening, closed, &|at| tolerant.refuses(&segment_name(id), at))
        }
    };

    let mut end = read(last, false)?;
    let unfinished = |found: &&Surveyed| found.id > last && found.records != RecordsIn::None;
    let next = surveyed.iter().find(|segment| segment.id == last + 1);
    let written = surveyed.iter().filter(unfinished).map(|found| found.id).max();
    let sealed = end.footer.is_some();
    let ready = end.footer.as_ref().is_some_and(|footer| footer.successor_ready);
    if let Some(written) = written.filter(|written| !(sealed && *written == last + 1)) {
        // A later file has records, so the log extends to that file and all earlier segments had
        // been sealed.
        last = written;
        end = read(last, false)?;
    } else if sealed && next.is_none_or(|next| next.len < OPENING_BYTES && ready) {
        // The file after a sealed segment is missing or truncated, although it existed at full
        // length when that segment was sealed. The lost file may have held entries.
        last += 1;
        end = match next {
            None => lost_segment(last, false, "the file is missing"),
            Some(next) => {
                let mut lost = lost_segment(last, false, crate::open::SHORTER);
                lost.file_exists = true;
                lost.len = next.len;
                lost
            }
        };
    } else if sealed && next.is_some_and(|next| hides_records(tolerant, next)) {
        last += 1;
        end = read(last, false)?;
    }

    let mut segments = Vec::new();
    for id in surveyed[0].id..last {
        segments.push(read(id, true)?);
    }
    segments.push(end);
    Ok(segments)
}

fn memberships_of<D: Disk>(tolerant: &TolerantDisk<D>, segments: &[Segment]) -> Vec<Frame> {
    let mut found = Vec::new();
    for segment in segments.iter().rev() {
        let Ok(file) = tolerant.open(&segment_name(segment.id), None) else { continue };
        for membership in segment.memberships.iter().rev().filter(|membership| membership.len <= MEMBERSHIP_BYTES) {
            let mut bytes = vec![0; membership.len];
            if file.read_exact_at(membership.at, &mut bytes).is_err() {
                continue;
            }
            if let Ok((frame, _)) = Frame::parse(Bytes::from(bytes))
                && frame.verify(None).is_ok()
            {
                found.push(frame);
            }
            if found.len() == MOST_MEMBERSHIPS {
                return found;
            }
        }
    }
    found
}
