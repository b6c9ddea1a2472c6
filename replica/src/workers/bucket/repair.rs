//! The task that finds and repairs bad objects. It runs on every node.
//!
//! A [finding](crate::features::bucket::findings) reports that an object in the bucket is missing,
//! damaged or unreadable. Each node uploads its own copy of such an object. The leader reads the
//! object again, and clears the finding if it is intact. The leader also scrubs all other objects.
//!
//! The scrub keeps no position that a restart could lose. The hash of an object's key gives the
//! object a fixed time in each period of the wall clock. The leader reads the object when that time
//! passes.

use std::collections::BTreeSet;

use bytes::Bytes;
use graven_raft::Index;
use graven_wal::Disk;
use xxhash_rust::xxh3::xxh3_64;

use super::backoff::JobPauses;
use super::inspect::inspect;
use super::listing::Listing;
use super::objects::{build_log, read_object};
use super::restore::read_snapshot;
use super::store::{BucketError, Store};
use super::uploader::{BucketUploader, Time};
use crate::features::archive::table::FileId;
use crate::features::bucket::findings::Problem;
use crate::features::bucket::object_names::Name;
use crate::features::bucket::task::{BucketTask, RepairTask};
use crate::workers::archive::file::assemble;

/// How many times per scrub period the scrub looks for objects that are due for verification.
const SCRUB_STEPS: u64 = 1024;

/// The state of the task that scrubs and repairs.
#[derive(Debug, Default)]
pub struct Repairs {
    /// The objects in which this node's own reads have met damage.
    suspects: BTreeSet<Name>,
    uploads: JobPauses<Name>,
    /// The wall-clock time up to which objects that are due for a scrub have been queued.
    scrubbed_ms: Option<u64>,
    due: BTreeSet<Name>,
    scrub_backoff: JobPauses<()>,
}

impl Repairs {
    /// Schedules the objects of these files to be checked next; see
    /// [`take_suspects`](crate::workers::archive::reader::RecordReader::take_suspects).
    pub fn suspect(&mut self, files: BTreeSet<FileId>) {
        self.suspects.extend(files.into_iter().map(Name::Archive));
    }
}

impl<D: Disk> BucketUploader<D> {
    /// Runs one round of repairs: uploads one missing or damaged object again. A leader also
    /// rereads one object that is reported as bad, and scrubs one other object. Returns whether the
    /// next round should follow soon.
    pub async fn repair_round(&self, repairs: &mut Repairs, store: &dyn Store, task: &RepairTask, time: Time) -> bool {
        repairs.due.extend(&repairs.suspects);
        let has_repaired = self.maybe_repair(repairs, store, task, time).await;

        let Some(task) = &task.leading else {
            repairs.due.clear();
            repairs.scrubbed_ms = None;
            return has_repaired;
        };
        let has_rechecked = self.maybe_recheck(store, task, time).await;
        if time.steady_ms < repairs.scrub_backoff.due_ms(&()) {
            return false;
        }

        let scrubbed = self.maybe_scrub(repairs, store, task, time).await;
        if scrubbed.is_err() {
            repairs.scrub_backoff.postpone((), time.steady_ms, &self.settings, self.settings.pause_ms_max());
        } else {
            repairs.scrub_backoff = JobPauses::default();
        }
        if let Some(mut shared) = self.shared(task) {
            shared.scrub_problem = scrubbed.clone().err();
        }
        scrubbed.is_ok_and(|has_scrubbed| has_scrubbed || has_rechecked || has_repaired)
    }

    /// Records the missing and damaged objects that a [verification](super::restore::verify) of the
    /// bucket has found. All objects known to be bad are then read again, because an operator may
    /// have restored them.
    pub fn on_verified(&self, task: &BucketTask, losses: &[BucketError]) {
        let Some(mut inventory) = self.inventory(task) else { return };
        inventory.rechecks = JobPauses::default();
        inventory.wants_sweep |= !losses.is_empty() || !inventory.findings.is_empty();

        for loss in losses {
            let (key, problem) = match loss {
                BucketError::Missing(key) => (key, Problem::Missing),
                BucketError::Damaged(key) => (key, Problem::Damaged),
                _ => continue,
            };
            if let Some((_, name)) = Name::of_key(key).filter(|(cluster, _)| *cluster == task.cluster) {
                inventory.distrust(name, problem, task);
            }
        }
    }

    async fn maybe_repair(&self, repairs: &mut Repairs, store: &dyn Store, task: &RepairTask, time: Time) -> bool {
        let found = task.archive.findings.of(task.cluster).map(|(name, _)| name);
        let wanted: BTreeSet<Name> = found.chain(repairs.suspects.iter().copied()).collect();
        repairs.uploads.retain(|name| wanted.contains(name));

        let next = wanted.into_iter().min_by_key(|name| repairs.uploads.due_ms(name));
        let Some(wanted) = next.filter(|name| repairs.uploads.due_ms(name) <= time.steady_ms) else { return false };
        repairs.uploads.postpone(wanted, time.steady_ms, &self.settings, self.settings.sweep_ms);

        // Read the object first, because another node may have repaired it already. A failed upload
        // is repeated after its pause.
        if let Some((name, bytes)) = self.local_copy(task, wanted)
            && read_object(store, task.cluster, name).await.is_err()
            && self.writes.put_verified(store, task.cluster, name, bytes).await.is_err()
        {
            return false;
        }
        repairs.suspects.remove(&wanted);
        true
    }

