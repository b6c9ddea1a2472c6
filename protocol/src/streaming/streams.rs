//! Named streams: subsequences of the log, each with its own offsets from 0.
//!
//! An append to a stream is an ordinary append with two additions. Its `fence` field holds
//! [`STREAM_BIT`] and the stream's id, and the metadata of its first record starts with a
//! [`StreamHead`]. Software without support for streams can therefore still read the records.
//!
//! The client writes the header. The leader fills in the stream offset and links to two earlier
//! appends of the stream, so that a reader can walk back from the newest append to any earlier one.

use serde::{Deserialize, Serialize};

use crate::group_header::Fence;

/// Flag in an append's `fence` field. If it is set, the append belongs to a named stream, and the
/// lower bits are the stream's id.
pub const STREAM_BIT: u64 = 1 << 62;
/// Whether an append's `fence` field holds a stream id, as opposed to a fencing token.
#[must_use]
pub fn is_of_stream(fence: u64) -> bool {
    matches!(Fence::decode(Some(fence)), Fence::Stream(_))
}

/// Maximum length of a stream's name, in bytes.
pub const STREAM_NAME_BYTES_MAX: usize = 512;
/// Maximum length in bytes of a stream's content type, of a producer id, and of an ordering key.
pub const STREAM_TEXT_BYTES_MAX: usize = 256;

/// Whether `name` is valid: 1 to 512 bytes without control characters, and no empty segment, `.` or
/// `..` between slashes.
#[must_use]
pub fn is_stream_name(name: &str) -> bool {
    (1..=STREAM_NAME_BYTES_MAX).contains(&name.len())
        && !name.chars().any(char::is_control)
        && name.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// The producer of an append to a stream, and the append's sequence number. Together they let the
/// cluster detect a retried append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Producer {
    /// Identifies the producer across restarts. The producer chooses it.
    pub id: String,
    /// Incremented at each restart of the producer. A higher epoch fences off lower ones.
    pub epoch: u64,
    /// Sequence number of the append within the producer's epoch, from 0.
    pub sequence: u64,
}

impl Producer {
    /// The same producer with a borrowed id.
    #[must_use]
    pub fn borrowed(&self) -> ProducerRef<'_> {
        ProducerRef { id: &self.id, epoch: self.epoch, sequence: self.sequence }
    }
}

/// Header of an append to a stream, in the metadata of its first record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct StreamHead {
    pub name: String,
    /// Whether this append closes the stream after its records.
    pub closes: bool,
    /// Stream offset of the append's first record. The leader fills it in.
    pub number: u64,
    /// Link to the stream's previous append: the log offset of that append's first record, plus 1.
    /// 0 if there is no previous append.
    pub previous: u64,
    /// Skip-list link to an earlier append of the stream, encoded like `previous`. It lets a reader
    /// reach any append in a few steps.
    pub jump: u64,
    /// The fencing token of a lock. The append is refused unless that lock is held. 0 for no lock.
    pub lock: u64,
    /// Set if the append must be deduplicated by its producer's id and sequence number.
    pub producer: Option<Producer>,
    /// An ordering key, which must be greater than the ordering keys of all earlier appends to the
    /// stream. Empty if the append has no key.
    pub order: String,
}

const VERSION: u8 = 1;
const CLOSES: u8 = 1;
const HAS_PRODUCER: u8 = 2;
const HAS_TIMESTAMP: u8 = 4;
const NUMBERS_BYTES: usize = 36;
/// Byte range of the field `lock` in the encoded header. If the flag [`HAS_TIMESTAMP`] is set,
/// these bytes hold the stream's highest record timestamp instead.
const LOCK: std::ops::Range<usize> = 28..NUMBERS_BYTES;
/// Byte range of the field `previous` in the encoded header.
const PREVIOUS: std::ops::Range<usize> = 12..20;
/// Flag in the encoded field `previous`; no log offset is large enough to set this bit. If the flag
/// is set, the lowest [`LINK_BITS`] bits hold the link to the previous append, and the next 16 bits
/// hold that append's record count.
const HAS_COUNT: u64 = 1 << 63;
const LINK_BITS: u32 = 47;

impl StreamHead {
    /// The append's producer, unless it is a [Kafka producer](Producer::of_kafka). The state of
    /// Kafka producers is not stored with the stream's metadata.
    #[must_use]
    pub fn named_producer(&self) -> Option<&Producer> {
        self.producer.as_ref().filter(|producer| producer.kafka_id().is_none())
    }

