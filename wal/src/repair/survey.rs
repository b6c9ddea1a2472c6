//! Splits a damaged segment into intact and damaged parts, in file order.

use graven_frame::{Header, Kind};

use crate::error::{Damage, OpenError, SegmentId};
use crate::format::{FORMAT_VERSION, Footer, OPENING_BYTES, Opening, PREFIX_BYTES, TRAILER_BYTES, segment_name};
use crate::open::scan::{Content, NextGood, Probe, Record, Scanner};
use crate::open::{SHORTER, io_at};
use crate::repair::NO_LAST;
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{HardState, LogBase};
use crate::writer::log::follows;

/// A sequence of valid consecutive entries in one segment.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) segment: u64,
    pub(crate) salt: u64,
    /// File position of the first record in this run of intact entries.
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) head: Header,
    pub(crate) tail: LogBase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Broken {
    pub(crate) segment: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Upper bound on the total size, in bytes, of the records lost in this damaged range.
    pub(crate) room: u64,
    /// Whether the damaged range is known to have held only log entries, and so no hard state. True
    /// only if all record prefixes in the range are intact.
    pub(crate) frames_only: bool,
    pub(crate) what: &'static str,
}

#[derive(Debug, Clone)]
pub(crate) enum Part {
    Run(Run),
    HardState(HardState),
    Reset(LogBase),
    /// The segment's footer, which holds the log's last entry and the hard state.
    Sealed(LogBase, HardState),
    /// Damage that may have destroyed log entries or hard states.
    Hidden(Broken),
    /// Damage that lost no data, such as a trailer or one of the two copies of a hard state.
    Spare(Broken),
}

#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: u64,
    /// False if the segment's file is missing.
    pub(crate) file_exists: bool,
    pub(crate) len: u64,
    pub(crate) opening: Option<Opening>,
    pub(crate) salt: Option<u64>,
    /// Whether a later segment was begun, which proves that this whole segment was synced.
    pub(crate) closed: bool,
    /// The segment's intact and damaged parts in file order. Each part is paired with the highest
    /// commit index that the segment stores up to that part.
    pub(crate) parts: Vec<(Part, u64)>,
    pub(crate) footer: Option<Footer>,
    /// File position after the last intact record.
    pub(crate) end: u64,
    pub(crate) memberships: Vec<MembershipFrame>,
    pub(crate) highest: Highest,
}

/// The location of a membership entry's frame in a segment file.
#[derive(Debug)]
pub(crate) struct MembershipFrame {
    pub(crate) at: u64,
    pub(crate) len: usize,
    index: u64,
}

/// The highest log index and the highest Raft term seen. They may come from different records.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Highest {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

impl Highest {
    pub(crate) fn merge(self, other: Highest) -> Highest {
        Highest { index: self.index.max(other.index), term: self.term.max(other.term) }
    }
}

impl Part {
    /// Creates a harmless damaged range, which held no needed entry and no needed hard state.
    pub(crate) fn spare(segment: u64, from: u64, to: u64, what: &'static str) -> Part {
        Part::Spare(Broken { segment, from, to, room: 0, frames_only: false, what })
    }
}

impl Segment {
    pub(crate) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.parts.iter().filter_map(|(part, _)| if let Part::Run(run) = part { Some(run) } else { None })
    }
}

const REFUSED_END: &str = "the disk cannot read the end of the log";

/// Creates a placeholder for a missing segment file, consisting of one damaged range of unknown
/// size.
pub(crate) fn lost_segment(id: u64, closed: bool, what: &'static str) -> Segment {
    let broken = Broken { segment: id, from: 0, to: 0, room: NO_LAST, frames_only: false, what };
    let mut lost = empty(id, None, 0, closed);
    lost.file_exists = false;
    lost.parts.push((Part::Hidden(broken), 0));
    lost
}

