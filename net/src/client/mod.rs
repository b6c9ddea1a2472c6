//! The client library.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use graven_net::client::{Client, ClientConfig};
//!
//! let client = Client::connect(ClientConfig::load("graven-dev/client.toml")?).await?;
//! client.append(["hello", "world"]).await?;
//!
//! let mut log = client.consumer().cursor("printer").await?;
//! while let Some(record) = log.next().await? {
//!     println!("{} {:?}", record.offset, record.payload);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! - [`Client::append`] and [`Appender`] store each record exactly once, also through leader
//!   changes.
//! - [`Consumer`] delivers records in order, keeps its position, and waits out outages. It is built
//!   on [`Subscription`], which leaves the position and long outages to the program.
//! - Every error has an [`ErrorCode`] and an [`Outcome`]: *refused* when the operation did not and
//!   will not happen, otherwise *unknown*.

use std::sync::Arc;
use std::time::Duration;

pub use graven_frame::RecordError;
pub use graven_protocol::append::Ack;
pub use graven_protocol::feed::Start;
pub use graven_protocol::keys::KeyChange;
pub use graven_protocol::locks::{LockHolder, LockKind};
pub use graven_protocol::receipts::Receipt;
pub use graven_protocol::scheduled::{Due, Scheduled};
pub use graven_protocol::stream_retention::{Keep, StreamChanges, StreamDetails, StreamRetention};
pub use graven_protocol::stream_sets::StreamSet;
pub use graven_protocol::streams::{StreamAttributes, StreamInfo, StreamSource, StreamStart};
pub use graven_protocol::topic_work::{PartitionCursor, TopicCursorInfo};
pub use graven_protocol::transactions::{Appended, Committed};
pub use graven_protocol::work::{CursorInfo, Unfinished, WorkRecord};
pub use graven_protocol::{
    Bounds, ClusterStatus, DamagedRange, Detail, ErrorCode, Failure, FollowerLag, LatencyHistogram, MemberChange,
    MemberEntry, MemberList, MemberReport, MemberRole, NewMember, NodeHealth, NodeReport, NodeRole, NodeState,
    NodeStats, NodeStatus, NodeValue, NodeValues, Outcome, PeerHealth, SnapshotEntry, SnapshotInfo, SnapshotState,
    SocketHealth, Stage, StageTimes, StorageHealth, SyncHealth, TokenInfo, Usage,
};
use graven_protocol::{Request, Response};
use tokio::task::AbortHandle;
use tokio::time::Instant;

pub use self::append::AppendOptions;
pub use self::append::appender::{Appender, Sent};
pub use self::append::batch::{Batch, IntoBatch};
use self::append::conditional::Conditionals;
use self::append::shared::Appends;
pub use self::append::topic_writer::TopicWriter;
pub use self::backup::{BackupHead, BackupStream};
use self::calls::queue::Queue;
pub use self::config::{ClientConfig, ConfigError};
use self::connection::link::TransportChoice;
use self::connection::pool::ConnectionPool;
pub use self::consumer::{Consumer, ConsumerBuilder, ConsumerState, Delivery, Position};
#[doc(hidden)]
pub use self::consumer::{CursorMarks, ItemCursor};
pub use self::cursors::Cursor;
pub use self::cursors::stream::StreamCursor;
pub use self::cursors::topic::TopicCursor;
pub use self::error::{AppendError, ConnectError, ConsumeError, RequestError, StreamError, SubscribeError};
pub use self::keys::*;
use self::locks::lease::LeaseJobs;
pub use self::locks::lease::since_boot;
pub use self::locks::{Held, Leader, Leaders, Session};
pub use self::record::{AsRecord, IntoRecord, NewRecord};
pub use self::snapshots::{SnapshotItem, SnapshotReader};
#[doc(hidden)]
pub use self::status::DialRefusal;
pub use self::streams::NamedStream;
pub use self::subscription::entry_records::{BorrowedRecord, Record, Records, RecordsIter};
pub use self::subscription::options::SubscribeOptions;
use self::subscription::source::Source;
pub use self::subscription::{Item, Subscription};
use self::transactions::TRANSACTIONS_MAX;
pub use self::transactions::Transaction;
pub use self::work::{Task, Work, WorkOptions};
use crate::in_process::InProcess;
use crate::task;
pub use crate::tls::Scope;
pub use crate::transport::Mtu;

