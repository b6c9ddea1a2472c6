//! The key, headers and null flag of a record, whichever API (native, HTTP or Kafka) wrote it.
//!
//! A record stores these fields in its metadata, as a [`RecordMeta`]. The exception is a dead
//! letter, a record that a work queue has given up on. Its metadata is a JSON object, which holds
//! these fields in the format of `graven read --format json`.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{self, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::record_meta::{Header, RecordMeta, put_bytes, put_varint, take_header, take_varint};
use crate::work::WorkRecord;

/// A record's key, headers and null flag. The default has no key and no headers, and is not null.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct RecordFields<'a> {
    pub key: Option<Cow<'a, [u8]>>,
    pub headers: Headers<'a>,
    /// Whether the record is a tombstone: its value is null, as opposed to empty.
    pub is_null: bool,
}

impl<'a> RecordFields<'a> {
    /// Decodes a record's metadata. Metadata in an unknown format yields no key and no headers.
    #[must_use]
    pub fn of(meta: &'a [u8]) -> RecordFields<'a> {
        let Some(RecordMeta { is_null, key, mut encoded_headers, .. }) = RecordMeta::decode(meta) else {
            return RecordFields::of_dead_letter(meta).unwrap_or_default();
        };
        let count = take_varint(&mut encoded_headers).unwrap_or(0) as usize;
        RecordFields {
            key: key.map(Cow::Borrowed),
            headers: Headers { count, encoded: encoded_headers.into() },
            is_null,
        }
    }

    fn of_dead_letter(meta: &[u8]) -> Option<RecordFields<'static>> {
        #[derive(Deserialize)]
        struct Letter {
            #[serde(rename = "cursor")]
            _cursor: IgnoredAny,
            #[serde(rename = "offset")]
            _offset: IgnoredAny,
            key: Option<String>,
            key_base64: Option<String>,
            #[serde(default)]
            headers: Headers<'static>,
            #[serde(default)]
            null: bool,
        }

        if !meta.starts_with(DEAD_LETTER_START) {
            return None;
        }
        let Letter { key, key_base64, headers, null, .. } = serde_json::from_slice(meta).ok()?;
        let key = key.map(String::into_bytes).or_else(|| STANDARD.decode(key_base64?).ok());
        Some(RecordFields { key: key.map(Cow::Owned), headers, is_null: null })
    }

    /// Whether the record has no key, no headers and no null flag, and so needs no metadata.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.key.is_none() && self.headers.count == 0 && !self.is_null
    }

    /// Encodes these fields and the producer's timestamp as record metadata.
    #[must_use]
    pub fn encode(&self, timestamp_ms: i64) -> Vec<u8> {
        let mut meta = Vec::new();
        let key = self.key.as_deref();
        RecordMeta { timestamp_ms, is_null: self.is_null, key, encoded_headers: &[] }.encode(&mut meta);
        self.headers.encode(&mut meta);
        meta
    }
}

/// The first bytes of a dead letter's metadata, by which it is recognised. That metadata is a JSON
/// object whose first key is always `attempts`.
const DEAD_LETTER_START: &[u8] = b"{\"attempts\":";

/// A record's headers, in their order. A name may occur several times.
///
/// The headers are kept in encoded form, because a record may have millions of them. In JSON they
/// are a list of pairs.
#[derive(Debug, Clone, Default, Eq)]
pub struct Headers<'a> {
    count: usize,
    encoded: Cow<'a, [u8]>,
}

impl Headers<'_> {
    /// Adds a header. A `value` of `None` is a null value.
    pub fn push(&mut self, name: &[u8], value: Option<&[u8]>) {
        put_bytes(Some(name), self.encoded.to_mut());
        put_bytes(value, self.encoded.to_mut());
        self.count += 1;
    }

    /// Whether there is no header.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the headers' names and values, without copying.
    pub fn iter(&self) -> impl Iterator<Item = Header<'_>> {
        let mut rest = &self.encoded[..];
        std::iter::from_fn(move || take_header(&mut rest))
    }

    /// Iterates over copies of the headers' names and values.
    pub fn copied(&self) -> impl ExactSizeIterator<Item = (Bytes, Option<Bytes>)> + use<> {
        let encoded = Bytes::copy_from_slice(&self.encoded);
        let mut at = 0;
        (0..self.count).map(move |_| {
            let mut rest = &encoded[at..];
            let (name, value) = take_header(&mut rest).unwrap_or_default();
            at = encoded.len() - rest.len();
            (encoded.slice_ref(name), value.map(|value| encoded.slice_ref(value)))
        })
    }

    /// Appends the headers to `out`, in the format of [`RecordMeta::encoded_headers`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(self.count as i64, out);
        out.extend_from_slice(&self.encoded);
    }
}

