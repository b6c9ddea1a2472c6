//! An append as a packed file stores it, and the encoding of blocks.

use std::ops::Range;

use bytes::Bytes;
use graven_frame::{GROUP_HEADER_BYTES, Group, Header, MAX_INDEX, RECORD_HEADER_BYTES};
use graven_protocol::streams::{StreamHead, StreamHeadRef};
use graven_raft::Index;

use super::numbers::{put_numbers, read_numbers};
use crate::codec::{Fields, put_varint};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};

/// The pseudo stream id for records outside of streams. These records' stream offsets equal their
/// log offsets.
pub(crate) const PLAIN: u64 = 0;
/// The value of [`ArchivedBatch::cleaned_ms`] for an append that has not been compacted yet.
pub(crate) const DIRTY: u64 = 0;
/// Marks an append that was compacted and has no tombstones. It is stored in
/// [`ArchivedBatch::cleaned_ms`] in place of a timestamp.
pub(crate) const CLEAN: u64 = 1;

/// The stream offset for a record that belongs to no stream; it equals `log_offset`. The archive
/// stores such records under the reserved stream id [`PLAIN`].
pub(crate) fn plain_offset(log_offset: LogOffset) -> StreamOffset {
    StreamOffset(log_offset.0)
}

/// An archived append. Compaction may have removed some of its records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ArchivedBatch {
    pub(crate) stream: u64,
    /// The log offset of the append's first record, even if compaction has removed that record.
    pub(crate) log_offset: LogOffset,
    /// The stream offset of the append's first record, even if compaction has removed that record.
    pub(crate) number: StreamOffset,
    /// The append's original number of records, before compaction.
    pub(crate) count: u64,
    pub(crate) index: Index,
    pub(crate) term: u64,
    pub(crate) timestamp_ms: u64,
    /// The time of the append's first compaction, if it has tombstones. Their retention period
    /// starts then. Two values are not times: [`DIRTY`] means not compacted yet, and [`CLEAN`]
    /// means compacted and without tombstones.
    pub(crate) cleaned_ms: u64,
    /// The ranges of records that survived compaction, relative to the append's first record. Empty
    /// if no record was removed.
    runs: Vec<Range<u64>>,
    /// The records that compaction has not removed, encoded as a group. The first record carries
    /// the stream header.
    pub(super) bytes: Bytes,
}

