//! Reports on the use of disk space, and on ways to free space.

use serde::{Deserialize, Serialize};

use crate::access::Role;
pub use crate::levels::SPACE_LEVEL;
use crate::operation::{Operation, Semantics};

/// The status field with the size of a node's file system.
pub const SIZE_BYTES: &str = "disk_size_bytes";
/// The status field with the free bytes that a node sets aside for accepted work.
pub const OWED_BYTES: &str = "disk_owed_bytes";
/// The status field with the bytes that a node has left for new data.
pub const ROOM_BYTES: &str = "disk_room_bytes";
/// The status field with the size at which the node's files have met a limit that its file system
/// does not report, such as a quota. It is absent while there is no such limit.
pub const QUOTA_BYTES: &str = "disk_quota_bytes";
/// The status field with the free bytes below [`QUOTA_BYTES`].
pub const QUOTA_FREE_BYTES: &str = "disk_quota_free_bytes";
/// The status field that says why a leader refuses new data.
pub const SPACE_PROBLEM: &str = "space_problem";
/// The status field with the earliest moment to which a new backup can be restored. It is absent
/// until records are archived.
pub const RESTORE_EARLIEST_MS: &str = "restore_earliest_ms";

/// The [`Hold::kind`] of records that the log's retention would delete, had it not stopped. The
/// hold's name is that of the topic or snapshot that has stopped it.
pub const RETENTION_HOLD: &str = "retention";

/// Lists what takes the leader's disk space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeSpace;

impl Operation for DescribeSpace {
    const NAME: &'static str = "space.describe";
    const ROLE: Role = Role::Read;
    // Unlike a `Read`, this goes to the leader.
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = SpaceUse;
}

/// The reply to [`DescribeSpace`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceUse {
    /// The largest holds, largest first. A last one of the kind `others` may sum up the rest.
    pub holds: Vec<Hold>,
    /// Some of the topics whose `max.compaction.lag.ms` is below `archive.after`.
    pub hurried_topics: Vec<String>,
}

/// Something that keeps data on the disk. Several holds may keep the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// One word, such as `stream`, `cursor`, `snapshot` or `transaction`.
    pub kind: String,
    /// The name of the stream, cursor, snapshot or transaction.
    pub name: String,
    /// An estimate of the disk space that the hold keeps.
    pub bytes: u64,
    /// Ways to release the hold, the most harmless one first. The text contains no names, so that
    /// every caller may see it.
    pub remedy: String,
}
