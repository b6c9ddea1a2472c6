//! The state that the uploader's three tasks share. One task uploads the log. A
//! second uploads everything else, so that large files do not delay the recovery point. A third
//! [repairs](super::repair) objects.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use graven_raft::Index;
use graven_wal::{Disk, LogReader};

use super::backoff::JobPauses;
use super::listing::{Listing, Runs};
use super::objects::Base;
use super::store::BucketError;
use super::writes::Writes;
use crate::features::bucket::findings::{Findings, Problem};
use crate::features::bucket::object_names::{LogName, Name};
use crate::features::bucket::task::BucketTask;

/// The uploader's timing settings for uploads and deletions.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The time between two uploads of new log entries.
    pub every_ms: u64,
    /// How long backups are kept: how far into the past a restore can go.
    pub keep_ms: u64,
    /// The longest time between two backup manifests.
    pub base_ms: u64,
    /// A new backup manifest (base) is due when the checkpoint has advanced by about this many
    /// bytes of log entries.
    pub log_bytes: u64,
    /// The interval between two sweeps, which delete unneeded objects. A sweep keeps the first and
    /// the last backup manifest (base) of each interval.
    pub sweep_ms: u64,
    /// How long an object must stay unneeded before it is deleted.
    pub grace_ms: u64,
    /// The period in which the scrub reads every needed object once.
    pub scrub_ms: u64,
}

impl Settings {
    /// The maximum backoff delay of a failing job: three upload intervals, but at most 30 seconds.
    pub(super) fn pause_ms_max(&self) -> u64 {
        (3 * self.every_ms).min(30_000)
    }
}

/// The clocks at the start of a round, read before its [`BucketTask`] is created.
#[derive(Debug, Clone, Copy)]
pub struct Time {
    /// Milliseconds since 1970.
    pub wall_ms: u64,
    /// Milliseconds of a monotonic clock.
    pub steady_ms: u64,
}

/// The state of a leader's uploads.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// A restore has everything that was committed up to this time; `None` if that is unknown.
    pub recovery_point_ms: Option<u64>,
    /// The earliest time that can be restored. Every moment from then up to `recovery_point_ms` can
    /// be restored too.
    pub earliest_ms: Option<u64>,
    /// The index up to which the log needs no upload; `None` before the bucket is first listed.
    pub uploaded: Option<Index>,
    /// The size of the entries that are not uploaded, without compression.
    pub waiting_log_bytes: u64,
    /// The size of the archive files and snapshots that still have to be uploaded or copied to this
    /// cluster's folder in the bucket.
    pub waiting_file_bytes: u64,
    /// Number of archive files that are only in another cluster's folder of the bucket, although
    /// this cluster's archive or backup manifests need them.
    pub inherited_files: u64,
    /// The error of the last attempt to upload log entries; `None` if it succeeded.
    pub log_problem: Option<BucketError>,
    /// The first error outside the log's uploads. If there is none, the error for the first
    /// missing, damaged or unreadable object.
    pub files_problem: Option<BucketError>,
    /// The last error of each failing activity, by its name, such as `listing` or `scrub`. Errors
    /// in uploading the log are in `log_problem` instead.
    pub failing: BTreeMap<&'static str, BucketError>,
    /// The objects that the leader has found missing, damaged or unreadable. Includes those whose
    /// report is not committed yet.
    pub findings: Findings,
}

/// Uploads a leader's data to the bucket. Its methods do blocking disk reads, so the daemon runs it
/// on its own thread.
#[derive(Debug)]
pub struct BucketUploader<D> {
    pub(super) disk: D,
    pub(super) log: LogReader,
    pub(super) settings: Settings,
    pub(super) writes: Writes,
    shared: RefCell<Shared>,
}

