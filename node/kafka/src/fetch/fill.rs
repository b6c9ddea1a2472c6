//! Fills the answer to a fetch with the records of its partitions, in the order of the log. A log
//! entry with appends to many partitions then has to be located only once.
//!
//! That order alone would let a partition with a long backlog starve the others. So partitions are
//! served in rounds, which may span several fetches: a partition that has used its quota waits
//! until all other partitions have used their quotas or have no more records.
//!
//! Filling never waits for the bucket. It starts a request for each partition that needs the
//! bucket, and skips that partition until a later call.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use graven_node::handle::{
    Append, BudgetCharge, Entries, Following, Merge, Merged, ObjectFault, RecordReadError, StreamCursor, StreamReads,
    lost_in_stream,
};
use graven_protocol::streams::StreamStart;
use graven_replica::features::streams::table::Stream;
use graven_replica::{LogOffset, StreamOffset};
use tokio::time::Instant;

use crate::batch::deflate::for_version;
use crate::batch::{BatchBuilder, Clock};
use crate::errors::{Code, Error};

/// The bytes that each partition may contribute in one round of fair scheduling among partitions. A
/// lower size limit of the whole fetch response takes precedence.
const ROUND_BYTES: usize = 256 << 10;
/// Upper bound of the bytes that Kafka's format adds to a record's payload and metadata.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// A fetch response under construction: its partitions in request order, with their records so far.
#[derive(Debug, Default)]
pub(crate) struct FetchResponse {
    pub(crate) readers: Vec<Result<Box<PartitionReader>, Code>>,
    /// The size of the batches that will be sent.
    pub(crate) bytes: usize,
    pub(crate) max_bytes: usize,
    /// Whether the first record may exceed all size limits, so that the consumer can make progress.
    needs_one: bool,
}

/// The result of [`FetchResponse::fill`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The response can be sent now. Waiting would not add records, because a size limit is reached
    /// or a partition has failed.
    Ready,
    /// All partitions have been read to their end, or wait for the bucket.
    AtEnd,
}

/// Which limit, if any, has kept a record out of a batch.
#[derive(Debug, PartialEq, Eq)]
enum Full {
    No,
    Partition,
    Answer,
}

impl FetchResponse {
    /// Begins a fetch response. It starts with the batches that were read ahead, as many as fit.
    pub(crate) fn new(mut readers: Vec<Result<Box<PartitionReader>, Code>>, max_bytes: usize) -> FetchResponse {
        let mut bytes = 0;
        for reader in readers.iter_mut().flatten() {
            reader.is_deferred = bytes > 0 && reader.batch.len() > 0 && bytes + reader.batch.len() > max_bytes;
            bytes += if reader.is_deferred { 0 } else { reader.batch.len() };
        }
        FetchResponse { readers, bytes, max_bytes, needs_one: true }
    }

    /// Reloads the state of the partitions' streams after waiting for new records.
    pub(crate) fn refresh(&mut self) {
        for slot in &mut self.readers {
            let Ok(reader) = slot else { continue };
            if !reader.refresh() {
                *slot = Err(Code::UnknownTopicOrPartition);
            } else if lost_in_stream(reader.offset, reader.stream.first_offset()).is_some() {
                *slot = Err(Code::OffsetOutOfRange);
            }
        }
    }

    /// Raises each partition's high watermark to its committed end. `ends` is keyed by stream id.
    pub(crate) fn raise_ends(&mut self, ends: &BTreeMap<u64, StreamOffset>) {
        for reader in self.readers.iter_mut().flatten() {
            reader.committed_end = ends.get(&reader.stream.info.id).copied().unwrap_or(StreamOffset::ZERO);
        }
    }

    /// Fails every partition with the error that makes a consumer look for another node.
    pub(crate) fn redirect(&mut self) {
        self.readers.fill_with(|| Err(Code::NotLeaderOrFollower));
        self.bytes = 0;
    }

    /// A lower bound of the log offsets that [`FetchResponse::fill`] will read; `None` if there is
    /// nothing to read.
    pub(crate) fn reads_from(&self) -> Option<LogOffset> {
        self.readers.iter().flatten().filter_map(|reader| reader.reads_from()).min()
    }

    /// Like [`FetchResponse::fill`], but as a read-ahead for a fetch request that has not arrived
    /// yet.
    pub(crate) fn fill_ahead(&mut self, reads: &StreamReads) {
        self.needs_one = false;
        self.fill(reads);
        for reader in self.readers.iter_mut().flatten() {
            reader.batch.seal();
        }
    }

