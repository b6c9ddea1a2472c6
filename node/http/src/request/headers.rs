//! Request headers that change what a request does, and the routes that support them.
//!
//! A route refuses all such headers that it does not support. If a route ignored a precondition,
//! for example, the route would make a change that the caller ruled out.

use graven_node::handle::without_parameters;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderMap, IF_MATCH, IF_NONE_MATCH, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};

use crate::errors::HttpError;
use crate::locks::LockPath;
use crate::{keys, streams};

/// Request headers that change the meaning of a write, and so must never be silently ignored.
const OF_WRITES: [&str; 24] = [
    "if-match",
    "if-none-match",
    "if-modified-since",
    "if-unmodified-since",
    "if-range",
    "range",
    "content-range",
    "idempotency-key",
    "producer-id",
    "producer-epoch",
    "producer-seq",
    "stream-closed",
    "stream-compact",
    "stream-expires-at",
    "stream-fork-offset",
    "stream-fork-sub-offset",
    "stream-forked-from",
    "stream-keep",
    "stream-keep-bytes",
    "stream-partitions",
    "stream-seq",
    "stream-ttl",
    "x-http-method",
    "x-http-method-override",
];
/// Request headers that change the meaning of a read, and so must never be silently ignored. Range
/// and cache validation headers are not listed: RFC 9110 allows a server to ignore them and send
/// the full response.
const OF_READS: [&str; 3] = ["if-match", "x-http-method", "x-http-method-override"];
/// Headers that may occur several times.
const LISTS: [&str; 2] = ["if-match", "if-none-match"];

/// Returns the headers from [`OF_WRITES`] and [`OF_READS`] that a route supports. A route that is
/// not listed in this function supports none of them.
fn honoured(method: &Method, path: &str) -> &'static [&'static str] {
    if matches!(path, "/v1/log" | "/v1/transactions") && *method == Method::POST {
        return &["idempotency-key"];
    }
    if path.starts_with(keys::PATH) {
        return &["if-match", "if-none-match"];
    }

    if path.starts_with(streams::PATH) {
        return match *method {
            // `idempotency-key` is accepted but unused, because creating a stream is idempotent
            // anyway.
            Method::PUT => &[
                "idempotency-key",
                "stream-closed",
                "stream-compact",
                "stream-expires-at",
                "stream-fork-offset",
                "stream-fork-sub-offset",
                "stream-forked-from",
                "stream-keep",
                "stream-keep-bytes",
                "stream-partitions",
                "stream-ttl",
            ],
            Method::POST => {
                &["idempotency-key", "producer-id", "producer-epoch", "producer-seq", "stream-closed", "stream-seq"]
            }
            _ => &[],
        };
    }

    match LockPath::of(path) {
        // `idempotency-key` is accepted but unused, because renewing or ending a session is
        // idempotent anyway.
        Some(LockPath::Session(id)) if !id.is_empty() => &["idempotency-key"],
        _ => &[],
    }
}

/// Refuses a request with headers that its route does not support.
pub(crate) fn check(parts: &Parts) -> Result<(), HttpError> {
    let Parts { method, headers, .. } = parts;
    let path = parts.uri.path();
    let is_read = matches!(*method, Method::GET | Method::HEAD);

    let changing = if is_read { &OF_READS[..] } else { &OF_WRITES[..] };
    // Scanning a request's few headers is cheaper than a lookup, which parses and hashes the name.
    let is_present = |name: &str| headers.keys().any(|present| present.as_str() == name);
    for name in changing.iter().filter(|name| is_present(name)) {
        if !honoured(method, path).contains(name) {
            let message = format!("{method} {path} does not support the header {name}, so nothing was done");
            return Err(HttpError::usage(message));
        }
        check_value(headers, name)?;
    }
    check_value(headers, CONTENT_TYPE.as_str())?;

    if is_read && headers.get(CONTENT_LENGTH).is_some_and(|len| len != "0") {
        return Err(HttpError::usage(format!(
            "a {method} takes no body; put the parameters into the URL, as `curl -G` does"
        )));
    }

    let has_other_value = |name, known: &str| {
        headers.get_all(name).iter().any(|value| !value.as_bytes().trim_ascii().eq_ignore_ascii_case(known.as_bytes()))
    };
    if has_other_value(EXPECT, "100-continue") {
        let error = HttpError::usage("the only supported Expect is 100-continue");
        return Err(error.status(StatusCode::EXPECTATION_FAILED));
    }
    if has_other_value(TRANSFER_ENCODING, "chunked") {
        let error = HttpError::usage(
            "the only supported Transfer-Encoding is chunked; compressed bodies need Content-Encoding",
        );
        return Err(error.status(StatusCode::NOT_IMPLEMENTED));
    }
    Ok(())
}

