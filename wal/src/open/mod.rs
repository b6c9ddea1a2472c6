//! Opens a log: reads the segments, applies the decision tables of [`crate::open::recovery`], and
//! makes the recovered entries durable.
//!
//! Nothing is changed before all segments were read and accepted, so a damaged log stays as it is
//! for inspection and repair.

pub(crate) mod recovery;
pub(crate) mod replay;
pub(crate) mod scan;
pub(crate) mod torn_tail;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::change_identity::{self, JOURNAL, UNFINISHED_JOURNAL};
use crate::error::{Damage, OpenError, SegmentId};
use crate::format::{FORMAT_VERSION, OPENING_BYTES, Opening, OpeningFound, TRAILER_BYTES, segment_name, segment_of};
use crate::journal;
use crate::limits::{InvalidOption, settled_options};
use crate::open::recovery::{FoundSegment, OpeningState, Position, RecordsIn, SegmentVerdict, segment_verdict};
use crate::open::replay::{Ended, Ending, Replay};
use crate::open::scan::Scanner;
use crate::open::torn_tail::CUT_AREA;
use crate::reader::Shared;
use crate::reader::view::Maps;
use crate::repair::at_start::REQUEST;
use crate::repair::{MARKER, REPLACEMENT_PREFIX, UNFINISHED_MARKER, remove_unfinished};
use crate::space::quota::QuotaWatch;
use crate::storage::borrow::{Sealed, replace_by_copy};
use crate::storage::disk::{Disk, DiskFile, LockError, WriteMode, is_full, is_unreadable};
use crate::storage::map::Mirror;
use crate::storage::space_wait::SpaceWait;
use crate::types::{Counters, Identity, Options, Recovered, RecoveryReport, SyncMethod};
use crate::writer::create::{LOST_AND_FOUND, UNFINISHED};
use crate::writer::joint_release;
use crate::writer::log::{Active, Wal};
use crate::writer::pool::{FoundPrepared, Pool};

/// The lock file; it contains the process id of the holder.
pub(crate) const LOCK_NAME: &str = "LOCK";

/// Damage message for a segment file that is shorter than the capacity in its header block.
pub(crate) const SHORTER: &str = "the file is shorter than when it was created";

/// A segment file and its header block, before its records are read.
pub(crate) struct Surveyed {
    pub(crate) id: u64,
    pub(crate) len: u64,
    pub(crate) opening: OpeningFound,
    /// Whether the file holds records that carry the file's segment id. Recovery searches for
    /// records only if the header block is missing, damaged or left over from another segment.
    pub(crate) records: RecordsIn,
    /// The end position of the records found in a file without a valid header block; 0 if none were
    /// found. If a crash tore the first write into the file, recovery erases up to here.
    pub(crate) used_to: u64,
}

impl Surveyed {
    pub(crate) fn good(&self) -> Option<&Opening> {
        match &self.opening {
            OpeningFound::Good(opening) => Some(opening),
            _ => None,
        }
    }

    /// Whether the header block is valid, and has the segment id that is in the file's name.
    pub(crate) fn is_own(&self) -> bool {
        self.good().is_some_and(|opening| opening.segment == self.id)
    }
}

pub(crate) fn io_at(operation: &'static str, segment: u64, at: u64) -> impl FnOnce(io::Error) -> OpenError {
    move |cause| OpenError::Io { operation, segment: SegmentId(segment), at, cause }
}

pub(crate) fn open<D: Disk>(disk: D, options: Options) -> Result<(Wal<D>, Recovered), OpenError> {
    let options = settled_options(&options).map_err(InvalidOption::into_open_error)?;
    list_segments(&disk)?;
    let lock = lock(&disk)?;
    list_segments(&disk)?;
    open_locked(disk, options, lock)
}

pub(crate) fn lock<D: Disk>(disk: &D) -> Result<D::Lock, OpenError> {
    disk.lock(LOCK_NAME).map_err(lock_error)
}

