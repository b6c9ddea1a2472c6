//! The replica: dispatches inputs to its components and collects their outputs.
//!
//! This file only wires the components together; they make the decisions. Client requests are
//! handled in [`crate::requests`] and turned into log entries in [`crate::propose`]. Read-only
//! accessors are in [`crate::status`], and the constructor is in [`startup`]. Features act through
//! [`crate::features::list`], and add their own requests and accessors in their folders. The page
//! that `cargo doc` makes for [`Replica`] has the whole interface.

mod startup;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use graven_frame::{Body, Frame, HeaderSpec, Kind};
use graven_raft::{AppendHead, Index, LogId, Message, NodeId, Output, ProposeError, Role, Term, Tick, Write};
use graven_snapshot::Checkpoint;

use crate::append::proposals::ProposalQueue;
use crate::append::sessions::Sessions;
use crate::append::stage_times::StageTimer;
use crate::clock::timestamp;
use crate::context::{Context, ControlEntry};
use crate::disk::checkpoint::{Checkpoints, State};
use crate::disk::jobs::{DiskReport, Saved};
use crate::disk::queue::OnCompletion;
use crate::disk::recovery_mode::Recovery;
use crate::effect::{Alarm, DiskJob, Effect, Now, Rejection};
use crate::entry::{apply_to_sessions, entry_meta, members_of};
use crate::features::list::{FeatureState, Tables};
use crate::leadership::{Cause, Policy};
use crate::log_view::{LogView, Mark};
use crate::membership::change_members::{MembershipChange, member_entry, not_changed};
use crate::membership::feature_level::{FeatureLevels, raised_to_floor};
use crate::membership::inventory::Inventory;
use crate::membership::leader_transfer::LeaderTransfers;
use crate::operator_log::OperatorLog;
use crate::replicate::divergence::{DivergenceCheck, EntryReply};
use crate::replicate::follower_lag::FollowerLags;
use crate::replicate::follower_report::FollowerReports;
use crate::replicate::full_followers::{self, FullFollowers};
use crate::replicate::install_checkpoint::{Installing, Installs, base_of};
use crate::replicate::log_pins::LogPins;
use crate::replicate::send_entries::{Append, EntrySender};
use crate::replicate::validate_entries::{BadEntries, check_append};

/// Size of the cache of recent frames. It equals the bytes that may be in flight to a follower, so
/// a follower that pauses briefly is served without disk reads.
///
/// Real memory use is several times higher, because a frame keeps its network buffers alive.
pub const RING_BYTES: usize = 4 << 20;

/// One cluster node as a deterministic state machine. It does no I/O: methods feed it inputs, and
/// [`Replica::poll`] returns the actions to perform.
#[derive(Debug)]
pub struct Replica {
    pub(crate) ctx: Context,
    pub(crate) sessions: Sessions,
    pub(crate) tables: Tables,
    pub(crate) features: FeatureState,
    pub(crate) proposals: ProposalQueue,
    pub(crate) operator_log: OperatorLog,
    pub(crate) stage_timer: StageTimer,
    /// Frames just received or proposed. The Raft core sees only their metadata, so the frames wait
    /// in this queue until the core asks to persist them.
    pub(crate) stash: VecDeque<Frame>,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) recovery: Recovery,
    pub(crate) reports: FollowerReports,
    pub(crate) lags: FollowerLags,
    full_followers: FullFollowers,
    pub(crate) sender: EntrySender,
    pub(crate) installs: Installs,
    pub(crate) pins: LogPins,
    pub(crate) divergence: DivergenceCheck,
    pub(crate) membership_change: MembershipChange,
    pub(crate) feature_levels: FeatureLevels,
    pub(crate) transfers: LeaderTransfers,
    pub(crate) policy: Policy,
}

