//! Handles divergence: a follower's entry differs from the leader's at an index where Raft
//! guarantees that they are equal. One log is wrong, and the two nodes cannot tell which.
//!
//! The follower that finds the difference immediately stops serving requests, accepting entries,
//! voting and campaigning. It then asks the other members for their entry at that index. Each entry
//! has a running hash of the log before it, so comparing one entry compares the whole logs.
//!
//! | entry of the voters | this node |
//! |---|---|
//! | a majority, with this node, has the same entry | continues, ignores that leader for a while |
//! | a majority has a different entry | stops permanently |
//! | no majority is possible, or answers are late | stops permanently |
//!
//! In the last case this node's log may be the correct one, so an operator must check.
//!
//! A leader that is ignored by a majority loses its quorum and steps down. The next leader comes
//! from that majority. When the old leader receives the new leader's first append, the old leader
//! finds the same difference, asks the others, and stops.

use graven_raft::quorum::{self, Verdict};
use graven_raft::{Index, Membership, NodeId, Tick};

use crate::context::Context;
use crate::effect::{Alarm, Compare, Effect, Now, Standing};

/// If this node's log conflicts with the leader's, the node asks the other members which entry they
/// have, and waits this long for their replies. Even a member that is restarting replies well
/// within this time.
const ASK_US: u64 = 30_000_000;
/// How long to ignore a leader whose log differs from the majority's, in election timeouts. This is
/// enough to elect another leader. The time is limited because the old leader may be repaired, or a
/// majority may adopt its log.
const IGNORE_ELECTIONS: u64 = 20;

/// One member's reply when asked for the entry at which this node's log differs from the leader's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct EntryReply {
    pub node: NodeId,
    /// Whether the member that replied has the same log entry as this node, rather than the
    /// leader's entry.
    pub agrees: bool,
}

/// Finds out whether this node or its leader has the wrong log when the two conflict, by asking the
/// other members.
#[derive(Debug, Default)]
pub(crate) struct DivergenceCheck {
    open: Option<Difference>,
    /// A leader whose log was found to be wrong, and the time until which this node ignores that
    /// leader's messages.
    ignored: Option<(NodeId, Tick)>,
}

#[derive(Debug, Clone, Copy)]
struct Difference {
    index: Index,
    /// The leader whose log entry differs from this node's entry.
    leader: NodeId,
    since: Tick,
}

impl Difference {
    /// Whether `node` agrees with this node about the disputed log entry; `None` if `node` has not
    /// answered. `own` is this node's id.
    fn agrees(&self, own: NodeId, said: &[EntryReply], node: NodeId) -> Option<bool> {
        if node == own || node == self.leader {
            return Some(node == own);
        }
        said.iter().find(|said| said.node == node).map(|said| said.agrees)
    }

    /// Decides from the voters' answers whether this node's log is the correct one. Returns
    /// `Some(Ok)` if a majority has the same entry as this node, `Some(Err)` if no such majority is
    /// possible, and `None` while more answers are needed.
    fn decide(&self, own: NodeId, voters: &Membership, said: &[EntryReply]) -> Option<Result<(), Standing>> {
        match quorum::verdict(voters, |node| self.agrees(own, said, node)) {
            Some(Verdict::Won) => Some(Ok(())),
            Some(Verdict::Pending) => None,
            Some(Verdict::Lost) | None => {
                let is_odd = quorum::agreed(voters, |node| self.agrees(own, said, node) == Some(false));
                Some(Err(if is_odd { Standing::Odd } else { Standing::Untold }))
            }
        }
    }
}

