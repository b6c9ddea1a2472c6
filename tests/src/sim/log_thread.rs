//! The simulated log thread of a node. It takes all queued jobs, reports them one sync later, does
//! the daemon's background work when idle, and ends the process after an I/O error. Its deletions
//! are events of their own, in `slow_deletions`.

use graven_frame::Frame;
use graven_raft::Index;
use graven_replica::FileOp;
use graven_replica::disk::jobs::{DiskError, DiskReport, Saved};
use graven_wal::AppendError;

use crate::check::stalls::End;
use crate::check::{Checked, Violation, reserve};
use crate::cluster::{Cluster, Event};
use crate::slow_deletions::{self, DiskCalls};

impl Cluster {
    pub(crate) fn on_disk_start(&mut self, node: u64, life: u64) -> Checked {
        let slow = self.profile.slow_sync;
        let lag = self.node(node).lag_us();
        let takes = if self.healed_at.is_none() && self.rng.chance(slow) {
            let most = if self.rng.chance(50) { 2_500_000 } else { 50_000 };
            self.stats.stalls += 1;
            self.rng.below(most)
        } else if lag > 0 {
            self.rng.between(lag, 6 * lag)
        } else {
            self.rng.between(60, 400)
        };
        let now_us = self.now_us;
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let queued = std::mem::take(&mut process.queue);
        process.running.extend(queued);
        self.schedule(now_us + takes + self.node(node).slow_sync_us, Event::DiskDone { node, life });
        Ok(())
    }

    pub(crate) fn on_disk_done(&mut self, node: u64, life: u64) -> Checked {
        let now_us = self.now_us;
        let hangs_until = self.node(node).hangs_until;
        if now_us < hangs_until {
            self.schedule(hangs_until, Event::DiskDone { node, life });
            return Ok(());
        }
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        if let Some(power) = process.doomed {
            self.crash(node, power);
            return Ok(());
        }
        let jobs: Vec<_> = process.running.iter().cloned().collect();
        let had_reserve = process.wal.has_reserve();
        slow_deletions::check_sync(node, process, now_us)?;
        let calls = DiskCalls::of(process.wal.disk());
        let ran = match process.run_disk() {
            Ok(ran) => ran,
            Err(error) => {
                self.checkers.interrupted(node, &jobs);
                return self.on_disk_error(node, &error);
            }
        };
        reserve::kept(node, had_reserve, process.wal.has_reserve(), &jobs)?;
        let more = !process.queue.is_empty();
        process.disk_busy = more || !process.running.is_empty();
        let again = process.disk_busy;
        let report = process.reported;
        // The term and vote of a job that waits for free space may already be durable.
        let waiting = process.running.front().map(|job| (job.sequence, job.hard_state));
        for job in &jobs {
            let done = ran.done.is_some_and(|done| job.sequence <= done);
            if let Some(hard_state) = job.hard_state
                && (done || waiting == Some((job.sequence, None)))
            {
                let vote = hard_state.vote.map(|node| node.0);
                self.checkers.durability.hard_state(node, hard_state.term.0, vote);
            }
            for frame in job.frames.iter().filter(|_| done) {
                self.checkers.durability.synced(node, frame);
            }
            match &job.file_op {
                Some(FileOp::Install(checkpoint)) if done && ran.saved.has(Index(checkpoint.base.index)) => {
                    self.checkers.installed(node, &checkpoint.base)?;
                    self.checkers.holds(node, checkpoint.base.next_offset)?;
                    self.begins_elsewhere(node, checkpoint.base.next_offset)?;
                    if let Some(process) = self.node_mut(node).alive(life) {
                        process.first_seen = process.reader.first_index();
                    }
                }
                Some(FileOp::Save(saved)) if done && ran.saved.has(Index(saved.base.index)) => {
                    self.stats.checkpoints += 1
                }
                Some(FileOp::Release(_)) if done => self.stats.releases += 1,
                _ => {}
            }
        }
        self.charge_deletions(node, calls, &jobs);
        self.maybe_schedule_deletion(node, life);
        self.check_front(node, life)?;
        self.trace.line(now_us, format_args!("n{node} synced {:?}", ran.done));
        if again {
            let pause = if ran.disk_full { 2_000 } else { 20 };
            // Like the daemon, the thread prepares a segment between two attempts, which detects
            // free space.
            if ran.disk_full
                && let Some(process) = self.node_mut(node).alive(life)
                && let Err(error) = process.use_idle()
            {
                return self.on_disk_error(node, &error);
            }
            self.maybe_schedule_deletion(node, life);
            self.schedule(now_us + pause, Event::DiskStart { node, life });
        } else {
            let at = now_us + self.rng.between(500, 10_000);
            self.schedule(at, Event::DiskIdle { node, life });
        }
        self.input_of(node, life, |replica, now| {
            replica.sync_completed(now, now.tick);
            replica.disk_done(now, report);
        })?;
        self.measure_disk(node, life)
    }

    /// Handles an idle log thread: writes a sync point or prepares a segment.
    pub(crate) fn on_disk_idle(&mut self, node: u64, life: u64) -> Checked {
        let (now_us, hangs_until) = (self.now_us, self.node(node).hangs_until);
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        if process.disk_busy {
            return Ok(());
        }
        if now_us < hangs_until {
            self.schedule(hangs_until, Event::DiskIdle { node, life });
            return Ok(());
        }
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let calls = DiskCalls::of(process.wal.disk());
        if let Err(error) = process.use_idle() {
            return self.on_disk_error(node, &error);
        }
        self.charge_deletions(node, calls, &[]);
        self.maybe_schedule_deletion(node, life);
        self.check_front(node, life)?;
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let before = process.reported;
        process.reported =
            DiskReport { room: process.wal.free_space(), waits: false, saved: Saved::default(), ..before };
        let report = process.reported;
        let pause = if process.is_deletion_due() {
            Some(200)
        } else {
            (report.room.is_full() || process.wal.sync_point_due()).then_some(5_000)
        };
        if let Some(pause) = pause {
            self.schedule(self.now_us + pause, Event::DiskIdle { node, life });
        }
        if report != before {
            return self.input_of(node, life, |replica, now| replica.disk_done(now, report));
        }
        Ok(())
    }

    /// Checks that the log still holds every untrimmed record after each deletion of an old
    /// segment.
    fn check_front(&mut self, node: u64, life: u64) -> Checked {
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let first = process.reader.first_index();
        if std::mem::replace(&mut process.first_seen, first) == first {
            return Ok(());
        }
        let before = first.checked_sub(2).map(|at| self.checkers.log().get(at as usize));
        let offset = before.map_or(0, |frame| frame.map_or(u64::MAX, Frame::next_offset));
        self.checkers.holds(node, offset)?;
        self.released_to(node, offset)
    }

    /// Ends the process, whose log is closed, with or without a loss of power.
    pub(crate) fn on_disk_error(&mut self, node: u64, error: &DiskError) -> Checked {
        self.trace.line(self.now_us, format_args!("n{node} {error}"));
        if !matches!(
            error,
            DiskError::Log(AppendError::Closed { .. }) | DiskError::Checkpoint(_) | DiskError::Marker(_)
        ) {
            return Err(Violation { property: "disk", detail: format!("node {node}: the log refuses a job: {error}") });
        }
        self.stats.failed_syncs += 1;
        self.node_mut(node).ends.push(End::DiskFailed);
        let power = self.rng.chance(500);
        self.crash(node, power);
        Ok(())
    }
}
