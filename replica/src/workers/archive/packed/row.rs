//! A row of a packed file's index.

use std::ops::Range;

use super::batch::{ArchivedBatch, CLEAN, DIRTY, PLAIN};
use super::numbers::{Extent, put_numbers, read_numbers};
use crate::codec::Fields;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};

/// An index row: describes consecutive appends of one stream that are stored in one block.
///
/// A row stays when compaction removes its records, so that the links between appends still lead
/// through it. A missing record counts as compacted, rather than lost, only if a row covers its
/// offset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) stream: u64,
    /// The stream offsets that this row covers, including those of records removed by compaction.
    pub(crate) offsets: Range<StreamOffset>,
    /// The log position of the row's first append; only a lower bound if that append was removed.
    pub(crate) first: LogPosition,
    /// The log position of the row's last append.
    pub(crate) last: LogPosition,
    /// The log offset after the last append.
    pub(crate) log_end: LogOffset,
    /// The log position of the stream's last append before this row.
    pub(crate) previous: LogPosition,
    /// The log position of the oldest append that any of the row's appends links to.
    pub(crate) jump: LogPosition,
    /// The timestamp of the log entry that holds the row's last append.
    pub(crate) last_ms: u64,
    /// The stream's highest timestamp up to the row's last append; see
    /// [`ArchivedBatch::highest_ms`].
    pub(crate) highest_ms: i64,
    /// The number of records that compaction has not removed, and the size of their metadata and
    /// payloads.
    pub(crate) records: u64,
    pub(crate) record_bytes: u64,
    /// The encoded size of the appends that this index row describes, before compression.
    pub(crate) stored_bytes: u64,
    /// The part of `stored_bytes` that is not compacted yet ([`DIRTY`]).
    pub(crate) dirty_bytes: u64,
    /// The timestamp of the first uncompacted append that this index row describes. Meaningless if
    /// `dirty_bytes` is 0.
    pub(crate) dirty_ms: u64,
    /// The earliest time at which a tombstone in this index row began its retention period; 0 if
    /// none has. See [`ArchivedBatch::cleaned_ms`].
    pub(crate) tombstones_ms: u64,
    pub(crate) block: Extent,
}

impl Row {
    /// Creates the row for a single append. [`Row::summing`] fills in the counts and sizes later.
    pub(crate) fn of(batch: &ArchivedBatch) -> Row {
        let (previous, jump) = batch.head().map_or((0, 0), |head| (head.previous, head.jump));
        Row {
            stream: batch.stream,
            offsets: batch.number..batch.end(),
            first: batch.place(),
            last: batch.place(),
            log_end: batch.log_end(),
            previous: LogPosition(previous),
            jump: LogPosition(jump),
            last_ms: batch.timestamp_ms,
            highest_ms: batch.highest_ms(),
            ..Row::default()
        }
    }

    /// Estimates the compressed size of the appends that this index row describes, as their
    /// proportional share of the compressed block.
    pub(crate) fn compressed_bytes(&self) -> f64 {
        self.stored_bytes as f64 * self.block.len as f64 / self.block.raw_bytes.max(1) as f64
    }

    /// Whether compaction has removed any record.
    pub(crate) fn has_gaps(&self) -> bool {
        self.stream != PLAIN && self.records < self.offsets.end.since(self.offsets.start)
    }

    /// The index range of this row's appends in its decoded `block`.
    pub(crate) fn within(&self, block: &[ArchivedBatch]) -> Range<usize> {
        let start = block.partition_point(|batch| (batch.stream, batch.place()) < (self.stream, self.first));
        let end = block.partition_point(|batch| (batch.stream, batch.place()) <= (self.stream, self.last));
        start..end
    }

    /// Returns this row with its counts and sizes computed from `batches`.
    pub(super) fn summing(self, batches: &[ArchivedBatch]) -> Row {
        let dirty = || batches.iter().filter(|batch| batch.cleaned_ms == DIRTY);
        let mut records = 0;
        let mut record_bytes = 0;
        for (count, bytes) in batches.iter().map(ArchivedBatch::remaining) {
            records += count;
            record_bytes += bytes;
        }

        Row {
            records,
            record_bytes,
            stored_bytes: batches.iter().map(ArchivedBatch::stored_bytes).sum(),
            dirty_bytes: dirty().map(ArchivedBatch::stored_bytes).sum(),
            dirty_ms: dirty().next().map_or(self.last_ms, |batch| batch.timestamp_ms),
            tombstones_ms: batches.iter().map(|batch| batch.cleaned_ms).filter(|ms| *ms > CLEAN).min().unwrap_or(0),
            ..self
        }
    }