    /// Adds as many of the available records to the fetch response as fit.
    pub(crate) fn fill(&mut self, reads: &StreamReads) -> Outcome {
        reads.without_waiting(|| self.fill_rounds(reads))
    }

    fn fill_rounds(&mut self, reads: &StreamReads) -> Outcome {
        let entries = &mut reads.entries();
        let mut outcome = Outcome::AtEnd;
        for slot in &mut self.readers {
            if let Ok(reader) = slot
                && let Err(code) = reader.maybe_open(reads, entries)
            {
                *slot = Err(code);
            }
            match slot {
                Ok(reader) => {
                    reader.awaits_bucket = !reader.is_open();
                    reader.is_full = reader.is_deferred || reader.is_broken || reader.awaits_bucket;
                }
                Err(_) => outcome = Outcome::Ready,
            }
        }

        while self.fill_round(reads, entries, &mut outcome) == Full::No {
            let mut is_waiting = false;
            for reader in self.readers.iter_mut().flatten() {
                is_waiting |= reader.has_more() && !reader.is_full;
                reader.round_bytes = 0;
            }
            if !is_waiting {
                return outcome;
            }
        }
        Outcome::Ready
    }

    /// Reads records until the fetch response is full, or until the round ends. A round ends when
    /// each partition has used its byte quota, or can add no more records.
    fn fill_round(&mut self, reads: &StreamReads, entries: &mut Entries<'_>, outcome: &mut Outcome) -> Full {
        let mut merge = Merge::default();
        let mut appends = Vec::new();
        let quota = ROUND_BYTES.min(self.max_bytes / 2).max(1);
        for number in 0..self.readers.len() {
            if self.serve(number, quota, &mut merge, outcome) == Full::Answer {
                return Full::Answer;
            }
        }

        while let Some((number, next_read)) = merge.pop() {
            let Ok(reader) = &mut self.readers[number] else { continue };
            let Some(cursor) = &mut reader.cursor else { continue };
            let failed = match merge.step(entries, next_read, (cursor, &reader.stream), &mut appends) {
                Ok(Merged::Nothing) => continue,
                Ok(Merged::Read { .. }) => {
                    reader.rest.extend(appends.drain(..));
                    if self.serve(number, quota, &mut merge, outcome) == Full::Answer {
                        return Full::Answer;
                    }
                    continue;
                }
                Ok(Merged::Trimmed { .. }) => Code::OffsetOutOfRange,
                Err(RecordReadError::Bucket(ObjectFault::Pending)) => {
                    reader.is_full = true;
                    reader.awaits_bucket = true;
                    continue;
                }
                Err(error) => code_of(reads, &error),
            };

            appends.clear();
            *outcome = Outcome::Ready;
            if reader.batch.len() == 0 {
                self.readers[number] = Err(failed);
            } else {
                // Send the records read so far. The next fetch opens a new reader, which hits the
                // error again.
                reader.is_full = true;
                reader.is_broken = true;
            }
        }
        Full::No
    }

    /// Moves the records that were read for partition `number` into that partition's batch. Adds
    /// the partition to `merge` if its batch has room for more records.
    fn serve(&mut self, number: usize, quota: usize, merge: &mut Merge, outcome: &mut Outcome) -> Full {
        let Ok(reader) = &mut self.readers[number] else { return Full::No };
        if reader.is_full || reader.round_bytes >= quota {
            return Full::No;
        }

        let before = reader.batch.len();
        let full = reader.convert(self.max_bytes.saturating_sub(self.bytes), self.needs_one && self.bytes == 0);
        self.bytes += reader.batch.len() - before;
        reader.round_bytes += reader.batch.len() - before;

        match (&full, &reader.cursor) {
            (Full::No, Some(cursor)) if reader.round_bytes < quota => merge.add(number, cursor, &reader.stream),
            // The next record exceeds its partition's size limit, so it can only be sent first in a
            // response. End this response, and do not reset the partitions' byte quotas. Once the
            // other partitions have used up their quotas, this record comes first.
            (Full::Partition, _) if reader.batch.len() == 0 => return Full::Answer,
            (Full::Partition, _) => {
                reader.is_full = true;
                *outcome = Outcome::Ready;
            }
            _ => {}
        }
        full
    }
}

fn code_of(reads: &StreamReads, error: &RecordReadError) -> Code {
    Error::of_read(reads.failure(error)).code
}

#[derive(Debug)]
pub(crate) struct PartitionKey {
    pub(crate) topic: Arc<str>,
    pub(crate) number: i32,
}

