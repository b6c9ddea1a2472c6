//! The messages in the body of a request: the elements of a JSON array, or the body as a whole.

use bytes::Bytes;
use graven_frame::GroupBuilder;
use graven_net::text_file;
use graven_node::handle::{Admitted, is_json_type};
use serde_json::value::RawValue;

use crate::append::push;
use crate::errors::HttpError;

/// Encodes each message of `body` as a record. `None` if the body has no message.
pub(super) async fn encode(by: &Admitted, content_type: &str, body: &Bytes) -> Result<Option<GroupBuilder>, HttpError> {
    let record_bytes = by.node.config().limits.max_record_bytes;
    let is_json = is_json_type(content_type);
    let body = body.clone();

    let bytes = body.len();
    let encode_all = move || {
        let mut builder = GroupBuilder::new();
        for (at, message) in split(&body, is_json)?.into_iter().enumerate() {
            push(&mut builder, at, &[], message, record_bytes)?;
        }
        Ok(Some(builder).filter(|builder| builder.count() > 0))
    };
    by.node.compute(bytes, encode_all).await?
}

fn split(body: &[u8], is_json: bool) -> Result<Vec<&[u8]>, HttpError> {
    if body.is_empty() {
        return Ok(Vec::new());
    }
    if !is_json {
        return Ok(vec![body]);
    }

    let wrong = |why: serde_json::Error| {
        let why = text_file::encoding_problem(body).unwrap_or_else(|| why.to_string());
        HttpError::usage(format!("the body is not JSON: {why}"))
    };
    let json = text_file::without_mark(body);
    let is_array = json.trim_ascii_start().starts_with(b"[");
    let values: Vec<&RawValue> = if is_array {
        serde_json::from_slice(json).map_err(wrong)?
    } else {
        vec![serde_json::from_slice(json).map_err(wrong)?]
    };
    Ok(values.into_iter().map(|value| value.get().as_bytes()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_array_is_split_into_its_elements() {
        let of = |body: &'static str| split(body.as_bytes(), true);
        let texts = |body| Vec::from_iter(of(body).expect("good").into_iter().map(String::from_utf8_lossy));
        assert_eq!(texts(" [1.50, [2], {\"b\":1,\"a\":2}] "), ["1.50", "[2]", "{\"b\":1,\"a\":2}"]);
        assert_eq!(texts("{\"a\":1}"), ["{\"a\":1}"]);
        assert!(texts("[]").is_empty() && texts("").is_empty());
        assert_eq!(texts("\u{feff}[1, 2]\r\n"), ["1", "2"], "as an editor saves it");
        assert!(of("[1").is_err() && of("x").is_err());
        assert_eq!(split(b"[1]", false).expect("any"), [b"[1]"]);
    }
}
