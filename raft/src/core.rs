//! The protocol core: state, timers, and the rules that hold in every role (Raft paper, figure 2,
//! "Rules for Servers").

use std::collections::{BTreeMap, VecDeque};

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::candidate::{Ballot, Rival};
use crate::config::{Config, Restored};
use crate::free_space::SpaceWatch;
use crate::log::Log;
use crate::message::Message;
use crate::output::{Alarm, Output};
use crate::persist::{DiskWatch, Pending};
use crate::progress::{Follower, Progress};
use crate::read_index::Reads;
use crate::starvation::Handicap;
use crate::transfer::Transfer;
use crate::types::{HardState, Index, LogId, Membership, NodeId, Role, Term, Tick};

/// The Raft protocol of one node. Inputs change its state; outputs are fetched with [`Core::poll`].
#[derive(Debug, Clone)]
pub struct Core {
    pub(crate) config: Config,
    pub(crate) rng: Xoshiro256PlusPlus,
    pub(crate) now: Tick,
    pub(crate) outputs: VecDeque<Output>,
    /// Role, term and leader as last reported to the driver in `Output::Role`.
    pub(crate) reported: ReportedRole,

    pub(crate) hard: HardState,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,

    pub(crate) log: Log,
    pub(crate) commit: Index,
    pub(crate) applied: Index,
    /// The commit index at startup. This node does not stand for election until it has applied the
    /// log up to this index.
    pub(crate) must_apply: Index,

    /// The highest index up to which this node's log is synced to disk.
    pub(crate) durable: Index,
    /// Writes in flight to the disk, oldest first.
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) disk: DiskWatch,
    pub(crate) space: SpaceWatch,

    /// The highest index up to which this node's log is known to match the current leader's.
    pub(crate) verified: Index,
    /// When the last message of this term's leader arrived.
    pub(crate) heard_leader: Option<Tick>,
    pub(crate) election_due: Tick,
    pub(crate) handicap: Handicap,
    pub(crate) rival: Rival,
    pub(crate) pre_votes: Ballot,
    /// The votes for this node in the current term, while it may still win that term.
    pub(crate) ballot: Option<Ballot>,

    /// Replication progress of each follower; empty on a node that does not lead.
    pub(crate) progress: Vec<Progress>,
    pub(crate) next_request: u64,
    /// See [`Core::set_commit_delay`].
    pub(crate) commit_delay_us: u64,
    /// Bytes of entries that this node appended as a leader.
    pub(crate) appended_bytes: u64,
    pub(crate) heartbeat_due: Tick,
    pub(crate) round: u64,
    /// The index of the no-op entry that this node appended when it became leader.
    pub(crate) term_start: Index,

    /// The last reported round trip to each peer.
    pub(crate) round_trips_us: BTreeMap<NodeId, u64>,

    pub(crate) reads: Reads,
    pub(crate) transfer: Option<Transfer>,
    /// While set, this node neither votes nor stands for election; see [`Core::abstain`].
    pub(crate) abstaining: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReportedRole {
    role: Role,
    term: Term,
    leader: Option<NodeId>,
}

impl Core {
    /// Creates a follower from the state that was read from disk at startup. Does not check
    /// `config`: call [`Config::validate`] first.
    ///
    /// # Panics
    /// If `restored` does not describe a log: its `term_runs` must cover all entries after `base`,
    /// and they and its `memberships` must ascend and not pass `last`.
    #[must_use]
    pub fn new(config: Config, restored: Restored, now: Tick) -> Core {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(config.seed);
        let first_token = rng.random();
        let log = Log::restore(&restored);
        let commit = restored.commit.min(log.last()).max(log.base().index);

        // A term below the log's last one is outdated. The node may have voted in the log's term,
        // so it acts as if it had. But a new cluster may start from a snapshot in term 1, before
        // anybody has voted.
        let last_term = log.last_id().term;
        let is_bootstrap = last_term == Term(1) && log.last() == log.base().index;
        let is_outdated = restored.hard_state.term < last_term && !is_bootstrap;
        let hard = if is_outdated { HardState { term: last_term, vote: Some(config.id) } } else { restored.hard_state };

        let mut core = Core {
            config,
            rng,
            now,
            outputs: VecDeque::new(),
            reported: ReportedRole { role: Role::Follower, term: hard.term, leader: None },
            hard,
            role: Role::Follower,
            leader: None,
            commit,
            applied: restored.applied.min(commit),
            must_apply: commit,
            durable: log.last(),
            log,
            pending: VecDeque::new(),
            disk: DiskWatch::default(),
            space: SpaceWatch::default(),
            verified: Index(0),
            heard_leader: None,
            election_due: now,
            handicap: Handicap::default(),
            rival: Rival::default(),
            pre_votes: Ballot::default(),
            ballot: None,
            progress: Vec::new(),
            next_request: 1,
            commit_delay_us: crate::replicate::COMMIT_DELAY_US,
            appended_bytes: 0,
            heartbeat_due: now,
            round: 0,
            term_start: Index(0),
            round_trips_us: BTreeMap::new(),
            reads: Reads::new(first_token),
            transfer: None,
            abstaining: false,
        };

        core.restart_election_timer();
        if core.commit > core.applied {
            core.outputs.push_back(Output::Commit { up_to: core.commit });
        }
        core
    }

