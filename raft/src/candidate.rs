//! Elections: pre-votes and votes, from both the candidate's and the voter's side.
//!
//! A node first asks whether it could win (pre-vote, thesis 9.6), so that a node that was
//! disconnected does not raise the cluster's term. A voter that heard its leader within the minimum
//! election timeout refuses both requests without changing its term (thesis 4.2.3), unless the
//! leader itself asked for the election (thesis 3.10). A leader that lost its quorum stops sending,
//! so that nodes that still hear it can vote for a candidate of the connected majority (thesis
//! 6.2).
//!
//! # Slow disks
//!
//! An election takes two syncs in a row: the candidate's own vote, and then the voter's. They may
//! outlast any election timeout, and a new term voids all votes that are still being synced. Four
//! rules let such an election finish:
//!
//! 1. **Late votes count.** A candidate that times out asks for pre-votes again, but keeps its
//!    [`Ballot`] open, and a late vote makes it a candidate again. The ballot closes when the node
//!    wins, loses, learns of a leader, abstains, installs a checkpoint, or enters a new term.
//! 2. **A node refuses pre-votes while it syncs a vote**, so that no new term voids that vote.
//! 3. **A node waits for a candidate with a longer log.** Suppose that A has a slow disk and the
//!    longer log, and B a fast disk. A is silent while it syncs its own vote, so B times out and
//!    starts the next term. A refuses to vote for B's shorter log, and starts another term before
//!    a slow third node has synced its vote for B. This could repeat for ever. So when B learns
//!    that A's term has begun, it does not stand until [`RIVAL_WAIT_US`] after A's last pre-vote.
//! 4. **A voter stands by its candidate.** If the candidate asks for pre-votes again, it is alive
//!    and still lacks votes. For [`RIVAL_WAIT_US`], the voter then does not stand, and grants
//!    pre-votes only to that candidate and to nodes with a longer log than the candidate's.
//!
//! Only the first rule touches safety: the votes of a ballot must be counted in the term and among
//! the members for which they were requested. The others only delay elections.

use std::collections::BTreeSet;

use crate::core::Core;
use crate::message::Message;
use crate::paths::SYNC_MAX_US;
use crate::quorum::{self, Verdict};
use crate::types::{LogId, Membership, NodeId, Role, Term, Tick};

/// The answers to one request for votes or pre-votes.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Ballot {
    granted: BTreeSet<NodeId>,
    refused: BTreeSet<NodeId>,
}

impl Ballot {
    /// Records a voter's answer. A refusal does not cancel a granted vote, because the refusal may
    /// be an older message that was delayed.
    fn note(&mut self, from: NodeId, granted: bool) {
        let answers = if granted { &mut self.granted } else { &mut self.refused };
        answers.insert(from);
    }

    fn answer(&self, node: NodeId) -> Option<bool> {
        if self.granted.contains(&node) { Some(true) } else { self.refused.contains(&node).then_some(false) }
    }

    fn verdict(&self, membership: &Membership) -> Option<Verdict> {
        quorum::verdict(membership, |node| self.answer(node))
    }
}

/// The state of this node's waits for another candidate: rules 3 and 4 of this module.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rival {
    /// The term in the latest pre-vote request from a node with a longer log.
    pub(crate) campaign: Term,
    /// When the pre-vote request for `campaign` arrived.
    pub(crate) asked_at: Tick,
    /// The last entry of the candidate that this node stands by, or has stood by in this term.
    pub(crate) chosen_last: Option<LogId>,
    /// This node starts no election before this time, unless it votes or learns of a leader.
    pub(crate) awaited_until: Tick,
}

impl Rival {
    /// Handles a new term. Starts a wait if a node with a longer log has asked for pre-votes for
    /// `term`, and otherwise ends any wait.
    ///
    /// The wait counts from the pre-vote request, because the candidate's sync began then. If the
    /// same request made this node stand by the candidate, the two waits therefore end together.
    pub(crate) fn on_term(&mut self, now: Tick, term: Term) {
        self.chosen_last = None;
        self.awaited_until = if term == self.campaign { self.asked_at.after(RIVAL_WAIT_US) } else { now };
    }

    /// Whether this node stands by a candidate whose log is at least as up to date as `last`.
    fn outranks(&self, now: Tick, last: LogId) -> bool {
        now < self.awaited_until && self.chosen_last.is_some_and(|chosen_last| chosen_last >= last)
    }
}

