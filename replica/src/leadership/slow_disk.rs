//! Detects that the leader's disk is much slower than the disks of a majority.
//!
//! Appends do not wait for such a leader, but its readers do, and its disk limits bulk loads. The
//! leader follows one entry at a time, and compares its own write with the followers'
//! acknowledgements. The acknowledgements include the round trip, so the leadership does not move
//! to distant nodes for a small gain, nor between equal disks.

use graven_raft::{Core, Index, NodeId, Tick, quorum};

#[derive(Debug, Default)]
pub(crate) struct SlowDisk {
    sample: Option<Sample>,
    /// When the disk began the current write, if the core has since been told of a later sync.
    write_began: Option<Tick>,
    /// The current run of mostly slow disk writes. It begins with a slow write, and ends when there
    /// are more than half as many fast writes as slow ones.
    streak: Option<Streak>,
    /// The followers that formed the first majority for the latest timed entry.
    quick: Vec<NodeId>,
}

/// The entry that is being timed. It is not durable on this node yet.
#[derive(Debug, Clone, Copy)]
struct Sample {
    index: Index,
    proposed_at: Tick,
    /// How long a majority without this node took to acknowledge the entry.
    followers_us: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Streak {
    since: Tick,
    slow: u32,
    fast: u32,
}

impl SlowDisk {
    pub(crate) fn on_proposal(&mut self, index: Index, now: Tick) {
        self.sample.get_or_insert(Sample { index, proposed_at: now, followers_us: None });
    }

    /// Call this after the core has received an acknowledgement of entries.
    pub(crate) fn on_acknowledgement(&mut self, core: &Core, now: Tick) {
        if let Some(sample) = &mut self.sample
            && sample.followers_us.is_none()
            && quorum::agreed(core.membership(), |node| has_entry(core, node, sample.index))
        {
            sample.followers_us = Some(now.since(sample.proposed_at));
            let followers = core.progress().map(|follower| follower.node);
            self.quick.clear();
            self.quick.extend(followers.filter(|node| has_entry(core, *node, sample.index)));
        }
    }

    /// Call this when the disk has completed a sync, but not yet the write that `began` at that
    /// time.
    pub(crate) fn on_partial_write(&mut self, began: Tick) {
        if self.sample.is_some() {
            self.write_began.get_or_insert(began);
        }
    }

    /// Call this after the core has learnt of a durable write, which the disk `began` at that time.
    /// Returns whether the disk has now been slow for `wait_us`, and then starts counting again.
    pub(crate) fn on_write(&mut self, core: &Core, began: Tick, now: Tick, wait_us: u64) -> bool {
        let began = self.write_began.take().unwrap_or(began);
        let Some(sample) = self.sample.take_if(|sample| sample.index <= core.durable_index()) else { return false };

        let is_slow = sample.followers_us.is_some_and(|followers_us| is_much_slower(now.since(began), followers_us));
        if !is_slow {
            if let Some(streak) = &mut self.streak {
                streak.fast += 1;
            }
            self.streak.take_if(|streak| streak.fast > streak.slow / 2);
            return false;
        }

        let streak = self.streak.get_or_insert(Streak { since: began, slow: 0, fast: 0 });
        streak.slow += 1;
        self.streak.take_if(|streak| streak.slow >= WRITES_MIN && now.since(streak.since) >= wait_us).is_some()
    }

    pub(super) fn was_quick(&self, node: NodeId) -> bool {
        self.quick.contains(&node)
    }
}

pub(super) fn is_much_slower(write_us: u64, other_us: u64) -> bool {
    write_us > 2 * other_us + NOISE_US
}

fn has_entry(core: &Core, node: NodeId, index: Index) -> bool {
    core.progress().any(|follower| follower.node == node && follower.matched >= index && !follower.full)
}

/// Allowance for scheduling delays when a disk write is judged as slow. Even a busy host delays a
/// thread by less than this.
const NOISE_US: u64 = 20_000;
/// A few slow writes are no reason for a transfer, which interrupts appends.
const WRITES_MIN: u32 = 5;