    /// Advances the time and handles timeouts. The driver may call this at any time, and must call
    /// it no later than [`Core::next_deadline`].
    pub fn tick(&mut self, now: Tick) {
        self.observe(now);
        self.tick_transfer();
        self.tick_disk();
        self.tick_space();
        self.tick_reads();

        if self.role == Role::Leader {
            self.tick_leader();
        } else if self.now >= self.election_due {
            if self.may_campaign() {
                self.become_pre_candidate();
            } else {
                // The leader has been silent for an election timeout: do not redirect clients to
                // it.
                self.leader = None;
                self.report_role();
            }
        }
    }

    /// The time at which the next [`Core::tick`] is due. Any input to the core may change this
    /// deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Tick> {
        let waits = self.role != Role::Leader && (self.may_campaign() || self.leader.is_some());
        let election = waits.then_some(self.election_due);
        let leading = (self.role == Role::Leader).then(|| self.leader_deadline());
        let transfer = self.transfer.as_ref().map(|transfer| transfer.deadline);
        let pause = Some(self.campaigns_from()).filter(|from| *from > self.now);
        let rest = [election, pause, leading, transfer, self.reads.deadline(), self.disk_deadline()];
        rest.into_iter().flatten().min()
    }

    /// Handles a message from a peer. The resulting outputs are fetched by [`Core::poll`].
    pub fn receive(&mut self, now: Tick, from: NodeId, message: Message) {
        self.observe(now);
        if from == self.config.id {
            return self.malformed(from, "a message from this node's own id");
        }
        if message.term() > Term::MAX {
            return self.malformed(from, "a term that no cluster reaches");
        }

        // Requests for votes do not always raise the receiver's term (thesis 9.6, 4.2.3), so they
        // are handled before the terms are compared.
        match message {
            Message::PreVote { campaign, last, .. } => {
                return self.on_pre_vote(from, campaign, last);
            }
            Message::Vote { term, last, transfer } => return self.on_vote(from, term, last, transfer),
            // A pre-vote reply counts even if the voter's term is lower than ours. The term of a
            // newly added voter may stay low indefinitely, because that voter starts no election
            // until it has received the membership entry that adds it.
            Message::PreVoteReply { term, campaign, granted } if term < self.hard.term => {
                return self.on_pre_vote_reply(from, campaign, granted);
            }
            _ => {}
        }

        let term = message.term();
        if term > self.hard.term {
            self.become_follower(term, None, None);
        } else if term < self.hard.term {
            return self.on_passed_term(from, &message);
        }

        if self.role == Role::Leader {
            self.on_heard(from);
        }
        self.dispatch(from, message);
    }

    /// Handles a message of the current term.
    fn dispatch(&mut self, from: NodeId, message: Message) {
        match message {
            Message::PreVoteReply { campaign, granted, .. } => self.on_pre_vote_reply(from, campaign, granted),
            Message::VoteReply { granted, .. } => self.on_vote_reply(from, granted),
            Message::AppendReply { request, epoch, success, matched, last, hint, .. } => match (success, hint) {
                (true, _) => self.on_append_success(from, epoch, matched),
                (false, Some(hint)) => self.on_append_refused(from, request, epoch, last, hint),
                (false, None) => self.malformed(from, "a refused append without a hint"),
            },
            Message::Heartbeat { commit, round, .. } => self.on_heartbeat(from, commit, round),
            Message::HeartbeatReply { round, verified, disk_full, .. } => {
                self.on_heartbeat_reply(from, round, verified, disk_full);
            }
            Message::Commit { commit, .. } => self.on_commit(from, commit),
            Message::TimeoutNow { last, .. } => self.on_timeout_now(from, last),
            Message::ReadIndex { token, .. } => self.on_read_index(from, token),
            Message::ReadIndexReply { token, index, .. } => self.on_read_index_reply(from, token, index),
            Message::Install { base, .. } => self.on_install(from, base),
            Message::InstallReply { base, ok, .. } => self.on_install_reply(from, base, ok),
            Message::PreVote { .. } | Message::Vote { .. } | Message::Report { .. } => {}
        }
    }

    /// Handles a message from an earlier term (Raft paper 5.1). A stale leader gets a reply with
    /// the current term, so that it steps down. A request for a read index is refused. All other
    /// messages are dropped.
    fn on_passed_term(&mut self, from: NodeId, message: &Message) {
        let term = self.hard.term;
        let reply = match *message {
            // Reply with heartbeat sequence number 0, which confirms no linearizable reads.
            // Sequence numbers restart in each term, so echoing the stale number could wrongly
            // confirm reads if the sender is elected again.
            Message::Heartbeat { .. }
            | Message::Commit { .. }
            | Message::TimeoutNow { .. }
            | Message::Install { .. } => self.heartbeat_reply(0),
            Message::ReadIndex { token, .. } => Message::ReadIndexReply { term, token, index: None },
            _ => return,
        };
        self.send(from, reply);
    }

    /// Reports that the state machine has applied everything up to `index`.
    pub fn applied(&mut self, now: Tick, index: Index) {
        self.observe(now);
        let waited = self.applied < self.must_apply;
        self.applied = self.applied.max(index.min(self.commit));
        if waited && self.applied >= self.must_apply && self.role == Role::Follower && self.now >= self.election_due {
            self.restart_election_timer();
        }
    }

    /// Sets whether this node abstains: it neither stands for election nor votes. A candidate
    /// withdraws.
    ///
    /// A node must abstain while a checkpoint replaces its log, or if it may have lost entries that
    /// it acknowledged. Votes compare the ends of logs, which is unsafe if committed entries are
    /// missing (Raft paper 5.4.1).
    pub fn abstain(&mut self, now: Tick, abstains: bool) {
        self.observe(now);
        if self.abstaining && !abstains {
            self.restart_election_timer();
        }
        self.abstaining = abstains;
        if abstains {
            self.withdraw_candidacy();
        }
    }

    /// Reports that the driver is about to delete the entries up to `base`. They must already be
    /// applied to the state machine.
    pub fn trimmed(&mut self, now: Tick, base: Index) {
        self.observe(now);
        self.log.trim(base.min(self.applied));
    }

    /// Returns the next action that the driver must perform, in order; `None` when no actions are
    /// left.
    #[must_use]
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Becomes a follower in `term`, from any role. If `term` is new, it is persisted together with
    /// `vote` (Raft paper 5.1).
    pub(crate) fn become_follower(&mut self, term: Term, vote: Option<NodeId>, leader: Option<NodeId>) {
        debug_assert!(term >= self.hard.term);
        if self.role == Role::Leader {
            self.await_successor();
            self.progress.clear();
            self.fail_reads();
        }

        let was_follower = self.role == Role::Follower;
        self.role = Role::Follower;
        self.leader = leader;
        self.ballot = None;
        if term > self.hard.term {
            self.enter_term(term, vote);
        }
        if !was_follower {
            self.restart_election_timer();
        }
        self.report_role();
    }

    /// Moves to a higher term and forgets what was known of the old term's leader.
    pub(crate) fn enter_term(&mut self, term: Term, vote: Option<NodeId>) {
        debug_assert!(term > self.hard.term);
        self.hard = HardState { term, vote };
        self.verified = Index(0);
        self.heard_leader = None;
        self.rival.on_term(self.now, term);
        self.persist_hard_state();
    }

    /// Emits [`Output::Role`] if role, term or leader changed. Reads that were forwarded to the old
    /// leader fail.
    pub(crate) fn report_role(&mut self) {
        let current = ReportedRole { role: self.role, term: self.hard.term, leader: self.leader };
        if current == self.reported {
            return;
        }

        if current.term != self.reported.term || current.leader != self.reported.leader {
            self.fail_forwarded_reads();
        }
        self.reported = current;
        self.outputs.push_back(Output::Role { role: current.role, term: current.term, leader: current.leader });
        self.settle_transfer();
    }

    /// Draws a random election timeout between the minimum for this role and twice that (Raft paper
    /// 5.2).
    pub(crate) fn restart_election_timer(&mut self) {
        let min_us = match (self.role, self.leader) {
            // A pre-candidate need not wait for a whole round trip before it repeats its pre-vote,
            // because late answers to the earlier pre-vote still count.
            (Role::PreCandidate, _) => self.config.election_us,
            (_, Some(leader)) => self.peer_timeout_us(leader),
            (_, None) => self.voters_timeout_us(),
        };

        let timeout = self.rng.random_range(min_us.max(1)..2 * min_us.max(1));

        // Nodes that wait for the same rival would otherwise all stand when that wait ends.
        let after_wait = self.rival.awaited_until.after(timeout - min_us);
        self.election_due = self.now.after(timeout).max(after_wait);
    }

    pub(crate) fn set_commit(&mut self, index: Index) {
        debug_assert!(index > self.commit && index <= self.log.last());
        self.commit = index;
        self.log.forget_memberships(index);
        self.outputs.push_back(Output::Commit { up_to: index });
    }

    pub(crate) fn observe(&mut self, now: Tick) {
        self.now = self.now.max(now);
    }

    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.outputs.push_back(Output::Send { to, message });
    }

    pub(crate) fn send_after_persist(&mut self, to: NodeId, message: Message) {
        self.outputs.push_back(Output::SendAfterPersist { to, message });
    }

    pub(crate) fn alarm(&mut self, alarm: Alarm) {
        self.outputs.push_back(Output::Alarm(alarm));
    }

    pub(crate) fn malformed(&mut self, from: NodeId, what: &'static str) {
        self.alarm(Alarm::Malformed { from, what });
    }
}

