//! `POST /v1/log`: appends the records of one body atomically.
//!
//! An append whose outcome is unknown is retried only with an `Idempotency-Key`, by which the
//! leader detects duplicates.

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec, MAX_GROUP_BYTES, RecordError};
use graven_net::server::{Ack, Caller, ErrorCode, Failure};
use graven_node::handle::{Admitted, Again, client_error};
use graven_protocol::audit::AUDIT_LEVEL;
use graven_protocol::receipts::{IssueReceipt, RECEIPT_RECORDS_MAX};
use graven_replica::Rejection;
use graven_replica::append::idempotency_keys::{KEY_BIT, has_key};
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{Context, SHA256};

use super::body::{Body, BodyLimit, LINES, json_response};
use super::errors::HttpError;
use super::query::Query;
use super::request_headers::{check_storable, media_type};
use super::{HttpPort, streams};

pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    by.may_write()?;
    let node = &by.node;
    let mut query = Query::of(parts)?;
    let expected_offset = query.number("expect")?;
    let lock = query.number("lock")?;
    let wants_receipt = wants_receipt(by, &mut query)?;
    if let Some(stream) = query.take("stream") {
        let path = utf8_percent_encode(&stream, PATH_ESCAPES);
        return Err(HttpError::usage(format!("POST to {}{path} to append to the stream {stream:?}", streams::PATH)));
    }
    query.finish()?;
    check_storable(parts)?;
    let record_bytes = node.config().limits.max_record_bytes;
    let is_lines = media_type(parts) == LINES;
    let is_empty = body.as_ref().is_none_or(hyper::body::Body::is_end_stream);
    if is_empty && !parts.headers.contains_key(CONTENT_LENGTH) {
        return Err(HttpError::usage("the request has no body, so there is no record to append"));
    }
    let key = idempotency_key(parts)?;
    let limit = if is_lines { REQUEST_LIMIT } else { BodyLimit { bytes: record_bytes, of: RECORD_LIMIT_OF } };
    let received = port.bodies.receive(by, parts, body, limit).await?;
    let fence = match lock {
        Some(fence) => Some(node.under_lock(fence).await?),
        None => None,
    };
    let mut spec = GroupHeaderSpec { expected_offset, fence, ..GroupHeaderSpec::default() };
    if let Some(key) = key {
        set_idempotency_key(&mut spec, &by.caller, key, None, &received.bytes, is_lines);
    }
    let group = if is_lines {
        group(lines(&received.bytes), record_bytes, spec)?
    } else {
        group(std::iter::once(&received.bytes[..]), record_bytes, spec)?
    };
    if wants_receipt {
        check_receipt_size(&group)?;
    }
    let ack = append(by, &group, false).await?;
    if wants_receipt {
        return receipt(by, None, &ack).await;
    }
    Ok(json_response(&format_args!("{{\"first\":{},\"last\":{}}}", ack.first, ack.last)))
}

/// Reads `?receipt=true`. Fails before the append if the cluster cannot give one.
pub(crate) fn wants_receipt(by: &Admitted, query: &mut Query) -> Result<bool, HttpError> {
    match query.take("receipt").as_deref() {
        None | Some("false") => Ok(false),
        Some("true") if by.node.audits() => Ok(true),
        Some("true") => Err(client_error(Rejection::Level { needed: AUDIT_LEVEL }).into()),
        Some(other) => Err(HttpError::usage(format!("receipt is {other:?}, it must be true or false"))),
    }
}

pub(crate) fn check_receipt_size(group: &Group) -> Result<(), Failure> {
    let message = || format!("an append with a receipt has at most {RECEIPT_RECORDS_MAX} records");
    if group.header().count > RECEIPT_RECORDS_MAX {
        Err(Failure::refused(ErrorCode::TooLarge, message()))
    } else {
        Ok(())
    }
}

/// The answer to an append with its receipt, which also has the fields of the usual answer.
pub(crate) async fn receipt(by: &Admitted, stream: Option<&str>, ack: &Ack) -> Result<Response<Body>, HttpError> {
    let issue = IssueReceipt { stream: stream.map(str::to_owned), offset: ack.first, count: ack.records };
    let receipt = by.run(&issue).await.map_err(|failure| {
        let message = format!(
            "the records are stored at {}..{}, but there is no receipt: {}",
            ack.first, ack.last, failure.message
        );
        Failure::unknown(ErrorCode::Unavailable, message).with("first", ack.first).with("last", ack.last)
    })?;
    let mut answer = serde_json::json!(receipt);
    (answer["first"], answer["last"]) = (ack.first.into(), ack.last.into());
    Ok(json_response(&answer))
}

pub(crate) fn idempotency_key(parts: &Parts) -> Result<Option<&[u8]>, HttpError> {
    let Some(key) = parts.headers.get("idempotency-key") else { return Ok(None) };
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(Some(key.as_bytes())),
        len => Err(HttpError::usage(format!("the Idempotency-Key has {len} bytes, it must have 1 to {KEY_BYTES_MAX}"))),
    }
}