/// A consumer's position in one partition.
#[derive(Debug)]
pub(crate) struct PartitionReader {
    pub(crate) key: PartitionKey,
    /// The id of the topic's stream.
    pub(crate) topic_id: u64,
    followed: Following,
    stream: Arc<Stream>,
    /// The stream cursor; opened lazily by the first read.
    cursor: Option<StreamCursor>,
    /// The offset at which the consumer continues. Any records between this offset and the first
    /// record in `batch` were compacted away.
    pub(crate) offset: StreamOffset,
    /// The offset after the last record in `batch`.
    next: StreamOffset,
    batch: BatchBuilder,
    /// The size of this partition's batch in the last response, before compression.
    last_batch_bytes: usize,

    /// Appends that the cursor has read, but that are not completely copied into a batch yet.
    rest: VecDeque<Append>,
    /// The log's first offset at the time when this reader last had no buffered records. If the log
    /// has been trimmed since then, the buffered records may be among those deleted.
    log_first: LogOffset,
    /// The partition's first offset at the time when the cursor was opened. This reflects trims of
    /// the whole log, too.
    partition_first: StreamOffset,
    pub(crate) max_bytes: usize,
    /// The topic's compression codec at the time when this reader was opened.
    pub(crate) codec: i16,
    /// The bytes that this partition has used of its quota. Partitions are served in rounds, and
    /// each round resets this count.
    round_bytes: usize,
    /// Whether the current fetch response accepts no more records of this partition.
    is_full: bool,
    /// Whether `batch` is held back for the next fetch response, because the current response has
    /// no room for it.
    is_deferred: bool,
    /// Whether a read has failed after the records in `batch`.
    is_broken: bool,
    /// Whether the last read has stopped at records that are being requested from the bucket.
    pub(crate) awaits_bucket: bool,
    /// The partition's end, if committed records are still waiting for this node's disk.
    committed_end: StreamOffset,
    /// Whether `offset` is the consumer's position in a deleted topic that had the same name. If
    /// that offset is after the new partition's first offset, the next fetch fails once as out of
    /// range.
    pub(crate) is_of_deleted_topic: bool,
    pub(crate) used: Instant,
    /// This reader's slot in the Kafka port's limit on open partitions. If no slot was free, this
    /// is `None` and the reader is closed after the current fetch.
    pub(crate) kept: Option<BudgetCharge>,
}

impl PartitionReader {
    pub(crate) fn new(
        key: PartitionKey,
        stream: Arc<Stream>,
        followed: Following,
        offset: StreamOffset,
        clock: Clock,
    ) -> Self {
        PartitionReader {
            key,
            topic_id: 0,
            followed,
            stream,
            cursor: None,
            offset,
            next: offset,
            batch: BatchBuilder::new(clock),
            last_batch_bytes: 0,
            rest: VecDeque::new(),
            log_first: LogOffset::ZERO,
            partition_first: StreamOffset::ZERO,
            max_bytes: 0,
            codec: 0,
            round_bytes: 0,
            is_full: false,
            is_deferred: false,
            is_broken: false,
            committed_end: StreamOffset::ZERO,
            awaits_bucket: false,
            is_of_deleted_topic: false,
            used: Instant::now(),
            kept: None,
        }
    }

    /// Reloads the state of the partition's stream. Returns whether the partition still exists.
    pub(crate) fn refresh(&mut self) -> bool {
        match self.followed.stream.borrow_and_update().as_ref().filter(|stream| !stream.info.is_dropped) {
            Some(stream) if Arc::ptr_eq(stream, &self.stream) => {}
            Some(stream) => self.stream = Arc::clone(stream),
            None => return false,
        }
        true
    }

    /// Waits until the stream's state has changed since the last refresh.
    pub(crate) async fn changed(&mut self) {
        // Cannot fail: the watch channel's sender lives as long as `self.followed`.
        let _ = self.followed.stream.changed().await;
    }

    /// Whether this reader can be reused for a fetch of up to `max_bytes` at `offset`. `log_first`
    /// is the log's current first offset.
    pub(crate) fn continues(&self, offset: StreamOffset, max_bytes: usize, log_first: LogOffset) -> bool {
        let may_be_trimmed = offset < self.stream.first_offset() || log_first != self.log_first && self.holds_records();
        offset == self.offset
            && self.batch.len() <= max_bytes
            && !may_be_trimmed
            && !(self.is_broken && self.batch.len() == 0)
    }

    fn holds_records(&self) -> bool {
        self.batch.len() > 0 || !self.rest.is_empty()
    }

