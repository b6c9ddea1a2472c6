//! Formats that commands and HTTP share: records, keys and locks as JSON, payloads in hexadecimal,
//! paths for a shell.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use graven_net::client::{Change, KeyChange, LockHolder};
use graven_net::text_file;
use graven_net::tls::UnixTime;
pub use graven_protocol::positions::RecordId;
use graven_protocol::record_fields::{Headers, RecordFields};
use graven_protocol::record_meta::RecordMeta;
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{StreamAttributes, StreamInfo};
use graven_protocol::work::{CursorInfo, WorkRecord};
use serde::Serialize;
use serde_json::Value;

use self::transactions::parse_change;
use crate::config::{parse_duration, parse_size};

pub mod input;
#[doc(hidden)]
pub mod json_text;
#[doc(hidden)]
pub mod range;
pub mod sets;
pub mod topic_work;
pub mod topics;
pub mod transaction_input;
pub mod transactions;

/// A line of `read --format json`. `base64` replaces `text` if the payload is not UTF-8.
#[derive(Serialize)]
struct Line<'a> {
    offset: u64,
    id: RecordId,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<&'a str>,
    timestamp: u64,
    size: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(flatten)]
    fields: JsonFields<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    meta: Option<JsonMeta<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka: Option<JsonKafka<'a>>,
    #[serde(flatten)]
    cut: Option<Cut>,
}

/// A record's key, headers and null flag. Each is left out if the record lacks it.
#[derive(Serialize)]
pub(crate) struct JsonFields<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<JsonHeaders<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    null: bool,
}

impl<'a> JsonFields<'a> {
    pub(crate) fn new(fields: &'a RecordFields<'a>, form: Form) -> JsonFields<'a> {
        let (key, key_base64) = match fields.key.as_deref().map(|key| form.encode(key)) {
            Some(JsonMeta::Text(text)) => (Some(text), None),
            Some(JsonMeta::Bytes { base64 }) => (None, Some(base64)),
            None => (None, None),
        };
        let headers = (!fields.headers.is_empty()).then_some(JsonHeaders(&fields.headers, form));
        JsonFields { key, key_base64, headers, null: fields.is_null }
    }
}

struct JsonHeaders<'a>(&'a Headers<'a>, Form);

impl Serialize for JsonHeaders<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let JsonHeaders(headers, form) = *self;
        let count = if matches!(form, Form::Cut(_)) { PREVIEW_HEADERS } else { usize::MAX };
        let pairs = headers.iter().take(count);
        serializer.collect_seq(pairs.map(|(name, value)| (form.encode(name), value.map(|value| form.encode(value)))))
    }
}

/// Maximum number of headers in the preview of a record whose metadata is shortened.
const PREVIEW_HEADERS: usize = 32;

/// How the bytes of keys and headers become JSON.
#[derive(Clone, Copy)]
pub(crate) enum Form {
    Whole,
    /// Shortens each record key, header name and header value, and also the list of headers.
    Cut(Preview),
    /// Uses base64 even for valid text, if the text would be longer with JSON escapes.
    Compact,
}

impl Form {
    pub(crate) fn encode(self, bytes: &[u8]) -> JsonMeta<'_> {
        let escape_bytes = |byte: &u8| match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
            ..b' ' => 5,
            _ => 0,
        };
        match self {
            Form::Compact if bytes.iter().map(escape_bytes).sum::<usize>() > bytes.len() / 3 + 64 => {
                JsonMeta::Bytes { base64: STANDARD.encode(bytes) }
            }
            Form::Whole | Form::Compact => JsonMeta::new(bytes, Preview::WHOLE),
            Form::Cut(preview) => JsonMeta::new(bytes, preview),
        }
    }
}

/// The decoded metadata of a record in Kafka's encoding.
#[derive(Serialize)]
struct JsonKafka<'a> {
    key: Option<JsonMeta<'a>>,
    headers: Vec<(JsonMeta<'a>, Option<JsonMeta<'a>>)>,
    timestamp: i64,
    /// Whether the value is null, as opposed to empty.
    null: bool,
}

impl JsonKafka<'_> {
    fn of(meta: &[u8]) -> Option<JsonKafka<'_>> {
        let meta = RecordMeta::decode(meta)?;
        let json = |bytes| JsonMeta::new(bytes, Preview::WHOLE);
        let headers = meta.headers().map(|(name, value)| (json(name), value.map(json))).collect();
        Some(JsonKafka { key: meta.key.map(json), headers, timestamp: meta.timestamp_ms, null: meta.is_null })
    }
}

