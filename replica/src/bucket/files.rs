//! The lane that uploads archive files, named snapshots and bases, and that [sweeps](super::sweep).

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use bytes::Bytes;
use graven_snapshot::body::{self, BodyReader};
use graven_wal::Disk;
use xxhash_rust::xxh3::xxh3_64;

use super::backoff::Backoff;
use super::findings::Problem;
use super::keeper::{BucketKeeper, Ledger, Settings, Time};
use super::names::{BaseName, Name, folder};
use super::objects::{Base, BaseCheckpoint, read_file};
use super::store::{BucketError, Store, put_verified};
use super::sweep::Sweeps;
use super::table::BucketCommand;
use super::task::BucketTask;
use crate::archive::file::assemble;
use crate::archive::table::{ArchiveFile, FileId, FileList};
use crate::snapshots::table::SnapshotMeta;

/// Maximum size of one object of a snapshot.
const PART_BYTES: u64 = 64 << 20;
/// Maximum number of files in one [`BucketCommand::Uploaded`].
const UPLOADED_MAX: usize = 64;
/// A failing job pauses for at most three intervals of uploads, and at most this long.
const PAUSE_MS_MAX: u64 = 30_000;

/// A piece of work that fails and is retried independently of all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Listing,
    Deletion,
    Base,
    Upload(Name),
}

impl Job {
    /// The name of the job's task in the status.
    fn task(self) -> &'static str {
        match self {
            Job::Listing => "listing",
            Job::Deletion => "deletion",
            Job::Base => "base",
            Job::Upload(_) => "files",
        }
    }
}

/// The state of the lane that uploads everything but the log.
#[derive(Debug, Default)]
pub struct FilesLane {
    term: u64,
    pub(super) sweeps: Sweeps,
    /// The files that were read back in this term, and whose `Uploaded` is not committed.
    verified: BTreeSet<FileId>,
    /// The base that waits for its claim and its entries.
    planned: Option<(Base, Bytes)>,
    /// The error of each job whose last attempt has failed.
    failed: BTreeMap<Job, BucketError>,
    backoff: Backoff<Job>,
    /// The jobs that have failed in the last round. Their pauses begin with the next round,
    /// because a failure may take longer than its pause.
    just_failed: Vec<Job>,
    /// When a claim may be repeated next. The log's time may ignore a leader whose clock is ahead.
    next_repeat_ms: u64,
    /// The inherited files that the newest base of their source cluster refers to; reset to `None`
    /// by each listing. They are copied last, because that cluster deletes the other files first.
    pub(super) lasting: Option<BTreeSet<FileId>>,
    /// Whether the last round has done something, so that the next should follow soon.
    pub is_busy: bool,
}

impl FilesLane {
    fn is_due(&self, job: Job, time: Time) -> bool {
        self.backoff.due_ms(&job) <= time.steady_ms && !self.just_failed.contains(&job)
    }

    /// Records the result of a job, which is `Ok(false)` if the job had nothing to do. Returns
    /// whether it did something.
    fn record(&mut self, job: Job, result: Result<bool, BucketError>) -> bool {
        match &result {
            Ok(false) => {}
            Ok(true) => _ = self.failed.remove(&job),
            Err(cause) => {
                self.failed.insert(job, cause.clone());
                self.just_failed.push(job);
            }
        }
        result == Ok(true)
    }

    /// Ends the pauses of failed uploads, whose sources an operator may have put back.
    pub(super) fn retry_uploads(&mut self) {
        self.backoff.retain(|job| !matches!(job, Job::Upload(_)));
    }

    fn pause_failed_jobs(&mut self, time: Time, settings: &Settings) {
        for job in std::mem::take(&mut self.just_failed) {
            // A lost source seldom comes back, and each attempt may transfer a whole file.
            let is_lost = matches!(job, Job::Upload(_)) && self.failed.get(&job).is_some_and(BucketError::is_loss);
            let max_ms = if is_lost { settings.sweep_ms } else { PAUSE_MS_MAX.min(3 * settings.every_ms) };
            self.backoff.postpone(job, time.steady_ms, settings, max_ms);
        }
        self.backoff.retain(|job| self.failed.contains_key(job));
    }
}

