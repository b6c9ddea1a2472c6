//! P1: an append is acknowledged only when it is synced on a majority of disks, and a synced entry
//! is found again at the next start.
//!
//! An entry counts as synced when the disk calls that wrote and synced it have returned, and never
//! because a replica reports it.

use std::collections::BTreeSet;

use graven_frame::{Chain, Frame};
use graven_raft::{Membership, NodeId};

use super::membership::is_quorum;
use super::{Checked, violated};

/// The synced content of one disk.
#[derive(Debug, Default, Clone)]
struct Synced {
    chains: Vec<Chain>,
    /// The log before its end was lost.
    lost: Vec<Chain>,
    term: u64,
    vote: Option<u64>,
}

/// Checker of durability.
#[derive(Debug)]
pub struct Durability {
    nodes: Vec<Synced>,
}

impl Durability {
    /// A checker for nodes 1 to `nodes`.
    #[must_use]
    pub fn new(nodes: u64) -> Durability {
        Durability { nodes: vec![Synced::default(); nodes as usize + 1] }
    }

    /// Notes that `frame` is synced at `node`, where it replaces all entries from its index on.
    ///
    /// # Panics
    /// If the entry before `frame` was not noted. The checker would then compare the wrong entries.
    pub fn synced(&mut self, node: u64, frame: &Frame) {
        let chains = &mut self.nodes[node as usize].chains;
        let previous = frame.header().index as usize - 1;
        assert!(previous <= chains.len(), "node {node} syncs entry {} after entry {}", previous + 1, chains.len());

        chains.truncate(previous);
        chains.push(frame.header().chain);
    }

    /// Notes that the log of `node` is about to be replaced by one that begins with `frames`.
    /// Entries that differ may be gone.
    pub fn diverges(&mut self, node: u64, frames: &[Frame]) {
        let chains = &mut self.nodes[node as usize].chains;
        let equal = chains.iter().zip(frames).take_while(|(chain, frame)| **chain == frame.header().chain).count();
        chains.truncate(equal);
    }

    /// Notes that `node` lost the end of its log and still has `frames`. Its earlier
    /// acknowledgements still count: while the node has no vote, each new leader needs a majority
    /// of the other nodes, and so has the entries that these hold.
    pub fn lost_end(&mut self, node: u64, frames: &[Frame]) {
        let synced = &mut self.nodes[node as usize];
        if synced.lost.is_empty() {
            synced.lost.clone_from(&synced.chains);
        }
        self.diverges(node, frames);
    }

    /// Notes that the disk of `node` was replaced by an empty one.
    #[cfg(all(test, feature = "all-tests"))]
    pub(crate) fn wiped(&mut self, node: u64) {
        self.nodes[node as usize] = Synced::default();
    }

    /// Notes that `node` votes again, so that only the entries that it holds count.
    pub fn repaired(&mut self, node: u64) {
        self.nodes[node as usize].lost.clear();
    }

    /// Notes the synced term and vote of `node`.
    pub fn hard_state(&mut self, node: u64, term: u64, vote: Option<u64>) {
        let synced = &mut self.nodes[node as usize];
        (synced.term, synced.vote) = (term, vote);
    }

    /// Notes that `node` crashed during a write that begins with entry `first`. From there on, old
    /// and new entries may be found.
    pub fn doubted(&mut self, node: u64, first: u64) {
        self.nodes[node as usize].chains.truncate(first as usize - 1);
    }

    /// Checks the log that `node` found at its start, and synced again.
    ///
    /// # Errors
    /// A synced entry is missing.
    pub fn recovered(&mut self, node: u64, frames: &[Frame]) -> Checked {
        let synced = &mut self.nodes[node as usize];
        for (at, chain) in synced.chains.iter().enumerate() {
            if frames.get(at).is_none_or(|frame| frame.header().chain != *chain) {
                return violated(
                    "P1",
                    format!(
                        "node {node} synced {} entries and recovered {}; the first missing or changed one is {}",
                        synced.chains.len(),
                        frames.len(),
                        at + 1
                    ),
                );
            }
        }
        synced.chains = frames.iter().map(|frame| frame.header().chain).collect();
        Ok(())
    }

    /// Checks the term and vote that `node` found at its start.
    ///
    /// # Errors
    /// They are older than the synced ones, or the vote is another.
    pub fn recovered_hard_state(&mut self, node: u64, term: u64, vote: Option<u64>) -> Checked {
        let synced = &mut self.nodes[node as usize];
        let changed = term == synced.term && synced.vote.is_some() && vote != synced.vote;
        if term < synced.term || changed {
            return violated(
                "P1",
                format!(
                    "node {node} synced term {} and vote {:?}, but recovered {term} and {vote:?}",
                    synced.term, synced.vote
                ),
            );
        }
        (synced.term, synced.vote) = (term, vote);
        Ok(())
    }

