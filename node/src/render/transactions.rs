//! The JSON of `graven transact` and `POST /v1/transactions`: the input lines and the response.

use graven_net::text_file;
use graven_protocol::keys::Change;
use graven_protocol::record_fields::{JsonBytes, RecordFields};
use graven_protocol::scheduled::{Due, Placement};
use graven_protocol::transactions::{Committed, Line, PackedRecords, TRANSACTION_BYTES_MAX};
use graven_protocol::work::CursorName;
use graven_protocol::{ErrorCode, Failure};
use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::input::{decode, encode, without_position};
use super::transaction_input::{InputLine, TransactionInput};
use crate::config::parse_duration;
use crate::render::range::parse_due_time;

/// Maximum size of a transaction in JSON form. Base64 and escapes make the JSON larger than the
/// binary transaction.
pub const LINES_BYTES_MAX: usize = 2 * TRANSACTION_BYTES_MAX;

/// Parses a transaction that has one JSON object per line. Blank lines are skipped.
///
/// # Errors
/// `usage`, with the number of the first invalid line, or if there is no line.
pub fn parse_lines(text: &[u8]) -> Result<TransactionInput, Failure> {
    let mut lines = Vec::new();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let invalid = |why| {
            let message = format!("line {number} {why}; nothing was changed");
            Failure::refused(ErrorCode::Usage, message).with("line", u64::from(number))
        };
        if let Some(json) = text_file::json_line(line) {
            lines.push(parse_line(number, json).map_err(invalid)?);
        }
    }
    if lines.is_empty() {
        Err(Failure::refused(ErrorCode::Usage, "the transaction has no lines"))
    } else {
        Ok(TransactionInput(lines))
    }
}

/// Formats the response to a committed transaction as JSON, without a trailing newline.
#[must_use]
pub fn json_committed(Committed { streams, revision, repeated, .. }: &Committed) -> String {
    if *repeated {
        return r#"{"repeated":true}"#.to_owned();
    }
    format!(r#"{{"streams":{},"revision":{revision}}}"#, serde_json::json!(streams))
}

fn parse_line(number: u32, json: &[u8]) -> Result<InputLine, String> {
    let mut fields = Fields::parse(json)?;

    let mut placement = Placement::Stream;
    let line = if let Some(name) = fields.take("cursor")? {
        let stream = fields.take("stream")?.ok_or("has a \"cursor\" without its \"stream\"")?;
        fields.cursor(CursorName { stream, name })?
    } else if let Some(name) = fields.take("stream")? {
        fields.append(name, placement)?
    } else if let Some(name) = fields.take("topic")? {
        placement = Placement::ByKey;
        fields.append(name, placement)?
    } else if let Some(key) = fields.take("key")? {
        fields.key(key)?
    } else {
        Line::Lock(fields.take("lock")?.ok_or("names no \"stream\", \"topic\", \"key\", \"cursor\" or \"lock\"")?)
    };

    fields.finish()?;
    Ok(InputLine { number, line, placement })
}

/// Parses one JSON line of `key apply` or `POST /v1/keys` into a put or a delete.
pub(super) fn parse_change(json: &[u8]) -> Result<Change, String> {
    let mut fields = Fields::parse(json)?;
    let key: String = fields.take("key")?.ok_or("has no \"key\"")?;
    let expected = fields.take("if")?;
    let change = fields.change(&key, expected)?;
    let change = change.ok_or("needs either \"value\", a string or null to delete the key, or \"base64\"")?;

    fields.finish()?;
    Ok(change)
}

/// The fields of a JSON line that are not consumed yet. They are stored in a list instead of a map,
/// so that duplicate field names are kept.
struct Fields<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Fields<'a> {
    fn parse(json: &'a [u8]) -> Result<Fields<'a>, String> {
        serde_json::from_slice(json).map_err(|cause| {
            let cause = text_file::encoding_problem(json).unwrap_or_else(|| without_position(&cause));
            format!("is not a JSON object ({cause})")
        })
    }

    fn finish(self) -> Result<(), String> {
        self.0.first().map_or(Ok(()), |(name, _)| Err(format!("has the unknown or repeated field {name:?}")))
    }

    fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        let Some(at) = self.0.iter().position(|(found, _)| found == name) else { return Ok(None) };
        let invalid = |cause| format!("has an invalid {name:?} ({})", without_position(&cause));
        serde_json::from_str(self.0.remove(at).1.get()).map(Some).map_err(invalid)
    }

    fn base64(&mut self) -> Result<Option<Vec<u8>>, String> {
        self.take::<String>("base64")?.map(|encoded| decode("base64", &encoded)).transpose()
    }

    fn append(&mut self, name: String, placement: Placement) -> Result<Line, String> {
        let records = self.record()?;
        match (self.due()?, self.take("expect")?) {
            (None, expected) if expected.is_none() || placement == Placement::Stream => {
                Ok(Line::Stream { name, records, expected })
            }
            (Some(_), None) if records.len_bytes() == 0 => Err("has no record to schedule".to_owned()),
            (Some(due), None) => Ok(Line::Schedule { name, placement, due, records }),
            _ => Err("has \"expect\", which excludes \"topic\", \"in\" and \"at\"".to_owned()),
        }
    }

    fn due(&mut self) -> Result<Option<Due>, String> {
        let due = match (self.take::<String>("at")?, self.take::<String>("in")?) {
            (None, None) => return Ok(None),
            (Some(time), None) => parse_due_time(&time).map(Due::AtMs),
            (None, Some(delay)) => parse_duration(&delay).map(Due::from),
            (Some(_), Some(_)) => return Err("has both \"at\" and \"in\"".to_owned()),
        };
        due.map(Some).map_err(|why| format!("has an invalid time ({why})"))
    }

    fn record(&mut self) -> Result<PackedRecords, String> {
        let key = self.take::<Option<JsonBytes>>("record_key")?.flatten().map(|JsonBytes(key)| key.into());
        let is_null = self.take("null")?.unwrap_or(false);
        let fields = RecordFields { key, headers: self.take("headers")?.unwrap_or_default(), is_null };
        let mut records = PackedRecords::default();
        match (self.take("text")?.map(String::into_bytes), self.base64()?) {
            (None, None) if is_null => records.push(&encode(&fields, None), &[]),
            _ if is_null => return Err("is null, and yet has a payload".to_owned()),
            (Some(payload), None) | (None, Some(payload)) => records.push(&encode(&fields, None), &payload),
            (None, None) if fields.is_empty() => {}
            _ => return Err("needs either \"text\" or \"base64\"".to_owned()),
        }
        Ok(records)
    }

    fn key(&mut self, key: String) -> Result<Line, String> {
        let expected = self.take("if")?;
        match (self.change(&key, expected)?, expected) {
            (Some(change), _) => Ok(Line::Key(change)),
            (None, Some(revision)) => Ok(Line::Revision { key, revision }),
            (None, None) => Err("has a \"key\" without \"value\", \"base64\" or \"if\"".to_owned()),
        }
    }

    fn change(&mut self, key: &str, expected: Option<u64>) -> Result<Option<Change>, String> {
        let mut change = match (self.take::<Option<String>>("value")?, self.base64()?) {
            (Some(Some(text)), None) => Change::put(key, text),
            (Some(None), None) => Change::delete(key),
            (None, Some(bytes)) => Change::put(key, bytes),
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => return Err("has both \"value\" and \"base64\"".to_owned()),
        };
        change.expected = expected;
        Ok(Some(change))
    }

    fn cursor(&mut self, cursor: CursorName) -> Result<Line, String> {
        match (self.take("offset")?, self.take("hold")?, self.take("ack")?) {
            (Some(offset), None, None) => Ok(Line::Advance { cursor, offset, expected: self.take("expect")? }),
            (None, Some(hold), Some(offsets)) => Ok(Line::Ack { cursor, hold, offsets }),
            _ => Err("needs either \"offset\", or \"hold\" and \"ack\"".to_owned()),
        }
    }
}

