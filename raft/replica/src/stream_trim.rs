//! Plans the trims that the retention of streams requires.
//!
//! The leader asks for the [`DueStreams`], reads their oldest records on a thread that may block,
//! and submits the resulting [`PlannedTrims`], which share one entry. Followers only apply it, so
//! their clocks do not matter.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use graven_net::protocol::stream_retention::StreamRetention;
use graven_net::protocol::streams::StreamStart;
use graven_wal::LogReader;

use crate::stream_cursor::{StreamCursor, StreamReadError, StreamStep};
use crate::tables::stream_front::{Mark, age_ms};
use crate::tables::streams::Stream;

/// A plan ends after it has read this much. The next one continues.
const PLAN_BYTES: u64 = 256 << 20;
/// Maximum size of a read. Reads start small, because the first one is often the last.
const READ_BYTES: usize = 1 << 20;

/// The answer to [`Replica::due_streams`](crate::Replica::due_streams).
#[derive(Debug, Clone)]
pub struct DueStreams {
    /// Their visible rows.
    pub streams: Vec<Arc<Stream>>,
    /// For the streams that keep records until they are read: the offset of the slowest cursor, by
    /// stream id.
    pub(crate) read: HashMap<u64, u64>,
    /// The time by which age is judged; `None` while the clocks of the nodes are unknown.
    pub time_ms: Option<u64>,
    /// The first offset of the log.
    pub log_first: u64,
}

/// A command that trims streams; see [`Replica::submit`](crate::Replica::submit).
#[derive(Debug, Clone, Default)]
pub struct PlannedTrims(pub(crate) Vec<PlannedTrim>);

#[derive(Debug, Clone)]
pub(crate) struct PlannedTrim {
    pub(crate) id: u64,
    /// The retention that was applied. The trim is void if it has changed since.
    pub(crate) retention: StreamRetention,
    /// The offset of the slowest cursor, if it was applied. The trim is void if a cursor is before
    /// it by now.
    pub(crate) read: u64,
    pub(crate) mark: Mark,
}

impl PlannedTrims {
    /// Whether there is nothing to submit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The new first offset of stream `id`, if it is part of the plan.
    #[must_use]
    pub fn first_offset(&self, id: u64) -> Option<u64> {
        self.0.iter().find(|trim| trim.id == id).map(|trim| trim.mark.offset)
    }
}

impl DueStreams {
    /// Finds the first record that each stream keeps. Streams that cannot be read are left out, and
    /// the last such error is returned too.
    #[must_use]
    pub fn plan(&self, reader: &LogReader) -> (PlannedTrims, Option<StreamReadError>) {
        let (mut trims, mut error, mut budget) = (Vec::new(), None, PLAN_BYTES);
        for stream in &self.streams {
            match self.first_kept(reader, stream, &mut budget) {
                Ok(mark) if mark == stream.mark() => {}
                Ok(mark) => trims.push(PlannedTrim {
                    id: stream.info.id,
                    retention: stream.retention(),
                    read: self.read(stream),
                    mark,
                }),
                Err(cause) => error = Some(cause),
            }
            if budget == 0 {
                break;
            }
        }
        (PlannedTrims(trims), error)
    }

    fn read(&self, stream: &Stream) -> u64 {
        self.read.get(&stream.info.id).copied().unwrap_or(0)
    }

    fn first_kept(&self, reader: &LogReader, stream: &Stream, budget: &mut u64) -> Result<Mark, StreamReadError> {
        let (old, retention, end) = (stream.mark(), stream.retention(), stream.info.next_offset);
        let open = |offset| StreamCursor::open_from(reader, stream, (self.log_first, offset), StreamStart::Beginning);
        let (cursor, begins) = open(old.offset)?;
        // A fork's size does not include the records of its source.
        let own = stream.info.source.map_or(0, |source| source.next_offset());
        let counted = |record: &Record| if record.offset < own { 0 } else { record.bytes };
        let (mut bytes_before, mut is_whole) = (old.bytes_before, true);
        if begins > old.offset.max(own) {
            // A trim of the whole log has removed records of unknown size, so the others are
            // counted.
            bytes_before = stream.info.bytes;
            is_whole = self.walk(reader, stream, cursor.clone(), |record| {
                bytes_before = bytes_before.saturating_sub(counted(&record));
                ControlFlow::Continue(())
            })?;
        }
        let oldest_ms = self.time_ms.zip(age_ms(&retention)).map_or(0, |(time_ms, age)| time_ms.saturating_sub(age));
        let floor = stream.first_offset().max(self.read(stream));
        let mut mark = Mark { offset: end, ..Mark::default() };
        is_whole &= self.walk(reader, stream, cursor, |record| {
            let later_bytes = stream.info.bytes.saturating_sub(bytes_before + counted(&record));
            let is_surplus = retention.keep_bytes.is_some_and(|keep| later_bytes >= keep);
            let goes = record.offset < floor || record.timestamp_ms < oldest_ms || is_surplus;
            if !goes || *budget == 0 {
                // 0 would mean that the record is unknown.
                let timestamp_ms = record.timestamp_ms.max(1);
                mark = Mark { offset: record.offset, timestamp_ms, record_bytes: counted(&record), ..mark };
                return ControlFlow::Break(());
            }
            bytes_before += counted(&record);
            *budget = budget.saturating_sub(record.bytes + RECORD_COST);
            ControlFlow::Continue(())
        })?;
        let place = open(mark.offset)?.0.next_place().unwrap_or(stream.newest());
        Ok(if is_whole { Mark { bytes_before, place: place.max(self.log_first + 1), ..mark } } else { old })
    }

    /// Passes the records from `cursor` on to `visit`. Returns `false` if some have vanished.
    fn walk(
        &self,
        reader: &LogReader,
        stream: &Stream,
        mut cursor: StreamCursor,
        mut visit: impl FnMut(Record) -> ControlFlow<()>,
    ) -> Result<bool, StreamReadError> {
        let mut most = 1;
        while cursor.next_offset() < stream.info.next_offset {
            let from = cursor.next_offset();
            let frames = match cursor.read_on(reader, stream, self.log_first, most)? {
                StreamStep::Frames(frames) => frames,
                // The log was trimmed in the meantime, so the sizes would be wrong.
                StreamStep::Trimmed { .. } => return Ok(false),
            };
            for frame in frames {
                let (mut offset, timestamp_ms) = (frame.header().base_offset, frame.header().timestamp_ms);
                for group in frame.groups().map_while(Result::ok) {
                    for record in group.records() {
                        let bytes = (record.meta().len() + record.payload_len()) as u64;
                        if offset >= from && visit(Record { offset, timestamp_ms, bytes }).is_break() {
                            return Ok(true);
                        }
                        offset += 1;
                    }
                }
            }
            most = (most * 16).min(READ_BYTES);
        }
        Ok(true)
    }
}

/// What reading a record costs beyond its size, so that [`PLAN_BYTES`] also bounds empty records.
const RECORD_COST: u64 = 64;

struct Record {
    offset: u64,
    timestamp_ms: u64,
    bytes: u64,
}
