//! Maintains a node's archive files: fetches missing files, repairs damaged files and deletes
//! replaced files. On the leader it also writes new files. The archiver blocks on the disk and on
//! other nodes, so the daemon runs it on its own thread.

mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use graven_raft::Index;
use graven_snapshot::body::Pace;
use graven_wal::{Disk, DiskFile, ReadError, WriteMode};

pub use self::placement::Placement;
use self::placement::Unfetched;
use super::file::{UNFINISHED, assemble, store_as};
use super::live::LiveRecords;
use super::lost::stream_in;
use super::packer::{Paced, Packer};
use super::plan::{Built, Planner};
use super::reader::{RecordReadError, RecordReader};
use super::remote::{ObjectFault, has_intact_index};
use super::steps::{Steps, log_bytes_max};
use crate::features::archive::holders::{ArchiveReport, ArchiveTask, PlanInput};
use crate::features::archive::table::{Archive, ArchiveFile, FILE_BYTES_MAX, FileClass, FileId, PackedStep, Step};
use crate::features::archive::timing::{Demand, Timing};
use crate::features::streams::trim::PlannedTrims;
use crate::offsets::LogOffset;

/// Placeholder files that are deleted to make room on a full disk, each as large as one archive
/// file. There are three, because the log is deleted only up to a checkpoint. Three archive files
/// may have to be written before a checkpoint is reached and the first segment is freed.
pub const RESERVE: [&str; 3] = ["archive.reserve-1", "archive.reserve-2", "archive.reserve-3"];
/// The reserve files are created when the log has this many segments, and deleted when the log
/// shrinks to half as many. They are also kept while the archive is at least as large as one
/// reserve file, because rewriting an archive file needs free space too.
const RESERVE_SEGMENTS: u64 = 8;
/// Maximum number of archive files that the archiver fetches from other nodes in one round.
const FETCHES_MAX: usize = 4;
/// Maximum number of archive files checked in one search for reclaimable space, such as the records
/// of trimmed or dropped streams.
const SAMPLED_MAX: usize = 8;
const SAMPLED_PRESSED_MAX: usize = 256;

/// The archiver's access to other nodes, and its disk rate limiter. If the rate limiter grants 0
/// bytes, the disk access is cancelled.
pub trait Peers: Pace {
    /// Fetches a byte range of an archive file from any node whose copy of the range has the
    /// checksum `crc`.
    fn fetch(&mut self, file: FileId, range: Range<u64>, crc: u32) -> Option<Vec<u8>>;
}

/// The result of [`Archiver::round`].
#[derive(Debug, Default)]
pub struct Round {
    /// The report to pass to [`Replica::archive_kept`](crate::Replica::archive_kept).
    pub report: ArchiveReport,
    /// Number of listed archive files that are missing or damaged on this node.
    pub missing: usize,
    /// Number of files that were fetched or repaired.
    pub fetched: usize,
    /// Number of files that were evicted, leaving only their indexes, or fetched back from the
    /// bucket.
    pub placed: usize,
    /// Files that this node had stored and has now found damaged or missing.
    pub damaged: Vec<FileId>,
    /// Index of a damaged log entry that prevented archiving.
    pub damaged_entry: Option<Index>,
    /// The most recent error, to be logged.
    pub problem: Option<String>,
    /// Serial number of the newest archive file that this node reads from.
    pub step_in_use: u64,
    /// Whether a compaction pass is in progress and needs another round.
    pub is_busy: bool,
    /// Whether the log is too large for the free disk space of some node. The next round should
    /// then neither wait nor yield to appends.
    pub has_disk_pressure: bool,
    /// The last `graven archive now` request that this node has completed as leader.
    pub served: Option<Demand>,
    /// Commands that update the streams' sizes after compaction. The caller must submit them.
    pub trims: PlannedTrims,
}