    /// Rebuilds the object `name` from this node's verified data. The returned name differs only if
    /// `name` is a placeholder for a gap in the uploaded log.
    fn local_copy(&self, task: &RepairTask, name: Name) -> Option<(Name, Bytes)> {
        match name {
            Name::Archive(id) => {
                let list = task.archive.list();
                let file = list.files.iter().find(|file| file.id == id && list.home_of(file) == Some(task.cluster))?;
                Some((name, assemble(&self.disk, file, |_, _| None).ok()?.into()))
            }
            Name::Log(log) if Index(self.log.base().index) < log.first && log.last <= task.committed => {
                let (built, bytes) = build_log(&self.log, log.first, log.last).ok()?;
                Some((Name::Log(built), bytes))
            }
            Name::Checkpoint { index, .. } => {
                let bytes = graven_snapshot::load(&self.disk, index.0).ok()?.encode();
                name.matches(&bytes).then(|| (name, bytes.into()))
            }
            // These objects are not rebuilt here. Instead, the leader writes a new backup manifest,
            // from which a restore needs neither the older manifests nor the earlier log. It also
            // uploads the current snapshots again.
            Name::Log(_) | Name::Base(_) | Name::Snapshot { .. } => None,
        }
    }

    async fn maybe_recheck(&self, store: &dyn Store, task: &BucketTask, time: Time) -> bool {
        let Some(name) = self.next_recheck(task, time) else { return false };
        let Ok(bytes) = read_object(store, task.cluster, name).await else { return false };

        // Return the object to the inventory only if it is still reported as bad. Otherwise it may
        // have been marked for deletion during the read, and nothing may rely on it.
        if let Some(mut inventory) = self.inventory(task).filter(|inventory| inventory.findings.contains_key(&name)) {
            inventory.add(name, bytes.len() as u64);
        }
        true
    }

    fn next_recheck(&self, task: &BucketTask, time: Time) -> Option<Name> {
        let mut inventory = self.inventory(task)?;
        // Skip damaged parts of snapshots: a single part has no checksum to verify it with.
        let checkable =
            inventory.findings.iter().filter(|found| !matches!(found, (Name::Snapshot { .. }, Problem::Damaged)));
        let name = checkable.map(|(name, _)| *name).min_by_key(|name| inventory.rechecks.due_ms(name))?;
        if inventory.rechecks.due_ms(&name) > time.steady_ms {
            return None;
        }

        inventory.rechecks.postpone(name, time.steady_ms, &self.settings, self.settings.sweep_ms);
        if matches!(name, Name::Log(log) if log.is_gap()) {
            // This name stands for a gap in the uploaded log, so there is no object to read.
            // Request a new listing of the bucket, which shows whether an object has filled the
            // gap.
            inventory.wants_sweep = true;
            return None;
        }
        Some(name)
    }

    async fn maybe_scrub(
        &self,
        repairs: &mut Repairs,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<bool, BucketError> {
        if repairs.due.is_empty() {
            self.queue_due(repairs, task, time);
        }
        let Some(name) = repairs.due.first().copied() else { return Ok(false) };

        if self.inventory(task).is_some_and(|inventory| inventory.objects.0.contains_key(&name))
            && let Err(problem) = inspect(store, task.cluster, async || self.check(store, task, name).await).await?
            && let Some(mut inventory) = self.inventory(task)
        {
            inventory.distrust(name, problem, task);
        }
        repairs.due.remove(&name);
        Ok(true)
    }

    /// Queues the objects whose scrub times have passed since the last call.
    fn queue_due(&self, repairs: &mut Repairs, task: &BucketTask, time: Time) {
        let Some(inventory) = self.inventory(task) else { return };
        let period_ms = self.settings.scrub_ms.max(1);
        let step_ms = period_ms / SCRUB_STEPS;

        // A new leader starts two time slices (`step_ms`) in the past, because its predecessor
        // might not have finished scrubbing them.
        let from_ms = repairs.scrubbed_ms.unwrap_or(time.wall_ms.saturating_sub(2 * step_ms)).min(time.wall_ms);
        repairs.scrubbed_ms = Some(from_ms);
        if time.wall_ms - from_ms < step_ms {
            return;
        }

        let is_due = |name: &&Name| {
            let moment_ms = xxh3_64(name.key(task.cluster).as_bytes()) % period_ms;
            (moment_ms + period_ms - from_ms % period_ms) % period_ms < time.wall_ms - from_ms
        };
        repairs.due.extend(inventory.objects.0.keys().filter(is_due));
        repairs.scrubbed_ms = Some(time.wall_ms);
    }

    /// Reads and verifies the object `name`. A snapshot may be split into several objects. If it is
    /// in `task.snapshots`, the call for its first object verifies all of them, and the calls for
    /// the others do nothing.
    async fn check(&self, store: &dyn Store, task: &BucketTask, name: Name) -> Result<(), BucketError> {
        let meta = task.snapshots.iter().find(|meta| matches!(name, Name::Snapshot { id, .. } if id == meta.id));
        let Some(meta) = meta else { return read_object(store, task.cluster, name).await.map(drop) };

        let parts = self
            .inventory(task)
            .map(|inventory| Listing(inventory.objects.siblings(name).collect()))
            .unwrap_or_default();
        if parts.parts_of(meta).is_some_and(|parts| parts[0] == name) {
            read_snapshot((store, task.cluster, &parts), meta, &mut |_| {}).await?;
        }
        Ok(())
    }
}