fn empty(id: u64, opening: Option<Opening>, len: u64, closed: bool) -> Segment {
    Segment {
        id,
        file_exists: true,
        len,
        salt: opening.map(|opening| opening.salt),
        opening,
        closed,
        parts: Vec::new(),
        footer: None,
        end: OPENING_BYTES,
        memberships: Vec::new(),
        highest: Highest::default(),
    }
}

/// Splits one segment file into intact and damaged parts. `closed` means that a later segment was
/// begun, so this whole segment had been synced. The callback `refused(at)` tells whether the file
/// has unreadable blocks at or after position `at`.
///
/// # Errors
/// Disk errors other than unreadable blocks, and [`OpenError::NewerVersion`].
pub(crate) fn read_segment<F: DiskFile>(
    file: &F,
    id: u64,
    opening: Option<Opening>,
    closed: bool,
    refused: &dyn Fn(u64) -> bool,
) -> Result<Segment, OpenError> {
    let len = file.len().map_err(io_at("open", id, 0))?;
    let mut segment = empty(id, opening, len, closed);
    if opening.is_none() {
        let what = if len < OPENING_BYTES { SHORTER } else { "the opening block is damaged" };
        segment.parts.push((Part::spare(id, 0, OPENING_BYTES, what), 0));
    }

    let capacity = opening.map_or(len.max(OPENING_BYTES), |opening| opening.capacity);
    let mut walk = Walk {
        scanner: Scanner::new(file, id, segment.salt, len.min(capacity)),
        known_commit: opening.map_or(0, |opening| opening.known_commit),
        watermark: None,
        refused,
        records_to: if len < capacity { len } else { capacity - TRAILER_BYTES.min(capacity) },
        capacity,
        segment,
    };
    walk.run()?;
    if closed {
        walk.check_trailer()?;
    } else if opening.is_none() && walk.segment.parts.len() == 1 {
        // The segment is known to have been in use, but neither its header nor any record is left.
        walk.hide(OPENING_BYTES, capacity, "no record of this segment is left");
    }

    let Walk { mut segment, .. } = walk;
    segment.memberships.sort_unstable_by_key(|membership| membership.index);
    Ok(segment)
}

struct Walk<'a, F> {
    scanner: Scanner<'a, F>,
    segment: Segment,
    known_commit: u64,
    /// The highest file position that any record reports as synced. Computed lazily, when the first
    /// damage is found.
    watermark: Option<u64>,
    refused: &'a dyn Fn(u64) -> bool,
    /// File position that no record can extend beyond: the start of the trailer, or the end of a
    /// truncated file.
    records_to: u64,
    capacity: u64,
}

