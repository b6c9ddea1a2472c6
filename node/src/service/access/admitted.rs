//! The node's service, for the protocols other than graven's native one, such as HTTP.
//!
//! Native clients are redirected to the leader. Other clients cannot be redirected, so the methods
//! here forward to the leader themselves, and wait while there is none. Methods off the append path
//! return boxed futures, so that they are compiled once and not in each port.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::server::{
    Ack, Caller, Failure, KeyPage, KeyRange, KeyWrite, Opened, Request, Response, SubscribeRequest, change_key_at,
    operation_at, request_at,
};
use graven_protocol::operation::{Operation, Semantics};
use graven_protocol::positions::ReadSource;
use graven_protocol::reason::Numbering;
use graven_protocol::streams::StreamInfo;
use graven_protocol::transactions::{Committed, Retry, Transact, TransactReply};
use graven_protocol::work::CursorName;
use graven_protocol::{Action, operation, role_needed};
use graven_replica::LogOffset;

use crate::handle::NodeHandle;
use crate::requests::ask::{read_index, retry_until_leader};
use crate::requests::write_error::WriteError;
use crate::service::leader::{LEADER_WAIT, Leader, RetryPolicy, at_leader};
use crate::service::read::client_feed::ClientFeed;
use crate::service::read::positions::{self, ReadPosition};
use crate::service::transactions::work_bytes;
use crate::service::{keys, operations, requests, streams, work};

/// An authenticated caller's access to the node. The caller has the rights and the limits of a
/// native client with the same name.
#[derive(Debug, Clone)]
pub struct Admitted {
    /// The node that serves the caller.
    pub node: NodeHandle,
    /// The name and the rights under which requests are made.
    pub caller: Caller,
}

impl Admitted {
    /// Fails if the caller's role may not write. Lets a protocol refuse a request before reading
    /// its body. Optional, because every writing method checks the role again.
    pub fn may_write(&self) -> Result<(), Failure> {
        self.caller.check_role(role_needed(Action::Append))
    }

    /// Appends a batch of records through the leader. `again` says which failures are retried,
    /// and `numbering` which kind of producer has numbered the batch.
    pub async fn append(&self, group: &Group, again: RetryPolicy, numbering: Numbering) -> Result<Ack, WriteError> {
        let Admitted { node: NodeHandle { context: node, forwarder, rounds, .. }, caller } = self;
        let attempt = |leader| async move {
            match leader {
                Leader::Here => rounds.append(node, caller, group).await,
                Leader::There(_, leader) => forwarder.append(node, leader, caller, group, numbering).await,
            }
        };
        at_leader(&node.log, again, attempt).await
    }

