//! Detects that only silent voters could complete a quorum with room for new data.
//!
//! Those voters are probably down. But they may just be cut off from this leader, whose heartbeats
//! keep the others from electing a node that reaches them. So the leader
//! [gives way](crate::leadership) to a follower with room. A transfer is used, because it leaves
//! the cluster with a leader that can trim.

use graven_raft::{Follower, NodeId, Tick, quorum};

use super::watch::SILENT_US;
use crate::replica::Replica;

impl Replica {
    /// Whether this leader refuses new data, and the nodes that are known to have room form a
    /// quorum only with the silent ones.
    pub(crate) fn may_room_be_hidden(&self, now: Tick) -> bool {
        let core = &self.ctx.core;
        let follower = |node: NodeId| core.progress().find(|follower| follower.node == node);
        let has_own_room = !self.ctx.disk.is_full && self.ctx.space.tight_since.is_none();

        let is_silent = |follower: Follower| now.since(follower.heard) >= SILENT_US;
        let has_room = |node: NodeId| match follower(node) {
            Some(follower) => !is_silent(follower) && self.has_room(&follower, now),
            None => has_own_room,
        };
        let may_have_room = |node: NodeId| has_room(node) || follower(node).is_some_and(is_silent);

        self.refuses_new_data()
            && !quorum::agreed(core.membership(), has_room)
            && quorum::agreed(core.membership(), may_have_room)
    }
}
