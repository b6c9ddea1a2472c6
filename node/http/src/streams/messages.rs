//! The messages in the body of a request: the elements of a JSON array, or the body as a whole.

use bytes::Bytes;
use graven_frame::GroupBuilder;
use graven_net::text_file;
use graven_node::handle::{Admitted, is_json_type};
use graven_node::render::json_text::JsonText;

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
    let json = JsonText::parse(text_file::without_mark(body)).map_err(wrong)?;
    Ok(match json.elements() {
        Some(elements) => elements.map(|element| element.as_str().as_bytes()).collect(),
        None => vec![json.as_str().as_bytes()],
    })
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
        let private = r#"{"$serde_json::private::RawValue":"1"}"#;
        assert_eq!(texts(private), [private]);
        assert!(texts("[]").is_empty() && texts("").is_empty());
        assert_eq!(texts("\u{feff}[1, 2]\r\n"), ["1", "2"], "as an editor saves it");
        assert!(of("[1").is_err() && of("x").is_err());
        assert_eq!(split(b"[1]", false).expect("any"), [b"[1]"]);
    }
}
