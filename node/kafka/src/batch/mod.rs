//! Converts between record batches of Kafka's format 2 and graven's records.
//!
//! One Kafka record is one graven record: the Kafka value becomes the payload, and all other fields
//! become the metadata, a [`RecordMeta`]. Batches are not stored, so a fetch builds new batches.

pub(crate) mod deflate;
pub(crate) mod inflate;

use std::ops::{Range, RangeInclusive};

use bytes::{BufMut as _, Bytes};
use graven_frame::{GROUP_HEADER_BYTES, Group, GroupBuilder, GroupHeaderSpec, MAX_GROUP_BYTES, MAX_RECORD_BYTES};
use graven_protocol::group_header::Fence;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::record_meta::{
    RecordMeta, are_headers, limited_bytes, put_bytes, put_varint, take_bytes, take_varint,
};
pub(crate) use graven_protocol::record_time::Clock;
use graven_protocol::record_time::NO_TIMESTAMP;
use graven_protocol::streams::{Producer, StreamHead, StreamHeadRef, StreamInfo};

use self::deflate::deflate;
use self::inflate::inflate;
use super::errors::{Code, Error};
use super::wire::{Decoded, Reader};

/// Size of a batch without its records.
pub(crate) const HEADER_BYTES: usize = 61;
/// Maximum size of a batch's records after decompression.
pub(crate) const INFLATED_BYTES_MAX: usize = MAX_RECORD_BYTES;
/// Size of an empty record in a batch.
pub(crate) const RECORD_BYTES_MIN: usize = 7;
/// Maximum number of bytes by which a stored record is larger than the same record in a Kafka
/// batch.
const RECORD_GROWTH_BYTES_MAX: usize = 16;
/// A batch's length field counts the bytes from this position on.
const LENGTH_END: usize = 12;
/// A batch's checksum covers the bytes from this position on.
const CRC_END: usize = 21;
const MAGIC: i8 = 2;
const CODEC_BITS: i16 = 0b111;
/// Attribute bit: the records' timestamp is the time of their append (`LogAppendTime`).
const APPEND_TIME_BIT: i16 = 0b1000;
/// Attribute bit: the batch belongs to a transaction.
const TRANSACTION_BIT: i16 = 0b1_0000;
/// Attribute bit of control batches, the markers that Kafka's brokers write after a transaction.
const CONTROL_BIT: i16 = 0b10_0000;
/// Name of the Kafka record header that carries a graven record's metadata, if that metadata is not
/// in Kafka's format.
const META_HEADER: &[u8] = b"graven.meta";

/// A producer's batch with a valid header and checksum.
#[derive(Debug)]
pub(crate) struct RecordBatch {
    pub(crate) codec: i16,
    base_timestamp: i64,
    pub(crate) producer: Option<Producer>,
    pub(crate) is_transactional: bool,
    count: i32,
    records: Bytes,
}

impl RecordBatch {
    /// Parses one partition's data in a produce request, which must be exactly one batch.
    pub(crate) fn parse(bytes: &Bytes) -> Result<RecordBatch, Error> {
        let too_short = || Code::InvalidRecord.because("the records are shorter than the header of a batch");
        RecordBatch::read(bytes).map_err(|_| too_short())?
    }

