//! The bulk protocol: fetching log entries (frames), checkpoints and snapshots from another node.
//!
//! A node uses this protocol to repair its log, or to get a first copy of the log. These fetches do
//! not use the connections between peers, because gigabytes must not delay a heartbeat, and because
//! a node without a complete log has no such connections. They use the listener for clients, under
//! a protocol name of their own ([`ALPN_BULK`]), and only nodes may connect.
//!
//! - [`BulkSource`] is the data that a node serves. The listener calls it on threads that may wait
//!   for a disk.
//! - [`BulkClient`] fetches from one node. It verifies the lengths and checksums of all received
//!   data, and that the entries have consecutive indexes and an unbroken hash chain. The caller
//!   checks whether they fit its log.
//! - [`CheckpointExchange`] combines both for a program that transfers only checkpoints.
//!
//! A node serves at most [`CONNECTIONS_MAX`] connections, with [`STREAMS_MAX`] requests each. For
//! each request it holds [`BATCH_BYTES`], one entry or two snapshot chunks in memory. It drops a
//! reader that stops reading for [`WRITE_STALL`].
//!
//! The fetching node holds one entry or chunk, plus QUIC's receive window: 512 KiB for each
//! request, or up to 4 MiB if the other node is far away. The section "Bulk" of `PROTOCOL.md`
//! describes the bytes.

use std::io;
use std::time::Duration;

use bytes::Bytes;
pub use client::{BulkClient, BulkConfig, BulkError, CheckpointStream, FrameStream, SnapshotStream};
pub use exchange::CheckpointExchange;
use graven_frame::Frame;
pub use graven_protocol::archive::ArchiveRange;
use serde::{Deserialize, Serialize};

pub use crate::limits::rate_limit::RateLimit;
use crate::peer::Roster;
pub use crate::tls::ALPN_BULK;

mod client;
mod exchange;
#[cfg(test)]
mod golden;
mod serial_transfers;
pub(crate) mod server;
pub(crate) mod wire;

/// The data that a node serves to other nodes. The methods may wait for a disk.
pub trait BulkSource: Send + Sync + 'static {
    /// The serving node's own identity. It is used to check that a fetching node has reached the
    /// intended node.
    fn local(&self) -> BulkIdentity;

    /// The current members, who are allowed to fetch. Nodes that joined too recently to appear in
    /// this list are allowed, too.
    fn roster(&self) -> Roster;

    /// Reads log entries (frames) from `wanted.first` up to at most `wanted.last`. Returns as many
    /// as fit into `max_bytes`, but at least one. The implementation must verify them: a node sends
    /// no damaged data.
    ///
    /// # Errors
    /// The entry `wanted.first` cannot be served.
    fn frames(&self, wanted: FrameRange, max_bytes: usize) -> Result<Vec<Frame>, Refusal>;

    /// Opens the checkpoint that covers the entries trimmed from the start of the log.
    ///
    /// # Errors
    /// The node has no checkpoint.
    fn checkpoint(&self) -> Result<Box<dyn CheckpointReader>, Refusal> {
        Err(Refusal::NoCheckpoint)
    }

    /// Opens the checkpoint to send in answer to a fetch request. `place` is the request's `meta`
    /// field. If it holds a log index (8 bytes, little-endian), the checkpoint must be at that
    /// index or a later one.
    ///
    /// # Errors
    /// As [`BulkSource::checkpoint`].
    fn checkpoint_from(&self, _place: &[u8]) -> Result<Box<dyn CheckpointReader>, Refusal> {
        self.checkpoint()
    }

    /// The metadata (file header and footer) of the node's snapshots. Returns at most
    /// [`SNAPSHOTS_MAX`] items of at most [`SNAPSHOT_HEAD_BYTES_MAX`] bytes each.
    ///
    /// # Errors
    /// The snapshots cannot be read.
    fn snapshots(&self) -> Result<Vec<Bytes>, Refusal> {
        Ok(Vec::new())
    }

    /// Opens a snapshot that matches `wanted`. If the fetching node has partly received a snapshot,
    /// `begun` is that snapshot's metadata, and that snapshot is preferred. Otherwise `begun` is
    /// empty.
    ///
    /// # Errors
    /// No snapshot matches.
    fn snapshot(&self, _wanted: SnapshotWanted, _begun: &[u8]) -> Result<Box<dyn SnapshotReader>, Refusal> {
        Err(Refusal::NoSnapshot)
    }

    /// Reads a range of an archive file; `None` if it cannot be read or exceeds 1 MiB. The bytes
    /// are not verified, because the fetching node has their checksum.
    fn archive(&self, _wanted: ArchiveRange) -> Option<Vec<u8>> {
        None
    }
}

/// An open checkpoint file. It stays readable until it is dropped, even after a newer checkpoint
/// has replaced it.
pub trait CheckpointReader: Send + 'static {
    /// Metadata of the checkpoint, for the node that installs the checkpoint. It has at most
    /// [`META_BYTES_MAX`] bytes, and differs between checkpoints.
    fn meta(&self) -> &[u8];

    /// The size of the checkpoint file in bytes. The server sends the size before the file's
    /// content.
    fn size(&self) -> u64;

    /// Fills `into` with the bytes from `at` on. The range must lie within
    /// [`CheckpointReader::size`].
    ///
    /// # Errors
    /// The disk's error.
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()>;
}

