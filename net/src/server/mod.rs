//! The node's listener for clients.
//!
//! [`Server`] accepts connections and streams, and enforces the limits. A [`Service`], which the
//! daemon implements, executes the requests. The listener first checks each caller's role with
//! [`role_needed`](graven_protocol::role_needed).
//!
//! [`ServerConfig`] contains the limits on handshakes, connections, subscriptions, streams,
//! flow-control windows and unanswered appends. One client can use three quarters of a node-wide
//! limit. QUIC's flow control slows down a client that sends faster than the service accepts, or
//! that reads slowly. `docs/install/deployment.md` adds up the memory that clients can take.

use std::future::Future;
use std::pin::Pin;

pub use answers::{AppendReply, DeferredWake};
pub use append::unstorable;
pub use backup::OpenedBackup;
use bytes::Bytes;
pub use caller::Caller;
pub use caller_limits::{AppendPermit, CallerLimits};
pub use forward::{
    AnswerReceiver, ForwardedAppends, GroupSender, ListenerHandle, ask_leader, ask_node, change_key_at, operation_at,
    request_at,
};
use graven_frame::{Frame, Group};
pub use graven_protocol::append::{Ack, Rejection};
pub use graven_protocol::backup::{BackupHead, BackupRequest};
pub use graven_protocol::feed::{Start, SubscribeRequest};
pub use graven_protocol::keys::{KeyChange, KeyRange, KeyReply, KeyRequest, KeyWrite};
pub use graven_protocol::snapshots::{GetRequest, PutAnswer, PutRequest, SnapshotEntry, SnapshotInfo, SnapshotState};
pub use graven_protocol::{
    Bounds, DamagedRange, ErrorCode, Failure, LeaderView, MemberChange, MemberEntry, MemberList, MemberReport,
    MemberRole, NodeHealth, NodeReport, NodeRole, NodeState, NodeStats, NodeStatus, Outcome, PeerHealth, Request,
    Response, SocketHealth, StorageHealth, SyncHealth, Usage,
};
pub use listener::{Server, ServerConfig, ServerStats, StartError};
pub use origin::{Credential, Origin};
#[doc(hidden)]
pub use permit::without_permit;
pub use tcp_executor::TcpExecutor;
use tokio::sync::watch;

use crate::peer::ForwardedStream;
pub use crate::tls::Role;
pub use crate::transport::{Mtu, ResetKey};

mod answers;
pub(crate) mod append;
mod backup;
mod bulk_only;
mod call;
mod caller;
mod caller_limits;
mod client_limits;
mod connection;
mod context;
mod flow_control;
mod forward;
mod in_process;
mod keys;
mod listener;
mod local;
mod message;
mod origin;
mod permit;
mod snapshots;
mod streams;
mod subscribe;
mod tcp_connection;
mod tcp_executor;
mod tcp_listener;
mod violation;

