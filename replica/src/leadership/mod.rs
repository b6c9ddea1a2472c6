//! The policy by which a leader gives way: its causes, its waits, and the choice of a successor.
//!
//! Each rule detects its [`Cause`] and calls [`Replica::give_way`]. All hand-overs are ordinary
//! leadership transfers, so nothing here affects safety. Requests of operators and the transfer
//! before a shutdown do not pass through the policy. Reasons: `docs/decisions/leadership.md`.

mod cause;
mod keeping_up;
mod slow_disk;
mod successor;
mod zones;

use std::collections::BTreeMap;

use graven_raft::{Message, NodeId, Term, Tick};

pub(crate) use self::cause::Cause;
use self::cause::Wait;
use self::keeping_up::KeepingUp;
use self::slow_disk::SlowDisk;
pub use self::zones::Placement;
use crate::effect::Rejection;
use crate::membership::leader_transfer::transfer_rejection;
use crate::offsets::LogOffset;
use crate::replica::Replica;

#[derive(Debug, Default)]
pub(crate) struct Policy {
    pub(crate) slow_disk: SlowDisk,
    keeping_up: KeepingUp,
    /// The peers that should lead instead of this node for their zones, the best one first.
    preferred: Vec<NodeId>,
    waits: BTreeMap<Cause, Wait>,
    /// The end of the log at the last tick.
    next_offset: LogOffset,
    /// The end of the readable records at the last tick.
    readable: LogOffset,
    /// The cause of the transfer in progress, and the term in which it began.
    attempt: Option<(Cause, Term)>,
    pause: Option<Pause>,
    /// The voters that have lately failed to take over.
    failed: BTreeMap<NodeId, Failures>,
    unreported_failure: Option<(NodeId, Rejection)>,
}

/// One voter's run of failures to take over.
#[derive(Debug, Clone, Copy)]
struct Failures {
    since: Tick,
    is_reported: bool,
}

/// The time after a transfer in which only a more urgent cause starts another. A transfer blocks
/// all proposals, including those that would remove its cause.
#[derive(Debug, Clone, Copy)]
struct Pause {
    after: Cause,
    until: Tick,
}

impl Policy {
    pub(crate) fn is_handing_over(&self) -> bool {
        self.attempt.is_some()
    }

    pub(crate) fn deposed(&mut self, leader: Option<NodeId>) {
        self.slow_disk = SlowDisk::default();
        self.keeping_up = KeepingUp::default();

        // A successor may win after its transfer has timed out.
        if let Some(leader) = leader.filter(|_| !self.is_handing_over()) {
            self.failed.remove(&leader);
        }
    }

    /// How long `cause` must last before this node gives way.
    pub(crate) fn wait_us(&self, cause: Cause) -> u64 {
        self.waits.get(&cause).copied().unwrap_or_default().length_us(cause)
    }

    fn wait(&mut self, cause: Cause) -> &mut Wait {
        self.waits.entry(cause).or_default()
    }
}

impl Replica {
    /// Takes the voter that has repeatedly failed to take over, and the reason, for the node's log.
    #[must_use]
    pub fn take_failed_hand_over(&mut self) -> Option<(NodeId, Rejection)> {
        self.policy.unreported_failure.take()
    }

    /// Runs the rules that depend on time alone. Call this method on each tick.
    pub(crate) fn watch_leadership(&mut self, now: Tick) {
        let policy = &mut self.policy;
        policy.waits.iter_mut().for_each(|(cause, wait)| wait.maybe_forget(*cause, now));
        if !policy.is_handing_over() {
            policy.failed.retain(|_, failures| now.since(failures.since) < RETRIES_US + SHUNNED_US);
        }

        // New records prove that some leader has found room, so the next search starts afresh.
        let next_offset = self.ctx.log.last().next_offset;
        let has_new_records = std::mem::replace(&mut policy.next_offset, next_offset) != next_offset;
        if has_new_records {
            policy.wait(Cause::HiddenRoom).hand_overs = 0;
        }

        self.maybe_probe(Cause::HiddenRoom, !has_new_records && self.may_room_be_hidden(now), now);
        self.maybe_probe(Cause::LostCheckpoint, self.installs.lacks_checkpoint(), now);
        self.sample_keeping_up(now);
        if !self.policy.preferred.is_empty() {
            self.give_way(Cause::Zone, now);
        }
    }

    /// Steps down if this leader's entries reach no quorum. Call this method on each tick.
    pub(crate) fn watch_links(&mut self, now: Tick) {
        // Records that another leader commits prove that giving way helps. A longer wait would only
        // prolong the outage the next time that this node leads.
        let readable = self.ctx.log.readable().next_offset;
        if std::mem::replace(&mut self.policy.readable, readable) != readable && !self.ctx.leads() {
            self.policy.waits.remove(&Cause::LostPackets);
            self.policy.waits.remove(&Cause::LostPacketsAlone);
        }

        let cause = if self.ctx.core.has_successors() { Cause::LostPackets } else { Cause::LostPacketsAlone };
        if self.ctx.core.maybe_give_way_for_links(self.policy.wait_us(cause)) {
            self.policy.wait(cause).back_off(now);
            self.operator_log.write_always(cause.describe(""));
        }
    }