    /// Whether the header at the start of `meta` has a producer. Cheaper than decoding the whole
    /// header.
    #[must_use]
    pub fn has_producer(meta: &[u8]) -> bool {
        matches!(meta, [VERSION, flags, ..] if flags & HAS_PRODUCER > 0)
    }

    /// Reads the stream's highest record timestamp, up to and including this append, from the
    /// header at the start of `meta`. `None` if the append was stored without it, or is not stored
    /// yet.
    #[inline]
    #[must_use]
    pub fn highest_timestamp(meta: &[u8]) -> Option<i64> {
        let has_timestamp = matches!(meta, [VERSION, flags, ..] if flags & HAS_TIMESTAMP > 0);
        meta.get(LOCK).filter(|_| has_timestamp)?.try_into().ok().map(i64::from_le_bytes)
    }

    /// Stores the stream's highest record timestamp in an encoded header. The timestamp overwrites
    /// the field `lock`, which only the leader reads. It gets no field of its own, because clients
    /// would return bytes after the fixed header as record metadata.
    ///
    /// # Panics
    /// If `meta` is shorter than a header.
    #[inline]
    pub fn set_highest_timestamp(meta: &mut [u8], highest_ms: i64) {
        meta[1] |= HAS_TIMESTAMP;
        meta[LOCK].copy_from_slice(&highest_ms.to_le_bytes());
    }

    /// Reads the record count of the stream's previous append from the header at the start of
    /// `meta`. The count shows where that append ended, even after its records are deleted.
    ///
    /// Returns 0 if the leader did not know the count, and `None` if this append was stored without
    /// it.
    #[inline]
    #[must_use]
    pub fn previous_count(meta: &[u8]) -> Option<u32> {
        let field = u64::from_le_bytes(meta.get(PREVIOUS)?.try_into().ok()?);
        (field & HAS_COUNT > 0).then_some(u32::from((field >> LINK_BITS) as u16))
    }

    /// Stores the record count of the stream's previous append in an encoded header. The header
    /// cannot grow, so the count goes into the upper bits of the field `previous`. A count above
    /// 65,535 is stored as 0. No count is stored if the offset in `previous` needs more than 47
    /// bits.
    ///
    /// # Panics
    /// If `meta` is shorter than a header.
    #[inline]
    pub fn set_previous_count(meta: &mut [u8], count: u32) {
        let link = link_of(meta[PREVIOUS].try_into().map_or(0, u64::from_le_bytes));
        if link >> LINK_BITS == 0 {
            let count = u64::from(u16::try_from(count).unwrap_or(0));
            meta[PREVIOUS].copy_from_slice(&(HAS_COUNT | count << LINK_BITS | link).to_le_bytes());
        }
    }

    /// Encodes the header, which the caller puts before the metadata of the append's first record.
    ///
    /// # Panics
    /// Never: the length limits of its strings keep the header below 64 KiB.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.borrowed().encode(&mut out);
        out
    }

    /// A view of this header that borrows its strings.
    #[must_use]
    pub fn borrowed(&self) -> StreamHeadRef<'_> {
        let StreamHead { ref name, closes, number, previous, jump, lock, ref producer, ref order } = *self;
        let producer = producer.as_ref().map(Producer::borrowed);
        StreamHeadRef { name, closes, number, previous, jump, lock, producer, order, len: self.encoded_len() }
    }

    /// The length of the result of [`StreamHead::encode`].
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let producer = self.producer.as_ref().map_or(0, |producer| 8 + 8 + 2 + producer.id.len());
        NUMBERS_BYTES + 2 + self.name.len() + 2 + self.order.len() + producer
    }

    /// Decodes the header at the start of a record's metadata. Also returns its length. `None` if
    /// there is no header.
    #[must_use]
    pub fn decode(meta: &[u8]) -> Option<(StreamHead, usize)> {
        let StreamHeadRef { name, closes, number, previous, jump, lock, producer, order, len } =
            StreamHeadRef::decode(meta)?;
        let producer = producer.map(|ProducerRef { id, epoch, sequence }| Producer { id: id.into(), epoch, sequence });
        let name = name.into();
        let order = order.into();
        Some((StreamHead { name, closes, number, previous, jump, lock, producer, order }, len))
    }
}

/// A [`StreamHead`] that borrows its strings, so that decoding it allocates nothing.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the fields are those of `StreamHead`")]
pub struct StreamHeadRef<'a> {
    pub name: &'a str,
    pub closes: bool,
    pub number: u64,
    pub previous: u64,
    pub jump: u64,
    pub lock: u64,
    pub producer: Option<ProducerRef<'a>>,
    pub order: &'a str,
    /// The length of the encoded header.
    pub len: usize,
}

