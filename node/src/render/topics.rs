//! Topics and their groups as JSON, for commands and HTTP alike.

use graven_protocol::scheduled::Scheduled;
use graven_protocol::topic_info::{GroupInfo, PartitionInfo, TopicInfo};
use serde::Serialize;
use serde_json::{Value, json};

use crate::render::{JsonRetention, JsonStream};

/// The JSON fields of a stream's description that apply to the whole topic to which the stream
/// belongs.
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

/// Formats a consumer group as JSON. The group's details, if any, become fields of the same object.
pub fn json_group(group: &GroupInfo) -> Value {
    let mut value = json!(group);
    if let Some(fields) = value.as_object_mut()
        && let Some(Value::Object(details)) = fields.remove("details")
    {
        fields.extend(details);
    }
    value
}

/// Like [`json_topic`], but marks `kept_records` and `kept_bytes` as upper bounds if the log begins
/// after offset 0. The replicated state does not track how much of each topic a log trim removed.
pub fn json_topic_in_log(topic: &TopicInfo, log_first_offset: u64) -> Value {
    let mut value = json_topic(topic);
    if log_first_offset > 0 {
        value["kept_is_upper_bound"] = true.into();
    }
    value
}

/// Formats a topic as JSON for a list of topics. The JSON has no offsets, because offsets exist
/// only per partition.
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