mod append;
mod backup;
mod calls;
mod closing;
mod config;
mod connection;
mod consumer;
mod cursors;
mod error;
mod keys;
mod locks;
mod record;
mod requests;
mod resume;
mod session_pool;
mod snapshots;
mod status;
mod streams;
mod subscription;
mod tokens;
mod transactions;
mod work;

/// A connection to a cluster. Clones share the connection, which is closed when the last clone is
/// dropped. Appends that were sent, and the release of dropped locks, get up to one timeout to
/// finish before that, provided that the runtime keeps running.
///
/// One client can serve all tasks of a program. A call that waits, fails, is cancelled or is no
/// longer polled neither blocks another call nor changes its answer. The client's own tasks run on
/// the tokio runtime on which it was made, and every call fails once that runtime has ended.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

/// Whether a read must be up to date, or may come from a node that lags behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The result includes every append acknowledged before the request, on any node. Needs a
    /// majority.
    Linearizable,
    /// The result is the current state of one node, which may lag behind.
    Local,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pool: Arc<ConnectionPool>,
    appends: Arc<Appends>,
    max_record_bytes: usize,
    conditional: Conditionals,
    transactions: Arc<Queue>,
    leases: LeaseJobs,
    tasks: Vec<AbortHandle>,
}

impl Inner {
    fn max_record_bytes(&self) -> usize {
        self.max_record_bytes.min(self.pool.record_limit())
    }
}

impl Client {
    /// Connects to the cluster. Returns as soon as one node answers.
    ///
    /// A client whose role allows appends begins on TCP, which is all that appends need. It dials
    /// QUIC when it first does something else, or if TCP fails.
    ///
    /// # Errors
    /// `unauthenticated` when one side refuses the other's certificate; `config` when the
    /// certificate files cannot be used, or when the nodes or this client must be upgraded;
    /// `unavailable` when no node answers within the timeout.
    pub async fn connect(config: ClientConfig) -> Result<Client, ConnectError> {
        Client::lazy(config)?.connected().await
    }

    /// Like [`Client::connect`], but connects over QUIC at once. Use it in a program that is not
    /// about to append, because the client prefers TCP only for appends. Public only for the
    /// `graven` command.
    #[doc(hidden)]
    pub async fn connect_over_quic(config: ClientConfig) -> Result<Client, ConnectError> {
        let pool = ConnectionPool::new(&config, None)?;
        pool.expect(TransportChoice::Quic);
        Client::start(&config, pool).connected().await
    }

    /// Connects through the node that runs in this process. `config` must name that node's
    /// certificate.
    #[doc(hidden)]
    pub async fn connect_in_process(config: ClientConfig, local: InProcess) -> Result<Client, ConnectError> {
        Client::start(&config, ConnectionPool::new(&config, Some(local))?).connected().await
    }

    async fn connected(self) -> Result<Client, ConnectError> {
        let pool = &self.inner.pool;
        let deadline = Instant::now() + pool.timeout;
        loop {
            let attempt = tokio::time::timeout_at(deadline, pool.any_link_for(TransportChoice::Any, |_| false)).await;
            if let Ok(Ok(_)) = attempt {
                return Ok(self);
            }
            pool.before_retry(deadline, || pool.no_node("was reached", None)).await?;
        }
    }

    /// Creates a client that connects in the background. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// `config` or `unauthenticated` when the certificate files cannot be used.
    pub fn lazy(config: ClientConfig) -> Result<Client, ConnectError> {
        Ok(Client::start(&config, ConnectionPool::new(&config, None)?))
    }