/// A [`Producer`] that borrows its id.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the fields are those of `Producer`")]
pub struct ProducerRef<'a> {
    pub id: &'a str,
    pub epoch: u64,
    pub sequence: u64,
}

impl<'a> StreamHeadRef<'a> {
    /// See [`StreamHead::named_producer`].
    #[must_use]
    pub fn named_producer(&self) -> Option<ProducerRef<'a>> {
        self.producer.filter(|producer| producer.kafka_id().is_none())
    }

    /// Appends the encoded header to `out`. Ignores the field `len`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flags = if self.closes { CLOSES } else { 0 } | if self.producer.is_some() { HAS_PRODUCER } else { 0 };
        let start = out.len();
        out.extend([VERSION, flags, 0, 0]);
        for number in [self.number, self.previous, self.jump, self.lock] {
            out.extend(number.to_le_bytes());
        }

        put_text(self.name, out);
        put_text(self.order, out);
        if let Some(ProducerRef { id, epoch, sequence }) = self.producer {
            out.extend(epoch.to_le_bytes());
            out.extend(sequence.to_le_bytes());
            put_text(id, out);
        }

        let len = (out.len() - start) as u16;
        out[start + 2..start + 4].copy_from_slice(&len.to_le_bytes());
    }

    /// Decodes the header at the start of a record's metadata; `None` if there is no header.
    #[must_use]
    pub fn decode(meta: &[u8]) -> Option<StreamHeadRef<'_>> {
        let (&[VERSION, flags, a, b], _) = meta.split_first_chunk::<4>()? else { return None };
        let len = usize::from(u16::from_le_bytes([a, b]));
        let (numbers, mut rest) = meta.get(4..len)?.split_at_checked(NUMBERS_BYTES - 4)?;
        let [number, previous, jump, lock] =
            [0, 8, 16, 24].map(|at| numbers[at..at + 8].try_into().map_or(0, u64::from_le_bytes));

        let name = take_text(&mut rest)?;
        let order = take_text(&mut rest)?;
        let producer = if flags & HAS_PRODUCER > 0 {
            let (epoch, after) = rest.split_first_chunk::<8>()?;
            let (sequence, after) = after.split_first_chunk::<8>()?;
            rest = after;
            let epoch = u64::from_le_bytes(*epoch);
            let sequence = u64::from_le_bytes(*sequence);
            Some(ProducerRef { id: take_text(&mut rest)?, epoch, sequence })
        } else {
            None
        };

        let closes = flags & CLOSES > 0;
        let previous = link_of(previous);
        let lock = if flags & HAS_TIMESTAMP > 0 { 0 } else { lock };
        rest.is_empty().then_some(StreamHeadRef { name, closes, number, previous, jump, lock, producer, order, len })
    }
}

/// Extracts the link to the previous append from the encoded field `previous`, which may also hold
/// a record count.
fn link_of(field: u64) -> u64 {
    if field & HAS_COUNT > 0 { field & ((1 << LINK_BITS) - 1) } else { field }
}

fn put_text(text: &str, out: &mut Vec<u8>) {
    out.extend((text.len() as u16).to_le_bytes());
    out.extend(text.as_bytes());
}

fn take_text<'a>(from: &mut &'a [u8]) -> Option<&'a str> {
    let (len, rest) = from.split_first_chunk::<2>()?;
    let (text, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
    *from = rest;
    std::str::from_utf8(text).ok().filter(|text| text.len() <= STREAM_NAME_BYTES_MAX)
}

/// Properties of a stream that are fixed when it is created.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct StreamAttributes {
    /// Media type of the records; empty if unknown.
    pub content_type: String,
    /// The stream is deleted after this time without use.
    pub ttl_seconds: Option<u32>,
    /// The stream is deleted at this time, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

/// The offset at which a forked stream branches off its source stream. The fork shares the source's
/// earlier records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct StreamSource {
    pub id: u64,
    /// The first offset at which the forked stream differs from its source stream.
    pub offset: u64,
    /// Non-zero if the forked stream branches off in the middle of a record. The fork's record at
    /// `offset` is then the source stream's record, truncated to this many bytes.
    pub bytes: u32,
    /// Locates the last append that the forked stream shares with its source stream: the log offset
    /// of that append's first record, plus 1. 0 if the two streams share no records.
    pub place: u64,
}

impl StreamSource {
    /// The stream offset of the first record that a forked stream does not share with its source
    /// stream.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.offset.saturating_add(u64::from(self.bytes > 0))
    }
}