    fn read(bytes: &Bytes) -> Decoded<Result<RecordBatch, Error>> {
        let invalid = |why| Ok(Err(Code::InvalidRecord.because(why)));
        let mut from = Reader::new(bytes);
        let _offset = from.i64()?;
        let len = from.i32()?;
        let _leader_epoch = from.i32()?;
        let magic = from.i8()?;
        if magic != MAGIC {
            return invalid("only batches of format 2, from Kafka 0.11 on, are accepted");
        }

        let crc = from.i32()?;
        let attributes = from.i16()?;
        let last_delta = from.i32()?;
        let base_timestamp = from.i64()?;
        let _max_timestamp = from.i64()?;
        let id = from.i64()?;
        let epoch = from.i16()?;
        let sequence = from.i32()?;
        let count = from.i32()?;

        if usize::try_from(len) != Ok(bytes.len() - LENGTH_END) {
            return invalid("a request has exactly one batch for each partition");
        }
        if crc.cast_unsigned() != crc32c::crc32c(&bytes[CRC_END..]) {
            return Ok(Err(Code::CorruptMessage.because("the checksum of the batch is wrong")));
        }
        if attributes & CONTROL_BIT != 0 {
            return invalid("clients cannot write control batches");
        }
        if count < 1 || last_delta != count - 1 {
            return invalid("the batch is empty, or its offsets do not match its number of records");
        }

        let producer = match (u64::try_from(id), u16::try_from(epoch), u32::try_from(sequence)) {
            (Err(_), ..) => None,
            (Ok(id), Ok(epoch), Ok(sequence)) => Some(Producer::of_kafka(id, epoch, sequence)),
            _ => return invalid("the batch has a producer, but no epoch or sequence number"),
        };
        let codec = attributes & CODEC_BITS;
        let is_transactional = attributes & TRANSACTION_BIT != 0;
        if is_transactional && producer.is_none() {
            return invalid("the batch is in a transaction, but has no producer");
        }
        let records = bytes.slice_ref(from.rest());
        Ok(Ok(RecordBatch { codec, base_timestamp, producer, is_transactional, count, records }))
    }

    /// Upper bound on the memory that the result of [`RecordBatch::to_append`] needs; `None` if
    /// the batch is compressed.
    pub(crate) fn append_bytes(&self) -> Option<usize> {
        let growth = RECORD_GROWTH_BYTES_MAX.div_ceil(RECORD_BYTES_MIN);
        (self.codec == 0).then(|| (1 + growth) * self.records.len())
    }

    /// Whether the batch is within both limits, as far as its header shows.
    pub(crate) fn is_within(&self, records: usize, bytes: usize) -> bool {
        self.count as usize <= records && self.records.len() <= bytes
    }

    /// Converts the batch into one append to `stream`. Decompresses at most `max_inflated_bytes`.
    pub(crate) fn to_append(
        &self,
        stream: &StreamInfo,
        max_inflated_bytes: usize,
        max_record_bytes: usize,
        timestamps: &RangeInclusive<i64>,
    ) -> Result<Group, Error> {
        let records = inflate(self.codec, &self.records, max_inflated_bytes)?;
        let head = StreamHead { producer: self.producer.clone(), ..StreamHead::default() };
        let mut meta = Vec::with_capacity(256);
        StreamHeadRef { name: &stream.name, ..head.borrowed() }.encode(&mut meta);

        let count_max = (self.count as usize).min(records.len() / RECORD_BYTES_MIN);
        let bytes_max = GROUP_HEADER_BYTES + meta.len() + records.len() + count_max * RECORD_GROWTH_BYTES_MAX;
        let mut rest = &records[..];
        let mut builder = GroupBuilder::with_capacity(bytes_max.min(MAX_GROUP_BYTES));

        let malformed = || Code::InvalidRecord.because("a record of the batch is malformed");
        for number in 0..self.count {
            let (record_meta, value) = take_record(&mut rest, self.base_timestamp, number).ok_or_else(malformed)?;
            let head_bytes = meta.len();
            record_meta.encode(&mut meta);

            let size = limited_bytes(meta.len() - head_bytes, value.len());
            if size > max_record_bytes {
                let why = format!("a record has {size} bytes, the limit is {max_record_bytes} (max_record_bytes)");
                return Err(Code::MessageTooLarge.because(why));
            }
            if record_meta.timestamp_ms != NO_TIMESTAMP && !timestamps.contains(&record_meta.timestamp_ms) {
                let why = format!(
                    "a record has the timestamp {}, and the topic allows {timestamps:?}",
                    record_meta.timestamp_ms
                );
                return Err(Code::InvalidTimestamp.because(why));
            }

            builder.push(&meta, value).map_err(|cause| Code::MessageTooLarge.because(cause.to_string()))?;
            meta.clear();
        }
        if !rest.is_empty() {
            return Err(malformed());
        }

        Ok(builder.finish(GroupHeaderSpec { fence: Fence::Stream(stream.id).encode(), ..GroupHeaderSpec::default() }))
    }
}

