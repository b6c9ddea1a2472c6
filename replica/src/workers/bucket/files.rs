//! The task that uploads backup manifests (called *bases*), archive files and named snapshots. It
//! also deletes unneeded objects, in sweeps.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use bytes::Bytes;
use graven_raft::Index;
use graven_snapshot::body::{self, BodyReader};
use graven_wal::{Disk, LogBase};
use xxhash_rust::xxh3::xxh3_64;

use super::backoff::JobPauses;
use super::inherited::{InheritedFile, InheritedFiles};
use super::objects::{Base, BaseCheckpoint, read_file};
use super::store::{BucketError, Store};
use super::sweep::Sweeps;
use super::uploader::{BucketUploader, KnownObjects, Settings, Time};
use crate::effect::values::SnapshotMeta;
use crate::features::archive::table::{ArchiveFile, FileId, FileList};
use crate::features::bucket::findings::Problem;
use crate::features::bucket::object_names::{BaseName, Name, folder};
use crate::features::bucket::task::BucketTask;
use crate::features::bucket::uploads::BucketCommand;
use crate::log_view::Mark;
use crate::offsets::LogOffset;
use crate::workers::archive::file::assemble;

/// Maximum size of one object of a snapshot.
const PART_BYTES: u64 = 64 << 20;
/// Maximum number of files in one [`BucketCommand::Uploaded`].
const UPLOADED_MAX: usize = 64;

/// A unit of work that fails and is retried independently of all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Listing,
    Deletion,
    Base,
    Upload(Name),
}

impl Job {
    /// The name under which the bucket's status reports a failure of this job.
    fn task(self) -> &'static str {
        match self {
            Job::Listing => "listing",
            Job::Deletion => "deletion",
            Job::Base => "base",
            Job::Upload(_) => "files",
        }
    }
}

/// The state of the task that uploads everything but the log.
#[derive(Debug, Default)]
pub struct FileUploads {
    term: u64,
    pub(super) sweeps: Sweeps,
    /// The archive files that were uploaded and read back in this term, but whose `Uploaded`
    /// command is not committed yet.
    verified: BTreeSet<FileId>,
    /// The next backup manifest (base). It is written once the `Claim` command that announces it is
    /// committed, and the log is uploaded up to its index.
    planned: Option<PlannedBase>,
    /// The error of each job whose last attempt has failed.
    failed: BTreeMap<Job, BucketError>,
    backoff: JobPauses<Job>,
    /// The jobs that failed in the last round. Their backoff delays start with the next round,
    /// because the failed attempt may have taken longer than the delay.
    just_failed: Vec<Job>,
    /// The earliest time for the next `Claim` command whose only purpose is to advance an idle
    /// log's timestamp. If the leader's clock is ahead, the log's timestamps might not catch up
    /// with it. The log would then always look idle, and get such commands without pause.
    next_repeat_ms: u64,
    /// The archive files that another cluster's newest backup manifest still refers to. When files
    /// are copied from that cluster's folder, these go last, because that cluster deletes the
    /// others first. Each listing of the bucket resets this to `None`.
    pub(super) lasting: Option<BTreeSet<FileId>>,
    pub(super) inherited: InheritedFiles,
    /// Whether the last round has done something, so that the next should follow soon.
    pub is_busy: bool,
}

impl FileUploads {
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

    /// Resets the backoff of failed uploads, because an operator may have restored their source
    /// files.
    pub(super) fn retry_uploads(&mut self) {
        self.backoff.retain(|job| !matches!(job, Job::Upload(_)));
    }

    fn pause_failed_jobs(&mut self, time: Time, settings: &Settings) {
        for job in std::mem::take(&mut self.just_failed) {
            // Back off for longer if an upload's source is missing or damaged: it seldom comes
            // back, and each attempt may transfer a whole file.
            let is_lost = matches!(job, Job::Upload(_)) && self.failed.get(&job).is_some_and(BucketError::is_loss);
            let max_ms = if is_lost { settings.sweep_ms } else { settings.pause_ms_max() };
            self.backoff.postpone(job, time.steady_ms, settings, max_ms);
        }
        self.backoff.retain(|job| self.failed.contains_key(job));
    }
}

