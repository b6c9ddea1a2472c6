//! Recovery mode: a node with a damaged log neither votes nor campaigns.
//!
//! A node that lost the end of its log may have lost entries that it had acknowledged, and
//! elections depend on the voters' logs (Raft paper 5.4.1). Such a node accepts and acknowledges
//! entries, but votes again only when it has every entry that it may have acknowledged.
//!
//! A node with damage in the middle of its log repairs the damage while running. If it leads, it
//! hands over leadership, because it could not send the damaged entries to a lagging follower. It
//! still accepts and acknowledges new entries, which the damage does not affect.

use graven_raft::{AppendHead, Index, Role};

use crate::context::Context;
use crate::disk::queue::OnCompletion;
use crate::disk::restored::LostEnd;
use crate::effect::{Effect, FileOp};

/// The progress of a node that lost the end of its log and is getting those entries back from the
/// leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recovering {
    lost: LostEnd,
    /// The log index that this node must reach before it may vote again. It is the highest `prev`
    /// index or commit index that the leader of term `leader_term` has sent in an append.
    until: Index,
    /// The highest term in which this node has received an append from a leader since startup.
    leader_term: u64,
}

impl Recovering {
    pub(crate) fn new(lost: LostEnd) -> Recovering {
        Recovering { lost, until: Index::ZERO, leader_term: 0 }
    }

    /// Whether this node has regained all entries that it may have acknowledged. `index` and `term`
    /// identify this node's last committed entry, which must be from the current leader's term.
    fn is_over(&self, index: Index, term: u64) -> bool {
        // The log must reach its old length, unless it has a committed entry from a later term than
        // its lost end. In that case it has all older committed entries too, so the entries that
        // are still missing were never committed.
        let whole = term > self.lost.term || index >= self.lost.index;
        self.leader_term == term && whole && index >= self.until
    }

    /// Raises the log index that this node must reach before it may vote again, using the header of
    /// an append from the leader.
    ///
    /// The node must reach `head.prev`, because the leader assumes that it has those entries. It
    /// must also reach `head.commit`: the leader may have committed entries on this node's
    /// acknowledgement, and lowered `head.prev` only later, on learning that the node lost them.
    pub(crate) fn raise_catch_up_index(&mut self, head: &AppendHead) {
        if head.term.0 < self.leader_term {
            return;
        }
        // In a new term, forget how far earlier leaders required this node to catch up. This node
        // has not voted with its shortened log, so the election was safe: the new leader has every
        // committed entry (Raft paper 5.4.3).
        let before = if head.term.0 == self.leader_term { self.until } else { Index::ZERO };
        self.until = before.max(head.prev.index).max(head.commit);
        self.leader_term = head.term.0;
    }
}

/// Known damage to this node's log, which keeps the node from voting and campaigning.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    lost_end: Option<Recovering>,
    /// Whether the log has known damage in its middle, as opposed to a lost end.
    pub(crate) damaged: bool,
}

impl Recovery {
    pub(crate) fn new(lost: Option<LostEnd>) -> Recovery {
        Recovery { lost_end: lost.map(Recovering::new), damaged: false }
    }

    /// Whether entries lost from the end of the log are still missing.
    pub(crate) fn lacks_end(&self) -> bool {
        self.lost_end.is_some()
    }

    /// If this node has lost the end of its log, uses an append's header to learn how far the node
    /// must catch up before it may vote again.
    pub(crate) fn on_append(&mut self, head: &AppendHead) {
        if let Some(recovering) = &mut self.lost_end {
            recovering.raise_catch_up_index(head);
        }
    }

    /// Lets a node that lost the end of its log vote again, once it has caught up. Returns whether
    /// this call ended the recovery.
    ///
    /// The node needs a committed entry of the current term, and every entry that the leader
    /// believes is stored here. Then each entry that the node once acknowledged is either back or
    /// was never committed (Raft paper 5.4.3).
    ///
    /// A committed entry of the current term is not enough, because it may have survived the
    /// damage. So the node also waits for an append from the leader, which shows how far it must
    /// catch up.
    pub(crate) fn maybe_end(&mut self, ctx: &mut Context) -> bool {
        let readable = ctx.log.readable();
        let follows = readable.term == ctx.core.term().0 && ctx.core.role() == Role::Follower;
        let is_back = |recovering: &Recovering| follows && recovering.is_over(readable.index, readable.term);
        if !self.lost_end.as_ref().is_some_and(is_back) {
            return false;
        }

        self.lost_end = None;
        ctx.file_op(FileOp::Recovered, OnCompletion::Nothing);
        ctx.effects.push_back(Effect::Recovered);
        true
    }
}

#[cfg(test)]
mod tests {
    use graven_raft::{LogId, Term};

    use super::*;

    const LOST: LostEnd = LostEnd { index: Index(110), term: 7 };

    fn head(term: u64, prev: u64, commit: u64) -> AppendHead {
        AppendHead {
            term: Term(term),
            prev: LogId { term: Term(term), index: Index(prev) },
            prev_chain: 0,
            commit: Index(commit),
            request: 1,
            epoch: 1,
        }
    }

    #[test]
    fn nothing_is_over_before_the_leader_of_this_term_spoke() {
        let mut recovering = Recovering::new(LOST);
        assert!(!recovering.is_over(Index(110), 7));
        recovering.raise_catch_up_index(&head(7, 105, 100));
        assert!(
            recovering.is_over(Index(110), 7) && !recovering.is_over(Index(109), 7),
            "in its own term it counted on all of that"
        );
        assert!(!recovering.is_over(Index(120), 8), "another leader has not spoken yet");
    }

    #[test]
    fn a_later_leader_need_not_bring_as_much_as_was_here() {
        let mut recovering = Recovering::new(LOST);
        recovering.raise_catch_up_index(&head(8, 105, 100));
        assert!(recovering.is_over(Index(109), 8));
    }

    #[test]
    fn what_an_earlier_leader_counted_on_does_not_matter_to_a_later_one() {
        let mut recovering = Recovering::new(LOST);
        for told in [head(7, 112, 100), head(8, 105, 100), head(7, 120, 100)] {
            recovering.raise_catch_up_index(&told);
        }
        assert!(recovering.is_over(Index(106), 8), "112 and 120 may never come");
    }

    #[test]
    fn what_the_leader_counted_on_or_has_committed_must_be_here() {
        for told in [head(8, 112, 100), head(8, 105, 112)] {
            let mut recovering = Recovering::new(LOST);
            recovering.raise_catch_up_index(&told);
            assert!(!recovering.is_over(Index(111), 8) && recovering.is_over(Index(112), 8));
        }
    }
}