/// Decodes the next record of a batch from `from`, and advances `from` past it. `number` is the
/// record's index in the batch. Returns the record's metadata and value.
fn take_record<'a>(from: &mut &'a [u8], base_timestamp: i64, number: i32) -> Option<(RecordMeta<'a>, &'a [u8])> {
    let (_attributes, mut record) = take_bytes(from)??.split_first()?;
    let timestamp_ms = base_timestamp.wrapping_add(take_varint(&mut record)?);
    take_varint(&mut record).filter(|delta| *delta == i64::from(number))?;
    let key = take_bytes(&mut record)?;
    let value = take_bytes(&mut record)?;
    let meta = RecordMeta { timestamp_ms, is_null: value.is_none(), key, encoded_headers: record };
    are_headers(record).then_some((meta, value.unwrap_or_default()))
}

/// Builds Kafka batches from a stream's records in offset order. Usually builds one batch. With
/// [`Clock::Append`] a batch has a single timestamp, so each new append time starts a new batch.
#[derive(Debug, Default)]
pub(crate) struct BatchBuilder {
    clock: Clock,
    /// The output buffer. For each batch, it holds space reserved for the header, followed by the
    /// batch's records.
    out: Vec<u8>,
    headers: Vec<Header>,
    /// The length of `out` when the headers were last written.
    sealed: usize,
    /// Scratch buffer for the fields that precede a record's value.
    front: Vec<u8>,
}

#[derive(Debug)]
struct Header {
    /// The byte position of this batch's header in [`BatchBuilder::out`].
    at: usize,
    count: i32,
    /// The offset of the batch's first record.
    base_offset: u64,
    /// The batch's last offset minus `base_offset`. Offsets whose records were removed by
    /// compaction count too.
    last_delta: i32,
    base_timestamp: i64,
    max_timestamp: i64,
}

impl BatchBuilder {
    pub(crate) fn new(clock: Clock) -> BatchBuilder {
        BatchBuilder { clock, ..BatchBuilder::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.out.len()
    }

    /// The extra bytes for a new batch header, if adding this record would start a new batch.
    /// Returns 0 if the record fits into the current batch.
    pub(crate) fn header_bytes(&self, offset: u64, appended_ms: u64) -> usize {
        let fits = |last: &Header| {
            let has_the_time = self.clock == Clock::Producer || last.max_timestamp == appended_ms.cast_signed();
            has_the_time && offset - last.base_offset < i32::MAX as u64
        };
        if self.headers.last().is_some_and(fits) { 0 } else { HEADER_BYTES }
    }

    /// Reserves a total capacity of `bytes`, so that the batch is not copied as it grows.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes.saturating_sub(self.out.len()));
    }

    /// Adds a record that was appended at `appended_ms`.
    pub(crate) fn push(&mut self, offset: u64, meta: &[u8], payload: &[u8], appended_ms: u64) {
        let timestamp = self.clock.timestamp_of(meta, appended_ms);
        let mut converted = Vec::new();
        let meta = kafka_meta(meta, appended_ms, &mut converted);

        if self.header_bytes(offset, appended_ms) > 0 {
            let at = self.out.len();
            self.headers.push(Header {
                at,
                count: 0,
                base_offset: offset,
                last_delta: 0,
                base_timestamp: timestamp,
                max_timestamp: timestamp,
            });
            self.out.resize(at + HEADER_BYTES, 0);
        }
        let header = self.headers.last_mut().expect("the first record adds a header");
        header.max_timestamp = header.max_timestamp.max(timestamp);
        header.last_delta = (offset - header.base_offset) as i32;

        let front = &mut self.front;
        front.clear();
        front.push(0);
        put_varint(timestamp.wrapping_sub(header.base_timestamp), front);
        put_varint(header.last_delta.into(), front);
        put_bytes(meta.key, front);
        put_varint(if meta.is_null && payload.is_empty() { -1 } else { payload.len() as i64 }, front);

        put_varint((front.len() + payload.len() + meta.encoded_headers.len()) as i64, &mut self.out);
        self.out.extend_from_slice(front);
        self.out.extend_from_slice(payload);
        self.out.extend_from_slice(meta.encoded_headers);
        header.count += 1;
    }

    /// Fills in the batches' headers and checksums, unless they are up to date.
    pub(crate) fn seal(&mut self) {
        if self.sealed != self.out.len() {
            self.sealed = self.out.len();
            let attributes = self.attributes();
            for (header, bytes) in batches(&self.headers, self.out.len()) {
                header.write(attributes, &mut self.out[bytes]);
            }
        }
    }

