//! Leadership transfer (thesis 3.10).
//!
//! The leader refuses proposals, waits until the target holds its whole log *durably*, and asks it
//! to stand for election at once. The transfer ends when a new leader is known, or after one
//! election timeout.

use crate::candidate::Cause;
use crate::core::Core;
use crate::errors::TransferError;
use crate::message::Message;
use crate::output::Output;
use crate::types::{LogId, NodeId, Role, Term, Tick};

/// A leadership transfer in progress. The old leader keeps this state after stepping down, to
/// report the result.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) deadline: Tick,
    began_in: Term,
    timeout_now_sent: bool,
}

impl Core {
    /// Hands leadership to `to`. Ends with [`Output::TransferDone`] within an election timeout;
    /// proposals are refused meanwhile.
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
        let deadline = self.now.after(self.config.election_us);
        self.transfer = Some(Transfer { to, deadline, began_in: self.hard.term, timeout_now_sent: false });
        self.maybe_send_timeout_now();
    }

    /// Asks the target of the leadership transfer to stand for election, once the target holds the
    /// leader's whole log durably.
    pub(crate) fn maybe_send_timeout_now(&mut self) {
        let (term, last) = (self.hard.term, self.log.last_id());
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
    /// disk space breaks ties.
    pub(crate) fn best_follower(&self) -> Option<NodeId> {
        let alive = self.progress.iter().filter(|follower| {
            self.log.membership().is_voter(follower.node)
                && follower.lost.is_none()
                && self.now.since(follower.heard) < self.config.election_us
        });
        alive.max_by_key(|follower| (follower.matched, !follower.full)).map(|follower| follower.node)
    }

    /// Asks a voter to stand for election immediately, because this leader is stepping down. The
    /// voter must hold the whole log durably.
    pub(crate) fn hand_over_at_once(&mut self) {
        let (term, last) = (self.hard.term, self.log.last_id());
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