    pub(crate) fn batch_bytes(&self) -> usize {
        self.batch.len()
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.batch.len() + self.rest.iter().map(Append::encoded_len).sum::<usize>()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.cursor.is_some()
    }

    fn has_more(&self) -> bool {
        // Prefer the cursor's offset, because the cursor is ahead of `next` after a gap in the
        // offsets.
        let read = self.cursor.as_ref().filter(|_| self.rest.is_empty()).map_or(self.next, StreamCursor::next_offset);
        read < self.stream.next_offset()
    }

    fn reads_from(&self) -> Option<LogOffset> {
        self.cursor.as_ref().map_or(Some(LogOffset::ZERO), |cursor| self.has_more().then(|| cursor.reads_from()))
    }

    /// The partition's first offset and its end offset.
    pub(crate) fn bounds(&self) -> (i64, i64) {
        let first = self.stream.first_offset().max(self.partition_first);
        let end = self.stream.next_offset().max(self.committed_end);
        (first.0 as i64, end.0 as i64)
    }

    /// Opens the cursor. The cursor stays closed for now if the archived data at its start must
    /// first be downloaded from the bucket.
    fn maybe_open(&mut self, reads: &StreamReads, entries: &mut Entries<'_>) -> Result<(), Code> {
        if self.cursor.is_some() {
            if !self.holds_records() {
                self.log_first = entries.first_offset();
            }
            return Ok(());
        }
        if self.offset > self.stream.next_offset() {
            return Err(Code::OffsetOutOfRange);
        }

        let log_first = entries.first_offset();
        let first = match StreamCursor::first_offset(entries, &self.stream) {
            // The exact first offset needs data from the bucket. A lower bound is enough for the
            // response's log start offset.
            Err(RecordReadError::Bucket(_)) => self.stream.first_offset(),
            first => first.map_err(|error| code_of(reads, &error))?,
        };
        // Check `is_of_deleted_topic` before opening the cursor. The opening may be put off until
        // the bucket answers, and the flag is lost if this reader is closed before then.
        if self.is_of_deleted_topic && self.offset > first {
            return Err(Code::OffsetOutOfRange);
        }

        let start = StreamStart::Offset(self.offset.0);
        let (cursor, begins) = match StreamCursor::open_in(entries, &self.stream, start) {
            Err(RecordReadError::Bucket(ObjectFault::Pending)) => return Ok(()),
            opened => opened.map_err(|error| code_of(reads, &error))?,
        };
        if lost_in_stream(self.offset, begins).is_some() {
            return Err(Code::OffsetOutOfRange);
        }

        self.cursor = Some(cursor);
        self.log_first = log_first;
        self.partition_first = first;
        Ok(())
    }

    /// Moves records from `rest` into the batch, adding at most `room` bytes. If `needs_one` is
    /// true, the first record may have any size.
    fn convert(&mut self, room: usize, needs_one: bool) -> Full {
        let limit = self.batch.len() + room;
        while let Some(append) = self.rest.front() {
            // Reserve capacity, because growing the batch's buffer copies it. If the consumer has a
            // backlog beyond this append, use the size of its previous batch as the estimate.
            let begins_backlog = self.batch.len() == 0 && append.end() < self.stream.next_offset();
            let other_bytes = if begins_backlog { self.last_batch_bytes } else { self.batch.len() };
            self.batch.reserve(limit.min(self.max_bytes).min(other_bytes + append.encoded_len()));

            let records = append.borrowed_records_from(self.next);
            for (offset, (meta, payload)) in (self.next.max(append.offset).0..).zip(records) {
                let record_bytes = meta.len() + payload.len() + RECORD_OVERHEAD_BYTES;
                let size = self.batch.len() + self.batch.header_bytes(offset, append.timestamp_ms) + record_bytes;
                if size > limit.min(self.max_bytes) && !(needs_one && self.batch.len() == 0) {
                    return if size > limit { Full::Answer } else { Full::Partition };
                }
                self.batch.push(offset, &meta, &payload, append.timestamp_ms);
                self.next = StreamOffset(offset).next();
            }
            self.rest.pop_front();
        }
        Full::No
    }

    /// Takes the records for the current response, encoded as batches for this version of the Fetch
    /// API.
    pub(crate) fn take_batch(&mut self, now: Instant, version: i16) -> Vec<u8> {
        self.used = now;
        if self.is_deferred {
            return Vec::new();
        }
        self.offset = self.next;
        self.last_batch_bytes = self.batch.len();
        self.batch.take(for_version(self.codec, version))
    }
}
