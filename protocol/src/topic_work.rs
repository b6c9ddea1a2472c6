//! A cursor name in all partitions of a topic, and the work queue that these cursors form.
//!
//! In these operations, [`CursorName::stream`] names the topic. A stream without partitions is a
//! topic with one. Workers report with [`FinishWork`](super::work::FinishWork) to the partition's
//! stream.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::streams::StreamStart;
use super::work::{CursorName, TakeWork, Taken, Unfinished};
use crate::access::Role;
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

/// The name of the stream of a partition of `topic`, which has `partitions` of them.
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

/// Creates a cursor in the partitions that lack it: at `start` if no partition has it, otherwise at
/// offset 0. The reply has its offset in each partition, and whether no partition had it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateTopicCursor {
    pub cursor: CursorName,
    /// An offset is one of the log, and the last records are those of all partitions together.
    pub start: StreamStart,
}

impl Operation for CreateTopicCursor {
    const NAME: &'static str = "cursors.create_in_topic";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (Vec<Option<u64>>, bool);
}

/// An operator's change of a cursor in all partitions at once. The reply has its offset in each
/// partition that has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManageTopicCursor(pub CursorName, pub TopicManagement);

/// What [`ManageTopicCursor`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicManagement {
    /// Moves or creates the cursor; the position is as in [`CreateTopicCursor::start`].
    Set(StreamStart),
    /// Deletes the cursor. The reply has its last offsets.
    Drop,
    /// Ends the delay of all records that wait for redelivery.
    Retry,
}

impl Operation for ManageTopicCursor {
    const NAME: &'static str = "cursors.manage_in_topic";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = Vec<Option<u64>>;
}

/// Describes one cursor of a topic. The reply is `None` if no partition has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescribeTopicCursor {
    /// This cursor, with its unfinished records.
    Named(CursorName),
    /// The first cursor whose name sorts after this one, without unfinished records.
    After(CursorName),
}

impl Operation for DescribeTopicCursor {
    const NAME: &'static str = "cursors.describe_in_topic";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<TopicCursorInfo>;
}

/// The state of a cursor in all partitions of a topic. The fields sum up those of
/// [`CursorInfo`](super::work::CursorInfo).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TopicCursorInfo {
    pub name: String,
    pub topic: String,
    /// The number of unacknowledged records, including all of the partitions without the cursor.
    pub lag: u64,
    /// The age of the oldest of them.
    pub lag_ms: u64,
    /// How long the cursor has not moved in any partition.
    pub still_ms: u64,
    pub workers: u64,
    pub failed: u64,
    pub full: bool,
    /// All partitions, in order.
    pub partitions: Vec<PartitionCursor>,
    /// Up to 4,096 records, each with its partition. Empty in lists.
    pub unfinished: Vec<(u32, Unfinished)>,
}

/// The state of a topic's cursor in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PartitionCursor {
    pub partition: u32,
    /// `None` if the partition does not have the cursor yet.
    pub offset: Option<u64>,
    pub lag: u64,
    pub lag_ms: u64,
    pub failed: u64,
}

/// Takes records of one partition; the partitions take turns. Fails with `not_found` unless some
/// partition has the cursor, and creates it at offset 0 in the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeFromTopic(pub TakeWork);

impl Operation for TakeFromTopic {
    const NAME: &'static str = "work.take_from_topic";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = TakenFromTopic;
}

/// Takes records from an ordered queue: a partition gives out a record only when all earlier ones
/// are finished. The first take decides whether a cursor is ordered. A take of the other kind fails
/// with `conflict`, whose detail `ordered` is 1 if the cursor is ordered, and else 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeOrdered {
    /// From one stream, like [`TakeWork`].
    Stream(TakeWork),
    /// From all partitions, like [`TakeFromTopic`].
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
    /// The partition of the records; 0 if there are none.
    pub partition: u32,
    /// The records. The queue is drained when all partitions are.
    pub taken: Taken,
    /// Whether no new records are given out until some are finished.
    pub is_full: bool,
}