/// Refuses the header `name` if it is repeated or has a non-ASCII value. In both cases a value
/// would otherwise be silently ignored.
fn check_value(headers: &HeaderMap, name: &str) -> Result<(), HttpError> {
    let values = headers.get_all(name);
    if !LISTS.contains(&name) && values.iter().count() > 1 {
        return Err(HttpError::usage(format!("the header {name} occurs twice")));
    }
    if name != "idempotency-key" && values.iter().any(|value| value.to_str().is_err()) {
        return Err(HttpError::usage(format!("the header {name} has characters that are not ASCII")));
    }
    Ok(())
}

/// The media type of the body in lower case, without parameters. Empty without a `Content-Type`.
pub(crate) fn media_type(parts: &Parts) -> String {
    without_parameters(content_type(parts)).to_ascii_lowercase()
}

fn content_type(parts: &Parts) -> &str {
    parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Whether text with this `Content-Type` can be read as UTF-8.
pub(crate) fn is_utf8(content_type: &str) -> bool {
    charset(content_type).is_none_or(|charset| ["utf-8", "utf8", "us-ascii"].contains(&charset.as_str()))
}

pub(crate) fn charset(content_type: &str) -> Option<String> {
    content_type.split(';').skip(1).find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        name.trim().eq_ignore_ascii_case("charset").then(|| value.trim().trim_matches('"').to_ascii_lowercase())
    })
}

/// Refuses multipart bodies, and NDJSON that is not UTF-8. Such bodies could not be decoded later,
/// because their `Content-Type` is not stored.
pub(crate) fn check_storable(parts: &Parts) -> Result<(), HttpError> {
    let media_type = media_type(parts);
    let message = if media_type.starts_with("multipart/") {
        "multipart bodies are not supported; send the content alone, as `curl --data-binary @FILE` does".to_owned()
    } else if media_type == "application/x-ndjson" && !is_utf8(content_type(parts)) {
        format!("lines must be UTF-8, not {}", content_type(parts))
    } else {
        return Ok(());
    };
    Err(HttpError::usage(message).status(StatusCode::UNSUPPORTED_MEDIA_TYPE))
}

/// `If-Match` and `If-None-Match`, for resources whose entity tag is their revision.
#[derive(Debug)]
pub(crate) struct Preconditions {
    matches: Option<Vec<String>>,
    none_match: Option<Vec<String>>,
}

impl Preconditions {
    pub(crate) fn of(headers: &HeaderMap) -> Result<Preconditions, HttpError> {
        let tags = |name| {
            if !headers.contains_key(&name) {
                return Ok(None);
            }
            let values = headers.get_all(&name).iter().map(|value| value.to_str().unwrap_or_default());
            let listed = values.flat_map(|value| value.split(',')).filter(|text| !text.trim().is_empty());
            let tags: Option<Vec<_>> = listed.map(tag).collect();
            let wrong =
                || HttpError::usage(format!("the header {name} is neither * nor a list of entity tags in quotes"));
            tags.filter(|tags| !tags.is_empty()).map(Some).ok_or_else(wrong)
        };
        Ok(Preconditions { matches: tags(IF_MATCH)?, none_match: tags(IF_NONE_MATCH)? })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.matches.is_none() && self.none_match.is_none()
    }

