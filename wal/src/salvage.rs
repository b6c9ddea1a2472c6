//! Salvage of a damaged log without other nodes: truncates the log before the damage, so that it
//! opens again.
//!
//! Entries after the damage are lost on this node, although they were acknowledged. So a salvage
//! needs the operator's consent, and moves all removed data to a directory `quarantine-<n>`. If
//! other nodes have the entries, use [`crate::repair`] instead.
//!
//! Term and vote are never rolled back: the salvaged log gets the highest hard state found anywhere
//! in the directory.
//!
//! A salvage has three steps, each durable before the next. It copies the damaged segment to the
//! quarantine, replaces that segment by a truncated copy, and moves the later segments away. After
//! a power failure between two steps, the salvage can be run again.
//!
//! A [`crate::Journal`] also keeps the items after damage that touches only removed items. Its
//! salvage then copies the kept items into new segments, and needs the space for them.

use std::io;

use graven_frame::{HEADER_BYTES, decode_header};

use crate::error::{Damage, OpenError, SegmentId};
use crate::format::{
    BOUNDARY, Footer, OPENING_BYTES, Opening, PREFIX_BYTES, Prefix, PrefixFound, RecordKind, SMALL_PAYLOAD,
    SMALL_RECORD, TRAILER_BYTES, TWIN_BLOCK, decode_hard_state, encode_hard_state, encode_reset, extent, segment_name,
};
use crate::journal;
use crate::open::recovery::SegmentVerdict;
use crate::open::replay::Replay;
use crate::open::{SHORTER, Surveyed, begun, check_unlocked, io_at, judge, list_segments, lock, replay_all, survey};
use crate::reader::view::UNREADABLE;
use crate::repair::TolerantDisk;
use crate::storage::disk::{Disk, DiskFile, WriteMode, remove_if_there};
use crate::types::{HardState, Identity, LogBase};

/// Whether a salvage only reports its plan, or truncates the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consent {
    /// Return the salvage plan without locking or changing anything.
    DryRun,
    /// Carry out the salvage plan. The entries in [`SalvagePlan::loses`] are lost, unless other
    /// nodes have them.
    AcceptDataLoss,
}

/// What a salvage keeps and loses when it truncates a damaged log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SalvagePlan {
    /// A description of the damage; `None` if the log is intact and nothing needs to be done.
    /// For a journal it also says which items remain, because the other fields count entries.
    pub reason: Option<String>,
    /// Indexes of the first and last entry of the salvaged log; `None` if that log is empty.
    pub keeps: Option<(u64, u64)>,
    /// Indexes of the first and last entry that the salvage will discard. Entries that can no
    /// longer be found in the files are not counted.
    pub loses: Option<(u64, u64)>,
    /// The highest term and vote found anywhere in the damaged log. The salvaged log gets this hard
    /// state.
    pub hard_state: HardState,
    /// The segment and byte position at which the log will be truncated; position 0 if nothing of
    /// that segment remains. A copy of the segment's file goes to the quarantine directory.
    pub cut: Option<(SegmentId, u64)>,
    /// The segments after the damage, whose files will be moved to the quarantine directory.
    pub moved: Vec<SegmentId>,
    /// Name of the subdirectory that receives the removed files; `None` if the log is intact.
    pub quarantine: Option<String>,
    /// Whether the log was truncated; false after a dry run, and for an intact log.
    pub done: bool,
}

/// Prefix of the names of quarantine directories; a number follows.
const QUARANTINE: &str = "quarantine-";
/// Temporary name of the truncated copy of a segment, until it replaces the damaged file.
const REPLACEMENT: &str = "repaired.new";
/// Chunk size for searching and copying segment files.
const STEP_BYTES: usize = 1 << 20;

