//! Finds the time of the last record that a client's trim of a stream deletes.

use graven_protocol::streams::StreamStart;

use super::directory::Entries;
use super::reader::{StreamCursor, StreamStep};
use crate::features::streams::table::Stream;
use crate::offsets::StreamOffset;
use crate::workers::archive::reader::RecordReadError;

/// The timestamp of the last record that `stream` still has before the offset `before`.
///
/// # Errors
/// The log cannot be read.
pub fn last_time_before(
    entries: &mut Entries<'_>,
    stream: &Stream,
    before: StreamOffset,
) -> Result<Option<u64>, RecordReadError> {
    let before = before.min(stream.next_offset());
    let mut low = stream.first_offset();
    let mut high = before;
    let mut last_ms = None;

    // The first probe usually finds the record. After compaction, a binary search has to follow.
    let mut probe = high.saturating_sub(1);
    while low < high {
        match first_record(entries, stream, probe)?.filter(|record| record.offset < before) {
            Some(record) => {
                last_ms = Some(record.timestamp_ms);
                low = record.offset + 1;
            }
            None => high = probe,
        }
        probe = low + high.since(low) / 2;
    }
    Ok(last_ms)
}

struct Record {
    offset: StreamOffset,
    timestamp_ms: u64,
}

/// The first record that `stream` still has at or after the offset `from`.
fn first_record(
    entries: &mut Entries<'_>,
    stream: &Stream,
    from: StreamOffset,
) -> Result<Option<Record>, RecordReadError> {
    let (mut cursor, _) = StreamCursor::open_in(entries, stream, StreamStart::Offset(from.0))?;
    while cursor.next_offset() < stream.next_offset() {
        let next = cursor.next_offset();
        let frames = match cursor.read_on(entries, stream, 1)? {
            StreamStep::Frames(frames) | StreamStep::Compacted { frames, .. } => frames,
            StreamStep::Trimmed { .. } => Vec::new(),
        };

        if let Some(frame) = frames.iter().find(|frame| frame.next_offset() > next.0) {
            let header = frame.header();
            return Ok(Some(Record {
                offset: next.max(StreamOffset(header.base_offset)),
                timestamp_ms: header.timestamp_ms,
            }));
        }
        if cursor.next_offset() == next {
            break;
        }
    }
    Ok(None)
}
