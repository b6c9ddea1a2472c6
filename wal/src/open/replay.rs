//! Reads the segments in order and rebuilds the sparse index and the state of the writer.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use graven_frame::Header;

use crate::error::{Damage, OpenError, ReadError, SegmentId};
use crate::format::{
    FORMAT_VERSION, Footer, OPENING_BYTES, Opening, POINT_BYTES, POINT_SPACING, TRAILER_BYTES, segment_name,
};
use crate::open::recovery::{AfterBoundary, AtBoundary, Link, Observation, Verdict, verdict};
use crate::open::scan::{Content, Probe, Record, RestOfFile, Scanner, WINDOW_BYTES};
use crate::open::{SHORTER, io_at};
use crate::reader::index::{LogIndex, SegmentIndex};
use crate::reader::view::{Maps, Source, View};
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{HardState, LogBase, RecoveryReport};
use crate::writer::log::follows;

/// The state of the log as recovered from the segments read so far.
pub(crate) struct Replay {
    pub(crate) index: LogIndex,
    pub(crate) maps: Arc<Maps>,
    pub(crate) tail: LogBase,
    pub(crate) hard_state: HardState,
    pub(crate) known_commit: u64,
    pub(crate) last_segment: u64,
    pub(crate) report: RecoveryReport,
    /// Where and how the log ends; set once the last segment has been read.
    pub(crate) ended: Option<Ended>,
    /// Whether to read every record, even of segments with a valid footer.
    pub(crate) deep: bool,
    /// Whether damaged ranges were skipped. If so, a missing predecessor of an entry is not
    /// reported as a new error.
    pub(crate) holes: bool,
    pub(crate) unanchored: Option<Unanchored>,
}

/// An entry whose predecessor was in a deleted segment, so that its chain hash cannot be checked.
/// Such an entry is an error unless a later reset record discards it.
#[derive(Clone, Copy)]
pub(crate) struct Unanchored {
    pub(crate) segment: u64,
    /// File position of the entry's record.
    pub(crate) at: u64,
    pub(crate) index: u64,
}

impl Unanchored {
    pub(crate) fn error(self) -> OpenError {
        OpenError::WrongChain { segment: SegmentId(self.segment), at: self.at, index: self.index }
    }
}

/// Where and how the log ends in its last segment, as found by recovery.
pub(crate) struct Ended {
    pub(crate) view: Arc<View>,
    pub(crate) capacity: u64,
    /// The file position after the last record that recovery accepted.
    pub(crate) at: u64,
    /// A record in the segment attests that all bytes before this position were synced.
    pub(crate) proven: u64,
    pub(crate) sealed: bool,
    /// See [`Footer::successor_ready`].
    pub(crate) successor_ready: bool,
    pub(crate) ending: Ending,
    /// Whether the file is reused, and old records follow the end of the log.
    pub(crate) recycled: bool,
    /// Pending writes that repair hard states with one damaged copy. Each element holds a file
    /// position and the bytes of both copies.
    pub(crate) repairs: Vec<(u64, Vec<u8>)>,
}

/// Whether the log ends cleanly or in a torn write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Clean,
    Torn { used_to: u64 },
}

/// Where and why the scan of one segment's records stopped.
struct Stop {
    at: u64,
    proven: u64,
    sealed: bool,
    successor_ready: bool,
    repairs: Vec<(u64, Vec<u8>)>,
    healed: Vec<(u64, u64)>,
    /// Why the scan stopped; `None` if the scan reached the footer.
    broken: Option<NoRecord>,
}

/// A file position without a valid record, at which a scan stopped.
#[derive(Clone, Copy)]
struct NoRecord {
    verdict: Verdict,
    rest: RestOfFile,
    /// A description for the damage report.
    what: &'static str,
}

impl Replay {
    pub(crate) fn new<D: Disk>(disk: &D) -> Replay {
        Replay {
            index: LogIndex { base: LogBase::default(), last: 0, segments: Vec::new() },
            maps: Maps::new(Box::new(disk.clone())),
            tail: LogBase::default(),
            hard_state: HardState::default(),
            known_commit: 0,
            last_segment: 0,
            report: RecoveryReport::default(),
            ended: None,
            deep: false,
            holes: false,
            unanchored: None,
        }
    }