fn lock_error(error: LockError) -> OpenError {
    match error {
        LockError::Held { pid } => OpenError::Locked { pid },
        LockError::Io(cause) => io_at("lock", 0, 0)(cause),
    }
}

/// Fails if a process has locked the data directory. Does not take the lock.
pub(crate) fn check_unlocked<D: Disk>(disk: &D) -> Result<(), OpenError> {
    let holder = disk.lock_holder(LOCK_NAME).map_err(io_at("read the lock of", 0, 0))?;
    holder.map_or(Ok(()), |pid| Err(OpenError::Locked { pid }))
}

/// Opens a log whose directory the caller has locked. Works even while a change of the log's
/// cluster or node identity is unfinished. `options` must come from [`settled_options`].
pub(crate) fn open_locked<D: Disk>(disk: D, options: Options, lock: D::Lock) -> Result<(Wal<D>, Recovered), OpenError> {
    let writer_mark = disk.mark_writer(Sealed).map_err(lock_error)?;
    let ids = list_segments_under_change(&disk)?;
    check_direct(&disk, &segment_name(ids[0]), &options)?;

    let surveyed = survey(&disk, &ids)?;
    let identity = identify(&surveyed, &options)?;
    let verdicts = judge(&surveyed, &identity);
    let mut replay = Replay::new(&disk);
    replay_all(&disk, &surveyed, &verdicts, &mut replay)?;
    let Some(ended) = replay.ended.take() else { return Err(OpenError::Empty) };

    // A journal's state file can prove that a seemingly torn write was synced, and must not be cut.
    if identity.is_journal()
        && let Some(damage) = journal::state::load(&disk, replay.index.base, replay.tail)?.damage
    {
        return Err(OpenError::Damaged(damage));
    }

    let prepared = surveyed.iter().zip(&verdicts).filter(|(_, verdict)| !verdict.is_begun());
    let prepared = prepared.map(|(segment, _)| FoundPrepared {
        id: segment.id,
        len: segment.len,
        recycled: segment.good().is_some_and(|opening| opening.capacity == segment.len),
        unfinished_to: segment.used_to,
    });
    let prepared: Vec<_> = prepared.collect();
    let (wal, recovered) = settle(disk, options, lock, identity, replay, &ended, &prepared)?;
    Ok((Wal { _writer_mark: writer_mark, ..wal }, recovered))
}

/// Selects the segments that were in use, leaving out the preallocated spare files.
pub(crate) fn begun<'a>(surveyed: &'a [Surveyed], verdicts: &[SegmentVerdict]) -> Vec<(&'a Surveyed, SegmentVerdict)> {
    surveyed.iter().zip(verdicts.iter().copied()).filter(|(_, verdict)| verdict.is_begun()).collect()
}

/// Reads all segments into `replay`, up to the first error that keeps the log from opening.
pub(crate) fn replay_all<D: Disk>(
    disk: &D,
    surveyed: &[Surveyed],
    verdicts: &[SegmentVerdict],
    replay: &mut Replay,
) -> Result<(), OpenError> {
    let begun = begun(surveyed, verdicts);
    for (at, (segment, verdict)) in begun.iter().enumerate() {
        let next = begun.get(at + 1).map(|(next, _)| *next);
        let opening = match (verdict, segment.good()) {
            (SegmentVerdict::Use, Some(opening)) => opening,
            _ => return Err(refuse(segment, *verdict, replay, next)),
        };
        // A segment's header block names the last entry of the preceding segment. So use the next
        // file's header only if its segment id is consecutive. If a segment is missing, the next
        // loop iteration reports that.
        let next = next.filter(|next| next.id == segment.id + 1 && next.is_own()).and_then(Surveyed::good);
        replay.segment(disk, opening, segment.len, next)?;
    }

    let Some(ended) = &replay.ended else { return Err(OpenError::Empty) };
    check_successor(ended, replay, surveyed)?;
    replay.check_anchored()
}

