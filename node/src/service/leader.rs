//! Routes requests to the leader, for protocols whose callers cannot follow a redirect.
//!
//! Only this file decides whether such a request is retried, and whether a failure is reported as
//! *refused* (certainly no effect) or *unknown* (may have taken effect).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use graven_net::peer::PeerStreams;
use graven_net::server::{ErrorCode, Failure, LeaderView, Outcome};
use graven_protocol::reason::Reason;
use graven_raft::{NodeId, Role};
use tokio::sync::watch;

use crate::context::ReplicatedLog;
use crate::requests::ask::retry_until_leader;
use crate::requests::write_error::WriteError;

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
pub(super) async fn at_leader<'a, T, F: Future<Output = Result<T, WriteError>>>(
    log: &'a ReplicatedLog,
    again: RetryPolicy,
    attempt: impl Fn(Leader<'a>) -> F,
) -> Result<T, WriteError> {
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

async fn until_answered<T, F: Future<Output = Result<T, WriteError>>>(
    leader: watch::Receiver<LeaderView>,
    again: RetryPolicy,
    attempt: impl Fn() -> F,
) -> Result<T, WriteError> {
    // Whether an earlier attempt may have succeeded.
    let is_unsure = AtomicBool::new(false);
    // Classifies each attempt for `retry_until_leader`: `Err(_)` is retried, while `Ok(Err(_))` is
    // a final failure.
    let classified = async || match attempt().await {
        // The table of idempotency keys stays full for longer than a node keeps retrying.
        Err(error) if error.reason == Reason::KeysFull => Ok(Err(error)),
        Err(error) if error.failure.code != ErrorCode::Unavailable || again == RetryPolicy::Never => Ok(Err(error)),
        Err(error) if error.failure.outcome == Outcome::Refused => Err(error.failure),
        Err(error) if again == RetryPolicy::Always => {
            is_unsure.store(true, Ordering::Relaxed);
            Err(Failure { outcome: Outcome::Refused, ..error.failure })
        }
        answered => Ok(answered),
    };

    match retry_until_leader(leader, LEADER_WAIT, classified).await.unwrap_or_else(|failure| Err(failure.into())) {
        Err(error) if is_unsure.into_inner() && !was_checked(&error) => {
            Err(Failure { outcome: Outcome::Unknown, ..error.failure }.into())
        }
        answered => answered,
    }
}

/// Whether the leader refused the request after validating it against the replicated state. The
/// leader would then have recognised a retry of a successful attempt. So no attempt of this request
/// has had an effect.
fn was_checked(WriteError { failure, reason, .. }: &WriteError) -> bool {
    *reason == Reason::KeysFull
        || matches!(failure.code, ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::NotFound | ErrorCode::Closed)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The result for a caller whose first attempt gets no answer, and whose retry gets `second`.
    async fn after_a_lost_answer(second: Result<u64, WriteError>) -> Result<u64, WriteError> {
        let (_told, leader) = watch::channel(LeaderView::default());
        let is_first = Cell::new(true);
        let lost = Failure::unknown(ErrorCode::Unavailable, "no answer");
        let attempt = async || if is_first.replace(false) { Err(lost.clone().into()) } else { second.clone() };
        until_answered(leader, RetryPolicy::Always, attempt).await
    }

    #[tokio::test]
    async fn a_lost_answer_makes_the_outcome_unknown() {
        assert_eq!(after_a_lost_answer(Ok(7)).await, Ok(7), "the request is retried");
        let outcome = async |code| {
            let told = after_a_lost_answer(Err(Failure::refused(code, "no").into())).await;
            told.map_err(|error| (error.failure.code, error.failure.outcome))
        };
        assert_eq!(outcome(ErrorCode::DiskFull).await, Err((ErrorCode::DiskFull, Outcome::Unknown)));
        assert_eq!(
            outcome(ErrorCode::NotFound).await,
            Err((ErrorCode::NotFound, Outcome::Refused)),
            "the leader checked its state"
        );
    }

    #[tokio::test]
    async fn a_full_table_of_idempotency_keys_is_refused_without_a_retry() {
        let (_told, leader) = watch::channel(LeaderView::default());
        let full = WriteError::from(graven_replica::Rejection::TooManyKeys);
        let attempts = Cell::new(0);
        let attempt = async || {
            attempts.set(attempts.get() + 1);
            Err::<u64, _>(full.clone())
        };

        assert_eq!(until_answered(leader, RetryPolicy::Always, attempt).await, Err(full.clone()));
        assert_eq!(attempts.get(), 1);
    }
}