    /// Replays one segment. `next` is the header block of the following segment, if any; the
    /// existence of that block proves that this segment was synced completely.
    pub(crate) fn segment<D: Disk>(
        &mut self,
        disk: &D,
        opening: &Opening,
        len: u64,
        next: Option<&Opening>,
    ) -> Result<(), OpenError> {
        let id = opening.segment;
        if self.index.segments.is_empty() {
            self.index.base = opening.base;
            self.index.last = opening.base.index;
            self.tail = opening.base;
        } else if opening.base != self.tail {
            return Err(OpenError::WrongChain { segment: SegmentId(id), at: 0, index: opening.base.index });
        }
        self.last_segment = id;
        self.hard_state = opening.hard_state;
        self.known_commit = self.known_commit.max(opening.known_commit);

        if len < opening.capacity {
            let lost = next.map_or(self.tail.index + 1..=self.tail.index + 1, |next| {
                self.lost_up_to(next.base.index, next.base.term)
            });
            return Err(OpenError::Damaged(Damage::new(id, len..opening.capacity, lost, SHORTER)));
        }

        let file = disk.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
        let mut scanner = Scanner::new(&file, id, Some(opening.salt), opening.capacity);
        let view = Arc::new(View::new(id, opening.salt, opening.capacity, opening.capacity, &self.maps));
        let entries = SegmentIndex::new(Arc::clone(&view), opening.capacity, opening.base);

        let known = match next {
            Some(next) => known_by_footer(&mut scanner, next)?,
            None => None,
        };
        let sealed_well = known.is_some();
        if !self.deep
            && let Some((footer, end)) = known
        {
            view.written.store(end, Ordering::Release);
            self.hard_state = footer.hard_state;
            self.known_commit = self.known_commit.max(footer.known_commit);
            self.tail = footer.tail;
            if footer.reset {
                self.unanchored = None;
                self.known_commit = self.known_commit.min(footer.base.index).max(footer.known_commit);
            }
            self.index.push_sealed(entries, footer);
            return Ok(());
        }

        self.report.scanned_segments += 1;
        self.index.segments.push(entries);
        let stop = self.walk(disk, &mut scanner, next.is_some())?;
        self.report_healed(id, &stop, next.is_some());
        view.written.store(stop.at, Ordering::Release);
        match next {
            Some(next) => self.close_scanned(id, &stop, next, sealed_well),
            None => {
                self.end(view, opening.capacity, stop);
                Ok(())
            }
        }
    }

    /// Final check after the last segment: fails if the recovered entries do not form one
    /// contiguous log.
    pub(crate) fn check_anchored(&self) -> Result<(), OpenError> {
        match self.unanchored {
            Some(entry) => Err(entry.error()),
            // All checksums are right, but the segments are from different logs.
            None if self.index.check().is_err() => Err(OpenError::WrongChain {
                segment: SegmentId(self.index.segments.first().map_or(0, |segment| segment.view.id)),
                at: 0,
                index: self.index.base.index,
            }),
            None => Ok(()),
        }
    }

    /// Checks a sealed segment after its records were scanned: the segment's last entry must match
    /// the entry named in the next segment's header block. Reports a damaged footer or trailer.
    fn close_scanned(&mut self, id: u64, stop: &Stop, next: &Opening, sealed_well: bool) -> Result<(), OpenError> {
        if self.tail != next.base {
            let (to, what) = match stop.broken {
                Some(NoRecord { rest, what, .. }) => (rest.next.unwrap_or(rest.used_to), what),
                None => (stop.at, "the segment does not lead to the next one"),
            };
            let lost = match stop.broken.and_then(|broken| broken.rest.next_entry) {
                Some(entry) => self.lost_before(&entry),
                None => self.lost_up_to(next.base.index, next.base.term),
            };
            return Err(OpenError::Damaged(Damage::new(id, stop.at..to, lost, what)));
        }

        let (from, to) = match stop.broken {
            Some(NoRecord { rest, .. }) => (stop.at, rest.used_to.max(stop.at)),
            // The scan reached an intact footer, so any damage is in the trailer, which points to
            // the footer.
            None => {
                let capacity = self.index.segments.last().map_or(stop.at, |segment| segment.capacity);
                (capacity.saturating_sub(TRAILER_BYTES), capacity)
            }
        };
        if sealed_well && stop.broken.is_none() {
            return Ok(());
        }

        let what = if sealed_well {
            "a control record is damaged; no entry is lost"
        } else {
            "the footer or trailer is damaged; all records before it are there"
        };
        self.report.healed.push(Damage::new(id, from..to, self.tail.index + 1..=self.tail.index, what));
        Ok(())
    }

