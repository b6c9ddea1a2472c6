//! The loop that retries requests, and decides whether a failed one is *refused* or *unknown*.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::operation::Semantics;
use graven_protocol::{ErrorCode, Failure, LeaderView, Outcome};
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::calls::Budget;
use crate::client::connection::link::{Link, TransportChoice};
use crate::client::connection::pool::ConnectionPool;
use crate::client::connection::seats::Seat;
use crate::framing::error::ExchangeError;

/// A refused request is retried only if at least this much time remains until the deadline.
const LAST_ATTEMPT: Duration = Duration::from_millis(50);
/// How long a read waits for one node's answer before it tries another node. The wait doubles with
/// each node that has not answered: even a nearby node may have to wait for distant peers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Who answers a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Leader(TransportChoice),
    AnyNode,
    Node(String),
}

/// A node's answer to one attempt.
#[derive(Debug)]
pub(crate) enum Reply<T> {
    Done(T),
    NotLeader(LeaderView),
    Failed(Failure),
}

impl<T> Reply<T> {
    /// The reply for a request that was never sent, because no stream could be opened.
    pub(crate) fn not_sent(link: &Link, cause: &ExchangeError) -> Reply<T> {
        Reply::Failed(Failure::refused(ErrorCode::Unavailable, link.lost(cause)))
    }
}

/// One attempt on a connection. `Err` means that the answer is lost.
pub(crate) type Exchange<T> = BoxFuture<'static, Result<Reply<T>, ExchangeError>>;

/// A request with all its attempts.
pub(crate) type Answering<T> = BoxFuture<'static, Result<T, Failure>>;

/// The attempts of one request.
pub(crate) struct Attempts {
    pool: Arc<ConnectionPool>,
    target: Target,
    budget: Budget,
    semantics: Semantics,
    /// The node that has last failed to answer.
    avoid: Option<String>,
    answer_timeout: Duration,
    /// Whether the current attempt may have reached its node.
    is_sent: bool,
    /// Whether an attempt may have taken effect.
    is_in_doubt: bool,
}

impl Attempts {
    pub(crate) fn new(pool: &Arc<ConnectionPool>, target: Target, budget: Budget, semantics: Semantics) -> Attempts {
        Attempts {
            pool: pool.clone(),
            target,
            budget,
            semantics,
            avoid: None,
            answer_timeout: ANSWER_TIMEOUT,
            is_sent: false,
            is_in_doubt: false,
        }
    }

