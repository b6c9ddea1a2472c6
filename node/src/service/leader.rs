//! Routes requests to the leader, for protocols whose callers cannot follow a redirect.
//!
//! Only this file decides whether such a request is retried, and whether a failure is reported as
//! *refused* (certainly no effect) or *unknown* (may have taken effect).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use graven_net::peer::PeerStreams;
use graven_net::server::{ErrorCode, Failure, LeaderView, Outcome};
use graven_protocol::reason::{Numbering, Reason};
use graven_raft::{NodeId, Role};
use tokio::sync::watch;

use crate::context::ReplicatedLog;
use crate::requests::ask::retry_until_leader;

/// How long a request is retried while the cluster has no leader, before it fails.
pub const LEADER_WAIT: Duration = Duration::from_secs(10);

/// The retry policy of a request to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Make only one attempt. Pipelined appends use this policy, because a retry would reorder
    /// them.
    Never,
    /// Retry only if the previous attempt was certainly not executed.
    IfRefused,
    /// Retry even if the previous attempt's outcome is unknown. This is safe only for requests
    /// whose duplicates the leader detects.
    Always,
}

pub(super) enum Leader<'a> {
    Here,
    There(&'a PeerStreams, NodeId),
}

/// Runs `attempt` against the current leader, retrying for up to [`LEADER_WAIT`] while there is no
/// leader.
///
/// # Errors
/// The last attempt's error. If an earlier attempt's answer was lost, the outcome is reported as
/// *unknown*, unless the error proves that the attempt had no effect: see [`was_checked`].
pub(super) async fn at_leader<'a, T, F: Future<Output = Result<T, Failure>>>(
    log: &'a ReplicatedLog,
    again: RetryPolicy,
    attempt: impl Fn(Leader<'a>) -> F,
) -> Result<T, Failure> {
    let attempt = &attempt;
    until_answered(log.leader.clone(), again, move || async move { attempt(leader_of(log)?).await }).await
}

pub(super) fn leader_of(log: &ReplicatedLog) -> Result<Leader<'_>, Failure> {
    let refused = |message: &str| Failure::refused(ErrorCode::Unavailable, message);
    let view = *log.view.borrow();
    if view.role == Role::Leader {
        return Ok(Leader::Here);
    }
    let leader = view.leader.ok_or_else(|| refused(&log.no_leader()))?;
    Ok(Leader::There(log.peer_streams.get().ok_or_else(|| refused("the node is starting"))?, leader))
}

async fn until_answered<T, F: Future<Output = Result<T, Failure>>>(
    leader: watch::Receiver<LeaderView>,
    again: RetryPolicy,
    attempt: impl Fn() -> F,
) -> Result<T, Failure> {
    // Whether an earlier attempt may have succeeded.
    let is_unsure = AtomicBool::new(false);
    // Classifies each attempt for `retry_until_leader`: `Err(_)` is retried, while `Ok(Err(_))` is
    // a final failure.
    let classified = async || match attempt().await {
        Err(failure) if failure.code != ErrorCode::Unavailable || lacks_keys(&failure) => Ok(Err(failure)),
        Err(failure) if again == RetryPolicy::Never => Ok(Err(failure)),
        Err(failure) if failure.outcome == Outcome::Refused => Err(failure),
        Err(failure) if again == RetryPolicy::Always => {
            is_unsure.store(true, Ordering::Relaxed);
            Err(Failure { outcome: Outcome::Refused, ..failure })
        }
        answered => Ok(answered),
    };

    match retry_until_leader(leader, LEADER_WAIT, classified).await.and_then(|answered| answered) {
        Err(failure) if is_unsure.into_inner() && !was_checked(&failure) => {
            Err(Failure { outcome: Outcome::Unknown, ..failure })
        }
        answered => answered,
    }
}

/// Whether the leader refused the request after validating it against the replicated state. The
/// leader would then have recognised a retry of a successful attempt. So no attempt of this request
/// has had an effect.
fn was_checked(failure: &Failure) -> bool {
    lacks_keys(failure)
        || matches!(failure.code, ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::NotFound | ErrorCode::Closed)
}

/// Whether `failure` says that the table of idempotency keys is full. The table stays full for
/// longer than a node keeps retrying.
fn lacks_keys(failure: &Failure) -> bool {
    failure.reason(Numbering::None) == Reason::KeysFull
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
        until_answered(leader, RetryPolicy::Always, attempt).await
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
