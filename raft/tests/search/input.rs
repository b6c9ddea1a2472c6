//! The events that a node can get, and the entries and messages in them.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{Hash, Hasher};

use graven_raft::{AppendHead, Entry, EntryKind, EntryMeta, Index, LogId, Membership, Message, NodeId, Term};

/// One event at one node.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Input {
    Receive(Packet),
    /// The oldest write becomes durable.
    Sync,
    /// The clock jumps past every timeout, and the core is ticked.
    Timeout,
    /// The clock jumps past every timeout without a tick, which ends leases and waits.
    Pause,
    /// A leader's clock jumps past its heartbeat interval and the timeouts of its appends.
    Heartbeat,
    /// A leader is asked to append records, or a membership.
    Propose(Option<Members>),
    Transfer(NodeId),
    /// The driver installs a checkpoint of these committed entries.
    Install(Vec<Item>),
    /// The driver deletes all committed entries. Only scripts do that.
    Trim,
    /// The power fails, all unsynced writes are lost, and the node starts again.
    Crash,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Packet {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Body {
    Message(Message),
    Append(AppendHead, Vec<Item>),
    /// A [`Message::Install`], with the entries of the checkpoint that it offers.
    Offer(Message, Vec<Item>),
}

/// An entry without its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Item {
    pub(crate) term: Term,
    pub(crate) members: Option<Members>,
}

impl Item {
    /// Each entry has one byte, so a limit of bytes counts entries.
    pub(crate) fn entry(self, index: Index) -> Entry {
        let kind = if self.members.is_some() { EntryKind::Membership } else { EntryKind::Records };
        let meta = EntryMeta { kind, bytes: 1, membership: self.members.map(Members::membership) };
        Entry { id: LogId { term: self.term, index }, meta }
    }
}

/// The id of the last entry of a log that begins at index 1.
pub(crate) fn last_id(log: &[Item]) -> LogId {
    LogId { term: log.last().map_or(Term(0), |item| item.term), index: Index(log.len() as u64) }
}

/// A membership without learners, as bit sets of node ids.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Members {
    voters: u8,
    outgoing: u8,
}

impl Members {
    pub(crate) fn of(voters: &[u64]) -> Members {
        Members::joint(voters, &[])
    }

    pub(crate) fn joint(voters: &[u64], outgoing: &[u64]) -> Members {
        let bits = |nodes: &[u64]| nodes.iter().map(|node| 1 << node).sum();
        Members { voters: bits(voters), outgoing: bits(outgoing) }
    }

    pub(crate) fn contains(self, node: NodeId) -> bool {
        (self.voters | self.outgoing) & (1 << node.0) != 0
    }

    /// Whether `nodes` are a quorum. This does not use the core's arithmetic, which is under test.
    pub(crate) fn is_quorum(self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let nodes: u8 = nodes.map(|node| 1 << node.0).sum();
        let is_majority = |voters: u8| 2 * (voters & nodes).count_ones() > voters.count_ones();
        is_majority(self.voters) && (self.outgoing == 0 || is_majority(self.outgoing))
    }

    pub(crate) fn membership(self) -> Membership {
        let nodes = |bits: u8| (1..8).filter(|node| bits & (1 << node) != 0).map(NodeId).collect();
        Membership { voters: nodes(self.voters), outgoing: nodes(self.outgoing), learners: BTreeSet::new() }
    }
}

/// The core's messages do not implement `Hash`.
impl Hash for Body {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        format!("{self:?}").hash(hasher);
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| node.0).collect::<BTreeSet<u64>>();
        let membership = self.membership();

        write!(f, "{:?}", ids(&membership.voters))?;
        if membership.is_joint() {
            write!(f, " joint with {:?}", ids(&membership.outgoing))?;
        }
        Ok(())
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Input::Receive(Packet { from, body, .. }) => match body {
                Body::Message(message) | Body::Offer(message, _) => write!(f, "receives from n{from} {message:?}"),
                Body::Append(AppendHead { term, prev, commit, .. }, items) => {
                    write!(f, "receives from n{from} an append of term {term} with commit {commit}, ")?;
                    write!(f, "after {prev}: {items:?}")
                }
            },
            Input::Sync => write!(f, "syncs its oldest write"),
            Input::Timeout => write!(f, "times out"),
            Input::Pause => write!(f, "lets its lease and its waits expire"),
            Input::Heartbeat => write!(f, "sends heartbeats"),
            Input::Propose(None) => write!(f, "proposes records"),
            Input::Propose(Some(members)) => write!(f, "proposes the members {members:?}"),
            Input::Transfer(to) => write!(f, "begins a transfer to n{to}"),
            Input::Install(items) => write!(f, "installs a checkpoint up to {}", last_id(items)),
            Input::Trim => write!(f, "trims its log"),
            Input::Crash => write!(f, "loses power and restarts"),
        }
    }
}
