//! Descriptions of whole topics, and of the consumer groups that read them.
//!
//! A plain stream counts as a topic with one partition. A *group* consists of the cursors that
//! share a name across a topic's partitions. Kafka consumers, queue workers and plain readers all
//! form groups.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::stream_retention::StreamRetention;
use super::streams::StreamInfo;
use super::work::Unfinished;
use crate::access::Role;

/// Describes the partitions of the named topic, all as of the same moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribePartitions(pub String);

impl Operation for DescribePartitions {
    const NAME: &'static str = "topics.partitions";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<PartitionInfo>;
}

/// The offsets and size of one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PartitionInfo {
    pub partition: u32,
    pub first_offset: u64,
    pub next_offset: u64,
    /// The size of all records that were ever appended.
    pub bytes: u64,
    /// The size of the partition's untrimmed records. Only trims of the partition count, not trims
    /// of the whole log.
    pub kept_bytes: u64,
}

impl PartitionInfo {
    /// The number of records that can be read.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.next_offset.saturating_sub(self.first_offset)
    }
}

/// Lists the topics whose names start with `prefix` and sort after `after`, one page at a time. The
/// reply also says whether another page follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ListTopics {
    pub prefix: String,
    pub after: String,
}

impl Operation for ListTopics {
    const NAME: &'static str = "topics.list";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (Vec<TopicInfo>, bool);
}

/// A topic in a list. Its numbers are sums over all partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TopicInfo {
    /// The stream of partition 0.
    pub first: StreamInfo,
    pub retention: StreamRetention,
    pub partitions: u32,
    /// The number of records that were ever appended.
    pub appended: u64,
    /// The number of untrimmed records. Only trims of the partitions count, not trims of the whole
    /// log.
    pub kept_records: u64,
    /// The size of the kept records.
    pub kept_bytes: u64,
}

/// Describes groups, one page at a time. The reply also says whether another page follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum DescribeGroups {
    /// One group with its [`GroupDetails`]. The page is empty if the group does not consume the
    /// topic.
    One { topic: String, name: String },
    /// The groups of a topic whose names sort after `after`, in order of name.
    List { topic: String, after: String },
    /// The 256 groups with the largest lag in records, in descending order. Not linearizable.
    Lagging,
}

impl Operation for DescribeGroups {
    const NAME: &'static str = "groups.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (Vec<GroupInfo>, bool);
}

/// The state of a group in one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct GroupInfo {
    pub name: String,
    pub topic: String,
    /// `kafka`, `queue` or `cursor`.
    pub kind: String,
    /// As in Kafka: `Stable`, `PreparingRebalance`, or `Empty` without members.
    pub state: String,
    /// The number of Kafka consumers of the topic, or of workers that hold records.
    pub members: u64,
    /// The number of unacknowledged records. In a partition without a committed offset, all records
    /// count.
    pub lag: u64,
    /// The age of the oldest unacknowledged record.
    pub lag_ms: u64,
    /// How long the group has had unread records without moving its cursor, in the worst partition.
    pub stalled_ms: u64,
    /// The number of partitions in which the group has no cursor.
    pub uncommitted: u32,
    /// The number of records that were given to workers and are not acknowledged.
    pub unfinished: u64,
    /// The number of records that were moved to the dead letters.
    pub failed: u64,
    /// Whether the work queue of any partition is full, and so delivers no new records.
    pub full: bool,
    /// The group's members and partitions; `None` in a list of groups.
    pub details: Option<GroupDetails>,
}

/// The members and partitions of a group. Lists of groups leave these out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct GroupDetails {
    pub partitions: Vec<GroupPartition>,
    /// The group's Kafka consumers, with their assigned partitions.
    pub assignments: Vec<Assignment>,
}

/// A group's position in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct GroupPartition {
    pub partition: u32,
    /// The first record that is not acknowledged; `None` without a commit.
    pub offset: Option<u64>,
    pub next_offset: u64,
    pub lag: u64,
    /// Time since `offset` last changed.
    pub still_ms: Option<u64>,
    /// The stream that holds the dead letters, if there were any.
    pub dead_letters: Option<String>,
    /// The oldest unfinished records. The limit of 256 is divided equally among the partitions that
    /// have any.
    pub unfinished: Vec<Unfinished>,
}

/// A member of a Kafka consumer group, and the topic's partitions that are assigned to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Assignment {
    pub member: String,
    /// The `group.instance.id` of a static member.
    pub instance: Option<String>,
    pub client_id: String,
    pub host: String,
    /// The partitions assigned to this member. Empty during a rebalance.
    pub partitions: Vec<u32>,
}