    /// Runs [`Attempts::retry`] in a task of the client, once the budget has room.
    pub(crate) fn request<T: Send + 'static>(
        self,
        exchange: impl Fn(Arc<Link>) -> Exchange<T> + Send + Sync + 'static,
    ) -> Answering<T> {
        let pool = self.pool.clone();
        let budget = self.budget;
        let send = Box::pin(async move { self.retry(&exchange).await });
        Box::pin(async move { pool.request(budget, send).await })
    }

    /// Repeats `exchange` until it is answered, retrying is useless or unsafe, or the deadline of
    /// the current call has passed.
    pub(crate) async fn retry<T>(mut self, exchange: &(dyn Fn(Arc<Link>) -> Exchange<T> + Sync)) -> Result<T, Failure> {
        let deadline = self.pool.deadline();
        let mut obstacle = None;
        let failure = loop {
            if let Some(failure) = self.fatal_failure() {
                break failure;
            }

            self.is_sent = false;
            match timeout_at(deadline, self.attempt(exchange)).await {
                Ok(Some(Reply::Done(answer))) => return Ok(answer),
                Ok(Some(Reply::NotLeader(view))) => self.pool.merge_view(&view),
                Ok(Some(Reply::Failed(failure))) => {
                    self.is_in_doubt |= failure.outcome == Outcome::Unknown;
                    if !self.may_retry(&failure) {
                        break failure;
                    }
                    obstacle = Some(failure);
                }
                Ok(None) => {}
                Err(_) => {
                    self.is_in_doubt |= self.is_sent;
                    let obstacle = obstacle.filter(|_| !self.is_sent || self.semantics != Semantics::AtMostOnce);
                    break obstacle.unwrap_or_else(|| self.pool.timed_out(self.is_sent));
                }
            }

            if Instant::now() < deadline {
                self.pool.pause().await;
            }

            // An attempt that runs into the deadline would turn a refusal into an unknown outcome.
            let margin = if obstacle.is_some() { LAST_ATTEMPT } else { Duration::ZERO };
            if Instant::now() + margin >= deadline {
                break obstacle.unwrap_or_else(|| self.pool.timed_out(false));
            }
        };

        let may_have_happened = self.is_in_doubt && self.semantics != Semantics::Read;
        Err(Failure { outcome: if may_have_happened { Outcome::Unknown } else { Outcome::Refused }, ..failure })
    }

    /// `None` if the attempt has ended without a reason that is worth reporting.
    async fn attempt<T>(&mut self, exchange: &(dyn Fn(Arc<Link>) -> Exchange<T> + Sync)) -> Option<Reply<T>> {
        let seat = match self.seat().await {
            Ok(seat) => seat,
            Err(_) if matches!(self.target, Target::Leader(_)) => return None,
            Err(failure) => return Some(Reply::Failed(failure)),
        };

        self.is_sent = true;
        let cause = match self.unless_silent(&seat.link, exchange(seat.link.clone())).await {
            Ok(reply) => return Some(reply),
            Err(cause) => seat.link.lost(&cause),
        };

        self.is_in_doubt = true;
        self.avoid = Some(seat.link.name.clone());
        let message = match (self.semantics, &self.target) {
            (Semantics::AtMostOnce, _) => {
                format!("the request may or may not have taken effect, check before you retry it: {cause}")
            }
            // The failure to reach the next leader says more.
            (_, Target::Leader(_)) => return None,
            _ => cause,
        };
        Some(Reply::Failed(Failure::unknown(ErrorCode::Unavailable, message)))
    }

    async fn seat(&mut self) -> Result<Seat, Failure> {
        let link = match &self.target {
            Target::Leader(need) => return self.pool.leader_seat(*need, self.budget).await,
            Target::AnyNode => self.pool.any_link(self.avoid.as_deref()).await?,
            Target::Node(node) => self.pool.link_to(node).await?,
        };
        self.pool.seat(&link, self.budget).await.inspect_err(|_| self.avoid = Some(link.name.clone()))
    }

    /// Awaits `reply`, unless another node should be asked instead. The connection to a dead node
    /// still looks open.
    async fn unless_silent<T>(&mut self, link: &Link, reply: Exchange<T>) -> Result<Reply<T>, ExchangeError> {
        match self.target {
            Target::Leader(_) => tokio::select! {
                reply = reply => reply,
                () = self.pool.superseded_while_silent(link) => Err(ExchangeError::Superseded),
            },
            Target::AnyNode => tokio::select! {
                reply = self.pool.unless_node_is_stale(link, None, reply) => reply?,
                () = sleep(self.answer_timeout + 2 * link.slack()) => {
                    self.answer_timeout *= 2;
                    Err(ExchangeError::NoAnswer)
                }
            },
            Target::Node(_) => reply.await,
        }
    }

    fn may_retry(&self, failure: &Failure) -> bool {
        match failure.code {
            ErrorCode::Unavailable => !self.is_in_doubt || self.semantics != Semantics::AtMostOnce,
            // Another node may accept the client's certificate.
            ErrorCode::Unauthenticated => self.target == Target::AnyNode,
            _ => false,
        }
    }

    fn fatal_failure(&self) -> Option<Failure> {
        match self.target {
            Target::Leader(_) => self.pool.fatal_leader_failure(),
            Target::AnyNode | Target::Node(_) => self.pool.fatal_failure(),
        }
    }
}
