//! A leader hands over if only silent voters could complete a quorum with room for new data.
//!
//! Those voters are probably down. But they may just be cut off from this leader, whose heartbeats
//! keep the others from electing a node that reaches them. So after [`PATIENCE_US`] a follower with
//! room gets its turn. A transfer is used, because it leaves the cluster with a leader that can
//! trim.

use graven_raft::{Follower, NodeId, Tick, quorum};

use super::watch::SILENT_US;
use crate::replica::Replica;

/// Long enough for a restart of a node, and for an operator's trim to run undisturbed.
const PATIENCE_US: u64 = 60_000_000;

impl Replica {
    /// Transfers the leadership once the refusals have lasted for [`PATIENCE_US`]. Call this method
    /// on each tick, after `watch_space`.
    pub(crate) fn maybe_hand_over_for_hidden_room(&mut self, now: Tick) {
        if !self.refuses_new_data() || !self.needs_silent_voters(now) {
            self.ctx.space.needs_silent_since = None;
            return;
        }

        let since = *self.ctx.space.needs_silent_since.get_or_insert(now);
        if now.since(since) < PATIENCE_US {
            return;
        }
        self.ctx.space.needs_silent_since = None;

        let core = &self.ctx.core;
        let voters = core.progress().filter(|follower| core.membership().is_voter(follower.node));
        let candidates = voters.filter(|follower| follower.lost.is_none() && self.has_room(follower, now));
        if let Some(successor) = candidates.max_by_key(|follower| follower.matched)
            && self.ctx.core.transfer(now, successor.node).is_ok()
        {
            self.operator_log.note_hidden_room(now);
        }
    }

    /// Whether the nodes that are known to have room form a quorum only with the silent ones.
    fn needs_silent_voters(&self, now: Tick) -> bool {
        let core = &self.ctx.core;
        let follower = |node: NodeId| core.progress().find(|follower| follower.node == node);
        let has_own_room = !self.ctx.disk.is_full && self.ctx.space.tight_since.is_none();

        let has_room = |node: NodeId| match follower(node) {
            Some(follower) => self.has_room(&follower, now),
            None => has_own_room,
        };
        let is_unheard = |node: NodeId| follower(node).is_some_and(|follower| is_silent(&follower, now));
        let may_have_room = |node: NodeId| has_room(node) || is_unheard(node);

        !quorum::agreed(core.membership(), has_room) && quorum::agreed(core.membership(), may_have_room)
    }

    fn has_room(&self, follower: &Follower, now: Tick) -> bool {
        !is_silent(follower, now) && !follower.full && !self.lacks_room(follower.node, now)
    }
}

fn is_silent(follower: &Follower, now: Tick) -> bool {
    now.since(follower.heard) >= SILENT_US
}
