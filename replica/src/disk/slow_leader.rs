//! Transfers leadership if the leader's disk is much slower than the disks of a majority.
//!
//! A leader answers only after its own sync, and proposes one write at a time. So its disk sets the
//! pace, even if the followers alone could commit much sooner. The leader compares each of its
//! writes with the followers' acknowledgements of the same entries. The acknowledgements include
//! the round trip, so the leadership does not move to distant nodes for a small gain, nor between
//! equal disks.

use graven_raft::{Core, Index, NodeId, Role, Tick, quorum};

#[derive(Debug, Default)]
pub(crate) struct SlowLeader {
    /// When a majority of followers acknowledged the write that this node is still syncing.
    overtaken: Option<Tick>,
    /// The current run of mostly slow disk writes. It begins with a slow write, and ends when there
    /// are more than half as many fast writes as slow ones.
    streak: Option<Streak>,
}

#[derive(Debug, Clone, Copy)]
struct Streak {
    since: Tick,
    slow: u32,
    fast: u32,
}

impl SlowLeader {
    /// Call this after the core has received an acknowledgement of entries.
    pub(crate) fn on_acknowledgement(&mut self, core: &Core, now: Tick) {
        let last = core.last_id().index;
        if self.overtaken.is_some() || core.durable_index() >= last {
            return;
        }

        if quorum::agreed(core.membership(), |node| has_entry(core, node, last)) {
            self.overtaken = Some(now);
        }
    }

    /// Call this when a disk write is durable, before the Raft core learns of it. Returns the
    /// follower that should take over leadership, if any.
    pub(crate) fn on_write(&mut self, core: &Core, now: Tick) -> Option<NodeId> {
        let overtaken = self.overtaken.take();
        if core.role() != Role::Leader {
            self.streak = None;
            return None;
        }

        // Skip this write if the followers acknowledged it while this node was still syncing the
        // previous write. The previous write caused that lag, and was already judged for it.
        if overtaken.is_none() && quorum::agreed(core.membership(), |node| has_entry(core, node, core.last_id().index))
        {
            return None;
        }

        let began = core.oldest_unsynced()?;
        let is_slow = overtaken.is_some_and(|at| now.since(began) > 2 * at.since(began) + NOISE_US);
        if !is_slow {
            if let Some(streak) = &mut self.streak {
                streak.fast += 1;
            }
            self.streak.take_if(|streak| streak.fast > streak.slow / 2);
            return None;
        }

        let streak = self.streak.get_or_insert(Streak { since: began, slow: 0, fast: 0 });
        streak.slow += 1;
        self.streak.take_if(|streak| streak.slow >= WRITES_MIN && now.since(streak.since) >= LASTING_US)?;
        core.best_follower()
    }
}

fn has_entry(core: &Core, node: NodeId, index: Index) -> bool {
    core.progress().any(|follower| follower.node == node && follower.matched >= index && !follower.full)
}

/// Allowance for scheduling delays when a disk write is judged as slow. Even a busy host delays a
/// thread by less than this.
const NOISE_US: u64 = 20_000;
/// Leadership moves only after the disk has been slow for this long, and for `WRITES_MIN` writes,
/// because a leadership transfer interrupts appends.
const LASTING_US: u64 = 5_000_000;
const WRITES_MIN: u32 = 5;
