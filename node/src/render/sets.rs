//! Records of topics and prefixes as JSON, for commands and HTTP.

use std::io::Write as _;

use graven_protocol::stream_sets::partition_of;
use serde_json::json;

use crate::render::{Preview, json_preview};

/// What a read covers: the log, a stream, a partition, a topic or a prefix. This decides which
/// position fields each record's JSON has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Selection {
    /// The whole log, or one stream.
    #[default]
    Plain,
    /// One partition, with its own offsets.
    Partition(u32),
    /// All partitions of the topic with this name.
    Topic(String),
    /// All streams whose names start with a given prefix.
    Prefix,
}

/// The position and time of a record, as its reader reports them.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    /// The record's offset in its stream if a single stream is read, and otherwise its offset in
    /// the log.
    pub offset: u64,
    /// The time of the append, in milliseconds since 1970.
    pub timestamp: u64,
    /// The name of the record's stream, and the record's offset in that stream. `None` if a single
    /// stream is read.
    pub stream: Option<(&'a str, u64)>,
}

impl Selection {
    /// Whether the read covers several streams. Such a read uses log offsets instead of stream
    /// offsets.
    pub fn is_set(&self) -> bool {
        matches!(self, Selection::Topic(_) | Selection::Prefix)
    }

    /// Appends a record to `out` as a line of JSON.
    pub fn json(&self, out: &mut Vec<u8>, place: Place<'_>, (meta, payload): (&[u8], &[u8]), preview: Preview) {
        let (name, stream_offset) = place.stream.unzip();
        let (offset, stream, partition) = match self {
            Selection::Plain => {
                return json_preview(out, (place.offset, place.timestamp, name), meta, payload, preview);
            }
            Selection::Partition(number) => (None, None, Some(*number)),
            Selection::Topic(topic) => (stream_offset, None, name.map(|name| partition_of(topic, name))),
            Selection::Prefix => (stream_offset, name, None),
        };
        json_preview(out, (offset.unwrap_or(place.offset), place.timestamp, stream), meta, payload, preview);

        out.truncate(out.len() - "}\n".len());
        // Writing into memory cannot fail.
        if let Some(partition) = partition {
            let _ = write!(out, ",\"partition\":{partition}");
        }
        if self.is_set() {
            let _ = write!(out, ",\"log_offset\":{}", place.offset);
        }
        out.extend_from_slice(b"}\n");
    }

    /// The JSON line that reports lost records in a read of several streams: `stream` was trimmed
    /// up to the stream offset `to` before those records were read. Only a prefix can have several
    /// streams of one name, so only its line has the `id`.
    pub fn json_trimmed(&self, stream: &str, id: Option<u64>, to: u64) -> String {
        match (self, id) {
            (Selection::Topic(topic), _) => json!({"trimmed": {"partition": partition_of(topic, stream), "to": to}}),
            (_, Some(id)) => json!({"trimmed": {"stream": stream, "stream_id": id, "to": to}}),
            (_, None) => json!({"trimmed": {"stream": stream, "to": to}}),
        }
        .to_string()
    }
}