    /// Whether `If-Match` allows the request. Revision 0 means that the resource does not exist.
    pub(crate) fn matches(&self, revision: u64) -> bool {
        let own = entity_tag(revision);
        self.matches.as_ref().is_none_or(|tags| revision > 0 && tags.iter().any(|tag| tag == "*" || *tag == own))
    }

    /// Whether `If-None-Match` allows the request. Entity tags are compared with HTTP's weak
    /// comparison.
    pub(crate) fn none_match(&self, revision: u64) -> bool {
        let own = entity_tag(revision);
        let is_own = |tag: &String| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag) == own;
        self.none_match.as_ref().is_none_or(|tags| revision == 0 || !tags.iter().any(is_own))
    }
}

pub(crate) fn entity_tag(revision: u64) -> String {
    format!("\"{revision}\"")
}

fn tag(text: &str) -> Option<String> {
    let text = text.trim();
    let quoted = text.strip_prefix("W/").unwrap_or(text);
    let is_tag = quoted.len() >= 2 && quoted.starts_with('"') && quoted.ends_with('"');
    (text == "*" || is_tag).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    fn parts(method: &str, path: &str, headers: &[(&str, &str)]) -> Parts {
        let request = Request::builder().method(method).uri(path);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value.as_bytes()));
        request.body(()).expect("a request").into_parts().0
    }

    #[test]
    fn no_route_ignores_a_header_that_changes_a_write() {
        for (method, path) in [("POST", "/v1/log"), ("POST", "/v1/a-route-of-tomorrow"), ("DELETE", "/v1/stream/a")] {
            for name in OF_WRITES.iter().filter(|name| (path, **name) != ("/v1/log", "idempotency-key")) {
                assert!(check(&parts(method, path, &[(name, "1")])).is_err(), "{method} {path} with {name}");
            }
        }
        assert!(check(&parts("POST", "/v1/log", &[("idempotency-key", "1")])).is_ok());
        assert!(check(&parts("POST", "/v1/log", &[("idempotency-key", "1"), ("idempotency-key", "2")])).is_err());
        assert!(check(&parts("POST", "/v1/stream/a", &[("stream-seq", "ä")])).is_err());
        assert!(check(&parts("POST", "/v1/log", &[("transfer-encoding", "gzip, chunked")])).is_err());
        assert!(check(&parts("POST", "/v1/log", &[("expect", "200-ok")])).is_err());
        assert!(check(&parts("GET", "/v1/log", &[("range", "bytes=0-"), ("if-none-match", "\"1\"")])).is_ok());
        assert!(check(&parts("GET", "/v1/log", &[("content-length", "6")])).is_err());
    }

    #[test]
    fn preconditions_follow_rfc_9110() {
        let holds = |name, value, revision| {
            let conditions = Preconditions::of(&parts("PUT", "/v1/keys/a", &[(name, value)]).headers).expect("tags");
            conditions.matches(revision) && conditions.none_match(revision)
        };
        let cases = [
            // Each case is (header, value, whether the request is allowed). The three results are
            // for a missing key, a key at revision 7, and a key at revision 8.
            ("if-match", "*", [false, true, true]),
            ("if-match", "\"7\"", [false, true, false]),
            ("if-match", "\"7\", \"8\"", [false, true, true]),
            ("if-match", "W/\"7\"", [false, false, false]),
            ("if-none-match", "*", [true, false, false]),
            ("if-none-match", "\"7\"", [true, false, true]),
            ("if-none-match", "W/\"7\"", [true, false, true]),
        ];
        for (name, value, expected) in cases {
            assert_eq!([0, 7, 8].map(|revision| holds(name, value, revision)), expected, "{name}: {value}");
        }
        for wrong in ["", ",", "7", "\"7", "\"7\", 8"] {
            let headers = parts("PUT", "/v1/keys/a", &[("if-match", wrong)]).headers;
            assert!(Preconditions::of(&headers).is_err(), "{wrong}");
        }
    }
}
