//! Replication lag of followers, measured by the leader.
//!
//! Under load, a follower always lacks some entries, so that number alone says little. A follower
//! has a problem if the number keeps growing, or if it needed a checkpoint because the leader had
//! deleted its next entries. A new leader reports no lag for followers that have not answered it
//! yet.

use std::collections::BTreeMap;

use graven_raft::{Follower, Index, NodeId, ProgressState, Tick};

use crate::context::Context;

const SAMPLE_EVERY_US: u64 = 500_000;
/// The checkpoints of a follower are forgotten once it has kept up for this long.
const KEPT_UP_US: u64 = 10_000_000;

/// How far one follower is behind, as measured by its leader twice a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lag {
    /// Entries in the leader's log that the follower has not confirmed as durable.
    pub entries: u64,
    /// How many checkpoints this leader has offered the follower, because the entries that the
    /// follower needed were already deleted. It returns to 0 when the follower keeps up again.
    pub checkpoints: u64,
    /// How long the follower's lag has been growing, in microseconds; 0 if the lag is not growing.
    pub growing_us: u64,
}

/// Number of entries that a follower lacks, while the leader's log ends at `last`. `None` until the
/// leader knows where the follower's log ends.
pub(crate) fn entries_lacking(follower: &Follower, last: Index) -> Option<u64> {
    let has = match follower.state {
        _ if follower.round == 0 => return None,
        ProgressState::Probe if follower.matched == Index::ZERO => return None,
        // The follower is waiting for a checkpoint, so its match index may be unknown. The
        // follower's log ends just before the index `next`.
        ProgressState::Snapshot => follower.next.previous(),
        _ => follower.matched,
    };
    Some(last.since(has))
}

#[derive(Debug, Default)]
pub(crate) struct FollowerLags {
    followers: BTreeMap<NodeId, Watched>,
    looked: Option<Tick>,
    /// The end of the leader's log at the previous measurement.
    last: Index,
}

#[derive(Debug, Clone, Copy, Default)]
struct Watched {
    lag: Lag,
    /// The index of the last checkpoint that the follower was offered.
    offered: Index,
    /// When the lag began to grow from the value `low`; `None` before the first measurement.
    since: Option<Tick>,
    low: u64,
    /// The highest lag, in entries, since the lag began to grow.
    peak: u64,
    /// Since when the follower has lacked only entries that are newer than the measurement before.
    keeps_up_since: Option<Tick>,
}

impl Watched {
    fn sample(&mut self, now: Tick, entries: u64) {
        self.lag.entries = entries;
        self.peak = self.peak.max(entries);
        // The lag counts as growing until it is back at its starting value `low`, or more than a
        // quarter below its peak.
        let since = match self.since {
            Some(since) if entries > self.low && entries >= self.peak - self.peak / 4 => since,
            _ => {
                self.low = entries;
                self.peak = entries;
                now
            }
        };
        self.since = Some(since);
        self.lag.growing_us = now.since(since);
    }

    /// Call this after each measurement, with the number of entries added since the previous one.
    fn maybe_forget_checkpoints(&mut self, now: Tick, added: u64) {
        self.keeps_up_since = (self.lag.entries <= added).then(|| self.keeps_up_since.unwrap_or(now));
        if self.keeps_up_since.is_some_and(|since| now.since(since) >= KEPT_UP_US) {
            self.lag.checkpoints = 0;
        }
    }
}

impl FollowerLags {
    pub(crate) fn forget(&mut self) {
        *self = FollowerLags::default();
    }