impl DivergenceCheck {
    /// Suspends this node because its log conflicts with that of `leader` at `index`, and asks the
    /// other members which entry they have.
    pub(crate) fn begin(&mut self, ctx: &mut Context, now: Tick, index: Index, leader: NodeId) {
        ctx.diverged = true;
        ctx.core.abstain(now, true);

        // This node is itself the leader, so there is no other log to compare with.
        if leader == ctx.id() {
            return ctx.alarm(Alarm::Diverged { index: index.0, peer: leader, standing: Standing::Untold });
        }
        self.open = Some(Difference { index, leader, since: now });
        ctx.alarm(Alarm::Differs { index: index.0, peer: leader });
        ctx.effects.push_back(Effect::Compare(Compare { index, leader, again: false }));
    }

    /// Handles the replies to [`Effect::Compare`]. `said` must leave out members that did not reply
    /// or do not have the entry.
    pub(crate) fn compared(&mut self, ctx: &mut Context, now: Now, said: &[EntryReply]) {
        let Some(difference) = self.open else { return };
        let Difference { index, leader, .. } = difference;
        let late = || (now.tick.since(difference.since) >= ASK_US).then_some(Err(Standing::Untold));
        let alarm = match difference.decide(ctx.id(), ctx.core.membership(), said).or_else(late) {
            None => return ctx.effects.push_back(Effect::Compare(Compare { index, leader, again: true })),
            Some(Err(standing)) => Alarm::Diverged { index: index.0, peer: leader, standing },
            Some(Ok(())) => {
                let until = now.tick.after(IGNORE_ELECTIONS * ctx.core.voters_timeout_us());
                self.ignored = Some((leader, until));
                ctx.diverged = false;
                Alarm::OddLeader { index: index.0, peer: leader }
            }
        };
        self.open = None;
        ctx.alarm(alarm);
    }

    /// Whether to drop messages from `from`, either because this node's own log may be wrong, or
    /// because the sender's log was found to be wrong.
    pub(crate) fn ignores(&self, ctx: &Context, now: Tick, from: NodeId) -> bool {
        ctx.diverged || self.ignored.is_some_and(|(node, until)| node == from && now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINE: bool = true;
    const OTHER: bool = false;

    /// The verdict that node 1 reaches when its log differs from that of the leader, node 2. The
    /// cluster has `voters` voters, and `said` lists the voters that have answered.
    fn verdict(voters: u64, said: &[(u64, bool)]) -> Option<Result<(), Standing>> {
        let doubt = Difference { index: Index(9), leader: NodeId(2), since: Tick(0) };
        let voters = Membership { voters: (1..=voters).map(NodeId).collect(), ..Membership::default() };
        let said: Vec<EntryReply> =
            said.iter().map(|(node, agrees)| EntryReply { node: NodeId(*node), agrees: *agrees }).collect();
        doubt.decide(NodeId(1), &voters, &said)
    }

    #[test]
    fn who_stands_with_a_majority_goes_on_and_who_does_not_stops() {
        assert_eq!(verdict(3, &[]), None, "the third one decides");
        assert_eq!(verdict(3, &[(3, MINE)]), Some(Ok(())));
        assert_eq!(verdict(3, &[(3, OTHER)]), Some(Err(Standing::Odd)));
        assert_eq!(verdict(5, &[(3, MINE), (4, OTHER)]), None);
        assert_eq!(verdict(5, &[(3, MINE), (4, OTHER), (5, MINE)]), Some(Ok(())));
        assert_eq!(verdict(5, &[(3, MINE), (4, OTHER), (5, OTHER)]), Some(Err(Standing::Odd)));
    }

    #[test]
    fn where_no_majority_differs_from_it_a_node_is_not_called_the_odd_one() {
        assert_eq!(verdict(2, &[]), Some(Err(Standing::Untold)));
        assert_eq!(verdict(4, &[(3, MINE), (4, OTHER)]), Some(Err(Standing::Untold)));
    }

    #[test]
    fn neither_a_learner_nor_what_the_leader_says_of_itself_counts() {
        assert_eq!(verdict(3, &[(4, MINE), (5, MINE)]), None);
        assert_eq!(verdict(3, &[(2, MINE)]), None);
    }
}