    /// Sends an idempotent request to the leader.
    pub fn request<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move { Ok(self.numbered_request(request, Numbering::None).await?) })
    }

    /// Like [`Admitted::request`], for a request that a producer may have numbered. The listener
    /// answers with a message of the protocol, so the cause is inferred even on the leader.
    pub fn numbered_request<'a>(
        &'a self,
        request: &'a Request,
        numbering: Numbering,
    ) -> BoxFuture<'a, Result<Response, WriteError>> {
        Box::pin(async move {
            let node = &self.node.context;
            let caller = &self.caller;
            let attempt = |leader| async move {
                let response = match leader {
                    Leader::Here => node.clients.listener.ask(caller, request).await,
                    Leader::There(streams, leader) => request_at(streams, leader, caller, request).await?,
                };
                match response {
                    Response::Failed(failure) => Err(WriteError::infer(failure, numbering)),
                    Response::NotLeader(_) => Err(Failure::leader_changed().into()),
                    response => Ok(response),
                }
            };
            at_leader(&node.log, RetryPolicy::Always, attempt).await
        })
    }

    /// Puts or deletes a key through the leader. Returns the revision of the change.
    pub fn change_key<'a>(&'a self, write: &'a KeyWrite) -> BoxFuture<'a, Result<u64, Failure>> {
        Box::pin(async move {
            let node = &self.node.context;
            let caller = &self.caller;
            let attempt = |leader| async move {
                let changed = match leader {
                    Leader::Here => node.clients.listener.change_key(caller, write).await.into_revision(),
                    Leader::There(streams, leader) => change_key_at(streams, leader, caller, write).await,
                };
                changed.map_err(|failure| WriteError::infer(failure, Numbering::None))
            };
            Ok(at_leader(&node.log, RetryPolicy::IfRefused, attempt).await?)
        })
    }

    /// Executes `request`. Reads run on this node; writes are forwarded to the leader.
    pub async fn run<O: Operation>(&self, request: &O) -> Result<O::Reply, Failure> {
        operation::decode_reply::<O>(&self.run_sealed(operation::seal(request)?, O::SEMANTICS).await?)
    }

    /// Commits a transaction through the leader. If the answer is lost, the transaction is retried
    /// only if it has an idempotency key. A transaction in a session is not retried, because the
    /// session's owner must learn of each lost answer.
    pub fn transact(&self, request: Transact) -> BoxFuture<'_, Result<Committed, WriteError>> {
        Box::pin(async move {
            let semantics = match request.retry {
                Retry::Key { .. } => Semantics::Idempotent,
                Retry::Never | Retry::Session { .. } => Semantics::AtMostOnce,
            };
            let envelope = self.node.compute(work_bytes(&request.lines), move || operation::seal(&request)).await??;
            match operation::decode_reply::<Transact>(&self.run_sealed(envelope, semantics).await?)? {
                TransactReply::Committed(committed) | TransactReply::Repeated(committed) => Ok(committed),
                other @ TransactReply::Cancelled => Err(Failure::unexpected(&other).into()),
            }
        })
    }

    pub(crate) fn run_sealed(&self, envelope: Bytes, semantics: Semantics) -> BoxFuture<'_, Result<Bytes, WriteError>> {
        Box::pin(async move {
            let node = &self.node.context;
            let caller = &self.caller;
            let envelope = &envelope;
            let here = || operations::dispatch(node, caller, envelope);
            let again = match semantics {
                Semantics::Read => return Ok(self.read_here(|| async { Ok(here().await?) }).await?),
                Semantics::Idempotent => RetryPolicy::Always,
                Semantics::AtMostOnce => RetryPolicy::IfRefused,
            };

            let attempt = |leader| async move {
                let Leader::There(streams, leader) = leader else {
                    let _turn = node.clients.limits.turn(caller).await;
                    return Ok(here().await?);
                };
                let reply = operation_at(streams, leader, caller, envelope.clone()).await;
                reply.map_err(|failure| WriteError::infer(failure, Numbering::None))
            };
            at_leader(&node.log, again, attempt).await
        })
    }

    /// Answers a read-only request on this node, without forwarding it to the leader.
    pub fn query<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Response, Failure>> {
        Box::pin(async move {
            self.caller.check_role(role_needed(Action::Unary(request)))?;
            self.read_here(|| async { Ok(requests::answer(&self.node.context, &self.caller, request.clone()).await?) })
                .await
        })
    }

    /// Looks up a stream with a linearizable read. Also finds a dropped stream that still has
    /// forks.
    pub async fn stream(&self, name: &str) -> Result<Option<StreamInfo>, Failure> {
        match self.query(&Request::StreamInfo { name: name.to_owned() }).await? {
            Response::StreamInfo(info) => Ok(info),
            other => Err(Failure::unexpected(&other)),
        }
    }

    /// Looks up a stream in this node's state, which may be outdated.
    pub async fn cached_stream(&self, name: &str) -> Result<Option<StreamInfo>, Failure> {
        streams::seen(&self.node.context.log, &self.caller, name).await
    }

    /// Returns a page of keys, or of their changes. A read of changes is a long poll, so it does
    /// not count against the caller's concurrent requests. A read of changes is not retried if this
    /// node lags.
    pub fn keys<'a>(&'a self, range: &'a KeyRange) -> BoxFuture<'a, Result<KeyPage, Failure>> {
        Box::pin(async move {
            let page = || keys::page(&self.node.context, &self.node.turns, &self.caller, range.clone());
            if matches!(range, KeyRange::Changes { .. }) { page().await } else { self.read_here(page).await }
        })
    }

    /// Whether the work queue `cursor` has reached its limit of unfinished records, and so delivers
    /// no new records. The answer comes from this node's local state.
    pub fn is_queue_full<'a>(&'a self, cursor: &'a CursorName) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            let stream = work::stream_of(&self.node.context.log, &self.caller, cursor).await?;
            work::is_full(&self.node.context.log, (stream.info.id, cursor.name.clone())).await
        })
    }

    /// Waits until the work queue `cursor` has records to give out, as far as this node knows.
    /// Returns `false` at the deadline `until`. Does not count against the caller's concurrent
    /// requests.
    pub fn wait_for_work<'a>(
        &'a self,
        cursor: &'a CursorName,
        until: tokio::time::Instant,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            let stream = work::stream_of(&self.node.context.log, &self.caller, cursor).await?;
            work::wait(&self.node.context, &stream, &cursor.name, until).await
        })
    }

    /// Checks that the caller may read the whole log, and returns the log's linearizable end
    /// offset.
    pub fn read_log(&self) -> BoxFuture<'_, Result<LogOffset, Failure>> {
        Box::pin(async move {
            self.caller.check_unrestricted("read the whole log")?;
            self.read_here(|| read_index(&self.node.context.log)).await
        })
    }

    /// Opens a subscription to `source` at `position`, or fails if a read cannot resume there.
    /// Ignores the start in `request`.
    pub fn read<'a>(
        &'a self,
        source: &'a ReadSource,
        position: ReadPosition,
        request: &'a SubscribeRequest,
    ) -> BoxFuture<'a, Result<Opened<ClientFeed>, Failure>> {
        positions::open(&self.node.context, &self.caller, source, position, request)
    }

    /// Runs a linearizable read on this node, within the caller's limit on concurrent requests.
    /// Retries while there is no leader to confirm the read.
    pub(crate) async fn read_here<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let in_turn = || async {
            let _turn = self.node.context.clients.limits.turn(&self.caller).await;
            read().await
        };
        retry_until_leader(self.node.context.log.leader.clone(), LEADER_WAIT, in_turn).await
    }
}