    fn maybe_probe(&mut self, cause: Cause, is_present: bool, now: Tick) {
        let wait = self.policy.wait(cause);
        wait.since = is_present.then(|| wait.since.unwrap_or(now));
        if wait.since.is_some_and(|since| now.since(since) >= wait.length_us(cause)) {
            self.give_way(cause, now);
        }
    }

    /// Starts a transfer for `cause`, unless one is in progress, the pause after the last one
    /// applies, or no follower is fit to lead.
    pub(crate) fn give_way(&mut self, cause: Cause, now: Tick) {
        let is_paused = self.policy.pause.is_some_and(|pause| now < pause.until && cause >= pause.after);
        if !self.ctx.leads() || self.ctx.core.transferring().is_some() || is_paused {
            return;
        }

        match self.successor(cause, now) {
            Some(to) if self.ctx.core.transfer(now, to).is_ok() => self.begin_attempt(cause, to),
            // Without a successor, only an operator can help the follower.
            None if cause == Cause::LostCheckpoint => self.operator_log.write_always(cause.describe("")),
            _ => return,
        }
        if cause.is_probe() {
            self.policy.wait(cause).back_off(now);
        }
    }

    /// Notices a transfer that the Raft core has started by a rule of its own.
    pub(crate) fn maybe_adopt_transfer(&mut self) {
        if let Some(to) = self.ctx.core.transferring()
            && !self.policy.is_handing_over()
            && self.transfers.len() == 0
        {
            self.begin_attempt(if self.ctx.disk.is_full { Cause::FullDisk } else { Cause::StalledDisk }, to);
        }
    }

    /// Whether `message` would depose this node before its successor has asked for votes.
    ///
    /// The successor answers with its new term while it still syncs its own vote. If the heartbeats
    /// ended then, a node with a faster disk would win the election, usually this one. So the
    /// leader ignores those answers, as if they were lost, until the transfer ends.
    pub(crate) fn is_premature(&self, from: NodeId, message: &Message) -> bool {
        let (Message::HeartbeatReply { term, .. } | Message::AppendReply { term, .. }) = message else { return false };
        self.policy.is_handing_over() && self.ctx.core.transferring() == Some(from) && *term > self.ctx.core.term()
    }

    fn begin_attempt(&mut self, cause: Cause, to: NodeId) {
        self.policy.attempt = Some((cause, self.ctx.core.term()));
        // Retries can come several times a second, so they are logged only when they succeed.
        if !self.policy.failed.contains_key(&to) {
            self.log_hand_over(cause, to);
        }
    }

    /// Handles the end of any transfer. `ok` tells whether `to` leads now.
    pub(crate) fn end_attempt(&mut self, to: NodeId, ok: bool, now: Tick) {
        let Some((cause, term)) = self.policy.attempt.take() else { return };
        let until = now.after(PAUSE_TIMEOUTS * self.ctx.core.peer_timeout_us(to));
        self.policy.pause = Some(Pause { after: cause, until });

        let is_retry = self.policy.failed.contains_key(&to);
        let was_deposed = self.ctx.core.term() > term;
        if was_deposed && is_retry {
            self.log_hand_over(cause, to);
        }
        // If the leadership comes back, the successor had a cause that this node could not see.
        if was_deposed && !cause.is_probe() {
            self.policy.wait(cause).back_off(now);
        }

        if ok {
            self.policy.failed.remove(&to);
            return;
        }

        // A voter that was only busy succeeds at a retry, so the warning waits for the last one.
        let failures = self.policy.failed.entry(to).or_insert(Failures { since: now, is_reported: false });
        if !failures.is_reported && until.since(failures.since) >= RETRIES_US {
            failures.is_reported = true;
            self.policy.unreported_failure = Some((to, transfer_rejection(&self.ctx, now, to)));
        }
    }

    fn log_hand_over(&mut self, cause: Cause, to: NodeId) {
        let member = self.ctx.members.newest().and_then(|members| members.by_id(to.0));
        self.operator_log.write_always(cause.describe(member.map_or("", |member| &member.name)));
    }
}

/// The pause after a transfer, in timeouts of its target. A transfer that fails takes one timeout,
/// so proposals have three quarters of the time.
const PAUSE_TIMEOUTS: u64 = 3;
/// How long a voter in a preferred zone is tried again after it has failed to take over, because
/// its disk or processor may just have been busy. It is then left alone for [`SHUNNED_US`].
const RETRIES_US: u64 = 5_000_000;
const SHUNNED_US: u64 = 60_000_000;
