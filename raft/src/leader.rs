//! The leader role: appends entries to the log and decides which entries are committed.
//!
//! The leader's disk write and replication run in parallel: entries are sent to the followers while
//! the leader's own write is still in flight, and the leader counts for a majority only once that
//! write is durable (thesis 10.2.1). A cluster of one voter takes the same path.

use crate::core::Core;
use crate::errors::ProposeError;
use crate::message::Message;
use crate::output::{Alarm, Output};
use crate::progress::Progress;
use crate::types::{EntryKind, EntryMeta, Index, LogId, NodeId, Role, Tick};
use crate::{membership, quorum};

impl Core {
    /// Appends an entry to this leader's log. Queues an [`Output::Persist`] for the entry, and the
    /// messages that replicate it to the followers.
    ///
    /// # Errors
    /// Refused, nothing was changed: see [`ProposeError`].
    pub fn propose(&mut self, now: Tick, meta: EntryMeta) -> Result<LogId, ProposeError> {
        self.observe(now);
        if self.role != Role::Leader {
            return Err(ProposeError::NotLeader { leader: self.leader });
        }
        if let Some(transfer) = &self.transfer {
            return Err(ProposeError::Transferring { to: transfer.to });
        }
        self.check_membership(&meta)?;

        let id = self.append_own(meta);
        self.persist_entries(id.index);
        self.replicate_all();
        Ok(id)
    }

    fn check_membership(&self, meta: &EntryMeta) -> Result<(), ProposeError> {
        match (&meta.membership, meta.kind) {
            (None, EntryKind::Membership) => {
                Err(ProposeError::MembershipUnsafe { reason: "the entry has no membership" })
            }
            (None, _) => Ok(()),
            (Some(next), EntryKind::Membership) => {
                // Wait until the current membership is committed, so that no truncation can remove
                // the membership that this change builds on.
                if !self.may_change_membership() {
                    return Err(ProposeError::MembershipPending);
                }
                membership::check_next(self.log.membership(), next)
            }
            (Some(_), _) => Err(ProposeError::MembershipUnsafe { reason: "the entry is not a membership entry" }),
        }
    }

    fn append_own(&mut self, meta: EntryMeta) -> LogId {
        let changes_membership = meta.membership.is_some();
        self.appended_bytes += u64::from(meta.bytes);
        let index = self.log.append(self.hard.term, meta.membership);
        if changes_membership {
            self.sync_progress();
        }
        LogId { term: self.hard.term, index }
    }

    /// Becomes the leader and appends a no-op. Committing the no-op also commits the entries of
    /// earlier terms (Raft paper 5.4.2, 8).
    pub(crate) fn become_leader(&mut self) {
        self.role = Role::Leader;
        self.leader = Some(self.config.id);
        self.ballot = None;
        self.round = 0;
        self.progress.clear();
        self.sync_progress();
        self.report_role();

        let id = self.append_own(EntryMeta::plain(EntryKind::Noop, 0));
        self.term_start = id.index;
        self.outputs.push_back(Output::Noop { id });
        self.persist_entries(id.index);
        self.broadcast_heartbeat();
        self.replicate_all();
    }

    /// Starts tracking the replication progress of new members, and stops tracking removed ones.
    fn sync_progress(&mut self) {
        let members = self.log.membership().members();
        self.progress.retain(|follower| members.contains(&follower.node));
        for node in members {
            if node != self.config.id && !self.progress.iter().any(|follower| follower.node == node) {
                self.progress.push(Progress::new(node, self.log.last(), self.now, self.config.window_bytes));
            }
        }
    }

