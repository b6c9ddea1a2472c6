//! Validates records of streams with the type `application/json`: each record must be one JSON
//! value, whichever protocol appends it.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Mutex;

use graven_frame::Group;
use graven_net::lock::lock;
use graven_net::server::{ErrorCode, Failure, Rejection};
use graven_net::text_file;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::streams::StreamHead;
use graven_replica::features::streams::table::{STREAMS_MAX, stream_of};

use crate::context::NodeContext;
use crate::render::json_text::JsonText;
use crate::requests::ask::{inspect, read_index};
use crate::service::large_work::compute;

/// Caches, by stream id, whether a stream's content type is JSON. Entries never go stale, because
/// content types are immutable and stream ids are not reused.
#[derive(Debug, Default)]
pub(crate) struct StreamTypes {
    holds_json: Mutex<HashMap<u64, bool>>,
}

impl StreamTypes {
    /// Checks the records of an append against their stream's content type.
    ///
    /// # Errors
    /// A record is not one JSON value, or the type cannot be determined now.
    pub(crate) async fn check(&self, context: &NodeContext, group: &Group) -> Result<(), Rejection> {
        let Some(id) = stream_of(group.header().fence) else { return Ok(()) };
        let known = lock(&self.holds_json).get(&id).copied();
        let holds_json = match known {
            Some(holds_json) => holds_json,
            None => self.find(context, id).await.map_err(|_| Rejection::Again)?,
        };
        if !holds_json {
            return Ok(());
        }

        let group = group.clone();
        let checked = compute(context, group.body().len(), move || check_json(&group)).await;
        checked.map_err(|_| Rejection::Again)?.map_err(Rejection::Failed)
    }

    /// Looks up whether stream `id` has the JSON content type, and caches the answer.
    async fn find(&self, context: &NodeContext, id: u64) -> Result<bool, Failure> {
        let find = || {
            inspect(&context.log, move |replica| {
                replica.streams().get(id).map(|stream| is_json_type(&stream.info.attributes.content_type))
            })
        };
        let mut found = find().await?;
        if found.is_none() {
            // The stream may have been created a moment ago through another node.
            read_index(&context.log).await?;
            found = find().await?;
        }

        // An unknown stream needs no JSON check: it was dropped, and the replica will reject the
        // append.
        let Some(holds_json) = found else { return Ok(false) };
        let mut known = lock(&self.holds_json);
        if known.len() >= STREAMS_MAX {
            known.clear();
        }
        known.insert(id, holds_json);
        Ok(holds_json)
    }
}

/// The media type of a `Content-Type`, without its parameters.
pub fn without_parameters(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Whether a stream of this content type holds JSON values.
pub fn is_json_type(content_type: &str) -> bool {
    without_parameters(content_type).eq_ignore_ascii_case("application/json")
}

/// Fails unless every record of the append is a JSON value or a tombstone.
pub fn check_json(group: &Group) -> Result<(), Failure> {
    for (number, record) in group.records().enumerate() {
        let payload = record.payload();
        let meta = record.meta();
        // The first record's metadata begins with the append's `StreamHead`, which must be skipped.
        let head = if number == 0 { StreamHead::decode(&meta) } else { None };

        if !fits_json_stream(&meta[head.map_or(0, |(_, len)| len)..], &payload) {
            let text = String::from_utf8_lossy(&payload[..payload.len().min(QUOTED_BYTES)]);
            let more = if payload.len() > QUOTED_BYTES { " and so on" } else { "" };
            let advice = text_file::encoding_problem(&payload).map(|advice| format!("; {advice}")).unwrap_or_default();
            let message = format!(
                "record {number} of the append, {text:?}{more}, is not one JSON value, and the stream is of type application/json; \
                 none of its records was stored{advice}"
            );
            return Err(Failure::refused(ErrorCode::Conflict, message));
        }
    }
    Ok(())
}

/// Whether a record is one JSON value or a tombstone.
pub(crate) fn fits_json_stream(meta: &[u8], payload: &[u8]) -> bool {
    if !payload.is_empty() {
        return is_json(payload);
    }

    let fields = RecordFields::of(meta);
    fields.is_null && fields.key.is_some()
}

fn is_json(payload: &[u8]) -> bool {
    JsonText::parse(payload).is_ok()
}

/// Formats a record of a JSON stream as an array element. A record that is not valid JSON, which
/// earlier versions allowed, becomes a JSON string.
pub fn json_element(payload: &[u8]) -> Cow<'_, [u8]> {
    if is_json(payload) {
        return Cow::Borrowed(payload);
    }
    Cow::Owned(serde_json::Value::from(String::from_utf8_lossy(payload)).to_string().into_bytes())
}

/// Maximum number of bytes of an invalid record that the error message quotes.
const QUOTED_BYTES: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_becomes_an_element_that_parsers_take() {
        let private = r#"{"$serde_json::private::RawValue":"1"}"#;
        for json in ["{\"a\":1}", " [1, 2]\r", "null", "\"text\"", "1.50", private] {
            assert_eq!(json_element(json.as_bytes()), json.as_bytes(), "as it was stored");
        }
        let texts: [&[u8]; 8] = [b"", b"not json", b"{}{}", b"1,2", b"{\"a\":", b"\"\xff\"", b"\x1b[31m", b"] [\n"];
        for text in texts {
            let element = serde_json::from_slice::<String>(&json_element(text)).expect("a string");
            assert_eq!(element, String::from_utf8_lossy(text));
        }
    }

    #[test]
    fn parameters_and_case_do_not_matter_for_a_type() {
        assert!(["application/json", "Application/JSON ; charset=utf-8"].into_iter().all(is_json_type));
        assert!(!["", "text/plain", "application/jsonl", "application/problem+json"].into_iter().any(is_json_type));
    }
}