impl<F: DiskFile> Walk<'_, F> {
    fn run(&mut self) -> Result<(), OpenError> {
        let id = self.segment.id;
        while self.segment.end + PREFIX_BYTES as u64 <= self.records_to {
            let at = self.segment.end;
            match self.scanner.probe(at).map_err(io_at("read", id, at))? {
                Probe::Good(record) => {
                    if self.take(record) {
                        return Ok(());
                    }
                }
                Probe::Newer(seen) => {
                    return Err(OpenError::NewerVersion { segment: SegmentId(id), seen, known: FORMAT_VERSION });
                }
                probe => {
                    if !self.pass(at, &probe)? {
                        return Ok(());
                    }
                }
            }
        }

        // The file ended without a footer. That counts as damage if the segment had been sealed, or
        // if the file is truncated.
        if self.segment.closed || self.segment.len < self.capacity {
            self.hide(self.segment.end, self.capacity.max(self.segment.end), SHORTER);
        }
        Ok(())
    }

    /// Adds a valid record. Returns true if the record ends the segment.
    fn take(&mut self, record: Record) -> bool {
        let id = self.segment.id;
        self.segment.salt = Some(record.prefix.salt);
        self.scanner.salt = Some(record.prefix.salt);
        self.segment.end = record.end;
        self.known_commit = self.known_commit.max(record.known_commit);
        if self.segment.closed
            && let Some((from, to)) = record.healed
        {
            self.push(Part::spare(id, from, to, "one of two copies of a hard state is damaged"));
        }

        match record.content {
            Content::Frame(header) => self.take_frame(&record.prefix, header, record.end),
            Content::HardState(hard_state) => self.push(Part::HardState(hard_state)),
            Content::Reset(base) => self.push(Part::Reset(base)),
            Content::SyncPoint => {}
            Content::Trailer(_) => return true,
            Content::Footer(footer) => {
                self.known_commit = self.known_commit.max(footer.known_commit);
                self.push(Part::Sealed(footer.tail, footer.hard_state));
                self.segment.footer = Some(footer);
                return true;
            }
        }
        false
    }

    fn take_frame(&mut self, prefix: &crate::format::Prefix, header: Header, end: u64) {
        let position = prefix.position;
        if header.kind == Kind::Membership {
            let at = position + PREFIX_BYTES as u64;
            self.segment.memberships.push(MembershipFrame { at, len: header.frame_len(), index: header.index });
        }
        self.segment.highest = self.segment.highest.merge(Highest { index: header.index, term: header.term });

        let known = self.known_commit;
        if let Some((Part::Run(run), commit)) = self.segment.parts.last_mut()
            && follows(&run.tail, &header).is_ok()
        {
            run.tail = LogBase::after(&header);
            run.to = end;
            *commit = known;
            return;
        }

        let tail = LogBase::after(&header);
        let run = Run { segment: prefix.segment, salt: prefix.salt, from: position, to: end, head: header, tail };
        self.push(Part::Run(run));
    }

    /// Skips the invalid bytes at `at`, recording them as damage unless they are just the end of
    /// the log. Returns whether more records follow.
    fn pass(&mut self, at: u64, probe: &Probe) -> Result<bool, OpenError> {
        let id = self.segment.id;
        let next = self.scanner.next_good(at, self.records_to).map_err(io_at("read", id, at))?;
        let short = self.segment.file_exists && self.segment.len < self.capacity;
        if !self.segment.closed && !self.is_proven(at)? {
            if short {
                self.pass_short_end(at, probe, next.is_some());
            } else if *probe != Probe::Zero && (self.refused)(at) {
                // Treat this as damage, not as a torn write, because a crash leaves no unreadable
                // blocks. Also, an unreadable block may hide the record that proves that the bytes
                // at `at` were synced.
                self.hide(at, self.capacity.max(at), REFUSED_END);
            }
            return Ok(false);
        }

        let what = probe.flaw();
        match next {
            Some(NextGood::Record(position)) => {
                self.hide(at, position, what);
                let frames_only = self.scanner.frames_fill(at, position).map_err(io_at("read", id, at))?;
                if let Some((Part::Hidden(broken), _)) = self.segment.parts.last_mut() {
                    broken.frames_only = frames_only;
                }
                self.segment.end = position;
                Ok(true)
            }
            Some(NextGood::SecondCopy(prefix, hard_state)) => {
                self.hide(at, prefix.position, what);
                self.known_commit = self.known_commit.max(prefix.known_commit);
                self.push(Part::HardState(hard_state));
                self.segment.end = prefix.end();
                Ok(true)
            }
            None => {
                let rest = self.scanner.scan_rest(at).map_err(io_at("read", id, at))?;
                let used_to = rest.cut_to(at).max(at + PREFIX_BYTES as u64).min(self.records_to.max(at));
                self.hide(at, if short { self.capacity } else { used_to }, if short { SHORTER } else { what });
                if let Some((Part::Hidden(broken), _)) = self.segment.parts.last_mut() {
                    // The damage may have zeroed later records, so assume that the whole rest of
                    // the segment is lost.
                    broken.room = self.capacity.max(at) - at;
                }
                Ok(false)
            }
        }
    }

    /// Records the damage when the last segment's file is shorter than the capacity in its header
    /// block.
    fn pass_short_end(&mut self, at: u64, probe: &Probe, more: bool) {
        if *probe == Probe::Zero && !more {
            // The records end cleanly before the point of truncation, so only unused space is
            // missing.
            self.push(Part::spare(self.segment.id, self.segment.len, self.capacity, SHORTER));
        } else {
            self.hide(at, self.capacity, SHORTER);
        }
    }

    /// Whether a later record proves that the bytes at `at` were synced.
    fn is_proven(&mut self, at: u64) -> Result<bool, OpenError> {
        let id = self.segment.id;
        let watermark = match self.watermark {
            Some(watermark) => watermark,
            None => self.scanner.scan_rest(at).map_err(io_at("read", id, at))?.watermark,
        };
        self.watermark = Some(watermark);
        Ok(watermark > at)
    }

    fn hide(&mut self, from: u64, to: u64, what: &'static str) {
        let segment = self.segment.id;
        let room = to.saturating_sub(from);
        self.push(Part::Hidden(Broken { segment, from, to, room, frames_only: false, what }));
    }

    fn push(&mut self, part: Part) {
        self.segment.parts.push((part, self.known_commit));
    }

    /// Checks that the trailer at the end of a sealed segment points to its footer.
    fn check_trailer(&mut self) -> Result<(), OpenError> {
        let id = self.segment.id;
        let capacity = self.capacity;
        if self.segment.footer.is_none() || self.segment.opening.is_none() && self.segment.len < OPENING_BYTES {
            return Ok(());
        }

        let at = capacity - TRAILER_BYTES;
        let probe = if self.segment.len < capacity {
            Probe::Bad(SHORTER)
        } else {
            self.scanner.probe(at).map_err(io_at("read", id, at))?
        };

        let footer_at = |found: u64| {
            let footer = self.segment.footer.as_ref();
            footer.is_some_and(|footer| {
                let len = Footer::payload_len(footer.runs.len(), footer.memberships.len(), footer.points.len());
                found + crate::format::extent(len) == self.segment.end
            })
        };
        match probe {
            Probe::Good(Record { content: Content::Trailer(found), .. }) if footer_at(found) => {}
            _ => self.push(Part::spare(id, at, capacity, "the trailer is damaged")),
        }
        Ok(())
    }
}