/// Plans how to truncate a damaged log so that it opens again, and carries the plan out if given
/// [`Consent::AcceptDataLoss`]. The log must be closed.
///
/// # Errors
/// As [`crate::Wal::open`], if the log does not open for another reason than damage, or if nothing
/// of it would remain.
pub fn salvage<D: Disk>(disk: &D, consent: Consent) -> Result<SalvagePlan, OpenError> {
    list_segments(disk)?;
    let _lock = match consent {
        Consent::DryRun => check_unlocked(disk).map(|()| None)?,
        Consent::AcceptDataLoss => Some(lock(disk)?),
    };

    // Read past unreadable blocks: hard states and entries after them matter for the plan.
    let disk = TolerantDisk::new(disk.clone());
    let surveyed = survey(&disk, &list_segments(&disk)?)?;
    let identity = journal::salvage::identify(&disk, &surveyed)?;
    if identity.is_journal() {
        return journal::salvage::salvage(&disk, surveyed, identity, consent);
    }

    // Read every record: damage in a sealed segment does not keep the log from opening, but readers
    // would hit that damage later.
    let mut replay = Replay { deep: true, ..Replay::new(&disk) };
    let (plan, work) = plan(&disk, &surveyed, identity, &mut replay)?;

    let Some(work) = work.filter(|_| consent == Consent::AcceptDataLoss) else { return Ok(plan) };
    work.run(&disk, &plan)?;
    Ok(SalvagePlan { done: true, ..plan })
}

/// The data needed to write the truncated last segment of a salvaged log.
pub(crate) struct Work {
    /// The header block of the segment in which the log will end.
    opening: Opening,
    /// Number of bytes at the start of the damaged segment that are kept.
    kept: u64,
    /// Space needed for the segment's future footer.
    footer_bytes: u64,
    /// The highest known commit index, capped at the index of the last remaining entry.
    known_commit: u64,
    /// False if the damage is a missing segment file, so that there is nothing to quarantine.
    file_exists: bool,
    /// The base of a reset record that must follow the kept bytes.
    reset: Option<LogBase>,
}

pub(crate) fn plan<D: Disk>(
    disk: &TolerantDisk<D>,
    surveyed: &[Surveyed],
    identity: Identity,
    replay: &mut Replay,
) -> Result<(SalvagePlan, Option<Work>), OpenError> {
    let verdicts = judge(surveyed, &identity);
    let whole = replay_all(disk, surveyed, &verdicts, replay).and_then(|()| check_end(disk, replay));
    let Err(reason) = whole else {
        return Ok((plan_of(None, replay.index.base, replay.tail, replay.hard_state), None));
    };

    let Some((segment, at)) = place_of(disk, &reason, replay, surveyed)? else { return Err(reason) };
    let file = surveyed.iter().find(|found| found.id == segment);
    let opening = begun(surveyed, &verdicts)
        .into_iter()
        .find(|(found, verdict)| found.id == segment && *verdict == SegmentVerdict::Use && at >= OPENING_BYTES)
        .and_then(|(found, _)| found.good());
    if opening.is_none() && replay.index.segments.iter().all(|before| before.view.id >= segment) {
        // The damage is at the very start of the log, so there is nothing to salvage.
        return Err(reason);
    }

    // An entry without its predecessor shows that a reset after the damage has discarded all
    // earlier entries. The log would not open without such a record.
    let reset = replay.unanchored.is_some().then_some(replay.tail);
    if let Some(base) = reset {
        replay.index.reset(base);
    }

    let mut plan = plan_of(Some(reason.to_string()), replay.index.base, replay.tail, replay.hard_state);
    let mut highest = 0;
    for found in surveyed.iter().filter(|found| found.id >= segment) {
        let from = if found.id == segment && opening.is_some() { at } else { OPENING_BYTES };
        let seen = seen_in(disk, found, from)?;
        highest = highest.max(seen.highest_index);
        plan.hard_state = higher(plan.hard_state, seen.hard_state);
    }
    for opening in surveyed.iter().filter_map(Surveyed::good) {
        plan.hard_state = higher(plan.hard_state, opening.hard_state);
        highest = highest.max(opening.base.index);
    }

    plan.loses = (highest > replay.tail.index).then_some((replay.tail.index + 1, highest));
    plan.cut = Some((SegmentId(segment), if opening.is_some() { at } else { 0 }));
    // Quarantine every later segment that was written to, even if only by a torn first write.
    let written = surveyed.iter().zip(&verdicts).filter(|(_, verdict)| **verdict != SegmentVerdict::Prepared);
    plan.moved = written.map(|(found, _)| SegmentId(found.id)).filter(|id| id.0 > segment).collect();
    plan.quarantine = Some(quarantine_name(disk)?);

    let footer_len = match replay.index.segments.last().filter(|last| last.view.id == segment) {
        Some(last) => Footer::payload_len(last.runs.len() + 1, last.memberships.len() + 1, last.points.len() + 1),
        None => Footer::payload_len(1, 1, 1),
    };
    let fresh = Opening {
        segment,
        salt: disk.random().map_err(io_at("draw a salt for", segment, 0))?,
        identity,
        capacity: replay.index.segments.last().map_or(0, |before| before.capacity),
        hard_state: plan.hard_state,
        base: replay.tail,
        known_commit: replay.known_commit.min(replay.tail.index),
    };
    let work = Work {
        opening: opening.copied().unwrap_or(fresh),
        kept: if opening.is_some() { at } else { OPENING_BYTES },
        footer_bytes: extent(footer_len),
        known_commit: replay.known_commit.min(replay.tail.index),
        file_exists: file.is_some(),
        reset,
    };
    Ok((plan, Some(work)))
}