enum Work<'a> {
    File(&'a ArchiveFile),
    Snapshot(&'a SnapshotMeta),
    Base,
    Nothing,
}

fn first_part(meta: &SnapshotMeta) -> Name {
    Name::Snapshot { id: meta.id, timestamp_ms: meta.timestamp_ms, part: 0 }
}

/// The files of the newest base of each cluster from which files are inherited. Best effort,
/// because they only decide the order of copies.
async fn lasting_files(store: &dyn Store, task: &BucketTask) -> BTreeSet<FileId> {
    let (list, mut files) = (task.archive.list(), BTreeSet::new());
    let homes: BTreeSet<u128> = list.files.iter().filter_map(|file| list.home_of(file)).collect();
    for home in homes.into_iter().filter(|home| *home != task.cluster) {
        let keys = store.list(format!("{}/base", folder(home))).await.unwrap_or_default();
        if let Some((_, Name::Base(name))) = keys.iter().filter_map(|(key, _)| Name::of_key(key)).max()
            && let Ok(base) = Base::read(store, home, name).await
        {
            files.extend(base.list.files.iter().map(|file| file.id));
        }
    }
    files
}

/// Copies `file` from the folder of `home` to that of `cluster`, unless it is intact there. An
/// operator may have put it there because the source is damaged.
async fn copy_inherited(store: &dyn Store, home: u128, cluster: u128, file: &ArchiveFile) -> Result<(), BucketError> {
    match read_file(store, cluster, file).await {
        Err(cause) if cause.is_loss() => {}
        read => return read.map(drop),
    }

    let name = Name::Archive(file.id);
    store.copy(name.key(home), name.key(cluster)).await?;
    let Err(cause) = read_file(store, cluster, file).await else { return Ok(()) };

    // Name the source if the damage is there, because only it has an earlier version.
    read_file(store, home, file).await?;
    Err(cause)
}

impl<D: Disk> BucketKeeper<D> {
    /// Does one piece of work. `task` must be newer than the end of the lane's last round. Returns
    /// a command for [`Replica::bucket_kept`](crate::Replica::bucket_kept).
    pub async fn files_round(
        &self,
        lane: &mut FilesLane,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Option<BucketCommand> {
        if lane.term != task.term() {
            *lane = FilesLane { term: task.term(), sweeps: lane.sweeps.for_new_term(), ..FilesLane::default() };
        }
        lane.pause_failed_jobs(time, &self.settings);
        if let Some(mut ledger) = self.ledger(task) {
            ledger.review(task);
        }

        lane.is_busy = false;
        if lane.is_due(Job::Listing, time) {
            let surveyed = self.survey(lane, store, task, time).await;
            // A listing has succeeded only when the next round has evaluated it.
            lane.is_busy = lane.sweeps.has_listing() || lane.record(Job::Listing, surveyed);
        }
        if !lane.is_busy {
            lane.is_busy = self.upload(lane, store, task, time).await;
        }

        let command = self.conclude(lane, task, time);
        lane.is_busy |= command.is_some();
        command
    }

    /// Updates the progress after a round, and chooses the command to propose.
    fn conclude(&self, lane: &mut FilesLane, task: &BucketTask, time: Time) -> Option<BucketCommand> {
        let mut shared = self.shared(task)?;
        shared.progress.files_problem = lane.sweeps.foreign.map(|name| BucketError::Foreign(name.key(task.cluster)));
        shared.progress.failing = lane.failed.iter().map(|(job, cause)| (job.task(), cause.clone())).collect();

        let list = task.archive.list();
        let elsewhere = || list.files.iter().filter(|file| list.home_of(file) != Some(task.cluster));
        shared.progress.inherited_files = elsewhere().filter(|file| list.home_of(file).is_some()).count() as u64;
        let objects = shared.ledger.as_ref().map(|ledger| &ledger.objects);
        let snapshots = task.snapshots.iter().filter(|meta| objects.is_some_and(|it| it.parts_of(meta).is_none()));
        shared.progress.waiting_file_bytes =
            elsewhere().map(|file| file.bytes).chain(snapshots.map(|meta| meta.bytes)).sum();

        let ledger = shared.ledger.as_ref()?;
        let objects = &ledger.objects;
        let is_verified = |file: &&ArchiveFile| lane.verified.contains(&file.id) && objects.has_file(file);
        lane.verified = elsewhere().filter(is_verified).map(|file| file.id).collect();
        let claim = lane.planned.as_ref().map(|(base, _)| base.name).filter(|it| !task.archive.claims.contains(it));
        let files: Vec<FileId> = lane.verified.iter().copied().take(UPLOADED_MAX).collect();
        let uploaded = (!files.is_empty()).then_some(BucketCommand::Uploaded(task.cluster, files));

        let findings = ledger.published(task.cluster);
        let has_news = task.replicates_findings && findings != *task.archive.findings;
        let findings = has_news.then_some(BucketCommand::Findings(findings));

        if let Some(command) = claim.map(BucketCommand::Claim).or(findings).or(uploaded) {
            return Some(command);
        }

        // Bases are written and expire by the log's time. A repeated claim moves it on.
        let is_quiet = time.wall_ms.saturating_sub(task.at.timestamp_ms) >= self.settings.base_ms;
        let newest = ledger.newest.as_ref().filter(|_| is_quiet && time.steady_ms >= lane.next_repeat_ms)?;
        lane.next_repeat_ms = time.steady_ms + self.settings.sweep_ms;
        Some(BucketCommand::Claim(newest.name))
    }

    /// Deletes some objects, and uploads one. Returns whether either has succeeded.
    async fn upload(&self, lane: &mut FilesLane, store: &dyn Store, task: &BucketTask, time: Time) -> bool {
        // Deletions go first, because a full bucket refuses the uploads.
        let mut has_deleted = false;
        if lane.is_due(Job::Deletion, time) {
            let deleted = self.delete_some(lane, store, task).await;
            has_deleted = deleted == Ok(true);
            lane.record(Job::Deletion, deleted.map(|_| true));
        }

        if lane.is_due(Job::Base, time) {
            let written = self.maybe_write_base(lane, store, task).await;
            if lane.record(Job::Base, written) {
                return true;
            }
        }

        if lane.lasting.is_none() && self.ledger(task).is_some() {
            lane.lasting = Some(lasting_files(store, task).await);
        }
        let work = self.ledger(task).map_or(Work::Nothing, |ledger| self.next_work(lane, &ledger, task, time));
        let (job, done) = match work {
            Work::File(file) => {
                let done = self.upload_file(store, task, file).await;
                lane.verified.extend(done.is_ok().then_some(file.id));
                (Job::Upload(Name::Archive(file.id)), done)
            }
            Work::Snapshot(meta) => (Job::Upload(first_part(meta)), self.upload_snapshot(store, task, meta).await),
            Work::Base => (Job::Base, self.plan_base(lane, store, task).await),
            Work::Nothing => return has_deleted,
        };
        lane.record(job, done.map(|()| true)) || has_deleted
    }

    /// Chooses the next upload, and forgets the failures of those that are no longer wanted.
    fn next_work<'a>(&self, lane: &mut FilesLane, ledger: &Ledger, task: &'a BucketTask, time: Time) -> Work<'a> {
        let list = task.archive.list();
        let job_of = |file: &ArchiveFile| Job::Upload(Name::Archive(file.id));
        let is_inherited = |file: &ArchiveFile| list.home_of(file).is_some_and(|home| home != task.cluster);
        // Only another node or an operator can bring such a file back, so nothing waits for it.
        let is_lost = |file: &ArchiveFile| {
            list.home_of(file) == Some(task.cluster)
                && ledger.findings.contains_key(&Name::Archive(file.id))
                && self.disk.open(&file.id.name(), None).is_err()
        };
        let is_open = |file: &&ArchiveFile| {
            let is_there = list.home_of(file) == Some(task.cluster) || lane.verified.contains(&file.id);
            file.packed.is_some() && !(is_there && ledger.objects.has_file(file)) && !is_lost(file)
        };
        let is_settled = |file: &ArchiveFile| {
            let is_tried = ledger.objects.has_file(file) || lane.failed.contains_key(&job_of(file));
            is_inherited(file) || (list.home_of(file).is_some() && is_tried) || is_lost(file)
        };

        let files: Vec<&ArchiveFile> = list.files.iter().filter(is_open).collect();
        let mut snapshots = task.snapshots.iter().filter(|meta| ledger.objects.parts_of(meta).is_none());
        let wants_base = lane.planned.is_none()
            && (list.files.iter().all(is_settled) || self.is_first_base(ledger))
            && self.is_base_due(&lane.sweeps, ledger, task, time);

        let mut open = BTreeSet::from([Job::Listing, Job::Deletion]);
        open.extend(files.iter().map(|file| job_of(file)));
        open.extend(snapshots.clone().map(|meta| Job::Upload(first_part(meta))));
        open.extend((wants_base || lane.planned.is_some()).then_some(Job::Base));
        lane.failed.retain(|job, _| open.contains(job));

        if let Some(meta) = snapshots.find(|meta| lane.is_due(Job::Upload(first_part(meta)), time)) {
            Work::Snapshot(meta)
        } else if wants_base && lane.is_due(Job::Base, time) {
            Work::Base
        } else {
            let lasts = |file: &ArchiveFile| lane.lasting.as_ref().is_some_and(|lasting| lasting.contains(&file.id));
            let rank = |file: &&ArchiveFile| (lane.backoff.due_ms(&job_of(file)), is_inherited(file), lasts(file));
            let due = files.into_iter().filter(|file| lane.is_due(job_of(file), time));
            due.min_by_key(rank).map_or(Work::Nothing, Work::File)
        }
    }

    /// Uploads the local copy, or else copies an inherited object.
    async fn upload_file(&self, store: &dyn Store, task: &BucketTask, file: &ArchiveFile) -> Result<(), BucketError> {
        let name = Name::Archive(file.id);
        let key = name.key(task.cluster);
        match (assemble(&self.disk, file, |_, _| None), task.archive.list().home_of(file)) {
            (Ok(bytes), _) => put_verified(store, key, bytes.into()).await?,
            (Err(_), None) => return Err(BucketError::Local(file.id.name())),
            (Err(_), Some(home)) if home == task.cluster => _ = read_file(store, home, file).await?,
            (Err(_), Some(home)) => {
                let copied = copy_inherited(store, home, task.cluster, file).await;
                if let Err(cause) = &copied
                    && cause.is_loss()
                    && let Some(mut ledger) = self.ledger(task)
                {
                    ledger.report(name, Problem::of(cause));
                    ledger.review(task);
                }
                copied?;
            }
        }
        self.note(task, name, file.bytes);
        Ok(())
    }

    async fn upload_snapshot(
        &self,
        store: &dyn Store,
        task: &BucketTask,
        meta: &SnapshotMeta,
    ) -> Result<(), BucketError> {
        let file = body::file_of(meta.id);
        let unreadable = || BucketError::Local(file.clone());
        let mut reader = BodyReader::open(&self.disk, &file).map_err(|_| unreadable())?;
        for part in 0..meta.bytes.div_ceil(PART_BYTES).max(1) {
            let mut bytes = Vec::new();
            reader.by_ref().take(PART_BYTES).read_to_end(&mut bytes).map_err(|_| unreadable())?;
            let (name, size) = (Name::Snapshot { id: meta.id, timestamp_ms: meta.timestamp_ms, part }, bytes.len());
            if size as u64 != PART_BYTES.min(meta.bytes - part * PART_BYTES) {
                return Err(unreadable());
            }
            if self.ledger(task).is_some_and(|ledger| ledger.objects.0.get(&name) != Some(&(size as u64))) {
                put_verified(store, name.key(task.cluster), bytes.into()).await?;
                self.note(task, name, size as u64);
            }
        }
        Ok(())
    }

    /// Whether the next base is the first, and can restore every point in time since entry 1.
    fn is_first_base(&self, ledger: &Ledger) -> bool {
        self.log.base().index == 0 && ledger.objects.bases().is_empty()
    }

    fn is_base_due(&self, sweeps: &Sweeps, ledger: &Ledger, task: &BucketTask, time: Time) -> bool {
        let Some(base) = ledger.continued(&self.log).filter(|_| !ledger.needs_new_base) else {
            return task.checkpoint.is_some() || self.log.base().index == 0;
        };
        let list = task.archive.list();
        let logged_age_ms = task.at.timestamp_ms.saturating_sub(base.name.timestamp_ms);
        let age_ms = logged_age_ms.max(sweeps.counted_age_ms(base.name, time).unwrap_or(0));

        // Entries differ in size, and some have no records, so both measures count.
        let halves = |old: u64, new: u64, end: u64| new > old && new - old >= end.saturating_sub(new);
        let halves_restore = halves(base.name.checkpoint, task.checkpoint.unwrap_or(0), task.at.index)
            || halves(base.checkpoint.map_or(0, |it| it.next_offset), task.checkpoint_offset, task.at.next_offset);
        // The pause grows with the number of bases, which keeps that number in the hundreds.
        let has_rested =
            age_ms >= self.settings.every_ms.saturating_mul((ledger.objects.bases().len() as u64).saturating_sub(1));
        let is_own = |list: &FileList| list.files.iter().all(|file| list.home_of(file) == Some(task.cluster));
        age_ms >= self.settings.base_ms
            || (halves_restore && has_rested)
            || self.bytes_since(base, task) >= self.settings.log_bytes
            || (!is_own(&base.list) && is_own(list))
    }

    /// Estimates the size of the entries between the checkpoints of `base` and of `task`. Uses the
    /// log's average entry size, because those entries may already be deleted.
    fn bytes_since(&self, base: &Base, task: &BucketTask) -> u64 {
        let entry_bytes = self.log.stats().bytes / task.at.index.saturating_sub(self.log.base().index).max(1);
        task.checkpoint.unwrap_or(0).saturating_sub(base.name.checkpoint).saturating_mul(entry_bytes)
    }

    /// Uploads the checkpoint of the next base, and describes that base.
    async fn plan_base(&self, lane: &mut FilesLane, store: &dyn Store, task: &BucketTask) -> Result<(), BucketError> {
        let Some((is_first, before)) = self.ledger(task).map(|ledger| {
            let before = ledger.continued(&self.log).filter(|_| !ledger.needs_new_base);
            (self.is_first_base(&ledger), before.and_then(|base| base.checkpoint))
        }) else {
            return Ok(());
        };
        let newer = task.checkpoint.filter(|index| !is_first && before.is_none_or(|before| before.index < *index));
        let checkpoint = match newer {
            Some(index) => Some(self.upload_checkpoint(store, task, index).await?),
            None => before,
        };
        let mut at = (task.at.index, task.at.timestamp_ms, task.at.next_offset);
        if is_first {
            let first = self.log.header(1).map_err(|_| BucketError::Local("the entry 1".to_owned()))?;
            at = (1, first.timestamp_ms, first.next_offset());
        }
        let needs_files = checkpoint.is_some_and(|checkpoint| checkpoint.next_offset > task.first_offset);
        let mut base = Base {
            name: BaseName {
                index: at.0,
                timestamp_ms: at.1,
                checkpoint: checkpoint.map_or(0, |it| it.index),
                digest: 0,
            },
            next_offset: at.2,
            checkpoint,
            snapshots: task.snapshots.iter().map(|meta| meta.id).collect(),
            list: if needs_files { FileList::clone(task.archive.list()) } else { FileList::default() },
        };
        let bytes = base.seal();
        lane.planned = Some((base, bytes));
        Ok(())
    }

    async fn upload_checkpoint(
        &self,
        store: &dyn Store,
        task: &BucketTask,
        index: u64,
    ) -> Result<BaseCheckpoint, BucketError> {
        let found = graven_snapshot::load(&self.disk, index);
        let found = found.map_err(|_| BucketError::Local(graven_snapshot::name_of(index)))?;
        let bytes = Bytes::from(found.encode());
        let checkpoint = BaseCheckpoint { index, next_offset: found.base.next_offset, digest: xxh3_64(&bytes) };
        put_verified(store, checkpoint.name().key(task.cluster), bytes.clone()).await?;
        self.note(task, checkpoint.name(), bytes.len() as u64);
        Ok(checkpoint)
    }

    /// Writes the planned base, once its claim is committed and its entries are uploaded.
    async fn maybe_write_base(
        &self,
        lane: &mut FilesLane,
        store: &dyn Store,
        task: &BucketTask,
    ) -> Result<bool, BucketError> {
        let Some((base, bytes)) = &lane.planned else { return Ok(false) };
        // The log's lane continues from the anchor, so it fills no gap before that.
        let is_viable = |ledger: &Ledger| {
            ledger.runs.end(base.name.checkpoint) >= ledger.anchor(&self.log, task)
                && !ledger.lacks_avoidably(base, task)
        };
        let Some(is_reached) = self.ledger(task).filter(|it| is_viable(it)).map(|it| it.runs.reach(&base.name)) else {
            lane.planned = None;
            return Ok(false);
        };
        if !task.archive.claims.contains(&base.name) {
            return Ok(false);
        }
        if !is_reached {
            if let Some(mut shared) = self.shared(task) {
                shared.next_log_ms = 0;
            }
            return Ok(false);
        }
        put_verified(store, Name::Base(base.name).key(task.cluster), bytes.clone()).await?;
        if let (Some(mut ledger), Some((base, bytes))) = (self.ledger(task), lane.planned.take()) {
            ledger.add(Name::Base(base.name), bytes.len() as u64);
            ledger.newest = Some(base);
            ledger.review(task);
            // The new base may make bad objects unneeded.
            ledger.wants_sweep |= !ledger.findings.is_empty();
        }
        Ok(true)
    }
}

impl FilesLane {
    /// The base that is not written yet, whose objects a sweep must keep.
    pub(super) fn planned(&self) -> Option<&Base> {
        self.planned.as_ref().map(|(base, _)| base)
    }
}
