//! Election safety: at most one leader per term, because no node votes twice in a term (Raft paper,
//! figure 3).

use std::collections::BTreeMap;

use super::{Checked, violated};

/// Leaders by term, and votes.
#[derive(Debug, Default)]
pub struct Elections {
    leaders: BTreeMap<u64, u64>,
    /// Candidate by voter and term.
    votes: BTreeMap<(u64, u64), u64>,
}

impl Elections {
    /// Notes that `node` leads `term`.
    pub fn elected(&mut self, node: u64, term: u64) -> Checked {
        match self.leaders.insert(term, node) {
            Some(other) if other != node => {
                violated("election safety", format!("nodes {other} and {node} both lead term {term}"))
            }
            _ => Ok(()),
        }
    }

    /// The highest term in which any node has voted, or 0.
    pub fn last_voted_term(&self) -> u64 {
        self.votes.keys().map(|(_voter, term)| *term).max().unwrap_or(0)
    }

    /// Notes the vote of `voter` for `candidate` in `term`. Restarts must not change it.
    ///
    /// # Errors
    /// The node voted for another candidate.
    pub fn voted(&mut self, voter: u64, term: u64, candidate: u64) -> Checked {
        match self.votes.insert((voter, term), candidate) {
            Some(other) if other != candidate => violated(
                "election safety",
                format!("node {voter} votes for {other} and for {candidate} in term {term}"),
            ),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_of_one_term_are_seen() {
        let mut elections = Elections::default();
        elections.elected(1, 2).expect("first leader of the term");
        elections.elected(2, 3).expect("another term");
        elections.elected(2, 2).expect_err("second leader of term 2");
    }

    #[test]
    fn two_votes_in_one_term_are_seen() {
        let mut elections = Elections::default();
        elections.voted(1, 2, 3).expect("first vote of the term");
        elections.voted(1, 2, 3).expect("same vote again");
        elections.voted(1, 3, 2).expect("another term");
        elections.voted(1, 2, 1).expect_err("second vote of term 2");
    }
}
