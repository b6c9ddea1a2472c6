//! What Kafka's protocol adds to streams: topics with partitions, idempotent producers, and keys,
//! headers and timestamps of records.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::stream_retention::{CreateStream, StreamChanges};
use super::streams::{Producer, ProducerRef};
use crate::tls::Role;

/// The lowest feature level at which a cluster has topics, Kafka's producers and consumer groups.
pub const KAFKA_LEVEL: u32 = 8;
/// Maximum number of partitions of a topic.
pub const PARTITIONS_MAX: u32 = 1024;
/// Maximum size of a topic's settings, names and values together.
pub const SETTINGS_BYTES_MAX: usize = 4096;

/// Kafka's settings of a topic, by name. The cluster only stores them.
pub type Settings = BTreeMap<String, String>;

/// The name of a partition's stream: `topic` for partition 0, otherwise `topic/partition`.
#[must_use]
pub fn partition_name(topic: &str, partition: u32) -> String {
    if partition == 0 { topic.to_owned() } else { format!("{topic}/{partition}") }
}

/// The topic and partition that a stream of this name would be; the inverse of [`partition_name`].
#[must_use]
pub fn split_partition(name: &str) -> (&str, u32) {
    let is_plain = |number: &str| number.starts_with(|digit| matches!(digit, '1'..='9'));
    let split = name.rsplit_once('/').filter(|(_, number)| is_plain(number));
    split.and_then(|(topic, number)| Some((topic, number.parse().ok()?))).unwrap_or((name, 0))
}

/// Creates a stream together with its partitions, all or none. The reply has the stream's id, and
/// whether this request created it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateTopic {
    /// Partition 0. The others get its type and retention.
    pub stream: CreateStream,
    pub partitions: u32,
    pub settings: Settings,
}

impl Operation for CreateTopic {
    const NAME: &'static str = "topics.create";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// Changes a topic; `None` leaves a property as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTopic {
    /// The id of partition 0.
    pub id: u64,
    /// The new number of partitions, which can only grow.
    pub partitions: Option<u32>,
    /// Replaces all settings.
    pub settings: Option<Settings>,
    /// Applied to every partition.
    pub changes: StreamChanges,
}

impl Operation for ChangeTopic {
    const NAME: &'static str = "topics.change";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = ();
}

impl Producer {
    /// An idempotent producer of Kafka's protocol. Its sequence numbers count records, not appends.
    #[must_use]
    pub fn of_kafka(id: u64, epoch: u16, sequence: u32) -> Producer {
        Producer { id: format!("\0{id:x}"), epoch: epoch.into(), sequence: sequence.into() }
    }

    /// The id that was passed to [`Producer::of_kafka`]; `None` for any other producer.
    #[must_use]
    pub fn kafka_id(&self) -> Option<u64> {
        ProducerRef { id: &self.id, epoch: self.epoch, sequence: self.sequence }.kafka_id()
    }
}

impl ProducerRef<'_> {
    /// See [`Producer::kafka_id`].
    #[must_use]
    pub fn kafka_id(&self) -> Option<u64> {
        u64::from_str_radix(self.id.strip_prefix('\0')?, 16).ok()
    }
}

/// The metadata of a record that a Kafka client wrote. The record's payload is its value.
///
/// Encoded: [`RecordMeta::MAGIC`], a byte that is 1 for a null value, the timestamp (`i64`,
/// little-endian), then the key and the headers as in a record of Kafka's format 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordMeta<'a> {
    /// The producer's timestamp, in milliseconds since 1970.
    pub timestamp_ms: i64,
    /// Whether the value is null, as opposed to empty.
    pub is_null: bool,
    /// `None` for a null key.
    pub key: Option<&'a [u8]>,
    /// The number of headers and the headers, in Kafka's encoding; see [`RecordMeta::headers`].
    pub encoded_headers: &'a [u8],
}

/// The name of a record's header, and its value unless that is null.
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