/// Refuses direct I/O if the file system does not support it, before anything is changed.
fn check_direct<D: Disk>(disk: &D, name: &str, options: &Options) -> Result<(), OpenError> {
    match options.sync {
        SyncMethod::Direct if !knows_direct(disk, name).map_err(io_at("open", 0, 0))? => {
            Err(OpenError::Config { setting: "sync", why: NO_DIRECT })
        }
        _ => Ok(()),
    }
}

/// Whether this file supports direct I/O.
pub(crate) fn knows_direct<D: Disk>(disk: &D, name: &str) -> io::Result<bool> {
    match disk.open_for_direct_reads(name) {
        Ok(_) => Ok(true),
        Err(cause) if cause.kind() == io::ErrorKind::Unsupported => Ok(false),
        Err(cause) => Err(cause),
    }
}

/// The error message for `sync = direct` on a file system without `O_DIRECT`.
pub(crate) const NO_DIRECT: &str = "direct needs a file system that supports direct I/O (O_DIRECT) in blocks of \
    4 KiB, and this one does not; use fdatasync";

/// The ids of all segment files, ascending. Fails during a change of the log's identity.
pub(crate) fn list_segments<D: Disk>(disk: &D) -> Result<Vec<u64>, OpenError> {
    if change_identity::pending(disk)?.is_some() {
        return Err(OpenError::ChangingIdentity);
    }
    list_segments_under_change(disk)
}

/// The ids of all segment files, ascending, even during a change of the log's identity.
pub(crate) fn list_segments_under_change<D: Disk>(disk: &D) -> Result<Vec<u64>, OpenError> {
    let names = match disk.list() {
        Ok(names) => names,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Err(OpenError::Missing),
        Err(cause) => return Err(io_at("list", 0, 0)(cause)),
    };

    let first_kept = joint_release::first_kept(&names).unwrap_or(0);
    let mut ids: Vec<u64> = names.iter().filter_map(|name| segment_of(name)).filter(|id| *id >= first_kept).collect();
    ids.sort_unstable();
    if ids.is_empty() {
        let ours = |name: &String| {
            [LOCK_NAME, CUT_AREA, UNFINISHED, MARKER, UNFINISHED_MARKER, REQUEST, JOURNAL, UNFINISHED_JOURNAL]
                .contains(&name.as_str())
                || name.starts_with(REPLACEMENT_PREFIX)
                || name == LOST_AND_FOUND
        };
        return Err(match names.into_iter().find(|name| !ours(name)) {
            Some(found) => OpenError::NotALog { found },
            None => OpenError::Empty,
        });
    }
    Ok(ids)
}

/// Reads the header block of each segment file.
pub(crate) fn survey<D: Disk>(disk: &D, ids: &[u64]) -> Result<Vec<Surveyed>, OpenError> {
    let mut surveyed = Vec::with_capacity(ids.len());
    for id in ids {
        let file = disk.open(&segment_name(*id), None).map_err(io_at("open", *id, 0))?;
        let len = file.len().map_err(io_at("open", *id, 0))?;
        let mut block = vec![0; OPENING_BYTES.min(len) as usize];
        file.read_exact_at(0, &mut block).map_err(io_at("read", *id, 0))?;
        let opening = Opening::decode(&block);

        let lost = match &opening {
            OpeningFound::Zero | OpeningFound::Bad => true,
            OpeningFound::Good(opening) => opening.segment != *id,
            OpeningFound::Newer(_) => false,
        };
        let (records, used_to) = match lost {
            true => Scanner::new(&file, *id, None, len).records().map_err(io_at("read", *id, OPENING_BYTES))?,
            false => (RecordsIn::None, 0),
        };
        surveyed.push(Surveyed { id: *id, len, opening, records, used_to });
    }
    Ok(surveyed)
}

