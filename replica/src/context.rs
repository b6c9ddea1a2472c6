//! State that all components of a replica share: configuration, Raft core, in-memory log, disk
//! queue and pending effects.
//!
//! This module does not depend on the parts that use it.

use std::collections::VecDeque;

use graven_frame::{FrameError, Kind};
use graven_raft::{ClusterSpace, Core, Index, Membership, NodeId, ProposeError, Role};

use crate::append::pending_replies::{PendingReplies, Ready};
use crate::background::Background;
use crate::config::ReplicaConfig;
use crate::disk::queue::{DiskQueue, OnCompletion};
use crate::effect::{Alarm, Answer, DiskJob, Effect, FileOp, NotApplied, Now, Rejection, RequestId};
use crate::histories::ColdCopy;
use crate::log_view::LogView;
use crate::membership::history::MemberHistory;
use crate::space::account::{Account, Demand};
use crate::space::reserve::ReserveBudget;

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: ReplicaConfig,
    pub(crate) core: Core,
    pub(crate) log: LogView,
    pub(crate) disk: DiskQueue,
    pub(crate) space: Account,
    pub(crate) reserve: ReserveBudget,
    pub(crate) members: MemberHistory,
    pub(crate) replies: PendingReplies,
    /// The commit index, as of the Raft core's outputs that the replica has processed so far. The
    /// core's own commit index may be higher, and may cover entries that are not in `log` yet.
    pub(crate) committed: Index,
    /// The last index that the embedded state machine has applied. If there is no state machine,
    /// this is the last index that is committed and durable on this node.
    pub(crate) applied: Index,
    /// Whether this node's log conflicts with its leader's. While set, the node accepts no entries,
    /// serves no requests and does not vote.
    pub(crate) diverged: bool,
    /// Set if the operator has marked this node's files as an older copy of the log. The node then
    /// serves no requests, because it would reissue fencing tokens and ids from the lost end of the
    /// log. Cleared once the entries that record the restore are committed and readable here.
    pub(crate) cold_copy: Option<ColdCopy>,
    /// The lowest feature level at which this node serves.
    pub(crate) level_floor: u32,
    /// Whether the log records a state machine, but this node knows of none that runs.
    pub(crate) awaits_machine: bool,
    pub(crate) effects: VecDeque<Effect>,
    pub(crate) background: Background,
    /// The last id given to an `Effect::Load` or `Effect::Fetch`. The id matches each such effect
    /// with its result.
    pub(crate) last_token: u64,
    /// The id of the last heartbeat round that was started to confirm leadership (Raft's
    /// ReadIndex).
    pub(crate) last_round: u64,
}

/// A log entry that carries no client records, such as a trim or a membership change.
#[derive(Debug)]
pub(crate) struct ControlEntry {
    pub(crate) kind: Kind,
    pub(crate) body: Vec<u8>,
    /// The new voters and learners, if this is a membership entry.
    pub(crate) membership: Option<Membership>,
}

impl ControlEntry {
    pub(crate) fn new(kind: Kind, body: Vec<u8>) -> ControlEntry {
        ControlEntry { kind, body, membership: None }
    }
}

impl Context {
    pub(crate) fn id(&self) -> NodeId {
        self.config.raft.id
    }

    pub(crate) fn leads(&self) -> bool {
        self.core.role() == Role::Leader
    }

    /// Whether the log must stay until a state machine has saved it, so that neither retention nor
    /// the archive may take it.
    pub(crate) fn keeps_log_for_machine(&self) -> bool {
        self.config.state_machine || self.awaits_machine
    }

    /// The cluster's current feature level, taken from the newest membership entry.
    pub(crate) fn feature_level(&self) -> u32 {
        self.members.newest().map_or(1, |members| members.feature_level)
    }

    /// Whether the stored feature level is so low that a leader must raise it before it serves.
    pub(crate) fn is_below_floor(&self) -> bool {
        self.feature_level() < self.level_floor
    }

    /// Whether an entry of the current term is committed and durable on this node. Only then does a
    /// leader know all committed entries (Raft paper 5.4.3).
    pub(crate) fn knows_its_term(&self) -> bool {
        let readable = self.log.readable();
        readable.term == self.core.term().0 && readable.index > Index::ZERO
    }

    pub(crate) fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    pub(crate) fn next_round(&mut self) -> u64 {
        self.last_round += 1;
        self.last_round
    }

    pub(crate) fn answer(&mut self, request: RequestId, answer: Result<Answer, Rejection>) {
        self.effects.push_back(Effect::Answer { request, answer });
    }

