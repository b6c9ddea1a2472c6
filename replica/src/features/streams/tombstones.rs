//! Recognises the appends that free space: tombstones for a compacted stream.

use graven_frame::Group;
use graven_protocol::streams::StreamHeadRef;

use crate::features::streams::survey::{is_tombstone, survey};
use crate::features::streams::table::{Streams, stream_of};

/// Whether `group` goes to a compacted stream, and has only tombstones.
pub(crate) fn deletes_keys(streams: &Streams, group: &Group) -> bool {
    let stream = stream_of(group.header().fence).and_then(|id| streams.latest(id));
    stream.is_some_and(|stream| stream.is_compacted()) && has_only_tombstones(group)
}

/// Whether all records of `group`, which is an append to a stream, are tombstones.
#[must_use]
pub fn has_only_tombstones(group: &Group) -> bool {
    // The first record's metadata begins with the header of the append.
    let first = group.first_record();
    let meta = first.borrowed_meta();
    let head_len = StreamHeadRef::decode(&meta).map_or(0, |head| head.len);
    is_tombstone(&meta[head_len..], first.payload_len()) && survey(group).are_tombstones
}