/// The JSON fields that tell the reader that a record or value was shortened.
#[derive(Serialize)]
struct Cut {
    /// The size of the whole payload or value.
    bytes: usize,
    cut: bool,
}

/// The number of bytes to which payloads, metadata and values are shortened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preview(pub usize);

impl Preview {
    pub const WHOLE: Preview = Preview(usize::MAX);

    /// Encodes `bytes`, cut to at most `self.0` bytes. Returns text if the whole input is UTF-8,
    /// and base64 otherwise. Text is cut at a character boundary.
    fn encode(self, bytes: &[u8]) -> Result<&str, String> {
        match std::str::from_utf8(bytes) {
            Ok(text) => {
                let end = (0..=self.0.min(text.len())).rfind(|end| text.is_char_boundary(*end));
                Ok(&text[..end.unwrap_or(0)])
            }
            Err(_) => Err(STANDARD.encode(&bytes[..self.0.min(bytes.len())])),
        }
    }

    fn mark(self, payload: &[u8], meta: &[u8]) -> Option<Cut> {
        (payload.len().max(meta.len()) > self.0).then_some(Cut { bytes: payload.len(), cut: true })
    }
}

#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum JsonMeta<'a> {
    Text(&'a str),
    Bytes { base64: String },
}

impl JsonMeta<'_> {
    pub(crate) fn of(meta: &[u8]) -> Option<JsonMeta<'_>> {
        JsonMeta::shortened(meta, Preview::WHOLE)
    }

    fn shortened(meta: &[u8], preview: Preview) -> Option<JsonMeta<'_>> {
        (!meta.is_empty()).then(|| JsonMeta::new(meta, preview))
    }

    fn new(bytes: &[u8], preview: Preview) -> JsonMeta<'_> {
        preview.encode(bytes).map_or_else(|base64| JsonMeta::Bytes { base64 }, JsonMeta::Text)
    }
}

/// Appends a work queue's record to `out` as a line of JSON, with its attempt number and `hold`,
/// the id of the worker's lease.
pub fn json_task(out: &mut Vec<u8>, record: &WorkRecord, hold: u64) {
    json_record(out, (record.offset, record.timestamp, None), &record.meta, &record.payload);
    out.truncate(out.len() - "}\n".len());
    out.extend(format!(",\"attempt\":{},\"hold\":{hold}}}\n", record.attempt).as_bytes());
}

/// Appends a record to `out` as a line of JSON. `place` is the record's offset, its timestamp, and
/// its stream's name. Callers pass that name only if the output may mix records of several streams.
pub fn json_record(out: &mut Vec<u8>, place: (u64, u64, Option<&str>), meta: &[u8], payload: &[u8]) {
    json_preview(out, place, meta, payload, Preview::WHOLE);
}

/// Like [`json_record`], but shortens the payload and the metadata.
pub fn json_preview(
    out: &mut Vec<u8>,
    (offset, timestamp, stream): (u64, u64, Option<&str>),
    meta: &[u8],
    payload: &[u8],
    preview: Preview,
) {
    let cut = preview.mark(payload, meta);
    let is_whole = meta.len() <= preview.0;
    let kafka = if is_whole { JsonKafka::of(meta) } else { None };
    let fields = RecordFields::of(meta);
    let fields = JsonFields::new(&fields, if is_whole { Form::Whole } else { Form::Cut(preview) });
    let meta = JsonMeta::shortened(meta, preview);
    let (text, base64) = match preview.encode(payload) {
        Ok(text) => (Some(text), None),
        Err(base64) => (None, Some(base64)),
    };

    let line = Line {
        offset,
        id: RecordId { offset, timestamp },
        stream,
        timestamp,
        size: payload.len(),
        text,
        base64,
        fields,
        meta,
        kafka,
        cut,
    };
    // Writing into memory cannot fail.
    let _ = serde_json::to_writer(&mut *out, &line);
    out.push(b'\n');
}

/// A key-value pair as JSON. `base64` replaces `value` if the value is not UTF-8. A deleted key has
/// neither field.
#[derive(Serialize)]
pub struct JsonKey<'a> {
    key: &'a str,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    #[serde(flatten)]
    cut: Option<Cut>,
}