const KEY_BYTES_MAX: usize = 128;

/// Sets the session and sequence number by which the leader detects a retry of this append. The
/// session is a hash of stream, caller and idempotency key. The sequence number is a hash of the
/// body.
pub(crate) fn set_idempotency_key(
    spec: &mut GroupHeaderSpec,
    caller: &Caller,
    key: &[u8],
    stream: Option<u64>,
    body: &[u8],
    is_lines: bool,
) {
    // A stream's id is prefixed with `u64::MAX`, so that its hash input differs from that of any
    // append without a stream, which begins with the length of the caller's name.
    let stream = stream.map_or(Vec::new(), |id| [u64::MAX.to_le_bytes(), id.to_le_bytes()].concat());
    let digest = digest(&[&stream, &caller.name.len().to_le_bytes(), caller.name.as_bytes(), key]);
    spec.session = Some(digest | KEY_BIT);
    // Zero means that there is no sequence number.
    spec.sequence = Some(digest_of_records(body, is_lines).max(1));
}

/// The first 8 bytes of a SHA-256. With a weaker hash, a caller could construct a key that collides
/// with another caller's.
fn digest(parts: &[&[u8]]) -> u64 {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }
    let digest = context.finish();
    digest.as_ref().first_chunk::<8>().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn digest_of_records(body: &[u8], is_lines: bool) -> u64 {
    digest(&[&[u8::from(is_lines)], body])
}

/// Appends a group of records atomically. `is_numbered` says that the request has producer sequence
/// headers: the leader then detects duplicates, so a retry is safe.
pub(crate) async fn append(by: &Admitted, group: &Group, is_numbered: bool) -> Result<Ack, HttpError> {
    let again = if has_key(group.header()) || is_numbered { Again::Always } else { Again::IfRefused };
    by.append(group, again).await.map_err(|failure| {
        let is_full = failure.code == ErrorCode::Unavailable && failure.number("limit").is_some();
        if is_full { HttpError::too_many(failure.message, KEYS_WAIT_SECONDS) } else { failure.into() }
    })
}

/// `Retry-After` when the table of idempotency keys is full. Some keys expire in this time.
const KEYS_WAIT_SECONDS: u32 = 30;

/// Size limit for a request body that holds several records.
pub(crate) const REQUEST_LIMIT: BodyLimit = BodyLimit { bytes: MAX_GROUP_BYTES, of: "one request may append" };
const RECORD_LIMIT_OF: &str =
    "a record may have (max_record_bytes); with Content-Type application/x-ndjson each line is a record";
const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Splits a body into lines. Only LF ends a line, and the last line may lack it.
fn lines(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let whole = body.strip_suffix(b"\n").unwrap_or(body);
    let mut rest = (!body.is_empty()).then_some(whole);
    std::iter::from_fn(move || {
        let bytes = rest?;
        let (line, behind) = match memchr::memchr(b'\n', bytes) {
            Some(at) => (&bytes[..at], Some(&bytes[at + 1..])),
            None => (bytes, None),
        };
        rest = behind;
        Some(line)
    })
}

pub(crate) fn group<'a>(
    records: impl Iterator<Item = &'a [u8]>,
    record_bytes: usize,
    spec: GroupHeaderSpec,
) -> Result<Group, HttpError> {
    let mut builder = GroupBuilder::new();
    let too_large = |message: String, limit: usize| {
        HttpError::from(Failure::refused(ErrorCode::TooLarge, message).with("limit", limit as u64))
    };
    for (at, record) in records.enumerate() {
        if record.len() > record_bytes {
            let message =
                format!("record {at} has {} bytes, the limit is {record_bytes} (max_record_bytes)", record.len());
            return Err(too_large(message, record_bytes));
        }
        match builder.push(&[], record) {
            Ok(()) => {}
            Err(RecordError::GroupFull { limit, .. }) => {
                let message = format!(
                    "the records take more than {limit} bytes, including a few bytes for each; send fewer at once"
                );
                return Err(too_large(message, limit));
            }
            Err(cause) => return Err(too_large(cause.to_string(), record_bytes)),
        }
    }
    if builder.count() == 0 {
        return Err(HttpError::usage("the body is empty, so there is no record to append"));
    }
    Ok(builder.finish(spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_line_feeds_end_a_record() {
        let split = |body: &'static [u8]| lines(body).collect::<Vec<_>>();
        assert_eq!(split(b"a\r\n\nb\0c\n"), [&b"a\r"[..], b"", b"b\0c"]);
        assert_eq!(split(b"a\nb"), [b"a", b"b"]);
        assert_eq!(split(b"\n"), [b""]);
        assert_eq!(split(b"\n\n"), [b"", b""]);
        assert_eq!(split(b""), [b""; 0]);
    }
}
