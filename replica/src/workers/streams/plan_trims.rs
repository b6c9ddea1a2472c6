//! Plans the [trims](crate::features::streams::trim) of streams, by reading their oldest records.

use std::ops::ControlFlow;
use std::sync::Arc;

use graven_protocol::streams::StreamStart;

use super::directory::Entries;
use super::part::{Before, Start};
use super::reader::{StreamCursor, StreamStep};
use crate::features::retention::kept::FirstKept;
use crate::features::streams::front::{Mark, Reading, age_ms};
use crate::features::streams::table::Stream;
use crate::features::streams::trim::{DueStreams, PlannedTrim, PlannedTrims, has_expired};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::{RecordReadError, RecordReader};
use crate::workers::archive::remote::ObjectFault;

/// Maximum bytes of records to read in one round of planning trims. The next round does the rest.
const PLAN_BYTES: u64 = 256 << 20;

/// Maximum size of one read of a stream. Reads start small and grow, because often only the first
/// few records are needed.
const READ_BYTES: usize = 1 << 20;

/// Bytes added to each record's size when it is counted against [`PLAN_BYTES`]. This bounds the
/// number of records read even if they are empty.
const RECORD_COST: u64 = 64;

impl PlannedTrims {
    /// Builds trim commands that only update the sizes of `streams` after compaction, and remove no
    /// records. The bytes that compaction removed are counted as trimmed bytes. Skips streams that
    /// are unreadable or have a trim pending.
    pub(crate) fn recounting<'a>(
        reader: &RecordReader,
        streams: impl Iterator<Item = &'a Stream>,
        log_first: LogOffset,
    ) -> PlannedTrims {
        let recount = |stream: &Stream| {
            let entries = &mut Entries::new(reader, log_first);
            let old = stream.mark();
            let (mut cursor, begins) = StreamCursor::open_in(entries, stream, StreamStart::Beginning).ok()?;
            let place = cursor.next_place().filter(|_| begins == old.offset)?.max(LogPosition::of(log_first));
            let bytes_before = stream.info.bytes.saturating_sub(cursor.count_bytes(entries, stream).ok()??);
            let mark = Mark { bytes_before, place, ..old };
            (mark != old).then_some(PlannedTrim {
                id: stream.info.id,
                retention: stream.retention(),
                read: StreamOffset::ZERO,
                mark,
                last_ms: None,
                needs_sample: false,
            })
        };
        PlannedTrims(streams.filter_map(recount).collect())
    }
}

impl DueStreams {
    /// Computes how far to trim each stream, by reading its oldest records. Skips streams that
    /// cannot be read. Returns the planned trims and the last read error, if any.
    #[must_use]
    pub fn plan(&self, reader: &RecordReader) -> (PlannedTrims, Option<RecordReadError>) {
        let mut trims = Vec::new();
        let mut error = None;
        let mut budget = PLAN_BYTES;

        for stream in &self.streams {
            let Reading { trim_bound: read, needs_sample } = self.reading(stream);
            match self.first_kept(reader, stream, &mut budget) {
                Ok(Cut { mark, .. }) if mark == stream.mark() && !needs_sample => {}
                Ok(Cut { mark, last_ms }) => trims.push(PlannedTrim {
                    id: stream.info.id,
                    retention: stream.retention(),
                    read,
                    mark,
                    last_ms,
                    needs_sample,
                }),
                Err(cause) => error = Some(cause),
            }
            if budget == 0 {
                break;
            }
        }
        (PlannedTrims(trims), error)
    }

    /// Finds the first record that each stream keeps by its own retention. Skips streams that
    /// cannot be read.
    #[must_use]
    pub fn find_first_kept(&self, reader: &RecordReader) -> FirstKept {
        let mut budget = PLAN_BYTES;
        let find = |stream: &Arc<Stream>| {
            let Cut { mark, .. } = self.first_kept(reader, stream, &mut budget).ok()?;
            let first = Start::at(mark.offset.max(stream.first_offset()));
            let entries = &mut Entries::new(reader, self.log_first);
            let (_, found) = StreamCursor::open_at(entries, stream, first, LogOffset::ZERO).ok()?;
            let offset = found.map_or(self.log_end, |found| found.log_offset);
            Some((stream.info.id, (stream.retention(), offset)))
        };
        FirstKept(self.streams.iter().filter_map(find).collect())
    }

