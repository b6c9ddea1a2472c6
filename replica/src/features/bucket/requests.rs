//! The replica's inputs and outputs for the uploader.

use super::task::{BucketTask, RepairTask};
use crate::Replica;
use crate::effect::Now;
use crate::features::bucket::uploads::BucketCommand;

impl Replica {
    /// The work for the task that scrubs and repairs the bucket.
    #[must_use]
    pub fn repair_task(&self) -> RepairTask {
        RepairTask {
            cluster: self.ctx.config.cluster,
            committed: self.ctx.log.readable().index,
            archive: self.tables.archive.visible().clone(),
            leading: self.bucket_task(),
        }
    }

    /// The next task for the bucket's uploader; `None` unless this node leads and may upload.
    #[must_use]
    pub fn bucket_task(&self) -> Option<BucketTask> {
        BucketTask::of(&self.ctx, &self.tables, &self.checkpoints.kept)
    }

    /// Proposes a command of the bucket's uploader, if this node still leads in `term`.
    pub fn bucket_kept(&mut self, now: Now, term: u64, command: BucketCommand) {
        if let Some(entry) = command.entry(&self.ctx, &self.tables, term) {
            let _ = self.propose(now, entry);
        }
        self.settle(now);
    }
}
