//! The client protocol: messages between clients and nodes, shared by the client library and the
//! server. This crate does no I/O.
//!
//! `net/PROTOCOL.md` specifies the bytes. Control messages are encoded by [`wire`];
//! [`append`] and [`feed`], which carry records, have a hand-written encoding. [`role_needed`]
//! defines the role that each request needs.

pub mod access;
mod actions;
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
mod handshake;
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
mod requests;
pub mod scheduled;
pub mod snapshots;
pub mod space;
mod stages;
mod status;
mod stream_kind;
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

pub use actions::{Action, role_needed};
pub use failure::{Detail, ErrorCode, Failure, Outcome};
pub use handshake::{
    ALPN, CLOSE_BUSY, CLOSE_DONE, CLOSE_PROTOCOL, CLOSE_SHUTDOWN, CLOSE_UNAUTHENTICATED, Hello, HelloReply, LeaderView,
    OLDEST_VERSION, VERSION, Welcome,
};
pub use health::{NodeHealth, PeerHealth, SocketHealth, StorageHealth, SyncHealth, Usage};
pub use levels::FEATURE_LEVEL;
pub use members::{MemberChange, MemberEntry, MemberList, MemberRole, NewMember};
pub use requests::{Request, Response, TokenInfo, is_newer_request};
pub use snapshots::{SnapshotEntry, SnapshotInfo, SnapshotState};
pub use stages::{BUCKETS, LatencyHistogram, Stage, StageTimes, bucket_of};
pub use status::{
    Bounds, ClusterStatus, DamagedRange, FollowerLag, MemberReport, NodeReport, NodeRole, NodeState, NodeStats,
    NodeStatus,
};
pub use stream_kind::StreamKind;
pub use values::{NodeValue, NodeValues, VALUES_MAX};

#[allow(deprecated, reason = "former names stay")]
pub use self::{health::PlaceHealth, stages::Spread, status::Behind};

/// Maximum size of a control message. Most have a few hundred bytes; a status report on seven nodes
/// has less than 4 KiB.
pub const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Maximum size of a client's hello, request or subscribe message. A node reserves this much memory
/// for each stream on which a request may still arrive. The largest real request, adding a member,
/// has a few hundred bytes.
pub const MAX_REQUEST_BYTES: usize = 4 << 10;

/// A session id has two parts, and this is the bit position at which the upper part starts. The
/// upper part is a tag of the client; before [`levels::SHARED_SESSIONS_LEVEL`] it is 0 unless the
/// client is restricted. The lower part is random. Below feature level 14, it is instead the index
/// of the log entry that opened the session.
pub const SESSION_TAG_SHIFT: u32 = 44;
