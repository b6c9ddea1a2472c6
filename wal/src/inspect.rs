//! Inspects a log without opening, locking or changing it.
//!
//! [`scan`] reads as much as opening would; [`verify`] reads every record of a closed log;
//! [`entries`] lists all entries in the files, including superseded ones. On the log of a running
//! node the last write may be incomplete, and look like a torn one.

use std::sync::atomic::Ordering;

use graven_frame::Header;

use crate::disk::{Disk, DiskFile};
use crate::error::{Damage, OpenError, SegmentId};
use crate::format::{FORMAT_VERSION, OPENING_BYTES, Opening, segment_name, segment_of};
use crate::open::{
    Surveyed, begun, check_successor, check_unlocked, identify, io_at, judge, list_segments, refuse, survey,
};
use crate::recovery::SegmentVerdict;
use crate::repair::{Refused, TolerantDisk};
use crate::replay::{Replay, Why};
use crate::scan::{Content, Probe, Scanner};
use crate::types::{HardState, Identity, LogBase, Options, TermRun};
use crate::view::UNREADABLE;

#[allow(deprecated, reason = "old names stay usable")]
pub use crate::deprecated::{RepairPlan, repair};
pub use crate::salvage::Consent;

/// The contents of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// The owner of the log.
    pub identity: Identity,
    /// The segments in order, prepared ones last.
    pub segments: Vec<SegmentInfo>,
    /// The last hard state.
    pub hard_state: HardState,
    /// The entry before the first one.
    pub base: LogBase,
    /// The last entry.
    pub tail: LogBase,
    /// The highest commit index stored in the log.
    pub known_commit: u64,
    /// The terms of the entries.
    pub term_runs: Vec<TermRun>,
    /// Damage that makes entries unreadable.
    pub damage: Vec<Damage>,
    /// Damage without loss, because the same data exists elsewhere.
    pub healed: Vec<Damage>,
    /// Bytes at the end that opening would cut as an unfinished write.
    pub torn_bytes: u64,
    /// Bytes after the end that are left from an earlier use of the last segment's file.
    pub stale_bytes: u64,
}

/// One segment file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The segment's id.
    pub id: SegmentId,
    /// Length of its file.
    pub file_bytes: u64,
    /// Whether it is sealed, active or prepared.
    pub state: SegmentState,
    /// Distinguishes its records from those of an earlier use of the file; 0 for a prepared
    /// segment.
    pub salt: u64,
    /// The last entry before the segment when it was begun.
    pub opened_at: LogBase,
    /// The hard state when it was begun.
    pub hard_state: HardState,
    /// The first and last entry in it that were not superseded.
    pub entries: Option<(u64, u64)>,
    /// The end of the last record.
    pub written: u64,
    /// The log proves that all bytes before this position are durable.
    pub proven: u64,
}

/// The state of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentState {
    /// Complete; other segments follow it.
    Sealed,
    /// The last one with records.
    Active,
    /// Allocated for later use; it may have stale records.
    Prepared,
}

/// One entry found in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryInfo {
    /// The segment.
    pub segment: SegmentId,
    /// The position of its record.
    pub at: u64,
    /// Its header.
    pub header: Header,
}

/// Reads a log in the same way as opening: the last segment completely, the others by their
/// footers.
///
/// # Errors
/// As [`crate::Wal::open`], except that damage is in the result and a locked log is accepted.
pub fn scan<D: Disk>(disk: &D) -> Result<Inspection, OpenError> {
    examine(&TolerantDisk::new(disk.clone()), false)
}

/// Reads and verifies every byte of a closed log.
///
/// # Errors
/// [`OpenError::Locked`] if the log is open, otherwise as [`scan`].
pub fn verify<D: Disk>(disk: &D) -> Result<Inspection, OpenError> {
    list_segments(disk)?;
    check_unlocked(disk)?;
    examine(&TolerantDisk::new(disk.clone()), true)
}