    fn attributes(&self) -> i16 {
        if self.clock == Clock::Append { APPEND_TIME_BIT } else { 0 }
    }

    /// Removes and returns the encoded batches; empty if there are no records. A batch is
    /// compressed with `codec` if that makes it smaller.
    pub(crate) fn take(&mut self, codec: i16) -> Vec<u8> {
        if codec == 0 {
            self.seal();
        } else {
            let plain = std::mem::take(&mut self.out);
            for (header, bytes) in batches(&self.headers, plain.len()) {
                let at = self.out.len();
                let records = &plain[bytes][HEADER_BYTES..];
                let deflated = deflate(codec, records);
                self.out.resize(at + HEADER_BYTES, 0);
                self.out.extend_from_slice(deflated.as_deref().unwrap_or(records));
                header.write(self.attributes() | deflated.map_or(0, |_| codec), &mut self.out[at..]);
            }
        }

        self.headers.clear();
        self.sealed = 0;
        self.front = Vec::new();
        std::mem::take(&mut self.out)
    }
}

/// Decodes a record's metadata. Metadata that is not in Kafka's format is first converted into the
/// empty buffer `converted`.
fn kafka_meta<'a>(meta: &'a [u8], appended_ms: u64, converted: &'a mut Vec<u8>) -> RecordMeta<'a> {
    if let Some(decoded) = RecordMeta::decode(meta) {
        return decoded;
    }

    let timestamp_ms = appended_ms.cast_signed();
    if !meta.is_empty() {
        let mut fields = RecordFields::of(meta);
        fields.headers.push(META_HEADER, Some(meta));
        *converted = fields.encode(timestamp_ms);
    }
    RecordMeta::decode(converted).unwrap_or(RecordMeta {
        timestamp_ms,
        is_null: false,
        key: None,
        encoded_headers: &[0],
    })
}

/// Pairs each header with the byte range of its batch. The last batch ends at `len`.
fn batches(headers: &[Header], len: usize) -> impl Iterator<Item = (&Header, Range<usize>)> {
    let ends = headers.iter().skip(1).map(|next| next.at).chain([len]);
    headers.iter().zip(ends).map(|(header, end)| (header, header.at..end))
}

impl Header {
    /// Writes this header into the first bytes of `batch`.
    fn write(&self, attributes: i16, batch: &mut [u8]) {
        let len = batch.len();
        let mut header = &mut batch[..HEADER_BYTES];
        header.put_u64(self.base_offset);
        header.put_u32((len - LENGTH_END) as u32);
        // Write -1 for the leader epoch, then leave space for the checksum.
        header.put_i32(-1);
        header.put_i8(MAGIC);
        header.put_u32(0);
        header.put_i16(attributes);
        header.put_i32(self.last_delta);
        header.put_i64(self.base_timestamp);
        header.put_i64(self.max_timestamp);
        // Write -1 for the producer id, the producer epoch and the sequence number.
        header.put_bytes(0xFF, 14);
        header.put_i32(self.count);

        let crc = crc32c::crc32c(&batch[CRC_END..]);
        batch[CRC_END - 4..CRC_END].copy_from_slice(&crc.to_be_bytes());
    }
}

/// Fuzzing entry point: decodes arbitrary bytes as a batch, after correcting its length and
/// checksum. Asserts that the records of a valid batch stay the same after being fetched and
/// produced again.
#[cfg(any(test, feature = "fuzzing"))]
pub fn fuzz(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    if bytes.len() >= CRC_END {
        let len = (bytes.len() - LENGTH_END) as u32;
        let crc = crc32c::crc32c(&bytes[CRC_END..]);
        bytes[LENGTH_END - 4..LENGTH_END].copy_from_slice(&len.to_be_bytes());
        bytes[CRC_END - 4..CRC_END].copy_from_slice(&crc.to_be_bytes());
    }

    let Some(records) = records_of(&bytes) else { return };
    let mut fetched = BatchBuilder::default();
    for (offset, (meta, payload)) in (0..).zip(&records) {
        fetched.push(offset, meta, payload, 0);
    }
    let fetched = fetched.take(0);
    assert!(fetched.len() > INFLATED_BYTES_MAX || records_of(&fetched) == Some(records));
}

