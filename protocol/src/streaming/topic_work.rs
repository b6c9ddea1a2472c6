//! Topic cursors, which consist of one cursor in each partition, and the work queues built on them.
//!
//! In these operations, [`CursorName::stream`] names the topic. A stream without partitions is a
//! topic with one partition. A worker reports its results with a
//! [`FinishWork`](super::work::FinishWork) that names the partition's stream.

use serde::{Deserialize, Serialize};

use super::streams::StreamStart;
use super::work::{CursorName, TakeWork, Taken, Unfinished};
use crate::access::Role;
use crate::operation::{Operation, Semantics};
use crate::{ErrorCode, Failure};

/// Asks for the number of a topic's partitions. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountPartitions(pub String);

impl Operation for CountPartitions {
    const NAME: &'static str = "cursors.partitions";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = u32;
}

/// The stream name of `partition` in `topic`. Fails if `partition` is not below `partitions`.
///
/// # Errors
/// `not_found` if there is no such partition, even if an unrelated stream has the name.
pub fn checked_partition(topic: &str, partition: u32, partitions: u32) -> Result<String, Failure> {
    if partition < partitions {
        return Ok(super::topics::partition_name(topic, partition));
    }
    let message =
        format!("the topic {topic:?} has no partition {partition}; its last one is {}", partitions.saturating_sub(1));
    Err(Failure::refused(ErrorCode::NotFound, message))
}

/// Creates a cursor in all partitions of a topic. A new cursor starts at `start`. If some
/// partitions already have the cursor, it is added to the other partitions at offset 0. The reply
/// has the cursor's offset in each partition, and whether the cursor is new.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateTopicCursor {
    pub cursor: CursorName,
    /// Where a new cursor starts. `StreamStart::Offset` means an offset in the log, not in a
    /// partition. `StreamStart::Last` counts records across all partitions.
    pub start: StreamStart,
}

impl Operation for CreateTopicCursor {
    const NAME: &'static str = "cursors.create_in_topic";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (Vec<Option<u64>>, bool);
}

/// An administrative change to a topic's cursor, applied in all partitions at once. The reply has
/// the cursor's offset for each partition in which the cursor exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManageTopicCursor(pub CursorName, pub TopicManagement);

/// What [`ManageTopicCursor`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicManagement {
    /// Moves or creates the cursor. The position is interpreted like [`CreateTopicCursor::start`].
    Set(StreamStart),
    /// Deletes the cursor. The reply has the offsets that the cursor had in the partitions.
    Drop,
    /// Redelivers at once all records that are waiting for their retry delay.
    Retry,
}

impl Operation for ManageTopicCursor {
    const NAME: &'static str = "cursors.manage_in_topic";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = Vec<Option<u64>>;
}

/// Describes one cursor of a topic. The reply is `None` if no partition has the cursor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescribeTopicCursor {
    /// The cursor with this name, including the records that workers have taken and not
    /// acknowledged.
    Named(CursorName),
    /// Describes the first cursor whose name sorts after the given name. The reply omits the
    /// records that workers have taken and not acknowledged.
    After(CursorName),
}

impl Operation for DescribeTopicCursor {
    const NAME: &'static str = "cursors.describe_in_topic";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<TopicCursorInfo>;
}

/// Like [`DescribeTopicCursor::After`], for a page of cursors. The reply also says whether more may
/// follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListTopicCursors(pub CursorName);

impl Operation for ListTopicCursors {
    const NAME: &'static str = "cursors.list_in_topic";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (Vec<TopicCursorInfo>, bool);
}

/// The state of a cursor in all partitions of a topic. The fields aggregate the per-partition
/// values of [`CursorInfo`](super::work::CursorInfo).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TopicCursorInfo {
    pub name: String,
    pub topic: String,
    /// The number of unacknowledged records. In a partition without the cursor, all records count.
    pub lag: u64,
    /// The age of the oldest unacknowledged record.
    pub lag_ms: u64,
    /// Time since the cursor last moved in any partition.
    pub still_ms: u64,
    pub workers: u64,
    pub failed: u64,
    pub full: bool,
    /// All partitions, in order.
    pub partitions: Vec<PartitionCursor>,
    /// Up to 4,096 records that workers have taken and not acknowledged, each with its partition.
    /// Empty when cursors are listed rather than described singly.
    pub unfinished: Vec<(u32, Unfinished)>,
}

/// The state of a topic's cursor in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PartitionCursor {
    pub partition: u32,
    /// The cursor's offset in this partition; `None` if the partition does not have the cursor yet.
    pub offset: Option<u64>,
    pub lag: u64,
    pub lag_ms: u64,
    pub failed: u64,
}

/// Takes records for a worker from one partition of a topic, chosen round-robin. Fails with
/// `not_found` if no partition has the cursor. If only some partitions lack the cursor, it is
/// created there at offset 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeFromTopic(pub TakeWork);

impl Operation for TakeFromTopic {
    const NAME: &'static str = "work.take_from_topic";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = TakenFromTopic;
}

/// Takes records from an ordered work queue, in which a partition delivers a record only after all
/// earlier records are finished.
///
/// The first request for records makes a cursor either ordered or unordered. A later request for
/// the other mode fails with `conflict`. The error's detail `ordered` is then 1 for an ordered
/// cursor, and 0 for an unordered one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeOrdered {
    /// Takes records from one stream, like [`TakeWork`].
    Stream(TakeWork),
    /// Takes records from any partition of a topic, like [`TakeFromTopic`].
    Topic(TakeWork),
}

impl Operation for TakeOrdered {
    const NAME: &'static str = "work.take_ordered";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = TakenFromTopic;
}

/// The reply to [`TakeFromTopic`] and [`TakeOrdered`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenFromTopic {
    /// The partition from which the records were taken; 0 if no records were taken.
    pub partition: u32,
    /// The records taken. `taken.is_drained` is set only if every partition is closed and all its
    /// records are acknowledged.
    pub taken: Taken,
    /// Whether the work queue has too many unfinished records. It then delivers no new records
    /// until some are finished.
    pub is_full: bool,
}
