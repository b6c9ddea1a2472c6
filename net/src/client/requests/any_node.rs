//! Requests that any node can answer.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, Request, Response};

use crate::client::Inner;
use crate::client::calls::Budget;
use crate::client::connection::pool::ConnectionPool;
use crate::framing::error::ExchangeError;

impl Inner {
    /// Sends a request to `node` or to any node, with retries until it is answered or the timeout
    /// has passed. Only for idempotent requests.
    pub(crate) fn ask<'a>(
        &'a self,
        node: Option<&'a str>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Response, Failure>> {
        let budget = match request {
            Request::LockHolder { known: Some(_), .. } => Budget::Waiting,
            Request::Bounds { linearizable: false } => Budget::Urgent,
            // Requests to a dead node must not fill the queue of those that can use any node.
            _ if node.is_some() => Budget::Waiting,
            _ => Budget::Short,
        };

        let pool = self.pool.clone();
        let node = node.map(str::to_owned);
        let request = request.clone();
        self.pool.request(budget, Box::pin(async move { retry(&pool, budget, node.as_deref(), &request).await }))
    }
}

async fn retry(
    pool: &Arc<ConnectionPool>,
    budget: Budget,
    node: Option<&str>,
    request: &Request,
) -> Result<Response, Failure> {
    let deadline = pool.deadline();
    let mut asked = false;
    let mut avoid = None;
    let mut last_failure = None;
    let mut answer_timeout = ANSWER_TIMEOUT;

    loop {
        let attempt = async {
            let link = match node {
                Some(node) => pool.link_to(node).await?,
                None => pool.any_link(avoid.as_deref()).await?,
            };
            let seat = pool.seat(&link, budget).await.inspect_err(|_| avoid = Some(link.name.clone()))?;
            asked = true;

            // A dead node's connection still looks open, so only a timeout shows that the
            // node is dead. The timeout is short if another node can be asked instead.
            let timeout = if node.is_some() { pool.timeout } else { answer_timeout + 2 * link.slack() };
            let answer = tokio::select! {
                answer = pool.unless_node_is_stale(&link, node, seat.link.unary(request)) => {
                    answer.unwrap_or_else(|cause| Err(link.error(cause).into()))
                }
                () = tokio::time::sleep(timeout) => {
                    // The next attempt waits longer: even a nearby node may answer slowly,
                    // because it has to wait for distant peers.
                    answer_timeout *= 2;
                    Err(link.error(ExchangeError::NoAnswer).into())
                }
            };
            answer.map_err(|lost| {
                avoid = Some(link.name.clone());
                Failure::refused(ErrorCode::Unavailable, lost.to_string())
            })
        };

        let failure = match tokio::time::timeout_at(deadline, attempt).await {
            Ok(Ok(Response::Failed(failure)) | Err(failure)) => Some(failure),
            Ok(Ok(Response::NotLeader(view))) => {
                pool.merge_view(&view);
                None
            }
            Ok(Ok(response)) => return Ok(response),
            Err(_) => None,
        };
        match failure {
            Some(failure) if failure.code == ErrorCode::Unavailable => last_failure = Some(failure),
            // The request is retried, because another node may accept the client's
            // certificate.
            Some(failure) if failure.code == ErrorCode::Unauthenticated && node.is_none() => {
                last_failure = Some(failure)
            }
            Some(failure) => return Err(failure),
            None => {}
        }

        pool.before_retry(deadline, || last_failure.take().unwrap_or_else(|| pool.timed_out(asked))).await?;
    }
}

/// How long a read waits for one node's answer before it tries another node. The wait doubles with
/// each node that has not answered.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