    fn end(&mut self, view: Arc<View>, capacity: u64, stop: Stop) {
        let mut ending = Ending::Clean;
        let recycled = stop.broken.as_ref().is_some_and(|broken| broken.rest.stale);
        match stop.broken {
            Some(NoRecord { verdict: Verdict::Torn, rest, .. }) => {
                ending = Ending::Torn { used_to: rest.cut_to(stop.at) }
            }
            Some(NoRecord { verdict: Verdict::EndBeforeStale, rest, .. }) => {
                self.report.stale_bytes = rest.used_to - stop.at
            }
            _ => {}
        }

        self.ended = Some(Ended {
            view,
            capacity,
            at: stop.at,
            proven: stop.proven,
            sealed: stop.sealed,
            successor_ready: stop.successor_ready,
            ending,
            recycled,
            repairs: stop.repairs,
        });
    }

    /// Reports hard states that have one damaged copy and are known to have been synced. In an
    /// unsynced hard state, the bad copy may just be a torn write.
    fn report_healed(&mut self, id: u64, stop: &Stop, closed: bool) {
        let what = "one of two copies of a hard state is damaged; the other one was used";
        let first_index = self.tail.index + 1;
        let last_index = self.tail.index;
        for (from, to) in stop.healed.iter().copied().filter(|(from, _)| closed || *from < stop.proven) {
            self.report.healed.push(Damage { segment: SegmentId(id), from, to, first_index, last_index, what });
        }
    }

    /// Replays a segment's records up to the footer or the first invalid record. `closed` means
    /// that a later segment exists, so this whole segment had been synced.
    fn walk<D: Disk>(&mut self, disk: &D, scanner: &mut Scanner<'_, D::File>, closed: bool) -> Result<Stop, OpenError> {
        let id = scanner.segment;
        let mut stop = Stop {
            at: OPENING_BYTES,
            proven: 0,
            sealed: false,
            successor_ready: false,
            repairs: Vec::new(),
            healed: Vec::new(),
            broken: None,
        };

        loop {
            let at = stop.at;
            let probe = scanner.probe(at).map_err(io_at("read", id, at))?;
            let (found, rest) = self.observe(disk, scanner, &probe, &stop, closed)?;
            match (verdict(found), probe) {
                (Verdict::Accept | Verdict::Supersede, Probe::Good(record)) => {
                    if found.link == Link::Unanchored
                        && let Content::Frame(header) = &record.content
                    {
                        self.unanchored = Some(Unanchored { segment: id, at, index: header.index });
                    }

                    stop.at = record.end;
                    stop.proven = stop.proven.max(record.watermark);
                    stop.sealed = self.take(&record);
                    if let Content::HardState(hard_state) = &record.content
                        && let Some(range) = record.healed
                    {
                        stop.repairs.push(record.prefix.both_copies(*hard_state));
                        stop.healed.push(range);
                    }
                    if let Content::Footer(footer) = &record.content {
                        stop.successor_ready = footer.successor_ready;
                    }
                    if stop.sealed {
                        return Ok(stop);
                    }
                }
                (Verdict::WrongChain, Probe::Good(Record { content: Content::Frame(header), .. })) => {
                    return Err(OpenError::WrongChain { segment: SegmentId(id), at, index: header.index });
                }
                (Verdict::NewerVersion, Probe::Newer(seen)) => {
                    return Err(OpenError::NewerVersion { segment: SegmentId(id), seen, known: FORMAT_VERSION });
                }
                (verdict, probe) => {
                    let what = probe.flaw();
                    stop.broken = Some(NoRecord { verdict, rest, what });
                    // Report damage here only for the last segment. For earlier segments the caller
                    // reports the damage, because the next segment's header shows which entries are
                    // lost.
                    if verdict == Verdict::Damaged && !closed {
                        let to = rest.next.unwrap_or(rest.used_to);
                        let unknown = self.tail.index + 1..=self.tail.index + 1;
                        let lost = rest.next_entry.map_or(unknown, |entry| self.lost_before(&entry));
                        return Err(OpenError::Damaged(Damage::new(id, at..to, lost, what)));
                    }
                    return Ok(stop);
                }
            }
        }
    }

