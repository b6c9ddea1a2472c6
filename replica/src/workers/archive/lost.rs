//! Decides whether an archive file that cannot be read is still needed.
//!
//! Each append to a stream stores the positions of earlier appends to that stream. If these links
//! lead into the file, the stream has records there. Records outside of streams have no such links,
//! so a file that may contain them is needed until the log is trimmed.

use graven_protocol::streams::StreamStart;

use super::reader::RecordReader;
use crate::features::archive::holders::PlanInput;
use crate::features::archive::table::{ArchiveFile, FileClass};
use crate::features::streams::table::Stream;
use crate::offsets::LogPosition;
use crate::workers::streams::reader::StreamCursor;

/// Returns a stream that may still have live records in `file`, if there is one.
pub(super) fn stream_in<'a>(records: &RecordReader, input: &'a PlanInput, file: &ArchiveFile) -> Option<&'a Stream> {
    let from = file.first_offset().max(input.first_offset);
    let may_have_records = |stream: &&Stream| {
        // Finds the stream's first record at or after the start of the file.
        let open = || StreamCursor::open(records, stream, from, StreamStart::Beginning);
        let is_after_file = |place: LogPosition| place >= LogPosition::of(file.next_offset());
        stream.newest() >= LogPosition::of(from)
            && (file.class() == FileClass::Main || stream.may_have_gaps())
            && !open().is_ok_and(|(cursor, _)| cursor.next_place().is_none_or(is_after_file))
    };
    input.streams.iter().map(|stream| &**stream).filter(|stream| !stream.info.is_dropped).find(may_have_records)
}