/// The state that the upload and repair tasks share during one Raft term. It is never borrowed
/// across a request to the bucket.
#[derive(Debug, Default)]
pub(super) struct Shared {
    term: u64,
    cluster: u128,
    /// `None` until a listing of the bucket has proved consistent with the log. Nothing is written
    /// before that.
    pub(super) inventory: Option<KnownObjects>,
    pub(super) progress: Progress,
    /// The log object that is being uploaded. A retry sends the same object, and so overwrites any
    /// bad copy.
    pub(super) sending: Option<(LogName, Bytes)>,
    pub(super) next_log_ms: u64,
    /// Number of consecutive failed attempts to upload log entries.
    pub(super) failures: u32,
    pub(super) log_backoff: JobPauses<()>,
    pub(super) scrub_problem: Option<BucketError>,
}

/// The leader's inventory of the bucket: the objects that it considers safely stored, and those
/// that it knows to be missing or damaged.
#[derive(Debug, Default)]
pub(super) struct KnownObjects {
    pub(super) objects: Listing,
    pub(super) runs: Runs,
    /// The objects that were added since the last listing began.
    pub(super) fresh: BTreeSet<Name>,
    /// The newest backup manifest (base) that can be read, and whose log entries are uploaded.
    pub(super) newest: Option<Base>,
    /// Whether the backup manifest `newest`, or an object that it needs, is missing or bad.
    pub(super) is_spoiled: bool,
    /// Whether the backup manifest `newest` is broken in a way that writing a new manifest would
    /// fix.
    pub(super) needs_new_base: bool,
    /// The needed objects that are missing, damaged or unreadable. None of them is in `objects`.
    pub(super) findings: BTreeMap<Name, Problem>,
    /// The backoff for rereading each object in `findings`.
    pub(super) rechecks: JobPauses<Name>,
    /// The backup manifests (bases) that the last sweep has marked for deletion.
    pub(super) unneeded_bases: BTreeSet<Name>,
    /// Whether the next sweep should not wait for its interval.
    pub(super) wants_sweep: bool,
    /// The ids of the named snapshots that were already complete in the bucket when this leader
    /// first listed it.
    pub(super) found_snapshots: BTreeSet<u64>,
}

impl KnownObjects {
    pub(super) fn add(&mut self, name: Name, bytes: u64) {
        self.objects.0.insert(name, bytes);
        self.fresh.insert(name);
        self.findings.remove(&name);
        if let Name::Log(log) = name {
            self.runs.add(log);
        }
    }

    /// Records a finding. [`KnownObjects::review`] must follow.
    pub(super) fn report(&mut self, name: Name, problem: Problem) {
        self.fresh.remove(&name);
        self.findings.entry(name).or_insert(problem);
        if self.objects.0.remove(&name).is_some() && matches!(name, Name::Log(_)) {
            self.runs = self.objects.runs();
        }
    }

    /// Marks the object `name` as missing or damaged, if it is in the inventory. If it belongs to a
    /// snapshot, marks all objects of that snapshot.
    pub(super) fn distrust(&mut self, name: Name, problem: Problem, task: &BucketTask) {
        for (name, _) in self.objects.siblings(name).collect::<Vec<_>>() {
            self.report(name, problem);
        }
        self.review(task);
    }

    /// Stops reporting a missing or damaged log object if other objects also hold its needed
    /// entries. Then checks whether the newest backup manifest needs any object that is missing.
    pub(super) fn review(&mut self, task: &BucketTask) {
        let checkpoint = |name: &Name| if let Name::Base(base) = name { Some(base.checkpoint) } else { None };
        let checkpoints = self.objects.0.keys().map_while(checkpoint).chain(self.findings.keys().map_while(checkpoint));
        let begins = checkpoints.min().unwrap_or(Index::ZERO);
        let is_covered = |log: &LogName| self.runs.end(begins.max(log.first.previous())) >= log.last;
        self.findings.retain(|name, _| !matches!(name, Name::Log(log) if is_covered(log)));
        self.rechecks.retain(|name| self.findings.contains_key(name));

        let Some(base) = &self.newest else { return };
        let is_gone = !self.objects.0.contains_key(&Name::Base(base.name));
        self.is_spoiled = is_gone || self.objects.lacks(base, task.cluster).next().is_some();
        self.needs_new_base = is_gone || (self.is_spoiled && self.lacks_avoidably(base, task));
    }