    /// Checks an acknowledged append in the entry with this `index` and `chain`. `in_force` are the
    /// memberships that were in force during the leader's step.
    ///
    /// # Errors
    /// The disks that hold the entry are no quorum in any of them.
    pub fn acknowledged(&self, index: u64, chain: Chain, in_force: &[(u64, Membership)]) -> Checked {
        let has = |chains: &[Chain]| chains.get(index as usize - 1) == Some(&chain);
        let holds = |node: &usize| has(&self.nodes[*node].chains) || has(&self.nodes[*node].lost);
        let holders: BTreeSet<_> = (1..self.nodes.len()).filter(holds).map(|node| NodeId(node as u64)).collect();
        if in_force.iter().any(|(_, membership)| is_quorum(membership, &holders)) {
            return Ok(());
        }
        violated(
            "P1",
            format!("append in entry {index} acknowledged, synced on {holders:?}, no quorum of {in_force:?}"),
        )
    }

    /// Checks that the entry at the new readable index of `node` is synced there.
    ///
    /// # Errors
    /// It is not.
    pub fn exposed(&self, node: u64, readable: u64, chain: Chain) -> Checked {
        let held = &self.nodes[node as usize].chains;
        if held.get(readable as usize - 1) != Some(&chain) {
            return violated(
                "P2",
                format!(
                    "node {node} exposes entry {readable}, which is not among the {} synced entries of its disk",
                    held.len()
                ),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::frame;
    use super::*;

    #[test]
    fn a_lost_end_counts_until_its_node_has_a_vote_again() {
        let first = frame(None, 1, &[]);
        let log = [first.clone(), frame(Some(&first), 1, &[])];
        let chain = log[1].header().chain;
        let three = [(1, Membership::of_voters((1..=3).map(NodeId)))];
        let mut durability = Durability::new(3);
        for node in [1, 2] {
            log.iter().for_each(|frame| durability.synced(node, frame));
        }
        durability.lost_end(2, &log[..1]);
        durability.lost_end(2, &log[..1]);
        durability.recovered(2, &log[..1]).expect("the rest of the log");
        durability.acknowledged(2, chain, &three).expect("node has no vote");
        durability.exposed(2, 2, chain).expect_err("missing entry");
        durability.repaired(2);
        durability.acknowledged(2, chain, &three).expect_err("one of three nodes");
    }

    #[test]
    fn an_acknowledgement_without_a_synced_majority_is_seen() {
        let first = frame(None, 1, &[]);
        let chain = first.header().chain;
        let of = |count: u64| [(1, Membership::of_voters((1..=count).map(NodeId)))];
        let mut durability = Durability::new(4);
        durability.synced(1, &first);
        durability.acknowledged(1, chain, &of(3)).expect_err("one of three nodes");
        durability.exposed(2, 1, chain).expect_err("not on this node's disk");
        durability.exposed(1, 1, Chain(7)).expect_err("another entry");
        durability.exposed(1, 1, chain).expect("synced entry");
        durability.synced(2, &first);
        durability.acknowledged(1, chain, &of(3)).expect("two of three nodes");
        durability.acknowledged(1, chain, &of(4)).expect_err("two of four nodes");
        durability.acknowledged(1, chain, &[of(4), of(3)].concat()).expect("majority of the other membership");
        durability.acknowledged(1, Chain(7), &of(3)).expect_err("another entry");
        let voters = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        let joint = Membership { voters: voters(&[1, 3, 4]), outgoing: voters(&[1, 2]), ..Membership::default() };
        durability.acknowledged(1, chain, &[(1, joint)]).expect_err("majority of one half only");
    }

    #[test]
    fn a_lost_synced_entry_or_vote_is_seen() {
        let first = frame(None, 1, &[]);
        let second = frame(Some(&first), 1, &[]);
        let mut durability = Durability::new(1);
        durability.synced(1, &first);
        durability.synced(1, &second);
        durability.recovered(1, std::slice::from_ref(&first)).expect_err("synced entry is missing");
        durability.doubted(1, 2);
        durability.recovered(1, &[first]).expect("entry was being replaced");
        durability.hard_state(1, 4, Some(2));
        durability.recovered_hard_state(1, 3, Some(2)).expect_err("an older term");
        durability.recovered_hard_state(1, 4, Some(1)).expect_err("changed vote");
        durability.recovered_hard_state(1, 5, None).expect("write without sync may survive");
    }
}