impl Replica {
    /// Advances the clock, which runs timeouts and periodic work.
    pub fn tick(&mut self, now: Now) {
        self.ctx.core.tick(now.tick);
        self.watch_links(now.tick);
        // The end of a transfer must be handled before a rule begins the next one.
        self.drain_core(now);

        self.ctx.log.maybe_release(self.ctx.disk.durable, now.tick);
        self.make_offers(now);
        self.lags.on_tick(&self.ctx, now.tick);
        self.full_followers.on_tick(&mut self.ctx, &mut self.checkpoints, now);
        self.on_tick(now.tick);
        self.watch_space(now.tick);
        self.watch_leadership(now.tick);
        self.reports.maybe_send(&mut self.ctx, now);
        self.settle(now);
    }

    /// Notes that the whole process did not run for the last `pause_us`, which is not the disk's
    /// fault. Call this method before the next [`Replica::tick`].
    pub fn exclude_pause(&mut self, now: Now, pause_us: u64) {
        self.ctx.core.exclude_pause(now.tick, pause_us);
    }

    /// Reports that the log's disk last completed a sync at the time `at`. A job may need several
    /// syncs, and only the age of the current one tells whether the disk stalls.
    pub fn sync_completed(&mut self, now: Now, at: Tick) {
        if let Some(began) = self.ctx.core.oldest_unsynced().filter(|began| *began < at) {
            self.policy.slow_disk.on_partial_write(began);
            self.ctx.core.exclude_pause(now.tick, at.since(began));
        }
    }

