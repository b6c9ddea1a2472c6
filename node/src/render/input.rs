//! Turns the input of `graven append` and of `POST /v1/log` into records with keys and headers.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use graven_net::text_file;
use graven_net::wall_clock::now_ms;
use graven_protocol::record_fields::{Headers, JsonBytes, RecordFields};
use graven_protocol::record_meta::RecordMeta;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use super::json_text::JsonText;

/// How a piece of input, usually a line, becomes a record.
#[derive(Debug, Clone)]
pub enum InputFormat {
    /// The input is the payload. Every record gets the given key and headers.
    Raw(RecordFields<'static>),
    /// The input is a JSON payload, with the record's key at the given pointer. Every record gets
    /// the given headers.
    KeyFrom(JsonPointer, Headers<'static>),
    /// The input is a line in the format of `read --format json`.
    Json,
}

/// A record's metadata and its payload.
pub type InputRecord<'a> = (Vec<u8>, Cow<'a, [u8]>);

impl InputFormat {
    /// Converts one piece of input, usually a line, to a record. Returns `None` for a line of
    /// `read` output that only reports trimmed records.
    ///
    /// # Errors
    /// What is wrong, as the end of a sentence about the line.
    pub fn record<'a>(&self, input: &'a [u8]) -> Result<Option<InputRecord<'a>>, String> {
        let meta = match self {
            InputFormat::Raw(fields) => encode(fields, None),
            InputFormat::KeyFrom(pointer, headers) => {
                let key = pointer.key_in(input)?.map(|key| key.into_bytes().into());
                encode(&RecordFields { key, headers: headers.clone(), is_null: false }, None)
            }
            InputFormat::Json => return parse_line(input),
        };
        Ok(Some((meta, input.into())))
    }
}

/// Encodes a record's metadata. Uses the current time if there is no producer timestamp.
pub(super) fn encode(fields: &RecordFields<'_>, timestamp_ms: Option<i64>) -> Vec<u8> {
    match timestamp_ms {
        None if fields.is_empty() => Vec::new(),
        _ => fields.encode(timestamp_ms.unwrap_or_else(|| now_ms().cast_signed())),
    }
}

/// A line of `read --format json`. The outer `Option` of a field tells whether it is present.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
#[allow(dead_code, reason = "the fields that are passed over are never read")]
struct Line {
    text: Option<String>,
    base64: Option<String>,
    #[serde(deserialize_with = "present")]
    key: Option<Option<String>>,
    key_base64: Option<String>,
    headers: Option<Headers<'static>>,
    null: Option<bool>,
    meta: Option<JsonBytes>,
    kafka: Option<Kafka>,
    trimmed: Option<IgnoredAny>,
    cut: bool,
    // Fields of `read` output that are ignored on input, such as the record's position.
    offset: IgnoredAny,
    id: IgnoredAny,
    timestamp: IgnoredAny,
    size: IgnoredAny,
    bytes: IgnoredAny,
    stream: IgnoredAny,
    partition: IgnoredAny,
    log_offset: IgnoredAny,
    attempt: IgnoredAny,
    hold: IgnoredAny,
}

/// The `kafka` field of a JSON input line. Except for the timestamp, its contents repeat other
/// fields of the line.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
#[allow(dead_code, reason = "the fields that are passed over are never read")]
struct Kafka {
    timestamp: Option<i64>,
    key: IgnoredAny,
    headers: IgnoredAny,
    null: IgnoredAny,
}

fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(from).map(Some)
}

fn parse_line(input: &[u8]) -> Result<Option<InputRecord<'static>>, String> {
    let invalid = |cause: String| {
        let cause = text_file::encoding_problem(input).unwrap_or(cause);
        format!("is not a record as `graven read --format json` prints it ({cause})")
    };
    // Require an object, because serde would also deserialize a struct from an array.
    if !input.trim_ascii_start().starts_with(b"{") {
        return Err(invalid("expected an object".to_owned()));
    }

    let mut line: Line = serde_json::from_slice(input).map_err(|cause| invalid(without_position(&cause)))?;
    if line.cut {
        return Err("is a shortened record; read it without `preview`".to_owned());
    }

    let payload = match (line.text.take(), &line.base64) {
        (Some(text), None) => text.into_bytes(),
        (None, Some(encoded)) => decode("base64", encoded)?,
        (None, None) if line.null == Some(true) => Vec::new(),
        (None, None) if line.trimmed.is_some() => return Ok(None),
        _ => return Err("needs either \"text\" or \"base64\"".to_owned()),
    };
    let meta = line.into_meta()?;
    if !payload.is_empty() && RecordMeta::decode(&meta).is_some_and(|meta| meta.is_null) {
        return Err("is null, and yet has a payload".to_owned());
    }
    Ok(Some((meta, payload.into())))
}

