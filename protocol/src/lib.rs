//! The client protocol: messages between clients and nodes, shared by the client library and the
//! server. This crate does no I/O.
//!
//! `net/PROTOCOL.md` specifies the bytes. Control messages are encoded by [`wire`];
//! [`append`] and [`feed`], which carry records, have a hand-written encoding. [`role_needed`]
//! defines the role that each request needs.

use serde::{Deserialize, Serialize};

use self::locks::{LockClaim, LockHolder, LockKind, LockName};
use self::streams::{Producer, StreamAttributes, StreamInfo, StreamSource};
use crate::access::Role;

pub mod access;
pub mod append;
pub mod archive;
pub mod audit;
pub mod backup;
pub mod bucket;
pub mod call;
mod failure;
pub mod feed;
pub mod first_append;
pub mod group_header;
mod health;
#[doc(hidden)]
pub mod incarnation;
pub mod inventory;
pub mod keys;
pub mod levels;
pub mod locks;
mod members;
pub mod operation;
pub mod partitioner;
pub mod positions;
pub mod reason;
pub mod receipts;
pub mod record_fields;
pub mod record_meta;
pub mod record_time;
pub mod scheduled;
pub mod snapshots;
pub mod space;
mod stages;
mod status;
pub mod stream_retention;
pub mod stream_sets;
pub mod streams;
pub mod tables;
pub mod tokens;
pub mod topic_info;
pub mod topic_work;
pub mod topics;
pub mod transactions;
mod values;
pub mod wire;
pub mod work;
pub mod zones;

pub use failure::{Detail, ErrorCode, Failure, Outcome};
pub use health::{NodeHealth, PeerHealth, SocketHealth, StorageHealth, SyncHealth, Usage};
pub use levels::FEATURE_LEVEL;
pub use members::{MemberChange, MemberEntry, MemberList, MemberRole, NewMember};
pub use snapshots::{SnapshotEntry, SnapshotInfo, SnapshotState};
pub use stages::{BUCKETS, LatencyHistogram, Stage, StageTimes, bucket_of};
pub use status::{
    Bounds, ClusterStatus, DamagedRange, FollowerLag, MemberReport, NodeReport, NodeRole, NodeState, NodeStats,
    NodeStatus,
};
pub use values::{NodeValue, NodeValues, VALUES_MAX};

#[allow(deprecated, reason = "former names stay")]
pub use self::{health::PlaceHealth, stages::Spread, status::Behind};

/// ALPN name of the client protocol in the TLS handshake.
pub const ALPN: &[u8] = b"graven-client/1";
/// The newest supported protocol version. Version 2 adds metadata above 64 KiB, version 3 backups
/// of transaction entries, and version 4 backups of Kafka transaction entries.
pub const VERSION: u16 = 4;
/// The oldest supported protocol version.
pub const OLDEST_VERSION: u16 = 1;
/// Maximum size of a control message. Most have a few hundred bytes; a report on a cluster of seven
/// has less than 4 KiB.
pub const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Maximum size of a client's hello, request or subscribe message. A node reserves this much memory
/// for each stream on which a request may still arrive. The largest real request, adding a member,
/// has a few hundred bytes.
pub const MAX_REQUEST_BYTES: usize = 4 << 10;

/// A session id has two parts, and this is the bit position at which the upper part starts. The
/// upper part is a tag that identifies a client with a restricted scope, and is 0 for other
/// clients. The lower part is random, or below feature level 14 the index of the log entry that
/// opened the session.
pub const SESSION_TAG_SHIFT: u32 = 44;

/// Close code: a regular close, without an error.
pub const CLOSE_DONE: u32 = 0;
/// Close code: the node is shutting down. The client connects to another one.
pub const CLOSE_SHUTDOWN: u32 = 1;
/// Close code: the node has reached its connection limit, or the client's earlier connections
/// violated the protocol too often.
pub const CLOSE_BUSY: u32 = 2;
/// Close code: the client has violated the protocol. The close reason says how.
pub const CLOSE_PROTOCOL: u32 = 3;
/// Close code: the certificate is valid, but does not belong to a client of this cluster.
pub const CLOSE_UNAUTHENTICATED: u32 = 4;

