//! Decides whether a learner has caught up with the log.
//!
//! The leader follows each learner in *rounds* (thesis 4.2.1). A round ends when the learner has
//! stored everything that was committed at its beginning. A learner that keeps up needs about two
//! of its own syncs for a round, however slow they are. One that lacks a backlog, or is slower than
//! the clients, needs much longer.

use std::collections::BTreeMap;

use graven_raft::{Core, Index, NodeId, Tick};

/// The current round of each learner, on the leader.
#[derive(Debug, Default)]
pub(crate) struct CatchUps(BTreeMap<NodeId, Round>);

#[derive(Debug, Clone, Copy)]
struct Round {
    began: Tick,
    /// The commit index when the round began.
    goal: Index,
    /// How many rounds in a row were short before this one.
    short_before: u32,
}

impl CatchUps {
    /// Ends the rounds that are complete, and begins the next ones.
    pub(crate) fn update(&mut self, core: &Core, now: Tick) {
        let learners = &core.membership().learners;
        self.0.retain(|node, _| learners.contains(node));

        for follower in core.progress().filter(|follower| learners.contains(&follower.node)) {
            let round = self.0.entry(follower.node).or_insert(Round::first(now, core.commit()));
            round.advance(now, follower.matched, core.commit(), short_us(core, follower.node));
        }
    }

    /// Whether `learner` has all committed entries, or keeps close to them.
    pub(crate) fn has_caught_up(&self, core: &Core, now: Tick, learner: NodeId) -> bool {
        let has_all = core.progress().any(|follower| follower.node == learner && follower.matched >= core.commit());
        has_all || self.0.get(&learner).is_some_and(|round| round.keeps_up(now, short_us(core, learner)))
    }
}

impl Round {
    fn first(now: Tick, commit: Index) -> Round {
        Round { began: now, goal: commit, short_before: 0 }
    }

    fn advance(&mut self, now: Tick, matched: Index, commit: Index, short_us: u64) {
        if matched < self.goal {
            return;
        }

        let is_short = now.since(self.began) <= short_us;
        let short_before = if is_short { self.short_before.saturating_add(1) } else { 0 };
        *self = Round { began: now, goal: commit, short_before };
    }

    fn keeps_up(&self, now: Tick, short_us: u64) -> bool {
        self.short_before >= SHORT_ROUNDS_MIN && now.since(self.began) <= short_us
    }
}

/// The longest round of a learner that keeps up: an election timeout, the sync in progress, and its
/// own sync.
fn short_us(core: &Core, learner: NodeId) -> u64 {
    core.peer_timeout_us(learner) + 2 * core.store_time_us(learner)
}

/// One short round may be luck, or a pause of the clients.
const SHORT_ROUNDS_MIN: u32 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT_US: u64 = 100;

    /// Whether a learner keeps up after rounds of these lengths, and `waited_us` into the next one.
    fn keeps_up(lengths_us: &[u64], waited_us: u64) -> bool {
        let mut round = Round::first(Tick(0), Index(1));
        for length_us in lengths_us {
            let goal = round.goal;
            round.advance(round.began.after(length_us - 1), goal.previous(), goal.next(), SHORT_US);
            round.advance(round.began.after(*length_us), goal, goal.next(), SHORT_US);
        }
        round.keeps_up(round.began.after(waited_us), SHORT_US)
    }

    #[test]
    fn a_learner_keeps_up_after_two_short_rounds_in_a_row() {
        assert!(keeps_up(&[5_000, 100, 90], 100));
        assert!(!keeps_up(&[5_000, 90], 0), "one short round");
        assert!(!keeps_up(&[80, 90, 101], 0), "it falls behind");
        assert!(!keeps_up(&[80, 90], 101), "it has stopped");
    }
}
