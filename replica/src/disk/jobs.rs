//! Execution of disk jobs, shared by the daemon's log thread and the simulator.

use std::collections::VecDeque;
use std::sync::Arc;

use graven_frame::Frame;
use graven_raft::Index;
use graven_snapshot::{Checkpoint, CheckpointError};
use graven_wal::housekeeping;
use graven_wal::repair::{Marker, MarkerError};
use graven_wal::{AppendError, Disk, FreeSpace, HardState, Wal};

use crate::disk::checkpoint::SAVING_MAX;
use crate::effect::{DiskJob, FileOp};

/// The log-writer thread's report to the replica about completed disk jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskReport {
    /// All jobs up to this sequence number are durable.
    pub sequence: u64,
    /// Free disk space after the completed disk jobs.
    pub room: FreeSpace,
    /// Whether the next job is blocked by a full disk.
    pub waits: bool,
    /// The checkpoints that the completed jobs made durable. A checkpoint whose save failed on a
    /// full disk is not listed.
    pub saved: Saved,
}

impl DiskReport {
    /// Reports that no job after `sequence` can be written for lack of space.
    #[must_use]
    pub fn waiting_after(sequence: u64) -> DiskReport {
        DiskReport { sequence, room: FreeSpace::unlimited(), waits: true, saved: Saved::default() }
    }
}

/// The outcome of one call of [`run`]: how far the queued disk jobs got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobsOutcome {
    /// Sequence number of the last disk job that became durable; `None` if no job did.
    pub done: Option<u64>,
    /// Whether the remaining jobs wait for disk space.
    pub disk_full: bool,
    /// The checkpoints that became durable, whether made here or installed from a peer.
    pub saved: Saved,
    /// The index up to which the log may now be deleted. Pass this index to [`next_deletion`].
    pub released: Option<Index>,
}

/// The checkpoints that were made durable, each identified by the index of its last entry. They are
/// listed individually, because on a nearly full disk the save of any checkpoint may fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Saved {
    indexes: [Index; SAVED_MAX],
    /// Whether the job of an install was withdrawn, because its checkpoint did not fit while an
    /// earlier job waits for space. That job is never reported as done.
    pub(crate) has_withdrawn_install: bool,
}

/// Maximum number of checkpoints in one report of completed disk jobs. It allows for all local
/// saves in flight, plus one checkpoint installed from a peer.
const SAVED_MAX: usize = SAVING_MAX + 1;

impl Saved {
    fn note(&mut self, index: Index) {
        // 0 marks a free slot; no checkpoint ends at entry 0.
        if let Some(slot) = self.indexes.iter_mut().find(|slot| **slot == Index::ZERO) {
            *slot = index;
        }
    }

    /// Whether the checkpoint at entry `index` was made durable.
    #[must_use]
    pub fn has(&self, index: Index) -> bool {
        self.indexes.contains(&index)
    }
}

/// The reason why a disk job failed. After such an error, the log accepts no further writes.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DiskError {
    /// Appending to the log's files or syncing them failed.
    #[error(transparent)]
    Log(#[from] AppendError),
    /// A checkpoint operation failed for a reason other than a full disk.
    #[error("{0}; pending writes are not acknowledged: check the disk, then start this node again")]
    Checkpoint(Arc<CheckpointError>),
    /// A marker file could not be removed. That file records that the end of the log was lost.
    #[error("{0}; check the disk, then start this node again")]
    Marker(Arc<MarkerError>),
}

impl From<MarkerError> for DiskError {
    fn from(error: MarkerError) -> DiskError {
        DiskError::Marker(Arc::new(error))
    }
}

impl From<CheckpointError> for DiskError {
    fn from(error: CheckpointError) -> DiskError {
        DiskError::Checkpoint(Arc::new(error))
    }
}

/// Writes the queued jobs in order, syncs once, and removes the completed jobs from `queue`. If the
/// disk is full, the jobs written so far are synced and the rest stay queued.
///
/// # Errors
/// The first disk error. The log is then closed, and none of the jobs may be reported as done.
pub fn run<D: Disk>(wal: &mut Wal<D>, queue: &mut VecDeque<DiskJob>) -> Result<JobsOutcome, DiskError> {
    run_with(wal, queue, Wal::sync_data)
}

