//! Topics and their groups as JSON, for commands and HTTP alike.

use graven_protocol::scheduled::Scheduled;
use graven_protocol::topic_info::{GroupInfo, PartitionInfo, TopicInfo};
use serde::Serialize;
use serde_json::{Value, json};

use crate::render::{JsonRetention, JsonStream};

/// The fields of a stream's description that concern its whole topic.
#[derive(Serialize)]
pub struct JsonWhole<'a> {
    partitions: &'a [PartitionInfo],
    /// The number of records that can be read, in all partitions.
    pub records: u64,
    groups: Vec<Value>,
    #[serde(flatten)]
    scheduled: Scheduled,
}

impl<'a> JsonWhole<'a> {
    /// Sums up the records of the partitions.
    pub fn of(partitions: &'a [PartitionInfo], groups: &[GroupInfo], scheduled: Scheduled) -> JsonWhole<'a> {
        let records = partitions.iter().map(PartitionInfo::records).sum();
        JsonWhole { partitions, records, groups: groups.iter().map(json_group).collect(), scheduled }
    }
}

/// A group as JSON. Its details, if any, are flattened into the same object.
pub fn json_group(group: &GroupInfo) -> Value {
    let mut value = json!(group);
    if let Some(fields) = value.as_object_mut()
        && let Some(Value::Object(details)) = fields.remove("details")
    {
        fields.extend(details);
    }
    value
}

/// A topic in a list. It has no offsets, because each partition has its own.
pub fn json_topic(topic: &TopicInfo) -> Value {
    #[derive(Serialize)]
    struct Shared<'a> {
        #[serde(flatten)]
        stream: JsonStream<'a>,
        #[serde(flatten)]
        retention: JsonRetention,
    }
    let mut value =
        json!(Shared { stream: JsonStream::of(&topic.first), retention: JsonRetention::of(topic.retention) });
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| name != "next_offset" && name != "bytes");
        let sums = [
            ("id", topic.first.id),
            ("partitions", topic.partitions.into()),
            ("appended", topic.appended),
            ("kept_records", topic.kept_records),
            ("kept_bytes", topic.kept_bytes),
        ];
        fields.extend(sums.map(|(name, number)| (name.to_owned(), number.into())));
    }
    value
}
