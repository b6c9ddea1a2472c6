//! Descriptions of whole topics, and of the consumer groups that read them.
//!
//! A plain stream counts as a topic with one partition. A *group* consists of the cursors that
//! share a name across a topic's partitions. Kafka consumers, queue workers and plain readers all
//! form groups.

use serde::{Deserialize, Serialize};

use super::stream_retention::StreamRetention;
use super::streams::StreamInfo;
use super::work::Unfinished;
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Describes the partitions of the named topic, from one consistent view of the cluster's state.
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
    /// The size of the partition's records, less those trimmed from the partition itself. Records
    /// that only a trim of the whole log has removed are still counted.
    pub kept_bytes: u64,
}

impl PartitionInfo {
    /// The number of records that can be read.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.next_offset.saturating_sub(self.first_offset)
    }
}

/// Lists the topics whose names start with `prefix`, one page at a time. The page starts with the
/// first name that is greater than `after`. The reply also says whether another page follows.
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

/// Summary of one topic in the reply to `ListTopics`. Its counts and sizes are sums over all
/// partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TopicInfo {
    /// Metadata of the stream that is partition 0 of the topic.
    pub first: StreamInfo,
    pub retention: StreamRetention,
    pub partitions: u32,
    /// The number of records that were ever appended.
    pub appended: u64,
    /// The number of the topic's records, less those trimmed from its partitions. Records that only
    /// a trim of the whole log has removed are still counted.
    pub kept_records: u64,
    /// The total size of the topic's untrimmed records.
    pub kept_bytes: u64,
}

/// Describes consumer groups, one page at a time. The reply also says whether another page follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum DescribeGroups {
    /// Describes one consumer group, including its [`GroupDetails`]. The page is empty if the group
    /// does not consume the topic.
    One { topic: String, name: String },
    /// Lists the consumer groups of a topic, sorted by name. The page starts with the first name
    /// that is greater than `after`.
    List { topic: String, after: String },
    /// Lists the 256 consumer groups with the largest lag in records, in descending order. Not
    /// linearizable.
    Lagging,
}

impl Operation for DescribeGroups {
    const NAME: &'static str = "groups.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (Vec<GroupInfo>, bool);
}

/// The state of a consumer group in one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct GroupInfo {
    pub name: String,
    pub topic: String,
    /// The kind of consumer group: `kafka`, `queue` or `cursor`.
    pub kind: String,
    /// The consumer group's state as Kafka names it: `Stable`, `PreparingRebalance`, or `Empty` if
    /// the group has no members.
    pub state: String,
    /// The number of the group's members: Kafka consumers of the topic, or queue workers that
    /// currently hold records.
    pub members: u64,
    /// The number of unacknowledged records. In a partition without a committed offset, all records
    /// count.
    pub lag: u64,
    /// The age of the oldest unacknowledged record.
    pub lag_ms: u64,
    /// The longest time for which any partition has had unread records while the consumer group's
    /// cursor in that partition did not move.
    pub stalled_ms: u64,
    /// The number of partitions in which the consumer group has no cursor.
    pub uncommitted: u32,
    /// The number of records that were given to workers and are not acknowledged.
    pub unfinished: u64,
    /// The number of records that were moved to the dead-letter stream.
    pub failed: u64,
    /// Whether the work queue of any partition is full, and so delivers no new records.
    pub full: bool,
    /// The consumer group's members and partitions. `None` when groups are listed rather than
    /// described singly.
    pub details: Option<GroupDetails>,
}

/// The members and partitions of a consumer group. Included only when a single group is described.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct GroupDetails {
    pub partitions: Vec<GroupPartition>,
    /// The group's Kafka consumers, with their assigned partitions.
    pub assignments: Vec<Assignment>,
}

/// A consumer group's position in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct GroupPartition {
    pub partition: u32,
    /// The offset of the first unacknowledged record; `None` if the group has committed no offset
    /// in this partition.
    pub offset: Option<u64>,
    pub next_offset: u64,
    pub lag: u64,
    /// Time since the consumer group's cursor in this partition last moved; `None` without a
    /// cursor.
    pub still_ms: Option<u64>,
    /// The name of the dead-letter stream, if any record was moved there.
    pub dead_letters: Option<String>,
    /// The oldest records that workers have taken and not acknowledged. At most 256 are listed for
    /// the whole topic, divided equally among the partitions that have such records.
    pub unfinished: Vec<Unfinished>,
}

/// A member of a Kafka consumer group, and the topic's partitions that are assigned to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Assignment {
    pub member: String,
    /// The `group.instance.id` of a Kafka consumer that uses static membership.
    pub instance: Option<String>,
    pub client_id: String,
    pub host: String,
    /// The partitions assigned to this member. Empty during a rebalance.
    pub partitions: Vec<u32>,
}
