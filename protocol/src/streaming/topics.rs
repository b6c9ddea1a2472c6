//! Topics, which are streams with partitions, and Kafka's idempotent producers.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::stream_retention::{CreateStream, StreamChanges};
use super::streams::{Producer, ProducerRef};
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Name of an internal topic setting. The leader sets it when partitions are added to a topic that
/// already has records. Clients can neither see nor change the setting.
pub const HAS_GROWN: &str = "graven.grown";
/// Maximum number of partitions of a topic.
pub const PARTITIONS_MAX: u32 = 1024;
/// Maximum size of a topic's settings, names and values together.
pub const SETTINGS_BYTES_MAX: usize = 4096;

/// A topic's Kafka configuration, by setting name. The cluster acts on some settings, such as
/// `max.compaction.lag.ms`, and only stores the others.
pub type Settings = BTreeMap<String, String>;

/// The name of a partition's stream: `topic` for partition 0, otherwise `topic/partition`.
#[must_use]
pub fn partition_name(topic: &str, partition: u32) -> String {
    if partition == 0 { topic.to_owned() } else { format!("{topic}/{partition}") }
}

/// The refusal of a read, cursor, work queue or trim that names a topic of several partitions as a
/// stream, and so would cover only partition 0.
#[must_use]
pub fn named_as_stream(topic: &str, partitions: u32) -> crate::Failure {
    let message = format!("{topic:?} is a topic of {partitions} partitions, not one stream; {NAME_THE_TOPIC}");
    crate::Failure::refused(crate::ErrorCode::Usage, message).with("partitions", u64::from(partitions))
}

/// The failure of a reader or worker whose stream has become a topic of several partitions.
#[must_use]
pub fn became_topic(stream: &str, partitions: u32) -> crate::Failure {
    let message = format!("the stream {stream:?} has become a topic of {partitions} partitions; {NAME_THE_TOPIC}");
    crate::Failure::refused(crate::ErrorCode::Conflict, message).with("partitions", u64::from(partitions))
}

const NAME_THE_TOPIC: &str = "name the whole topic with --topic, or one partition with --topic and --partition (in \
    Rust: the calls for topics, or `Client::partition`)";

/// Splits a stream name into topic and partition number; the inverse of [`partition_name`].
#[must_use]
pub fn split_partition(name: &str) -> (&str, u32) {
    let is_plain = |number: &str| number.starts_with(|digit| matches!(digit, '1'..='9'));
    let split = name.rsplit_once('/').filter(|(_, number)| is_plain(number));
    split.and_then(|(topic, number)| Some((topic, number.parse().ok()?))).unwrap_or((name, 0))
}

/// Creates a stream together with its partitions, atomically. The reply has the stream's id, and
/// whether this request created it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateTopic {
    /// The definition of partition 0. The other partitions inherit its content type and retention.
    pub stream: CreateStream,
    pub partitions: u32,
    pub settings: Settings,
}

impl Operation for CreateTopic {
    const NAME: &'static str = "topics.create";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// Creates a stream or a topic, so that a retry can tell its own first attempt from another
/// client's request. The reply says whether a request with this nonce has created the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateOnce {
    pub topic: CreateTopic,
    pub is_compacted: bool,
    /// A random number, which is the same in all attempts.
    pub nonce: NonZeroU64,
}

impl Operation for CreateOnce {
    const NAME: &'static str = "topics.create_once";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = bool;
}

/// Changes a topic; `None` leaves a property as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTopic {
    /// The stream id of the topic's partition 0.
    pub id: u64,
    /// The new number of partitions, which can only grow.
    pub partitions: Option<u32>,
    /// If set, replaces all Kafka settings of the topic.
    pub settings: Option<Settings>,
    /// Changes of retention and idle timeout, applied to every partition.
    pub changes: StreamChanges,
}

impl Operation for ChangeTopic {
    const NAME: &'static str = "topics.change";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = ();
}

impl Producer {
    /// Creates the `Producer` for an idempotent Kafka producer. The sequence numbers of such a
    /// producer count records, not appends.
    #[must_use]
    pub fn of_kafka(id: u64, epoch: u16, sequence: u32) -> Producer {
        Producer { id: format!("\0{id:x}"), epoch: epoch.into(), sequence: sequence.into() }
    }

    /// The id that was passed to [`Producer::of_kafka`]; `None` for any other producer.
    #[must_use]
    pub fn kafka_id(&self) -> Option<u64> {
        self.borrowed().kafka_id()
    }
}

impl ProducerRef<'_> {
    /// See [`Producer::kafka_id`].
    #[must_use]
    pub fn kafka_id(&self) -> Option<u64> {
        u64::from_str_radix(self.id.strip_prefix('\0')?, 16).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_numbers_name_partitions() {
        assert_eq!(split_partition(&partition_name("a/b", 12)), ("a/b", 12));
        for name in ["a", "a/0", "a/01", "a/+1", "a/1x", "a/99999999999"] {
            assert_eq!(split_partition(name), (name, 0));
        }
    }
}