/// Returns the log's cluster and node identity. Fails unless all segment headers have the same
/// identity, and that identity matches `options`.
pub(crate) fn identify(surveyed: &[Surveyed], options: &Options) -> Result<Identity, OpenError> {
    for segment in surveyed {
        if let OpeningFound::Newer(seen) = segment.opening {
            return Err(OpenError::NewerVersion { segment: SegmentId(segment.id), seen, known: FORMAT_VERSION });
        }
    }

    let Some(first) = surveyed.iter().find_map(Surveyed::good) else {
        let to = surveyed[0].len.min(OPENING_BYTES);
        return Err(OpenError::Damaged(Damage::new(surveyed[0].id, 0..to, 1..=1, "no segment has a valid opening")));
    };

    let found = first.identity;
    let cluster = options.expect_cluster.unwrap_or(found.cluster);
    let node = options.expect_node.unwrap_or(found.node);
    let foreign = |segment: u64, found: Identity| OpenError::WrongCluster {
        segment: SegmentId(segment),
        found_cluster: found.cluster,
        found_node: found.node,
        cluster,
        node,
    };
    for opening in surveyed.iter().filter_map(Surveyed::good) {
        let other = opening.identity;
        if (other.cluster, other.node) != (cluster, node) || other.incarnation != found.incarnation {
            return Err(foreign(opening.segment, other));
        }
    }
    Ok(found)
}

/// Classifies each segment file as in use, spare, damaged or foreign.
pub(crate) fn judge(surveyed: &[Surveyed], identity: &Identity) -> Vec<SegmentVerdict> {
    let last_begun = surveyed.iter().rposition(Surveyed::is_own);
    let lowest = surveyed.iter().find(|segment| segment.is_own()).map_or(0, |segment| segment.id);
    let judge_one = |at: usize, segment: &Surveyed| {
        let opening = match &segment.opening {
            OpeningFound::Zero => OpeningState::Absent,
            OpeningFound::Bad => OpeningState::Broken,
            OpeningFound::Newer(_) => OpeningState::Newer,
            OpeningFound::Good(opening) if opening.identity != *identity => OpeningState::Foreign,
            // A recycled file still has the header block of a trimmed segment, whose id is below
            // all ids in use. Any other wrong id means that the file was renamed or copied.
            OpeningFound::Good(opening) if opening.segment != segment.id && opening.segment < lowest => {
                OpeningState::Recycled
            }
            OpeningFound::Good(opening) if opening.segment != segment.id => OpeningState::Misplaced,
            OpeningFound::Good(_) => OpeningState::Ours,
        };

        let in_line = at == 0 || surveyed[at - 1].id + 1 == segment.id;
        // The log's first segment was certainly in use, and so was any segment that precedes one in
        // use. Their header blocks were once durable, so an invalid one is damage.
        let begun_later = at == 0 || last_begun.is_some_and(|last| last > at);
        let position = if in_line { Position::InLine } else { Position::AfterGap };
        segment_verdict(FoundSegment { opening, position, begun_later, records: segment.records })
    };
    surveyed.iter().enumerate().map(|(at, segment)| judge_one(at, segment)).collect()
}