fn plan_of(reason: Option<String>, base: LogBase, tail: LogBase, hard_state: HardState) -> SalvagePlan {
    SalvagePlan {
        reason,
        keeps: (tail.index > base.index).then_some((base.index + 1, tail.index)),
        loses: None,
        hard_state,
        cut: None,
        moved: Vec::new(),
        quarantine: None,
        done: false,
    }
}

/// Reports unreadable blocks at the end of the log as damage. Such blocks look like a torn write,
/// but a crash leaves no unreadable blocks.
fn check_end<D: Disk>(disk: &TolerantDisk<D>, replay: &Replay) -> Result<(), OpenError> {
    match &replay.ended {
        Some(ended) if !ended.sealed && disk.refuses(&segment_name(ended.view.id), ended.at) => {
            let next = replay.tail.index + 1;
            Err(OpenError::Damaged(Damage::new(ended.view.id, ended.at..ended.capacity, next..=next, UNREADABLE)))
        }
        _ => Ok(()),
    }
}

/// The segment and byte position at which the log must be truncated so that the error `reason` no
/// longer occurs; `None` if truncation cannot help.
fn place_of<D: Disk>(
    disk: &D,
    reason: &OpenError,
    replay: &mut Replay,
    surveyed: &[Surveyed],
) -> Result<Option<(u64, u64)>, OpenError> {
    Ok(match reason {
        OpenError::Damaged(damage) if damage.what == SHORTER => {
            let found = surveyed.iter().find(|found| found.id == damage.segment.0 && found.is_own());
            let Some((found, opening)) = found.and_then(|found| Some((found, found.good()?))) else {
                return Ok(Some((damage.segment.0, 0)));
            };
            // The file is shorter than its header block says. Replay the remaining bytes, using the
            // file's length as the segment's capacity.
            let short = Opening { capacity: found.len, ..*opening };
            match replay.segment(disk, &short, found.len, None) {
                Ok(()) => replay.ended.as_ref().map(|ended| (found.id, ended.at)),
                Err(OpenError::Damaged(damage)) => Some((found.id, damage.from)),
                Err(error) => return Err(error),
            }
        }
        // The file stands among the spares, as after a copy over another directory. A log that
        // ended there would have those spares as damaged segments.
        OpenError::Damaged(damage) if replay.last_segment > 0 && damage.segment.0 > replay.last_segment + 1 => {
            Some((replay.last_segment + 1, 0))
        }
        OpenError::Damaged(damage) => Some((damage.segment.0, damage.from)),
        OpenError::MissingSegment { segment, .. } => Some((segment.0, 0)),
        // Truncate the log at the entry whose chain hash does not match. The exception is an
        // `unanchored` entry, whose predecessor was in a deleted segment. Replay has continued past
        // that entry, so `replay` does not describe the log as it would be after the truncation.
        OpenError::WrongChain { segment, at, .. } if replay.unanchored.is_none() => Some((segment.0, *at)),
        _ => None,
    })
}

