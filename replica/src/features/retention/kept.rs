//! Refuses a client's trim of the log if it would delete records that a stream keeps by its own
//! retention.
//!
//! The stream table has only a lower bound of where those records begin. So the leader first reads
//! the exact offsets on another thread ([`FirstKept`]), and then decides with the table at the end
//! of its log. A stream that was not read, or whose retention has changed since, counts by its
//! bound.

use std::collections::HashMap;

use graven_protocol::stream_retention::StreamRetention;
use graven_protocol::{ErrorCode, Failure};

use crate::effect::Rejection;
use crate::features::streams::table::Streams;
use crate::features::work::slowest::topic_of;
use crate::offsets::LogOffset;

/// Maximum number of streams that a refusal names.
const NAMES_MAX: usize = 10;

/// For some streams, by id: a retention, and the log offset of the first record that it keeps.
#[derive(Debug, Clone, Default)]
pub struct FirstKept(pub(crate) HashMap<u64, (StreamRetention, LogOffset)>);

/// The refusal of a trim up to `before`; `None` if no stream keeps a record before that offset.
pub(super) fn kept_refusal(streams: &Streams, before: LogOffset, read: &FirstKept) -> Option<Rejection> {
    let mut names: Vec<&str> = Vec::new();
    let mut offset = before;
    let mut has_more = false;

    for (bound, stream) in streams.keeping_before(before) {
        let exact = read.0.get(&stream.info.id).filter(|(retention, _)| *retention == stream.retention());
        let first = exact.map_or(bound, |(_, first)| *first);
        if first >= before {
            continue;
        }

        offset = offset.min(first);
        let name = topic_of(streams, stream);
        if names.len() == NAMES_MAX && !names.contains(&name) {
            // The remaining streams begin no earlier than this bound.
            offset = offset.min(bound);
            has_more = true;
            break;
        } else if !names.contains(&name) {
            names.push(name);
        }
    }
    if names.is_empty() {
        return None;
    }

    let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    let more = if has_more { " and others" } else { "" };
    let message = format!(
        "nothing was trimmed: these streams keep records from offset {offset} on by their own retention: {}{more}; \
        trim before that offset, trim those streams with `graven stream trim`, or delete their records too with `graven trim --force`",
        names.join(", ")
    );
    Some(Failure::refused(ErrorCode::Conflict, message).with("kept_offset", offset.0).into())
}
