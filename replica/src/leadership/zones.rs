//! The peers that should lead instead of this node, by the setting `raft.leader_zones`.

use std::collections::BTreeMap;

use graven_raft::NodeId;

use super::slow_disk::is_much_slower;
use crate::replica::Replica;

/// Where a node is, and what tells whether it would keep the leadership.
#[derive(Debug, Clone, Default)]
pub struct Placement {
    /// The node's zone.
    pub zone: Option<String>,
    /// The node's own `raft.leader_zones`; empty if the leader may be anywhere.
    pub leader_zones: Vec<String>,
    /// How long the recent writes to the node's log took.
    pub write_us: u64,
}

impl Placement {
    fn is_in_place(&self) -> bool {
        self.leader_zones.is_empty() || self.zone.as_ref().is_some_and(|zone| self.leader_zones.contains(zone))
    }
}

impl Replica {
    /// Reports this node's placement, and the last known placements of its peers.
    pub fn set_placements(&mut self, own: &Placement, peers: &BTreeMap<NodeId, Placement>) {
        self.policy.preferred.clear();
        if own.is_in_place() {
            return;
        }

        let would_stay = |peer: &Placement| peer.is_in_place() && !is_much_slower(peer.write_us, own.write_us);
        for zone in &own.leader_zones {
            let there = peers.iter().filter(|(_, peer)| peer.zone.as_ref() == Some(zone) && would_stay(peer));
            self.policy.preferred.extend(there.map(|(node, _)| *node));
        }
    }
}
