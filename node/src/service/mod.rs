//! The request layer: every protocol decodes a request, calls this module, and encodes the result.
//!
//! | caller | entry | routing |
//! |---|---|---|
//! | native clients, over QUIC or TCP | [`NodeService`], from the listener | a redirect |
//! | HTTP, Kafka | [`Admitted`] | [`leader`] |
//!
//! Both entry points apply the same role check and the same per-caller limits. The node owns
//! those limits, and shares them with its listener. Appends go to the protocol thread through a
//! bounded channel, limited by a budget in bytes. Subscriptions read records through their feed,
//! never on the protocol thread.
//!
//! A new request is an operation: see [`operations`].

pub(crate) mod access;
mod append;
pub(crate) mod cluster;
mod cursors;
pub(crate) mod keys;
pub(crate) mod large_work;
mod leader;
pub(crate) mod locks;
mod operations;
pub(crate) mod read;
mod receipts;
mod requests;
pub(crate) mod scheduled;
pub(crate) mod staged;
pub(crate) mod status;
pub(crate) mod storage;
pub(crate) mod streams;
mod topics;
pub(crate) mod transactions;
pub(crate) mod work;

use std::sync::Arc;
use std::time::Duration;

pub use access::admitted::Admitted;
#[cfg(test)]
pub(crate) use append::embedded::Confirmation;
pub(crate) use append::embedded::{LeaderLink, OwnAppends};
pub(crate) use append::forward::AppendForwarder;
pub(crate) use append::rounds::AppendRounds;
use bytes::Bytes;
pub(crate) use cluster::members::{change_members, list_shortfalls};
use graven_frame::Group;
use graven_net::peer::ForwardedStream;
use graven_net::server::{
    AppendReply, BackupRequest, Busy, Caller, ErrorCode, Failure, GetRequest, KeyPage, KeyRange, KeyReply, KeyWrite,
    LeaderView, Opened, OpenedBackup, OpenedSnapshot, PutAnswer, PutRequest, Rejection, Request, Response, Server,
    ServerConfig, Service, SnapshotSink, SubscribeRequest,
};
use graven_raft::{NodeId, Role};
pub use leader::{LEADER_WAIT, RetryPolicy};
pub use status::process_usage;
pub(crate) use status::stalled_ms;
use tokio::sync::{Semaphore, mpsc, watch};
pub use topics::Partition;

use self::read::client_feed::ClientFeed;
use self::read::wait::{QUIC_TURN, Turns, Wait};
use self::storage::snapshots::Uploads;
use self::streams::types::StreamTypes;
use crate::context::{NodeContext, listener_config};
use crate::errors::StartError;
use crate::requests::input::{Input, PendingAppend, ReplyTo};
use crate::transfer::bulk::NodeBulk;

/// How long a call waits for the program's handler, which is set only after the port has opened.
const HANDLER_WAIT: Duration = Duration::from_secs(2);

/// Handles the requests of native (non-HTTP) clients on this node.
#[derive(Debug)]
pub(crate) struct NodeService {
    context: Arc<NodeContext>,
    uploads: Arc<Uploads>,
    /// Semaphore that limits the number of concurrent backups.
    backups: Arc<Semaphore>,
    turns: Arc<Turns>,
    stream_types: StreamTypes,
}

/// Starts the listener for clients and for nodes that fetch data from this one.
pub(crate) async fn start_server(context: &Arc<NodeContext>) -> Result<Server, StartError> {
    let config = ServerConfig { reset_key: context.local.reset_key, ..listener_config(&context.local.config) };
    let bulk = Arc::new(NodeBulk::new(context));
    let service = NodeService {
        context: Arc::clone(context),
        uploads: Arc::default(),
        backups: Arc::new(Semaphore::new(storage::backup::BACKUPS_MAX)),
        turns: Turns::new(QUIC_TURN, context.local.config.limits.port_threads),
        stream_types: StreamTypes::default(),
    };
    let limits = context.clients.limits.clone();
    let server = Server::start_with_limits(config, context.local.tls.clone(), service, Some(bulk), limits).await?;
    server.serve_forwarded(&context.clients.listener);
    read::lag::start(&context.log);

    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let is_small = processors <= ONE_THREAD_PROCESSORS_MAX && context.local.config.limits.port_threads == 1;
    if let Some(executor) = context.clients.tcp_executor.get().filter(|_| is_small) {
        server.serve_tcp_appends_on(executor.clone());
    }
    Ok(server)
}

/// On a machine with at most this many processors, the protocol thread also serves the TCP append
/// streams.
const ONE_THREAD_PROCESSORS_MAX: usize = 2;

impl Service for NodeService {
    type Feed = ClientFeed;

    fn append(&self, group: Group, reply: AppendReply) -> Result<(), Busy> {
        let Some(charge) = self.context.clients.budget.try_charge(group.body().len()) else {
            return Err(Busy(Box::new((group, reply))));
        };
        let pending = PendingAppend::of_client(reply, charge);
        match self.context.log.inputs.try_send(Input::Append(group, pending)) {
            Err(mpsc::error::TrySendError::Full(Input::Append(
                group,
                PendingAppend { reply_to: ReplyTo::Client(reply), .. },
            ))) => Err(Busy(Box::new((group, reply)))),
            // Either the append was queued, or the protocol thread has ended. If the thread has
            // ended, `reply` is dropped, which reports an unknown outcome to the client.
            _ => Ok(()),
        }
    }