/// The state of a node's archive files.
#[derive(Debug)]
pub struct Archiver<D> {
    disk: D,
    records: RecordReader,
    segment_bytes: u64,
    /// The files on the disk; `None` before the first round.
    stored: Option<BTreeSet<FileId>>,
    /// The files on the disk that are damaged, or not known to be durable.
    unsound: BTreeSet<FileId>,
    /// The index files on the disk, and whether each is intact and durable.
    indexes: BTreeMap<FileId, bool>,
    /// The settings for evicting files to the bucket; `None` without a bucket.
    placement: Option<Placement>,
    /// The last file that could not be evicted, or fetched back from the bucket.
    unplaced: Option<FileId>,
    /// The files of [`RESERVE`] that exist.
    reserve: Vec<&'static str>,
    /// Number of reserve files that were deleted to make room and are not recreated yet.
    spent: usize,
    has_permanent_reserve: bool,
    /// The log offset up to which this node has the archive, so that it no longer needs the log
    /// before that offset.
    front: LogOffset,
    rounds: usize,
    sampling: Sampling,
    steps: Steps,
}

/// The progress of the search for dead (trimmed or dropped) records, which samples a few archive
/// files at a time.
#[derive(Debug, Default)]
struct Sampling {
    /// Position in the file list of the next file to sample.
    next_file: usize,
    /// The inputs of the last search for dead records.
    state: SampledState,
    /// The number of files sampled since `state` last changed.
    sampled: usize,
}

/// The inputs of a search for dead (trimmed or dropped) records. The search checks each archive
/// file once, and starts again only when these inputs change.
#[derive(Debug, Default, PartialEq, Eq)]
struct SampledState {
    as_of: Index,
    until: LogOffset,
    has_disk_pressure: bool,
}

impl Sampling {
    /// Plans a change to the archive files that frees the space of trimmed or dropped records;
    /// `None` if too little would be freed.
    fn next<D: Disk>(
        &mut self,
        packer: &Packer<'_, D>,
        steps: &mut Steps,
        input: &PlanInput,
        pace: &mut dyn Pace,
    ) -> Result<Option<Built>, RecordReadError> {
        let planner = packer.planner;
        let files = &planner.list.files;
        let until = input.until.min(input.keeps_from);
        let state = SampledState { as_of: input.as_of, until, has_disk_pressure: planner.has_disk_pressure };

        // Taking `state` and `sampled` resets them. So if this function returns early, the next
        // call starts checking the files afresh.
        let last = std::mem::take(&mut self.state);
        let sampled = std::mem::take(&mut self.sampled);
        let sampled = if last == state { sampled } else { 0 };
        let at_once = if planner.has_disk_pressure { SAMPLED_PRESSED_MAX } else { SAMPLED_MAX };

        if sampled < files.len().max(1) {
            for _ in 0..files.len().min(at_once) {
                self.next_file = (self.next_file + 1) % files.len();
                match steps.rewrite_dead(packer, &files[self.next_file], &mut Paced::new(pace)) {
                    // A bucket error skips the file: archiving must not wait for the bucket.
                    Ok(None) | Err(RecordReadError::Bucket(_)) => {}
                    result => return result,
                }
            }

            if let Some(target) = planner.dead_prefix(until)?
                && let Some(built) = packer.advance(target, &mut Paced::new(pace))?
            {
                return Ok(Some(built));
            }
        }

        self.state = state;
        self.sampled = sampled.saturating_add(at_once);
        Ok(None)
    }
}

impl<D: Disk> Archiver<D> {
    /// Creates an archiver for the archive files on `disk`. `records` is the reader that uses those
    /// files.
    pub fn new(disk: D, records: RecordReader, segment_bytes: u64) -> Archiver<D> {
        Archiver {
            disk,
            records,
            segment_bytes,
            stored: None,
            unsound: BTreeSet::new(),
            indexes: BTreeMap::new(),
            placement: None,
            unplaced: None,
            reserve: Vec::new(),
            spent: 0,
            has_permanent_reserve: false,
            front: LogOffset::ZERO,
            rounds: 0,
            sampling: Sampling::default(),
            steps: Steps::default(),
        }
    }

    /// Makes the archiver maintain its reserve files at all times, even while the log is short.
    /// Reserve files are deleted to make room on a full disk.
    pub fn reserve_permanently(&mut self) {
        self.has_permanent_reserve = true;
    }