    /// Makes this row end where `later` ends, by copying the fields that describe the last append.
    pub(crate) fn end_like(&mut self, later: &Row) {
        self.offsets.end = later.offsets.end;
        self.last = later.last;
        self.log_end = later.log_end;
        self.last_ms = later.last_ms;
        self.highest_ms = later.highest_ms;
    }

    /// Merges the stream's next row into this row if their offsets are contiguous. Returns whether
    /// the rows were merged.
    pub(super) fn maybe_merge(&mut self, later: &Row) -> bool {
        if self.stream != PLAIN && self.offsets.end != later.offsets.start {
            return false;
        }

        self.end_like(later);
        self.jump = lowest(self.jump, if later.jump < self.first { later.jump } else { LogPosition::NONE });
        self.dirty_ms = if self.dirty_bytes > 0 { self.dirty_ms } else { later.dirty_ms };
        self.tombstones_ms = lowest(self.tombstones_ms, later.tombstones_ms);

        self.records += later.records;
        self.record_bytes += later.record_bytes;
        self.stored_bytes += later.stored_bytes;
        self.dirty_bytes += later.dirty_bytes;
        true
    }

    /// Appends the row's encoding to `out`. Fields are delta-encoded against related fields of this
    /// row or of the previous row, `before`.
    pub(super) fn encode(&self, before: &Row, out: &mut Vec<u8>) {
        let Row { first: LogPosition(first), last: LogPosition(last), last_ms, stored_bytes, .. } = *self;
        let Range { start: StreamOffset(start), end: StreamOffset(end) } = self.offsets;
        put_numbers(out, self.leading(), before.leading());
        put_numbers(out, self.block.numbers(), before.block.numbers());
        let ends = [end, last, self.previous.0, self.jump.0, self.highest_ms.cast_unsigned(), self.dirty_ms];
        put_numbers(out, ends, [start, first, first, first, last_ms, last_ms]);
        let sums = [self.log_end.0, self.records, self.record_bytes, self.dirty_bytes];
        put_numbers(out, sums, [last, end.wrapping_sub(start), stored_bytes, stored_bytes]);
    }

    pub(super) fn decode(before: &Row, from: &mut Fields<'_>) -> Option<Row> {
        let [stream, start, first, last_ms, stored_bytes, tombstones_ms] = read_numbers(from, before.leading())?;
        let block = Extent::of(read_numbers(from, before.block.numbers())?);
        let [end, last, previous, jump, highest_ms, dirty_ms] =
            read_numbers(from, [start, first, first, first, last_ms, last_ms])?;
        let [log_end, records, record_bytes, dirty_bytes] =
            read_numbers(from, [last, end.checked_sub(start)?, stored_bytes, stored_bytes])?;

        let row = Row {
            stream,
            offsets: StreamOffset(start)..StreamOffset(end),
            first: LogPosition(first),
            last: LogPosition(last),
            log_end: LogOffset(log_end),
            previous: LogPosition(previous),
            jump: LogPosition(jump),
            last_ms,
            highest_ms: highest_ms.cast_signed(),
            records,
            record_bytes,
            stored_bytes,
            dirty_bytes,
            dirty_ms,
            tombstones_ms,
            block,
        };
        (1..=last).contains(&first).then_some(row)
    }

    fn leading(&self) -> [u64; 6] {
        [self.stream, self.offsets.start.0, self.first.0, self.last_ms, self.stored_bytes, self.tombstones_ms]
    }
}

/// The minimum of two log positions or timestamps, ignoring a zero, which means "none".
fn lowest<T: Ord + Default>(one: T, other: T) -> T {
    if one == T::default() || other == T::default() { one.max(other) } else { one.min(other) }
}