/// Like [`run`], but calls `sync` for the final sync, for example to measure it.
///
/// # Errors
/// The first disk error. The log is then closed, and none of the jobs may be reported as done.
pub fn run_with<D: Disk>(
    wal: &mut Wal<D>,
    queue: &mut VecDeque<DiskJob>,
    sync: impl FnOnce(&mut Wal<D>) -> Result<(), AppendError>,
) -> Result<JobsOutcome, DiskError> {
    let mut ran = JobsOutcome { done: None, disk_full: false, saved: Saved::default(), released: None };
    let mut written = write_jobs(wal, queue, &mut ran)?;
    if ran.disk_full {
        release_early(wal, queue, &mut ran)?;
        written |= install_early(wal, queue, &mut ran)?;
    }
    if written {
        sync(wal)?;
    }
    Ok(ran)
}

/// Writes the queued jobs in order, until one finds the disk full. Returns whether anything needs a
/// sync.
fn write_jobs<D: Disk>(
    wal: &mut Wal<D>,
    queue: &mut VecDeque<DiskJob>,
    ran: &mut JobsOutcome,
) -> Result<bool, DiskError> {
    let mut written = false;
    let mut is_short_of_space = false;
    while let Some(job) = queue.front_mut() {
        written |= write_hard_state(wal, job)?;
        if job.hard_state.is_some() {
            ran.disk_full = true;
            break;
        }

        let count = if is_short_of_space { 1 } else { joinable_jobs(queue) };
        match append_frames(wal, &queue.make_contiguous()[..count]) {
            Ok(()) => written = true,
            // Nothing was written. The first jobs may still fit, or may use the reserved space.
            Err(AppendError::DiskFull { .. }) if count > 1 => {
                is_short_of_space = true;
                continue;
            }
            Err(AppendError::DiskFull { .. }) => {
                ran.disk_full = true;
                break;
            }
            Err(error) => return Err(error.into()),
        }

        for job in queue.drain(..count) {
            // Record the commit index only after appending the frames. Before the append, that
            // index could refer to old entries that the frames are about to overwrite.
            wal.note_commit(job.commit.0);
            if let Some(file_op) = &job.file_op {
                run_file_op(wal, file_op, ran)?;
            }
            ran.done = Some(job.sequence);
        }
    }
    Ok(written)
}

/// Writes the hard state of `job`, and takes it out of the job. Returns whether there was one, and
/// space for it.
fn write_hard_state<D: Disk>(wal: &mut Wal<D>, job: &mut DiskJob) -> Result<bool, DiskError> {
    let Some(hard_state) = job.hard_state else { return Ok(false) };
    let vote = hard_state.vote.map(|node| node.0);
    match wal.set_hard_state(HardState { term: hard_state.term.0, vote }) {
        Ok(()) => {}
        // Even the disk space reserved for votes is used up, which can happen after a crash on a
        // full disk. The disk job stays queued, and the messages that depend on it keep waiting.
        Err(AppendError::DiskFull { .. }) => return Ok(false),
        Err(error) => return Err(error.into()),
    }
    job.hard_state = None;
    Ok(true)
}

/// The number of jobs at the front of `queue` whose entries can share one write. With `O_DSYNC`,
/// each write is a sync.
fn joinable_jobs(queue: &VecDeque<DiskJob>) -> usize {
    let continues = |(before, job): &(&DiskJob, &DiskJob)| {
        let Some(last) = before.frames.last() else { return false };
        let Some(first) = job.frames.first() else { return false };
        before.file_op.is_none() && job.hard_state.is_none() && first.header().index == last.header().index + 1
    };
    1 + queue.iter().zip(queue.iter().skip(1)).take_while(continues).count()
}

fn append_frames<D: Disk>(wal: &mut Wal<D>, jobs: &[DiskJob]) -> Result<(), AppendError> {
    match jobs {
        [job] if job.frames.is_empty() => Ok(()),
        [job] => wal.append(&job.frames),
        _ => wal.append(&jobs.iter().flat_map(|job| &job.frames).cloned().collect::<Vec<Frame>>()),
    }
}