/// The metadata and payload of each record that would be stored if a producer sent `batch`.
#[cfg(any(test, feature = "fuzzing"))]
fn records_of(batch: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
    let stream = StreamInfo {
        name: "topic".to_owned(),
        id: 1,
        attributes: Default::default(),
        next_offset: 0,
        bytes: 0,
        is_closed: false,
        used_ms: 0,
        source: None,
        is_dropped: false,
    };
    let batch = RecordBatch::parse(&Bytes::copy_from_slice(batch)).ok()?;
    let group = batch.to_append(&stream, INFLATED_BYTES_MAX, MAX_RECORD_BYTES, &(i64::MIN..=i64::MAX)).ok()?;
    let mut records: Vec<_> = group.records().map(|record| (record.meta(), record.payload())).collect();
    let (first_meta, _) = &mut records[0];
    let (_, head_bytes) = StreamHead::decode(first_meta)?;
    *first_meta = first_meta.slice(head_bytes..);
    Some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_of_other_writers_becomes_a_header_and_the_append_time_a_timestamp() {
        let mut builder = BatchBuilder::default();
        builder.push(5, b"", b"plain", 77);
        builder.push(6, b"own", b"", 76);
        let records = records_of(&builder.take(0)).expect("a valid batch");
        let [plain, own] = [0, 1].map(|at| RecordMeta::decode(&records[at].0).expect("metadata"));
        assert_eq!(
            (plain.timestamp_ms, plain.key, plain.headers().count(), &records[0].1[..]),
            (77, None, 0, &b"plain"[..])
        );
        assert_eq!((own.timestamp_ms, own.is_null), (76, false));
        assert_eq!(own.headers().collect::<Vec<_>>(), [(META_HEADER, Some(&b"own"[..]))]);
    }

    #[test]
    fn every_codec_shrinks_a_batch_and_keeps_its_records() {
        let batch = |codec| {
            let mut builder = BatchBuilder::default();
            (0..2000).for_each(|offset| builder.push(offset, b"", br#"{"kind":"added_to_cart","currency":"EUR"}"#, 7));
            builder.take(codec)
        };
        for codec in 1..=4 {
            assert_eq!(RecordBatch::parse(&batch(codec).into()).expect("valid").codec, codec);
            assert!(batch(codec).len() < batch(0).len() * 2 / 5, "codec {codec}");
            assert_eq!(records_of(&batch(codec)), records_of(&batch(0)));
        }
    }

    #[test]
    fn a_gap_beyond_the_range_of_a_delta_begins_another_batch() {
        let mut builder = BatchBuilder::default();
        [3, 8, 1 << 32].into_iter().for_each(|offset| builder.push(offset, b"", b"value", 7));
        let shape: Vec<_> = builder.headers.iter().map(|it| (it.base_offset, it.last_delta, it.count)).collect();
        assert_eq!(shape, [(3, 5, 2), (1 << 32, 0, 1)]);
    }

    #[test]
    fn a_dead_letter_has_the_key_and_the_headers_of_its_record() {
        let letter = br#"{"attempts":1,"cursor":"c","offset":0,"key":"k","headers":[["a",null]]}"#;
        let mut builder = BatchBuilder::default();
        builder.push(0, letter, b"", 7);
        let records = records_of(&builder.take(0)).expect("a valid batch");
        let meta = RecordMeta::decode(&records[0].0).expect("metadata");
        assert_eq!(meta.key, Some(&b"k"[..]));
        assert_eq!(meta.headers().collect::<Vec<_>>(), [(&b"a"[..], None), (META_HEADER, Some(&letter[..]))]);
    }

    #[test]
    fn any_changed_byte_is_refused_or_gives_records_that_survive() {
        let mut builder = BatchBuilder::default();
        (0..3).for_each(|number| builder.push(number, b"meta", b"value", number));
        let valid = builder.take(0);
        for (at, byte) in (0..valid.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut changed = valid.clone();
            changed[at] = byte;
            assert!(
                at < CRC_END || changed == valid || RecordBatch::parse(&changed.clone().into()).is_err(),
                "byte {at} is not checked"
            );
            fuzz(&changed);
            fuzz(&changed[..at]);
        }
    }
}