/// The longest wait for another candidate: two syncs, because a vote may queue behind another sync.
pub(crate) const RIVAL_WAIT_US: u64 = 2 * SYNC_MAX_US;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Timeout,
    /// The leader asked this node to take over.
    Transfer,
}

impl Core {
    /// Whether this node may start an election. It must be a voter, must have applied the entries
    /// that were committed at its startup, its disk must not be stalled, and it must not have just
    /// [given way](crate::starvation).
    ///
    /// Its term and vote must also be durable. Otherwise a sync slower than the election timeout
    /// would start the next election before the requests for votes were sent.
    pub(crate) fn may_campaign(&self) -> bool {
        self.votes()
            && self.applied >= self.must_apply
            && self.is_needed()
            && !self.disk_stalled()
            && !self.hard_state_pending()
            && self.now >= self.campaigns_from()
    }

    /// The earliest time for an election, after a wait for a rival or after giving way.
    pub(crate) fn campaigns_from(&self) -> Tick {
        self.handicap.campaigns_from.max(self.rival.awaited_until)
    }

    fn votes(&self) -> bool {
        self.config.may_vote && !self.abstaining
    }

    /// Whether this node is a voter in the newest committed membership or in a later one.
    ///
    /// A node must still stand for election while its removal is uncommitted. It may be the only
    /// node that holds the entry that removes it. It then refuses to vote for the other nodes,
    /// whose logs are shorter, and they may be unable to win without its vote (thesis 4.2.2).
    fn is_needed(&self) -> bool {
        self.log.memberships().iter().any(|(_, membership)| membership.is_voter(self.config.id))
    }

    /// Starts a pre-vote for the next term (thesis 9.6).
    pub(crate) fn become_pre_candidate(&mut self) {
        self.role = Role::PreCandidate;
        self.leader = None;
        self.restart_election_timer();
        self.pre_votes = Ballot::default();
        self.pre_votes.note(self.config.id, true);
        self.report_role();

        let term = self.hard.term;
        let last = self.log.last_id();
        for to in self.other_voters() {
            self.send(to, Message::PreVote { term, campaign: term.next(), last });
        }
        self.maybe_win_pre_vote();
    }

    /// Starts an election in a new term (Raft paper 5.2). Until the new term and vote are durable,
    /// no request for votes is sent and this node's own vote does not count.
    pub(crate) fn become_candidate(&mut self, cause: Cause) {
        self.role = Role::Candidate;
        self.leader = None;
        self.ballot = Some(Ballot::default());
        self.rival = Rival::default();
        self.enter_term(self.hard.term.next(), Some(self.config.id));
        self.restart_election_timer();
        self.report_role();

        let term = self.hard.term;
        let last = self.log.last_id();
        let transfer = cause == Cause::Transfer;
        for to in self.other_voters() {
            self.send_after_persist(to, Message::Vote { term, last, transfer });
        }
    }

    fn other_voters(&self) -> Vec<NodeId> {
        let members = self.log.membership();
        let others = members.members().into_iter();
        others.filter(|&node| node != self.config.id && members.is_voter(node)).collect()
    }

    /// Ends this node's candidacy, and discards its votes and pre-votes.
    pub(crate) fn withdraw_candidacy(&mut self) {
        if matches!(self.role, Role::PreCandidate | Role::Candidate) {
            self.become_follower(self.hard.term, None, None);
        }
    }

    pub(crate) fn on_own_vote_durable(&mut self) {
        self.on_vote_reply(self.config.id, true);
    }

    pub(crate) fn on_pre_vote(&mut self, from: NodeId, campaign: Term, last: LogId) {
        if last > self.log.last_id() {
            self.rival.campaign = campaign;
            self.rival.asked_at = self.now;
        }

        let is_chosen = self.hard.vote == Some(from) && campaign == self.hard.term.next();
        if is_chosen {
            self.maybe_await_other_votes(last);
        }

        let is_syncing_vote = self.hard.vote.is_some() && self.hard_state_pending();
        let would_overtake = !is_chosen && self.rival.outranks(self.now, last);
        let is_free = self.votes() && !self.has_live_leader() && !is_syncing_vote && !would_overtake;
        let granted = is_free && campaign > self.hard.term && self.is_up_to_date(last);
        self.send(from, Message::PreVoteReply { term: self.hard.term, campaign, granted });
    }

