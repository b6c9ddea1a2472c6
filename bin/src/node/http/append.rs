//! `POST /v1/log`: appends the records of one body atomically.
//!
//! A follower forwards the append to the leader: [`super::forward`]. An append is retried for a
//! while if it was refused because there is no leader. If its outcome is unknown, it is retried
//! only with an `Idempotency-Key`, by which the leader detects duplicates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec, MAX_GROUP_BYTES, RecordError};
use graven_net::server::{Ack, Caller, ErrorCode, Failure, Outcome};
use graven_raft::Role;
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{Context, SHA256};

use super::body::{Body, BodyLimit, full};
use super::errors::HttpError;
use super::forward::append_here;
use super::query::Query;
use super::request_headers::{check_storable, media_type};
use super::{HttpPort, LEADER_WAIT, streams};
use crate::node::context::NodeContext;
use crate::node::service::ask::until_led;
use crate::node::service::locks;
use crate::replica::append::idempotency_keys::{KEY_BIT, has_key};

pub(super) async fn answer(
    port: &Arc<HttpPort>,
    caller: Caller,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let node = port.node()?;
    let mut query = Query::of(parts)?;
    let expected_offset = query.number("expect")?;
    let lock = query.number("lock")?;
    if let Some(stream) = query.take("stream") {
        let path = utf8_percent_encode(&stream, PATH_ESCAPES);
        return Err(HttpError::usage(format!("POST to {}{path} to append to the stream {stream:?}", streams::PATH)));
    }
    query.finish()?;
    check_storable(parts)?;
    let record_bytes = node.config.limits.max_record_bytes;
    let is_lines = media_type(parts) == "application/x-ndjson";
    let is_empty = body.as_ref().is_none_or(hyper::body::Body::is_end_stream);
    if is_empty && !parts.headers.contains_key(CONTENT_LENGTH) {
        return Err(HttpError::usage("the request has no body, so there is no record to append"));
    }
    let key = idempotency_key(parts)?;
    let limit = if is_lines { REQUEST_LIMIT } else { BodyLimit { bytes: record_bytes, of: RECORD_LIMIT_OF } };
    let received = port.bodies.receive(parts, body, limit).await?;
    let fence = match lock {
        Some(fence) => Some(locks::under_lock(node, fence).await?),
        None => None,
    };
    let mut spec = GroupHeaderSpec { expected_offset, fence, ..GroupHeaderSpec::default() };
    if let Some(key) = key {
        set_idempotency_key(&mut spec, &caller, key, None, &received.bytes, is_lines);
    }
    let group = if is_lines {
        group(lines(&received.bytes), record_bytes, spec)?
    } else {
        group(std::iter::once(&received.bytes[..]), record_bytes, spec)?
    };
    let ack = append_until_led(port, node, &caller, &group, false).await?;
    let mut response = Response::new(full(format!("{{\"first\":{},\"last\":{}}}\n", ack.first, ack.last)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

pub(super) fn idempotency_key(parts: &Parts) -> Result<Option<&[u8]>, HttpError> {
    let Some(key) = parts.headers.get("idempotency-key") else { return Ok(None) };
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(Some(key.as_bytes())),
        len => Err(HttpError::usage(format!("the Idempotency-Key has {len} bytes, it must have 1 to {KEY_BYTES_MAX}"))),
    }
}

const KEY_BYTES_MAX: usize = 128;

/// Identifies an append by its idempotency key. The session is a digest of stream, caller and key,
/// the sequence number a digest of the records.
pub(super) fn set_idempotency_key(
    spec: &mut GroupHeaderSpec,
    caller: &Caller,
    key: &[u8],
    stream: Option<u64>,
    body: &[u8],
    is_lines: bool,
) {
    // For the log itself, the digest begins with the length of the caller's name, which is never
    // `u64::MAX`.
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

/// Appends a group. Retries while there is no leader, as far as a retry is safe. `is_numbered`: the
/// group has producer headers, by which the leader detects duplicates.
pub(super) async fn append_until_led(
    port: &HttpPort,
    node: &Arc<NodeContext>,
    caller: &Caller,
    group: &Group,
    is_numbered: bool,
) -> Result<Ack, HttpError> {
    let is_repeatable = has_key(group.header()) || is_numbered;
    // Whether an earlier attempt may have succeeded.
    let is_unsure = AtomicBool::new(false);
    // `until_led` retries after an outer error. An inner result is final.
    let attempt = async || match append_once(port, node, caller, group).await {
        Err(failure) if failure.code != ErrorCode::Unavailable => Ok(Err(failure)),
        // The table of idempotency keys is full, which an immediate retry does not change.
        Err(failure) if failure.number("limit").is_some() => Ok(Err(failure)),
        Err(failure) if failure.outcome == Outcome::Refused => Err(failure),
        Err(failure) if is_repeatable => {
            is_unsure.store(true, Ordering::Relaxed);
            Err(Failure { outcome: Outcome::Refused, ..failure })
        }
        answered => Ok(answered),
    };
    match until_led(node.leader.clone(), LEADER_WAIT, attempt).await {
        Ok(Ok(ack)) => Ok(ack),
        Ok(Err(failure)) if failure.code == ErrorCode::Unavailable && failure.number("limit").is_some() => {
            Err(HttpError::too_many(failure.message, KEYS_WAIT_SECONDS))
        }
        // A refused retry says nothing about the earlier attempt, unless the leader checked it
        // against the log.
        Ok(Err(failure)) if is_unsure.load(Ordering::Relaxed) && !was_checked(&failure) => {
            Err(Failure { outcome: Outcome::Unknown, ..failure }.into())
        }
        Ok(Err(failure)) => Err(failure.into()),
        Err(failure) if is_unsure.into_inner() => Err(Failure { outcome: Outcome::Unknown, ..failure }.into()),
        Err(failure) => Err(failure.into()),
    }
}

/// Whether the leader refused a request after it checked the replicated state, where it would have
/// found an earlier attempt.
pub(super) fn was_checked(failure: &Failure) -> bool {
    matches!(failure.code, ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::NotFound | ErrorCode::Closed)
}

/// `Retry-After` when the table of idempotency keys is full. Some keys expire in this time.
const KEYS_WAIT_SECONDS: u32 = 30;

/// Limit for a body with several records.
pub(super) const REQUEST_LIMIT: BodyLimit = BodyLimit { bytes: MAX_GROUP_BYTES, of: "one request may append" };
const RECORD_LIMIT_OF: &str =
    "a record may have (max_record_bytes); with Content-Type application/x-ndjson each line is a record";
/// Characters that must be escaped in the path of a URL.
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

pub(super) fn group<'a>(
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

/// Makes one attempt: on this node if it is the leader, else through [`super::forward`].
async fn append_once(port: &HttpPort, node: &Arc<NodeContext>, caller: &Caller, group: &Group) -> Result<Ack, Failure> {
    let view = *node.view.borrow();
    if view.role == Role::Leader {
        return append_here(node, caller, group).await;
    }
    match view.leader {
        Some(leader) => port.forwarded.append(node, leader, caller, group).await,
        None => Err(Failure::refused(ErrorCode::Unavailable, "no leader is known; is a majority of the nodes up?")),
    }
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
