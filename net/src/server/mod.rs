//! The node's listener for clients.
//!
//! [`Server`] accepts connections and streams, and enforces the limits. A [`Service`], which the
//! daemon implements, executes the requests. The listener first checks each caller's role with
//! [`role_needed`](crate::protocol::role_needed).
//!
//! [`ServerConfig`] contains all limits: handshakes and their rate, connections, subscriptions,
//! streams, windows, and unanswered appends. One client can use three quarters of them. QUIC's flow
//! control slows down a client that sends faster than the service accepts, or that reads its
//! answers or subscription slowly. `docs/decisions/hostile.md` adds up the memory.

use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;
use graven_frame::{Frame, Group};
use tokio::sync::watch;

use crate::peer::ForwardedStream;
pub use crate::protocol::append::{Ack, Rejection};
pub use crate::protocol::backup::{BackupHead, BackupRequest};
pub use crate::protocol::feed::{Start, SubscribeRequest};
pub use crate::protocol::keys::{KeyChange, KeyRange, KeyReply, KeyWrite};
pub use crate::protocol::snapshot::{GetRequest, PutAnswer, PutRequest, SnapshotEntry, SnapshotInfo, SnapshotState};
#[allow(deprecated, reason = "former names stay")]
pub use crate::protocol::{
    Bounds, DamagedRange, ErrorCode, Failure, LeaderView, MemberChange, MemberEntry, MemberList, MemberReport,
    MemberRole, NodeHealth, NodeReport, NodeRole, NodeState, NodeStats, NodeStatus, Outcome, PeerHealth, PlaceHealth,
    Request, Response, SocketHealth, StorageHealth, SyncHealth, Usage,
};
pub use crate::tls::Role;
pub use answers::{AppendReply, DeferredWake};
pub use backup::OpenedBackup;
pub use caller::Caller;
pub use forward::{
    AnswerReceiver, ForwardedAppends, ForwardedClients, GroupSender, ask_leader, ask_node, change_key_at, operation_at,
    request_at,
};
pub use listener::{Server, ServerConfig, ServerStats, StartError};

mod answers;
pub(crate) mod append;
mod backup;
mod call;
mod caller;
mod client_limits;
mod connection;
mod context;
mod flow_control;
mod forward;
mod keys;
mod listener;
mod local;
mod snapshot;
mod streams;
mod subscribe;
mod tcp_append;

/// Executes the requests of clients. Called on the listener's tokio runtime, from many tasks
/// concurrently.
pub trait Service: Send + Sync + 'static {
    /// The source of a subscription's frames.
    type Feed: Feed;

    /// Accepts an append group. Its lengths and checksum are verified, it has a session and a
    /// sequence number, and the caller's role allows it.
    ///
    /// Must not block. [`AppendReply::done`] answers the group, from any thread: in the order of
    /// the groups within a session, in any order across sessions. Dropping the reply answers
    /// [`Rejection::Unsure`].
    ///
    /// # Errors
    /// [`Busy`] returns both arguments when the service's queue is full. The stream is then not
    /// read any further, and the same group is offered again when [`Service::ready`] resolves.
    fn append(&self, group: Group, reply: AppendReply) -> Result<(), Busy>;

    /// Validates the records of a group for a named stream, before [`Service::append`]. May wait.
    /// The default accepts all.
    ///
    /// # Errors
    /// The reason why the group must not be stored. A [`Rejection::Failed`] is sent only if no
    /// earlier copy of the group is stored.
    fn check(&self, _group: &Group) -> impl Future<Output = Result<(), Rejection>> + Send {
        std::future::ready(Ok(()))
    }

    /// Checks a restricted caller's quota before [`Service::append`]. May wait. The default refuses
    /// the group, because the service may not know about restrictions.
    ///
    /// # Errors
    /// As [`Service::check`].
    fn check_quota(&self, caller: &Caller) -> impl Future<Output = Result<(), Failure>> + Send {
        std::future::ready(caller.check_unrestricted("use this node"))
    }

    /// Resolves when [`Service::append`] may succeed again.
    fn ready(&self) -> impl Future<Output = ()> + Send;

    /// Answers a request that the caller's role allows. The future is dropped if the client cancels
    /// the request.
    fn unary(&self, caller: Caller, request: Request) -> impl Future<Output = Response> + Send;

    /// Opens a subscription. [`Start::End`] begins after every record acknowledged before the call.
    /// With `resume`, a start beyond the end of this node's log waits; else it fails with
    /// `out_of_range`.
    fn subscribe(
        &self,
        caller: Caller,
        request: SubscribeRequest,
    ) -> impl Future<Output = Result<Opened<Self::Feed>, Failure>> + Send;

    /// Accepts the upload of a snapshot. The default refuses it.
    fn put_snapshot(
        &self,
        _caller: Caller,
        _request: PutRequest,
    ) -> impl Future<Output = Result<Box<dyn SnapshotSink>, PutAnswer>> + Send {
        async { Err(PutAnswer::Failed(no_snapshots())) }
    }

    /// Opens a snapshot for a download. The default refuses it.
    fn get_snapshot(
        &self,
        _caller: Caller,
        _request: GetRequest,
    ) -> impl Future<Output = Result<OpenedSnapshot, Failure>> + Send {
        async { Err(no_snapshots()) }
    }

    /// Opens a backup of the whole log. The caller's role allows it. The default refuses it.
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

    /// Changes a key. The caller's role allows it. The default refuses it.
    fn change_key(&self, _caller: Caller, _write: KeyWrite) -> impl Future<Output = KeyReply> + Send {
        std::future::ready(KeyReply::Failed(no_keys()))
    }

    /// Passes a call to the program that embeds this node. The caller's role allows it. The default
    /// refuses it.
    ///
    /// The inner error names the leader, if that is another node.
    fn call(
        &self,
        _caller: Caller,
        _request: Bytes,
    ) -> impl Future<Output = Result<Result<Bytes, LeaderView>, Failure>> + Send {
        std::future::ready(Err(Failure::refused(ErrorCode::Usage, "the nodes run no program that takes calls")))
    }

    /// Executes an [operation](crate::protocol::operation), after checking the caller's role. The
    /// default refuses it.
    ///
    /// The inner error names the leader, if the operation needs it and that is another node.
    fn operate(
        &self,
        _caller: Caller,
        _envelope: Bytes,
    ) -> impl Future<Output = Result<Result<Bytes, LeaderView>, Failure>> + Send {
        std::future::ready(Err(Failure::refused(ErrorCode::Usage, "this node does not know the request")))
    }

    /// Returns a page of the keys, or of their changes. For changes it waits until there are some,
    /// or for a second. The default refuses it.
    fn keys(&self, _range: KeyRange) -> impl Future<Output = Result<KeyPage, Failure>> + Send {
        std::future::ready(Err(no_keys()))
    }

    /// [`Service::keys`] without the keys that `caller` may not read. The default refuses a
    /// restricted caller.
    fn keys_of(&self, caller: &Caller, range: KeyRange) -> impl Future<Output = Result<KeyPage, Failure>> + Send {
        async move {
            caller.check_unrestricted("use this node")?;
            self.keys(range).await
        }
    }

    /// Opens a stream to the leader, for a client that cannot reach the leader itself. The default
    /// refuses it.
    ///
    /// # Errors
    /// No leader is known, this node leads, or its peers cannot be reached.
    fn forward(&self) -> impl Future<Output = Result<ForwardedStream, String>> + Send {
        std::future::ready(Err("this node does not forward streams".to_owned()))
    }

    /// The current leader. Every change is sent to all clients.
    fn leader(&self) -> watch::Receiver<LeaderView>;
}

