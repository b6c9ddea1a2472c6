//! The voters that *keep up* with their leader: they answer, have room for new data, and have
//! everything that was committed [`LAG_MAX_US`] ago.

use std::collections::{BTreeMap, VecDeque};

use graven_raft::{Follower, Index, NodeId, Tick};

use crate::replica::Replica;

#[derive(Debug, Default)]
pub(super) struct KeepingUp {
    /// Recent samples of the commit index, oldest first.
    commits: VecDeque<(Tick, Index)>,
    since: BTreeMap<NodeId, Tick>,
}

impl KeepingUp {
    pub(super) fn for_us(&self, node: NodeId, now: Tick) -> u64 {
        self.since.get(&node).map_or(0, |since| now.since(*since))
    }
}

impl Replica {
    /// The voters that keep up with this node; none unless it leads.
    pub fn keeping_up(&self) -> impl Iterator<Item = NodeId> {
        self.policy.keeping_up.since.keys().copied()
    }

    pub(super) fn sample_keeping_up(&mut self, now: Tick) {
        let core = &self.ctx.core;
        let commits = &mut self.policy.keeping_up.commits;
        if !self.ctx.leads() || commits.back().is_some_and(|(at, _)| now.since(*at) < SAMPLE_EVERY_US) {
            return;
        }
        commits.push_back((now, core.commit()));
        commits.retain(|(at, _)| now.since(*at) <= LAG_MAX_US);
        let (_, old_commit) = commits[0];

        let keeps_up = |follower: &Follower| {
            core.membership().is_voter(follower.node)
                && now.since(follower.heard) < core.peer_timeout_us(follower.node).max(SILENCE_MAX_US)
                && follower.matched >= old_commit
                && self.has_room(follower, now)
        };
        let since = |node: NodeId| self.policy.keeping_up.since.get(&node).copied().unwrap_or(now);
        let voters = core.progress().filter(keeps_up).map(|follower| (follower.node, since(follower.node)));
        self.policy.keeping_up.since = voters.collect();
    }
}

const SAMPLE_EVERY_US: u64 = 250_000;
/// Longer than a follower needs to receive an entry, even over the longest network path.
const LAG_MAX_US: u64 = 2_000_000;
/// A follower that is silent for less than this always counts as alive, however short its round
/// trip. A busy host can cause such a pause.
const SILENCE_MAX_US: u64 = 1_000_000;