    async fn admit(&self, caller: &Caller, group: &Group) -> Result<(), Rejection> {
        match access::rights::admit_append(&self.context, caller, group).await {
            Ok(()) => self.stream_types.check(&self.context, group).await,
            Err(failure) if failure.code == ErrorCode::Unavailable => Err(Rejection::Again),
            Err(failure) => Err(Rejection::Failed(failure)),
        }
    }

    async fn ready(&self) {
        self.context.clients.budget.room().await;
        // Waits for room in the protocol thread's queue. If the queue is closed, the next append
        // reports the error.
        let _ = self.context.log.inputs.reserve().await;
    }

    async fn unary(&self, caller: Caller, request: Request) -> Response {
        let answered = requests::answer(&self.context, &caller, request).await;
        answered.unwrap_or_else(|refused| {
            refused.redirect(&self.context.log).map_or_else(Response::Failed, Response::NotLeader)
        })
    }

    async fn operate(&self, caller: Caller, envelope: Bytes) -> Result<Result<Bytes, LeaderView>, Failure> {
        match operations::dispatch(&self.context, &caller, &envelope).await {
            Ok(reply) => Ok(Ok(reply)),
            Err(refused) => refused.redirect(&self.context.log).map(Err),
        }
    }

    async fn subscribe(&self, caller: Caller, request: SubscribeRequest) -> Result<Opened<Self::Feed>, Failure> {
        let (source, position) = read::positions::of_start(&request.start)?;
        let Opened { from, feed } = read::positions::open(&self.context, &caller, &source, position, &request).await?;
        Ok(Opened { from, feed: feed.with_wait(Wait::of_client(&self.context.log, &self.turns, request.resume)) })
    }

    fn has_deleted_files_in_use(&self) -> bool {
        self.context.storage.reader.stats().held_bytes > 0
    }

    async fn put_snapshot(&self, caller: Caller, request: PutRequest) -> Result<Box<dyn SnapshotSink>, PutAnswer> {
        caller.check_unrestricted("store snapshots").map_err(PutAnswer::Failed)?;
        let put = storage::snapshots::put(&self.context, &caller, &self.uploads, request).await;
        put.map_err(|refused| refused.redirect(&self.context.log).map_or_else(PutAnswer::Failed, PutAnswer::NotLeader))
    }

    async fn get_snapshot(&self, caller: Caller, request: GetRequest) -> Result<OpenedSnapshot, Failure> {
        caller.check_unrestricted("read snapshots")?;
        storage::snapshots::get(&self.context, &request).await
    }

    async fn backup(&self, caller: Caller, request: BackupRequest) -> Result<OpenedBackup, Failure> {
        caller.check_unrestricted("make a backup")?;
        storage::backup::open(&self.context, &self.backups, caller, request).await
    }

    async fn change_key(&self, caller: Caller, write: KeyWrite) -> KeyReply {
        match keys::change(&self.context.log, &caller, write).await {
            Ok(revision) => KeyReply::Changed { revision },
            Err(refused) => refused.redirect(&self.context.log).map_or_else(KeyReply::Failed, KeyReply::NotLeader),
        }
    }

    async fn call(&self, caller: Caller, request: Bytes) -> Result<Result<Bytes, LeaderView>, Failure> {
        caller.check_unrestricted("call the program in the nodes")?;
        let patience = if self.context.local.is_embedded { HANDLER_WAIT } else { Duration::ZERO };
        let Ok(answer) = tokio::time::timeout(patience, self.context.clients.calls.wait()).await else {
            let message = "the nodes run no program that answers calls; see `Node::on_call`";
            return Err(Failure::refused(ErrorCode::Usage, message));
        };
        if self.context.log.view.borrow().role != Role::Leader {
            return Ok(Err(self.context.log.leader.borrow().clone()));
        }
        answer(caller, request).await.map(Ok)
    }

    async fn keys_of(&self, caller: &Caller, range: KeyRange) -> Result<KeyPage, Failure> {
        keys::page(&self.context, &self.turns, caller, range).await
    }

    async fn forward(&self) -> Result<ForwardedStream, String> {
        let leader = self.context.log.view.borrow().leader.ok_or("no leader is known")?;
        let streams = self.context.log.peer_streams.get().ok_or("the peers' endpoint does not run yet")?;
        streams.open(leader).await
    }

    async fn forward_to(&self, node: &str) -> Result<ForwardedStream, String> {
        let id = self.context.log.members.borrow().by_name(node).map(|member| NodeId(member.id));
        let streams = self.context.log.peer_streams.get().ok_or("the peers' endpoint does not run yet")?;
        streams.open(id.ok_or("it is not a member")?).await
    }

    fn leader(&self) -> watch::Receiver<LeaderView> {
        self.context.log.leader.clone()
    }
}