/// The purpose of a QUIC stream, sent as the stream's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum StreamKind {
    /// The first bidirectional stream of a connection: a [`Hello`], answered by a [`HelloReply`].
    Hello = 1,
    /// One [`Request`], answered by one [`Response`].
    Unary = 2,
    /// Batches of records to append, each answered by an [`append::Answer`].
    Append = 3,
    /// A [`feed::SubscribeRequest`], answered by log entries and heartbeats.
    Subscribe = 4,
    /// Leader announcements: a unidirectional stream on which the node sends a [`LeaderView`]
    /// whenever the leader changes.
    Leader = 5,
    /// A [`snapshots::PutRequest`] and a body, answered by [`snapshots::PutAnswer`]s.
    PutSnapshot = 6,
    /// A [`snapshots::GetRequest`], answered by a [`snapshots::GetAnswer`] and the body.
    GetSnapshot = 7,
    /// A [`backup::BackupRequest`], answered by a copy of the whole log.
    Backup = 8,
    /// Asks a follower to relay the stream to the leader. The next byte is the kind of the relayed
    /// stream.
    Forward = 9,
    /// Appends that a node forwards to the leader for its HTTP clients. They need no session. The
    /// `sequence` field of each answer is the position of the answered append on this QUIC stream,
    /// from 1.
    NumberedAppend = 10,
    /// A [`keys::KeyRequest`], answered by [`keys::KeyReply`]s.
    Keys = 11,
    /// A call to the program that embeds the node: see [`call`].
    Call = 12,
    /// Carries one operation. Every request added since feature level 7 is an operation: see
    /// [`operation`].
    Operation = 13,
}

impl StreamKind {
    /// Decodes a stream's first byte; `None` if this version does not know the kind.
    #[must_use]
    pub fn from_u8(number: u8) -> Option<StreamKind> {
        StreamKind::ALL.into_iter().find(|kind| *kind as u8 == number)
    }

    /// Every kind, in the order of their numbers.
    pub const ALL: [StreamKind; 13] = [
        StreamKind::Hello,
        StreamKind::Unary,
        StreamKind::Append,
        StreamKind::Subscribe,
        StreamKind::Leader,
        StreamKind::PutSnapshot,
        StreamKind::GetSnapshot,
        StreamKind::Backup,
        StreamKind::Forward,
        StreamKind::NumberedAppend,
        StreamKind::Keys,
        StreamKind::Call,
        StreamKind::Operation,
    ];
}

/// The first message of a client on a connection. It negotiates the protocol version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Hello {
    pub oldest: u16,
    pub newest: u16,
    pub feature_level: u32,
    /// Version of the client library, for the node's log.
    pub software: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum HelloReply {
    Welcome(Welcome),
    /// The connection is refused, for example because there is no common protocol version.
    Refused(Failure),
}

/// A node's answer to an accepted [`Hello`]: its identity, the protocol version, and its limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Welcome {
    /// The protocol version chosen for this connection.
    pub version: u16,
    pub feature_level: u32,
    pub cluster: u128,
    pub node: u64,
    pub name: String,
    pub software: String,
    /// The node's limit for the payload of one record. Appends with a larger record are refused.
    pub max_record_bytes: u32,
}

/// The cluster's leader, as one node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LeaderView {
    pub term: u64,
    /// The leader's node name; `None` if the leader of this term is unknown.
    pub leader: Option<String>,
    /// `HOST:PORT` at which clients reach the leader.
    pub address: Option<String>,
}

impl LeaderView {
    /// The `LeaderView` of a node that is in `term` but knows no leader.
    #[must_use]
    pub fn unknown(term: u64) -> LeaderView {
        LeaderView { term, leader: None, address: None }
    }

    /// The former name of [`LeaderView::unknown`].
    #[deprecated(note = "renamed to `unknown`")]
    #[must_use]
    pub fn nobody(term: u64) -> LeaderView {
        LeaderView::unknown(term)
    }
}

