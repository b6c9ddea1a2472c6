//! Keeps log entries on disk until they are uploaded to the bucket.

use graven_raft::Index;

use super::restored::DurableCheckpoint;

/// Delays the deletion of trimmed or archived entries that may not be in the bucket yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UploadPin {
    /// The entries after this index are kept on disk, because they may not be in the bucket yet.
    pub(crate) after: Index,
    /// Limits the backlog of entries that await their upload to the bucket, measured in
    /// checkpoints. A longer backlog is deleted anyway, so that an outage of the bucket cannot fill
    /// the disk.
    pub(crate) checkpoints_max: usize,
}

impl UploadPin {
    /// The index up to which the log may be deleted: `until`, or less if entries must wait for
    /// their upload to the bucket. `kept` lists this node's checkpoints.
    pub(crate) fn release_up_to(self, kept: &[DurableCheckpoint], until: Index) -> Index {
        let held = kept.iter().filter(|kept| self.after < kept.index && kept.index <= until).count();
        if held <= self.checkpoints_max { until.min(self.after) } else { until }
    }
}
