//! The position at which a fork branches off its parent stream.

use graven_frame::Frame;
use graven_net::server::{ErrorCode, Failure};
use graven_protocol::streams::{StreamSource, StreamStart};
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::streams::reader::{StreamCursor, StreamStep};
use graven_replica::{LogOffset, LogPosition, StreamOffset};

use super::feed::{follow, gone, unread};
use crate::context::NodeContext;
use crate::disk::calls::with_permit;

/// Computes the position at which a new fork branches off stream `id`: `offset` plus `further`.
///
/// If `counts_records` is true, `further` is a number of records. It must stay within the append
/// that contains the record at `offset`. Otherwise `further` is a number of bytes, and must stay
/// within the record at `offset`.
pub(crate) async fn fork_point(
    context: &NodeContext,
    id: u64,
    offset: StreamOffset,
    (further, counts_records): (u32, bool),
) -> Result<StreamSource, Failure> {
    let followed = follow(context, id).await?;
    let stream = followed.stream.borrow().clone().ok_or_else(gone)?;
    let reader = context.storage.records.clone();
    let first_offset = LogOffset(context.log.view.borrow().first_offset);

    let find = move || -> Result<Option<StreamSource>, RecordReadError> {
        let open = |at: StreamOffset| StreamCursor::open(&reader, &stream, first_offset, StreamStart::Offset(at.0));
        let mut source = StreamSource { id, offset: offset.0, bytes: 0, place: 0 };
        if further > 0 {
            let (mut cursor, _) = open(offset)?;
            let StreamStep::Frames(frames) = cursor.read(&reader, &stream, first_offset, 1)? else { return Ok(None) };
            let Some((left, bytes)) = frames.first().and_then(|frame| rest_of_append(frame, offset)) else {
                return Ok(None);
            };
            if counts_records && u64::from(further) <= left {
                source.offset += u64::from(further);
            } else if !counts_records && further < bytes {
                source.bytes = further;
            } else if !counts_records && further == bytes {
                source.offset += 1;
            } else {
                return Ok(None);
            }
        }

        if let Some(last) = StreamOffset(source.next_offset()).checked_sub(1) {
            // Find the log position of the last append that the fork inherits. Readers reach the
            // inherited records through this link, so none is needed if they are all trimmed.
            let place = if last < stream.first_offset() { None } else { open(last)?.0.next_place() };
            // The link must not be later than the parent's newest append, or the fork is refused.
            // That could happen if the parent is itself an old fork without appends of its own.
            source.place = place.unwrap_or(LogPosition::NONE).min(stream.newest()).0;
        }
        Ok(Some(source))
    };

    let found =
        with_permit(&context.storage.disk_reads.old, find).await?.map_err(|error| unread(&context.storage, &error))?;
    let beyond =
        || Failure::refused(ErrorCode::Usage, "the fork would begin after the end of the append at that offset");
    found.ok_or_else(beyond)
}

/// Finds the append in `frame` that contains the record at `offset`. Returns the number of the
/// append's records from `offset` on, and the size in bytes of the record at `offset`.
fn rest_of_append(frame: &Frame, offset: StreamOffset) -> Option<(u64, u32)> {
    let mut number = StreamOffset(frame.header().base_offset);
    for group in frame.groups().map_while(Result::ok) {
        let end = number + u64::from(group.header().count);
        if offset < end {
            let record = group.records().nth(usize::try_from(offset.0.checked_sub(number.0)?).ok()?)?;
            return Some((end - offset, u32::try_from(record.payload_len()).ok()?));
        }
        number = end;
    }
    None
}
