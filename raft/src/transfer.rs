//! Leadership transfer (thesis 3.10).
//!
//! The leader refuses proposals, waits until the target holds its whole log *durably*, and asks it
//! to stand for election at once. The transfer ends when a new leader is known, or after the
//! target's [timeout](Core::peer_timeout_us). That timeout grows by the syncs that the transfer
//! waits for, and with each commit if the round trip to the target is long.

use std::cmp::Reverse;

use crate::candidate::Cause;
use crate::core::Core;
use crate::errors::TransferError;
use crate::message::Message;
use crate::output::Output;
use crate::paths::SYNC_MAX_US;
use crate::progress::Progress;
use crate::quorum;
use crate::types::{LogId, NodeId, Role, Term, Tick};

/// A leadership transfer in progress. The old leader keeps this state after stepping down, to
/// report the result.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) deadline: Tick,
    pub(crate) began_in: Term,
    pub(crate) timeout_now_sent: bool,
}

impl Core {
    /// Starts a transfer of leadership to the node `to`. Proposals are refused until the transfer
    /// ends with [`Output::TransferDone`]. It ends within [`Core::peer_timeout_us`], counted from
    /// this call or from the last commit, whichever is later. With slow disks it may take six
    /// times as long as followers have lately needed to acknowledge entries, and at most 12 s more.
    ///
    /// # Errors
    /// This node does not lead, a transfer is in progress, or `to` is not another voter. Nothing
    /// was changed.
    pub fn transfer(&mut self, now: Tick, to: NodeId) -> Result<(), TransferError> {
        self.observe(now);
        if self.role != Role::Leader {
            return Err(TransferError::NotLeader { leader: self.leader });
        }
        if let Some(transfer) = &self.transfer {
            return Err(TransferError::Transferring { to: transfer.to });
        }
        if to == self.config.id || !self.log.membership().is_voter(to) {
            return Err(TransferError::NotAVoter { to });
        }

        self.begin_transfer(to);
        Ok(())
    }

    pub(crate) fn begin_transfer(&mut self, to: NodeId) {
        // The target's last entries may wait for a sync in progress, and then take their own. But
        // appends wait meanwhile, so a target that is much slower than a commit gets no more time.
        let longest_us = self.quorum_store_time_us().map_or(u64::MAX, |us| 2 * us);
        let store_us = self.store_time_us(to).min(longest_us);
        let deadline = self.now.after(self.peer_timeout_us(to).max(3 * store_us));
        self.transfer = Some(Transfer { to, deadline, began_in: self.hard.term, timeout_now_sent: false });
        self.maybe_send_timeout_now();
    }

    /// The time in which the fastest followers that keep up complete a quorum with this leader.
    /// `None` if there are too few. The last measurement of any other follower may be outdated.
    fn quorum_store_time_us(&self) -> Option<u64> {
        let keeps_up = |follower: &Progress| self.is_alive(follower) && follower.counted() >= self.commit;
        let store_us = |node: NodeId| {
            let counts =
                node == self.config.id || self.follower_at(node).is_some_and(|at| keeps_up(&self.progress[at]));
            counts.then(|| Reverse(self.store_time_us(node)))
        };

        quorum::reached(self.log.membership(), store_us).flatten().map(|Reverse(us)| us)
    }

    /// Extends the deadline of a leadership transfer to at least four round trips from now. Called
    /// after each commit, because the entries in flight take a long time on a slow link. No cap is
    /// needed: a transfer blocks new proposals, so the commits come to an end.
    pub(crate) fn extend_transfer(&mut self) {
        if let Some(mut transfer) = self.transfer.take() {
            transfer.deadline = transfer.deadline.max(self.now.after(4 * self.round_trip_us(transfer.to)));
            self.transfer = Some(transfer);
        }
    }