/// Detects lost segments at the end of the log, where no gap in the ids reveals them.
///
/// A segment is sealed only after the next segment's file was created. So if the file after a
/// sealed segment is missing or truncated, it may have held entries. There is one exception: if the
/// footer lacks [`crate::format::Footer::successor_ready`], as in an old format version, a short
/// file after it was never used.
///
/// A segment is first written only after its predecessor was sealed and synced. So a torn first
/// write in a file that does not directly follow a sealed segment means that durable entries are
/// lost.
pub(crate) fn check_successor(ended: &Ended, replay: &Replay, surveyed: &[Surveyed]) -> Result<(), OpenError> {
    let id = SegmentId(ended.view.id + 1);
    let first_index = replay.tail.index + 1;
    let unfinished = |found: &&Surveyed| found.id > ended.view.id && found.records != RecordsIn::None;
    if let Some(found) = surveyed.iter().find(unfinished)
        && !(ended.sealed && found.id == id.0)
    {
        let (segment, from, to) =
            if ended.sealed { (id, 0, OPENING_BYTES) } else { (SegmentId(ended.view.id), ended.at, ended.capacity) };
        let what = "records of a later segment were written, and this one was not closed";
        return Err(OpenError::Damaged(Damage { segment, from, to, first_index, last_index: first_index, what }));
    }

    if !ended.sealed {
        return Ok(());
    }
    match surveyed.iter().find(|segment| segment.id == id.0) {
        None => Err(OpenError::MissingSegment { segment: id, first_index }),
        Some(found) if found.len < OPENING_BYTES && ended.successor_ready => {
            Err(OpenError::Damaged(Damage::new(id.0, found.len..OPENING_BYTES, first_index..=first_index, SHORTER)))
        }
        Some(_) => Ok(()),
    }
}

/// Builds the error for a segment that is missing, misplaced or has a damaged header block.
pub(crate) fn refuse(
    segment: &Surveyed,
    verdict: SegmentVerdict,
    replay: &Replay,
    next: Option<&Surveyed>,
) -> OpenError {
    let first_index = replay.tail.index + 1;
    if verdict == SegmentVerdict::Missing {
        return OpenError::MissingSegment { segment: SegmentId(replay.last_segment + 1), first_index };
    }
    let last_index = next.and_then(Surveyed::good).map_or(first_index, |next| next.base.index);
    let what = match segment.good() {
        Some(_) => "the file of another segment stands here",
        None => "the opening block is damaged",
    };
    OpenError::Damaged(Damage::new(segment.id, 0..OPENING_BYTES, first_index..=last_index, what))
}

/// Second phase of opening: truncates a torn write, makes the recovered entries durable, and
/// constructs the writer.
fn settle<D: Disk>(
    disk: D,
    options: Options,
    lock: D::Lock,
    identity: Identity,
    mut replay: Replay,
    ended: &Ended,
    prepared: &[FoundPrepared],
) -> Result<(Wal<D>, Recovered), OpenError> {
    let readers_lock = Arc::new(disk.lock_for_readers(Sealed).map_err(io_at("lock", 0, 0))?);
    replay.maps.allow_borrowing(&readers_lock);
    if readers_lock.has_earlier_readers {
        copy_torn_segments(&disk, ended, prepared)?;
    }
    let prepared = if identity.is_journal() { make_room_for_torn_write(&disk, ended, prepared)? } else { prepared };

    let mode = options.sync.mode_of_others();
    let id = ended.view.id;
    let file = disk.open(&segment_name(id), Some(mode)).map_err(io_at("open", id, 0))?;
    let counters = Arc::new(Counters::default());

    let mut unallocated_bytes =
        if ended.sealed { 0 } else { file.allocate_holes().map_err(io_at("allocate", id, 0))? };
    rewrite_tail(&disk, &file, ended, &mut replay.report)?;
    unallocated_bytes += reserve_for_torn_writes(&disk, id)?;
    if options.sync != SyncMethod::UnsafeNone {
        file.sync_data().map_err(io_at("sync", id, 0))?;
        disk.sync_dir().map_err(io_at("sync the directory for", id, 0))?;
        Counters::add(&counters.syncs, 1);
    }

    joint_release::finish(&disk).map_err(io_at("remove released segments from", 0, 0))?;

    let mut pool = Pool::new(disk.clone(), mode, &options, id + 1);
    take_prepared(&disk, &mut pool, id, prepared, mode, &mut replay.report, &counters)?;
    unallocated_bytes += pool.unallocated_bytes();
    remove_unfinished(&disk).map_err(io_at("remove an unfinished replacement from", 0, 0))?;
    let (file, mirror) = reopen(&disk, file, ended, &options, &replay.maps)?;

    let Replay { index, tail, hard_state, known_commit, report, maps, .. } = replay;
    Counters::add(&counters.segments, index.segments.len() as u64);
    Counters::add(&counters.bytes_on_disk, index.segments.iter().map(|segment| segment.capacity).sum());
    let recovered = Recovered {
        identity,
        hard_state,
        base: index.base,
        first_index: index.base.index + 1,
        last_index: tail.index,
        last_term: tail.term,
        last_chain: tail.chain,
        next_offset: tail.next_offset,
        last_timestamp_ms: tail.timestamp_ms,
        known_commit: known_commit.min(tail.index),
        term_runs: index.term_runs(),
        memberships: index.segments.iter().flat_map(|segment| segment.memberships.iter().copied()).collect(),
        report,
    };
    debug_assert_eq!(index.check(), Ok(()));

    let active = Active {
        view: Arc::clone(&ended.view),
        file,
        capacity: ended.capacity,
        written: ended.at,
        synced: ended.at,
        proven: ended.proven,
        sealed: ended.sealed,
        // A recycled file was completely written in its earlier use. Any other file is known to be
        // written only up to the end of the log.
        filled: if ended.recycled { ended.capacity } else { ended.at },
        recycled: ended.recycled,
        mirror,
    };

    let shared = Arc::new(Shared::new(index, options.held_limit_bytes, maps));
    let wal = Wal {
        disk,
        options,
        identity,
        shared,
        active,
        pool,
        tail,
        hard_state,
        noted_commit: recovered.known_commit,
        durable_index: tail.index,
        counters,
        closed: None,
        staging: Vec::new(),
        retired: None,
        release_to: 0,
        deletion: None,
        space_wait: SpaceWait::default(),
        quota: QuotaWatch::default(),
        repairing: std::sync::Weak::new(),
        recovery: recovered.report.clone(),
        unallocated_bytes,
        last_inherited: id,
        readers_lock,
        _writer_mark: None,
        _lock: lock,
    };
    Ok((wal, recovered))
}