/// A record of a [`ArchivedBatch`] that compaction has not removed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) offset: StreamOffset,
    /// The record's metadata, without the stream header.
    pub(crate) meta: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl ArchivedBatch {
    /// Creates a batch from the append `group`, found at `log_offset` in `entry`. `place` is its
    /// stream id and stream offset, if it belongs to a stream.
    pub(crate) fn of(
        entry: &Header,
        log_offset: LogOffset,
        place: Option<(u64, StreamOffset)>,
        group: &Group,
    ) -> ArchivedBatch {
        let (stream, number) = place.filter(|(id, _)| *id != PLAIN).unwrap_or((PLAIN, plain_offset(log_offset)));
        let Header { index, term, timestamp_ms, .. } = *entry;
        ArchivedBatch {
            stream,
            log_offset,
            number,
            count: group.header().count.into(),
            index: Index(index),
            term,
            timestamp_ms,
            cleaned_ms: DIRTY,
            runs: Vec::new(),
            bytes: group.body().slice(0..group.body().len()),
        }
    }

    pub(crate) fn place(&self) -> LogPosition {
        LogPosition::of(self.log_offset)
    }

    /// The stream offset after the append's last record.
    pub(crate) fn end(&self) -> StreamOffset {
        self.number.saturating_add(self.count)
    }

    /// The log offset after the append's last record.
    pub(crate) fn log_end(&self) -> LogOffset {
        self.log_offset + self.count
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Whether compaction has removed any record.
    pub(crate) fn is_partial(&self) -> bool {
        !self.runs.is_empty()
    }

    /// The append's stream header; `None` if the append belongs to no stream.
    pub(crate) fn head(&self) -> Option<StreamHeadRef<'_>> {
        (self.stream != PLAIN).then(|| StreamHeadRef::decode(first_meta(&self.bytes)?))?
    }

    /// See [`StreamHead::previous_count`].
    pub(crate) fn previous_count(&self) -> Option<u32> {
        first_meta(&self.bytes).filter(|_| self.stream != PLAIN).and_then(StreamHead::previous_count)
    }

    /// The stream's highest timestamp up to this append. Falls back to the log entry's timestamp if
    /// the stream header has none.
    pub(crate) fn highest_ms(&self) -> i64 {
        let own = first_meta(&self.bytes).filter(|_| self.stream != PLAIN).and_then(StreamHead::highest_timestamp);
        own.unwrap_or(self.timestamp_ms.cast_signed())
    }

    /// The number of records that compaction has not removed, and the size of their metadata and
    /// payloads.
    pub(super) fn remaining(&self) -> (u64, u64) {
        let records = self.runs().map(|run| run.end - run.start).sum::<u64>();
        let headers = GROUP_HEADER_BYTES + self.head().map_or(0, |head| head.len);
        (records, self.stored_bytes().saturating_sub(headers as u64 + records * RECORD_HEADER_BYTES as u64))
    }

    /// The stream offset range of each run of consecutive records that compaction has not removed.
    pub(crate) fn runs(&self) -> impl DoubleEndedIterator<Item = Range<StreamOffset>> {
        let runs = self.runs.iter().cloned().chain(self.runs.is_empty().then_some(0..self.count));
        runs.map(|run| self.number.saturating_add(run.start)..self.number.saturating_add(run.end))
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let mut from = Fields::new(self.bytes.get(GROUP_HEADER_BYTES..).unwrap_or_default());
        let mut head_bytes = self.head().map_or(0, |head| head.len);
        self.runs().flat_map(|run| run.start.0..run.end.0).map(StreamOffset).map_while(move |offset| {
            let payload_len = from.u32()?;
            let meta_len = from.u32()?;
            let meta = from.bytes(meta_len as usize)?.get(std::mem::take(&mut head_bytes)..)?;
            Some(Record { offset, meta, payload: from.bytes(payload_len as usize)? })
        })
    }

    /// A copy of this append that has only `records`, a non-empty subset of its records.
    pub(crate) fn with_only(&self, records: &[Record<'_>]) -> ArchivedBatch {
        let runs = records.chunk_by(|one, next| one.offset.next() == next.offset);
        let runs = runs.map(|run| run[0].offset - self.number..run[0].offset - self.number + run.len() as u64);
        let runs = if records.len() as u64 == self.count { Vec::new() } else { runs.collect() };
        ArchivedBatch { runs, bytes: self.group_of(self.number, records), ..*self }
    }

    /// Splits the append into one group per run of consecutive records. Each group comes with the
    /// stream offset of its first record.
    pub(crate) fn groups(&self) -> Vec<(StreamOffset, Bytes)> {
        if !self.is_partial() {
            return vec![(self.number, self.bytes.clone())];
        }
        let records: Vec<Record<'_>> = self.records().collect();
        let runs = records.chunk_by(|one, next| one.offset.next() == next.offset);
        runs.map(|run| (run[0].offset, self.group_of(run[0].offset, run))).collect()
    }

    /// Encodes `records` as a group with this append's options, starting at the stream offset
    /// `number`.
    fn group_of(&self, number: StreamOffset, records: &[Record<'_>]) -> Bytes {
        let mut head = Vec::new();
        if let Some(own) = self.head() {
            StreamHeadRef { number: number.0, ..own }.encode(&mut head);
            if let Some(highest_ms) = first_meta(&self.bytes).and_then(StreamHead::highest_timestamp) {
                StreamHead::set_highest_timestamp(&mut head, highest_ms);
            }
            if let Some(count) = self.previous_count() {
                StreamHead::set_previous_count(&mut head, count);
            }
        }

        let records_bytes: usize =
            records.iter().map(|record| RECORD_HEADER_BYTES + record.meta.len() + record.payload.len()).sum();
        let len = GROUP_HEADER_BYTES + head.len() + records_bytes;
        let mut out = Vec::with_capacity(len);
        out.extend_from_slice(&(len as u32).to_le_bytes());
        out.extend_from_slice(&(records.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.bytes[8..GROUP_HEADER_BYTES]);

        for record in records {
            out.extend_from_slice(&(record.payload.len() as u32).to_le_bytes());
            out.extend_from_slice(&((head.len() + record.meta.len()) as u32).to_le_bytes());
            out.append(&mut head);
            out.extend_from_slice(record.meta);
            out.extend_from_slice(record.payload);
        }
        out.into()
    }

    /// A deep copy, which does not keep the decompressed block in memory.
    pub(super) fn detached(&self) -> ArchivedBatch {
        ArchivedBatch { runs: self.runs.clone(), bytes: Bytes::copy_from_slice(&self.bytes), ..*self }
    }

    /// Appends this batch's encoding to `out`. The numeric fields are delta-encoded against `base`,
    /// which holds the fields of the stream's previous batch.
    pub(super) fn encode(&self, base: &mut [u64; 5], out: &mut Vec<u8>) {
        let numbers = [self.log_offset.0, self.index.0, self.term, self.timestamp_ms, self.cleaned_ms];
        put_numbers(out, numbers, std::mem::replace(base, numbers));

        put_varint(out, self.runs.len() as u64);
        let mut reached = 0;
        for run in &self.runs {
            put_varint(out, run.start - reached);
            put_varint(out, run.end - run.start);
            reached = run.end;
        }
        if self.is_partial() {
            put_varint(out, self.count - reached);
        }
        out.extend_from_slice(&self.bytes);
    }

    fn decode(block: &Bytes, from: &mut Fields<'_>, stream: u64, base: &mut [u64; 5]) -> Option<ArchivedBatch> {
        *base = read_numbers(from, *base)?;
        let [log_offset, index, term, timestamp_ms, cleaned_ms] = *base;
        let log_offset = LogOffset(log_offset);
        let index = Index(index);

        let read_count = |from: &mut Fields<'_>| from.varint_u64().filter(|number| *number <= u32::MAX.into());
        let mut runs = Vec::new();
        let mut reached = 0_u64;
        for _ in 0..read_count(from)? {
            let start = reached.checked_add(read_count(from)?)?;
            reached = start.checked_add(read_count(from)?)?;
            runs.push(start..reached);
        }
        let count = if runs.is_empty() { None } else { Some(reached.checked_add(read_count(from)?)?) };

        let mut header = Fields::new(from.rest());
        let len = header.u32()? as usize;
        let records = header.u32()?;
        let bytes = block.slice_ref(from.bytes(len)?);
        let count = count.unwrap_or(records.into());
        let meta = first_meta(&bytes)?;
        let number =
            if stream == PLAIN { plain_offset(log_offset) } else { StreamOffset(StreamHeadRef::decode(meta)?.number) };
        let batch =
            ArchivedBatch { stream, log_offset, number, count, index, term, timestamp_ms, cleaned_ms, runs, bytes };

        // Validate the decoded offsets, index, term and counts, because readers build frames from
        // them.
        let is_valid = log_offset.0.max(number.0).checked_add(count)? <= MAX_INDEX
            && (1..=MAX_INDEX).contains(&index.0)
            && term > 0
            && batch.runs().all(|run| !run.is_empty())
            && batch.runs().map(|run| run.end - run.start).sum::<u64>() == u64::from(records)
            && len as u64 >= GROUP_HEADER_BYTES as u64 + u64::from(records) * RECORD_HEADER_BYTES as u64;
        is_valid.then_some(batch)
    }
}

/// The metadata of the first record in an encoded group.
fn first_meta(group: &[u8]) -> Option<&[u8]> {
    let mut from = Fields::new(group.get(GROUP_HEADER_BYTES..)?);
    let _payload_len = from.u32()?;
    let meta_len = from.u32()?;
    from.bytes(meta_len as usize)
}

/// Decodes a decompressed block. For each stream, a block has the id, the number of batches, and
/// the batches.
pub(super) fn batches_in(block: &Bytes) -> Option<Vec<ArchivedBatch>> {
    let mut from = Fields::new(block);
    let mut batches = Vec::new();
    while !from.rest().is_empty() {
        let stream = from.varint_u64()?;
        let mut base = [0; 5];
        for _ in 0..from.varint_u64()? {
            batches.push(ArchivedBatch::decode(block, &mut from, stream, &mut base)?);
        }
    }
    Some(batches)
}
