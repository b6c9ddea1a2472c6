//! Errors for refused proposals, reads and leadership transfers. A refused request changes no
//! state.

use crate::types::NodeId;

/// A proposal was refused; nothing entered the log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// Only the leader accepts proposals, so retry at the leader.
    #[error("this node does not lead; the leader is {}", name(.leader))]
    NotLeader {
        /// The leader of this term, when known.
        leader: Option<NodeId>,
    },
    /// Leadership is being handed over: retry in a moment, perhaps at another node.
    #[error("leadership is being transferred to node {to}")]
    Transferring {
        /// The node that is about to take over.
        to: NodeId,
    },
    /// Only one membership change may be in progress: retry when the pending one is committed.
    #[error("an earlier membership entry, or this leader's first entry, is not committed yet")]
    MembershipPending,
    /// The proposed membership is invalid or unsafe, for example because it changes several voters
    /// without joint consensus.
    #[error("the membership does not follow from the one in force: {reason}")]
    MembershipUnsafe {
        /// The violated rule, as text for the error message.
        reason: &'static str,
    },
}

/// The reason why a linearizable read was refused immediately. The core emits no output for a
/// refused read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Retry when a leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// Too many reads are waiting: retry when some are answered.
    #[error("{waiting} reads are waiting already")]
    Busy {
        /// The number of linearizable reads that are waiting at this node. The limit is 8,192.
        waiting: usize,
    },
}

/// A leadership transfer was refused; nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// Only the leader can transfer leadership, so retry at the leader.
    #[error("this node does not lead; the leader is {}", name(.leader))]
    NotLeader {
        /// The leader of this term, when known.
        leader: Option<NodeId>,
    },
    /// Another leadership transfer is in progress; retry after it has completed or timed out.
    #[error("leadership is being transferred to node {to} already")]
    Transferring {
        /// The target of the transfer that is already in progress.
        to: NodeId,
    },
    /// The target is the leader itself, a learner, or not a member.
    #[error("node {to} is not another voter")]
    NotAVoter {
        /// The requested target of the transfer.
        to: NodeId,
    },
}

fn name(leader: &Option<NodeId>) -> String {
    leader.map_or_else(|| "unknown".to_owned(), |id| format!("node {id}"))
}