/// Runs the queued deletions of trimmed log segments out of order, because the first job in the
/// queue is waiting for disk space.
///
/// This is safe: a deletion is queued only when its trim is committed and its checkpoint is
/// durable, so it depends on no other queued job.
fn release_early<D: Disk>(
    wal: &mut Wal<D>,
    queue: &mut VecDeque<DiskJob>,
    ran: &mut JobsOutcome,
) -> Result<(), DiskError> {
    for job in queue {
        if let Some(file_op) = job.file_op.take_if(|file_op| matches!(file_op, FileOp::Release(_))) {
            run_file_op(wal, &file_op, ran)?;
        }
    }
    Ok(())
}

/// Runs a queued install ahead of the entries that wait for disk space, and then the remaining
/// jobs. Returns whether anything needs a sync.
///
/// The install replaces those entries anyway, and no job counts as done before the install is
/// durable. So no crash and no message can tell that the entries were never written.
fn install_early<D: Disk>(
    wal: &mut Wal<D>,
    queue: &mut VecDeque<DiskJob>,
    ran: &mut JobsOutcome,
) -> Result<bool, DiskError> {
    let found = queue.iter().enumerate().find_map(|(at, job)| match &job.file_op {
        Some(FileOp::Install(checkpoint)) => Some((at, Arc::clone(checkpoint))),
        _ => None,
    });
    let Some((at, checkpoint)) = found else { return Ok(false) };

    // The log must have the term of the checkpoint's leader before it begins after the checkpoint.
    let mut written = false;
    for job in queue.range_mut(..=at) {
        written |= write_hard_state(wal, job)?;
        if job.hard_state.is_some() {
            return Ok(written);
        }
    }

    run_file_op(wal, &FileOp::Install(Arc::clone(&checkpoint)), ran)?;
    if !ran.saved.has(Index(checkpoint.base.index)) {
        // The leader may offer a smaller checkpoint, but only once it knows of this failure.
        queue.remove(at);
        ran.saved.has_withdrawn_install = true;
        return Ok(written);
    }

    for job in queue.range_mut(..=at) {
        job.frames.clear();
        // A checkpoint of the replaced log counts as not saved, as on a full disk.
        job.file_op.take_if(|file_op| !matches!(file_op, FileOp::Recovered));
    }
    ran.disk_full = false;
    write_jobs(wal, queue, ran)
}

/// A deletion of files that the log no longer needs. It runs on another thread than the jobs,
/// because it can take much longer than a sync.
#[derive(Clone)]
pub enum Deletion<D> {
    /// One or several segments.
    Segments(housekeeping::Deletion<D>),
    /// A few checkpoints, and a reserve file that has become too large.
    Checkpoints {
        /// The data directory.
        disk: D,
        /// The checkpoint at which the log begins.
        kept: Index,
    },
}

impl<D: Disk> Deletion<D> {
    /// Deletes the files. `free` may get the last handle of a segment, to free its space in steps.
    ///
    /// # Errors
    /// A file could not be deleted.
    pub fn run(&self, free: impl FnOnce(D::File)) -> Result<(), DiskError> {
        match self {
            Deletion::Segments(segments) => segments.run(free)?,
            Deletion::Checkpoints { disk, kept } => {
                if !graven_snapshot::forget(disk, kept.0, FORGOTTEN_AT_ONCE)? {
                    graven_snapshot::keep_spare(disk)?;
                }
            }
        }
        Ok(())
    }
}