/// Preallocates the file in which recovery saves torn writes, and returns the number of its bytes
/// that lack blocks. Best effort: the log must open even if the disk is full or the file is
/// unreadable.
fn reserve_for_torn_writes<D: Disk>(disk: &D, active: u64) -> Result<u64, OpenError> {
    match torn_tail::reserve(disk) {
        Err(cause) if is_full(&cause) || is_unreadable(&cause) => Ok(0),
        reserved => reserved.map_err(io_at("allocate space for cut bytes of", active, 0)),
    }
}

/// Replaces the files that have a torn write by copies. Recovery erases such a write, and readers
/// of an earlier opening may have borrowed its intact entries.
fn copy_torn_segments<D: Disk>(disk: &D, ended: &Ended, prepared: &[FoundPrepared]) -> Result<(), OpenError> {
    let active = (ended.ending != Ending::Clean).then_some(ended.view.id);
    let spares = prepared.iter().filter(|spare| spare.unfinished_to > 0).map(|spare| spare.id);
    for id in active.into_iter().chain(spares) {
        replace_by_copy(disk, id).map_err(io_at("copy, for the readers that the program still has,", id, 0))?;
    }
    Ok(())
}

/// Saves a journal's torn write, if necessary in the space of spare segments, and returns the
/// remaining spares. A journal that does not open cannot be trimmed to make room.
fn make_room_for_torn_write<'a, D: Disk>(
    disk: &D,
    ended: &Ended,
    prepared: &'a [FoundPrepared],
) -> Result<&'a [FoundPrepared], OpenError> {
    let last_torn = prepared.iter().rposition(|spare| spare.unfinished_to > 0);
    let (id, torn) = match (&ended.ending, last_torn) {
        (Ending::Torn { used_to }, _) => (ended.view.id, ended.at..*used_to),
        (_, Some(at)) => (prepared[at].id, 0..prepared[at].unfinished_to),
        (_, None) => return Ok(prepared),
    };

    // Keep the files with torn bytes, and the successor that a sealed segment's footer vouches for.
    let needed = last_torn.map_or(usize::from(ended.sealed), |at| at + 1);
    let deleted = torn_tail::save_in_place_of_spares(disk, id, torn, prepared.get(needed..).unwrap_or_default())?;
    Ok(&prepared[..prepared.len() - deleted])
}