    /// Runs one round: a bounded amount of the work that `task` requires.
    pub fn round(&mut self, task: &ArchiveTask, peers: &mut impl Peers) -> Round {
        let mut round = Round::default();
        if let Err(cause) = self.try_round(task, peers, &mut round) {
            round.problem = Some(format!("cannot change the files of the archive: {cause}"));
        }
        round
    }

    /// Whether a pass of compaction is under way.
    pub fn is_compacting(&self) -> bool {
        self.steps.is_compacting()
    }

    /// Whether the log exceeds its size limit by half. Archiving should then stop yielding to
    /// appends, because it might never catch up.
    pub fn is_behind(&self, timing: Timing) -> bool {
        let Timing { after_ms, log_bytes, .. } = self.fit(timing);
        after_ms.is_some() && self.records.log().stats().bytes > log_bytes.saturating_add(log_bytes / 2)
    }

    /// Verifies the file at position `at` of the file list. A damaged file is repaired in the next
    /// round. Returns the file's size, or `None` if `at` is past the end of the list.
    pub fn scrub(&mut self, at: usize) -> Option<u64> {
        let list = self.records.list();
        let file = list.files.get(at)?;
        if !self.is_stored(file.id) && self.indexes.contains_key(&file.id) {
            if !has_intact_index(&self.disk, file.id) {
                self.records.note_damage(file.id);
            }
            return Some(file.bytes - file.index().start);
        }
        if self.has(file) && assemble(&self.disk, file, |_, _| None).is_err() {
            self.records.note_damage(file.id);
        }
        Some(file.bytes)
    }

    /// Looks for stored files that somebody has deleted. They are fetched in the next round.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn find_deleted(&mut self) -> io::Result<()> {
        let names = BTreeSet::from_iter(self.disk.list()?);
        let whole = self.stored.iter().flatten().filter(|id| !names.contains(&id.name()));
        let indexes = self.indexes.keys().filter(|id| !self.is_stored(**id) && !names.contains(&id.index_name()));
        for id in whole.chain(indexes) {
            self.records.note_damage(*id);
        }

