//! The wire format of backup streams, which copy the whole log to a client.
//!
//! The client sends one [`BackupRequest`] and finishes its side of the stream. The node sends, in
//! this order: a length-prefixed (u32, little-endian) [`BackupReply`], the checkpoint if there is
//! one, and the log entries. The entries are encoded as [`feed`](crate::feed) items: `Frame` for
//! each entry, then `Done` or `Failed`.

use serde::{Deserialize, Serialize};

use crate::Failure;

/// The part of the log that a client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// The whole log, up to the last entry that is committed when the request arrives. The node
    /// confirms its commit index with a majority first.
    Begin,
    /// The rest of an interrupted backup.
    Resume {
        /// Index of the first log entry that the client has not received yet.
        first: u64,
        /// Index of the last log entry to send: [`BackupHead::last`] of the interrupted backup. A
        /// node that does not have that entry yet waits for it.
        last: u64,
    },
}

/// The node's first message on a backup stream, in answer to a [`BackupRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum BackupReply {
    /// The node sends the backup: the checkpoint and the log entries follow this message.
    Accepted(BackupHead),
    Refused(Failure),
}

/// Describes a backup before its data: the cluster, the range of the log, and the checkpoint's
/// size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct BackupHead {
    pub cluster: u128,
    /// Raft index of the first log entry in the backup.
    pub first: u64,
    /// Raft index of the last log entry in the backup, inclusive.
    pub last: u64,
    /// The offset of the oldest untrimmed record in a log restored from this backup.
    pub first_offset: u64,
    /// The offset after the newest record in a log restored from this backup.
    pub next_offset: u64,
    /// Size of the checkpoint, which holds the state before the backup's first entry. 0 if no
    /// checkpoint is sent, because the backup starts at index 1 or is resumed.
    pub checkpoint_bytes: u64,
}

/// Maximum size of a checkpoint: a state of 256 MiB and its checksums.
pub const CHECKPOINT_BYTES_MAX: u64 = 257 << 20;