fn examine<D: Disk>(disk: &TolerantDisk<D>, deep: bool) -> Result<Inspection, OpenError> {
    let surveyed = survey(disk, &list_segments(disk)?)?;
    let identity = identify(&surveyed, &Options::default())?;
    let verdicts = judge(&surveyed, &identity);
    let begun = begun(&surveyed, &verdicts);
    let mut replay = Replay { deep, ..Replay::new(disk) };
    let mut damage = Vec::new();
    let mut segments = Vec::new();
    for (at, (segment, verdict)) in begun.iter().enumerate() {
        let next = begun.get(at + 1).map(|(next, _)| *next).filter(|next| next.id == segment.id + 1);
        let read = match (verdict, segment.good()) {
            (SegmentVerdict::Use, Some(opening)) => {
                let next = next.filter(|next| next.is_own());
                replay.segment(disk, opening, segment.len, next.and_then(Surveyed::good))
            }
            _ => Err(refuse(segment, *verdict, &replay, next)),
        };
        match read {
            Ok(()) => {}
            Err(OpenError::Damaged(found)) => {
                damage.push(found);
                replay.holes = true;
                // Continue from the entry that the next segment names.
                if let Some(next) = next.and_then(Surveyed::good) {
                    (replay.tail, replay.index.last) = (next.base, next.base.index);
                    replay.last_segment = segment.id;
                }
            }
            Err(error) => return Err(error),
        }
        if let Some(opening) = segment.good() {
            segments.push(begun_info(opening, segment.len, next.is_some()));
        }
    }
    if let Some(ended) = &replay.ended {
        match check_successor(ended, &replay, &surveyed) {
            Err(OpenError::Damaged(found)) => damage.push(found),
            checked => checked?,
        }
    }
    if damage.is_empty() {
        replay.check_anchored()?;
    }
    damage.extend(refused_elsewhere(disk, &damage, replay.tail.index));
    for segment in &replay.index.segments {
        if let Some(info) = segments.iter_mut().find(|info| info.id.0 == segment.view.id) {
            info.entries = segment.range();
            info.written = segment.view.written.load(Ordering::Relaxed);
            info.proven = info.written;
        }
    }
    let mut torn_bytes = 0;
    if let (Some(ended), Some(info)) = (&replay.ended, segments.last_mut()) {
        info.proven = ended.proven;
        if let Why::Torn { used_to } = ended.why {
            torn_bytes = used_to - ended.at;
        }
    }
    let prepared = surveyed.iter().zip(&verdicts).filter(|(_, verdict)| !verdict.is_begun());
    torn_bytes += prepared.clone().map(|(segment, _)| segment.used_to).sum::<u64>();
    segments.extend(prepared.map(|(segment, _)| prepared_info(segment)));
    Ok(Inspection {
        identity,
        segments,
        hard_state: replay.hard_state,
        base: replay.index.base,
        tail: replay.tail,
        known_commit: replay.known_commit.min(replay.tail.index),
        term_runs: replay.index.term_runs(),
        damage,
        stale_bytes: replay.report.stale_bytes,
        healed: replay.report.healed,
        torn_bytes,
    })
}

/// Unreadable ranges outside of the damage found. They held no entries, or only entries that exist
/// elsewhere too.
fn refused_elsewhere<D: Disk>(disk: &TolerantDisk<D>, damage: &[Damage], last_index: u64) -> Vec<Damage> {
    let damage_of = |refused: Refused| {
        let (from, to, segment) = (refused.from, refused.to, SegmentId(segment_of(&refused.name)?));
        let known = damage.iter().any(|there| there.segment == segment && there.from <= from && to <= there.to);
        let found = Damage { segment, from, to, first_index: last_index + 1, last_index, what: UNREADABLE };
        (!known).then_some(found)
    };
    disk.refused().into_iter().filter_map(damage_of).collect()
}