        self.reserve.retain(|name| names.contains(*name));
        Ok(())
    }

    fn try_round(&mut self, task: &ArchiveTask, peers: &mut impl Peers, round: &mut Round) -> io::Result<()> {
        self.rounds += 1;
        if !task.leads {
            self.steps = Steps::default();
        }
        self.maybe_list()?;
        self.note_damage(round);

        let list = task.archive.list();
        let offered = task.archive.offered();
        let offered_files = || offered.into_iter().flat_map(Step::files);
        let wanted = || list.files.iter().chain(offered_files());
        let cold = self.cold_files(list);
        let missing = wanted().filter(|file| !self.has(file)).collect();
        let lacks_room = self.fetch(missing, &task.archive, &cold, peers, round);

        round.missing = list.files.iter().filter(|file| !self.has(file)).count();
        if list.serial > 0 {
            round.report.held.push(list.fingerprint().wrapping_add(round.missing as u64));
        }
        let lacks_offered = offered_files().any(|file| !self.has(file));
        if round.missing == 0 && !lacks_offered {
            round.report.held.extend(task.archive.offered_fingerprint());
        }

        // Readers keep using the old file list until this node has all files of the new list. They
        // switch earlier if the old list no longer reaches the start of the log, if one of its
        // files is missing or damaged, or if the disk has no room for a new file.
        let old = self.records.list();
        let log_begins = LogOffset(self.records.log().base().next_offset);
        let old_suffices = old.front() >= log_begins && old.files.iter().all(|file| self.has(file));
        if round.missing == 0 || lacks_room || !old_suffices {
            self.records.set_list(list);
        }

        // On a full disk, delete replaced files before fetching new ones. That is safe, because a
        // majority has the listed files.
        if (round.missing == 0 && (!task.is_backed_up || task.is_full)) || lacks_room {
            self.front = self.front.max(list.front());
            let wanted: BTreeSet<FileId> = wanted().map(|file| file.id).collect();
            // Keep files with a higher serial number than the file list's: a log entry that has not
            // arrived yet may list them.
            self.remove(&task.archive, |id| id.serial <= list.serial && !wanted.contains(id))?;
            self.refill_reserve()?;
        }

        self.place(task, &cold, peers, round);
        round.report.front = self.front;
        round.report.local_bytes = wanted().filter(|file| self.is_stored(file.id)).map(|file| file.bytes).sum();
        round.step_in_use = self.records.list().files.iter().map(|file| file.id.serial).max().unwrap_or(0);

        match &task.plan_input {
            // An earlier leader announced a change to the list of archive files, but no node can
            // supply the new file. Cancel the change.
            Some(_) if lacks_offered && round.fetched == 0 => {
                round.report.step = Some(Step { serial: list.serial + 1, ..Step::default() });
            }
            Some(input) if offered.is_none() && round.missing == 0 => self.maybe_step(task, input, peers, round)?,
            Some(input) if round.missing > 0 && round.fetched == 0 => self.maybe_forget(task, input, round),
            _ => {}
        }
        self.keep_reserve(task)
    }

    /// Marks files as damaged if readers have failed to read them.
    fn note_damage(&mut self, round: &mut Round) {
        for id in self.records.take_damaged() {
            if self.is_stored(id) {
                if self.unsound.insert(id) {
                    round.damaged.push(id);
                }
            } else if self.indexes.get(&id) == Some(&true) && !has_intact_index(&self.disk, id) {
                // Only the file's index is on this disk, and its data is in the bucket. The read
                // may have failed because of the bucket, so blame the index only if its checksum is
                // wrong.
                self.indexes.insert(id, false);
                round.damaged.push(id);
            }
        }
    }

    /// Plans to remove a lost file from the list of archive files. This happens only if no node can
    /// supply the file, and none of its records is still needed.
    fn maybe_forget(&self, task: &ArchiveTask, input: &PlanInput, round: &mut Round) {
        let list = task.archive.list();
        let mut needed = None;
        for file in list.files.iter().filter(|file| !self.has(file) && task.archive.has_only_streams(file)) {
            let Some(stream) = stream_in(&self.records, input, file) else {
                let step = Step { serial: list.serial + 1, as_of: input.as_of, ..Step::default() };
                let replaces = file.first_offset()..file.next_offset();
                round.report.step = Some(match file.class() {
                    FileClass::Main => Step { replaces, ..step },
                    FileClass::Compacted => {
                        Step { packed: Some(PackedStep { omits_before: replaces.end, replaces, file: None }), ..step }
                    }
                });
                return;
            };
            needed = Some((file, stream));
        }

        if let Some(problem) = &mut round.problem
            && let Some((file, stream)) = needed
        {
            *problem = format!("{problem}; the stream {:?} needs {}", stream.info.name, file.id.name());
        }
    }

    fn maybe_list(&mut self) -> io::Result<()> {
        if self.stored.is_none() {
            let names = self.disk.list()?;
            let stored: BTreeSet<FileId> = names.iter().filter_map(|name| FileId::of_name(name)).collect();
            self.reserve = RESERVE.into_iter().filter(|reserve| names.iter().any(|name| name == reserve)).collect();
            self.disk.remove_unfinished(UNFINISHED)?;
            self.indexes = names.iter().filter_map(|name| Some((FileId::of_index_name(name)?, true))).collect();
            if !stored.is_empty() || !self.indexes.is_empty() {
                // The previous process may have crashed after renaming a file and before syncing
                // the directory.
                self.disk.sync_dir()?;
            }
            self.stored = Some(stored);
        }
        Ok(())
    }

    fn has(&self, file: &ArchiveFile) -> bool {
        // A file's index is enough if its data is in the bucket. But if the whole file is on the
        // disk, readers use it even if it is damaged. So an intact index counts only if there is no
        // whole file.
        if self.is_stored(file.id) {
            self.has_whole(file.id)
        } else {
            self.placement.is_some() && self.indexes.get(&file.id) == Some(&true)
        }
    }

    fn has_whole(&self, id: FileId) -> bool {
        self.is_stored(id) && !self.unsound.contains(&id)
    }

    fn is_stored(&self, id: FileId) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.contains(&id))
    }

    /// Fetches or repairs some of `files`. Returns whether any file could not be stored because the
    /// disk is full.
    fn fetch(
        &mut self,
        mut files: Vec<&ArchiveFile>,
        archive: &Archive,
        cold: &BTreeSet<FileId>,
        peers: &mut impl Peers,
        round: &mut Round,
    ) -> bool {
        let list = archive.list();
        // Start at a different file each round, so that unavailable files do not block the others.
        let first = (self.rounds * FETCHES_MAX).checked_rem(files.len()).unwrap_or(0);
        files.rotate_left(first);

        for file in files.into_iter().take(FETCHES_MAX) {
            let mut fault = None;
            if cold.contains(&file.id) && self.may_drop(archive, file) {
                match self.keep_index(list, file, peers) {
                    Ok(_) => {
                        round.fetched += 1;
                        continue;
                    }
                    // Another node may still have the whole file.
                    Err(Unfetched::Bucket(cause)) => fault = Some(cause),
                    Err(cause) => return cause.report(file, round),
                }
            }

            let key = list.object_of(file).filter(|_| fault.is_none() && self.placement.is_some());
            let elsewhere = |range: Range<u64>, crc| {
                peers.fetch(file.id, range.clone(), crc).or_else(|| {
                    let read = self.records.remote().read(key.as_ref()?, range, crc, file.bytes);
                    read.map_err(|cause| fault = Some(cause)).ok()
                })
            };

            match assemble(&self.disk, file, elsewhere) {
                Ok(bytes) => match self.store(file.id, &bytes, peers) {
                    Ok(()) => round.fetched += 1,
                    Err(cause) => return Unfetched::Disk(cause).report(file, round),
                },
                Err(Range { start, end }) => {
                    if let Some(loss @ ObjectFault::Damaged(_)) = &fault
                        && !self.is_at_home(list, file)
                    {
                        self.records.note_loss(file.id, loss.clone());
                    }

                    let name = file.id.name();
                    let first = file.first_offset();
                    let next = file.next_offset();
                    let fault = fault.map(|fault| format!("; {fault}")).unwrap_or_default();
                    round.problem = Some(format!(
                        "no node that answers has the bytes {start} to {end} of {name}, which has records from \
                        offset {first} to before {next}{fault}"
                    ));
                }
            }
        }
        false
    }

    fn store(&mut self, id: FileId, bytes: &[u8], pace: &mut dyn Pace) -> io::Result<()> {
        self.stored.get_or_insert_default().insert(id);
        self.unsound.insert(id);
        if let Err(cause) = self.write(&id.name(), bytes, pace) {
            // If an index file exists, remove the failed copy, so that readers keep using the
            // index.
            if self.indexes.contains_key(&id) {
                self.remove_whole(|other| *other == id)?;
            }
            return Err(cause);
        }

        self.unsound.remove(&id);
        self.records.reopen(id);
        self.remove_indexes(|other| *other == id)
    }

    /// Writes a file durably. On a full disk, deletes reserve files to make room.
    fn write(&mut self, name: &str, bytes: &[u8], pace: &mut dyn Pace) -> io::Result<()> {
        while let Err(cause) = store_as(&self.disk, name, bytes, pace) {
            if !graven_wal::is_full(&cause) || self.reserve.is_empty() {
                return Err(cause);
            }
            self.shrink_reserve()?;
            self.spent += 1;
        }
        Ok(())
    }

    fn remove(&mut self, archive: &Archive, is_obsolete: impl Fn(&FileId) -> bool) -> io::Result<()> {
        assert!(!archive.files().any(|file| is_obsolete(&file.id)), "a listed or offered file would be deleted");
        self.remove_indexes(&is_obsolete)?;
        self.remove_whole(is_obsolete)
    }

    fn remove_whole(&mut self, is_obsolete: impl Fn(&FileId) -> bool) -> io::Result<()> {
        let stored = self.stored.get_or_insert_default();
        for id in stored.iter().copied().filter(is_obsolete).collect::<Vec<_>>() {
            self.unsound.insert(id);
            self.disk.remove_unfinished(&id.name())?;
            stored.remove(&id);
            self.unsound.remove(&id);
        }
        Ok(())
    }

    /// Plans the next change to the list of archive files, if any is worthwhile, and writes the new
    /// files.
    fn maybe_step(
        &mut self,
        task: &ArchiveTask,
        input: &PlanInput,
        pace: &mut dyn Pace,
        round: &mut Round,
    ) -> io::Result<()> {
        let list = task.archive.list();
        // A leader has all committed entries, so a file with a higher serial number than the file
        // list's is a leftover: this node wrote it but never announced it in the log.
        self.remove(&task.archive, |id| id.serial > list.serial)?;

        let Built { step, bytes } = match self.plan(task, input, pace, round) {
            Ok(Some(built)) => built,
            Ok(None) | Err(RecordReadError::Missing { .. } | RecordReadError::Log(ReadError::Trimmed { .. })) => {
                return Ok(());
            }
            Err(RecordReadError::Bucket(fault)) => {
                round.problem = Some(format!("cannot compact the archive: {fault}"));
                return Ok(());
            }
            Err(RecordReadError::Damaged { index }) => {
                round.damaged_entry = Some(index);
                return Ok(());
            }
            Err(RecordReadError::Log(cause)) => {
                round.damaged_entry =
                    if let ReadError::Damaged(damage) = &cause { Some(Index(damage.first_index)) } else { None };
                return Err(io::Error::other(cause));
            }
        };

        assert!(!list.is_split_by(&step), "{step:?} would lose the end of a file");
        for (file, bytes) in step.files().zip(bytes) {
            if !file.is_valid() {
                return Err(io::Error::other(format!("{} would have {} bytes", file.id.name(), file.bytes)));
            }
            self.store(file.id, &bytes, pace)?;
        }

        round.report.step = Some(Step { serial: list.serial + 1, as_of: input.as_of, ..step });
        Ok(())
    }

    fn plan(
        &mut self,
        task: &ArchiveTask,
        input: &PlanInput,
        pace: &mut dyn Pace,
        round: &mut Round,
    ) -> Result<Option<Built>, RecordReadError> {
        let list = task.archive.list();
        let timing = &self.fit(task.timing);
        round.has_disk_pressure = self.records.log().stats().bytes > log_bytes_max(input);
        let planner = &Planner {
            has_disk_pressure: round.has_disk_pressure,
            disk: &self.disk,
            records: &self.records,
            list,
            live: &LiveRecords::new(&input.streams, input.last_id, input.first_offset)
                .keeping(input.keeps_from)
                .expiring(input.expired_before),
            first_offset: input.first_offset,
            segment_bytes: self.segment_bytes,
            // The file size limit. It leaves room for the index, so that a new archive file fits
            // into the space of one reserve file.
            file_bytes: self.reserve_bytes() - self.reserve_bytes() / 64,
        };

        let compacted = input.streams.iter().filter(|stream| stream.may_have_gaps()).map(|stream| (stream.info.id, ()));
        let omits_before = LogOffset::ZERO.into();
        let packer = Packer { planner, compacted: compacted.collect(), omits_before, copied: Default::default() };

        if (input.has_dead_records || round.has_disk_pressure)
            && let Some(built) = self.sampling.next(&packer, &mut self.steps, input, pace)?
        {
            return Ok(Some(built));
        }
        self.steps.next(&packer, input, timing, &mut Paced::new(pace), round)
    }

    fn reserve_bytes(&self) -> u64 {
        self.segment_bytes.min(FILE_BYTES_MAX)
    }

    fn keep_reserve(&mut self, task: &ArchiveTask) -> io::Result<()> {
        let segments = self.records.log().stats().segments;
        let bytes = self.reserve_bytes();
        let is_permanent = self.has_permanent_reserve || task.archive.list().bytes() >= bytes;
        if segments < RESERVE_SEGMENTS / 2 && !is_permanent {
            self.spent = 0;
            return self.shrink_reserve();
        }

        if is_permanent || (task.has_streams && segments >= RESERVE_SEGMENTS) {
            for count in 1..=(RESERVE.len() - self.reserve.len()) as u64 {
                if task.room > count * bytes && self.disk.free_bytes()? > 2 * bytes {
                    self.grow_reserve()?;
                }
            }
        }
        Ok(())
    }

    /// Recreates the placeholder files that were deleted to make room on a full disk, as soon as
    /// they fit. Otherwise the log would grow into their space, and leave no room to rewrite the
    /// next archive file.
    fn refill_reserve(&mut self) -> io::Result<()> {
        for _ in 0..self.spent {
            if self.disk.free_bytes()? >= self.reserve_bytes() {
                self.grow_reserve()?;
            }
        }
        Ok(())
    }

    fn grow_reserve(&mut self) -> io::Result<()> {
        let Some(name) = RESERVE.into_iter().find(|name| !self.reserve.contains(name)) else { return Ok(()) };
        let file = self.disk.create(name, WriteMode::Buffered)?;
        self.reserve.push(name);
        if file.allocate(self.reserve_bytes()).is_err() {
            return self.shrink_reserve();
        }
        self.spent = self.spent.saturating_sub(1);
        Ok(())
    }

    fn shrink_reserve(&mut self) -> io::Result<()> {
        if let Some(name) = self.reserve.last() {
            self.disk.remove_unfinished(name)?;
            self.reserve.pop();
        }
        Ok(())
    }
}