    fn reading(&self, stream: &Stream) -> Reading {
        let id = stream.info.id;
        let replay_ms = self.time_for(id).map_or(0, |_| self.replay_ms);
        stream.reading(self.read.get(&id).copied().unwrap_or(StreamOffset::ZERO), replay_ms)
    }

    fn first_kept(&self, reader: &RecordReader, stream: &Stream, budget: &mut u64) -> Result<Cut, RecordReadError> {
        let old = stream.mark();
        let mut cut = self.first_kept_from(reader, stream, old.offset, budget);
        let has_met_loss = matches!(cut, Ok(None) | Err(RecordReadError::Bucket(ObjectFault::Damaged(_))));
        if has_met_loss && old.offset < stream.first_offset() {
            // The scan may have failed on a lost archive file that holds only records which a
            // client has already trimmed. Retry from the stream's first untrimmed offset.
            cut = self.first_kept_from(reader, stream, stream.first_offset(), budget);
        }
        Ok(cut?.unwrap_or(Cut { mark: old, last_ms: None }))
    }

    /// Finds the first record to keep, scanning from the offset `from`. `None` if the scan hit
    /// missing records.
    fn first_kept_from(
        &self,
        reader: &RecordReader,
        stream: &Stream,
        from: StreamOffset,
        budget: &mut u64,
    ) -> Result<Option<Cut>, RecordReadError> {
        let old = stream.mark();
        let open = |offset| {
            StreamCursor::open_from(&mut Entries::new(reader, self.log_first), stream, offset, StreamStart::Beginning)
        };
        let (cursor, begins) = open(from)?;

        // A fork's size does not include the records that it inherited from its source stream.
        let own = stream.info.source.map_or(StreamOffset::ZERO, |source| StreamOffset(source.next_offset()));
        let counted = |record: &Record| if record.offset < own { 0 } else { record.bytes };
        let mut bytes_before = old.bytes_before;
        let mut is_whole = true;
        if stream.may_have_gaps() {
            // Recount the stream's bytes: compaction may have removed records since the last count.
            let left = cursor.clone().count_bytes(&mut Entries::new(reader, self.log_first), stream)?;
            bytes_before = stream.info.bytes.saturating_sub(left.unwrap_or(0));
            is_whole = left.is_some();
        } else if begins > old.offset.max(own) {
            // Some of this stream's records were removed, for example by a trim of the whole log,
            // so their size cannot be read. Compute it as the stream's total size minus the size of
            // the remaining records.
            bytes_before = stream.info.bytes;
            is_whole = self.walk(reader, stream, cursor.clone(), |record| {
                bytes_before = bytes_before.saturating_sub(counted(&record));
                ControlFlow::Continue(())
            })?;
        }

        let retention = stream.retention();
        let time_ms = self.time_for(stream.info.id);
        let oldest_ms = time_ms.zip(age_ms(&retention)).map_or(0, |(time_ms, age)| time_ms.saturating_sub(age));
        let mut trim_bound = stream.first_offset().max(self.reading(stream).trim_bound);
        if self.expired_before > self.log_first && has_expired(stream, self.expired_before) {
            let unexpired = &mut Entries::new(reader, self.expired_before);
            let (_, first_unexpired) = StreamCursor::open_in(unexpired, stream, StreamStart::Beginning)?;
            trim_bound = trim_bound.max(first_unexpired);
        }

        let mut mark = Mark { offset: stream.next_offset(), ..Mark::default() };
        let mut last_ms = None;
        is_whole &= self.walk(reader, stream, cursor, |record| {
            let later_bytes = stream.info.bytes.saturating_sub(bytes_before + counted(&record));
            let is_surplus = retention.keep_bytes.is_some_and(|keep| later_bytes >= keep);
            let is_trimmed = record.offset < trim_bound || record.timestamp_ms < oldest_ms || is_surplus;
            if !is_trimmed || *budget == 0 {
                // Avoid timestamp 0, which in a `Mark` means "not looked up yet".
                let timestamp_ms = record.timestamp_ms.max(1);
                // If compaction left a gap of offsets just before this record, trim only up to the
                // start of the gap. Otherwise a consumer positioned in the gap would get an
                // out-of-range error.
                let offset = record.gap_begins.max(trim_bound).min(record.offset);
                mark = Mark { offset, timestamp_ms, record_bytes: counted(&record), ..mark };
                return ControlFlow::Break(());
            }

            last_ms = Some(record.timestamp_ms);
            bytes_before += counted(&record);
            *budget = budget.saturating_sub(record.bytes + RECORD_COST);
            ControlFlow::Continue(())
        })?;

        let (cursor, _) = open(mark.offset)?;
        let place = cursor.next_place().unwrap_or(stream.newest()).max(LogPosition::of(self.log_first));
        let trimmed_end = self.trimmed_end(reader, stream, mark.offset).unwrap_or(LogOffset::ZERO);
        Ok(is_whole.then_some(Cut { mark: Mark { bytes_before, place, trimmed_end, ..mark }, last_ms }))
    }