/// Repairs the end of the log's last segment, `file`. Erases torn writes. Restores a hard state's
/// damaged copy from its intact copy. Rewrites all bytes that may not be synced. The caller must
/// sync the file.
fn rewrite_tail<D: Disk>(
    disk: &D,
    file: &D::File,
    ended: &Ended,
    report: &mut RecoveryReport,
) -> Result<(), OpenError> {
    let id = ended.view.id;
    let mut wiped_to = ended.at;
    if let Ending::Torn { used_to } = ended.ending {
        torn_tail::save(disk, file, id, ended.at, used_to, report)?;
        wipe(file, id, ended.at, used_to)?;
        wiped_to = used_to;
    }
    if !ended.sealed {
        repeat_earlier_wipes(disk, file, id, wiped_to..ended.capacity)?;
    }
    for (at, bytes) in &ended.repairs {
        file.write_at(*at, bytes).map_err(io_at("write", id, *at))?;
    }

    // After a failed sync the page cache may hold bytes that are marked as clean but never reached
    // the disk. Rewrite the bytes so that the next sync covers them.
    report.rewritten_bytes = rewrite(disk, file, id, ended.proven, ended.at)?;
    if ended.sealed {
        report.rewritten_bytes += rewrite(disk, file, id, ended.capacity - TRAILER_BYTES, ended.capacity)?;
    }
    Ok(())
}

/// Gives the readers of the active segment a memory map. With direct I/O, loads the segment into
/// memory instead, and reopens its file with `O_DIRECT`.
fn reopen<D: Disk>(
    disk: &D,
    file: D::File,
    ended: &Ended,
    options: &Options,
    maps: &Maps,
) -> Result<(D::File, Option<Mirror>), OpenError> {
    let id = ended.view.id;
    if ended.sealed {
        return Ok((file, None));
    }
    if options.sync != SyncMethod::Direct {
        ended.view.set_map(maps.map(&file, ended.capacity, &[]).map_err(io_at("map", id, 0))?);
        return Ok((file, None));
    }

    let mut mirror = Mirror::new(ended.capacity).map_err(io_at("take memory for", id, 0))?;
    let mut buffer = vec![0; STEP_BYTES.min(ended.at as usize)];
    let mut next = 0;
    while next < ended.at {
        let len = buffer.len().min((ended.at - next) as usize);
        file.read_exact_at(next, &mut buffer[..len]).map_err(io_at("read", id, next))?;
        mirror.put(next, std::iter::once(&buffer[..len]));
        next += len as u64;
    }

    ended.view.set_map(mirror.view());
    let file = disk.open(&segment_name(id), Some(WriteMode::Direct)).map_err(io_at("open", id, 0))?;
    Ok((file, Some(mirror)))
}

/// Overwrites a torn write with zeros. Otherwise a later recovery could find leftover records of
/// the torn write after the newly appended records.
fn wipe<F: DiskFile>(file: &F, id: u64, at: u64, used_to: u64) -> Result<(), OpenError> {
    let zeroes = vec![0; STEP_BYTES.min((used_to - at) as usize)];
    let mut next = at;
    while next < used_to {
        let len = zeroes.len().min((used_to - next) as usize);
        file.write_at(next, &zeroes[..len]).map_err(io_at("write", id, next))?;
        next += len as u64;
    }
    Ok(())
}

