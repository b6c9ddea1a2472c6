//! The rule for when damage in the middle of its log keeps a running node from voting and leading.
//!
//! The node abstains while any damaged segment may still be repaired. It votes again when each one
//! is repaired, is hopeless, or has been known for too long. Without the last two cases, nodes that
//! all have the same damage could never elect a leader. Voting is safe despite the damage, because
//! elections compare only the logs' ends, which are intact.
//!
//! The scrubbers of the node and of the simulator both use this rule.

use std::time::Duration;

use graven_raft::Tick;

/// A damaged segment that is not repaired yet.
#[derive(Debug, Clone, Copy)]
pub struct Unrepaired {
    /// When the damage was found.
    pub since: Tick,
    /// Whether all other members have answered the last attempt, and none has the missing entries.
    /// That is also the case if there is no other member.
    pub is_hopeless: bool,
}

/// Whether a node abstains from elections because of damage.
#[derive(Debug, Default)]
pub struct Abstention {
    is_abstaining: bool,
}

impl Abstention {
    /// The result of the last [`Abstention::update`].
    #[must_use]
    pub fn is_abstaining(&self) -> bool {
        self.is_abstaining
    }

    /// Applies the rule to all damaged `segments`, each of which counts for at most `limit`.
    ///
    /// Returns the argument for [`crate::Replica::note_damage`], or `None` if the replica needs no
    /// call. It gets one each time while the node abstains, so that a leader retries a failed
    /// leadership transfer.
    pub fn update(
        &mut self,
        now: Tick,
        limit: Duration,
        mut segments: impl Iterator<Item = Unrepaired>,
    ) -> Option<bool> {
        let abstains =
            segments.any(|segment| !segment.is_hopeless && Duration::from_micros(now.since(segment.since)) < limit);
        let has_abstained = std::mem::replace(&mut self.is_abstaining, abstains);
        (abstains || has_abstained).then_some(abstains)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_micros(100);
    const REPAIRABLE: Unrepaired = Unrepaired { since: Tick(10), is_hopeless: false };
    const HOPELESS: Unrepaired = Unrepaired { is_hopeless: true, ..REPAIRABLE };

    fn update(abstention: &mut Abstention, now: u64, segments: &[Unrepaired]) -> Option<bool> {
        abstention.update(Tick(now), LIMIT, segments.iter().copied())
    }

    #[test]
    fn a_node_votes_again_once_its_damage_is_repaired_hopeless_or_old() {
        for (now, left) in [(20, &[][..]), (20, &[HOPELESS]), (110, &[REPAIRABLE])] {
            let mut abstention = Abstention::default();
            assert_eq!(update(&mut abstention, 10, &[REPAIRABLE]), Some(true));
            assert_eq!(update(&mut abstention, now, left), Some(false), "{left:?} at {now}");
            assert_eq!(update(&mut abstention, now, left), None, "the replica knows already");
        }
    }

    #[test]
    fn the_replica_is_told_each_time_while_any_segment_may_be_repaired() {
        let mut abstention = Abstention::default();
        for now in [10, 109] {
            assert_eq!(update(&mut abstention, now, &[HOPELESS, REPAIRABLE]), Some(true));
        }
    }
}