/// A request with a single response. A variant's position is its number on the wire. This enum is
/// frozen: new requests are [operations](operation) instead.
///
/// Requests marked *leader only* are answered with [`Response::NotLeader`] by other nodes. A change
/// is answered when it is committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Request {
    /// Opens an append session. Leader only. Safe to repeat: if the answer is lost, the unused
    /// session expires.
    OpenSession,
    NodeStatus,
    /// Asks for the offset of the log's oldest record, and the offset after its newest one.
    Bounds {
        /// Whether the answer must cover every append acknowledged before the request. The node
        /// then confirms its commit index with a majority, and answers once it has applied that
        /// index.
        linearizable: bool,
    },
    /// Transfers the leadership to the named node. Leader only. Answered when that node leads.
    Transfer {
        node: String,
    },
    /// Asks for the node's counters since its start: CPU time, syncs, appends and others.
    NodeStats,
    /// The members of the cluster, according to the node's log.
    Members,
    /// Changes the members of the cluster. Leader only. Answered when the final configuration is
    /// committed. Safe to repeat.
    ChangeMembers(MemberChange),
    /// Health data of the node and its host, for `graven doctor`.
    NodeHealth,
    /// Trims the log: deletes all records before an offset. Leader only. Safe to repeat.
    Trim {
        /// Offset of the first record to keep.
        before: u64,
    },
    /// Asks for the first damaged range in the node's log. For nodes whose state is `recovering` or
    /// `damaged`.
    Damage,
    /// Reads a named cursor: the log position that a consumer has stored. Linearizable.
    Cursor {
        name: String,
    },
    /// Lists cursors, sorted by name, in pages of a few hundred. Linearizable.
    Cursors {
        /// The page starts after this name; empty for the first page.
        after: String,
    },
    /// Advances a cursor. Without effect if the cursor is already at or after the offset. Leader
    /// only. Safe to repeat.
    AdvanceCursor {
        /// The cursor's name: 1 to 64 letters, digits, `.`, `_` and `-`, starting with a letter, a
        /// digit or `_`.
        name: String,
        /// Offset of the next record that the cursor's consumer needs.
        offset: u64,
    },
    /// Moves a cursor forward or back. Leader only.
    SetCursor {
        name: String,
        /// Offset of the next record that the cursor's consumer needs.
        offset: u64,
    },
    /// Deletes a cursor. Leader only.
    DropCursor {
        name: String,
    },
    /// Lists the named snapshots, including those that are still being replicated.
    Snapshots,
    /// Deletes all snapshots with a name. Leader only.
    DropSnapshot {
        name: String,
    },
    /// Asks the leader for the replication lag of each follower.
    Followers,
    /// Latency histograms of the stages of an append.
    StageTimes,
    /// Asks which members store each named snapshot. Leader only.
    SnapshotHolders,
    /// Asks which members have told this node that they stopped permanently, and why.
    Stopped,
    /// Asks for the node's metrics and the status fields added in later versions, as pairs of name
    /// and value.
    NodeValues,
    /// Changes the addresses of a member, each in the form `HOST:PORT`. Leader only. Safe to
    /// repeat.
    MoveMember {
        name: String,
        peer_address: String,
        client_address: String,
    },
    /// Raises the cluster's feature level now to the highest level that all members support.
    /// Otherwise the leader does so only after a delay. Leader only. Safe to repeat.
    FinishUpgrade,
    /// Asks for the highest fencing token that any append has used. Leader only.
    Fence,
    /// Overwrites the cluster's record of the highest fencing token used. The new value may be
    /// lower. Leader only. Safe to repeat.
    SetFence {
        /// Appends with a lower fencing token are refused from then on. 0 accepts all.
        fence: u64,
    },
    /// Whether the node can currently forward a client's streams to the leader. Nodes of earlier
    /// versions refuse the request.
    CanForward,
    /// Adds an access token for the HTTP port, with the digest of its secret. Leader only. Safe to
    /// repeat.
    AddToken(TokenInfo, [u8; 32]),
    /// Revokes an access token. Leader only.
    RevokeToken {
        name: String,
    },
    /// Lists the access tokens for the HTTP port. Linearizable.
    Tokens,
    /// Opens a lease, under which the client holds locks. Leader only. Safe to repeat: if the
    /// answer is lost, the unused lease expires.
    OpenLease {
        /// How long the lease lasts without a renewal: from 1 second to 1 hour.
        ttl_ms: u32,
    },
    /// Renews leases. Leader only. The client must measure the renewed time to live from the moment
    /// when it sent this request.
    RenewLeases {
        /// Ids of the leases to renew, at most [`locks::RENEWED_MAX`].
        leases: Vec<u64>,
    },
    /// Ends a lease, which releases its locks. Leader only. Safe to repeat.
    EndLease {
        lease: u64,
    },
    /// Queues a claim to a lock. Leader only. Answered when the claim is committed. The client then
    /// repeats the request as a long poll, which is answered when the lock is granted or after a
    /// few seconds.
    ClaimLock(LockClaim),
    /// Releases a lock, or withdraws a claim that is still queued. If the claim reaches the leader
    /// only after this request, it is cancelled too. Leader only. Safe to repeat.
    ReleaseLock {
        lease: u64,
        /// The [`LockClaim::number`] of the claim to release.
        number: u64,
    },
    /// A page of the locks or elections that have a holder, sorted by name. Linearizable.
    Locks {
        kind: LockKind,
        /// The page starts after this name; empty for the first page.
        after: String,
    },
    /// The holder of a lock. Linearizable.
    LockHolder {
        lock: LockName,
        /// If set, the request is a long poll. The value is the fencing token of the lock holder
        /// that the client last saw, or 0 if the lock was free. The node answers when the holder
        /// changes, or after a few seconds.
        known: Option<u64>,
    },
    /// Creates a stream, unless one with this name exists. Leader only. Safe to repeat.
    CreateStream {
        name: String,
        attributes: StreamAttributes,
        is_closed: bool,
        /// Set to create a fork. Names the source stream, whose earlier records the new stream
        /// shares.
        source: Option<StreamSource>,
    },
    /// Closes a named stream, so that it accepts no more records. Leader only. Safe to repeat.
    CloseStream {
        id: u64,
        /// Set by an idempotent producer. Closing the stream then consumes a sequence number, like
        /// an append.
        producer: Option<Producer>,
    },
    /// Deletes a stream. Leader only.
    DropStream {
        id: u64,
    },
    /// Records the use of a stream, which restarts its time to live. Leader only.
    TouchStream {
        id: u64,
    },
    /// Metadata of a stream. Linearizable.
    StreamInfo {
        name: String,
    },
    /// A page of the streams whose names start with `prefix`, sorted by name. Linearizable.
    Streams {
        prefix: String,
        /// The page starts after this name; empty for the first page.
        after: String,
    },
}