impl Core {
    /// This node's current role. Each change is also reported by [`Output::Role`].
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// The highest term that this node has seen; it may not be durable yet.
    #[must_use]
    pub fn term(&self) -> Term {
        self.hard.term
    }

    /// The current term and vote. They are not durable until the [`Output::Persist`] that carries
    /// them has completed.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard
    }

    /// The leader of this term, when known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The highest index known to be committed.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The highest index up to which the current log is durable on this node.
    #[must_use]
    pub fn durable_index(&self) -> Index {
        self.durable
    }

    /// The highest index that the driver has reported as applied to the state machine.
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.applied
    }

    /// Term and index of the last log entry, which may not be durable yet.
    #[must_use]
    pub fn last_id(&self) -> LogId {
        self.log.last_id()
    }

    /// The id of the entry just before the log's first entry, that is, the last compacted entry.
    #[must_use]
    pub fn base(&self) -> LogId {
        self.log.base()
    }

    /// The term of an entry; `None` when the log does not hold it.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The membership in force: the last one in the log, committed or not.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.log.membership()
    }

    /// The newest committed membership and all later ones, each with its log index, ascending. The
    /// last one is in force.
    #[must_use]
    pub fn memberships(&self) -> &[(Index, Membership)] {
        self.log.memberships()
    }

    /// Replication progress of each follower; empty on a node that does not lead.
    pub fn progress(&self) -> impl Iterator<Item = Follower> + '_ {
        self.progress.iter().map(Progress::view)
    }

    /// The sequence number of this leader's latest heartbeat broadcast. If a follower later answers
    /// a heartbeat with a higher number, that follower was alive at some time after this call.
    #[must_use]
    pub fn heartbeat_round(&self) -> u64 {
        self.round
    }

    /// The target of the leadership transfer in progress. Proposals are refused until it ends.
    #[must_use]
    pub fn transferring(&self) -> Option<NodeId> {
        let transfer = self.transfer.as_ref().filter(|_| self.role == Role::Leader);
        transfer.map(|transfer| transfer.to)
    }

    /// Whether this node leads and has committed an entry of its own term. Before that commit, a
    /// leader serves no linearizable reads and proposes no membership changes.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.role == Role::Leader && self.commit >= self.term_start
    }

    /// When the oldest unsynced disk write was handed to the driver; `None` if all writes are
    /// synced.
    #[must_use]
    pub fn oldest_unsynced(&self) -> Option<Tick> {
        self.pending.front().map(|pending| pending.started)
    }

    /// Whether this leader may propose a membership change. The current membership and an entry of
    /// this term must both be committed, so that no truncation can remove the membership that the
    /// change builds on (thesis 4.1; Raft paper 6).
    #[must_use]
    pub fn may_change_membership(&self) -> bool {
        let settled = self.log.membership_index() <= self.commit && self.is_established();
        self.role == Role::Leader && settled
    }

    /// The settings passed to [`Core::new`]; they never change.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }
}