impl<'a> RecordMeta<'a> {
    /// The first bytes of the encoding. No text begins with them.
    pub const MAGIC: [u8; 4] = *b"\x89KF1";

    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&RecordMeta::MAGIC);
        out.push(self.is_null.into());
        out.extend_from_slice(&self.timestamp_ms.to_le_bytes());
        put_bytes(self.key, out);
        out.extend_from_slice(self.encoded_headers);
    }

    /// Decodes a record's metadata; `None` if it has another format.
    #[must_use]
    pub fn decode(meta: &'a [u8]) -> Option<RecordMeta<'a>> {
        let (&flag @ 0..=1, rest) = meta.strip_prefix(&RecordMeta::MAGIC)?.split_first()? else { return None };
        let (timestamp, mut rest) = rest.split_first_chunk::<8>()?;
        let key = take_bytes(&mut rest)?;
        let timestamp_ms = i64::from_le_bytes(*timestamp);
        are_headers(rest).then_some(RecordMeta { timestamp_ms, is_null: flag == 1, key, encoded_headers: rest })
    }

    /// The headers in their order. A name may occur several times.
    pub fn headers(&self) -> impl Iterator<Item = Header<'a>> + use<'a> {
        let mut rest = self.encoded_headers;
        let count = take_varint(&mut rest).unwrap_or(0);
        (0..count).map_while(move |_| take_header(&mut rest))
    }
}

/// Whether `bytes` are a number of headers and exactly that many headers.
#[must_use]
pub fn are_headers(mut bytes: &[u8]) -> bool {
    let Some(count @ 0..) = take_varint(&mut bytes) else { return false };
    (0..count).all(|_| take_header(&mut bytes).is_some()) && bytes.is_empty()
}

fn take_header<'a>(from: &mut &'a [u8]) -> Option<Header<'a>> {
    Some((take_bytes(from)??, take_bytes(from)?))
}

/// Appends a zigzag varint.
#[inline]
pub fn put_varint(number: i64, out: &mut Vec<u8>) {
    let mut zigzag = ((number << 1) ^ (number >> 63)).cast_unsigned();
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

/// Removes a zigzag varint from the start of `from`; `None` if there is none.
#[inline]
pub fn take_varint(from: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0;
    for shift in (0..64).step_by(7) {
        let byte = *from.split_off_first()?;
        zigzag |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}

/// Appends the length of `bytes` as a varint, -1 for `None`, and the bytes.
#[inline]
pub fn put_bytes(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    put_varint(bytes.map_or(-1, |bytes| bytes.len() as i64), out);
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// Removes what [`put_bytes`] wrote from the start of `from`; `None` if it is malformed.
#[inline]
pub fn take_bytes<'a>(from: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_varint(from)? {
        -1 => Some(None),
        len => from.split_off(..usize::try_from(len).ok()?).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_a_fixed_encoding_and_nothing_else_decodes() {
        let encoded = b"\x89KF1\x01\x05\0\0\0\0\0\0\0\x02k\x04\x02a\x01\x02b\x00";
        let meta = RecordMeta::decode(encoded).expect("valid");
        assert_eq!((meta.timestamp_ms, meta.is_null, meta.key), (5, true, Some(&b"k"[..])));
        assert_eq!(meta.headers().collect::<Vec<_>>(), [(&b"a"[..], None), (b"b", Some(&b""[..]))]);
        let mut again = Vec::new();
        meta.encode(&mut again);
        assert_eq!(again, encoded);
        assert!((0..encoded.len()).all(|len| RecordMeta::decode(&encoded[..len]).is_none()));
        assert_eq!(RecordMeta::decode(&[&encoded[..], b"x"].concat()), None);
    }

    #[test]
    fn only_plain_numbers_name_partitions() {
        assert_eq!(split_partition(&partition_name("a/b", 12)), ("a/b", 12));
        for name in ["a", "a/0", "a/01", "a/+1", "a/1x", "a/99999999999"] {
            assert_eq!(split_partition(name), (name, 0));
        }
    }
}
