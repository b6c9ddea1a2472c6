//! Keys, headers and timestamps of records, in Kafka's encoding, and the limits of metadata.

use graven_frame::MAX_META_BYTES;

/// The size of a record that is checked against the limit `max_record_bytes`. This is the payload's
/// size, plus the metadata's size if that exceeds [`MAX_META_BYTES`]. The `StreamHead` prefix is
/// not counted as metadata.
#[inline]
#[must_use]
pub fn limited_bytes(meta_bytes: usize, payload_bytes: usize) -> usize {
    if meta_bytes > MAX_META_BYTES { meta_bytes + payload_bytes } else { payload_bytes }
}

/// The metadata of a record that has a key or headers, or that a Kafka client wrote. What Kafka
/// calls the value is stored as the record's payload.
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
    /// The header count followed by the headers, in Kafka's encoding; see [`RecordMeta::headers`].
    pub encoded_headers: &'a [u8],
}

/// A record header: its name and its value. A null value is `None`.
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

impl<'a> RecordMeta<'a> {
    /// The magic bytes that start the encoding. They are not valid UTF-8, so no text begins with
    /// them.
    pub const MAGIC: [u8; 4] = *b"\x89KF1";

    /// Appends the encoded metadata to `out`.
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

/// Whether `bytes` are a header count followed by exactly that many headers.
#[must_use]
pub fn are_headers(mut bytes: &[u8]) -> bool {
    let Some(count @ 0..) = take_varint(&mut bytes) else { return false };
    (0..count).all(|_| take_header(&mut bytes).is_some()) && bytes.is_empty()
}

pub(crate) fn take_header<'a>(from: &mut &'a [u8]) -> Option<Header<'a>> {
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

/// Appends the length of `bytes` as a varint, then the bytes. `None` is written as the length -1.
#[inline]
pub fn put_bytes(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    put_varint(bytes.map_or(-1, |bytes| bytes.len() as i64), out);
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// Consumes a length-prefixed byte string, as [`put_bytes`] writes it, from the start of `from`;
/// `None` if it is malformed.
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
}