impl PartialEq for Headers<'_> {
    // Compares the decoded headers: a Kafka client may have encoded a length with more bytes than
    // necessary.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<'de> Deserialize<'de> for Headers<'_> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Pairs;

        impl<'de> Visitor<'de> for Pairs {
            type Value = Headers<'static>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of pairs [NAME, VALUE]")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<Self::Value, A::Error> {
                let mut headers = Headers::default();
                while let Some((name, value)) = pairs.next_element::<(JsonBytes, Option<JsonBytes>)>()? {
                    headers.push(&name.0, value.as_ref().map(|value| &value.0[..]));
                }
                Ok(headers)
            }
        }

        from.deserialize_seq(Pairs)
    }
}

/// Bytes that are written in JSON as a string or as `{"base64":..}`.
#[derive(Debug)]
pub struct JsonBytes(pub Vec<u8>);

impl<'de> Deserialize<'de> for JsonBytes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<JsonBytes, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Encoded {
            base64: String,
        }

        struct TextOrBase64;

        impl<'de> Visitor<'de> for TextOrBase64 {
            type Value = JsonBytes;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or {\"base64\":..}")
            }

            fn visit_str<E>(self, text: &str) -> Result<JsonBytes, E> {
                Ok(JsonBytes(text.into()))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<JsonBytes, A::Error> {
                let Encoded { base64 } = Encoded::deserialize(de::value::MapAccessDeserializer::new(map))?;
                let invalid = |cause| de::Error::custom(format_args!("invalid base64: {cause}"));
                STANDARD.decode(base64).map(JsonBytes).map_err(invalid)
            }
        }

        from.deserialize_any(TextOrBase64)
    }
}

impl WorkRecord {
    /// The record's key, which may be empty; `None` if it has none.
    #[must_use]
    pub fn key(&self) -> Option<Bytes> {
        RecordFields::of(&self.meta).key.map(|key| key.into_owned().into())
    }

    /// The names and values of the record's headers, in their order. `None` is a null value.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = (Bytes, Option<Bytes>)> + use<> {
        RecordFields::of(&self.meta).headers.copied()
    }

    /// Whether the record is a tombstone: its value is null, as opposed to empty.
    #[must_use]
    pub fn is_null(&self) -> bool {
        RecordFields::of(&self.meta).is_null
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_letter_has_the_fields_of_its_record_and_other_json_has_none() {
        let mut fields = RecordFields { key: Some(b"\xff"[..].into()), is_null: true, ..RecordFields::default() };
        let headers = [(&b"a"[..], None), (b"a", Some(&b""[..])), (b"", Some(b"\xff"))];
        headers.into_iter().for_each(|(name, value)| fields.headers.push(name, value));
        assert_eq!(RecordFields::of(&fields.encode(5)), fields);
        let copied: Vec<_> = fields.headers.copied().collect();
        assert!(copied.iter().map(|(name, value)| (&name[..], value.as_deref())).eq(headers));

        let own = r#""key_base64":"/w==","headers":[["a",null],["a",""],["",{"base64":"/w=="}]],"null":true}"#;
        let letter = format!(r#"{{"attempts":1,"cursor":"c","error":"","offset":0,{own}"#);
        assert_eq!(RecordFields::of(letter.as_bytes()), fields);
        for other in [format!("{{{own}"), format!(r#"{{"attempts":1,{own}"#), String::new()] {
            assert!(RecordFields::of(other.as_bytes()).is_empty(), "{other}");
        }
    }
}