/// The state of a named stream: its identity, attributes, size and last use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct StreamInfo {
    pub name: String,
    /// The stream's id, which distinguishes it from earlier streams with the same name.
    pub id: u64,
    pub attributes: StreamAttributes,
    pub next_offset: u64,
    /// Total size of all records ever appended to the stream.
    pub bytes: u64,
    /// Whether the stream accepts no more records.
    pub is_closed: bool,
    /// Time of the stream's last use, in milliseconds since 1970. It may be off by a tenth of the
    /// stream's idle timeout (`ttl_seconds`).
    pub used_ms: u64,
    /// Where this stream branches off the stream that it was forked from; `None` if it is not a
    /// fork.
    pub source: Option<StreamSource>,
    /// Whether the stream is deleted, and kept only because streams forked from it share its
    /// records.
    pub is_dropped: bool,
}

/// Where a subscription to a named stream starts. Like [`Start`](crate::feed::Start), but offsets
/// count within the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamStart {
    /// The stream's oldest record that is not trimmed.
    Beginning,
    /// The end of the stream, after all records that were acknowledged before the subscription was
    /// requested.
    End,
    /// The record with this offset, counted within the stream and not within the log.
    Offset(u64),
    /// Starts this many records before the end of the stream.
    Last(u64),
    /// The first record with this timestamp or a later one, in milliseconds since 1970.
    Time(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_survive_their_encoding_and_other_bytes_are_refused() {
        let producer = Producer { id: "p".to_owned(), epoch: 2, sequence: 3 };
        let head =
            StreamHead { name: "a/b".to_owned(), closes: true, number: 7, order: "x".to_owned(), ..Default::default() };
        for head in [StreamHead { producer: Some(producer), previous: 9, jump: 3, lock: 5, ..head.clone() }, head] {
            let mut bytes = head.encode();
            let len = bytes.len();
            bytes.extend(b"meta");
            assert_eq!(head.encoded_len(), len);
            assert_eq!(StreamHead::decode(&bytes), Some((head.clone(), len)));
            assert_eq!(StreamHead::highest_timestamp(&bytes), None);
            StreamHead::set_highest_timestamp(&mut bytes, -1);
            assert_eq!(StreamHead::highest_timestamp(&bytes), Some(-1));
            assert_eq!(StreamHead::decode(&bytes), Some((StreamHead { lock: 0, ..head }, len)));
            (0..len).for_each(|end| assert_eq!(StreamHead::decode(&bytes[..end]), None, "cut at {end}"));
        }
        assert_eq!(StreamHead::decode(b"trace=1"), None);
    }

    /// The golden file holds a stream header as a leader at feature level 14 writes it to the log.
    /// The file must never change.
    #[test]
    fn the_golden_head_of_level_14_is_read_and_written() {
        let golden = include_bytes!("golden/stream-head-level-14");
        let head = StreamHead {
            name: "orders/1".to_owned(),
            closes: true,
            number: 1000,
            previous: (1 << 46) + 5,
            jump: 3,
            lock: 0,
            producer: Some(Producer { id: "p".to_owned(), epoch: 2, sequence: 9 }),
            order: "x".to_owned(),
        };

        assert_eq!(StreamHead::decode(golden), Some((head.clone(), golden.len())));
        assert_eq!(StreamHead::previous_count(golden), Some(513));
        assert_eq!(StreamHead::highest_timestamp(golden), Some(1_700_000_000_000));

        let mut written = head.encode();
        StreamHead::set_highest_timestamp(&mut written, 1_700_000_000_000);
        StreamHead::set_previous_count(&mut written, 513);
        assert_eq!(written, golden);
    }

    #[test]
    fn stream_names_have_no_empty_or_relative_segments() {
        assert!(["a", "chat/42", "ä b"].into_iter().all(is_stream_name));
        assert!(!["", "/a", "a/", "a//b", "a/../b", ".", "a\n"].into_iter().any(is_stream_name));
    }

    #[test]
    fn the_count_of_the_previous_append_leaves_the_link_as_it_is() {
        let longest = (1 << LINK_BITS) - 1;
        for (previous, count, stored) in
            [(0, 0, Some(0)), (longest, 65_535, Some(65_535)), (7, 65_537, Some(0)), (longest + 1, 3, None)]
        {
            let head = StreamHead { previous, ..StreamHead::default() };
            let mut bytes = head.encode();
            assert_eq!(StreamHead::previous_count(&bytes), None);

            StreamHead::set_previous_count(&mut bytes, count);
            assert_eq!(StreamHead::previous_count(&bytes), stored);
            assert_eq!(StreamHead::decode(&bytes), Some((head, bytes.len())));
        }
    }
}