impl Line {
    fn into_meta(self) -> Result<Vec<u8>, String> {
        let key = match (self.key, self.key_base64) {
            (Some(Some(_)), Some(_)) => return Err("has both \"key\" and \"key_base64\"".to_owned()),
            (_, Some(encoded)) => Some(Some(decode("key_base64", &encoded)?)),
            (key, None) => key.map(|key| key.map(String::into_bytes)),
        };
        let timestamp_ms = self.kafka.and_then(|kafka| kafka.timestamp);
        let Some(JsonBytes(meta)) = self.meta else {
            let key = key.flatten().map(Cow::Owned);
            let headers = self.headers.unwrap_or_default();
            return Ok(encode(&RecordFields { key, headers, is_null: self.null == Some(true) }, timestamp_ms));
        };

        let own = RecordFields::of(&meta);
        let differences = [
            ("key", key.is_some_and(|key| key.as_deref() != own.key.as_deref())),
            ("headers", self.headers.is_some_and(|headers| headers != own.headers)),
            ("null", self.null.is_some_and(|is_null| is_null != own.is_null)),
            (
                "kafka",
                timestamp_ms.is_some() && timestamp_ms != RecordMeta::decode(&meta).map(|meta| meta.timestamp_ms),
            ),
        ];
        match differences.into_iter().find(|(_, differs)| *differs) {
            Some((name, _)) => Err(format!("has a \"meta\" that differs from its {name:?}; remove one of them")),
            None => Ok(meta),
        }
    }
}

pub(super) fn decode(field: &str, encoded: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(encoded).map_err(|cause| format!("has an invalid {field:?} ({cause})"))
}

/// The JSON parser's error message, without the line number (always 1) and without the list of
/// expected fields.
pub(super) fn without_position(cause: &serde_json::Error) -> String {
    let text = cause.to_string();
    let end = text.find(", expected one of").or_else(|| text.rfind(" at line "));
    text[..end.unwrap_or(text.len())].to_owned()
}

/// A JSON pointer of RFC 6901, such as `/customer/id`.
#[derive(Debug, Clone)]
pub struct JsonPointer(String);

impl JsonPointer {
    pub fn parse(text: &str) -> Result<JsonPointer, String> {
        let has_valid_escapes = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        if !text.starts_with('/') || !has_valid_escapes {
            return Err("it is not a JSON pointer such as /customer/id; in a name, ~ is ~0 and / is ~1".to_owned());
        }
        Ok(JsonPointer(text.to_owned()))
    }

