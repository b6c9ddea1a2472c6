//! Sends requests that only the leader can answer, and retries them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use graven_net::server::{
    Caller, ErrorCode, Failure, KeyReply, KeyWrite, LeaderView, Outcome, Request, Response, request_at,
};
use graven_raft::Role;
use tokio::sync::watch;

use super::LEADER_WAIT;
use super::append::was_checked;
use crate::node::context::NodeContext;
use crate::node::service::ask::until_led;

/// Sends a request to the leader, which may be this node. Retries while there is no leader and
/// after a lost answer, so the request must be idempotent, as those about locks and streams are.
///
/// # Errors
/// The outcome is *unknown* after a lost answer, unless the leader refused the retry because of the
/// replicated state: see [`was_checked`].
pub(super) async fn ask(node: &Arc<NodeContext>, caller: &Caller, request: &Request) -> Result<Response, Failure> {
    until_answered(node.leader.clone(), || ask_once(node, caller, request)).await
}

async fn until_answered<T, F>(leader: watch::Receiver<LeaderView>, ask: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let is_unsure = AtomicBool::new(false);
    let attempt = async || match ask().await {
        Err(failure) if (failure.code, failure.outcome) == (ErrorCode::Unavailable, Outcome::Unknown) => {
            is_unsure.store(true, Ordering::Relaxed);
            // `until_led` retries only refused requests.
            Err(Failure { outcome: Outcome::Refused, ..failure })
        }
        answered => answered,
    };
    match until_led(leader, LEADER_WAIT, attempt).await {
        Err(failure) if is_unsure.load(Ordering::Relaxed) && !was_checked(&failure) => {
            Err(Failure { outcome: Outcome::Unknown, ..failure })
        }
        answered => answered,
    }
}

async fn ask_once(node: &Arc<NodeContext>, caller: &Caller, request: &Request) -> Result<Response, Failure> {
    let view = *node.view.borrow();
    let answer = if view.role == Role::Leader {
        node.forwarded_clients.ask(caller, request).await
    } else if let Some(leader) = view.leader {
        let streams = node.peer_streams.get().ok_or_else(|| refused("the node is starting"))?;
        request_at(streams, leader, caller, request).await?
    } else {
        return Err(refused("no leader is known; is a majority of the nodes up?"));
    };
    match answer {
        Response::Failed(failure) => Err(failure),
        Response::NotLeader(_) => Err(refused("the leader has changed; try again")),
        answer => Ok(answer),
    }
}

/// Changes a key on this node, which must be the leader. The caller's rate and memory limits apply.
pub(super) async fn change_key(node: &NodeContext, caller: &Caller, write: &KeyWrite) -> Result<u64, Failure> {
    match node.forwarded_clients.change_key(caller, write).await {
        KeyReply::Changed { revision } => Ok(revision),
        KeyReply::Failed(failure) => Err(failure),
        KeyReply::NotLeader(_) => Err(refused("the leader has changed; try again")),
        other => Err(Failure::unknown(ErrorCode::Internal, format!("the node sent an unexpected answer: {other:?}"))),
    }
}

fn refused(message: &str) -> Failure {
    Failure::refused(ErrorCode::Unavailable, message)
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
        until_answered(leader, attempt).await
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
