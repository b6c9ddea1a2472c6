//! The task that uploads committed entries, and so advances the recovery point.
//!
//! The leader calls [`BucketUploader::log_round`] in a loop. A round packs the next entries into a
//! *log object*, uploads it, and reads it back. After a failure and a growing pause, the task
//! tries the same object again.
//!
//! A restore begins at a backup manifest (*base*) and replays log objects from there. So each round
//! also works out which period can be restored. The end of that period is the *recovery point*.

use bytes::Bytes;
use graven_raft::Index;
use graven_wal::Disk;

use super::backoff::JobPauses;
use super::objects::{LOG_OBJECT_BYTES, build_log};
use super::store::{BucketError, Store};
use super::uploader::{BucketUploader, KnownObjects, Shared, Time};
use crate::features::bucket::object_names::{LogName, Name};
use crate::features::bucket::task::BucketTask;

impl<D: Disk> BucketUploader<D> {
    /// Uploads one log object, if one is due. Returns whether it did.
    pub async fn log_round(&self, store: &dyn Store, task: &BucketTask, time: Time) -> bool {
        if let Some(mut shared) = self.shared(task).filter(|shared| time.steady_ms < shared.log_backoff.due_ms(&())) {
            self.update_progress(&mut shared, task, time);
            return false;
        }
        let outcome = self.maybe_upload_object(store, task, time).await;

        // A later term may have begun during the upload.
        let Some(mut shared) = self.shared(task) else { return false };
        if outcome.is_err() {
            shared.failures = shared.failures.saturating_add(1);
            shared.log_backoff.postpone((), time.steady_ms, &self.settings, self.settings.pause_ms_max());
        } else {
            shared.failures = 0;
            shared.log_backoff = JobPauses::default();
        }
        shared.progress.log_problem = outcome.as_ref().err().cloned();
        let Ok(Some(UploadedObject { name, size })) = outcome else { return false };

        shared.sending = None;
        if let Some(inventory) = &mut shared.inventory {
            inventory.add(Name::Log(name), size);
        }

        // A backlog is uploaded without pauses.
        let has_caught_up = name.last >= task.at.index;
        if has_caught_up {
            shared.next_log_ms = time.steady_ms + self.settings.every_ms;
        }
        self.update_progress(&mut shared, task, time);
        true
    }