/// An access token for the HTTP port, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TokenInfo {
    /// The token's name: 1 to 64 letters, digits, `.`, `_` and `-`, starting with a letter, a digit
    /// or `_`.
    pub name: String,
    pub role: Role,
    /// Time of creation, in milliseconds since 1970.
    pub created_ms: u64,
}

/// Wire number of the last variant of [`Request`].
const NEWEST_REQUEST: u8 = 42;

/// Whether the encoded request in `bytes` has a request type that only newer protocol versions
/// know. The node answers such a request with an error; for a malformed request, it closes the
/// connection.
#[must_use]
pub fn is_newer_request(bytes: &[u8]) -> bool {
    // bincode encodes variant numbers up to 250 in one byte. `Request` will never have that many
    // variants.
    bytes.first().is_some_and(|number| (NEWEST_REQUEST + 1..=250).contains(number))
}

/// The answer to a [`Request`]. Most variants are named after their request. A variant's position
/// is its number on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Response {
    SessionOpened {
        /// The session id that the client puts into each append; see [`SESSION_TAG_SHIFT`].
        session: u64,
    },
    NodeStatus(Box<NodeReport>),
    Bounds(Bounds),
    Transferred,
    NodeStats(NodeStats),
    /// The request needs the leader, and this node is not the leader.
    NotLeader(LeaderView),
    Failed(Failure),
    Members(MemberList),
    /// Answers [`Request::ChangeMembers`] and [`Request::MoveMember`].
    MembersChanged,
    NodeHealth(Box<NodeHealth>),
    /// Answers [`Request::Trim`].
    Trimmed {
        /// The log's first offset after the trim. It is higher than requested if an earlier trim
        /// went further.
        first_offset: u64,
    },
    Damage(Option<DamagedRange>),
    /// Answers [`Request::Cursor`], [`Request::AdvanceCursor`] and [`Request::SetCursor`].
    Cursor {
        /// `None` if the cursor does not exist.
        offset: Option<u64>,
    },
    Cursors {
        /// Names and offsets, sorted by name.
        cursors: Vec<(String, u64)>,
        /// Whether another page of cursors follows.
        more: bool,
    },
    CursorDropped {
        /// The offset that the deleted cursor had; `None` if the cursor did not exist.
        offset: Option<u64>,
    },
    /// All named snapshots, sorted by name.
    Snapshots(Vec<SnapshotEntry>),
    /// Answers [`Request::DropSnapshot`].
    SnapshotDropped,
    /// The replication lag of each follower, by member id. Empty if this node is not the leader.
    Followers(Vec<(u64, FollowerLag)>),
    StageTimes(StageTimes),
    /// Pairs of a member's name and the ids of the snapshots that it stores durably. Only members
    /// that have reported to this leader are listed.
    SnapshotHolders(Vec<(String, Vec<u64>)>),
    /// The members that have stopped permanently: pairs of member id and reason.
    Stopped(Vec<(u64, String)>),
    NodeValues(NodeValues),
    UpgradeFinished {
        feature_level: u32,
    },
    /// Answers [`Request::Fence`] and [`Request::SetFence`].
    Fence {
        /// The highest fencing token that appends have used, or the value just set; 0 if none.
        fence: u64,
    },
    CanForward(bool),
    /// Answers [`Request::AddToken`] and [`Request::RevokeToken`].
    TokenChanged,
    /// All access tokens, sorted by name.
    Tokens(Vec<TokenInfo>),
    LeaseOpened {
        lease: u64,
    },
    /// Answers [`Request::RenewLeases`].
    LeasesRenewed {
        /// The leases that had already ended, and were not renewed.
        ended: Vec<u64>,
    },
    LeaseEnded,
    LockClaimed {
        /// The lock's fencing token; `None` while the client still waits for the lock.
        fence: Option<u64>,
    },
    LockReleased,
    Locks {
        /// One page of the held locks, sorted by the lock's name.
        holders: Vec<LockHolder>,
        /// Whether another page of locks follows.
        more: bool,
    },
    LockHolder(Option<LockHolder>),
    /// Answers [`Request::CreateStream`].
    StreamOpened {
        id: u64,
        /// `false` if a stream with this name existed already.
        is_new: bool,
    },
    /// Answers [`Request::CloseStream`], [`Request::DropStream`] and [`Request::TouchStream`].
    StreamChanged,
    /// `None` if the stream does not exist.
    StreamInfo(Option<StreamInfo>),
    Streams {
        /// One page of the named streams, sorted by name.
        streams: Vec<StreamInfo>,
        /// Whether another page of streams follows.
        more: bool,
    },
}