    /// Computes [`Mark::trimmed_end`], the log offset after the last trimmed record, for a trim up
    /// to the stream offset `first`.
    ///
    /// Best effort: a read error returns `None`, so that it does not block the trim. A reader may
    /// then be told that it lost records although it lost none.
    fn trimmed_end(&self, reader: &RecordReader, stream: &Stream, first: StreamOffset) -> Option<LogOffset> {
        if first == stream.mark().offset {
            return Some(stream.mark().trimmed_end);
        }

        let entries = &mut Entries::new(reader, self.log_first);
        if !stream.may_have_gaps() && links_to_end(entries, stream, first).ok()? {
            return None;
        }
        if first == stream.next_offset()
            && let Some(end) = stream.log_end()
        {
            return Some(end);
        }

        let last = Start::at(first.checked_sub(1)?);
        let (_, found) = StreamCursor::open_at(entries, stream, last, LogOffset::ZERO).ok()?;
        let found = found?;
        if found.next == last.offset {
            return Some(found.log_offset.next());
        }

        // The last record to trim is already gone, so the search returned a later record.
        Some(found.earlier_records_end())
    }

    /// Calls `visit` for each record from `cursor` onwards, until `visit` returns `Break`. Returns
    /// `false` if a concurrent trim of the log removed some of the records.
    fn walk(
        &self,
        reader: &RecordReader,
        stream: &Stream,
        mut cursor: StreamCursor,
        mut visit: impl FnMut(Record) -> ControlFlow<()>,
    ) -> Result<bool, RecordReadError> {
        let mut max_bytes = 1;
        let mut gap_begins = cursor.next_offset();
        while cursor.next_offset() < stream.next_offset() {
            let from = cursor.next_offset();
            let frames = match cursor.read_on(&mut Entries::new(reader, self.log_first), stream, max_bytes)? {
                StreamStep::Frames(frames) | StreamStep::Compacted { frames, .. } => frames,
                // The log was trimmed during this scan, so the caller's byte counts would be wrong.
                StreamStep::Trimmed { .. } => return Ok(false),
            };

            for frame in frames {
                let mut offset = StreamOffset(frame.header().base_offset);
                let timestamp_ms = frame.header().timestamp_ms;
                for group in frame.groups().map_while(Result::ok) {
                    for record in group.records() {
                        let bytes = (record.meta().len() + record.payload_len()) as u64;
                        if offset >= from && visit(Record { offset, gap_begins, timestamp_ms, bytes }).is_break() {
                            return Ok(true);
                        }
                        offset += 1;
                        gap_begins = gap_begins.max(offset);
                    }
                }
            }
            max_bytes = (max_bytes * 16).min(READ_BYTES);
        }
        Ok(true)
    }
}

/// Whether the append at the stream offset `first` tells where the record before that offset lies
/// in the log, or will tell once it is written.
fn links_to_end(entries: &mut Entries<'_>, stream: &Stream, first: StreamOffset) -> Result<bool, RecordReadError> {
    let (_, found) = StreamCursor::open_at(entries, stream, Start::at(first), LogOffset::ZERO)?;
    Ok(match found {
        Some(found) => matches!(found.before, Before::Record(_)),
        None => (1..=u32::from(u16::MAX)).contains(&stream.newest_count),
    })
}

/// The boundary between the records that a trim deletes and those that it keeps.
struct Cut {
    mark: Mark,
    /// The timestamp of the last record before `mark`, if the search has passed one.
    last_ms: Option<u64>,
}

struct Record {
    offset: StreamOffset,
    /// The stream offset after the previous surviving record. Compaction has removed all records
    /// between that offset and this record.
    gap_begins: StreamOffset,
    timestamp_ms: u64,
    bytes: u64,
}
