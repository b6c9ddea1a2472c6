//! State that all parts of a replica share: configuration, Raft core, log view, disk queue and
//! outputs.
//!
//! This module does not depend on the parts that use it.

use std::collections::VecDeque;

use graven_frame::Kind;
use graven_raft::{ClusterSpace, Core, Membership, NodeId, ProposeError, Role};

use crate::append::pending_replies::{PendingReplies, Ready};
use crate::config::ReplicaConfig;
use crate::disk::queue::{After, DiskQueue};
use crate::effect::{Alarm, Answer, Chore, DiskJob, Effect, Now, Rejection, RequestId};
use crate::log_view::LogView;
use crate::membership::history::MemberHistory;

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: ReplicaConfig,
    pub(crate) core: Core,
    pub(crate) log: LogView,
    pub(crate) disk: DiskQueue,
    pub(crate) members: MemberHistory,
    pub(crate) replies: PendingReplies,
    /// Commit index up to the last drained output. The core's own commit index may already cover
    /// entries that a later output adds to the log view and the disk queue.
    pub(crate) committed: u64,
    /// The last entry that the state machine has applied; the last readable entry if there is none.
    pub(crate) applied: u64,
    /// This node's log conflicts with its leader's: it accepts no entries, serves no requests and
    /// does not vote.
    pub(crate) diverged: bool,
    pub(crate) effects: VecDeque<Effect>,
    /// The last token assigned to a load or fetch.
    pub(crate) last_token: u64,
    /// The id of the last read-index round.
    pub(crate) last_round: u64,
}

/// An entry without records, written by the replica itself.
#[derive(Debug)]
pub(crate) struct ControlEntry {
    pub(crate) kind: Kind,
    pub(crate) body: Vec<u8>,
    /// The voters and learners from this entry on; only in membership entries.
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

    /// The feature level in force, from the newest membership entry.
    pub(crate) fn feature_level(&self) -> u32 {
        self.members.newest().map_or(1, |members| members.feature_level)
    }

    /// Whether an entry of the current term is readable here. A leader then knows every committed
    /// entry (Raft paper 5.4.3).
    pub(crate) fn knows_its_term(&self) -> bool {
        let readable = self.log.readable();
        readable.term == self.core.term().0 && readable.index > 0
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

    pub(crate) fn not_leader(&self) -> Rejection {
        Rejection::NotLeader { leader: self.core.leader() }
    }

    /// Why this node cannot process a client's control entry; `None` if it can.
    pub(crate) fn not_serving(&self) -> Option<Rejection> {
        (!self.leads() || self.diverged).then(|| self.not_leader())
    }

    /// Why this node cannot accept records; `None` if it can.
    pub(crate) fn refusal(&self) -> Option<Rejection> {
        self.not_serving().or_else(|| self.no_room())
    }

    /// Why there is no disk space for an append; `None` if there is.
    pub(crate) fn no_room(&self) -> Option<Rejection> {
        match self.core.cluster_space() {
            ClusterSpace::Here => None,
            // Leadership is about to move to a node with free space, which takes the append.
            ClusterSpace::Elsewhere => Some(Rejection::Transferring),
            ClusterSpace::Nowhere => Some(Rejection::DiskFull),
        }
    }

    /// The rejection of a request whose entry the core did not accept.
    pub(crate) fn not_proposed(&self, error: &ProposeError) -> Rejection {
        match error {
            ProposeError::Transferring { .. } => Rejection::Transferring,
            _ => self.not_leader(),
        }
    }

    /// Holds answers that depend on the log up to `index` until those entries are committed, and a
    /// heartbeat round that starts now confirms this leader. The commit alone is not enough:
    /// acknowledgements that were in flight may complete it after another leader was elected.
    pub(crate) fn hold(&mut self, now: Now, index: u64, judged: Vec<Ready>) {
        if judged.is_empty() {
            return;
        }
        let round = self.next_round();
        if self.core.read(now.tick, round).is_err() {
            let rejection = Rejection::LostLeadership { leader: self.core.leader() };
            return self.replies.refuse(judged.into_iter().map(|(request, _)| request), &rejection);
        }
        for ready in judged {
            self.replies.hold_for_round(round, index, ready);
        }
    }

    /// Holds one answer that depends on the current end of the log.
    pub(crate) fn hold_one(&mut self, now: Now, request: RequestId, answer: Result<Answer, Rejection>) {
        self.hold(now, self.log.last().index, vec![(request, answer)]);
    }

    /// Queues a file operation for the log thread.
    pub(crate) fn chore(&mut self, chore: Chore, after: After) {
        let sequence = self.disk.push(after);
        let commit = self.committed.min(self.log.last().index);
        let job = DiskJob { sequence, commit, hard_state: None, frames: Vec::new(), chore: Some(chore) };
        self.effects.push_back(Effect::Disk(job));
    }
}