/// Rereads entry `index` from a run of intact entries. Returns the entry and the file position
/// after its record.
///
/// # Errors
/// Disk errors, and [`OpenError::Damaged`] if the run was damaged since it was read.
pub(crate) fn entry_of<D: Disk>(disk: &D, run: &Run, index: u64) -> Result<(LogBase, u64), OpenError> {
    record_of(disk, run, index).map(|(header, record)| (LogBase::after(&header), record.end))
}

fn record_of<D: Disk>(disk: &D, run: &Run, index: u64) -> Result<(Header, Record), OpenError> {
    let id = run.segment;
    let file = disk.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
    let len = file.len().map_err(io_at("open", id, 0))?;
    let mut scanner = Scanner::new(&file, id, Some(run.salt), len);

    let mut at = run.from;
    while at < run.to {
        let Probe::Good(record) = scanner.probe(at).map_err(io_at("read", id, at))? else { break };
        at = record.end;
        if let Content::Frame(header) = record.content
            && header.index == index
        {
            return Ok((header, record));
        }
    }
    Err(OpenError::Damaged(Damage::new(id, at..run.to, index..=index, "the segment was damaged during the repair")))
}

/// Shortens `run`, a range of intact log entries, so that it starts just after the entry `origin`.
/// Returns `None` if `run` has a different entry at `origin.index`.
///
/// # Errors
/// Disk errors, and [`OpenError::Damaged`] if the run was damaged since it was read.
pub(crate) fn run_after<D: Disk>(disk: &D, run: &Run, origin: &LogBase) -> Result<Option<Run>, OpenError> {
    let (entry, _) = entry_of(disk, run, origin.index)?;
    if entry != *origin {
        return Ok(None);
    }
    let (head, record) = record_of(disk, run, origin.index + 1)?;
    Ok(Some(Run { from: record.position, head, ..run.clone() }))
}