/// A client's action, for which the node checks the client's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Action<'a> {
    Unary(&'a Request),
    /// Opening an append stream, changing a key, or calling an embedded program.
    Append,
    /// Any read of records or keys.
    Subscribe,
    PutSnapshot,
    GetSnapshot,
    /// Downloading the whole log, or the saved state of a state machine embedded in the node.
    Backup,
}

/// The lowest role that may perform an action.
///
/// Uploading a snapshot needs the same role as appending: both take disk space on every node.
/// Deleting a snapshot needs the same role as trimming: both destroy data for good.
#[must_use]
pub fn role_needed(action: Action<'_>) -> Role {
    match action {
        Action::Subscribe | Action::GetSnapshot => Role::Read,
        Action::Unary(
            Request::NodeStatus
            | Request::Bounds { .. }
            | Request::NodeStats
            | Request::NodeHealth
            | Request::Members
            | Request::Damage
            | Request::Followers
            | Request::Stopped
            | Request::NodeValues
            | Request::CanForward
            | Request::StageTimes
            | Request::Cursor { .. }
            | Request::Cursors { .. }
            // A client with the role `Read` may also store its read position in a cursor.
            | Request::AdvanceCursor { .. }
            | Request::Snapshots
            | Request::SnapshotHolders
            | Request::Fence
            | Request::Locks { .. }
            | Request::LockHolder { .. }
            | Request::StreamInfo { .. }
            | Request::Streams { .. }
            // Readers may restart a stream's time to live, because reading counts as using it.
            | Request::TouchStream { .. },
        ) => Role::Read,

        Action::Append
        | Action::PutSnapshot
        | Action::Unary(
            Request::OpenSession
            | Request::OpenLease { .. }
            | Request::RenewLeases { .. }
            | Request::EndLease { .. }
            | Request::ClaimLock(_)
            | Request::ReleaseLock { .. }
            | Request::CreateStream { .. }
            | Request::CloseStream { .. }
            | Request::DropStream { .. },
        ) => Role::Append,

        // Admin only: a backup exposes append sessions, and trimmed records that are still on disk.
        Action::Backup => Role::Admin,
        Action::Unary(
            Request::Transfer { .. }
            | Request::ChangeMembers(_)
            | Request::MoveMember { .. }
            | Request::FinishUpgrade
            | Request::SetFence { .. }
            | Request::AddToken(..)
            | Request::RevokeToken { .. }
            | Request::Tokens
            | Request::Trim { .. }
            | Request::SetCursor { .. }
            | Request::DropCursor { .. }
            | Request::DropSnapshot { .. },
        ) => Role::Admin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{decode, encode};

    #[test]
    fn requests_behind_the_last_one_are_of_a_later_version() {
        let request = Request::Streams { prefix: String::new(), after: String::new() };
        let last = encode::<MAX_REQUEST_BYTES>(&request).expect("small");
        assert!(!is_newer_request(&last) && is_newer_request(&[last[0] + 1]));
        // Fails if a request was added without updating `NEWEST_REQUEST`.
        assert!(decode::<MAX_REQUEST_BYTES, Request>(&[last[0] + 1]).is_err());
    }
}
