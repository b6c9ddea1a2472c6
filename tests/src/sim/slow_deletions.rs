//! Disks on which a deletion takes much longer than a sync. No sync may wait for such a deletion.

use graven_replica::{DiskJob, FileOp};
use graven_wal::sim::{Op, SimDisk};

use crate::check::{Checked, violated};
use crate::cluster::Cluster;
use crate::node::Process;
use crate::rng::Rng;

/// The time of one deletion on a local disk.
const FAST_US: u64 = 200;
/// The times of one deletion, up to that of a slow network file system.
const DELETION_US: [u64; 4] = [FAST_US, FAST_US, 20_000, 1_200_000];

/// Draws the time of one deletion for the disk with `seed`.
pub(crate) fn draw_us(seed: u64) -> u64 {
    *Rng::new(!seed).pick(&DELETION_US)
}

/// The counts of a disk's calls before a step of the log thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskCalls {
    removals: u64,
    refusals: u64,
}

impl DiskCalls {
    pub(crate) fn of(disk: &SimDisk) -> DiskCalls {
        DiskCalls { removals: disk.calls(Op::Remove), refusals: disk.refusals() }
    }
}

impl Cluster {
    /// Notes for how long the log thread of `node` is busy with the files that it has deleted since
    /// `before`, while it ran `jobs`.
    pub(crate) fn charge_deletions(&mut self, node: u64, before: DiskCalls, jobs: &[DiskJob]) {
        let now_us = self.now_us;
        let node = self.node_mut(node);
        let after = DiskCalls::of(&node.disk);

        // A write that the disk has refused waits for the deletions that make room for it. An
        // install waits for pending deletions, and the end of a recovery for that of its marker.
        let waits = |job: &DiskJob| matches!(job.file_op, Some(FileOp::Install(_) | FileOp::Recovered));
        let may_wait = after.refusals > before.refusals || jobs.iter().any(waits);
        if may_wait || node.deletion_us == FAST_US {
            return;
        }

        if let Some(process) = &mut node.process {
            let busy_us = (after.removals - before.removals) * node.deletion_us;
            process.deletes_until = process.deletes_until.max(now_us) + busy_us;
        }
    }
}

/// Checks that the sync of `node` that is due at `now_us` need not wait for a slow deletion.
pub(crate) fn check_sync(node: u64, process: &Process, now_us: u64) -> Checked {
    let wait_us = process.deletes_until.saturating_sub(now_us);
    if wait_us > 0 {
        return violated("pace", format!("a sync of node {node} waits {wait_us} us for the deletion of files"));
    }
    Ok(())
}