    pub(crate) fn alarm(&mut self, alarm: Alarm) {
        self.effects.push_back(Effect::Alarm(alarm));
    }

    /// Raises the alarm for an entry that has passed validation, but cannot be applied.
    #[cold]
    pub(crate) fn not_applied(&mut self, index: Index, cause: FrameError) {
        self.effects.push_back(Effect::NotApplied(NotApplied { index, cause }));
    }

    pub(crate) fn not_leader(&self) -> Rejection {
        Rejection::NotLeader { leader: self.core.leader() }
    }

    /// The rejection for a request that only the leader may handle; `None` if this node leads and
    /// may serve. It may not serve while `diverged` is set, or while it is [not
    /// ready](Context::is_unready).
    pub(crate) fn not_serving(&self) -> Option<Rejection> {
        if !self.leads() || self.diverged {
            return Some(self.not_leader());
        }
        // Use `Transferring`, because clients retry after that rejection.
        self.is_unready().then_some(Rejection::Transferring)
    }

    /// Whether this node waits for a new history, or leads and must raise the feature level.
    pub(crate) fn is_unready(&self) -> bool {
        self.cold_copy.is_some() || (self.leads() && self.is_below_floor())
    }

    /// The error with which an append must be refused because this node is not the leader or lacks
    /// disk space; `None` if neither is the case.
    pub(crate) fn refusal(&self) -> Option<Rejection> {
        self.not_serving().or_else(|| self.no_room())
    }

    /// The error for requests while disks are [full](crate::space); `None` if they still have
    /// space, even if it is running low.
    pub(crate) fn no_room(&self) -> Option<Rejection> {
        match self.core.cluster_space() {
            ClusterSpace::Here => None,
            // Leadership is about to move to a node with free space, which will accept the append.
            ClusterSpace::Elsewhere => Some(Rejection::Transferring),
            ClusterSpace::Nowhere => Some(Rejection::DiskFull),
        }
    }

    /// Whether this node is so short of disk space that it should stop keeping old files for
    /// followers, backups and the bucket.
    pub(crate) fn is_starved(&self) -> bool {
        self.disk.is_full || self.space.is_starved
    }

    /// Decides whether the leader has the disk space for an entry of `frame_len` bytes. `demand` is
    /// the request's demand for space. An entry that does not fit into the log must be refused,
    /// because it would block all later entries.
    #[inline]
    pub(crate) fn admit(&self, demand: Demand, frame_len: usize) -> Result<(), Rejection> {
        self.space.admit(demand)?;
        if self.disk.fits(frame_len) { Ok(()) } else { Err(Rejection::DiskFull) }
    }

    /// Maps the Raft core's refusal of a proposal to the rejection that the client gets.
    pub(crate) fn not_proposed(&self, error: &ProposeError) -> Rejection {
        match error {
            ProposeError::Transferring { .. } => Rejection::Transferring,
            _ => self.not_leader(),
        }
    }

    /// Delays the answers in `unlogged` until the log is committed up to `index` and a new
    /// heartbeat round has confirmed that this node still leads.
    ///
    /// The commit alone is not enough: delayed acknowledgements can complete the commit even after
    /// another leader was elected.
    pub(crate) fn defer_answers(&mut self, now: Now, index: Index, unlogged: Vec<Ready>) {
        if unlogged.is_empty() {
            return;
        }

        let round = self.next_round();
        if self.core.read(now.tick, round).is_err() {
            let rejection = Rejection::LostLeadership { leader: self.core.leader() };
            return self.replies.refuse(unlogged.into_iter().map(|(request, _)| request), &rejection);
        }
        for ready in unlogged {
            self.replies.defer_for_round(round, index, ready);
        }
    }

    /// Delays one answer until the whole current log is committed and leadership is confirmed.
    pub(crate) fn defer_answer(&mut self, now: Now, request: RequestId, answer: Result<Answer, Rejection>) {
        self.defer_answers(now, self.log.last().index, vec![(request, answer)]);
    }

    /// Queues a file operation for the log thread.
    pub(crate) fn file_op(&mut self, file_op: FileOp, after: OnCompletion) {
        let sequence = self.disk.push(after);
        let commit = self.committed.min(self.log.last().index);
        let job = DiskJob { sequence, commit, hard_state: None, frames: Vec::new(), file_op: Some(file_op) };
        self.effects.push_back(Effect::Disk(job));
    }
}
