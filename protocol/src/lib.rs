//! The client protocol: messages between clients and nodes, shared by the client library and the
//! server. This crate does no I/O.
//!
//! `net/PROTOCOL.md` specifies the bytes. Control messages are encoded by [`wire`];
//! [`append`] and [`feed`], which carry records, have a hand-written encoding. [`role_needed`]
//! defines the role that each request needs.

mod cluster;
mod connection;
mod failure;
pub mod keys;
pub mod levels;
pub mod locks;
mod log;
pub mod reason;
mod records;
mod security;
mod storage;
mod streaming;
pub mod transactions;

pub use cluster::health::{NodeHealth, PeerHealth, SocketHealth, StorageHealth, SyncHealth, Usage};
pub use cluster::members::{MemberChange, MemberEntry, MemberList, MemberRole, NewMember};
pub use cluster::stages::{BUCKETS, LatencyHistogram, Stage, StageTimes, bucket_of};
pub use cluster::status::{
    Bounds, ClusterStatus, DamagedRange, FollowerLag, MemberReport, NodeReport, NodeRole, NodeState, NodeStats,
    NodeStatus,
};
pub use cluster::values::{NodeValue, NodeValues, VALUES_MAX};
pub use cluster::{tables, zones};
pub use connection::handshake::{
    ALPN, CLOSE_BUSY, CLOSE_DONE, CLOSE_PROTOCOL, CLOSE_SHUTDOWN, CLOSE_UNAUTHENTICATED, Hello, HelloReply, LeaderView,
    VERSION, Welcome,
};
#[doc(hidden)]
pub use connection::incarnation;
pub use connection::requests::{Request, Response, TokenInfo, is_newer_request};
pub use connection::stream_kind::StreamKind;
pub use connection::{call, operation, wire};
pub use failure::{Detail, ErrorCode, Failure, Outcome};
pub use levels::FEATURE_LEVEL;
pub use log::{append, feed, group_header, positions, receipts, window};
pub use records::{record_fields, record_meta, record_time};
pub use security::actions::{Action, role_needed};
pub use security::{access, audit, tokens};
pub use snapshots::{SnapshotEntry, SnapshotInfo, SnapshotState};
pub use storage::{archive, backup, bucket, inventory, snapshots, space};
pub use streaming::{
    first_append, partitioner, scheduled, stream_retention, stream_sets, streams, topic_info, topic_work, topics, work,
};

/// Maximum size of a control message. Most have a few hundred bytes; a status report on seven nodes
/// has less than 4 KiB.
pub const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Maximum size of a client's hello or request. A node reserves this much memory for each stream on
/// which a request may still arrive. The largest real request, adding a member, has a few hundred
/// bytes.
pub const MAX_REQUEST_BYTES: usize = 4 << 10;
/// Maximum size of a subscribe message. The largest one has a topic's name, and an offset of up to
/// nine bytes for each of its partitions.
pub const MAX_SUBSCRIBE_BYTES: usize = 12 << 10;

/// A session id has two parts, and this is the bit position at which the upper part starts. The
/// upper part is a tag of the client, and the lower part is random. In sessions of older stored
/// data, the tag may be 0, and the lower part may be the index of the log entry that opened the
/// session.
pub const SESSION_TAG_SHIFT: u32 = 44;