    /// Whether the backup manifest `base` needs a missing object that a new manifest could do
    /// without. If so, writing a new manifest helps. It does not help if the missing object is a
    /// file of the current archive, because every new manifest needs those.
    pub(super) fn lacks_avoidably(&self, base: &Base, task: &BucketTask) -> bool {
        let unavoidable: BTreeSet<Name> = self.objects.lacks_files(task.archive.list(), task.cluster).collect();
        self.objects.lacks(base, task.cluster).any(|name| !unavoidable.contains(&name))
    }

    pub(super) fn has_finding_in(&self, entries: LogName) -> bool {
        self.findings.keys().any(|name| matches!(name, Name::Log(log) if log.overlaps(entries)))
    }

    /// The missing, damaged or unreadable objects, in the form that is replicated through the log.
    pub(super) fn published(&self, cluster: u128) -> Findings {
        Findings::new(cluster, self.findings.iter().map(|(name, problem)| (*name, *problem)))
    }

    /// The newest backup manifest (base), if log uploads can continue from it without a gap. `None`
    /// if `log` has already deleted entries that are not uploaded.
    pub(super) fn continued(&self, log: &LogReader) -> Option<&Base> {
        self.newest.as_ref().filter(|base| self.runs.end(base.name.checkpoint) >= Index(log.base().index))
    }

    /// The index of the checkpoint after which the log must be uploaded; 0 if the whole log must
    /// be.
    pub(super) fn anchor(&self, log: &LogReader, task: &BucketTask) -> Index {
        match (self.continued(log), Index(log.base().index)) {
            (Some(base), _) => base.name.checkpoint,
            (None, Index::ZERO) => Index::ZERO,
            (None, begins) => task.checkpoint.unwrap_or(begins),
        }
    }
}

impl<D: Disk> BucketUploader<D> {
    /// Creates an uploader for `log` and the files on `disk`.
    pub fn new(disk: D, log: LogReader, settings: Settings) -> BucketUploader<D> {
        BucketUploader { disk, log, settings, writes: Writes::default(), shared: RefCell::default() }
    }

    /// The state of the uploads in `term`.
    pub fn progress(&self, term: u64) -> Progress {
        let shared = self.shared.borrow();
        if shared.term != term {
            return Progress::default();
        }

        let mut progress = shared.progress.clone();
        if let Some(inventory) = &shared.inventory {
            progress.findings = inventory.published(shared.cluster);
        }
        progress.failing.extend(shared.scrub_problem.clone().map(|cause| ("scrub", cause)));
        let failure = progress.files_problem.take().or_else(|| progress.failing.values().next().cloned());
        progress.files_problem = failure.or_else(|| progress.findings.first_error());
        progress
    }

    /// The backup manifests (bases) that are marked for deletion after their grace period.
    pub fn unneeded_bases(&self) -> BTreeSet<Name> {
        self.shared.borrow().inventory.as_ref().map(|inventory| inventory.unneeded_bases.clone()).unwrap_or_default()
    }

    /// The shared state of the task's term; `None` if a later term has begun.
    pub(super) fn shared(&self, task: &BucketTask) -> Option<RefMut<'_, Shared>> {
        let mut shared = self.shared.borrow_mut();
        if shared.term < task.term() {
            *shared = Shared { term: task.term(), cluster: task.cluster, ..Shared::default() };
        }
        Some(shared).filter(|shared| shared.term == task.term())
    }

    pub(super) fn inventory(&self, task: &BucketTask) -> Option<RefMut<'_, KnownObjects>> {
        RefMut::filter_map(self.shared(task)?, |shared| shared.inventory.as_mut()).ok()
    }

    /// Adds an object to the inventory of known objects, after it was uploaded and read back.
    pub(super) fn note(&self, task: &BucketTask, name: Name, bytes: u64) {
        if let Some(mut inventory) = self.inventory(task) {
            inventory.add(name, bytes);
        }
    }
}