    /// Advances the commit index to the highest entry that a quorum holds durably, if that entry is
    /// of this leader's term (Raft paper 5.4.2, figure 8).
    pub(crate) fn maybe_commit(&mut self) {
        let id = self.config.id;
        let counted = |node: NodeId| {
            if node == id {
                return self.durable;
            }
            let follower = self.progress.iter().find(|follower| follower.node == node);
            follower.map_or(Index(0), Progress::counted)
        };
        let Some(reached) = quorum::reached(self.log.membership(), counted) else {
            return;
        };
        let is_own_term = self.log.term_at(reached) == Some(self.hard.term);
        if reached <= self.commit || !is_own_term {
            return;
        }

        self.set_commit(reached);
        self.extend_transfer();
        let steps_down = !self.log.membership().is_voter(id) && self.log.membership_index() <= self.commit;
        if steps_down {
            // This leader is not a voter in the committed membership, so it steps down (Raft paper
            // 6). To save an election timeout, it first asks the most up-to-date follower to stand
            // for election (thesis 4.2.2). That request must be sent before the new commit index,
            // because a follower ignores this node once it knows that the removal is committed.
            self.transfer_on_step_down();
            // Send the new commit index to all followers immediately, because this leader is
            // stepping down and will send nothing later.
            for follower in &mut self.progress {
                follower.read_until = self.now.after(1);
            }
        }

        for at in 0..self.progress.len() {
            self.maybe_append(at);
            self.maybe_send_commit(at);
        }
        self.maybe_start_round();
        if steps_down {
            self.become_follower(self.hard.term, None, None);
        }
    }

    /// Whether this leader has not heard from a quorum for an election timeout (thesis 6.2).
    pub(crate) fn quorum_lost(&self) -> bool {
        self.now >= self.quorum_deadline()
    }

    fn quorum_deadline(&self) -> Tick {
        let alive_until = |node: NodeId| {
            if node == self.config.id {
                return Tick(u64::MAX);
            }
            let follower = self.progress.iter().find(|follower| follower.node == node);
            follower.map_or(Tick(0), |follower| follower.heard.after(self.peer_timeout_us(node)))
        };

        quorum::reached(self.log.membership(), alive_until).unwrap_or(Tick(u64::MAX))
    }

    pub(crate) fn tick_leader(&mut self) {
        if self.quorum_lost() {
            // Step down, which stops the heartbeats. Otherwise, nodes that still receive the
            // heartbeats would refuse to vote for a candidate that can reach a quorum.
            return self.become_follower(self.hard.term, None, None);
        }

        for at in 0..self.progress.len() {
            self.tick_follower(at);
        }
        if self.now >= self.heartbeat_due {
            self.broadcast_heartbeat();
        }
    }

    pub(crate) fn leader_deadline(&self) -> Tick {
        let followers = self.progress.iter().filter_map(Progress::deadline).min();
        self.heartbeat_due.min(self.quorum_deadline()).min(followers.unwrap_or(Tick(u64::MAX)))
    }

    /// Sends a heartbeat to all followers. The commit index in each is capped at the last index
    /// that the follower acknowledged, so that no follower commits entries it does not hold.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        self.round += 1;
        self.heartbeat_due = self.now.after(self.config.heartbeat_us.max(1));
        for at in 0..self.progress.len() {
            let follower = &mut self.progress[at];
            let commit = self.commit.min(follower.matched);
            follower.commit_sent = follower.commit_sent.max(commit);
            let to = follower.node;
            self.send(to, Message::Heartbeat { term: self.hard.term, commit, round: self.round });
        }
    }

    /// Records the time of a follower's latest message, for the check that a quorum is still alive.
    pub(crate) fn on_heard(&mut self, from: NodeId) {
        let now = self.now;
        if let Some(follower) = self.progress.iter_mut().find(|follower| follower.node == from) {
            follower.heard = now;
        }
    }

    pub(crate) fn on_heartbeat_reply(&mut self, from: NodeId, round: u64, verified: Index, disk_full: bool) {
        let Some(at) = self.follower_at(from) else {
            return;
        };
        if round > self.round {
            return self.malformed(from, "an answer to a heartbeat that was never sent");
        }

        self.progress[at].round = self.progress[at].round.max(round);
        self.progress[at].full = disk_full;
        self.progress[at].on_received(self.now, verified);
        self.watch_progress(at, verified);
        self.maybe_confirm_round();
    }

    /// The position of `node` in `progress`; `None` if this node does not lead or `node` is not a
    /// member.
    pub(crate) fn follower_at(&self, node: NodeId) -> Option<usize> {
        self.progress.iter().position(|follower| follower.node == node)
    }

    pub(crate) fn on_lost_entries(&mut self, at: usize, last: Index) {
        let follower = &mut self.progress[at];
        let node = follower.node;
        let matched = follower.matched;
        follower.lost = Some(follower.lost.unwrap_or_default().max(matched));
        follower.matched = Index(0);
        self.alarm(Alarm::FollowerLostEntries { node, matched, last });
    }
}
