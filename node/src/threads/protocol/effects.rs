//! Carries out the effects that the replica requests: messages, disk jobs, downloads and answers.

use std::sync::mpsc::TrySendError;
use std::time::Instant;

use graven_protocol::ErrorCode;
use graven_raft::{NodeId, Role};
use graven_replica::membership::Members;
use graven_replica::{Alarm, DiskJob, Effect, Load, Now, Rejection, Replica};
use tracing::{error, info, warn};

use super::channels::JOBS_MAX;
use super::{Closing, Protocol};
use crate::errors::Fatal;
use crate::threads::log::LogInput;
use crate::transfer::checkpoints::Wanted;
use crate::transfer::divergence;
use crate::transfer::snapshot_files::SnapshotFileTask;

impl Protocol {
    /// Carries out all pending effects, including those that follow from a failed effect.
    pub(super) fn carry_out_effects(&mut self, now: Now) {
        let mut undone = FailedEffects::default();
        loop {
            self.start_jobs(now);
            // Publishes snapshots, keys, locks and streams before any answer is sent. A client that
            // receives a read index must already find all state up to that index.
            self.channels.publisher.publish_tables(&mut self.replica);
            while let Some(effect) = self.replica.poll() {
                self.carry_out(effect, &mut undone);
            }
            // Start background jobs again: if a checkpoint download could not start, the replica
            // has just queued a job that handles the failure.
            self.start_jobs(now);

            if undone.lost.is_empty() && undone.loads.is_empty() {
                break;
            }
            for peer in undone.lost.drain(..) {
                self.replica.unreachable(now, peer);
            }
            for token in undone.loads.drain(..) {
                self.replica.loaded(now, token, Vec::new());
            }
        }
    }

    fn carry_out(&mut self, effect: Effect, undone: &mut FailedEffects) {
        match effect {
            Effect::Send { to, message } => {
                #[cfg(test)]
                super::commit_notice_tests::on_send(self.replica.id(), &message);
                // Best effort: the protocol repeats important control messages.
                let _ = self.plane.send(to, &message);
            }
            Effect::SendAppend { to, head, frames } => {
                if self.plane.send_append(to, head, frames).is_err() {
                    self.metrics.appends_dropped.add(1);
                    if !undone.lost.contains(&to) {
                        undone.lost.push(to);
                    }
                }
            }

            Effect::Disk(job) => {
                self.last_job = job.sequence;
                self.hand_to_disk(job);
            }
            Effect::Load(load) => self.load(load, undone),

            Effect::Fetch(fetch) => {
                // The download task reports its result later. If the task's queue is full or
                // closed, the download is reported as failed at once.
                let guest = self.plane.unknown_member(fetch.from);
                if self.channels.fetches.try_send(Wanted { fetch, guest }).is_err() {
                    let now = self.now();
                    self.replica.fetched(now, fetch.token, None);
                }
            }
            Effect::FetchSnapshot { name, snapshot } => {
                if self.channels.snapshot_files.try_send(SnapshotFileTask::Fetch { name, snapshot }).is_err() {
                    let now = self.now();
                    self.replica.snapshot_fetched(now, snapshot.id, false);
                }
            }
            // `try_send` fails only if the node is stopping: only one log comparison runs at a
            // time, so the queue has room.
            Effect::Compare(wanted) => drop(self.channels.comparisons.try_send(wanted)),
            // Best effort: if the queue is full, the snapshot's file is removed at the next
            // startup.
            Effect::DeleteSnapshot(id) => drop(self.channels.snapshot_files.try_send(SnapshotFileTask::Remove(id))),

            Effect::Recovered => info!("this node has again all entries that it may have acknowledged, and votes"),
            Effect::Answer { request, answer: Err(Rejection::DiskFull) } => {
                let message = self.space.explain(&self.replica);
                self.answer(request, Err(Rejection::refused(ErrorCode::DiskFull, message)));
            }
            Effect::Answer { request, answer } => self.answer(request, answer),
            Effect::Role { role, term, leader } => self.on_role(role, term.0, leader),
            Effect::Alarm(alarm) => self.on_alarm(alarm),
            Effect::NotApplied(alarm) => error!("{alarm}"),
        }
    }

    fn on_alarm(&mut self, alarm: Alarm) {
        let description = alarm.describe(|node| self.name_of(node));
        match &alarm {
            Alarm::DiskSlow { .. } => warn!("{description} ({})", self.data_dir.display()),
            _ => error!("{description}"),
        }

        if let Some(reason) = divergence::stop_reason(&alarm) {
            self.closing = Some(Closing { alarm, reason });
        } else if Replica::must_stop(&alarm) {
            let _ = self.channels.fatal.try_send(Fatal::Alarm(alarm));
        }
    }

    /// Queues a job for the log thread. Never blocks, because heartbeats must continue while the
    /// disk hangs.
    fn hand_to_disk(&mut self, job: DiskJob) {
        if job.sequence > self.last_job_done + JOBS_MAX {
            let _ = self.channels.fatal.try_send(Fatal::Alarm(Alarm::DiskStalled));
        }

        let handed = Instant::now();
        self.replica.note_handed(&job, self.tick_of(handed));
        // A closed channel means that the log thread has failed; the log thread's error report will
        // follow.
        let _ = self.channels.jobs.send(LogInput::Job(job, handed));
    }

    /// Queues a disk read for a lagging follower, without blocking. If the queue is full, the read
    /// is reported as failed and the replica retries it.
    fn load(&mut self, load: Load, undone: &mut FailedEffects) {
        self.metrics.cold_loads.add(1);
        if let Err(TrySendError::Full(load)) = self.channels.loads.try_send(load) {
            undone.loads.push(load.token);
        }
    }

    fn on_role(&mut self, role: Role, term: u64, leader: Option<NodeId>) {
        self.elections.on_role(role);
        if role == Role::Leader && self.led_in != term {
            self.led_in = term;
            self.metrics.elections.add(1);
            info!(term, "this node leads");
        } else if role != Role::Leader {
            match (role, leader) {
                (_, Some(leader)) => info!(term, "this node follows {}", self.name_of(leader)),
                (Role::Candidate, None) => info!(term, "no leader is known: this node starts an election"),
                (Role::PreCandidate, None) => {
                    info!(term, "no leader is known: this node asks whether it could win an election")
                }
                (Role::Follower | Role::Leader, None) => info!(term, "no leader is known"),
            }
            for member in self.replica.members().into_iter().flat_map(Members::present) {
                self.plane.reset_append(NodeId(member.id));
            }
        }
    }
}

/// The sends and disk reads that the replica requested, but that could not be started. They are
/// reported back to the replica as failures.
#[derive(Default)]
struct FailedEffects {
    /// Peers to which an append could not be sent.
    lost: Vec<NodeId>,
    /// Ids of the disk reads that were dropped because the load thread's queue was full.
    loads: Vec<u64>,
}