    /// Counts the checkpoint at `index`, unless it was also the last one offered to `to`.
    pub(crate) fn offered(&mut self, to: NodeId, index: Index) {
        let watched = self.followers.entry(to).or_default();
        if watched.offered == index {
            return;
        }

        watched.offered = index;
        watched.lag.checkpoints += 1;
        watched.keeps_up_since = None;
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, Lag)> + '_ {
        let known = self.followers.iter().filter(|(_, watched)| watched.since.is_some());
        known.map(|(node, watched)| (*node, watched.lag))
    }

    /// Measures the replication lag of all followers, once every [`SAMPLE_EVERY_US`] while this
    /// node is the leader.
    pub(crate) fn on_tick(&mut self, ctx: &Context, now: Tick) {
        if !ctx.leads() || self.looked.is_some_and(|at| now.since(at) < SAMPLE_EVERY_US) {
            return;
        }

        self.looked = Some(now);
        let last = ctx.log.last().index;
        let added = last.since(std::mem::replace(&mut self.last, last));
        let seen: BTreeMap<NodeId, Option<u64>> =
            ctx.core.progress().map(|follower| (follower.node, entries_lacking(&follower, last))).collect();
        self.followers.retain(|node, _| seen.contains_key(node));
        for (node, entries) in seen.into_iter().filter(|(node, _)| *node != ctx.id()) {
            if let Some(entries) = entries {
                let watched = self.followers.entry(node).or_default();
                // A slow disk always lacks the entries of its last two syncs.
                if entries <= added.saturating_mul(2 * ctx.core.store_time_us(node)) / SAMPLE_EVERY_US {
                    watched.since = None;
                }
                watched.sample(now, entries);
                watched.maybe_forget_checkpoints(now, added);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn growing(lags: &[u64]) -> Vec<u64> {
        let mut watched = Watched::default();
        let sample = |(second, lag): (u64, &u64)| {
            watched.sample(Tick(second), *lag);
            watched.lag.growing_us
        };
        (0..).zip(lags).map(sample).collect()
    }

    #[test]
    fn one_that_is_offered_a_checkpoint_before_the_first_look_has_not_grown_since_the_start() {
        let mut lags = FollowerLags::default();
        lags.offered(NodeId(2), Index(10));
        lags.offered(NodeId(2), Index(10));
        let watched = lags.followers.get_mut(&NodeId(2)).expect("noted");
        watched.sample(Tick(3_600_000_000), 70_000);
        assert_eq!(watched.lag, Lag { entries: 70_000, checkpoints: 1, growing_us: 0 });
        watched.sample(Tick(3_600_500_000), 80_000);
        assert_eq!(watched.lag.growing_us, 500_000);
    }

    #[test]
    fn a_follower_that_has_not_answered_its_leader_lacks_an_unknown_number_of_entries() {
        let follower = |state, matched, next, round| Follower {
            node: NodeId(2),
            matched: Index(matched),
            next: Index(next),
            state,
            inflight_bytes: 0,
            heard: Tick(0),
            round,
            lost: None,
            full: false,
        };
        let lacking = |state, matched, next, round| entries_lacking(&follower(state, matched, next, round), Index(100));
        assert_eq!(lacking(ProgressState::Probe, 0, 98, 0), None, "down since before the leadership");
        assert_eq!(lacking(ProgressState::Snapshot, 0, 98, 0), None, "the same, when the log behind its place is gone");
        assert_eq!(lacking(ProgressState::Probe, 0, 98, 1), None, "alive, and the logs are not compared yet");
        assert_eq!(lacking(ProgressState::Replicate, 0, 1, 1), Some(100), "a new node, which has nothing");
        assert_eq!(lacking(ProgressState::Snapshot, 0, 31, 1), Some(70), "its log ends at 30");
        assert_eq!(lacking(ProgressState::Probe, 90, 95, 1), Some(10), "down since it had 90");
        assert_eq!(lacking(ProgressState::Replicate, 99, 101, 7), Some(1));
    }

    #[test]
    fn checkpoints_are_forgotten_only_when_the_follower_has_kept_up() {
        let mut watched = Watched { lag: Lag { checkpoints: 2, ..Lag::default() }, ..Watched::default() };
        let counts = [(0, 900), (20, 900), (21, 5), (30, 5), (31, 5)].map(|(second, entries)| {
            let now = Tick(second * 1_000_000);
            watched.sample(now, entries);
            watched.maybe_forget_checkpoints(now, 100);
            watched.lag.checkpoints
        });
        assert_eq!(counts, [2, 2, 2, 2, 0]);
    }

    #[test]
    fn what_grows_on_is_told_and_what_comes_and_goes_is_not() {
        assert_eq!(growing(&[5, 10, 20, 19, 40, 80]), [0, 1, 2, 3, 4, 5], "a moment of less is no end of it");
        assert_eq!(growing(&[5, 90, 4, 70, 0, 60]), [0, 1, 0, 1, 0, 1], "load that comes and goes");
        assert_eq!(growing(&[100, 100, 100]), [0, 0, 0], "one that is down while nothing is written");
        assert_eq!(growing(&[0, 1_000, 900, 700, 650, 500]), [0, 1, 2, 0, 0, 0], "it catches up");
    }
}
