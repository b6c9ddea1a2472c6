//! Routing to the leader, for protocols whose callers cannot follow a redirect.
//!
//! This file alone decides whether such a request is retried, and whether its failure is *refused*
//! or *unknown* (P10).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use graven_net::peer::PeerStreams;
use graven_net::server::{ErrorCode, Failure, LeaderView, Outcome};
use graven_raft::{NodeId, Role};
use tokio::sync::watch;

use super::ask::until_led;
use crate::node::context::NodeContext;

/// How long a request waits for a leader.
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(10);

/// When a request is sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Again {
    /// Only if it was certainly not executed.
    IfRefused,
    /// Also after a lost answer, because the leader recognises a repetition.
    Always,
}

/// The leader, as seen from this node.
pub(super) enum Leader<'a> {
    Here,
    There(&'a PeerStreams, NodeId),
}

/// Runs `attempt` against the current leader, and retries it for up to [`LEADER_WAIT`] while there
/// is none.
///
/// # Errors
/// The outcome is *unknown* after a lost answer, unless the leader refused the retry because of the
/// replicated state: see [`was_checked`].
pub(super) async fn at_leader<'a, T, F: Future<Output = Result<T, Failure>>>(
    node: &'a NodeContext,
    again: Again,
    attempt: impl Fn(Leader<'a>) -> F,
) -> Result<T, Failure> {
    let attempt = &attempt;
    until_answered(node.leader.clone(), again, move || async move { attempt(leader_of(node)?).await }).await
}

fn leader_of(node: &NodeContext) -> Result<Leader<'_>, Failure> {
    let refused = |message: &str| Failure::refused(ErrorCode::Unavailable, message);
    let view = *node.view.borrow();
    if view.role == Role::Leader {
        return Ok(Leader::Here);
    }
    let leader = view.leader.ok_or_else(|| refused("no leader is known; is a majority of the nodes up?"))?;
    Ok(Leader::There(node.peer_streams.get().ok_or_else(|| refused("the node is starting"))?, leader))
}

async fn until_answered<T, F: Future<Output = Result<T, Failure>>>(
    leader: watch::Receiver<LeaderView>,
    again: Again,
    attempt: impl Fn() -> F,
) -> Result<T, Failure> {
    // Whether an earlier attempt may have succeeded.
    let is_unsure = AtomicBool::new(false);
    // `until_led` retries after an outer error. An inner result is final.
    let classified = async || match attempt().await {
        // A failure with a limit means that a table is full, which a retry does not change.
        Err(failure) if failure.code != ErrorCode::Unavailable || failure.number("limit").is_some() => Ok(Err(failure)),
        Err(failure) if failure.outcome == Outcome::Refused => Err(failure),
        Err(failure) if again == Again::Always => {
            is_unsure.store(true, Ordering::Relaxed);
            Err(Failure { outcome: Outcome::Refused, ..failure })
        }
        answered => Ok(answered),
    };
    match until_led(leader, LEADER_WAIT, classified).await.and_then(|answered| answered) {
        Err(failure) if is_unsure.into_inner() && !was_checked(&failure) => {
            Err(Failure { outcome: Outcome::Unknown, ..failure })
        }
        answered => answered,
    }
}

/// Whether the leader refused a request after it checked the replicated state, where it would have
/// found an earlier attempt.
fn was_checked(failure: &Failure) -> bool {
    let is_full = failure.code == ErrorCode::Unavailable && failure.number("limit").is_some();
    is_full || matches!(failure.code, ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::NotFound | ErrorCode::Closed)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The result for a caller whose first attempt gets no answer, and whose retry gets `second`.
    async fn after_a_lost_answer(second: Result<u64, Failure>) -> Result<u64, Failure> {
        let (_told, leader) = watch::channel(LeaderView::default());
        let is_first = Cell::new(true);
        let lost = Failure::unknown(ErrorCode::Unavailable, "no answer");
        let attempt = async || if is_first.replace(false) { Err(lost.clone()) } else { second.clone() };
        until_answered(leader, Again::Always, attempt).await
    }

    #[tokio::test]
    async fn a_lost_answer_makes_the_outcome_unknown() {
        assert_eq!(after_a_lost_answer(Ok(7)).await, Ok(7), "the request is retried");
        let outcome = async |code| {
            let told = after_a_lost_answer(Err(Failure::refused(code, "no"))).await;
            told.map_err(|failure| (failure.code, failure.outcome))
        };
        assert_eq!(outcome(ErrorCode::DiskFull).await, Err((ErrorCode::DiskFull, Outcome::Unknown)));
        assert_eq!(
            outcome(ErrorCode::NotFound).await,
            Err((ErrorCode::NotFound, Outcome::Refused)),
            "the leader checked its state"
        );
    }
}