    fn start(config: &ClientConfig, pool: Arc<ConnectionPool>) -> Client {
        let appends = Appends::new(pool.clone(), config.window_bytes);
        let (leases, jobs) = LeaseJobs::new();

        let tasks = vec![
            task::spawn(locks::lease::renew_leases(pool.clone(), jobs)).abort_handle(),
            task::spawn(pool.clone().maintain()).abort_handle(),
            task::spawn(append::stream::run(appends.clone())).abort_handle(),
        ];

        let inner = Inner {
            pool,
            appends,
            max_record_bytes: config.max_record_bytes.min(graven_frame::MAX_RECORD_BYTES),
            conditional: Conditionals::default(),
            transactions: Queue::new(TRANSACTIONS_MAX),
            leases,
            tasks,
        };
        Client { inner: Arc::new(inner) }
    }

    /// Maximum size of a record in bytes: the cluster's limit, or
    /// [`ClientConfig::max_record_bytes`] if that is less. Before the first connection, the
    /// cluster's limit is assumed to be the default of 1 MiB.
    #[must_use]
    pub fn max_record_bytes(&self) -> usize {
        self.inner.max_record_bytes()
    }

    /// Subscribes to the log from `start` on, without an end. The subscription continues at another
    /// node if its node fails.
    ///
    /// # Errors
    /// See [`Client::subscribe_with`].
    pub async fn subscribe(&self, start: Start) -> Result<Subscription, SubscribeError> {
        self.subscribe_with(SubscribeOptions::new(start)).await
    }

    /// Subscribes to the log with options, such as an end offset or a fixed node. Returns when a
    /// node has accepted the subscription.
    ///
    /// # Errors
    /// `out_of_range` for a start beyond the end of the log; `trimmed` for one before its first
    /// record; `usage` for an unknown node; `unavailable` when no node, or not the selected one, is
    /// reached within the timeout; `forbidden`.
    pub async fn subscribe_with(&self, options: SubscribeOptions) -> Result<Subscription, SubscribeError> {
        Ok(self.open_subscription(Source::Log, options, None).await?)
    }