    /// Uploads the entries after the index `uploaded`, up to the index `committed`, when a node
    /// shuts down. The caller must know that the bucket's folder is consistent with this log, and
    /// already holds the entries up to `uploaded`.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn upload_rest(
        &self,
        store: &dyn Store,
        cluster: u128,
        mut uploaded: Index,
        committed: Index,
    ) -> Result<(), BucketError> {
        while uploaded < committed {
            let (name, bytes) = self.build_object(uploaded.next(), committed)?;
            self.writes.put_verified(store, cluster, Name::Log(name), bytes).await?;
            uploaded = name.last;
        }
        Ok(())
    }

    async fn maybe_upload_object(
        &self,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<Option<UploadedObject>, BucketError> {
        let Some((name, bytes)) = self.next_object(task, time)? else { return Ok(None) };
        let size = bytes.len() as u64;
        self.writes.put_verified(store, task.cluster, Name::Log(name), bytes).await?;
        Ok(Some(UploadedObject { name, size }))
    }

    /// The log object to upload now. If the last upload failed, this is the same object again.
    /// Otherwise it is a new one, if one is due.
    fn next_object(&self, task: &BucketTask, time: Time) -> Result<Option<(LogName, Bytes)>, BucketError> {
        let Some(mut shared) = self.shared(task) else { return Ok(None) };
        let Some(uploaded) = self.update_progress(&mut shared, task, time) else { return Ok(None) };

        let fills_object = shared.progress.waiting_log_bytes >= LOG_OBJECT_BYTES;
        // The log before the checkpoint can be deleted only after it is uploaded. So upload at once
        // if the uploads lag behind the checkpoint.
        let delays_deletion = task.checkpoint.is_some_and(|checkpoint| checkpoint > uploaded);
        let is_due = time.steady_ms >= shared.next_log_ms || fills_object || delays_deletion;

        if shared.sending.is_none() && uploaded < task.at.index && is_due {
            shared.sending = Some(self.build_object(uploaded.next(), task.at.index)?);
        }
        Ok(shared.sending.clone())
    }

    fn build_object(&self, first: Index, last: Index) -> Result<(LogName, Bytes), BucketError> {
        build_log(&self.log, first, last).map_err(|index| BucketError::Local(format!("the entry {index}")))
    }

    /// Recomputes the backlog and the restorable period. Returns the last entry that needs no
    /// upload, or `None` before the first listing of the bucket.
    fn update_progress(&self, shared: &mut Shared, task: &BucketTask, time: Time) -> Option<Index> {
        let Shared { inventory, progress, .. } = shared;
        let inventory = inventory.as_ref()?;

        let uploaded = inventory.runs.end(inventory.anchor(&self.log, task));
        let first_waiting = self.log.header(uploaded.next().0).ok().filter(|_| uploaded < task.at.index);
        progress.uploaded = Some(uploaded);
        progress.waiting_log_bytes =
            first_waiting.map_or(0, |entry| self.bytes_from(Index(entry.index)).max(entry.frame_len() as u64));
        progress.earliest_ms = earliest_restorable_ms(inventory);

        // Uploaded entries advance the recovery point only if they follow an intact backup manifest
        // without a gap.
        let continues_base =
            inventory.continued(&self.log).is_some_and(|base| !inventory.is_spoiled && uploaded >= base.name.index);
        let recovery_point_ms = if continues_base && uploaded >= task.at.index {
            Some(time.wall_ms)
        } else if continues_base && let Some(entry) = first_waiting {
            Some(entry.timestamp_ms.saturating_sub(1))
        } else {
            stalled_recovery_point_ms(inventory, progress.recovery_point_ms)
        };
        progress.recovery_point_ms =
            recovery_point_ms.map(|point_ms| before_missing_snapshots(inventory, task, point_ms));
        Some(uploaded)
    }

    /// The size of the log from the entry `index` on, to within a thousandth of the whole log.
    pub fn bytes_from(&self, index: Index) -> u64 {
        let total = self.log.stats().bytes;

        // Binary search for the entry's byte position in the log.
        let mut low = 0;
        let mut high = total;
        while high - low > (total / 1024).max(4096) {
            let middle = low.midpoint(high);
            match self.log.frame_at_byte(middle) {
                Ok(Some(frame)) if Index(frame.header().index) < index => low = middle,
                _ => high = middle,
            }
        }
        total - high
    }
}

struct UploadedObject {
    name: LogName,
    size: u64,
}

/// The start of the restorable period. A moment within a gap of the uploaded log cannot be
/// restored, so the period begins at the first backup manifest after the last gap.
fn earliest_restorable_ms(inventory: &KnownObjects) -> Option<u64> {
    let newest_index = inventory.newest.as_ref().map_or(Index::ZERO, |base| base.name.index);
    let mut bases = inventory.objects.bases().into_iter();
    let earliest = bases.find(|base| inventory.runs.end(base.checkpoint) >= newest_index.max(base.index))?;
    Some(earliest.timestamp_ms + 1)
}

/// The recovery point while the uploaded log does not continue an intact backup manifest, for
/// example after a gap. It is the later of `previous_ms` and the time of the newest manifest.
/// `None` unless that manifest can be restored.
fn stalled_recovery_point_ms(inventory: &KnownObjects, previous_ms: Option<u64>) -> Option<u64> {
    let base = inventory.newest.as_ref()?;
    if inventory.is_spoiled || !inventory.runs.reach(&base.name) {
        return None;
    }
    previous_ms.max(Some(base.name.timestamp_ms))
}

/// Lowers the recovery point `point_ms` to just before the oldest named snapshot that is not
/// uploaded yet. A restore would lose that snapshot, and the recovery point promises that nothing
/// before it is lost.
fn before_missing_snapshots(inventory: &KnownObjects, task: &BucketTask, point_ms: u64) -> u64 {
    task.snapshots
        .iter()
        .filter(|meta| !inventory.found_snapshots.contains(&meta.id) && inventory.objects.parts_of(meta).is_none())
        .map(|meta| meta.timestamp_ms.saturating_sub(1))
        .fold(point_ms, u64::min)
}
