//! Requests to the leader that are not idempotent. They are retried only if the previous attempt
//! certainly had no effect.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, LeaderView, MAX_MESSAGE_BYTES, Outcome, Request, Response, StreamKind};
use tokio::time::{Instant, timeout_at};

use crate::client::calls::Budget;
use crate::client::connection::link::{Link, TransportChoice, exchange};
use crate::client::connection::pool::ConnectionPool;
use crate::framing::error::ExchangeError;
use crate::wire;

/// A refused request is retried only if at least this much time remains until the deadline.
const LAST_ATTEMPT: Duration = Duration::from_millis(50);

/// A node's answer to a request that is not idempotent.
#[derive(Debug)]
pub(crate) enum Reply<T> {
    Done(T),
    NotLeader(LeaderView),
    Failed(Failure),
}

impl<T> Reply<T> {
    /// The reply for a request that was never sent, because no stream could be opened. The
    /// request can be retried safely.
    pub(crate) fn not_sent(link: &Link, cause: &ExchangeError) -> Reply<T> {
        Reply::Failed(Failure::refused(ErrorCode::Unavailable, link.lost(cause)))
    }
}

impl ConnectionPool {
    /// Sends a request to the leader at most once. Unlike [`ConnectionPool::ask_leader`], this does
    /// not retry after a lost answer. Use it for requests that could undo another client's change
    /// if repeated.
    pub(crate) fn ask_leader_once<'a>(
        self: &'a Arc<Self>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Response, Failure>> {
        let pool = self.clone();
        let request = request.clone();
        let send = async move {
            let unencoded = |cause: wire::WireError| Failure::refused(ErrorCode::Usage, cause.to_string());
            let request = wire::encode::<MAX_MESSAGE_BYTES>(&request).map_err(unencoded)?;

            let ask = async |link: Arc<Link>| {
                let (send, recv) = match link.open(StreamKind::Unary).await {
                    Ok(stream) => stream,
                    Err(cause) => return Ok(Reply::not_sent(&link, &cause)),
                };
                Ok(match exchange(send, recv, request.clone()).await? {
                    Response::NotLeader(view) => Reply::NotLeader(view),
                    Response::Failed(failure) => Reply::Failed(failure),
                    response => Reply::Done(response),
                })
            };

            let unknown = |cause: &str| {
                let message =
                    format!("the request may or may not have been executed, check before you retry it: {cause}");
                Failure::unknown(ErrorCode::Unavailable, message)
            };
            send_once(&pool, TransportChoice::Quic, Budget::Short, ask, unknown).await
        };
        self.request(Budget::Short, Box::pin(send))
    }
}

/// Runs `exchange` on a connection to the leader, and retries only if the request certainly had no
/// effect. `exchange` returns `Err` if the connection is lost. Call this within a
/// [request](ConnectionPool::request) on the same `budget`.
///
/// # Errors
/// The leader's failure; no leader was reached in time; or, if the connection was lost, the failure
/// that `unknown` returns.
pub(crate) async fn send_once<T, F>(
    pool: &Arc<ConnectionPool>,
    need: TransportChoice,
    budget: Budget,
    exchange: impl Fn(Arc<Link>) -> F,
    unknown: impl Fn(&str) -> Failure,
) -> Result<T, Failure>
where
    F: Future<Output = Result<Reply<T>, ExchangeError>>,
{
    let deadline = pool.deadline();
    let mut refused = None;
    loop {
        if let Some(failure) = pool.fatal_leader_failure() {
            return Err(failure);
        }

        if let Ok(Ok(seat)) = timeout_at(deadline, pool.leader_seat(need, budget)).await {
            let link = &seat.link;
            let answer = async {
                tokio::select! {
                    answer = exchange(link.clone()) => answer,
                    () = pool.superseded_while_silent(link) => Err(ExchangeError::Superseded),
                }
            };
            match timeout_at(deadline, answer).await {
                Ok(Ok(Reply::Done(done))) => return Ok(done),
                Ok(Ok(Reply::NotLeader(view))) => pool.merge_view(&view),
                Ok(Ok(Reply::Failed(failure)))
                    if failure.code == ErrorCode::Unavailable && failure.outcome == Outcome::Refused =>
                {
                    refused = Some(failure);
                }
                Ok(Ok(Reply::Failed(failure))) => return Err(failure),
                Ok(Err(cause)) => return Err(unknown(&link.lost(&cause))),
                Err(_) => return Err(pool.timed_out(true)),
            }
        }

        if Instant::now() < deadline {
            pool.pause().await;
        }

        // Skips a retry that would run into the deadline: its timeout error would replace the
        // leader's more useful refusal.
        let margin = if refused.is_some() { LAST_ATTEMPT } else { Duration::ZERO };
        if Instant::now() + margin >= deadline {
            return Err(refused.unwrap_or_else(|| pool.timed_out(false)));
        }
    }
}