/// Executes the requests of clients. Called on the listener's tokio runtime, from many tasks
/// concurrently.
pub trait Service: Send + Sync + 'static {
    /// Yields the log entries of one subscription, as returned by [`Service::subscribe`].
    type Feed: Feed;

    /// Accepts a batch of records to append. The listener has checked its lengths, its checksum,
    /// its session and sequence number, and the caller's role.
    ///
    /// Must not block. Answer with [`AppendReply::done`], from any thread: in order within a
    /// session, in any order across sessions. Dropping the reply answers [`Rejection::Unsure`].
    ///
    /// # Errors
    /// [`Busy`] returns both arguments when the service's queue is full. The listener then stops
    /// reading the stream, and offers the same batch again when [`Service::ready`] resolves.
    fn append(&self, group: Group, reply: AppendReply) -> Result<(), Busy>;

    /// Decides whether `caller` may append `group`, before [`Service::append`]. The listener has
    /// checked the caller's role, and [`Caller::check_append`]. The future may wait. The default
    /// implementation refuses callers with a restricted scope, and accepts all records.
    ///
    /// # Errors
    /// The reason why the append must not be stored. If the append is a retry and is already
    /// stored, a [`Rejection::Failed`] is ignored and the client gets the acknowledgement.
    fn admit(&self, caller: &Caller, _group: &Group) -> impl Future<Output = Result<(), Rejection>> + Send {
        std::future::ready(caller.check_unrestricted("use this node").map_err(Rejection::Failed))
    }

    /// Resolves when the service's queue has room again, after [`Service::append`] returned
    /// [`Busy`].
    fn ready(&self) -> impl Future<Output = ()> + Send;

    /// Answers a request that the caller's role allows. The future is dropped if the client cancels
    /// the request.
    fn unary(&self, caller: Caller, request: Request) -> impl Future<Output = Response> + Send;

    /// Opens a subscription. [`Start::End`] begins after every record acknowledged before the call.
    /// A start beyond the end of this node's log fails with `out_of_range`, unless `request.resume`
    /// is set: then the subscription waits for the node to catch up.
    fn subscribe(
        &self,
        caller: Caller,
        request: SubscribeRequest,
    ) -> impl Future<Output = Result<Opened<Self::Feed>, Failure>> + Send;

    /// Accepts the upload of a snapshot, and returns the sink for its bytes. By default uploads are
    /// refused.
    fn put_snapshot(
        &self,
        _caller: Caller,
        _request: PutRequest,
    ) -> impl Future<Output = Result<Box<dyn SnapshotSink>, PutAnswer>> + Send {
        async { Err(PutAnswer::Failed(no_snapshots())) }
    }

    /// Opens a snapshot for a download. By default downloads are refused.
    fn get_snapshot(
        &self,
        _caller: Caller,
        _request: GetRequest,
    ) -> impl Future<Output = Result<OpenedSnapshot, Failure>> + Send {
        async { Err(no_snapshots()) }
    }

    /// Opens a backup of the whole log. The listener has checked the caller's role. By default
    /// backups are refused.
    fn backup(
        &self,
        _caller: Caller,
        _request: BackupRequest,
    ) -> impl Future<Output = Result<OpenedBackup, Failure>> + Send {
        std::future::ready(Err(Failure::refused(
            ErrorCode::Unavailable,
            "this node cannot serve backups now; use another one",
        )))
    }

    /// Puts or deletes a key. The listener has checked the caller's role. The default
    /// implementation refuses all key changes.
    fn change_key(&self, _caller: Caller, _write: KeyWrite) -> impl Future<Output = KeyReply> + Send {
        std::future::ready(KeyReply::Failed(no_keys()))
    }

    /// Passes a call to the program that embeds this node. The listener has checked the caller's
    /// role. By default calls are refused.
    ///
    /// `Ok(Err(view))` means that this node is not the leader, and names the leader if it is known.
    fn call(
        &self,
        _caller: Caller,
        _request: Bytes,
    ) -> impl Future<Output = Result<Result<Bytes, LeaderView>, Failure>> + Send {
        std::future::ready(Err(Failure::refused(ErrorCode::Usage, "the nodes run no program that takes calls")))
    }

    /// Executes an [operation](graven_protocol::operation). The implementation must check the
    /// caller's role itself. By default operations are refused.
    ///
    /// `Ok(Err(view))` means that the operation needs the leader, and this node is not the leader.
    fn operate(
        &self,
        _caller: Caller,
        _envelope: Bytes,
    ) -> impl Future<Output = Result<Result<Bytes, LeaderView>, Failure>> + Send {
        std::future::ready(Err(Failure::refused(
            ErrorCode::Unavailable,
            "this node cannot serve the request now; use another one",
        )))
    }

    /// Returns the next page of a key get, list or watch. For a watch, waits up to a second for
    /// changes. The default implementation refuses all key reads.
    fn keys(&self, _range: KeyRange) -> impl Future<Output = Result<KeyPage, Failure>> + Send {
        std::future::ready(Err(no_keys()))
    }

    /// Like [`Service::keys`], but omits the keys that `caller` may not read. The default
    /// implementation refuses callers with a restricted scope.
    fn keys_of(&self, caller: &Caller, range: KeyRange) -> impl Future<Output = Result<KeyPage, Failure>> + Send {
        async move {
            caller.check_unrestricted("use this node")?;
            self.keys(range).await
        }
    }

    /// Opens a stream to the leader, for a client that cannot reach the leader itself. By default
    /// nothing is forwarded.
    ///
    /// # Errors
    /// No leader is known, this node leads, or its peers cannot be reached.
    fn forward(&self) -> impl Future<Output = Result<ForwardedStream, String>> + Send {
        std::future::ready(Err("this node does not forward streams".to_owned()))
    }

    /// Opens a stream to the cluster member with the given name, to relay the requests of a client
    /// that runs in this node's process.
    ///
    /// # Errors
    /// There is no such member, or it is not connected.
    fn forward_to(&self, _node: &str) -> impl Future<Output = Result<ForwardedStream, String>> + Send {
        std::future::ready(Err("this node does not forward streams".to_owned()))
    }

    /// Returns a channel that holds the current leader. The listener announces every leader change
    /// to all clients.
    fn leader(&self) -> watch::Receiver<LeaderView>;

    /// Whether deleted files still take disk space, because readers hold log entries that refer to
    /// them. If so, the listener ends the subscriptions whose clients have stopped reading.
    fn has_deleted_files_in_use(&self) -> bool {
        false
    }
}

