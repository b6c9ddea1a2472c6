//! Validation of appends to streams, and their effect on the table.
//!
//! Every node processes each append, so the append's header is decoded once and borrowed.

use std::sync::Arc;

use graven_frame::{Frame, FrameError, GROUP_HEADER_BYTES, Group, GroupHeader, RECORD_HEADER_BYTES, RecordRef};
use graven_protocol::streams::{STREAM_TEXT_BYTES_MAX, StreamHead, StreamHeadRef};
use graven_raft::Index;

use super::{Change, STREAM_BYTES, Streams, TableLimit, stream_of};
use crate::effect::Rejection;
use crate::features::locks::table::Locks;
use crate::features::streams::partitions::check_single;
use crate::features::streams::row::AppendSize;
use crate::features::streams::schedule::check_close;
use crate::features::streams::survey::highest_timestamp;
use crate::offsets::LogOffset;

/// A decoded append to a stream, without its records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamAppend<'a> {
    pub(crate) id: u64,
    pub(crate) head: StreamHeadRef<'a>,
    pub(crate) count: u32,
    /// The size of all records: their payloads and metadata, without the stream header `head`.
    bytes: usize,
    /// The size of the first record, counted in the same way as `bytes`.
    first_bytes: usize,
    /// The first record's metadata, without the stream header `head`.
    meta: &'a [u8],
    /// See [`StreamHead::highest_timestamp`].
    highest_ms: Option<i64>,
    /// Whether the header has a [`StreamHead::previous_count`]. Only then does the stream store
    /// this append's number of records.
    is_counted: bool,
}

impl<'a> StreamAppend<'a> {
    /// Decodes the append whose first record is `first`, with the metadata `meta`. `None` if the
    /// append belongs to no stream, or lacks a stream header.
    pub(crate) fn decode(header: &GroupHeader, first: &RecordRef<'_>, meta: &'a [u8]) -> Option<StreamAppend<'a>> {
        let id = stream_of(header.fence)?;
        let head = StreamHeadRef::decode(meta)?;
        let headers = GROUP_HEADER_BYTES + header.count as usize * RECORD_HEADER_BYTES + head.len;
        let own_meta = &meta[head.len..];
        Some(StreamAppend {
            id,
            head,
            count: header.count,
            bytes: (header.len as usize).saturating_sub(headers),
            first_bytes: own_meta.len() + first.payload_len(),
            meta: own_meta,
            highest_ms: StreamHead::highest_timestamp(meta),
            is_counted: StreamHead::previous_count(meta).is_some(),
        })
    }
}

/// Calls `visit` for each append to a stream in an entry, with the log offset of its first record.
pub(crate) fn each_append(
    frame: &Frame,
    visit: &mut dyn FnMut(LogOffset, &StreamAppend<'_>),
) -> Result<(), FrameError> {
    let mut at = LogOffset(frame.header().base_offset);
    for start in frame.group_starts() {
        let (header, first) = start?;
        if stream_of(header.fence).is_some()
            && let Some(append) = StreamAppend::decode(&header, &first, &first.borrowed_meta())
        {
            visit(at, &append);
        }
        at += u64::from(header.count);
    }
    Ok(())
}

impl Streams {
    /// Validates an append. `group` is its encoded form, with the records, and `append` is its
    /// decoded header. Returns the encoded form to write to the log, with the stream offset and the
    /// links to earlier appends filled in. The result and `append`
    /// also get the stream's highest timestamp, and the size of its previous append.
    ///
    /// # Errors
    /// Why the append is refused.
    pub(crate) fn admit(
        &self,
        append: &mut StreamAppend<'_>,
        group: &Group,
        locks: &Locks,
        now_ms: u64,
    ) -> Result<Group, Rejection> {
        let mut head = append.head;
        let stream = self.latest(append.id).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
        let is_long = |text: &str| text.len() > STREAM_TEXT_BYTES_MAX;
        let has_long = is_long(head.order) || head.producer.is_some_and(|producer| is_long(producer.id));
        if stream.info.name != head.name || has_long {
            return Err(Rejection::Malformed);
        }
        if head.lock > 0 && !locks.is_held(head.lock) {
            return Err(Rejection::LockLost);
        }

        stream.validate_borrowed(&head).map_err(Rejection::Stream)?;
        if head.closes {
            check_single(self, stream)?;
            check_close(self, append.id)?;
        }

        let growth = stream.growth(&head);
        if growth > 0 && !self.has_room(growth) {
            return Err(TableLimit::Bytes.into());
        }
        if growth > 0 && stream.owner.is_some() {
            let used = self.summary.bytes;
            let own = self.summary.bytes_by_owner.of(stream.owner);
            STREAM_BYTES.check(&format!("the creator of stream {}", head.name), used + growth, own + growth)?;
        }

        head.number = stream.info.next_offset;
        let (previous, jump) = stream.next_places();
        head.previous = previous.0;
        head.jump = jump.0;
        let mut meta = Vec::with_capacity(head.len + append.meta.len());
        head.encode(&mut meta);
        let highest_ms = highest_timestamp(group, append.meta, now_ms).max(stream.timestamp_bound());
        append.highest_ms = Some(highest_ms);
        StreamHead::set_highest_timestamp(&mut meta, highest_ms);
        StreamHead::set_previous_count(&mut meta, stream.newest_count);
        append.is_counted = StreamHead::previous_count(&meta).is_some();
        meta.extend_from_slice(append.meta);
        Ok(group.with_first_meta(&meta, group.header().fence))
    }

    /// Applies an append to its stream. `index` is the index of the append's log entry, and `at` is
    /// the log offset of the append's first record.
    pub(crate) fn append(&mut self, index: Index, append: &StreamAppend<'_>, at: LogOffset, now_ms: u64) {
        self.noted = self.noted.max(index);
        let id = append.id;
        let Some(row) = self.latest.by_id.get_mut(&id) else { return };

        let size = AppendSize { count: append.count, bytes: append.bytes, first_record_bytes: append.first_bytes };
        let mut after = row.appended(&append.head, size, at, now_ms);
        after.highest_ms = append.highest_ms;
        after.newest_count = if append.is_counted { append.count } else { 0 };
        let after = Arc::new(after);
        self.summary.replace(id, Some(row), Some(&after));
        *row = Arc::clone(&after);

        // Readers see whole entries, so only the state after an entry's last append is needed.
        if self.pending.back().is_some_and(|change| change.index == index && change.id == id) {
            self.pending.pop_back();
        }
        self.pending.push_back(Change { index, id, row: Some(after) });
    }

    /// Validates and applies an append as a leader does, using `index` as both log index and time.
    /// Returns the group to log.
    #[cfg(test)]
    pub(crate) fn lead_append(&mut self, index: Index, group: &Group, at: LogOffset) -> Group {
        let first = group.first_record();
        let meta = first.borrowed_meta();
        let mut append = StreamAppend::decode(group.header(), &first, &meta).expect("an append to a stream");
        let placed = self.admit(&mut append, group, &Locks::default(), index.0).expect("valid");
        self.append(index, &append, at, index.0);
        placed
    }
}
