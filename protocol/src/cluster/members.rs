//! Membership of the cluster, and changes to it.

use serde::{Deserialize, Serialize};

/// A membership change. Safe to repeat: a change that is already complete succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum MemberChange {
    /// Adds a node as a learner, which receives the log and has no vote.
    Add(NewMember),
    /// Makes a learner a voter. The learner must have caught up with the log.
    Promote {
        name: String,
    },
    Remove {
        name: String,
    },
    /// Replaces the member `old` with the learner `new` in one membership change: `new` becomes a
    /// voter and `old` is removed. `new` must have caught up with the log.
    Replace {
        old: String,
        new: String,
    },
    /// Adds a learner at the address of the member `old`, which has lost its data directory. Once
    /// the learner has caught up, [`MemberChange::Replace`] completes the replacement.
    AddInPlace {
        old: String,
        new: NewMember,
    },
    /// Changes the addresses of a member, each in the form `HOST:PORT`. This variant is never sent:
    /// the client sends [`Request::MoveMember`](crate::Request::MoveMember) instead.
    Move {
        name: String,
        peer_address: String,
        client_address: String,
    },
}

/// The identity and the addresses of a node that joins the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NewMember {
    /// The new node's id. It must be greater than every id that the cluster has ever assigned.
    pub id: u64,
    /// The name in the node's certificate.
    pub name: String,
    /// `HOST:PORT` at which other nodes reach the node.
    pub peer_address: String,
    pub client_address: String,
    /// Random id of the node's data directory. It lets the cluster detect a lost or copied
    /// directory.
    pub incarnation: [u8; 16],
}

/// Whether a member votes, or is joining or leaving the voters in an ongoing membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MemberRole {
    /// Receives the log and has no vote.
    Learner,
    /// Receives the log and has a vote.
    Voter,
    /// Becomes a voter in the current membership change.
    Joining,
    /// Is removed by the current membership change.
    Leaving,
}

/// A member of the cluster, as the leader's log records it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct MemberEntry {
    pub name: String,
    pub id: u64,
    pub role: MemberRole,
    /// `HOST:PORT` for clients.
    pub address: String,
    pub peer_address: String,
    /// The random id of the member's data directory, as 32 hexadecimal digits.
    pub incarnation: String,
}

/// The answer of `graven member list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// All voters and learners, sorted by id.
    pub members: Vec<MemberEntry>,
    /// Whether a change of the voters is in progress.
    pub changing: bool,
}
