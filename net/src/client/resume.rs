//! The retry loop of all resumable reads: the choice of a node, the pauses, and when to give up.
//!
//! A read calls [`Resume::connect`] for a stream at its position, and reports what that stream then
//! does with [`Resume::on_progress`] and [`Resume::on_failure`]. A node's acceptance of a request
//! is no progress, so a read also gives up on nodes that accept it and then fail.
//!
//! | failure | the read |
//! |---|---|
//! | `unavailable`, `timeout` | tries each node in turn, or its pinned node again |
//! | `unauthenticated` | tries other nodes, which may accept the certificate; ends if pinned |
//! | `damaged` | tries that node last, and ends if it is pinned or reports the damage again |
//! | any other | ends |

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure};
use tokio::time::{Instant, timeout_at};

use super::connection::link::{Link, TransportChoice};
use super::connection::pool::ConnectionPool;

/// A position at which a read can be opened on any node.
pub(crate) trait Open: Send {
    type Stream: Send;

    /// Asks the node of `link` for everything from this position on. Gives up on a silent node, so
    /// that there is time to ask another one.
    fn open<'a>(
        &'a mut self,
        pool: &'a ConnectionPool,
        link: Arc<Link>,
    ) -> BoxFuture<'a, Result<Self::Stream, Failure>>;
}

/// The attempts of one read since its last progress.
#[derive(Debug)]
pub(crate) struct Resume {
    pool: Arc<ConnectionPool>,
    /// What the read waits for, to complete "no node sent ..".
    wanted: &'static str,
    /// The only node to read from; `None` allows any node.
    pub(crate) pinned: Option<String>,
    /// When the read gives up: the client's timeout after the first attempt since the last
    /// progress. So the time in which the user does not read, or a node dies silently, does not
    /// count.
    pub(crate) deadline: Option<Instant>,
    /// The node of the latest attempt.
    node: Option<String>,
    /// The nodes that have failed in this round.
    failed: BTreeSet<String>,
    damaged: BTreeSet<String>,
    /// The failure to report at the deadline.
    cause: Option<Failure>,
}

impl Resume {
    pub(crate) fn new(pool: &Arc<ConnectionPool>, wanted: &'static str, pinned: Option<&str>) -> Resume {
        Resume {
            pool: pool.clone(),
            wanted,
            pinned: pinned.map(str::to_owned),
            deadline: None,
            node: None,
            failed: BTreeSet::new(),
            damaged: BTreeSet::new(),
            cause: None,
        }
    }

    /// Opens a stream at `position`, on the first node that accepts it.
    ///
    /// # Errors
    /// As [`Resume::on_failure`].
    pub(crate) fn connect<'a, P: Open>(&'a mut self, position: &'a mut P) -> BoxFuture<'a, Result<P::Stream, Failure>> {
        Box::pin(async move {
            loop {
                let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + self.pool.timeout);
                match timeout_at(deadline, self.attempt(position)).await {
                    Ok(Ok(stream)) => return Ok(stream),
                    Ok(Err(failure)) => self.on_failure(failure).await?,
                    Err(_) => return Err(self.give_up()),
                }
            }
        })
    }

    /// Notes that the stream has delivered data, or the heartbeat of a node that is up to date.
    pub(crate) fn on_progress(&mut self) {
        self.deadline = None;
        self.failed.clear();
        self.damaged.clear();
        self.cause = None;
    }

    /// Handles the failure of a stream, or of an attempt to open one. Returns when it is time for
    /// the next attempt: at once after progress, and otherwise after a pause.
    ///
    /// # Errors
    /// `failure`, if it ends the read. `unavailable` at the timeout, after which another call of
    /// [`Resume::connect`] has a timeout of its own.
    pub(crate) async fn on_failure(&mut self, failure: Failure) -> Result<(), Failure> {
        let may_change_node = self.pinned.is_none();
        let may_retry = match (failure.code, &self.node) {
            (ErrorCode::Unavailable | ErrorCode::Timeout, _) => true,
            (ErrorCode::Unauthenticated, _) => may_change_node,
            (ErrorCode::Damaged, Some(node)) if may_change_node => self.damaged.insert(node.clone()),
            _ => false,
        };
        if !may_retry {
            return Err(failure);
        }

        self.failed.extend(self.node.take());
        // A limit is what the user can change, so other nodes' failures do not hide it.
        if !self.cause.as_ref().is_some_and(is_at_limit) {
            self.cause = Some(failure);
        }

        match self.deadline {
            Some(deadline) => self.pool.clone().before_retry(deadline, || self.give_up()).await,
            None => Ok(()),
        }
    }

    async fn attempt<P: Open>(&mut self, position: &mut P) -> Result<P::Stream, Failure> {
        self.node = None;
        let link = self.next_link().await?;
        self.node = Some(link.name.clone());

        let opening = position.open(&self.pool, link.clone());
        let opened = self.pool.unless_node_is_stale(&link, self.pinned.as_deref(), opening).await;
        opened.map_err(|cause| lost(link.lost(cause)))?
    }

    async fn next_link(&mut self) -> Result<Arc<Link>, Failure> {
        if let Some(node) = &self.pinned {
            return self.pool.link_to(node).await;
        }

        let is_avoided = |node: &str| self.failed.contains(node) || self.damaged.contains(node);
        let link = self.pool.any_link_for(TransportChoice::Quic, is_avoided).await?;
        if !is_avoided(&link.name) {
            return Ok(link);
        }

        // Every node that answers has had its turn, so the next round begins.
        self.failed.clear();
        self.pool.any_link_for(TransportChoice::Quic, |node| self.damaged.contains(node)).await
    }

    fn give_up(&mut self) -> Failure {
        self.deadline = None;
        let cause = self.cause.take().unwrap_or_else(|| lost(self.pool.connection_errors()));
        if cause.code == ErrorCode::Damaged {
            return cause;
        }

        let message = if is_at_limit(&cause) {
            format!("no node has room: {cause}")
        } else {
            format!("no node sent {} within {} s: {cause}", self.wanted, self.pool.timeout.as_secs_f32())
        };
        Failure { details: cause.details, ..lost(message) }
    }
}

/// The failure of a stream that was lost, or whose node does not serve it properly.
pub(crate) fn lost(sentence: impl Into<String>) -> Failure {
    Failure::refused(ErrorCode::Unavailable, sentence)
}

/// Whether a node has refused because of its limit of connections or subscriptions. On the wire,
/// only the message tells that from other causes of `unavailable`.
fn is_at_limit(failure: &Failure) -> bool {
    failure.message.contains("limits.connections")
}
