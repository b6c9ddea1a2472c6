//! Recognises the appends that free space: tombstones for a compacted stream.

use graven_frame::{Group, RecordRef};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::streams::StreamHeadRef;

use crate::features::streams::table::{Streams, stream_of};

/// Whether `group` goes to a compacted stream, and has only tombstones.
pub(crate) fn deletes_keys(streams: &Streams, group: &Group) -> bool {
    let stream = stream_of(group.header().fence).and_then(|id| streams.latest(id));
    stream.is_some_and(|stream| stream.is_compacted()) && has_only_tombstones(group)
}

/// Whether all records of `group`, which is an append to a stream, are tombstones.
#[must_use]
pub fn has_only_tombstones(group: &Group) -> bool {
    group.records().enumerate().all(|(at, record)| is_tombstone(&record, at))
}

/// Whether `record`, which is at the position `at` of its append, is a tombstone.
fn is_tombstone(record: &RecordRef<'_>, at: usize) -> bool {
    if record.payload_len() > 0 {
        return false;
    }

    // The first record's metadata begins with the header of the append.
    let meta = record.borrowed_meta();
    let head_len = if at == 0 { StreamHeadRef::decode(&meta).map_or(0, |head| head.len) } else { 0 };
    let RecordFields { key, is_null, .. } = RecordFields::of(&meta[head_len..]);
    key.is_some() && is_null
}