    /// Gives the election of a transfer's target the time for its syncs: the target's vote, and the
    /// term and vote of each voter. Called when the leader steps down, so the wait blocks nobody.
    pub(crate) fn await_successor(&mut self) {
        let voters = self.progress.iter().filter(|follower| self.log.membership().is_voter(follower.node));
        let slowest_us = voters.map(|follower| self.store_time_us(follower.node)).max().unwrap_or(0);

        // The driver may have dropped the target's latest answers, so the target counts even if it
        // seems dead.
        let target = self.transfer.as_ref().and_then(|transfer| self.follower_at(transfer.to));
        let slowest_us = slowest_us.max(target.map_or(0, |at| self.progress[at].store_us.min(SYNC_MAX_US)));

        if let Some(transfer) = self.transfer.as_mut().filter(|transfer| transfer.timeout_now_sent) {
            transfer.deadline = transfer.deadline.after(3 * slowest_us);
        }
    }

    /// Asks the target of the leadership transfer to stand for election, once the target holds the
    /// leader's whole log durably.
    pub(crate) fn maybe_send_timeout_now(&mut self) {
        let term = self.hard.term;
        let last = self.log.last_id();
        let Some(transfer) = self.transfer.as_mut().filter(|transfer| !transfer.timeout_now_sent) else {
            return;
        };

        let target = self.progress.iter().find(|follower| follower.node == transfer.to);
        if target.is_some_and(|target| target.counted() == last.index) {
            transfer.timeout_now_sent = true;
            let to = transfer.to;
            self.send(to, Message::TimeoutNow { term, last });
        }
    }

    /// Handles the leader's request to take over: starts an election without a pre-vote. The
    /// request is ignored as stale unless this node's durable log ends exactly at `last`.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId, last: LogId) {
        if !self.follow(from) {
            return;
        }
        let complete = self.log.last_id() == last && self.durable == last.index;
        if complete && self.may_campaign() {
            self.become_candidate(Cause::Transfer);
        }
    }

    /// The best target of a leadership transfer: the live voter with the longest durable log. Free
    /// disk space breaks ties, and then the shortest round trip. `None` unless this node leads.
    #[must_use]
    pub fn best_follower(&self) -> Option<NodeId> {
        let alive = self.progress.iter().filter(|follower| {
            self.log.membership().is_voter(follower.node) && follower.lost.is_none() && self.is_alive(follower)
        });
        alive.max_by_key(|follower| self.rank_as_successor(follower)).map(|follower| follower.node)
    }

    pub(crate) fn rank_as_successor(&self, follower: &Progress) -> impl Ord + use<> {
        (follower.matched, !follower.full, Reverse(self.round_trip_us(follower.node)))
    }

    /// Asks a voter to stand for election immediately, because this leader is stepping down. The
    /// voter must hold the whole log durably.
    pub(crate) fn transfer_on_step_down(&mut self) {
        let term = self.hard.term;
        let last = self.log.last_id();
        let complete = |successor: &NodeId| {
            self.progress.iter().any(|follower| follower.node == *successor && follower.counted() == last.index)
        };
        if let Some(to) = self.best_follower().filter(complete) {
            self.send(to, Message::TimeoutNow { term, last });
        }
    }

    pub(crate) fn tick_transfer(&mut self) {
        if self.transfer.as_ref().is_some_and(|transfer| self.now >= transfer.deadline) {
            self.end_transfer(false);
        }
    }

    /// Ends the leadership transfer if a new leader is known. The core calls this whenever its
    /// role, term or leader has changed.
    pub(crate) fn settle_transfer(&mut self) {
        let Some(transfer) = &self.transfer else {
            return;
        };
        if self.hard.term > transfer.began_in && self.leader.is_some() {
            let ok = self.leader == Some(transfer.to);
            self.end_transfer(ok);
        }
    }

    fn end_transfer(&mut self, ok: bool) {
        if let Some(transfer) = self.transfer.take() {
            self.outputs.push_back(Output::TransferDone { to: transfer.to, ok });
        }
    }
}
