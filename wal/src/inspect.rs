//! Inspects a log without opening, locking or changing it.
//!
//! [`scan`] reads the same data as opening the log would; [`verify`] reads every record of a closed
//! log; [`entries`] lists all entries in the files, including superseded ones. On the log of a
//! running node the last write may be incomplete, and look like a torn write.

use std::sync::atomic::Ordering;

use graven_frame::{Frame, Header};

use crate::error::{Damage, OpenError, SegmentId};
use crate::format::{FORMAT_VERSION, OPENING_BYTES, Opening, PREFIX_BYTES, segment_name, segment_of};
use crate::journal;
use crate::open::recovery::SegmentVerdict;
use crate::open::replay::{Ending, Replay};
use crate::open::scan::{Content, Probe, Scanner};
use crate::open::{
    Surveyed, begun, check_successor, check_unlocked, identify, io_at, judge, list_segments, refuse, survey,
};
use crate::reader::view::UNREADABLE;
use crate::repair::{TolerantDisk, UnreadableRange};
use crate::storage::disk::{Disk, DiskFile};
use crate::types::{HardState, Identity, LogBase, Options, TermRun};

/// What [`scan`] or [`verify`] found in a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// The cluster and node that own the log, as stored in its segment headers.
    pub identity: Identity,
    /// All segment files by ascending id, with the preallocated spare files last.
    pub segments: Vec<SegmentInfo>,
    /// The Raft term and vote that were written last.
    pub hard_state: HardState,
    /// The entry just before the log's first entry; all zero when the log begins with entry 1.
    pub base: LogBase,
    /// The log's last entry; equal to `base` when the log is empty.
    pub tail: LogBase,
    /// The highest commit index stored in the log.
    pub known_commit: u64,
    /// The first index of each Raft term in the log, ascending.
    pub term_runs: Vec<TermRun>,
    /// Damage that makes entries unreadable.
    pub damage: Vec<Damage>,
    /// Damage that lost no data, such as one of the two copies of a hard state.
    pub healed: Vec<Damage>,
    /// Bytes of a torn write at the end of the log, which recovery would truncate when the log is
    /// opened.
    pub torn_bytes: u64,
    /// Bytes after the end of the log that are left from an earlier use of a recycled segment file.
    pub stale_bytes: u64,
}

/// What inspection found out about one segment file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The segment's number, which is also its file name in hexadecimal.
    pub id: SegmentId,
    /// Length of the file, including preallocated space that is not written yet.
    pub file_bytes: u64,
    /// Whether the segment is complete, still being appended to, or an unused spare.
    pub state: SegmentState,
    /// Random number that distinguishes the segment's records from records of an earlier use of the
    /// file; 0 for a spare file.
    pub salt: u64,
    /// The log's last entry at the time when this segment was begun.
    pub opened_at: LogBase,
    /// The Raft term and vote at the time when this segment was begun.
    pub hard_state: HardState,
    /// Indexes of the segment's first and last entry, ignoring overwritten entries; `None` if the
    /// segment has no entries.
    pub entries: Option<(u64, u64)>,
    /// File position after the segment's last record; 0 for a spare file.
    pub written: u64,
    /// Later records or segments attest that all bytes before this file position were synced.
    pub proven: u64,
}

/// The stage of a segment file's life: first prepared, then active, then sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentState {
    /// The segment is complete, and later segments follow it.
    Sealed,
    /// The last segment in use, to which new records are appended.
    Active,
    /// A preallocated spare file. It may still hold records from an earlier use.
    Prepared,
}

/// One entry found in a segment file, which may have been overwritten by a later entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryInfo {
    /// The segment whose file holds the entry.
    pub segment: SegmentId,
    /// Byte position of the entry's record in the segment's file.
    pub at: u64,
    /// The entry's frame header. The body was verified, but is not kept.
    pub header: Header,
}

/// The owner of a log, from the headers of its segments. Works for a damaged log too.
///
/// # Errors
/// If there is no log, or neither a header nor a journal's state file is intact.
pub fn identity<D: Disk>(disk: &D) -> Result<Identity, OpenError> {
    let disk = TolerantDisk::new(disk.clone());
    journal::salvage::identify(&disk, &survey(&disk, &list_segments(&disk)?)?)
}