/// Erases earlier torn writes again, as far as they lie in the `unused` part of a segment. If the
/// sync of their erasure has failed, the page cache shows zeros but the device has the records.
fn repeat_earlier_wipes<D: Disk>(disk: &D, file: &D::File, id: u64, unused: Range<u64>) -> Result<(), OpenError> {
    // The log must open even if the copies are unreadable or the disk is full.
    let end = match torn_tail::saved_to(disk, id) {
        Err(cause) if is_unreadable(&cause) => return Ok(()),
        end => end.map_err(io_at("read the cut bytes of", id, 0))?.min(unused.end),
    };
    if end <= unused.start {
        return Ok(());
    }

    match wipe(file, id, unused.start, end) {
        Err(OpenError::Io { cause, .. }) if is_full(&cause) => Ok(()),
        wiped => wiped,
    }
}

/// Makes the entries at the end of a log durable without opening it.
pub(crate) fn sync_tail<D: Disk>(disk: &D, ended: &Ended) -> Result<(), OpenError> {
    let id = ended.view.id;
    let file = disk.open(&segment_name(id), Some(WriteMode::Buffered)).map_err(io_at("open", id, 0))?;
    rewrite(disk, &file, id, ended.proven, ended.at)?;
    file.sync_data().map_err(io_at("sync", id, 0))
}

fn rewrite<D: Disk>(disk: &D, file: &D::File, id: u64, from: u64, to: u64) -> Result<u64, OpenError> {
    let mut buffer = vec![0; STEP_BYTES.min(to.saturating_sub(from) as usize)];
    let mut next = from;
    while next < to {
        let len = buffer.len().min((to - next) as usize);
        file.read_exact_at(next, &mut buffer[..len]).map_err(io_at("read", id, next))?;
        match file.write_at(next, &buffer[..len]) {
            // Without space for the rewrite, it is enough to know that no earlier sync has failed.
            Err(cause)
                if is_full(&cause) && disk.is_on_device(&segment_name(id), next..to, Sealed).unwrap_or(false) =>
            {
                return Ok(next - from);
            }
            written => written.map_err(io_at("write", id, next))?,
        }
        next += len as u64;
    }
    Ok(to.saturating_sub(from))
}

/// Chunk size for reading, rewriting and zeroing ranges of a segment.
const STEP_BYTES: usize = 1 << 20;

/// Adds the spare segment files found in the directory to the pool. Removes spare files whose ids
/// are not consecutive, because using them would leave a gap in the segment ids. Also removes
/// the surplus that a log with segments of another size has left.
fn take_prepared<D: Disk>(
    disk: &D,
    pool: &mut Pool<D>,
    active: u64,
    prepared: &[FoundPrepared],
    mode: WriteMode,
    report: &mut RecoveryReport,
    counters: &Counters,
) -> Result<(), OpenError> {
    let mut next = Some(active + 1);
    let mut removed = false;
    for found in prepared {
        let id = found.id;
        if next == Some(id) && !pool.is_surplus_of_other_size(found) {
            let file = disk.open(&segment_name(id), Some(mode)).map_err(io_at("open", id, 0))?;
            if found.unfinished_to > 0 {
                // This file has a torn first write, which was never acknowledged. Save a copy of
                // the written bytes and then erase them, as for any torn write.
                torn_tail::save(disk, &file, id, 0, found.unfinished_to, report)?;
                wipe(&file, id, 0, found.unfinished_to)?;
                file.sync_data().map_err(io_at("sync", id, 0))?;
            }

            let taken = pool.take_over(found, file, counters);
            let taken = taken.map_err(|failure| io_at(failure.operation, id, failure.at)(failure.cause))?;
            next = taken.then_some(id + 1);
        } else {
            disk.remove(&segment_name(id)).map_err(io_at("remove", id, 0))?;
            removed = true;
        }
    }

    if removed { disk.sync_dir().map_err(io_at("sync the directory for", active, 0)) } else { Ok(()) }
}
