//! Disks on which a deletion takes much longer than a sync. No sync may wait for such a deletion.
//!
//! As in the daemon, a deletion runs beside the log thread, so jobs and crashes come between its
//! beginning and its end.

use graven_replica::disk::jobs::Deletion;
use graven_replica::{DiskJob, FileOp};
use graven_wal::sim::{Op, SimDisk};

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::node::Process;
use crate::rng::Rng;

/// The time of one deletion on a local disk.
const FAST_US: u64 = 200;
/// The times of one deletion, up to that of a slow network file system.
const DELETION_US: [u64; 4] = [FAST_US, FAST_US, 20_000, 1_200_000];
/// The longest deletion on a small disk, whose appends rightly wait for each freed segment.
const SMALL_DISK_US: u64 = 20_000;

/// Draws the time of one deletion for the disk with `seed`.
pub(crate) fn draw_us(seed: u64) -> u64 {
    *Rng::new(!seed).pick(&DELETION_US)
}

/// The thread that carries out one deletion.
pub(crate) struct Deleter {
    deletion: Deletion<SimDisk>,
    is_scheduled: bool,
}

impl Deleter {
    pub(crate) fn new(deletion: Deletion<SimDisk>) -> Deleter {
        Deleter { deletion, is_scheduled: false }
    }
}

/// The counts of a disk's calls before a step of the log thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskCalls {
    removals: u64,
    creations: u64,
    refusals: u64,
}

impl DiskCalls {
    pub(crate) fn of(disk: &SimDisk) -> DiskCalls {
        DiskCalls { removals: disk.calls(Op::Remove), creations: disk.calls(Op::Create), refusals: disk.refusals() }
    }
}

impl Cluster {
    /// Schedules the end of the deletion that the log thread of `node` has just begun, if any.
    pub(crate) fn maybe_schedule_deletion(&mut self, node: u64, life: u64) {
        let Some(deleter) = self.node_mut(node).alive(life).and_then(|process| process.deleter.as_mut()) else {
            return;
        };
        if std::mem::replace(&mut deleter.is_scheduled, true) {
            return;
        }

        let takes_us = if self.healed_at.is_some() {
            FAST_US
        } else if self.node(node).disk_bytes.is_some() {
            self.node(node).deletion_us.min(SMALL_DISK_US)
        } else {
            self.node(node).deletion_us
        };
        self.after(takes_us / 2, takes_us, Event::Deleted { node, life });
    }

    pub(crate) fn on_deleted(&mut self, node: u64, life: u64) -> Checked {
        let hangs_until = self.node(node).hangs_until;
        if self.now_us < hangs_until {
            self.schedule(hangs_until, Event::Deleted { node, life });
            return Ok(());
        }

        let calls_with_power = self.rng.below(3);
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let Some(deleter) = process.deleter.take() else { return Ok(()) };
        if process.doomed == Some(true) {
            process.wal.disk().power_off_after(calls_with_power);
            let _ = deleter.deletion.run(drop);
            self.crash(node, true);
            return Ok(());
        }

        if let Err(error) = deleter.deletion.run(drop) {
            return self.on_disk_error(node, &error);
        }
        self.trace.line(self.now_us, format_args!("n{node} has deleted files"));
        self.schedule(self.now_us, Event::DiskIdle { node, life });
        Ok(())
    }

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

        // A small disk gives up its surplus spares. A new spare waits until its name is free.
        let reuses_name = node.disk_bytes.is_some() && after.creations > before.creations;
        if may_wait || reuses_name || node.deletion_us == FAST_US {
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