/// Inspects a log quickly, reading the same data as recovery: all records of the last segment, but
/// only the footers of earlier segments.
///
/// # Errors
/// As [`crate::Wal::open`], except that damage is in the result and a locked log is accepted.
pub fn scan<D: Disk>(disk: &D) -> Result<Inspection, OpenError> {
    examine(&TolerantDisk::new(disk.clone()), false)
}

/// Reads and verifies every byte of a closed log, and the state file of a [`crate::Journal`].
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
                // Skip the damaged segment. Resume after its last entry, which the next segment's
                // header block names.
                if let Some(next) = next.and_then(Surveyed::good) {
                    replay.tail = next.base;
                    replay.index.last = next.base.index;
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

    // `scan` leaves the state file out, because an open journal may be changing it.
    if deep && identity.is_journal() {
        let loaded = journal::state::load(disk, replay.index.base, replay.tail)?;
        // The bounds of a damaged log are unknown, so the state cannot be compared with them.
        if damage.is_empty() || loaded.state.is_none() {
            damage.extend(loaded.damage);
        }
        replay.report.healed.extend(loaded.healed);
    }

    fill_in_entries(&mut segments, &replay);
    let mut torn_bytes = 0;
    if let Some(ended) = &replay.ended
        && let Some(info) = segments.last_mut()
    {
        info.proven = ended.proven;
        if let Ending::Torn { used_to } = ended.ending {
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

/// Fills in each segment's range of entries and written length, from the results in `replay`.
fn fill_in_entries(segments: &mut [SegmentInfo], replay: &Replay) {
    for segment in &replay.index.segments {
        if let Some(info) = segments.iter_mut().find(|info| info.id.0 == segment.view.id) {
            info.entries = segment.range();
            info.written = segment.view.written.load(Ordering::Relaxed);
            info.proven = info.written;
        }
    }
}

/// Builds damage reports for the unreadable disk blocks that are not in the list `damage` yet.
/// These blocks held no log entries.
fn refused_elsewhere<D: Disk>(disk: &TolerantDisk<D>, damage: &[Damage], last_index: u64) -> Vec<Damage> {
    let damage_of = |refused: UnreadableRange| {
        let UnreadableRange { name, from, to } = refused;
        let segment = SegmentId(segment_of(&name)?);
        let known = damage.iter().any(|other| other.segment == segment && other.from <= from && to <= other.to);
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
    // A recycled file still has the header of the segment that it once was.
    let in_use = surveyed.iter().filter(|file| file.is_own());
    let openings = in_use.filter_map(Surveyed::good).copied().collect::<Vec<_>>();
    Ok(Entries { disk, openings: openings.into_iter(), batch: Vec::new().into_iter() })
}

/// Reads an entry that [`entries`] has listed.
///
/// # Errors
/// The file cannot be read, or no longer has that entry intact.
pub fn frame<D: Disk>(disk: &D, entry: &EntryInfo) -> std::io::Result<Frame> {
    let mut bytes = vec![0; entry.header.frame_len()];
    disk.open(&segment_name(entry.segment.0), None)?.read_exact_at(entry.at + PREFIX_BYTES as u64, &mut bytes)?;
    let (frame, _) = Frame::parse(bytes.into()).map_err(std::io::Error::other)?;
    frame.verify(None).map_err(std::io::Error::other)?;
    Ok(frame)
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

    let mut at = OPENING_BYTES;
    let mut next_index = opening.base.index + 1;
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
                let rest = scanner.scan_rest(at).map_err(io_at("read", id, at))?;
                let Some(next) = rest.next else { return Ok(()) };
                if rest.watermark <= at {
                    return Ok(());
                }

                let last_index = rest.next_entry.map_or(next_index, |next| next.index - 1);
                let damage = Damage::new(id, at..next, next_index..=last_index, "no valid record");
                batch.push(Err(OpenError::Damaged(damage)));
                at = next;
            }
        }
    }
}