/// The error for a full service queue. It returns the append and its reply handle to the listener,
/// which retries later.
#[derive(Debug)]
pub struct Busy(pub Box<(Group, AppendReply)>);

/// A subscription that the service has accepted: its resolved start offset, and its log entries.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Opened<F> {
    /// Offset of the subscription's first record.
    pub from: u64,
    /// Yields the log entries to send, starting with the entry that contains the record `from`.
    pub feed: F,
}

/// One page of the answer to a get, a list or a watch of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyPage {
    pub items: Vec<KeyChange>,
    /// This page and the earlier ones reflect every change up to this revision.
    pub revision: u64,
    /// The range to request for the next page; `None` if this page is the last.
    pub next: Option<KeyRange>,
}

fn no_keys() -> Failure {
    Failure::refused(ErrorCode::Unavailable, "this node cannot serve keys now; use another one")
}

fn no_snapshots() -> Failure {
    Failure::refused(ErrorCode::Unavailable, "this node cannot serve snapshots now; use another one")
}

/// Receives the bytes of a snapshot. Dropping the sink before [`SnapshotSink::finish`] discards the
/// received bytes.
pub trait SnapshotSink: Send + 'static {
    /// Stores the next bytes of the snapshot, at most 1 MiB. May block on the disk.
    ///
    /// # Errors
    /// The bytes cannot be stored. The sink has discarded the whole snapshot.
    fn put(&mut self, bytes: &[u8]) -> Result<(), Failure>;

    /// Commits the snapshot, and resolves to the answer for the client. The listener calls this
    /// method after it has passed all bytes to the sink and verified their digest.
    fn finish(self: Box<Self>) -> Pin<Box<dyn Future<Output = PutAnswer> + Send>>;
}

/// A snapshot opened for a download. It stays readable until this value is dropped.
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct OpenedSnapshot {
    pub info: SnapshotInfo,
    pub chunks: u64,
    pub body: Box<dyn SnapshotBody>,
}

/// Random access to the data of a stored snapshot, chunk by chunk.
pub trait SnapshotBody: Send + 'static {
    /// Reads and verifies the chunk `number`, which has at most
    /// [`CHUNK_BYTES`](graven_protocol::snapshots::CHUNK_BYTES). May block on the disk.
    ///
    /// # Errors
    /// The chunk cannot be read. With the code `damaged` or `unavailable`, the client tries another
    /// node.
    fn chunk(&mut self, number: u64) -> Result<Bytes, Failure>;
}

/// The source of a subscription's log entries. The listener polls the feed as fast as the client
/// reads.
pub trait Feed: Send + 'static {
    /// Returns the subscription's next item. A batch of log entries has at most about `max_bytes`,
    /// but always at least one entry. At the end of the log, waits for new records.
    ///
    /// Returns [`FeedItem::Progress`] after a second without another item, so that the client knows
    /// its position. The future is dropped only together with the feed.
    fn next(&mut self, max_bytes: usize) -> impl Future<Output = FeedItem> + Send;

    /// Whether the [`FeedItem::Trimmed`] at `from` reports a gap in the middle of the log, caused
    /// by single streams. `false` if the whole log or the subscribed stream was trimmed.
    fn is_gap(&self, _from: u64) -> bool {
        false
    }

    /// In a subscription to a set of streams, returns the name of the stream that the last
    /// [`FeedItem::Trimmed`] refers to. That item's `to` is then an offset in this stream. `None`
    /// if the whole log was trimmed.
    fn trimmed_stream(&self) -> Option<&str> {
        None
    }

    /// The id of the [`Feed::trimmed_stream`]. A client takes two reports with the same name,
    /// offset and id for the same loss.
    fn trimmed_stream_id(&self) -> Option<u64> {
        None
    }
}

/// What a [`Feed`] yields: log entries, or news about the state of the subscription.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum FeedItem {
    /// Log entries in order. Entries without records may be omitted.
    Frames(Vec<Frame>),
    /// The records `from..to` were trimmed.
    Trimmed { from: u64, to: u64 },
    /// A heartbeat: there are no new records, and all records before this offset were returned.
    Progress { next_offset: u64 },
    /// Every record committed so far was returned.
    CaughtUp { next_offset: u64 },
    /// The subscription has reached its requested end offset.
    Done,
    /// The subscription has failed. The listener sends the failure to the client and ends the
    /// stream.
    End(Failure),
}
