//! Basic types of the Raft protocol. Terms, indexes and other numbers are newtypes, so that they
//! cannot be mixed up.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{Add, Sub};

use serde::{Deserialize, Serialize};

/// A term: a period with at most one leader. Zero comes before the first election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Term(pub u64);

/// An entry's position in the log. The first entry is 1; index 0 is the position before the first
/// entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Index(pub u64);

/// Id of a node, from 1. An id is never used for another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// Microseconds since an arbitrary start, from the driver's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Tick(pub u64);

impl Index {
    /// The position before the first entry.
    pub const ZERO: Index = Index(0);
    /// An index after every entry.
    pub const MAX: Index = Index(u64::MAX);

    /// The index of the following entry; 1 for the zero index of an empty log.
    #[must_use]
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The index of the preceding entry; saturates at zero.
    #[must_use]
    pub fn previous(self) -> Index {
        Index(self.0.saturating_sub(1))
    }

    /// How many entries this index is ahead of the index `earlier`; zero if it is not ahead.
    #[must_use]
    pub fn since(self, earlier: Index) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Index {
    type Output = Index;

    #[inline]
    fn add(self, entries: u64) -> Index {
        Index(self.0 + entries)
    }
}

impl Sub for Index {
    type Output = u64;

    #[inline]
    fn sub(self, earlier: Index) -> u64 {
        self.0 - earlier.0
    }
}

impl Term {
    /// The highest term that a node accepts. No real cluster reaches this value, so a higher term
    /// is an error. Adopting `u64::MAX` would leave no term for the next election.
    pub const MAX: Term = Term(u64::MAX >> 1);

    /// The term of the next election. Cannot overflow for terms up to [`Term::MAX`].
    #[must_use]
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl Tick {
    /// The time `us` microseconds later; saturates instead of overflowing.
    #[must_use]
    pub fn after(self, us: u64) -> Tick {
        Tick(self.0.saturating_add(us))
    }

    /// The microseconds from the time `earlier` to this time; zero if that would be negative.
    #[must_use]
    pub fn since(self, earlier: Tick) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Term and index, which identify an entry. Two logs that hold the same `LogId` are equal up to
/// that entry (Raft paper 5.3, Log Matching).
///
/// The order is that of Raft paper 5.4.1: by term, then by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LogId {
    /// The term in which a leader appended the entry.
    pub term: Term,
    /// The entry's position in the log, from 1.
    pub index: Index,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Type of an entry. The core itself distinguishes only `Noop` and `Membership`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum EntryKind {
    /// Records that clients appended. All other kinds are control entries.
    Records,
    /// An empty entry, which a new leader appends as the first entry of its term.
    Noop,
    /// Sets the members of the cluster. The new membership is in force as soon as the entry is in
    /// the log.
    Membership,
    /// A trim of the log. This kind also marks other commands that may be written on a full disk,
    /// into the space that each node reserves for that case.
    Trim,
    /// Opens or closes a client session, which deduplicates retried appends.
    Session,
    /// Commits or deletes a snapshot that an application stored under a name.
    Snapshot,
    /// Any other command, such as a change of a cursor, key, lock or stream.
    Cursor,
}

/// A Raft configuration: the voters and learners of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The voters: a majority of them decides.
    pub voters: BTreeSet<NodeId>,
    /// The old voters during joint consensus, when decisions also need a majority of them. Empty at
    /// all other times.
    pub outgoing: BTreeSet<NodeId>,
    /// The nodes that receive the log and do not vote.
    pub learners: BTreeSet<NodeId>,
}

impl Membership {
    /// A membership with these voters and no learners, outside joint consensus.
    #[must_use]
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Whether this is a joint membership, in which decisions need a majority of both the old and
    /// the new voters (thesis 4.3).
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `node` votes. During joint consensus, the outgoing voters still do.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether `node` is a member in any role: voter, outgoing voter or learner.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// All voters and learners, in order of id.
    #[must_use]
    pub fn members(&self) -> BTreeSet<NodeId> {
        let mut all = self.voters.clone();
        all.extend(&self.outgoing);
        all.extend(&self.learners);
        all
    }
}

/// Metadata of an entry. The core never sees its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryMeta {
    /// The entry's type. The core treats only no-ops and memberships specially.
    pub kind: EntryKind,
    /// The entry's encoded size. The leader adds up these sizes to measure the clients' append
    /// rate.
    pub bytes: u32,
    /// The new membership; present exactly when `kind` is [`EntryKind::Membership`].
    pub membership: Option<Membership>,
}

impl EntryMeta {
    /// Metadata for an entry of any kind except [`EntryKind::Membership`].
    #[must_use]
    pub fn plain(kind: EntryKind, bytes: u32) -> Self {
        Self { kind, bytes, membership: None }
    }
}

/// A log entry as the Raft core sees it: id and metadata, without the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The term and index that the leader assigned to the entry.
    pub id: LogId,
    /// The entry's type and size, and the new members if it changes the membership.
    pub meta: EntryMeta,
}

/// Term and vote. They must be durable before any message that depends on them is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HardState {
    /// The highest term this node has seen.
    pub term: Term,
    /// The candidate that this node voted for in `term`; `None` if this node has not voted in that
    /// term.
    pub vote: Option<NodeId>,
}

/// Role of a node in its current term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// The node accepts entries from a leader, or waits for a leader to be elected.
    Follower,
    /// The node asks the voters whether it could win an election. No term changes (thesis 9.6).
    PreCandidate,
    /// The node has started a new term, has voted for itself, and asks the other voters for their
    /// votes.
    Candidate,
    /// The node has won its term's election. It accepts proposals and replicates them.
    Leader,
}