/// The service's queue is full. Contains the group and its reply, which must be offered again.
#[derive(Debug)]
pub struct Busy(pub Box<(Group, AppendReply)>);

/// An accepted subscription.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Opened<F> {
    /// The first offset that the feed returns.
    pub from: u64,
    /// Its first frame contains `from`.
    pub feed: F,
}

/// A page of the keys, or of their changes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyPage {
    pub items: Vec<KeyChange>,
    /// Every change up to this revision is included in the pages so far.
    pub revision: u64,
    /// The range of the next page; `None` after the last one.
    pub next: Option<KeyRange>,
}

fn no_keys() -> Failure {
    Failure::refused(ErrorCode::Usage, "this node does not support keys")
}

fn no_snapshots() -> Failure {
    Failure::refused(ErrorCode::Usage, "this node does not support named snapshots")
}

/// Receives the bytes of a snapshot. Dropping it before [`SnapshotSink::finish`] discards them.
pub trait SnapshotSink: Send + 'static {
    /// Stores the next bytes, at most a chunk. May block on the disk.
    ///
    /// # Errors
    /// The bytes cannot be stored. The sink has discarded the whole snapshot.
    fn put(&mut self, bytes: &[u8]) -> Result<(), Failure>;

    /// Commits the snapshot, after all bytes were stored and match their digest. Resolves when that
    /// is done or has failed.
    fn finish(self: Box<Self>) -> Pin<Box<dyn Future<Output = PutAnswer> + Send>>;
}

/// An open snapshot, which stays readable until this is dropped.
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct OpenedSnapshot {
    pub info: SnapshotInfo,
    pub chunks: u64,
    pub body: Box<dyn SnapshotBody>,
}

/// The bytes of a snapshot.
pub trait SnapshotBody: Send + 'static {
    /// Reads and verifies the chunk `number`, which has at most
    /// [`CHUNK_BYTES`](crate::protocol::snapshot::CHUNK_BYTES). May block on the disk.
    ///
    /// # Errors
    /// The chunk cannot be read: `damaged` or `unavailable` if another node may have it.
    fn chunk(&mut self, number: u64) -> Result<Bytes, Failure>;
}

/// The source of a subscription's frames, polled whenever the client has room.
pub trait Feed: Send + 'static {
    /// The next item, of about `max_bytes` at most, but with at least one frame. At the end of the
    /// log it waits for new records.
    ///
    /// Returns [`FeedItem::Progress`] after a second without another item, so that the client knows
    /// its position. The future is dropped only together with the feed.
    fn next(&mut self, max_bytes: usize) -> impl Future<Output = FeedItem> + Send;
}

/// An item of a [`Feed`].
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum FeedItem {
    /// Frames in log order. Control frames may be omitted.
    Frames(Vec<Frame>),
    /// The records `from..to` were trimmed.
    Trimmed { from: u64, to: u64 },
    /// A heartbeat: there are no new records, and all before this offset were returned.
    Progress { next_offset: u64 },
    /// Every record committed so far was returned.
    CaughtUp { next_offset: u64 },
    /// The feed has reached `until`.
    Done,
    /// The feed has failed.
    End(Failure),
}

/// The former name of [`DeferredWake`].
#[deprecated(note = "renamed to `DeferredWake`")]
pub type Unheard = DeferredWake;
