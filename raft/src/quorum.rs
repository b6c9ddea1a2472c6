//! Quorums: majorities of a plain or joint membership.
//!
//! In a joint membership every decision needs a majority of the new voters and a majority of the
//! outgoing voters (Raft paper 6; thesis 4.3). The sets are small: counting is cheaper than
//! sorting, and allocates nothing.
//!
//! All decisions by quorum go through [`reached`]: commits, elections, the check that a leader
//! still has a quorum, reads.

use std::collections::BTreeSet;

use crate::types::{Membership, NodeId};

/// Result of an election, as far as the votes are known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A quorum voted for the candidate. In a joint membership, this takes a majority of both the
    /// old and the new voters.
    Won,
    /// The result depends on voters that have not answered.
    Pending,
    /// So many voters refused that the rest cannot form a quorum.
    Lost,
}

/// Tallies an election. The callback `vote` tells whether a node granted its vote, or gives `None`
/// if the node has not answered yet.
///
/// This function returns `None` only if `membership` has no voters.
#[must_use]
pub fn verdict(membership: &Membership, vote: impl Fn(NodeId) -> Option<bool>) -> Option<Verdict> {
    let won = reached(membership, |node| vote(node) == Some(true))?;
    let open = reached(membership, |node| vote(node) != Some(false))?;
    Some(match (won, open) {
        (true, _) => Verdict::Won,
        (false, true) => Verdict::Pending,
        (false, false) => Verdict::Lost,
    })
}

/// The highest `v` such that a quorum of nodes has `value(node) >= v`, as for the commit index.
/// `None` for a membership without voters.
#[must_use]
pub fn reached<T: Ord + Copy>(membership: &Membership, value: impl Fn(NodeId) -> T) -> Option<T> {
    let incoming = majority_reached(&membership.voters, &value)?;
    if membership.outgoing.is_empty() {
        return Some(incoming);
    }
    majority_reached(&membership.outgoing, &value).map(|outgoing| outgoing.min(incoming))
}

/// Whether the nodes for which `agrees` is true are a quorum.
#[must_use]
pub fn agreed(membership: &Membership, agrees: impl Fn(NodeId) -> bool) -> bool {
    reached(membership, agrees) == Some(true)
}

fn majority_reached<T: Ord + Copy>(voters: &BTreeSet<NodeId>, value: &impl Fn(NodeId) -> T) -> Option<T> {
    let majority = voters.len() / 2 + 1;

    // This function runs several times per append. For speed, it skips values that cannot raise the
    // result, and stops counting at a majority.
    let mut highest = None;
    for &voter in voters {
        let candidate = value(voter);
        if highest >= Some(candidate) {
            continue;
        }

        let mut others = voters.iter().filter(|&&other| other != voter && value(other) >= candidate);
        if (1..majority).all(|_| others.next().is_some()) {
            highest = Some(candidate);
        }
    }

    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|&id| NodeId(id)).collect()
    }

    #[test]
    fn a_majority_is_more_than_half() {
        for (voters, want) in [(1, 10), (2, 10), (3, 20), (4, 20), (5, 30)] {
            let membership = Membership { voters: (1..=voters).map(NodeId).collect(), ..Membership::default() };
            assert_eq!(reached(&membership, |node| node.0 * 10), Some(want), "{voters} voters");
        }
    }

    #[test]
    fn a_joint_quorum_needs_both_majorities() {
        let joint = Membership { voters: set(&[1, 2, 3]), outgoing: set(&[3, 4, 5]), learners: set(&[]) };
        assert!(!agreed(&joint, |node| node.0 <= 3), "all incoming voters, one outgoing");
        assert!(!agreed(&joint, |node| node.0 >= 3), "all outgoing voters, one incoming");
        assert!(agreed(&joint, |node| (2..=4).contains(&node.0)));
    }

    #[test]
    fn a_membership_without_voters_decides_nothing() {
        assert!(!agreed(&Membership::default(), |_| true));
        assert_eq!(verdict(&Membership::default(), |_| Some(true)), None);
    }

    /// Tries all combinations of votes in a joint membership of three new and three old voters,
    /// with one node in both sets.
    #[test]
    fn an_election_is_lost_when_no_answer_can_win_it_any_more() {
        let joint = Membership { voters: set(&[1, 2, 3]), outgoing: set(&[3, 4, 5]), learners: set(&[6]) };
        let answers = |code: u32| {
            move |node: NodeId| [None, Some(true), Some(false)][(code / 3u32.pow(node.0 as u32 - 1) % 3) as usize]
        };
        for code in 0..3u32.pow(6) {
            let vote = answers(code);
            let extends = |whole: u32| {
                (1..=6).all(|id| vote(NodeId(id)).is_none() || vote(NodeId(id)) == answers(whole)(NodeId(id)))
            };
            let ends = (0..3u32.pow(6)).filter(|&whole| extends(whole));
            let winnable = ends.clone().any(|whole| agreed(&joint, |node| answers(whole)(node) == Some(true)));
            let won = agreed(&joint, |node| vote(node) == Some(true));
            let want = if won {
                Verdict::Won
            } else if winnable {
                Verdict::Pending
            } else {
                Verdict::Lost
            };
            assert_eq!(verdict(&joint, vote), Some(want), "answers {code}");
        }
    }

    proptest::proptest! {
        /// Checks that `reached` returns the same median of the voters' values as sorting would.
        #[test]
        fn counting_equals_sorting(values in proptest::collection::vec(0u64..9, 1..8)) {
            let membership = Membership { voters: (0..values.len() as u64).map(NodeId).collect(), ..Membership::default() };
            let mut sorted = values.clone();
            sorted.sort_unstable();
            let want = sorted[(sorted.len() - 1) / 2];
            proptest::prop_assert_eq!(reached(&membership, |node| values[node.0 as usize]), Some(want));
        }
    }
}