impl<'a> JsonKey<'a> {
    pub fn of(change: &'a KeyChange) -> JsonKey<'a> {
        JsonKey::shortened(change, Preview::WHOLE)
    }

    pub fn shortened(change: &'a KeyChange, preview: Preview) -> JsonKey<'a> {
        let KeyChange { key, revision, value: bytes } = change;
        let (value, base64) = match bytes.as_ref().map(|bytes| preview.encode(bytes)) {
            Some(Ok(text)) => (Some(text), None),
            Some(Err(base64)) => (None, Some(base64)),
            None => (None, None),
        };
        let cut = bytes.as_ref().and_then(|bytes| preview.mark(bytes, &[]));
        JsonKey { key, revision: *revision, value, base64, deleted: bytes.is_none(), cut }
    }
}

/// Maximum size of a batch of key changes in JSON. It leaves room for the largest request after
/// base64 encoding, plus the field names.
pub const CHANGES_BYTES_MAX: usize = 4 << 20;

/// Parses a batch of key changes, with one JSON object per line. Blank lines are skipped.
///
/// # Errors
/// A message with the line number of the first invalid line, and what is wrong with it.
pub fn parse_changes(lines: &[u8]) -> Result<Vec<Change>, String> {
    let lines = lines.split(|byte| *byte == b'\n');
    let numbered = (1..).zip(lines).filter_map(|(at, line)| Some((at, text_file::json_line(line)?)));
    numbered
        .map(|(at, line)| parse_change(line).map_err(|why| format!("line {at} {why}; nothing was changed")))
        .collect()
}

/// The JSON form of a lock's holder, or of an election's leader.
#[derive(Serialize)]
pub struct JsonLock<'a> {
    name: &'a str,
    holder: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    value: &'a str,
    fence: u64,
    /// When the holder acquired the lock, in milliseconds since 1970.
    since: u64,
    waiting: u64,
}

impl<'a> JsonLock<'a> {
    pub fn of(holder: &'a LockHolder) -> JsonLock<'a> {
        let LockHolder { name, owner, value, fence, since_ms, waiting } = holder;
        JsonLock { name, holder: owner, value, fence: *fence, since: *since_ms, waiting: *waiting }
    }
}

/// Appends the payload in hexadecimal, without a newline.
pub fn hex(out: &mut Vec<u8>, payload: &[u8]) {
    let start = out.len();
    out.resize(start + payload.len() * 2, 0);
    data_encoding::HEXLOWER.encode_mut(payload, &mut out[start..]);
}

/// Quotes a path for a shell, if necessary.
pub fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    if text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-+:@%".contains(&b)) {
        return text;
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// A stream's JSON form in listings.
#[derive(Serialize)]
pub struct JsonStream<'a> {
    pub name: &'a str,
    pub next_offset: u64,
    pub bytes: u64,
    pub closed: bool,
    #[serde(rename = "type", skip_serializing_if = "str::is_empty")]
    pub(crate) content_type: &'a str,
    /// Seconds without use after which the stream is dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
}

impl<'a> JsonStream<'a> {
    pub fn of(info: &'a StreamInfo) -> JsonStream<'a> {
        let StreamInfo { name, next_offset, bytes, is_closed, attributes, .. } = info;
        let expires =
            attributes.expires_ms.map(|ms| UnixTime(i64::try_from(ms / 1000).unwrap_or(i64::MAX)).to_string());
        let StreamAttributes { content_type, ttl_seconds, .. } = attributes;
        JsonStream {
            name,
            next_offset: *next_offset,
            bytes: *bytes,
            closed: *is_closed,
            content_type,
            ttl: *ttl_seconds,
            expires,
        }
    }
}

/// A stream's retention as JSON.
#[derive(Serialize)]
pub struct JsonRetention {
    /// The retention by age, in the syntax of the option `--keep`.
    pub keep: String,
    pub(crate) keep_ms: Option<u64>,
    pub keep_read_ms: Option<u64>,
    pub keep_bytes: Option<u64>,
}

impl JsonRetention {
    pub fn of(StreamRetention { keep, keep_bytes }: StreamRetention) -> JsonRetention {
        let keep_read_ms = if let Keep::AfterRead(age) = keep { u64::try_from(age.as_millis()).ok() } else { None };
        let (keep, keep_ms) = match keep {
            Keep::For(age) => {
                let ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                (exact_age(ms), Some(ms))
            }
            Keep::UntilRead | Keep::AfterRead(_) => ("until-read".to_owned(), None),
            Keep::AsLog if keep_bytes.is_none() => ("log".to_owned(), None),
            _ => ("forever".to_owned(), None),
        };
        JsonRetention { keep, keep_ms, keep_read_ms, keep_bytes }
    }
}

/// Formats a duration without rounding, in the largest possible unit: 120 000 ms is `2m`.
pub fn exact_age(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / size)
}

/// Parses a stream's retention by age: a duration, `forever`, `until-read`, or `log`. `log` means
/// that the stream follows the retention of the whole log.
pub fn parse_keep(text: &str) -> Result<Keep, String> {
    match text {
        "forever" => Ok(Keep::Forever),
        "log" => Ok(Keep::AsLog),
        "until-read" => Ok(Keep::UntilRead),
        age => parse_duration(age).map(Keep::For).map_err(|why| format!("{why}; or forever, until-read or log")),
    }
}

/// A stream's retention limit in bytes; `None` if the user wrote `all`, for no limit.
#[derive(Debug, Clone, Copy)]
pub struct KeepBytes(pub Option<u64>);

pub fn parse_keep_bytes(text: &str) -> Result<KeepBytes, String> {
    let size = (text != "all").then(|| parse_size(text)).transpose();
    size.map(KeepBytes).map_err(|why| format!("{why}; or all"))
}

/// Formats a cursor as JSON for a list of cursors. The JSON omits the cursor's unfinished records.
pub fn json_listed_cursor(info: &CursorInfo) -> Value {
    let mut value = serde_json::json!(info);
    if let Some(fields) = value.as_object_mut() {
        fields.remove("unfinished");
    }
    value
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn rendered(meta: &[u8], payload: &[u8]) -> Value {
        let mut out = Vec::new();
        json_record(&mut out, (7, 1_700_000_000_123, None), meta, payload);
        assert_eq!(out.iter().filter(|b| **b == b'\n').count(), 1, "one line a record");
        serde_json::from_slice(&out).expect("valid JSON")
    }

    #[test]
    fn every_character_survives_as_text() {
        let text: String = (0..0x3000).chain(0x1f600..0x1f610).filter_map(char::from_u32).collect();
        let value = rendered(b"", text.as_bytes());
        assert_eq!(value["text"], text.as_str());
        assert_eq!(value["size"], text.len());
        assert_eq!((value["offset"].as_u64(), value["timestamp"].as_u64()), (Some(7), Some(1_700_000_000_123)));
        assert!(value.get("meta").is_none());
    }

    #[test]
    fn bytes_that_are_not_utf8_are_base64() {
        for length in 1..20 {
            let payload: Vec<u8> = (0..length).map(|i| 0xff - i).collect();
            let value = rendered(b"", &payload);
            let text = value["base64"].as_str().expect("base64");
            assert_eq!(STANDARD.decode(text).expect("decodes"), payload);
            assert!(value.get("text").is_none());
        }
    }

    #[test]
    fn meta_is_shown_when_there_is_one() {
        assert_eq!(rendered(b"trace=1", b"x")["meta"], "trace=1");
        assert_eq!(rendered(&[0xff], b"x")["meta"]["base64"], "/w==");
    }

    #[test]
    fn a_preview_shortens_the_key_and_the_headers() {
        let mut fields = RecordFields { key: Some(b"alice"[..].into()), ..RecordFields::default() };
        (0..100).for_each(|_| fields.headers.push(b"trace", Some(b"\xff\xff\xff\xff")));
        let mut out = Vec::new();
        json_preview(&mut out, (0, 0, None), &fields.encode(0), b"", Preview(3));
        let value: Value = serde_json::from_slice(&out).expect("valid JSON");
        assert_eq!((&value["key"], &value["cut"]), (&"ali".into(), &true.into()));
        assert_eq!(
            value["headers"],
            Value::from(vec![serde_json::json!(["tra", {"base64": "////"}]); PREVIEW_HEADERS])
        );
    }

    /// `serde_json::Value` parses the string in a `$serde_json::private::RawValue` field as JSON.
    /// A nested `null` would delete `k`, and deep nesting overflowed the stack (RUSTSEC-2026-0650).
    #[test]
    fn changes_that_nest_json_within_strings_are_refused() {
        let change = |value: &str| parse_changes(format!(r#"{{"key":"k","value":{value}}}"#).as_bytes());
        assert_eq!(change("null"), Ok(vec![Change::delete("k".to_owned())]));
        change(r#"{"$serde_json::private::RawValue":"null"}"#).expect_err("an object is no value");

        let mut value = "1".to_owned();
        for _ in 0..100 {
            let arrays = format!("{}{value}{}", "[".repeat(120), "]".repeat(120));
            let escaped = arrays.replace('\\', "\\u005c").replace('"', "\\u0022");
            value = format!(r#"{{"$serde_json::private::RawValue":"{escaped}"}}"#);
        }
        change(&value).expect_err("an object is no value");
    }

    #[test]
    fn payloads_in_hexadecimal() {
        let mut out = Vec::new();
        hex(&mut out, &[0, 0xab, 0xff]);
        assert_eq!(out, b"00abff");
    }
}
