//! The other members of the cluster, according to this node's log.

use std::collections::BTreeMap;

use graven_raft::NodeId;

/// The nodes that may connect to this node. The whole roster is replaced when the membership
/// changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Roster {
    /// All members except this node. If the map has an entry for this node, that entry is ignored.
    pub members: BTreeMap<NodeId, RosterEntry>,
    /// The highest node id in this node's log. Ids are assigned in order and never reused. So a
    /// node with a higher id has joined recently, and a non-member with a lower id was removed.
    pub newest: NodeId,
}

/// What the membership records about a peer. This node uses it to dial and to authenticate that
/// peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterEntry {
    /// The node's name, which its certificate must carry.
    pub name: String,
    /// The node's address for peers, `host:port`.
    pub address: String,
    /// The random id of the node's data directory, used to detect a replaced directory; 0 while it
    /// is not known.
    pub incarnation: u128,
}