/// Adapts the files of [`RESERVE`] to a changed size of segments, before the archiver runs.
///
/// A file that is too long is replaced at once, before others take its space. One that is too short
/// is deleted if the disk has room for longer ones, which the archiver creates when it needs them.
///
/// # Errors
/// A disk error other than a lack of room.
pub fn resize_reserve<D: Disk>(disk: &D, segment_bytes: u64) -> io::Result<()> {
    let wanted = segment_bytes.min(FILE_BYTES_MAX);
    let has_room = disk.free_bytes().is_ok_and(|free| free > (RESERVE.len() as u64 + 1) * wanted);

    for name in RESERVE {
        let Ok(len) = disk.file_len(name) else { continue };
        if len < wanted && has_room {
            disk.remove_unfinished(name)?;
        } else if len > wanted {
            disk.remove_unfinished(name)?;
            match disk.create(name, WriteMode::Buffered).and_then(|file| file.allocate(wanted)) {
                Err(cause) if graven_wal::is_full(&cause) => disk.remove_unfinished(name)?,
                replaced => replaced?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::features::archive::table::{ArchiveCommand, Change, FileList};
    use crate::tables::table::Table as _;
    use crate::testing::{START, TestNode};

    #[test]
    fn a_short_log_has_a_reserve_beside_an_archive_of_one_segment() {
        let reserved = |bytes: u64| {
            let disk = SimDisk::new(1);
            let records = RecordReader::without_archive(TestNode::start(&disk, 1, START).wal.reader());
            let id = FileId { serial: 1, crc: 0 };
            let file = ArchiveFile {
                id,
                first_offset: 0,
                next_offset: 1,
                last_ms: 0,
                bytes,
                checksums: Vec::new(),
                packed: None,
            };
            let mut archive = Archive::default();
            archive.apply(&Change::Command(ArchiveCommand::Set(FileList { files: vec![file], ..FileList::default() })));
            let task = ArchiveTask {
                room: u64::MAX,
                archive,
                is_backed_up: false,
                timing: Default::default(),
                leads: false,
                is_full: false,
                has_streams: true,
                plan_input: None,
            };
            let mut keeper = Archiver::new(disk, records, 4096);
            keeper.keep_reserve(&task).expect("no fault");
            keeper.reserve.len()
        };
        assert_eq!([4095, 4096].map(reserved), [0, RESERVE.len()]);
    }
}
