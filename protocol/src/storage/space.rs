//! Reports on the use of disk space, and on ways to free space.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Name of the status field for the size of a node's file system.
pub const SIZE_BYTES: &str = "disk_size_bytes";
/// Name of the status field for a node's obligations: the free disk space that the node reserves to
/// finish work that it has already accepted.
pub const OWED_BYTES: &str = "disk_owed_bytes";
/// Name of the status field for the disk space that a node has left for new data.
pub const ROOM_BYTES: &str = "disk_room_bytes";
/// Name of the status field for a disk limit that the file system does not report, such as a quota.
/// The value is the size that the node's files had when they hit the limit. The field is absent
/// while the node knows of no such limit.
pub const QUOTA_BYTES: &str = "disk_quota_bytes";
/// Name of the status field for the bytes that a node can still use before its files reach the
/// quota in [`QUOTA_BYTES`].
pub const QUOTA_FREE_BYTES: &str = "disk_quota_free_bytes";
/// Name of the status field that says why a leader refuses new data.
pub const SPACE_PROBLEM: &str = "space_problem";
/// Name of the status field for the earliest point in time to which a backup taken now could be
/// restored. The field is absent until records are archived.
pub const RESTORE_EARLIEST_MS: &str = "restore_earliest_ms";

/// The [`Hold::kind`] for records that stay on the disk because a topic or snapshot blocks the
/// log's retention. The name of such a hold is the name of that topic or snapshot.
pub const RETENTION_HOLD: &str = "retention";

/// Lists the streams, cursors, snapshots and other items that use the leader's disk space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeSpace;

impl Operation for DescribeSpace {
    const NAME: &'static str = "space.describe";
    const ROLE: Role = Role::Read;
    // Not `Semantics::Read`, which any node would answer: this operation must go to the leader.
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = SpaceUse;
}

/// The reply to [`DescribeSpace`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceUse {
    /// The items that keep the most data on the disk, largest first. The list may end with an item
    /// of the kind `others`, which sums up the unlisted items.
    pub holds: Vec<Hold>,
    /// Compacted topics whose `max.compaction.lag.ms` is below the node's setting `archive.after`.
    /// The whole log is then archived earlier. That shortens how far back a point-in-time
    /// restore from a backup directory reaches, because it can stop only after the archived
    /// records. The list may be incomplete.
    pub hurried_topics: Vec<String>,
}

/// An item that keeps data on the disk, such as a stream or a lagging cursor. Several holds may
/// keep the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The type of the item that keeps the data, as one word: for example `stream`, `cursor`,
    /// `snapshot` or `transaction`.
    pub kind: String,
    /// The name of the stream, cursor, snapshot or transaction.
    pub name: String,
    /// An estimate of the disk space that this item keeps from being freed.
    pub bytes: u64,
    /// Advice on how to free this disk space, with the least harmful way first. The text contains
    /// no names, so that every caller may see it.
    pub remedy: String,
}