    /// Classifies the bytes at the scan position, and those in the rest of the file. The result is
    /// the input of the decision table [`verdict`].
    fn observe<D: Disk>(
        &self,
        disk: &D,
        scanner: &mut Scanner<'_, D::File>,
        probe: &Probe,
        stop: &Stop,
        closed: bool,
    ) -> Result<(Observation, RestOfFile), OpenError> {
        let mut found = Observation { here: AtBoundary::Control, link: Link::None, after: AfterBoundary::Nothing };
        found.here = match probe {
            Probe::Good(Record { content: Content::Frame(header), .. }) => {
                found.link = self.link(disk, scanner, header)?;
                AtBoundary::Frame
            }
            Probe::Good(_) => AtBoundary::Control,
            Probe::Newer(_) => AtBoundary::Newer,
            Probe::Zero => AtBoundary::Nothing,
            Probe::Stale => AtBoundary::Stale,
            Probe::Bad(_) => AtBoundary::Broken,
        };
        if matches!(found.here, AtBoundary::Frame | AtBoundary::Control | AtBoundary::Newer) {
            return Ok((found, RestOfFile::default()));
        }

        let rest = scanner.scan_rest(stop.at).map_err(io_at("read", scanner.segment, stop.at))?;
        found.after = if closed || stop.proven.max(rest.watermark) > stop.at {
            AfterBoundary::Proven
        } else if rest.next.is_some() {
            AfterBoundary::Unproven
        } else if rest.stale {
            AfterBoundary::Stale
        } else if rest.used_to > stop.at {
            AfterBoundary::Bytes
        } else {
            AfterBoundary::Nothing
        };
        Ok((found, rest))
    }

    fn link<D: Disk>(&self, disk: &D, scanner: &mut Scanner<'_, D::File>, header: &Header) -> Result<Link, OpenError> {
        if follows(&self.tail, header).is_ok() {
            return Ok(Link::Next);
        }
        if header.index > self.tail.index {
            return Ok(Link::None);
        }
        if header.index <= self.index.base.index {
            let was_reset = self.index.segments.iter().any(|segment| segment.reset);
            return Ok(if was_reset {
                Link::None
            } else if header.index <= self.known_commit {
                Link::Settled
            } else {
                Link::Unanchored
            });
        }

        let before = match self.entry(disk, scanner, header.index - 1) {
            // The preceding entry is in a damaged range that was already reported.
            Err(OpenError::Damaged(_)) if self.holes => return Ok(Link::Earlier),
            before => before?,
        };
        Ok(match before {
            Some(before) if follows(&before, header).is_err() => Link::None,
            None if self.holes => Link::Earlier,
            None => Link::None,
            Some(_) if header.index <= self.known_commit => Link::Settled,
            Some(_) => Link::Earlier,
        })
    }

    /// Reads an already replayed entry from the disk again; `None` if the log does not have it.
    fn entry<D: Disk>(
        &self,
        disk: &D,
        scanner: &mut Scanner<'_, D::File>,
        index: u64,
    ) -> Result<Option<LogBase>, OpenError> {
        // Search the replayed entries first, and only then use the base (the entry just before the
        // log's first entry). A replayed entry may have the base's index, if a later leader
        // overwrote the log from a position in a deleted segment.
        let Some(lookup) = self.index.locate(index) else {
            return Ok((index == self.index.base.index).then_some(self.index.base));
        };
        let located = lookup.resolve(|point| point.index, index).map_err(|error| match error {
            ReadError::Damaged(damage) => OpenError::Damaged(damage),
            error => io_at("look up an entry in", scanner.segment, 0)(io::Error::other(error)),
        })?;

        let Source { view, .. } = located.source;
        let id = view.id;
        if id == scanner.segment {
            return walk_to(scanner, located.position, index);
        }
        let file = disk.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
        let len = file.len().map_err(io_at("open", id, 0))?;
        walk_to(&mut Scanner::new(&file, id, Some(view.salt), len), located.position, index)
    }

    /// Applies a valid record. Returns true for a footer, which ends the segment.
    fn take(&mut self, record: &Record) -> bool {
        self.known_commit = self.known_commit.max(record.known_commit);
        match &record.content {
            Content::Frame(header) => {
                self.index.push(header, record.position);
                self.tail = LogBase::after(header);
            }
            Content::HardState(hard_state) => self.hard_state = *hard_state,
            Content::Reset(base) => {
                self.index.reset(*base);
                self.tail = *base;
                self.known_commit = self.known_commit.min(base.index);
                self.unanchored = None;
                if let Some(segment) = self.index.segments.last_mut() {
                    segment.reset = true;
                }
            }
            Content::Footer(_) => return true,
            Content::SyncPoint | Content::Trailer(_) => {}
        }
        false
    }