/// Takes one step in deleting the log up to index `released`: one segment, or a few old checkpoints
/// once no segments are left. Returns the step's deletion, unless it has reused the file or nothing
/// is due. Sets `released` to `None` at the last step.
///
/// Call it between batches of jobs, once the previous deletion has ended. Segments can also become
/// deletable without `released`: when the log moves to a new segment, or if the process last exited
/// after installing a checkpoint.
///
/// # Errors
/// A disk error.
pub fn next_deletion<D: Disk>(
    wal: &mut Wal<D>,
    released: &mut Option<Index>,
) -> Result<Option<Deletion<D>>, DiskError> {
    if wal.is_deletion_due() {
        return Ok(wal.begin_deletion()?.map(Deletion::Segments));
    }
    wal.finish_deletion()?;

    let Some(kept) = *released else { return Ok(None) };
    let old_count = graven_snapshot::stored(wal.disk())?.partition_point(|index| *index < kept.0);
    if old_count <= FORGOTTEN_AT_ONCE {
        *released = None;
    }
    Ok(Some(Deletion::Checkpoints { disk: wal.disk().clone(), kept }))
}

/// Takes all steps of [`next_deletion`] on this thread, and returns their number.
#[cfg(test)]
pub(crate) fn delete_released<D: Disk>(wal: &mut Wal<D>, mut released: Option<Index>) -> usize {
    let mut steps = 0;
    while released.is_some() {
        if let Some(deletion) = next_deletion(wal, &mut released).expect("no fault") {
            deletion.run(drop).expect("no fault");
        }
        steps += 1;
    }
    steps
}

/// Number of old checkpoints deleted in one step. They share a sync of the directory, and a node
/// that stops waits for all of them.
const FORGOTTEN_AT_ONCE: usize = 8;

/// Saves or installs a checkpoint, or runs another file operation. Records the outcome in `ran`.
fn run_file_op<D: Disk>(wal: &mut Wal<D>, file_op: &FileOp, ran: &mut JobsOutcome) -> Result<(), DiskError> {
    // Entries must be durable before a checkpoint that covers them.
    wal.sync()?;
    match file_op {
        FileOp::Save(checkpoint) => {
            if let Some(index) = saved_index(checkpoint, graven_snapshot::save(wal.disk(), checkpoint))? {
                ran.saved.note(index);
                graven_snapshot::grow_spare(wal.disk())?;
            }
        }
        FileOp::Install(checkpoint) => install(wal, checkpoint, ran)?,
        FileOp::Recovered => Marker::remove(wal.disk())?,
        FileOp::Release(index) => release(wal, *index, ran)?,
    }
    Ok(())
}

/// Replaces the whole log by a checkpoint from a peer. Does nothing on a full disk.
fn install<D: Disk>(wal: &mut Wal<D>, checkpoint: &Checkpoint, ran: &mut JobsOutcome) -> Result<(), DiskError> {
    // The checkpoint may need the space that is being freed.
    wal.finish_deletion()?;
    match wal.prepare_reset() {
        // Even the reserved disk space is used up. Skip installing the checkpoint and leave
        // the log unchanged, so that queued deletions can free space.
        Err(AppendError::DiskFull { .. }) => return Ok(()),
        prepared => prepared?,
    }

    let Some(index) = stage(wal, checkpoint)? else { return Ok(()) };
    match graven_snapshot::note_released(wal.disk(), index.0, Some(checkpoint.base)) {
        // The disk is full, so skip installing the checkpoint and leave the log unchanged.
        // A leftover checkpoint file with a temporary name is ignored at startup.
        Err(error) if error.is_full() => return Ok(()),
        noted => noted?,
    }

    wal.reset(checkpoint.base)?;
    wal.sync()?;
    while let Err(error) = graven_snapshot::settle(wal.disk(), index.0) {
        match &error {
            CheckpointError::Io { operation: "rename", cause, .. } if wal.maybe_wait_for_space(cause) => {}
            _ => return Err(error.into()),
        }
    }

    graven_snapshot::grow_spare(wal.disk())?;
    wal.release_from_now(index.next().0);
    ran.released = Some(index);
    ran.saved.note(index);
    Ok(())
}