    /// Extracts the record key that this pointer selects in `json`. A string yields its content,
    /// and a number or boolean yields its literal text. Returns `None` for `null`.
    fn key_in(&self, json: &[u8]) -> Result<Option<String>, String> {
        let not_json = |cause: serde_json::Error| {
            format!("is not JSON ({})", text_file::encoding_problem(json).unwrap_or_else(|| without_position(&cause)))
        };
        let mut value = JsonText::parse(json).map_err(not_json)?;
        for step in self.0.split('/').skip(1) {
            let inner = match value.elements() {
                Some(mut elements) => step.parse().ok().and_then(|at| elements.nth(at)),
                None => value.field(&step.replace("~1", "/").replace("~0", "~")),
            };
            value = inner.ok_or_else(|| format!("has no key at {}", self.0))?;
        }

        match value.as_str().as_bytes() {
            b"null" => Ok(None),
            [b'"', ..] => serde_json::from_str(value.as_str()).map_err(not_json),
            [b'{' | b'[', ..] => Err(format!("has an object or an array at {}, which cannot be a key", self.0)),
            _ => Ok(Some(value.as_str().to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::render::json_record;

    fn parsed(line: &Value) -> Result<Option<InputRecord<'static>>, String> {
        parse_line(line.to_string().as_bytes())
    }

    #[test]
    fn a_printed_record_is_copied_with_or_without_its_meta() {
        let mut headers = Headers::default();
        for (name, value) in [(&b"a"[..], None), (b"a", Some(&b""[..])), (b"\xff", Some(b"\xfe")), (b"", Some(b"\0"))] {
            headers.push(name, value);
        }
        let keys = [None, Some(&b""[..]), Some(b"alice"), Some(b"\xff\0")].map(|key| key.map(Cow::Borrowed));
        for (key, headers) in keys.iter().flat_map(|key| [(key, headers.clone()), (key, Headers::default())]) {
            for (payload, is_null) in [(&b""[..], true), (b"", false), (b"\xff\n", false)] {
                let meta = RecordFields { key: key.clone(), headers: headers.clone(), is_null }.encode(-1);
                let mut printed = Vec::new();
                json_record(&mut printed, (7, 8, Some("s")), &meta, payload);
                let mut line: Value = serde_json::from_slice(&printed).expect("JSON");
                (line["partition"], line["log_offset"]) = (1.into(), 2.into());
                let record = Ok(Some((meta, payload.into())));
                assert_eq!(parsed(&line), record, "{line}");
                line.as_object_mut().expect("an object").remove("meta");
                assert_eq!(parsed(&line), record, "{line}");
            }
        }
        assert_eq!(parsed(&json!({"text": "a"})), Ok(Some((Vec::new(), b"a"[..].into()))));
        assert_eq!(parsed(&json!({"text": "a", "meta": "m"})), Ok(Some((b"m".to_vec(), b"a"[..].into()))));
        assert_eq!(parsed(&json!({"trimmed": {"from": 0, "to": 1}})), Ok(None));
    }

    #[test]
    fn a_line_that_is_ambiguous_or_says_more_than_is_stored_is_refused() {
        let keyed = RecordFields { key: Some(b"a"[..].into()), ..RecordFields::default() }.encode(5);
        let meta = json!({"base64": STANDARD.encode(keyed)});
        let lines = [
            (json!({"text": "", "vaule": 1}), "unknown field `vaule`)"),
            (json!(["text"]), "an object"),
            (json!({"key": "a"}), "either"),
            (json!({"text": "", "base64": ""}), "either"),
            (json!({"base64": "?"}), "invalid"),
            (json!({"text": "", "key": 1}), "a string"),
            (json!({"text": "", "key": "a", "key_base64": "YQ=="}), "both"),
            (json!({"text": "", "headers": {"a": "b"}}), "pairs"),
            (json!({"text": "", "headers": [[null, "b"]]}), "a string"),
            (json!({"text": "a", "null": true}), "payload"),
            (json!({"text": "a", "bytes": 9, "cut": true}), "shortened"),
            (json!({"text": "", "meta": "m", "key": "a"}), "\"key\""),
            (json!({"text": "", "meta": meta, "key": "b"}), "\"key\""),
            (json!({"text": "", "meta": meta, "key": null}), "\"key\""),
            (json!({"text": "", "meta": meta, "headers": [["a", "b"]]}), "\"headers\""),
            (json!({"meta": meta, "null": true}), "\"null\""),
            (json!({"text": "", "meta": meta, "kafka": {"timestamp": 6}}), "\"kafka\""),
        ];
        for (line, words) in lines {
            let why = parsed(&line).expect_err("refused");
            assert!(why.contains(words), "{line}: {why}");
        }
    }

    #[test]
    fn a_pointer_finds_strings_and_numbers_as_they_are_written() {
        let json = br#" {"a/~": [{"id": "\u00e4"}, 1.50], "long": 123456789012345678901234, "none": null}"#;
        let key = |pointer| JsonPointer::parse(pointer)?.key_in(json);
        for (pointer, found) in [("/a~1~0/0/id", "ä"), ("/a~1~0/1", "1.50"), ("/long", "123456789012345678901234")] {
            assert_eq!(key(pointer), Ok(Some(found.to_owned())));
        }
        assert_eq!(key("/none"), Ok(None));
        let private = br#"{"$serde_json::private::RawValue": "1", "id": 2}"#;
        assert_eq!(JsonPointer("/id".to_owned()).key_in(private), Ok(Some("2".to_owned())));
        for wrong in ["long", "/a~", "/missing", "/long/0", "/a~1~0", "/a~1~0/2"] {
            assert!(key(wrong).is_err(), "{wrong}");
        }
    }
}