    /// Stands by the candidate that has this node's vote, and whose log ends with `last`. A node
    /// does so only once in a term, because the candidate's missing votes may never come.
    fn maybe_await_other_votes(&mut self, last: LogId) {
        // A candidate with an entry of this term has led it already, and needs no more votes.
        let has_not_led = last.term < self.hard.term;
        let may_win = has_not_led && self.leader.is_none() && self.is_up_to_date(last);

        if may_win && self.rival.chosen_last.is_none() {
            self.withdraw_candidacy();
            self.rival.chosen_last = Some(last);
            self.rival.awaited_until = self.now.after(RIVAL_WAIT_US);
            self.restart_election_timer();
        }
    }

    /// Gives or refuses a vote (Raft paper 5.2, 5.4.1).
    pub(crate) fn on_vote(&mut self, from: NodeId, term: Term, last: LogId, transfer: bool) {
        if term < self.hard.term || (self.has_live_leader() && !transfer) {
            return self.send(from, Message::VoteReply { term: self.hard.term, granted: false });
        }

        let deserves_vote = self.votes() && self.is_up_to_date(last);
        if term > self.hard.term {
            self.become_follower(term, deserves_vote.then_some(from), None);
        } else if deserves_vote && self.hard.vote.is_none() && self.leader.is_none() {
            self.hard.vote = Some(from);
            self.persist_hard_state();
        }

        if deserves_vote && self.hard.vote == Some(from) {
            // Late answers to this node's own pre-vote would start a term that voids this vote.
            self.withdraw_candidacy();
            self.rival = Rival::default();
            self.restart_election_timer();
            // The reply waits for the sync, so no candidate counts a vote that a power failure
            // could erase.
            self.send_after_persist(from, Message::VoteReply { term, granted: true });
        } else {
            self.send(from, Message::VoteReply { term, granted: false });
        }
    }

    /// Whether a candidate's log, which ends with `last`, is at least as up to date as this node's
    /// (Raft paper 5.4.1).
    fn is_up_to_date(&self, last: LogId) -> bool {
        last >= self.log.last_id()
    }

    /// Whether this node has a live leader (thesis 4.2.3, 6.2). A follower must have heard from the
    /// leader within [`Core::leader_lease_us`]; a leader must have heard from a quorum.
    fn has_live_leader(&self) -> bool {
        match self.role {
            Role::Leader => !self.quorum_lost(),
            _ => self.heard_leader.is_some_and(|heard| self.now.since(heard) < self.leader_lease_us()),
        }
    }

    pub(crate) fn on_pre_vote_reply(&mut self, from: NodeId, campaign: Term, granted: bool) {
        // Refused pre-votes are ignored. A refusal may be a late answer to an earlier pre-vote for
        // the same term, from when the voter still had a leader.
        if self.role == Role::PreCandidate && granted && campaign == self.hard.term.next() {
            self.pre_votes.note(from, true);
            self.maybe_win_pre_vote();
        }
    }

    fn maybe_win_pre_vote(&mut self) {
        if self.pre_votes.verdict(self.log.membership()) == Some(Verdict::Won) {
            self.become_candidate(Cause::Timeout);
        }
    }

    pub(crate) fn on_vote_reply(&mut self, from: NodeId, granted: bool) {
        let Some(ballot) = &mut self.ballot else { return };
        let is_new_vote = granted && !ballot.granted.contains(&from);
        ballot.note(from, granted);

        // A candidate does not become leader before its own vote is durable, even if the other
        // votes already form a quorum.
        let has_own_vote = ballot.granted.contains(&self.config.id);
        match ballot.verdict(self.log.membership()) {
            Some(Verdict::Won) if has_own_vote => self.become_leader(),
            // Voters do not change their answer within a term, so the election is over.
            Some(Verdict::Lost) => self.become_follower(self.hard.term, None, None),
            _ if is_new_vote && self.role == Role::PreCandidate => self.resume_candidacy(),
            _ => {}
        }
    }

    /// Turns a pre-candidate back into the candidate of the current term, after a late vote. More
    /// votes may follow, and answers to the pre-vote would start a term that voids them.
    fn resume_candidacy(&mut self) {
        self.role = Role::Candidate;
        self.restart_election_timer();
        self.report_role();
    }
}
