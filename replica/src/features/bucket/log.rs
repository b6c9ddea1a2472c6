//! The task that uploads committed entries, and so advances the recovery point.

use bytes::Bytes;
use graven_wal::Disk;

use super::names::{LogName, Name};
use super::objects::{LOG_OBJECT_BYTES, build_log};
use super::store::{BucketError, Store, put_verified};
use super::task::BucketTask;
use super::uploader::{BucketUploader, Shared, Time};

impl<D: Disk> BucketUploader<D> {
    /// Uploads one log object, if one is due. Returns whether it did.
    pub async fn log_round(&self, store: &dyn Store, task: &BucketTask, time: Time) -> bool {
        let sent = match self.next_object(task, time) {
            Ok(None) => Ok(None),
            Ok(Some((name, bytes))) => {
                let size = bytes.len() as u64;
                put_verified(store, Name::Log(name).key(task.cluster), bytes).await.map(|()| Some((name, size)))
            }
            Err(cause) => Err(cause),
        };

        let Some(mut shared) = self.shared(task) else { return false };
        shared.failures = if sent.is_err() { shared.failures.saturating_add(1) } else { 0 };
        shared.progress.log_problem = sent.as_ref().err().cloned();
        let Ok(Some((name, size))) = sent else { return false };

        shared.sending = None;
        if let Some(inventory) = &mut shared.inventory {
            inventory.add(Name::Log(name), size);
        }
        if name.last >= task.at.index {
            shared.next_log_ms = time.steady_ms + self.settings.every_ms;
        }
        self.measure(&mut shared, task, time);
        true
    }

    /// Uploads the committed entries after `uploaded` up to `committed`, for a node that stops. The
    /// caller must know that the folder is consistent with this log, and has the entries up to
    /// `uploaded`.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn upload_rest(
        &self,
        store: &dyn Store,
        cluster: u128,
        mut uploaded: u64,
        committed: u64,
    ) -> Result<(), BucketError> {
        while uploaded < committed {
            let rest = build_log(&self.log, uploaded + 1, committed);
            let (name, bytes) = rest.map_err(|index| BucketError::Local(format!("the entry {index}")))?;
            put_verified(store, Name::Log(name).key(cluster), bytes).await?;
            uploaded = name.last;
        }
        Ok(())
    }

    fn next_object(&self, task: &BucketTask, time: Time) -> Result<Option<(LogName, Bytes)>, BucketError> {
        let Some(mut shared) = self.shared(task) else { return Ok(None) };
        let Some(uploaded) = self.measure(&mut shared, task, time) else { return Ok(None) };
        let is_due = time.steady_ms >= shared.next_log_ms
            || shared.progress.waiting_log_bytes >= LOG_OBJECT_BYTES
            // Only this upload keeps the log before the checkpoint from being deleted.
            || task.checkpoint.is_some_and(|checkpoint| checkpoint > uploaded);
        if shared.sending.is_none() && uploaded < task.at.index && is_due {
            let built = build_log(&self.log, uploaded + 1, task.at.index);
            shared.sending = Some(built.map_err(|index| BucketError::Local(format!("the entry {index}")))?);
        }
        Ok(shared.sending.clone())
    }

    /// Updates the progress. Returns the entry after which the upload continues.
    fn measure(&self, shared: &mut Shared, task: &BucketTask, time: Time) -> Option<u64> {
        let Shared { inventory, progress, .. } = shared;
        let inventory = inventory.as_ref()?;
        let uploaded = inventory.runs.end(inventory.anchor(&self.log, task));
        let next = self.log.header(uploaded + 1).ok().filter(|_| uploaded < task.at.index);
        progress.uploaded = Some(uploaded);
        progress.waiting_log_bytes = next.map_or(0, |next| self.bytes_from(next.index).max(next.frame_len() as u64));

        // A point in time within a gap of the log cannot be restored, so the restorable period
        // begins after the last gap.
        let newest = inventory.newest.as_ref().map_or(0, |base| base.name.index);
        let mut bases = inventory.objects.bases().into_iter();
        let earliest = bases.find(|base| inventory.runs.end(base.checkpoint) >= newest.max(base.index));
        progress.earliest_ms = earliest.map(|base| base.timestamp_ms + 1);

        let continued =
            inventory.continued(&self.log).filter(|base| !inventory.is_spoiled && uploaded >= base.name.index);
        progress.recovery_point_ms = match (continued, next) {
            (Some(_), None) if uploaded >= task.at.index => Some(time.wall_ms),
            (Some(_), Some(next)) => Some(next.timestamp_ms.saturating_sub(1)),
            _ => {
                let intact =
                    inventory.newest.as_ref().filter(|base| !inventory.is_spoiled && inventory.runs.reach(&base.name));
                intact.and_then(|base| progress.recovery_point_ms.max(Some(base.name.timestamp_ms)))
            }
        };

        // A restore drops the name of a snapshot that is not uploaded.
        for meta in task.snapshots.iter().filter(|meta| !inventory.found_snapshots.contains(&meta.id)) {
            if inventory.objects.parts_of(meta).is_none() {
                progress.recovery_point_ms = progress.recovery_point_ms.min(Some(meta.timestamp_ms.saturating_sub(1)));
            }
        }
        Some(uploaded)
    }

    /// The size of the log from the entry `index` on, to within a thousandth of the whole log.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let total = self.log.stats().bytes;
        let mut low = 0;
        let mut high = total;
        while high - low > (total / 1024).max(4096) {
            let middle = low.midpoint(high);
            match self.log.frame_at_byte(middle) {
                Ok(Some(frame)) if frame.header().index < index => low = middle,
                _ => high = middle,
            }
        }
        total - high
    }
}