/// The highest hard state and entry index in the part of the log that a salvage removes.
#[derive(Default)]
struct ScanSummary {
    hard_state: HardState,
    highest_index: u64,
}

/// Searches a segment for intact hard states and entry headers, starting at file position `from`.
/// If the header block is lost, hard states left over in a recycled file count too: keeping an old
/// vote is harmless, but losing a vote is unsafe.
fn seen_in<D: Disk>(disk: &D, found: &Surveyed, from: u64) -> Result<ScanSummary, OpenError> {
    let mut seen = ScanSummary::default();
    let file = disk.open(&segment_name(found.id), None).map_err(io_at("open", found.id, 0))?;
    let salt = found.good().filter(|_| found.is_own()).map(|opening| opening.salt);

    let mut window = vec![0; STEP_BYTES + RECORD_HEAD];
    let mut start = from.next_multiple_of(BOUNDARY);
    while start < found.len {
        let read = file.read_at(start, &mut window).map_err(io_at("read", found.id, start))?;
        for step in (0..read.min(STEP_BYTES)).step_by(BOUNDARY as usize) {
            let Some(place) = window[..read].get(step..step + RECORD_HEAD) else { break };
            let Some(PrefixFound::Good(prefix)) = place.first_chunk().map(Prefix::decode) else { continue };
            let ours = prefix.segment == found.id && salt.is_none_or(|salt| salt == prefix.salt);
            if !ours || prefix.position != start + step as u64 {
                continue;
            }

            let payload = &place[PREFIX_BYTES..];
            match prefix.kind {
                RecordKind::HardState if crc32fast::hash(&payload[..SMALL_PAYLOAD]) == prefix.body_crc => {
                    if let Some(hard_state) = decode_hard_state(&payload[..SMALL_PAYLOAD]) {
                        seen.hard_state = higher(seen.hard_state, hard_state);
                    }
                }
                RecordKind::Frame => {
                    if let Ok(header) = decode_header(payload) {
                        seen.highest_index = seen.highest_index.max(header.index);
                    }
                }
                _ => {}
            }
        }
        start += STEP_BYTES as u64;
    }
    Ok(seen)
}

const RECORD_HEAD: usize = PREFIX_BYTES + HEADER_BYTES;

/// The later of two hard states: the one with the higher term, or, if the terms are equal, the one
/// with a vote.
pub(crate) fn higher(one: HardState, other: HardState) -> HardState {
    if (other.term, other.vote.is_some()) > (one.term, one.vote.is_some()) { other } else { one }
}

pub(crate) fn quarantine_name<D: Disk>(disk: &D) -> Result<String, OpenError> {
    let names = disk.list().map_err(io_at("list", 0, 0))?;
    let taken = |number: u64| names.iter().any(|name| name.split('/').next() == Some(&format!("{QUARANTINE}{number}")));
    let number = (1..).find(|number| !taken(*number)).unwrap_or(u64::MAX);
    Ok(format!("{QUARANTINE}{number}"))
}

impl Work {
    pub(crate) fn run<D: Disk>(&self, disk: &D, plan: &SalvagePlan) -> Result<(), OpenError> {
        let Some(quarantine) = &plan.quarantine else { return Ok(()) };
        let id = self.opening.segment;
        let name = segment_name(id);
        disk.create_dir(quarantine).map_err(io_at("make a directory for", id, 0))?;
        disk.sync_dir().map_err(io_at("sync the directory for", id, 0))?;
        if self.file_exists {
            quarantine_segment(disk, quarantine, id).map_err(io_at("keep a copy of", id, 0))?;
        }

        self.replace(disk, &name, plan.hard_state).map_err(io_at("replace", id, self.kept))?;

        // The truncated segment is durable now. If power fails before all later segments are moved,
        // the log refuses to open, and another salvage moves the rest.
        for SegmentId(later) in plan.moved.iter().rev() {
            let from = segment_name(*later);
            disk.rename(&from, &format!("{quarantine}/{from}")).map_err(io_at("move", *later, 0))?;
        }
        disk.sync_subdir(quarantine).map_err(io_at("sync the directory for", id, 0))?;
        disk.sync_dir().map_err(io_at("sync the directory for", id, 0))
    }