/// Writes a peer's checkpoint under a temporary name. Returns its index, or `None` if it does not
/// fit even in place of the spare segments. The log that it replaces provides new ones.
fn stage<D: Disk>(wal: &mut Wal<D>, checkpoint: &Checkpoint) -> Result<Option<Index>, DiskError> {
    if let Some(index) = saved_index(checkpoint, graven_snapshot::stage(wal.disk(), checkpoint))? {
        return Ok(Some(index));
    }

    let state_bytes = checkpoint.state.len() as u64;
    let needed = state_bytes + state_bytes / STAGING_SLACK_PARTS;
    let free = wal.disk().free_bytes().unwrap_or(0).saturating_add(graven_snapshot::spare_bytes(wal.disk()));
    if !wal.give_up_spares_for_reset(needed.saturating_sub(free).max(1))? {
        return Ok(None);
    }
    saved_index(checkpoint, graven_snapshot::stage(wal.disk(), checkpoint))
}

/// Checksums and the file system's metadata add less than this part to a checkpoint's size.
const STAGING_SLACK_PARTS: u64 = 64;

/// Records that the log starts after the entry `index`, so that the older segments can be deleted.
fn release<D: Disk>(wal: &mut Wal<D>, index: Index, ran: &mut JobsOutcome) -> Result<(), DiskError> {
    // Ignore a read error, because `base` is optional for `note_released`. A damaged checkpoint
    // must not prevent freeing disk space, and the background scrubber repairs it.
    let base = graven_snapshot::read_base(wal.disk(), index.0).ok();
    match graven_snapshot::note_released(wal.disk(), index.0, base) {
        // The disk is full, so delete nothing. Log files may be deleted only after the
        // log's new start is recorded on disk.
        Err(error) if error.is_full() => return Ok(()),
        noted => noted?,
    }

    wal.release_from_now(index.next().0);
    ran.released = Some(index);
    Ok(())
}

