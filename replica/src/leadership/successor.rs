//! The choice of a successor: a follower that would not hand over at once, as far as the leader
//! knows.

use std::cmp::Reverse;

use graven_raft::{Follower, NodeId, ProgressState, Tick};

use super::{Cause, RETRIES_US};
use crate::replica::Replica;

impl Replica {
    pub(super) fn successor(&self, cause: Cause, now: Tick) -> Option<NodeId> {
        let Replica { ctx, policy, .. } = self;
        let mut fit = Vec::from_iter(ctx.core.progress().filter(|follower| self.is_fit(follower, cause, now)));
        let is_ready = |follower: &Follower| follower.matched >= ctx.core.commit() && self.has_room(follower, now);

        let mut turn = 0;
        if cause == Cause::Zone {
            fit.sort_by_key(|follower| policy.preferred.iter().position(|node| *node == follower.node));
        } else if cause.is_probe() {
            // Each node begins after its own id, so that two of them do not just choose each other.
            fit.sort_by_key(|follower| (!is_ready(follower), follower.node < ctx.id(), follower.node));
            turn = policy.waits.get(&cause)?.hand_overs.checked_rem(fit.len())?;
        } else {
            fit.sort_by_key(|follower| {
                let has_failed = policy.failed.contains_key(&follower.node);
                (has_failed, !is_ready(follower), Reverse(follower.matched), ctx.core.store_time_us(follower.node))
            });
        }
        fit.get(turn).map(|follower| follower.node)
    }

    fn is_fit(&self, follower: &Follower, cause: Cause, now: Tick) -> bool {
        let Replica { ctx, policy, .. } = self;
        let node = follower.node;
        let can_lead = ctx.core.membership().is_voter(node)
            && now.since(follower.heard) < ctx.core.peer_timeout_us(node)
            && follower.lost.is_none()
            && follower.state != ProgressState::Snapshot;

        let does_better = match cause {
            Cause::NoRoom => self.has_room(follower, now) && self.has_clearly_more_room(node, now),
            Cause::HiddenRoom => self.has_room(follower, now),
            Cause::SlowDisk => self.has_room(follower, now) && policy.slow_disk.was_quick(node),
            Cause::Zone => {
                let is_shunned =
                    policy.failed.get(&node).is_some_and(|failures| now.since(failures.since) >= RETRIES_US);
                let has_kept_up = policy.keeping_up.for_us(node, now) >= policy.wait_us(cause);
                policy.preferred.contains(&node) && has_kept_up && !is_shunned
            }
            // A leader without room can still send entries and checkpoints.
            Cause::Damage
            | Cause::LostCheckpoint
            | Cause::LostPackets
            | Cause::LostPacketsAlone
            | Cause::StalledDisk
            | Cause::FullDisk => true,
        };
        can_lead && does_better
    }
}