    /// Atomically replaces the damaged segment by a file that holds the segment's intact records,
    /// followed by `hard_state`.
    fn replace<D: Disk>(&self, disk: &D, name: &str, hard_state: HardState) -> io::Result<()> {
        disk.remove_unfinished(REPLACEMENT)?;
        let id = self.opening.segment;
        let payload = encode_hard_state(hard_state);
        let prefix = Prefix {
            kind: RecordKind::HardState,
            copy: 0,
            salt: self.opening.salt,
            segment: id,
            position: self.kept,
            // Declare all earlier bytes as synced. That is safe, because the file gets its final
            // name only after a sync.
            watermark: self.kept,
            known_commit: self.known_commit,
            head_crc: (self.kept / BOUNDARY) as u32,
            body_crc: crc32fast::hash(&payload),
            payload_len: payload.len() as u32,
        };
        let (at, mut record) = prefix.both_copies(hard_state);
        if let Some(base) = &self.reset {
            let payload = encode_reset(base);
            let position = at + record.len() as u64;
            let body_crc = crc32fast::hash(&payload);
            record.extend(Prefix { kind: RecordKind::Reset, position, head_crc: 0, body_crc, ..prefix }.encode());
            record.extend(payload);
        }

        // Make the segment longer if necessary, so that the next records and the footer still fit.
        let room = record.len() as u64 + 4 * TWIN_BLOCK + SMALL_RECORD + self.footer_bytes + TRAILER_BYTES;
        let capacity = self.opening.capacity.max((self.kept + room).next_multiple_of(TWIN_BLOCK));

        let file = disk.create(REPLACEMENT, WriteMode::Buffered)?;
        file.allocate(capacity)?;
        file.write_at(0, &Opening { capacity, ..self.opening }.encode())?;
        if self.kept > OPENING_BYTES {
            copy_range(&disk.open(name, None)?, &file, OPENING_BYTES, self.kept)?;
        }
        file.write_at(at, &record)?;
        file.sync_data()?;

        disk.rename(REPLACEMENT, name)?;
        disk.sync_dir()
    }
}

/// Copies a segment's file to the quarantine directory, durably. If `disk` is a [`TolerantDisk`],
/// unreadable blocks are copied as filler bytes.
pub(crate) fn quarantine_segment<D: Disk>(disk: &D, quarantine: &str, id: u64) -> io::Result<()> {
    quarantine_file(disk, quarantine, &segment_name(id))
}

pub(crate) fn quarantine_file<D: Disk>(disk: &D, quarantine: &str, name: &str) -> io::Result<()> {
    let source = disk.open(name, None)?;
    let kept_as = format!("{quarantine}/{name}");
    remove_if_there(disk, &kept_as)?;
    let copy = disk.create(&kept_as, WriteMode::Buffered)?;
    copy_range(&source, &copy, 0, source.len()?)?;
    copy.sync_data()?;
    disk.sync_subdir(quarantine)
}

pub(crate) fn copy_range<F: DiskFile>(source: &F, copy: &F, from: u64, to: u64) -> io::Result<()> {
    let mut buffer = vec![0; STEP_BYTES.min((to - from) as usize)];
    let mut next = from;
    while next < to {
        let len = buffer.len().min((to - next) as usize);
        source.read_exact_at(next, &mut buffer[..len])?;
        copy.write_at(next, &buffer[..len])?;
        next += len as u64;
    }
    Ok(())
}