/// Interprets the result of writing `checkpoint`: its index, or `None` if the disk was full.
fn saved_index(checkpoint: &Checkpoint, written: Result<(), CheckpointError>) -> Result<Option<Index>, DiskError> {
    match written {
        Ok(()) => Ok(Some(Index(checkpoint.base.index))),
        // A full disk is not an error: the partly written file was removed, and nothing depends on
        // that file.
        Err(error) if error.is_full() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use graven_frame::{Body, Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_wal::sim::{Fault, Op, SimDisk};
    use graven_wal::{Identity, LogBase, Options};

    use super::*;
    use crate::disk::restore::restore;
    use crate::log_view::Mark;

    fn new_log(disk: &SimDisk) -> Wal<SimDisk> {
        let spec = HeaderSpec { kind: Kind::Noop, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
        let first = Frame::seal(spec, Chain::START, Body::default(), 0);
        let options = Options { segment_bytes: 64 << 10, ..Options::default() };
        let identity = Identity { cluster: 7, node: 1, incarnation: 1 };
        Wal::create(disk.clone(), identity, options.clone(), &[first]).expect("new");
        Wal::open(disk.clone(), options).expect("opens").0
    }

    fn checkpoint(index: u64, state: usize) -> Arc<Checkpoint> {
        let base = LogBase { index, term: 1, ..LogBase::default() };
        Arc::new(Checkpoint { cluster: 7, base, state: vec![1; state] })
    }

    fn jobs(file_ops: impl IntoIterator<Item = FileOp>) -> VecDeque<DiskJob> {
        let job = |(sequence, file_op)| {
            let file_op = Some(file_op);
            DiskJob { sequence, commit: Index(1), hard_state: None, frames: Vec::new(), file_op }
        };
        (1..).zip(file_ops).map(job).collect()
    }

    /// If the log's new start cannot be recorded, old checkpoints must stay: a restart needs the
    /// checkpoint at which the log still begins.
    #[test]
    fn checkpoints_go_only_when_it_is_noted_that_the_log_before_them_may() {
        for room in [0, 1 << 20] {
            let disk = SimDisk::new(1);
            let mut wal = new_log(&disk);
            for index in 2..=20 {
                graven_snapshot::save(&disk, &checkpoint(index, 100)).expect("room");
            }
            disk.full(Some(disk.used_bytes() + room));
            let ran = run(&mut wal, &mut jobs([FileOp::Release(Index(20))])).expect("a full disk is no failure");
            let steps = delete_released(&mut wal, ran.released);
            let left = graven_snapshot::stored(&disk).expect("a list").len();
            assert_eq!((steps, left), if room == 0 { (0, 19) } else { (3, 1) });
        }
    }

    /// Opens the log as a node does at startup and verifies every entry. Returns the log's base,
    /// its last index and the newest checkpoint.
    fn start(disk: &SimDisk) -> Result<(LogBase, u64, Option<Checkpoint>), String> {
        let options = Options { segment_bytes: 64 << 10, ..Options::default() };
        let (wal, recovered) = Wal::open(disk.clone(), options).map_err(|error| error.to_string())?;
        let reader = wal.reader();
        for index in recovered.first_index..=recovered.last_index {
            let frame = reader.frame(index).map_err(|error| error.to_string())?;
            frame.verify(None).map_err(|error| error.to_string())?;
        }
        let (restored, aside) = restore(disk, &recovered, &reader).map_err(|error| error.to_string())?;
        assert_eq!(aside, Vec::<String>::new(), "nothing is damaged");
        Ok((recovered.base, recovered.last_index, restored.checkpoint))
    }

    /// Cuts the power after each disk call of a checkpoint install, and again after each call of
    /// the following restart. The log must then either be unchanged, or start after the new
    /// checkpoint.
    #[test]
    fn an_install_that_loses_power_anywhere_is_whole_or_was_not() {
        let (earlier, new) = (checkpoint(5, 3_000), checkpoint(9, 9_000));
        for begins_late in [false, true] {
            let before =
                if begins_late { (earlier.base, 5, Some((*earlier).clone())) } else { (LogBase::default(), 1, None) };
            let after = (new.base, 9, Some((*new).clone()));
            let (mut kept, mut replaced) = (0, 0);
            for calls in 0.. {
                let disk = SimDisk::new(calls);
                let mut wal = new_log(&disk);
                if begins_late {
                    run(&mut wal, &mut jobs([FileOp::Install(Arc::clone(&earlier))])).expect("no fault");
                }
                disk.power_off_after(calls);
                let ran = run(&mut wal, &mut jobs([FileOp::Install(Arc::clone(&new))]));
                for seed in 0..4 {
                    for calls_of_start in 0.. {
                        let left = disk.crash(seed);
                        left.power_off_after(calls_of_start);
                        let first = start(&left);
                        let found = start(&left.crash(seed)).unwrap_or_else(|error| {
                            panic!("power off after {calls}, and {calls_of_start} of the start, seed {seed}: {error}")
                        });
                        assert!(found == before || found == after, "{calls}, {calls_of_start}, seed {seed}: {found:?}");
                        assert!(ran.is_err() || found == after, "it was reported as done");
                        assert!(first.is_err() || first == Ok(found.clone()), "a start that ended counts");
                        kept += u64::from(found == before);
                        replaced += u64::from(found == after);
                        if first.is_ok() {
                            break;
                        }
                    }
                }
                if ran.is_ok() {
                    break;
                }
            }
            assert!(kept > 20 && replaced > 20, "{kept} kept, {replaced} replaced");
        }
    }

    /// A log whose disk another program has filled, and that has used all spares but its reserve.
    fn full_log(disk: &SimDisk) -> Wal<SimDisk> {
        let mut wal = new_log(disk);
        graven_snapshot::reserve(disk).expect("room");
        while wal.wants_space() {
            wal.prepare(1).expect("room");
        }

        disk.full(Some(disk.used_bytes()));
        append_while_admitted(&mut wal);
        wal
    }

    /// Appends records as a follower does: for as long as the estimate of the free space allows.
    fn append_while_admitted(wal: &mut Wal<SimDisk>) {
        loop {
            wal.prepare(1).expect("a full disk is no failure");
            let frame = record_after(&wal.tail());
            if !wal.free_space().admits(frame.encoded_len()) {
                return wal.sync().expect("no fault");
            }
            wal.append(&[frame]).expect("admitted");
        }
    }

    #[test]
    fn an_install_takes_the_space_of_the_reserve_which_the_old_log_replaces() {
        for (state_bytes, fits) in [(60 << 10, true), (70 << 10, false)] {
            let mut wal = full_log(&SimDisk::new(1));

            let ran = run(&mut wal, &mut jobs([FileOp::Install(checkpoint(900, state_bytes))])).expect("no fault");
            delete_released(&mut wal, ran.released);
            assert_eq!((ran.saved.has(Index(900)), wal.has_reserve()), (fits, true));
        }
    }

    #[test]
    fn an_install_in_place_of_the_reserve_that_loses_power_anywhere_is_whole_or_was_not() {
        for calls in 0.. {
            let disk = SimDisk::new(calls);
            let mut wal = full_log(&disk);
            let before = wal.last_index();

            disk.power_off_after(calls);
            let ran = run(&mut wal, &mut jobs([FileOp::Install(checkpoint(900, 60 << 10))]));
            let (_, last, found) = start(&disk.crash(calls)).unwrap_or_else(|error| panic!("call {calls}: {error}"));
            assert_eq!(last, if found.is_some() { 900 } else { before }, "call {calls}");
            if ran.is_ok() {
                return assert!(found.is_some());
            }
        }
    }

    #[test]
    fn an_install_passes_an_entry_that_waits_for_space_and_is_whole_or_was_not() {
        for calls in 0.. {
            let disk = SimDisk::new(calls);
            let mut wal = full_log(&disk);
            while wal.append(&[record_after(&wal.tail())]).is_ok() {}
            wal.sync().expect("no fault");
            let before = wal.last_index();
            // Space for the checkpoint, but not for a segment.
            disk.full(Some(disk.used_bytes() + (16 << 10)));

            let mut queue = jobs([FileOp::Install(checkpoint(900, 100))]);
            let frames = vec![record_after(&wal.tail())];
            queue.push_front(DiskJob { sequence: 0, commit: Index::ZERO, hard_state: None, frames, file_op: None });
            disk.power_off_after(calls);
            let ran = run(&mut wal, &mut queue);

            let (_, last, found) = start(&disk.crash(calls)).unwrap_or_else(|error| panic!("call {calls}: {error}"));
            assert_eq!(last, if found.is_some() { 900 } else { before }, "call {calls}");
            if let Ok(ran) = ran {
                return assert!(found.is_some() && queue.is_empty() && !ran.disk_full);
            }
        }
    }

    #[test]
    fn an_install_that_does_not_fit_behind_a_waiting_entry_is_withdrawn() {
        let mut wal = full_log(&SimDisk::new(1));
        while wal.append(&[record_after(&wal.tail())]).is_ok() {}

        let mut queue = jobs([FileOp::Install(checkpoint(900, 1 << 20))]);
        let frames = vec![record_after(&wal.tail())];
        queue.push_front(DiskJob { sequence: 0, commit: Index::ZERO, hard_state: None, frames, file_op: None });
        let ran = run(&mut wal, &mut queue).expect("no fault");
        assert!(ran.disk_full && ran.saved.has_withdrawn_install);
        assert_eq!((ran.done, queue.len()), (None, 1));
    }

    #[test]
    fn records_leave_space_for_votes_and_an_install_once_a_vote_has_begun_the_reserve() {
        let mut wal = full_log(&SimDisk::new(1));
        let mut terms = 2..;
        let mut vote = |wal: &mut Wal<SimDisk>| {
            wal.set_hard_state(HardState { term: terms.next().expect("endless"), vote: None }).expect("reserved space");
        };
        while wal.has_reserve() {
            vote(&mut wal);
        }

        append_while_admitted(&mut wal);
        (0..3).for_each(|_| vote(&mut wal));
        wal.prepare_reset().expect("reserved space");
    }

    /// On a nearly full disk the large checkpoints fail and the small one is saved.
    #[test]
    fn checkpoints_that_find_no_room_are_not_told_as_saved_because_others_did() {
        let disk = SimDisk::new(1);
        let mut wal = new_log(&disk);
        graven_snapshot::reserve(&disk).expect("room");
        disk.full(Some(disk.used_bytes() + (64 << 10)));
        let file_ops = [
            FileOp::Save(checkpoint(2, 1 << 20)),
            FileOp::Save(checkpoint(3, 100)),
            FileOp::Install(checkpoint(9, 1 << 20)),
        ];
        let mut queue = jobs(file_ops);
        let ran = run(&mut wal, &mut queue).expect("a full disk is no failure");
        assert_eq!((ran.done, queue.len()), (Some(3), 0));
        assert_eq!([2, 3, 9].map(|index| ran.saved.has(Index(index))), [false, true, false]);
        assert_eq!((wal.last_index(), graven_snapshot::stored(&disk).expect("a list")), (1, vec![3]));
    }

    fn record_after(tail: &LogBase) -> Frame {
        let mut builder = GroupBuilder::new();
        builder.push(&[], &[7; 4096]).expect("small");
        let group = builder.finish(GroupHeaderSpec::default());
        let spec = HeaderSpec {
            kind: Kind::Records,
            term: 1,
            index: tail.index + 1,
            base_offset: tail.next_offset,
            count: 1,
            timestamp_ms: 0,
        };
        Frame::seal(spec, tail.chain, group.body().clone(), group.crc())
    }

    /// `count` jobs with one entry each, which continue the log.
    fn single_entries(wal: &Wal<SimDisk>, count: u64) -> VecDeque<DiskJob> {
        let mut tail = wal.tail();
        let mut queue = VecDeque::new();
        for sequence in 1..=count {
            let frame = record_after(&tail);
            tail = Mark::of(&frame).into();
            queue.push_back(DiskJob {
                sequence,
                commit: Index(1),
                hard_state: None,
                frames: vec![frame],
                file_op: None,
            });
        }
        queue
    }

    #[test]
    fn queued_entries_share_one_write() {
        let disk = SimDisk::new(1);
        let mut wal = new_log(&disk);
        let mut queue = single_entries(&wal, 8);

        disk.fail_nth(Op::Write, 2, Fault::Io);
        let ran = run(&mut wal, &mut queue).expect("there is no second write");
        assert_eq!((ran.done, wal.durable_index()), (Some(8), 9));
    }

    #[test]
    fn a_full_disk_takes_the_queued_entries_that_fit() {
        let disk = SimDisk::new(1);
        let mut wal = new_log(&disk);
        let mut queue = single_entries(&wal, 200);

        disk.full(Some(disk.used_bytes()));
        let ran = run(&mut wal, &mut queue).expect("a full disk is no failure");
        let done = ran.done.expect("the active segment has room");
        assert!(ran.disk_full);
        assert_eq!((wal.durable_index(), queue.len() as u64), (done + 1, 200 - done));
    }

    /// A disk job can be blocked by a full disk if a follower accepted an append before it knew
    /// that its disk was full.
    #[test]
    fn a_release_makes_room_for_the_job_that_waits_before_it() {
        let disk = SimDisk::new(1);
        let mut wal = new_log(&disk);
        graven_snapshot::reserve(&disk).expect("room");
        let mut queue = VecDeque::new();
        let write = |wal: &mut Wal<SimDisk>, queue: &mut VecDeque<DiskJob>, sequence| {
            let frames = vec![record_after(&wal.tail())];
            queue.push_back(DiskJob { sequence, commit: Index(1), hard_state: None, frames, file_op: None });
            run(wal, queue).expect("no fault")
        };
        (1..=60).for_each(|sequence| assert!(!write(&mut wal, &mut queue, sequence).disk_full));
        graven_snapshot::save(&disk, &checkpoint(50, 100)).expect("room");
        disk.full(Some(disk.used_bytes()));
        let last = (61..).find(|sequence| write(&mut wal, &mut queue, *sequence).disk_full).expect("it fills up");
        let release = Some(FileOp::Release(Index(50)));
        queue.push_back(DiskJob {
            sequence: last + 1,
            commit: Index(1),
            hard_state: None,
            frames: Vec::new(),
            file_op: release,
        });
        let ran = run(&mut wal, &mut queue).expect("no fault");
        assert_eq!((ran.done, ran.disk_full, ran.released), (None, true, Some(Index(50))));
        delete_released(&mut wal, ran.released);
        let ran = run(&mut wal, &mut queue).expect("no fault");
        assert_eq!((ran.done, ran.disk_full, queue.len()), (Some(last + 1), false, 0));
    }
}