impl<'a> Deserialize<'a> for Fields<'a> {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Fields<'a>, D::Error> {
        from.deserialize_map(Fields(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Fields<'a> {
    type Value = Fields<'a>;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Fields<'a>, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_is_ambiguous_or_says_more_than_is_done_is_refused() {
        let lines = [
            (r#"["stream"]"#, "an object"),
            ("{}", "names no"),
            (r#"{"stream":"s","txet":"a"}"#, "\"txet\""),
            (r#"{"stream":"s","text":"a","text":"b"}"#, "repeated"),
            (r#"{"stream":"s","text":"a","key":"k"}"#, "\"key\""),
            (r#"{"stream":"s","text":"a","base64":""}"#, "either"),
            (r#"{"stream":"s","record_key":"k"}"#, "either"),
            (r#"{"stream":"s","text":null}"#, "invalid \"text\""),
            (r#"{"stream":"s","expect":null}"#, "invalid \"expect\""),
            (r#"{"stream":"s","topic":"t","text":""}"#, "topic"),
            (r#"{"topic":"t","text":"","expect":0}"#, "excludes"),
            (r#"{"stream":"s","text":"a","null":true}"#, "payload"),
            (r#"{"stream":"s","text":"","in":"soon"}"#, "invalid time"),
            (r#"{"stream":"s","in":"1s"}"#, "no record"),
            (r#"{"key":"k"}"#, "without"),
            (r#"{"key":"k","value":"1","expect":1}"#, "\"expect\""),
            (r#"{"key":"k","value":null,"base64":""}"#, "both"),
            (r#"{"cursor":"c","offset":1}"#, "without"),
            (r#"{"cursor":"c","stream":"s","ack":[1]}"#, "either"),
            (r#"{"cursor":"c","stream":"s","hold":1,"ack":[1],"expect":1}"#, "\"expect\""),
            (r#"{"lock":-1}"#, "invalid \"lock\""),
        ];
        for (line, words) in lines {
            let failure = parse_lines(format!("\u{feff}{{\"lock\":1}}\r\n\n{line}").as_bytes()).expect_err(line);
            assert!(failure.message.contains(words) && failure.number("line") == Some(3), "{line}: {failure}");
        }
        assert!(parse_lines(b"\n").is_err());
    }
}