/// An open snapshot file. It stays readable until it is dropped, even if the snapshot is deleted
/// meanwhile.
pub trait SnapshotReader: Send + 'static {
    /// Metadata of the snapshot, for the node that receives the snapshot. It has at most
    /// [`SNAPSHOT_HEAD_BYTES_MAX`] bytes, and differs between snapshots.
    fn head(&self) -> &[u8];

    /// The number of chunks in the snapshot. They are numbered from 0.
    fn chunks(&self) -> u64;

    /// Reads chunk `number`, which must be below [`SnapshotReader::chunks`]. A chunk has at most
    /// [`SNAPSHOT_CHUNK_BYTES_MAX`] bytes. The implementation must verify it: a node sends no
    /// damaged data.
    ///
    /// # Errors
    /// The chunk cannot be served.
    fn chunk(&mut self, number: u64) -> Result<Bytes, Refusal>;
}

/// The ids with which the fetching and the serving node introduce themselves to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct BulkIdentity {
    pub cluster: u128,
    pub node: u64,
    /// The random id of the node's data directory, used to detect a replaced directory.
    pub incarnation: u128,
}

/// A range of log entries (frames) to fetch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct FrameRange {
    /// The log index of the first entry to fetch. Indexes start at 1.
    pub first: u64,
    /// The log index of the last entry to fetch, inclusive.
    pub last: u64,
    pub only: FrameFilter,
}

/// Selects which log entries (frames) the serving node may send in answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FrameFilter {
    /// Only entries that are committed and on stable storage.
    Committed,
    /// Any log entry on stable storage, committed or not. The fetching node must know the
    /// hash-chain values before and after the range, so that it can verify that the entries are the
    /// committed ones.
    Durable,
    /// Any log entry on stable storage, even if the serving node suspects that its own log is
    /// wrong. Used to check whether two logs have diverged: the requester only compares the
    /// entries, and never stores them.
    Compared,
}

/// Selects the snapshot to fetch: a named snapshot that a client has uploaded, or a snapshot of an
/// embedded state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotWanted {
    /// The named snapshot with this id. Named snapshots are uploaded by clients.
    Id(u64),
    /// The newest snapshot of the state machine embedded in the node, if it is at log offset
    /// `offset` or later.
    Own {
        /// The fetching node needs a snapshot at this log offset or a later one.
        offset: u64,
    },
}

/// Where to continue an interrupted snapshot download. `head` is the metadata that identifies the
/// snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SnapshotResume {
    pub head: Bytes,
    /// The index of the first chunk that has not been received.
    pub chunk: u64,
}

/// Why a node refuses a request for log entries, a checkpoint or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Refusal {
    /// The requested entries were trimmed.
    #[error("its log begins at entry {first}")]
    Trimmed {
        /// The index of the oldest entry that the serving node still has.
        first: u64,
    },
    /// The requested entries are missing, not durable, or not known to be committed.
    #[error("it can serve entries up to {last} only")]
    NotYet {
        /// The highest log index that the node can serve at present.
        last: u64,
    },
    #[error("its own log is damaged at entry {index}")]
    Damaged { index: u64 },
    /// The node already serves the maximum number of requests, or is repairing its log.
    #[error("it is busy; ask again later")]
    Busy,
    #[error("it has no checkpoint")]
    NoCheckpoint,
    /// The request does not decode, or contradicts itself.
    #[error("it does not understand the request: {0}")]
    Malformed(String),
    #[error("it has no such snapshot")]
    NoSnapshot,
    #[error("its own copy of the snapshot is damaged in chunk {chunk}")]
    SnapshotDamaged {
        /// The index, from 0, of the first damaged chunk.
        chunk: u64,
    },
}

/// Maximum number of bulk connections that a node serves at one time. Enough for six restarted
/// peers, each with an old and a new connection, plus a few joining nodes.
pub const CONNECTIONS_MAX: usize = 16;
/// Maximum number of concurrent requests on one connection. Further requests are refused as
/// [`Refusal::Busy`].
pub const STREAMS_MAX: usize = 4;
/// Bytes of log entries read from disk at a time. Large enough to amortise the switch to a blocking
/// thread, and small compared with QUIC's send window.
pub const BATCH_BYTES: usize = 256 << 10;
/// The server aborts a fetch whose receiver accepts less than 64 KiB in this time. This frees the
/// memory held for the fetch.
pub const WRITE_STALL: Duration = Duration::from_secs(30);
/// Maximum size of a checkpoint's metadata. The metadata holds only the membership and a few
/// numbers, so this is ample.
pub const META_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a snapshot's metadata: the header and footer of its file.
pub const SNAPSHOT_HEAD_BYTES_MAX: usize = 1024;
/// Maximum size of a snapshot chunk, including the chunk's header.
pub const SNAPSHOT_CHUNK_BYTES_MAX: usize = (1 << 20) + 64;
/// Maximum number of snapshots in the list that a node returns. A cluster has far fewer.
pub const SNAPSHOTS_MAX: usize = 4096;

/// Close code: the fetching side has finished.
pub const CLOSE_DONE: u32 = 0;