    /// The log indexes lost in a damaged range, given the first intact entry `next` after the
    /// range.
    fn lost_before(&self, next: &Header) -> RangeInclusive<u64> {
        if follows(&self.tail, next).is_ok() {
            return self.tail.index + 1..=self.tail.index;
        }
        self.lost_up_to(next.index - 1, next.term)
    }

    /// The indexes of the log entries lost in a damaged byte range. `last` is the last log index in
    /// the damaged range, and `term` is the Raft term of the intact data after the range.
    ///
    /// If the term changed across the damage, the damaged bytes may have held a new leader's
    /// entries that replaced earlier entries. All uncommitted entries then count as lost.
    fn lost_up_to(&self, last: u64, term: u64) -> RangeInclusive<u64> {
        let settled = self.known_commit.max(self.index.base.index).min(self.tail.index);
        let superseded = term != self.tail.term || last < self.tail.index;
        let first = if superseded { settled + 1 } else { self.tail.index + 1 };
        first..=last
    }
}

/// Reads a sealed segment's footer, and returns it with its end position. `None` if the footer or
/// trailer is damaged, or the footer disagrees with the next segment's header block.
fn known_by_footer<F: DiskFile>(
    scanner: &mut Scanner<'_, F>,
    next: &Opening,
) -> Result<Option<(Footer, u64)>, OpenError> {
    let trailer_at = scanner.len - TRAILER_BYTES;
    // Limit the read-ahead to the footer's size, because opening the log reads the footer of every
    // sealed segment.
    scanner.read_ahead_bytes = footer_bytes_at_most(scanner.len);
    let found = footer_by_trailer(scanner, trailer_at);
    scanner.read_ahead_bytes = WINDOW_BYTES;
    Ok(found?.filter(|(footer, _)| footer.tail == next.base))
}

/// Estimated size of the footer and trailer of a segment with this capacity. A footer exceeds this
/// estimate only if it lists very many terms or membership entries.
fn footer_bytes_at_most(capacity: u64) -> usize {
    (capacity / POINT_SPACING) as usize * POINT_BYTES + FOOTER_MORE_BYTES
}

/// Estimated size of a footer's fixed fields, terms and memberships: all but its sparse index.
const FOOTER_MORE_BYTES: usize = 4 << 10;

fn footer_by_trailer<F: DiskFile>(
    scanner: &mut Scanner<'_, F>,
    trailer_at: u64,
) -> Result<Option<(Footer, u64)>, OpenError> {
    let id = scanner.segment;
    let trailer = scanner.probe(trailer_at).map_err(io_at("read", id, trailer_at))?;
    let Probe::Good(Record { content: Content::Trailer(at), .. }) = trailer else { return Ok(None) };
    if at < OPENING_BYTES || at >= trailer_at {
        return Ok(None);
    }
    match scanner.probe(at).map_err(io_at("read", id, at))? {
        Probe::Good(Record { content: Content::Footer(footer), end, .. }) => Ok(Some((footer, end))),
        _ => Ok(None),
    }
}

/// Scans from file position `from` to the entry `index`. Skips damage on the way, but fails if that
/// entry itself is damaged.
fn walk_to<F: DiskFile>(scanner: &mut Scanner<'_, F>, from: u64, index: u64) -> Result<Option<LogBase>, OpenError> {
    let mut at = from;
    let id = scanner.segment;
    let mut broken = None;
    loop {
        match scanner.probe(at).map_err(io_at("read", id, at))? {
            Probe::Good(Record { content: Content::Frame(header), .. }) if header.index == index => {
                return Ok(Some(LogBase::after(&header)));
            }
            Probe::Good(Record { content: Content::Frame(header), .. }) if header.index > index => break,
            Probe::Good(Record { content: Content::Footer(_), .. }) => break,
            Probe::Good(record) => at = record.end,
            _ => {
                let rest = scanner.scan_rest(at).map_err(io_at("read", id, at))?;
                let to = rest.next.unwrap_or(rest.used_to);
                broken = Some(at..to);
                match rest.next {
                    Some(next) => at = next,
                    None => break,
                }
            }
        }
    }

    let what = "an entry that a later one continues cannot be read";

    broken.map_or(Ok(None), |range| Err(OpenError::Damaged(Damage::new(id, range, index..=index, what))))
}