fn begun_info(opening: &Opening, file_bytes: u64, followed: bool) -> SegmentInfo {
    SegmentInfo {
        id: SegmentId(opening.segment),
        file_bytes,
        state: if followed { SegmentState::Sealed } else { SegmentState::Active },
        salt: opening.salt,
        opened_at: opening.base,
        hard_state: opening.hard_state,
        entries: None,
        written: OPENING_BYTES,
        proven: OPENING_BYTES,
    }
}

fn prepared_info(segment: &Surveyed) -> SegmentInfo {
    SegmentInfo {
        id: SegmentId(segment.id),
        file_bytes: segment.len,
        state: SegmentState::Prepared,
        salt: 0,
        opened_at: LogBase::default(),
        hard_state: HardState::default(),
        entries: None,
        written: 0,
        proven: 0,
    }
}

/// Lists all entries in the files in the order they were written, including superseded ones. Damage
/// appears in the list as [`OpenError::Damaged`].
///
/// # Errors
/// If there is no log, or its directory cannot be read.
pub fn entries<D: Disk>(disk: &D) -> Result<Entries<D>, OpenError> {
    let disk = TolerantDisk::new(disk.clone());
    let surveyed = survey(&disk, &list_segments(&disk)?)?;
    let openings = surveyed.iter().filter_map(Surveyed::good).copied().collect::<Vec<_>>();
    Ok(Entries { disk, openings: openings.into_iter(), batch: Vec::new().into_iter() })
}

/// Iterator over the entries in the files. Keeps the headers of one segment in memory.
pub struct Entries<D: Disk> {
    disk: TolerantDisk<D>,
    openings: std::vec::IntoIter<Opening>,
    batch: std::vec::IntoIter<Result<EntryInfo, OpenError>>,
}

impl<D: Disk> std::fmt::Debug for Entries<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Entries({} segments to go)", self.openings.len())
    }
}

impl<D: Disk> Iterator for Entries<D> {
    type Item = Result<EntryInfo, OpenError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(entry) = self.batch.next() {
                return Some(entry);
            }
            let opening = self.openings.next()?;
            let mut batch = Vec::new();
            if let Err(error) = list(&self.disk, &opening, &mut batch) {
                batch.push(Err(error));
            }
            self.batch = batch.into_iter();
        }
    }
}

fn list<D: Disk>(disk: &D, opening: &Opening, batch: &mut Vec<Result<EntryInfo, OpenError>>) -> Result<(), OpenError> {
    let id = opening.segment;
    let file = disk.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
    let len = file.len().map_err(io_at("open", id, 0))?.min(opening.capacity);
    let mut scanner = Scanner::new(&file, id, Some(opening.salt), len);
    let (mut at, mut next_index) = (OPENING_BYTES, opening.base.index + 1);
    loop {
        match scanner.probe(at).map_err(io_at("read", id, at))? {
            Probe::Good(record) => {
                at = record.end;
                match record.content {
                    Content::Frame(header) => {
                        next_index = header.index + 1;
                        batch.push(Ok(EntryInfo { segment: SegmentId(id), at: record.position, header }));
                    }
                    Content::Footer(_) => return Ok(()),
                    _ => {}
                }
            }
            Probe::Newer(seen) => {
                return Err(OpenError::NewerVersion { segment: SegmentId(id), seen, known: FORMAT_VERSION });
            }
            Probe::Zero | Probe::Stale | Probe::Bad(_) => {
                let behind = scanner.behind(at).map_err(io_at("read", id, at))?;
                let (Some(next), true) = (behind.next, behind.watermark > at) else { return Ok(()) };
                let last_index = behind.next_entry.map_or(next_index, |next| next.index - 1);
                let damage = Damage::new(id, at..next, next_index..=last_index, "no valid record");
                batch.push(Err(OpenError::Damaged(damage)));
                at = next;
            }
        }
    }
}