/// A backup manifest (base) that waits for its upload, and its encoded bytes.
#[derive(Debug)]
struct PlannedBase {
    base: Base,
    bytes: Bytes,
}

enum Work<'a> {
    File(&'a ArchiveFile),
    Unlisted(InheritedFile),
    Snapshot(&'a SnapshotMeta),
    Base,
    Nothing,
}

fn first_part(meta: &SnapshotMeta) -> Name {
    Name::Snapshot { id: meta.id, timestamp_ms: meta.timestamp_ms, part: 0 }
}

/// The archive files that other clusters still need for their newest backup manifests. After a
/// restore, this cluster copies archive files from those clusters' folders to its own. The result
/// only decides which files are copied last, so errors are ignored.
async fn lasting_files(store: &dyn Store, task: &BucketTask) -> BTreeSet<FileId> {
    let list = task.archive.list();
    let mut files = BTreeSet::new();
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

/// Copies `file` from the bucket folder of another cluster, `home`, to the folder of `cluster`.
/// Does nothing if an intact copy is already there: an operator may have supplied it because the
/// source is damaged.
async fn copy_inherited(store: &dyn Store, home: u128, cluster: u128, file: &ArchiveFile) -> Result<(), BucketError> {
    match read_file(store, cluster, file).await {
        Err(cause) if cause.is_loss() => {}
        read => return read.map(drop),
    }

    let name = Name::Archive(file.id);
    store.copy(name.key(home), name.key(cluster)).await?;
    let Err(cause) = read_file(store, cluster, file).await else { return Ok(()) };

    // The new copy in this cluster's folder is missing or damaged. If the source object is bad too,
    // report the source instead. An operator could restore an earlier version of the source, but
    // the new copy has none.
    read_file(store, home, file).await?;
    Err(cause)
}

impl<D: Disk> BucketUploader<D> {
    /// Does the next piece of work, such as listing the bucket or uploading one file. `task` is a
    /// copy of the leader's committed state, and must have been created after the previous call
    /// ended. Returns a command for [`Replica::bucket_kept`](crate::Replica::bucket_kept).
    pub async fn files_round(
        &self,
        uploads: &mut FileUploads,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Option<BucketCommand> {
        if uploads.term != task.term() {
            *uploads =
                FileUploads { term: task.term(), sweeps: uploads.sweeps.for_new_term(), ..FileUploads::default() };
        }
        uploads.pause_failed_jobs(time, &self.settings);
        if let Some(mut inventory) = self.inventory(task) {
            inventory.review(task);
        }

        uploads.is_busy = false;
        if uploads.is_due(Job::Listing, time) {
            let listed = self.list_or_evaluate(uploads, store, task, time).await;
            // A new listing is evaluated only in the next call of this function. That can still
            // fail, so do not count the job as successful until then.
            uploads.is_busy = uploads.sweeps.has_listing() || uploads.record(Job::Listing, listed);
        }
        if !uploads.is_busy {
            uploads.is_busy = self.upload(uploads, store, task, time).await;
        }

        let command = self.conclude(uploads, task, time);
        uploads.is_busy |= command.is_some();
        command
    }

    /// Ends a call of `files_round`: updates the upload progress, and chooses the command to
    /// propose to the log.
    fn conclude(&self, uploads: &mut FileUploads, task: &BucketTask, time: Time) -> Option<BucketCommand> {
        let mut shared = self.shared(task)?;
        shared.progress.files_problem = uploads.sweeps.foreign.map(|name| BucketError::Foreign(name.key(task.cluster)));
        shared.progress.failing = uploads.failed.iter().map(|(job, cause)| (job.task(), cause.clone())).collect();

        let list = task.archive.list();
        let elsewhere = || list.files.iter().filter(|file| list.home_of(file) != Some(task.cluster));
        let objects = shared.inventory.as_ref().map(|inventory| &inventory.objects);
        let unlisted = objects.map(|objects| uploads.inherited.unlisted(list, objects)).unwrap_or_default();
        let snapshots =
            task.snapshots.iter().filter(|meta| objects.is_some_and(|objects| objects.parts_of(meta).is_none()));
        // Leave a file out of the upload backlog if it is lost and only older backup manifests need
        // it. It is already reported as a missing or damaged object.
        let findings = shared.inventory.as_ref().map(|inventory| &inventory.findings);
        let is_lost = |file: &ArchiveFile| findings.is_some_and(|found| found.contains_key(&Name::Archive(file.id)));
        let files = elsewhere().chain(unlisted.iter().map(|inherited| &inherited.file).filter(|file| !is_lost(file)));
        shared.progress.waiting_file_bytes = files.map(|file| file.bytes).chain(snapshots.map(|meta| meta.bytes)).sum();
        let inherited = elsewhere().filter(|file| list.home_of(file).is_some());
        shared.progress.inherited_files = (inherited.count() + unlisted.len()) as u64;

        let inventory = shared.inventory.as_ref()?;
        let objects = &inventory.objects;
        let is_verified = |file: &&ArchiveFile| uploads.verified.contains(&file.id) && objects.has_file(file);
        uploads.verified = elsewhere().filter(is_verified).map(|file| file.id).collect();
        let claim = uploads.planned().map(|base| base.name).filter(|name| !task.archive.claims.contains(name));
        let files: Vec<FileId> = uploads.verified.iter().copied().take(UPLOADED_MAX).collect();
        let uploaded = (!files.is_empty()).then_some(BucketCommand::Uploaded(task.cluster, files));

        let findings = inventory.published(task.cluster);
        let has_news = findings != *task.archive.findings;
        let findings = has_news.then_some(BucketCommand::Findings(findings));

        if let Some(command) = claim.map(BucketCommand::Claim).or(findings).or(uploaded) {
            return Some(command);
        }

        // The log's timestamps decide when backup manifests are written and when they expire. So an
        // idle log needs an entry with a newer timestamp. To append one, repeat the `Claim` command
        // that announced the newest manifest.
        let is_quiet = time.wall_ms.saturating_sub(task.at.timestamp_ms) >= self.settings.base_ms;
        let newest = inventory.newest.as_ref().filter(|_| is_quiet && time.steady_ms >= uploads.next_repeat_ms)?;
        uploads.next_repeat_ms = time.steady_ms + self.settings.sweep_ms;
        Some(BucketCommand::Claim(newest.name))
    }

    /// Deletes some objects, and uploads one. Returns whether either has succeeded.
    async fn upload(&self, uploads: &mut FileUploads, store: &dyn Store, task: &BucketTask, time: Time) -> bool {
        // Deletions go first, because a full bucket refuses the uploads.
        let mut has_deleted = false;
        if uploads.is_due(Job::Deletion, time) {
            let deleted = self.delete_some(uploads, store, task).await;
            has_deleted = deleted == Ok(true);
            uploads.record(Job::Deletion, deleted.map(|_| true));
        }

        if uploads.is_due(Job::Base, time) {
            let written = self.maybe_write_base(uploads, store, task).await;
            if uploads.record(Job::Base, written) {
                return true;
            }
        }

        if uploads.lasting.is_none() && self.inventory(task).is_some() {
            uploads.lasting = Some(lasting_files(store, task).await);
        }
        let work =
            self.inventory(task).map_or(Work::Nothing, |inventory| self.next_work(uploads, &inventory, task, time));
        let (job, done) = match work {
            Work::File(file) => {
                let done = self.upload_file(store, task, file).await;
                if done.is_ok() {
                    uploads.verified.insert(file.id);
                }
                (Job::Upload(Name::Archive(file.id)), done)
            }
            Work::Unlisted(InheritedFile { home, file }) => {
                (Job::Upload(Name::Archive(file.id)), self.copy_file(store, task, home, &file).await)
            }
            Work::Snapshot(meta) => (Job::Upload(first_part(meta)), self.upload_snapshot(store, task, meta).await),
            Work::Base => (Job::Base, self.plan_base(uploads, store, task).await),
            Work::Nothing => return has_deleted,
        };
        uploads.record(job, done.map(|()| true)) || has_deleted
    }

    /// Chooses the next upload, and forgets the failures of jobs that are no longer wanted.
    fn next_work<'a>(
        &self,
        uploads: &mut FileUploads,
        inventory: &KnownObjects,
        task: &'a BucketTask,
        time: Time,
    ) -> Work<'a> {
        let list = task.archive.list();
        let job_of = |file: &ArchiveFile| Job::Upload(Name::Archive(file.id));
        let is_inherited = |file: &ArchiveFile| list.home_of(file).is_some_and(|home| home != task.cluster);
        // A file is lost if it is missing or damaged in the bucket, and this node has no copy. Only
        // another node or an operator can bring it back, so it does not delay the next backup
        // manifest.
        let is_lost = |file: &ArchiveFile| {
            list.home_of(file) == Some(task.cluster)
                && inventory.findings.contains_key(&Name::Archive(file.id))
                && self.disk.open(&file.id.name(), None).is_err()
        };
        let is_open = |file: &&ArchiveFile| {
            let is_there = list.home_of(file) == Some(task.cluster) || uploads.verified.contains(&file.id);
            file.packed.is_some() && !(is_there && inventory.objects.has_file(file)) && !is_lost(file)
        };
        let is_settled = |file: &ArchiveFile| {
            let is_tried = inventory.objects.has_file(file) || uploads.failed.contains_key(&job_of(file));
            is_inherited(file) || (list.home_of(file).is_some() && is_tried) || is_lost(file)
        };

        let files: Vec<&ArchiveFile> = list.files.iter().filter(is_open).collect();
        let mut snapshots = task.snapshots.iter().filter(|meta| inventory.objects.parts_of(meta).is_none());
        let wants_base = uploads.planned.is_none()
            && (list.files.iter().all(is_settled) || self.is_first_base(inventory))
            && self.is_base_due(&uploads.sweeps, inventory, task, time);

        let mut open = BTreeSet::from([Job::Listing, Job::Deletion]);
        open.extend(files.iter().map(|file| job_of(file)));
        let unlisted = uploads.inherited.unlisted(list, &inventory.objects);
        open.extend(unlisted.iter().map(|inherited| job_of(&inherited.file)));
        open.extend(snapshots.clone().map(|meta| Job::Upload(first_part(meta))));
        if wants_base || uploads.planned.is_some() {
            open.insert(Job::Base);
        }
        uploads.failed.retain(|job, _| open.contains(job));

        if let Some(meta) = snapshots.find(|meta| uploads.is_due(Job::Upload(first_part(meta)), time)) {
            Work::Snapshot(meta)
        } else if wants_base && uploads.is_due(Job::Base, time) {
            Work::Base
        } else {
            let lasts = |file: &ArchiveFile| uploads.lasting.as_ref().is_some_and(|lasting| lasting.contains(&file.id));
            let rank = |file: &&ArchiveFile| (uploads.backoff.due_ms(&job_of(file)), is_inherited(file), lasts(file));
            let due = files.into_iter().filter(|file| uploads.is_due(job_of(file), time));
            if let Some(file) = due.min_by_key(rank) {
                return Work::File(file);
            }
            let due = unlisted.into_iter().find(|inherited| uploads.is_due(job_of(&inherited.file), time));
            due.cloned().map_or(Work::Nothing, Work::Unlisted)
        }
    }

    /// Uploads this node's copy of an archive file. Without an intact copy, an inherited file is
    /// copied from the other cluster's folder instead.
    async fn upload_file(&self, store: &dyn Store, task: &BucketTask, file: &ArchiveFile) -> Result<(), BucketError> {
        let name = Name::Archive(file.id);
        match (assemble(&self.disk, file, |_, _| None), task.archive.list().home_of(file)) {
            (Ok(bytes), _) => self.writes.put_verified(store, task.cluster, name, bytes.into()).await?,
            (Err(_), None) => return Err(BucketError::Local(file.id.name())),
            (Err(_), Some(home)) if home == task.cluster => _ = read_file(store, home, file).await?,
            (Err(_), Some(home)) => return self.copy_file(store, task, home, file).await,
        }
        self.note(task, name, file.bytes);
        Ok(())
    }

    /// Copies an archive file's object from the folder of the cluster `home` to this cluster's
    /// folder.
    async fn copy_file(
        &self,
        store: &dyn Store,
        task: &BucketTask,
        home: u128,
        file: &ArchiveFile,
    ) -> Result<(), BucketError> {
        let name = Name::Archive(file.id);
        let copied = copy_inherited(store, home, task.cluster, file).await;
        match (&copied, self.inventory(task)) {
            (Ok(()), Some(mut inventory)) => inventory.add(name, file.bytes),
            (Err(cause), Some(mut inventory)) if cause.is_loss() => {
                inventory.report(name, Problem::of(cause));
                inventory.review(task);
            }
            _ => {}
        }
        copied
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
            let name = Name::Snapshot { id: meta.id, timestamp_ms: meta.timestamp_ms, part };
            let size = bytes.len() as u64;
            if size != PART_BYTES.min(meta.bytes - part * PART_BYTES) {
                return Err(unreadable());
            }
            if self.inventory(task).is_some_and(|inventory| inventory.objects.0.get(&name) != Some(&size)) {
                self.writes.put_verified(store, task.cluster, name, bytes.into()).await?;
                self.note(task, name, size);
            }
        }
        Ok(())
    }

    /// Whether the next backup manifest (base) is the bucket's first, and the log still begins at
    /// entry 1. Such a base can restore every point in time.
    fn is_first_base(&self, inventory: &KnownObjects) -> bool {
        self.log.base().index == 0 && inventory.objects.bases().is_empty()
    }

    fn is_base_due(&self, sweeps: &Sweeps, inventory: &KnownObjects, task: &BucketTask, time: Time) -> bool {
        let Some(base) = inventory.continued(&self.log).filter(|_| !inventory.needs_new_base) else {
            return task.checkpoint.is_some() || self.log.base().index == 0;
        };

        let list = task.archive.list();
        let logged_age_ms = task.at.timestamp_ms.saturating_sub(base.name.timestamp_ms);
        let age_ms = logged_age_ms.max(sweeps.counted_age_ms(base.name, time).unwrap_or(0));

        // A new backup manifest is due if it halves the log that a restore replays. Both entries
        // and records are counted, because entries differ in size and some have no records.
        let halves = |saved: u64, left: u64| saved > 0 && saved >= left;
        let new_index = task.checkpoint.unwrap_or(Index::ZERO);
        let old_offset = base.checkpoint.map_or(LogOffset::ZERO, |checkpoint| checkpoint.next_offset);
        let new_offset = task.checkpoint_offset;
        let halves_restore = halves(new_index.since(base.name.checkpoint), task.at.index.since(new_index))
            || halves(new_offset.since(old_offset), task.at.next_offset.since(new_offset));
        // The minimum interval between backup manifests (bases) grows with their number, which
        // keeps that number in the hundreds.
        let has_rested =
            age_ms >= self.settings.every_ms.saturating_mul((inventory.objects.bases().len() as u64).saturating_sub(1));

        let is_own = |list: &FileList| list.files.iter().all(|file| list.home_of(file) == Some(task.cluster));
        age_ms >= self.settings.base_ms
            || (halves_restore && has_rested)
            || self.bytes_since(base, task) >= self.settings.log_bytes
            || (!is_own(&base.list) && is_own(list))
    }

    /// Estimates the size of the log entries between two checkpoints: that of the backup manifest
    /// `base`, and the newest local one, `task.checkpoint`. Uses the log's average entry size,
    /// because those entries may already be deleted.
    fn bytes_since(&self, base: &Base, task: &BucketTask) -> u64 {
        let entry_bytes = self.log.stats().bytes / task.at.index.since(Index(self.log.base().index)).max(1);
        task.checkpoint.unwrap_or(Index::ZERO).since(base.name.checkpoint).saturating_mul(entry_bytes)
    }

    /// Prepares the next backup manifest, and uploads the checkpoint that it refers to.
    async fn plan_base(
        &self,
        uploads: &mut FileUploads,
        store: &dyn Store,
        task: &BucketTask,
    ) -> Result<(), BucketError> {
        let Some((is_first, before)) = self.inventory(task).map(|inventory| {
            let before = inventory.continued(&self.log).filter(|_| !inventory.needs_new_base);
            (self.is_first_base(&inventory), before.and_then(|base| base.checkpoint))
        }) else {
            return Ok(());
        };

        let newer = task.checkpoint.filter(|index| !is_first && before.is_none_or(|before| before.index < *index));
        let checkpoint = match newer {
            Some(index) => Some(self.upload_checkpoint(store, task, index).await?),
            None => before,
        };

        let at = if is_first {
            let first = self.log.header(1).map_err(|_| BucketError::Local("the entry 1".to_owned()))?;
            Mark::from(LogBase::after(&first))
        } else {
            task.at
        };
        let needs_files = checkpoint.is_some_and(|checkpoint| checkpoint.next_offset > task.first_offset);
        let mut base = Base {
            name: BaseName {
                index: at.index,
                timestamp_ms: at.timestamp_ms,
                checkpoint: checkpoint.map_or(Index::ZERO, |checkpoint| checkpoint.index),
                digest: 0,
            },
            next_offset: at.next_offset,
            checkpoint,
            snapshots: task.snapshots.iter().map(|meta| meta.id).collect(),
            list: if needs_files { FileList::clone(task.archive.list()) } else { FileList::default() },
        };
        let bytes = base.seal();
        uploads.inherited.add(&base, task.cluster);
        uploads.planned = Some(PlannedBase { base, bytes });
        Ok(())
    }

    async fn upload_checkpoint(
        &self,
        store: &dyn Store,
        task: &BucketTask,
        index: Index,
    ) -> Result<BaseCheckpoint, BucketError> {
        let found = graven_snapshot::load(&self.disk, index.0);
        let found = found.map_err(|_| BucketError::Local(graven_snapshot::name_of(index.0)))?;
        let bytes = Bytes::from(found.encode());
        let next_offset = LogOffset(found.base.next_offset);
        let checkpoint = BaseCheckpoint { index, next_offset, digest: xxh3_64(&bytes) };
        self.writes.put_verified(store, task.cluster, checkpoint.name(), bytes.clone()).await?;
        self.note(task, checkpoint.name(), bytes.len() as u64);
        Ok(checkpoint)
    }

    /// Writes the planned backup manifest once two conditions hold. The `Claim` command that
    /// announces the manifest must be committed. The log must be uploaded up to the earliest entry
    /// to which the manifest can restore.
    async fn maybe_write_base(
        &self,
        uploads: &mut FileUploads,
        store: &dyn Store,
        task: &BucketTask,
    ) -> Result<bool, BucketError> {
        let Some(PlannedBase { base, bytes }) = &uploads.planned else { return Ok(false) };
        // Abandon the planned manifest if the uploaded log has a gap between the manifest's
        // checkpoint and the point from which uploads continue (`anchor`). Such a gap would never
        // be filled.
        let is_viable = |inventory: &KnownObjects| {
            inventory.runs.end(base.name.checkpoint) >= inventory.anchor(&self.log, task)
                && !inventory.lacks_avoidably(base, task)
        };
        let Some(is_reached) = self
            .inventory(task)
            .filter(|inventory| is_viable(inventory))
            .map(|inventory| inventory.runs.reach(&base.name))
        else {
            uploads.planned = None;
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

        self.writes.put_verified(store, task.cluster, Name::Base(base.name), bytes.clone()).await?;
        let written = uploads.planned.take();
        if let Some(mut inventory) = self.inventory(task)
            && let Some(PlannedBase { base, bytes }) = written
        {
            inventory.add(Name::Base(base.name), bytes.len() as u64);
            inventory.newest = Some(base);
            inventory.review(task);
            // The new manifest may make missing or damaged objects unneeded. Look for unneeded
            // objects soon, so that those are not reported any longer.
            inventory.wants_sweep |= !inventory.findings.is_empty();
        }
        Ok(true)
    }
}

impl FileUploads {
    /// The backup manifest (base) that will be uploaded next. A sweep must keep the objects that
    /// this manifest refers to.
    pub(super) fn planned(&self) -> Option<&Base> {
        self.planned.as_ref().map(|planned| &planned.base)
    }
}