    /// The offset of the oldest record and the offset after the newest committed one, from `node`
    /// or from any node.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when no node answers, or when a linearizable read finds no
    /// leader; `usage` for an unknown node.
    pub async fn bounds(&self, how: Consistency, node: Option<&str>) -> Result<Bounds, RequestError> {
        let request = Request::Bounds { linearizable: how == Consistency::Linearizable };
        match self.inner.ask(node, &request).await? {
            Response::Bounds(bounds) => Ok(bounds),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Transfers the leadership to `node`. Returns when that node leads.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`; or the leader's reason to
    /// refuse.
    pub async fn transfer(&self, node: &str) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader(&Request::Transfer { node: node.to_owned() }).await? {
            Response::Transferred => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Deletes all records before the offset `before`, on all nodes. This cannot be undone. Needs
    /// the role admin.
    ///
    /// Returns the log's new first offset once the trim is committed. That is `before`, or a higher
    /// offset if an earlier trim went further. The nodes free the disk space soon after, in whole
    /// segments.
    ///
    /// # Errors
    /// `out_of_range` for an offset beyond the end of the log, with the detail `next_offset`.
    /// `conflict` if a named snapshot still needs the records, with the detail `snapshot_offset`.
    /// `conflict` if streams keep some of them by their own retention, with the detail
    /// `kept_offset`: see [`Client::trim_forced`]. In these cases nothing was deleted.
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn trim(&self, before: u64) -> Result<u64, RequestError> {
        match self.inner.pool.ask_leader(&Request::Trim { before }).await? {
            Response::Trimmed { first_offset } => Ok(first_offset),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Like [`Client::trim`], but also deletes the records that streams keep by their own
    /// retention.
    ///
    /// # Errors
    /// As [`Client::trim`], except for the retention of streams.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn trim_forced(&self, before: u64) -> Result<u64, RequestError> {
        self.run(&graven_protocol::stream_retention::ForceTrim { before }).await
    }

    /// Asks the leader for the members of the cluster.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader.
    pub async fn members(&self) -> Result<MemberList, RequestError> {
        match self.inner.pool.ask_leader(&Request::Members).await? {
            Response::Members(list) => Ok(list),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Changes the members of the cluster. Returns when the final configuration is committed. Safe
    /// to repeat: a change that is already complete succeeds. Needs the role admin.
    ///
    /// # Errors
    /// `usage` for an unknown name; `conflict` for a change that is not allowed, for a learner that
    /// has not caught up (with the detail `behind_entries`), and for a change that would leave no
    /// majority of live voters; `unavailable` or `timeout` when there is no leader, or another
    /// change does not end; `forbidden`.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn change_members(&self, change: &MemberChange) -> Result<(), RequestError> {
        let request = match change.clone() {
            MemberChange::Move { name, peer_address, client_address } => {
                Request::MoveMember { name, peer_address, client_address }
            }
            change => Request::ChangeMembers(change),
        };
        let response = tokio::select! {
            response = self.inner.pool.ask_leader(&request) => response?,
            () = self.own_removal(change) => Response::MembersChanged,
        };
        match response {
            Response::MembersChanged => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Resolves when `change` has removed the node that serves this client in its own process.
    /// Never resolves for other clients or other changes.
    async fn own_removal(&self, change: &MemberChange) {
        const POLL: Duration = Duration::from_millis(20);

        if let connection::dial::Route::InProcess(local) = &self.inner.pool.route
            && let MemberChange::Remove { name } | MemberChange::Replace { old: name, .. } = change
            && **name == *local.node
            // An earlier removal says nothing about the new member of a replacement.
            && (matches!(change, MemberChange::Remove { .. }) || !(local.is_removed)())
        {
            while !(local.is_removed)() {
                tokio::time::sleep(POLL).await;
            }
        } else {
            std::future::pending().await
        }
    }

    /// Raises the cluster's feature level to the highest one that all members support, and returns
    /// the committed level. Afterwards nodes of older versions cannot start in this cluster.
    /// Without this call, the leader raises the level an hour after the last node was upgraded.
    /// Safe to repeat. Needs the role admin.
    ///
    /// # Errors
    /// `conflict` when a member is not known to support that level; `unavailable` or `timeout` when
    /// there is no leader; `forbidden`.
    pub async fn finish_upgrade(&self) -> Result<u32, RequestError> {
        match self.inner.pool.ask_leader(&Request::FinishUpgrade).await? {
            Response::UpgradeFinished { feature_level } => Ok(feature_level),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The highest fencing token ([`AppendOptions::fence`]) that any append has used; `None` if no
    /// append had one. Appends with a lower token fail with `fenced`.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader.
    pub async fn fence(&self) -> Result<Option<u64>, RequestError> {
        match self.inner.pool.ask_leader(&Request::Fence).await? {
            Response::Fence { fence } => Ok(Some(fence).filter(|fence| *fence > 0)),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Sets the lowest fencing token that appends may use. An append can only raise this minimum,
    /// whereas this call can also lower it. 0 accepts all tokens. Returns when the change is
    /// committed. Needs the role admin.
    ///
    /// After lowering the fence, writers that were fenced off can append again: stop them first.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`. With the outcome *unknown*
    /// the fence may be set. The request is not retried, because appends may have used a higher
    /// fence since.
    pub async fn set_fence(&self, fence: u64) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader_once(&Request::SetFence { fence }).await? {
            Response::Fence { .. } => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The names of all known nodes: the configured ones, and those discovered from other nodes.
    #[must_use]
    pub fn nodes(&self) -> Vec<String> {
        self.inner.pool.names()
    }

    /// The name of the leader that the nodes last announced. Sends no request, so the name may be
    /// outdated.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        self.inner.pool.view().borrow().leader.clone()
    }

    /// Closes all connections, and waits until the nodes have noticed. Operations in flight are
    /// abandoned.
    pub async fn close(&self) {
        self.inner.pool.close();
        self.inner.pool.closed().await;
    }
}

fn unexpected(response: &Response) -> Failure {
    Failure::unexpected(response)
}