    /// The latest time at which [`Replica::tick`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Tick> {
        let own = [
            self.proposals.deadline(),
            self.membership_change.deadline(),
            self.installs.deadline(),
            self.reports.deadline(&self.ctx),
            self.feature_deadline(),
        ];
        self.ctx.core.next_deadline().into_iter().chain(own.into_iter().flatten()).min()
    }

    /// Handles a control message from a peer.
    pub fn receive(&mut self, now: Now, from: NodeId, message: Message) {
        if self.divergence.ignores(&self.ctx, now.tick, from) || self.is_premature(from, &message) {
            return;
        }

        let report = match &message {
            Message::Report { term, report } => Some((*term, report.clone())),
            _ => None,
        };
        self.stage_timer.received(from, &message, now.tick);
        if let Message::InstallReply { base, ok: false, .. } = &message {
            self.pins.attempt_failed(from, base.index);
        }

        let is_acknowledgement = matches!(message, Message::AppendReply { .. });
        self.ctx.core.receive(now.tick, from, message);
        if is_acknowledgement {
            self.policy.slow_disk.on_acknowledgement(&self.ctx.core, now.tick);
        }

        if let Some((_, report)) = report.filter(|(term, _)| *term == self.ctx.core.term()) {
            if self.ctx.core.leader() == Some(from) {
                full_followers::on_notice(&self.ctx, &mut self.checkpoints, &report);
            } else {
                self.maybe_adopt_cold_copy(&report.held);
                self.reports.receive(&self.ctx, now, from, report);
                self.watch_space(now.tick);
            }
        }
        self.settle(now);
    }

    /// Handles log entries from the leader. The caller must have verified their checksums; this
    /// method checks that they are contiguous and match this node's log.
    pub fn receive_append(&mut self, now: Now, from: NodeId, head: AppendHead, frames: Vec<Frame>) {
        if self.divergence.ignores(&self.ctx, now.tick, from) || self.installs.is_installing() {
            return;
        }

        self.recovery.on_append(&head);
        let mut entries = match check_append(&self.ctx.log, &head, &frames) {
            Ok(entries) => entries,
            Err(BadEntries::Diverged(index)) => return self.divergence.begin(&mut self.ctx, now.tick, index, from),
            Err(BadEntries::Malformed(reason)) => return self.ctx.alarm(Alarm::BadAppend { peer: from, reason }),
        };

        entries.truncate(self.ctx.disk.frames_with_room(&self.ctx.log, &frames));
        self.stash = frames.into();
        self.ctx.core.receive_append(now.tick, from, head, entries);
        self.installs.follows(self.ctx.core.commit(), head.commit);
        self.settle(now);
        self.stash.clear();
    }

    /// Handles the completion of all disk jobs up to the reported one, and updates the free disk
    /// space.
    pub fn disk_done(&mut self, now: Now, report: DiskReport) {
        let write_began = self.ctx.core.oldest_unsynced().filter(|_| self.ctx.disk.completes_write(report.sequence));

        let ctx = &mut self.ctx;
        ctx.disk.is_full = report.room.is_full() || report.waits;
        while let Some(job) = self.ctx.disk.next_done(report.sequence) {
            if let Some((term, last)) = job.persist {
                self.ctx.disk.durable = self.ctx.disk.durable.max(last);
                self.ctx.core.durable(now.tick, term, last);
            }
            match job.after {
                OnCompletion::Nothing => {}
                OnCompletion::Saved(kept, grown) => {
                    self.checkpoints.on_saved(now.tick, kept, grown, report.saved.has(kept.index));
                }
                OnCompletion::Installed => self.on_installed(now, report.saved),
            }
        }

        if report.saved.has_withdrawn_install {
            self.ctx.disk.withdraw_install();
            self.on_installed(now, report.saved);
        }

        if let Some(began) = write_began {
            self.ctx.core.queued_writes_begin(now.tick);
            let wait_us = self.policy.wait_us(Cause::SlowDisk);
            if self.policy.slow_disk.on_write(&self.ctx.core, began, now.tick, wait_us) {
                self.give_way(Cause::SlowDisk, now.tick);
            }
        }

        let ctx = &mut self.ctx;
        ctx.disk.settle_durable(ctx.log.last().index);
        if ctx.disk.is_full {
            // Report the full disk to the leader first. Otherwise the acknowledgements of the
            // completed writes would make the leader send more entries.
            ctx.core.set_disk_full(now.tick, true);
            self.drain_core(now);
        }

        let ctx = &mut self.ctx;
        while let Some((to, message)) = ctx.disk.next_message(report.sequence) {
            ctx.effects.push_back(Effect::Send { to, message });
        }
        if report.waits {
            ctx.core.write_waits_for_space(now.tick);
        }
        ctx.core.set_disk_full(now.tick, ctx.disk.is_full);
        ctx.disk.set_room(report.room);
        self.settle(now);
    }

    /// Reports that the state machine has applied all entries up to `index`.
    pub fn applied(&mut self, now: Now, index: Index) {
        self.ctx.applied = self.ctx.applied.max(index);
        self.ctx.core.applied(now.tick, self.ctx.applied);
        self.settle(now);
    }

    /// Reports that messages to `peer` may be lost.
    pub fn unreachable(&mut self, now: Now, peer: NodeId) {
        self.ctx.core.unreachable(now.tick, peer);
        self.settle(now);
    }

    /// Reports that `peer` is reachable again.
    pub fn reachable(&mut self, now: Now, peer: NodeId) {
        self.ctx.core.reachable(now.tick, peer);
        self.settle(now);
    }

    /// Raises the limit on the unacknowledged bytes of log entries sent to `peer`; see
    /// [`graven_raft::Core::set_window`].
    pub fn set_window(&mut self, peer: NodeId, bytes: u64) {
        self.ctx.core.set_window(peer, bytes);
        self.proposals.pipeline.set_path_bytes(self.ctx.core.quorum_path_bytes());
    }

    /// Reports the round trip to `peer`; see [`graven_raft::Core::set_round_trip`].
    pub fn set_round_trip(&mut self, peer: NodeId, round_trip_us: u64) {
        self.ctx.core.set_round_trip(peer, round_trip_us);
    }

    /// Reports that bytes of entries have reached `peer`. Without this, a leader takes a slow link
    /// with a large entry for one that loses its entries, and steps down.
    pub fn bytes_delivered(&mut self, now: Tick, peer: NodeId) {
        self.ctx.core.bytes_delivered(now, peer);
    }

    /// Records the highest feature level that the software of `peer` supports.
    pub fn announced(&mut self, now: Now, peer: NodeId, level: u32) {
        self.feature_levels.announced(peer, level);
        self.settle(now);
    }

    /// Reports whether this node's log has known damage. A damaged leader tries to hand over
    /// leadership on each call, so keep calling this method while the damage lasts.
    pub fn note_damage(&mut self, now: Now, damaged: bool) {
        self.recovery.damaged = damaged;
        if damaged {
            self.give_way(Cause::Damage, now.tick);
        }
        self.update_abstention(now);
        self.settle(now);
    }

    /// Handles the replies to [`Effect::Compare`]. `said` must leave out members that did not reply
    /// or do not have the entry.
    pub fn compared(&mut self, now: Now, said: &[EntryReply]) {
        self.divergence.compared(&mut self.ctx, now, said);
        self.update_abstention(now);
        self.settle(now);
    }

    /// Handles the result of an [`Effect::Load`]. `frames` is empty if the read failed.
    pub fn loaded(&mut self, now: Now, token: u64, frames: Vec<Frame>) {
        self.sender.loaded(&mut self.ctx, now, token, frames);
        self.settle(now);
    }

    /// Handles the result of an [`Effect::Fetch`]. `checkpoint` is `None` if the fetch failed.
    pub fn fetched(&mut self, now: Now, token: u64, checkpoint: Option<Checkpoint>) {
        self.installs.fetched(&mut self.ctx, token, checkpoint);
        self.settle(now);
    }

    /// Reports that the checkpoint at entry `index` is missing, or was set aside as damaged. If it
    /// was the newest, the replica makes another one at once, for this node's next start.
    pub fn checkpoint_lost(&mut self, now: Now, index: Index) {
        self.checkpoints.lost(index);
        self.settle(now);
    }

    /// Log lines about irreversible changes that were applied since the last call.
    #[must_use]
    pub fn take_log_lines(&mut self) -> Vec<String> {
        self.operator_log.take()
    }

    /// The next effect, in order; `None` when there are no more.
    #[must_use]
    pub fn poll(&mut self) -> Option<Effect> {
        self.ctx.effects.pop_front()
    }

    /// Processes the Raft core's outputs and proposes waiting requests. Then emits the answers that
    /// are ready.
    pub(crate) fn settle(&mut self, now: Now) {
        // One batch of requests bounds the work of an input. Its commit is the next input.
        let mut has_proposed = false;
        loop {
            self.drain_core(now);
            self.note_machines(now.tick);
            let inventory = Inventory::new(&self.reports, &self.tables);
            if let Some((request, members)) = self.membership_change.next_asked(&mut self.ctx, inventory, now) {
                self.begin_change(now, request, &members);
            }

            if !has_proposed && self.propose_waiting(now) {
                has_proposed = true;
            } else if !self.propose_own(now) {
                break;
            }
        }

        self.membership_change.watch_learners(&self.ctx, now.tick);
        self.reports.maybe_greet(&mut self.ctx, now);
        self.advance_readable(now);
        if self.recovery.maybe_end(&mut self.ctx) {
            self.update_abstention(now);
        }

        self.maybe_run_jobs(now);
        self.drain_core(now);
        self.maybe_adopt_transfer();
        for (request, answer) in std::mem::take(&mut self.ctx.replies.ready) {
            self.ctx.answer(request, answer);
        }
    }

    pub(crate) fn drain_core(&mut self, now: Now) {
        while let Some(output) = self.ctx.core.poll() {
            self.on_output(now, output);
        }
    }

    fn on_output(&mut self, now: Now, output: Output) {
        let ctx = &mut self.ctx;
        match output {
            Output::Send { to, message } => ctx.effects.push_back(Effect::Send { to, message }),
            Output::SendAfterPersist { to, message } => {
                if let Some(message) = ctx.disk.hold(to, message) {
                    ctx.effects.push_back(Effect::Send { to, message });
                }
            }
            Output::Persist(write) => self.persist(now, &write),
            Output::Append { to, prev, first, last, max_bytes, commit, request, epoch, term } => {
                let prev_chain = ctx.log.mark(prev.index).map_or(0, |mark| mark.chain.0);
                let head = AppendHead { term, prev, prev_chain, commit, request, epoch };
                let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
                self.sender.send(ctx, now.tick, Append { to, head, first, last, max_bytes });
            }

            Output::Commit { up_to } => {
                ctx.committed = up_to;
                self.operator_log.note_members(&ctx.members, up_to, now.tick);
                ctx.members.commit(up_to);
                ctx.replies.committed(up_to);
                self.stage_timer.committed(up_to, now.tick);
            }
            Output::Role { role, term, leader } => {
                self.on_role(role, term, leader);
                self.update_abstention(now);
            }

            Output::ReadReady { id, index } => {
                ctx.replies.round_confirmed(id, index, ctx.committed);
                self.on_round_confirmed(now.tick, id);
            }
            Output::ReadFailed { id } => {
                ctx.replies.round_failed(id);
                self.on_round_failed(id);
            }
            // Nothing to do: the new leader's no-op frame is built when its `Persist` output
            // arrives.
            Output::Noop { .. } => {}
            Output::Truncated { from } => self.truncate(from),
            Output::TransferDone { to, ok } => {
                self.transfers.done(ctx, now.tick, to, ok);
                self.end_attempt(to, ok, now.tick);
                self.update_abstention(now);
            }
            Output::Alarm(alarm) => self.on_alarm(now, alarm),

            Output::SnapshotNeeded { to } => {
                self.installs.needed_by(to, now.tick);
                self.make_offers(now);
            }
            Output::InstallOffered { from, base } => {
                self.installs.on_offer(ctx, from, base, now.tick);
                if self.ctx.disk.is_full {
                    self.trim_for_install(base);
                }
            }
        }
    }

    fn on_alarm(&mut self, now: Now, alarm: graven_raft::Alarm) {
        let alarm = match alarm {
            graven_raft::Alarm::DiskStalled { since } => Alarm::DiskSlow { for_ms: now.tick.since(since) / 1000 },
            graven_raft::Alarm::DiskDead { .. } => Alarm::DiskStalled,
            graven_raft::Alarm::FollowerLostEntries { node, matched, last } => {
                Alarm::LostEntries { peer: node, acknowledged: matched.0, last: last.0 }
            }
            graven_raft::Alarm::TwoLeaders { term, other } => Alarm::TwoLeaders { peer: other, term: term.0 },
            graven_raft::Alarm::Malformed { from, what } => Alarm::BadMessage { peer: from, reason: what },
            graven_raft::Alarm::Diverged { from, index, .. } => {
                return self.divergence.begin(&mut self.ctx, now.tick, index, from);
            }
        };
        self.ctx.alarm(alarm);
    }

    fn on_role(&mut self, role: Role, term: Term, leader: Option<NodeId>) {
        if role != Role::Leader {
            let lost = Rejection::LostLeadership { leader };
            self.membership_change.deposed(&mut self.ctx, &lost);
            self.on_deposed(&lost);
            self.ctx.replies.deposed(&lost);
            self.ctx.replies.refuse(self.proposals.drain_requests(), &Rejection::NotLeader { leader });
            self.ctx.replies.refuse(self.proposals.commands.deposed(), &Rejection::NotLeader { leader });
            self.proposals.deposed();
            self.policy.deposed(leader);
            self.sender.forget();
            self.stage_timer.forget();
            self.installs.forget_offers();
            self.pins.forget();
            self.lags.forget();
            self.feature_levels.forget_wait();
        } else {
            self.on_elected();
        }

        self.reports.forget();
        self.ctx.effects.push_back(Effect::Role { role, term, leader });
    }

    fn truncate(&mut self, from: Index) {
        self.ctx.log.truncate(from);
        self.ctx.members.truncate(from);
        self.ctx.disk.durable = self.ctx.disk.durable.min(from.previous());
        self.tables.truncate(from, &mut self.ctx.background);
        self.sessions.truncate(from);
        self.on_truncated();
    }

    /// Turns a write request of the Raft core into a disk job. Also applies the new entries to the
    /// in-memory log, the sessions and the tables.
    fn persist(&mut self, now: Now, write: &Write) {
        let mut frames = Vec::new();
        if let Some(range) = &write.entries {
            for index in (range.start().0..=range.end().0).map(Index) {
                let (frame, is_unapplied) = self.frame_for(index, write.term, now);
                if is_unapplied && let Err(cause) = apply_to_sessions(&mut self.sessions, &frame) {
                    self.ctx.not_applied(index, cause);
                }
                if let Err(cause) = self.tables.note(&frame) {
                    self.ctx.not_applied(index, cause);
                }
                match members_of(&frame) {
                    Ok(Some(members)) => self.ctx.members.push(index, members),
                    Ok(None) => {}
                    Err(cause) => self.ctx.not_applied(index, cause),
                }

                self.ctx.space.note_entry(index, frame.encoded_len(), &self.tables);
                self.checkpoints.grown += frame.encoded_len() as u64;
                self.ctx.log.push(frame.clone());
                frames.push(frame);
            }
        }

        let ctx = &mut self.ctx;
        let bytes = frames.iter().map(Frame::encoded_len).sum();
        let first = write.entries.as_ref().map(|range| *range.start());
        let sequence = ctx.disk.push_write((write.term, write.last), first, bytes);
        ctx.effects.push_back(Effect::Disk(DiskJob {
            sequence,
            commit: ctx.committed.min(ctx.log.last().index),
            hard_state: write.hard_state,
            frames,
            file_op: None,
        }));
    }

    /// Returns the frame for the new log entry `index`. The frame is taken from `stash`; if it is
    /// not there, a new leader's no-op is built instead. The returned boolean tells whether the
    /// frame must still be applied to the session table.
    fn frame_for(&mut self, index: Index, term: Term, now: Now) -> (Frame, bool) {
        if let Some(first) = self.stash.front().map(|frame| frame.header().index)
            && let Some(frame) = index.0.checked_sub(first).and_then(|at| self.stash.get(usize::try_from(at).ok()?))
        {
            return (frame.clone(), !self.ctx.leads());
        }

        assert!(self.ctx.leads(), "an entry at {index} without its bytes");
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let last = self.ctx.log.last();
        let base_offset = last.next_offset.0;
        let spec = HeaderSpec { kind: Kind::Noop, term: term.0, index: index.0, base_offset, count: 0, timestamp_ms };
        (Frame::seal(spec, last.chain, Body::default(), 0), true)
    }

    /// Proposes an entry without client records, and adds it to the in-memory log. Returns its
    /// index.
    pub(crate) fn propose(&mut self, now: Now, entry: ControlEntry) -> Result<Index, ProposeError> {
        let last = self.ctx.log.last();
        // The raise to the floor may precede the entry of the outage, which the next leader then
        // measures from the last timestamp.
        let keeps_time = entry.kind == Kind::Membership && self.ctx.is_below_floor();
        let spec = HeaderSpec {
            kind: entry.kind,
            term: self.ctx.core.term().0,
            index: last.index.next().0,
            base_offset: last.next_offset.0,
            count: 0,
            timestamp_ms: if keeps_time { last.timestamp_ms } else { timestamp(&self.ctx, &self.reports, now) },
        };

        let body = Body::from_chunks(vec![entry.body.into()]);
        let crc = body.crc();
        let index = self.propose_frame(now, Frame::seal(spec, last.chain, body, crc), entry.membership)?;
        self.drain_core(now);
        Ok(index)
    }

    /// Proposes `frame` as the next entry. The frame reaches the in-memory log only in
    /// [`Replica::drain_core`], so call `drain_core` before validating another request.
    pub(crate) fn propose_frame(
        &mut self,
        now: Now,
        frame: Frame,
        membership: Option<graven_raft::Membership>,
    ) -> Result<Index, ProposeError> {
        let header = frame.header();
        debug_assert!(
            !self.ctx.is_below_floor() || header.kind == Kind::Membership || Tables::is_about_time(&frame),
            "an entry below the lowest feature level: {header:?}"
        );

        let index = Index(header.index);
        let id = self.ctx.core.propose(now.tick, entry_meta(header.kind, frame.encoded_len(), membership))?;
        assert_eq!(id.index.0, header.index, "the core's log and the replica's differ");

        self.proposals.pipeline.on_proposal(now.tick, index, frame.encoded_len());
        self.policy.slow_disk.on_proposal(index, now.tick);
        self.stash.clear();
        self.stash.push_back(frame);
        Ok(index)
    }

    /// Proposes at most one log entry that no client has requested. The entry completes a joint
    /// membership, logs a restart from an older copy of the nodes' files, raises the feature level,
    /// or does background work such as a trim. Returns whether an entry was proposed.
    fn propose_own(&mut self, now: Now) -> bool {
        if let Some(members) = self.membership_change.settled(&self.ctx) {
            let Ok(index) = self.propose_members(now, &members) else { return false };
            if let Some(request) = self.membership_change.joint.take() {
                self.members_changed(index, request);
            }
            return true;
        }

        if self.ctx.is_below_floor() {
            let members = raised_to_floor(&self.ctx).filter(|_| self.is_migrated());
            return members.is_some_and(|members| self.propose_members(now, &members).is_ok());
        }

        if self.ctx.cold_copy.is_some() && self.maybe_begin_history(now) {
            return true;
        }

        if !self.membership_change.is_asking()
            && let Some(members) = self.feature_levels.raised(&self.ctx, now.tick)
        {
            return self.propose_members(now, &members).is_ok();
        }

        if let Some(entry) = self.next_machine_record(now.tick) {
            return self.propose(now, entry).is_ok();
        }

        self.propose_for_features(now)
    }

    /// Proposes a membership entry, which takes effect as soon as it is in the log.
    pub(crate) fn propose_members(&mut self, now: Now, next: &crate::membership::Members) -> Result<Index, Rejection> {
        let entry = member_entry(next)?;
        self.propose(now, entry).map_err(|error| not_changed(&error))
    }

    fn advance_readable(&mut self, now: Now) {
        let ctx = &mut self.ctx;
        let readable = ctx.core.commit().min(ctx.disk.durable);
        self.features.pass(&ctx.log, readable);
        if ctx.log.advance_readable(readable) && !ctx.config.state_machine {
            ctx.applied = readable;
            ctx.core.applied(now.tick, readable);
        }
        ctx.log.shrink(ctx.disk.durable);

        let at = ctx.log.readable();
        // Discard the session table's undo records only up to the last entry that is both committed
        // and durable on this node, even if the commit index is higher. A checkpoint must be able
        // to roll the session table back to that entry.
        self.sessions.commit(at.index);

        self.operator_log.note_trims(&self.tables, at.index);
        self.before_visible(now.tick, at.index);
        self.tables.pass(at.index);
        self.ctx.cold_copy.take_if(|copy| copy.is_over(&self.tables));
        self.checkpoints.first_staged = self.tables.first_staged();
        self.after_visible(now.tick);
        self.operator_log.on_tick(now.tick);

        if self.ctx.config.state_machine {
            self.reports.set_log_front((!self.installs.is_busy()).then(|| self.checkpoints.log_front()));
        }
        self.fetch_files(now.tick);
        if !self.installs.is_installing() {
            self.checkpoints.maybe_make(&mut self.ctx, &self.sessions, &self.tables, now.tick);

            let first_offset = self.tables.first_offset(self.checkpoints.first_at_start);
            let state_needs = self.needed_by_state_machine();
            self.checkpoints.maybe_release(&mut self.ctx, &mut self.pins, first_offset, state_needs, now.tick);
        }

        self.ctx.replies.readable(at.index, at.next_offset, self.ctx.committed);
    }

    fn make_offers(&mut self, now: Now) {
        let kept = self.checkpoints.for_followers(&self.ctx, &self.tables);
        self.installs.make_offers(&mut self.ctx, kept, &mut self.pins, &mut self.lags, now.tick);
    }

    /// Handles the end of the disk job that installs a leader's checkpoint. Either the log now
    /// starts after the checkpoint, or the disk was full and the log is unchanged.
    fn on_installed(&mut self, now: Now, saved: Saved) {
        let Some(Installing { from, checkpoint, state }) = self.installs.take_installing() else { return };
        let base = base_of(&checkpoint);
        let saved = saved.has(base.index);
        self.installs.note_room(&mut self.ctx, base.index, saved, now.tick);

        if saved {
            self.reset_to_checkpoint(now, &checkpoint, state, base);
        } else {
            self.ctx.background.free(state);
            self.trim_for_install(base);
        }
        self.ctx.background.free(checkpoint);
        self.update_abstention(now);
        self.ctx.core.answer_install(now.tick, from, base, saved);
    }

    /// Frees space on a full disk so that the leader's checkpoint, which ends at `base`, can be
    /// installed. To do so, deletes all records that are committed on this node.
    ///
    /// Those records are trimmed or archived: a leader offers a checkpoint only after deleting the
    /// entry that this node needs next, and a leader deletes only trimmed or archived records. For
    /// the same reason, any transactions staged in that part of the log have finished.
    ///
    /// The uncommitted end of the log stays until the checkpoint replaces it. This node has
    /// acknowledged those entries, and its votes depend on them.
    fn trim_for_install(&mut self, base: LogId) {
        if base.index <= self.ctx.core.commit() {
            // The leader's offer of a checkpoint is stale, because this node has meanwhile received
            // the entries that the checkpoint covers.
            return;
        }
        self.checkpoints.needs_no_log_before(self.ctx.log.readable().next_offset);
        self.checkpoints.finished_up_to = self.ctx.log.readable().index;
    }

    fn reset_to_checkpoint(&mut self, now: Now, checkpoint: &Checkpoint, state: State, base: LogId) {
        let mark: Mark = checkpoint.base.into();
        let first_offset = self.tables.trims.visible().first_offset;
        let old_tables = self.tables.replace(state.tables);
        self.tables.trims.change(|trims| trims.first_offset = trims.first_offset.max(first_offset));
        let old_sessions = std::mem::replace(&mut self.sessions, state.sessions);
        self.ctx.background.free((old_tables, old_sessions));

        self.on_replaced(mark);
        self.checkpoints.installed(checkpoint);
        self.checkpoints.note_size(checkpoint.state.len(), &self.tables);
        self.stash.clear();

        let ctx = &mut self.ctx;
        ctx.log = LogView::new(mark, ctx.config.ring_bytes);
        ctx.members.replace(state.members_index, state.members);
        ctx.disk.durable = mark.index;
        ctx.committed = mark.index;
        if !ctx.config.state_machine {
            ctx.applied = mark.index;
        }

        let members = ctx.members.entries().iter().map(|(index, members)| (*index, members.membership()));
        ctx.core.installed(now.tick, base, members.collect());
        while let Some(output) = self.ctx.core.poll() {
            // Skip truncations: the in-memory log was just replaced and has no entries to remove.
            if !matches!(output, Output::Truncated { .. }) {
                self.on_output(now, output);
            }
        }
    }

    fn abstains(&self) -> bool {
        // A damaged node still votes while it hands over leadership: with another node down, its
        // successor needs that vote, which it may request after this node has stepped down.
        let is_in_office = self.ctx.leads() || self.policy.is_handing_over();
        let is_damaged = self.recovery.damaged && !is_in_office;
        is_damaged || self.recovery.lacks_end() || self.installs.is_installing() || self.ctx.diverged
    }

    fn update_abstention(&mut self, now: Now) {
        let abstains = self.abstains();
        self.ctx.core.abstain(now.tick, abstains);
    }
}
