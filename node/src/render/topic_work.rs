//! JSON of the cursors and work queues of topics, shared by the command line and HTTP.

use graven_protocol::topic_work::{PartitionCursor, TopicCursorInfo};
use graven_protocol::topics::partition_name;
use graven_protocol::work::dead_letter_stream;
use serde_json::{Value, json};

/// Adds the field `partition` to the JSON object in the last line of `out`.
pub fn add_partition(out: &mut Vec<u8>, partition: u32) {
    out.truncate(out.len() - "}\n".len());
    out.extend(format!(",\"partition\":{partition}}}\n").as_bytes());
}

/// The streams to which a topic's cursor has moved dead letters.
#[must_use]
pub fn dead_letter_streams(info: &TopicCursorInfo) -> Vec<String> {
    let name = |cursor: &PartitionCursor| dead_letter_stream(&partition_name(&info.topic, cursor.partition));
    info.partitions.iter().filter(|cursor| cursor.failed > 0).map(name).collect()
}

/// Formats a topic's cursor as JSON for a list of cursors. The JSON omits the cursor's unfinished
/// records.
#[must_use]
pub fn json_listed(info: &TopicCursorInfo) -> Value {
    let TopicCursorInfo { name, topic, lag, lag_ms, still_ms, workers, failed, full, partitions, .. } = info;
    json!({
        "name": name, "topic": topic, "lag": lag, "lag_ms": lag_ms, "still_ms": still_ms, "workers": workers,
        "failed": failed, "full": full, "dead_letters": dead_letter_streams(info), "partitions": partitions,
    })
}

/// Formats a topic's cursor as JSON, including the cursor's unfinished records.
#[must_use]
pub fn json_info(info: &TopicCursorInfo) -> Value {
    let unfinished = info.unfinished.iter().map(|(partition, record)| {
        let mut record = json!(record);
        record["partition"] = json!(partition);
        record
    });
    let mut value = json_listed(info);
    value["unfinished"] = unfinished.collect();
    value
}

/// The offsets of a topic's cursor, by partition.
#[must_use]
pub fn json_offsets(name: &str, topic: &str, offsets: &[Option<u64>]) -> Value {
    let partitions =
        offsets.iter().enumerate().map(|(partition, offset)| json!({"partition": partition, "offset": offset}));
    json!({"name": name, "topic": topic, "partitions": partitions.collect::<Value>()})
}
