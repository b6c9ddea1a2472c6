//! `POST /v1/log`: appends the records of one body atomically, to the log or to a [`Target`].
//!
//! An append whose outcome is unknown is retried only if the request has an `Idempotency-Key`,
//! which lets the leader detect duplicates.

pub(crate) mod schedule;
pub(crate) mod sessions;
pub(crate) mod target;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{Group, GroupBuilder, GroupHeaderSpec, MAX_GROUP_BYTES, RECORD_HEADER_BYTES, RecordError};
use graven_net::server::{Ack, Caller, ErrorCode, Failure};
use graven_net::text_file;
use graven_node::handle::{Admitted, RetryPolicy, WriteError};
use graven_node::render::input::InputFormat;
use graven_protocol::group_header::Dedup;
use graven_protocol::locks::LOCK_BIT;
use graven_protocol::partitioner::partition_for_key;
use graven_protocol::reason::{Numbering, Reason};
use graven_protocol::receipts::{IssueReceipt, RECEIPT_RECORDS_MAX};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::record_meta::limited_bytes;
use graven_protocol::transactions::PackedRecords;
use graven_replica::append::idempotency_keys::KEY_BIT;
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use ring::digest::{Context, SHA256};

use self::schedule::When;
use self::sessions::{Sequenced, expired};
use self::target::Target;
use super::HttpPort;
use super::body::{Body, BodyLimit, LINES, json_response};
use super::errors::HttpError;
use super::topics::{partition_warning, with_warning};
use crate::request::headers::{check_storable, media_type};
use crate::request::query::Query;

pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    by.may_write()?;
    let (mut query, key) = Query::with_bytes(parts, "key")?;
    let target = Target::of(&mut query)?;
    let mut request = LogAppend::of(by, parts, &mut query, key)?;
    query.finish()?;

    if let Some(target) = &target {
        target.check(by, &request)?;
    } else if request.when.is_some() {
        return Err(HttpError::usage("`at` and `in` need `stream` or `topic`"));
    }
    check_storable(parts)?;
    let is_empty = body.as_ref().is_none_or(hyper::body::Body::is_end_stream);
    if is_empty && !parts.headers.contains_key(CONTENT_LENGTH) {
        return Err(HttpError::usage("the request has no body, so there is no record to append"));
    }

    let one_record = BodyLimit { bytes: request.record_bytes, of: RECORD_LIMIT_OF };
    let limit = if request.is_lines { REQUEST_LIMIT } else { one_record };
    let received = port.bodies.receive(by, parts, body, limit).await?;
    request.body = received.bytes.clone();
    if request.idempotency_key.is_some() {
        request.body_digest = digest_of_records(by, &request.body, request.is_lines).await?;
    }
    let request = Arc::new(request);

    if let Some(target) = &target {
        let response = Box::pin(target.append(by, &request)).await?;
        let may_have_keys = !matches!(request.format, InputFormat::Raw(RecordFields { key: None, .. }));
        let warning = match target.stream_name().filter(|_| may_have_keys) {
            Some(name) => partition_warning(by, name).await,
            None => None,
        };
        return Ok(with_warning(response, warning));
    }

    let fence = request.lock.map(|fence| fence | LOCK_BIT);
    let spec = GroupHeaderSpec { fence, ..request.spec(by, None) };
    let group = request.undivided_records(by, false).await?.finish(spec);
    if request.wants_receipt {
        check_receipt_size(&group)?;
    }

    let ack = append(by, &group, Numbering::None).await.map_err(not_stored)?;
    if request.wants_receipt { receipt(by, None, &ack).await } else { Ok(offsets(&ack)) }
}

/// A `POST /v1/log`, apart from its [`Target`].
pub(crate) struct LogAppend {
    pub(crate) expected_offset: Option<u64>,
    pub(crate) lock: Option<u64>,
    pub(crate) wants_receipt: bool,
    pub(crate) idempotency_key: Option<Vec<u8>>,
    pub(crate) sequenced: Option<Sequenced>,
    pub(crate) when: Option<When>,
    format: InputFormat,
    /// Whether each line of the body is a record, as opposed to the whole body.
    is_lines: bool,
    record_bytes: usize,
    /// Empty until the body is received.
    body: Bytes,
    /// The [`digest_of_records`], if the request has an idempotency key.
    body_digest: u64,
}

impl LogAppend {
    fn of(by: &Admitted, parts: &Parts, query: &mut Query, key: Option<Vec<u8>>) -> Result<Self, HttpError> {
        let format = match (query.take("format").as_deref(), key) {
            (None | Some("raw"), key) => {
                InputFormat::Raw(RecordFields { key: key.map(Into::into), ..Default::default() })
            }
            (Some("json"), None) => InputFormat::Json,
            (Some("json"), Some(_)) => return Err(HttpError::usage("with format=json each line has its own key")),
            (Some(other), _) => return Err(HttpError::usage(format!("format is {other:?}, it must be raw or json"))),
        };

        Ok(LogAppend {
            expected_offset: query.number("expect")?,
            lock: query.number("lock")?,
            wants_receipt: wants_receipt(query)?,
            idempotency_key: idempotency_key(parts)?.map(<[u8]>::to_vec),
            sequenced: Sequenced::of(by, parts, query)?,
            when: When::of(query)?,
            is_lines: matches!(format, InputFormat::Json) || media_type(parts) == LINES,
            format,
            record_bytes: by.node.config().limits.max_record_bytes,
            body: Bytes::new(),
            body_digest: 0,
        })
    }

    /// The header fields for appending the body to the log or to `stream`: the expected offset, and
    /// the session or idempotency key by which the leader detects a retry.
    pub(crate) fn spec(&self, by: &Admitted, stream: Option<u64>) -> GroupHeaderSpec {
        let mut spec = GroupHeaderSpec { expected_offset: self.expected_offset, ..GroupHeaderSpec::default() };
        if let Some(Sequenced { session, sequence }) = self.sequenced {
            return GroupHeaderSpec { session: Some(session), sequence: Some(sequence), ..spec };
        }

        let Some(key) = &self.idempotency_key else { return spec };
        set_idempotency_key(&mut spec, &by.caller, key, stream, self.body_digest);

        // Include the record key and format in the hash, because they change the records that a
        // body yields.
        let (name, value): (&[u8], &[u8]) = match &self.format {
            InputFormat::Raw(RecordFields { key: None, .. }) => return spec,
            InputFormat::Raw(RecordFields { key: Some(key), .. }) => (b"key=", key),
            _ => (b"format=", b"json"),
        };
        spec.sequence = spec.sequence.map(|records| digest(&[&records.to_le_bytes(), name, value]).max(1));
        spec
    }

    /// Like [`LogAppend::records`], for a target without partitions.
    pub(crate) async fn undivided_records(
        self: &Arc<Self>,
        by: &Admitted,
        is_json: bool,
    ) -> Result<GroupBuilder, HttpError> {
        Ok(self.records(by, is_json, 1, 0).await?.builders.remove(&0).unwrap_or_default())
    }

    /// Encodes the records of the body, divided among `partitions`. Records without a key go to the
    /// partition `keyless`. With `is_json`, blank lines are skipped.
    pub(crate) async fn records(
        self: &Arc<Self>,
        by: &Admitted,
        is_json: bool,
        partitions: u32,
        keyless: u32,
    ) -> Result<DividedRecords, HttpError> {
        let request = Arc::clone(self);
        by.node.compute(self.body.len(), move || request.divide(is_json, partitions, keyless)).await?
    }

    fn divide(&self, is_json: bool, partitions: u32, keyless: u32) -> Result<DividedRecords, HttpError> {
        let body = &self.body[..];
        let is_json = is_json || matches!(self.format, InputFormat::Json);
        let mut builders = BTreeMap::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut placements = Vec::new();

        let inputs = lines(if self.is_lines { body } else { &[] }).chain((!self.is_lines).then_some(body));
        for (line, input) in (1..).zip(inputs) {
            let Some(input) = (if is_json { text_file::json_line(input) } else { Some(input) }) else { continue };
            let invalid = |why| Failure::refused(ErrorCode::Usage, format!("line {line} {why}")).with("line", line);
            let Some((meta, payload)) = self.format.record(input).map_err(invalid)? else { continue };

            let key = if partitions > 1 { RecordFields::of(&meta).key } else { None };
            let partition = key.map_or(keyless, |key| partition_for_key(&key, partitions));
            push(builders.entry(partition).or_default(), count, &meta, &payload, self.record_bytes)?;
            placements.push(partition);

            count += 1;
            bytes += RECORD_HEADER_BYTES + meta.len() + payload.len();
            check_group_size(bytes)?;
        }

        if count == 0 { Err(no_records()) } else { Ok(DividedRecords { builders, placements }) }
    }
}

/// The records of a request, divided among partitions.
pub(crate) struct DividedRecords {
    /// The records of each partition that gets any.
    pub(crate) builders: BTreeMap<u32, GroupBuilder>,
    /// The partition of each record, in the order of the body.
    pub(crate) placements: Vec<u32>,
}

/// Takes the records of `builder`, in the form that a transaction needs.
pub(crate) fn pack(builder: &mut GroupBuilder) -> PackedRecords {
    PackedRecords::of(&builder.finish(GroupHeaderSpec::default()))
}

/// The response to an append without a receipt: the records' offsets.
pub(crate) fn offsets(ack: &Ack) -> Response<Body> {
    json_response(&format_args!("{{\"first\":{},\"last\":{}}}", ack.first, ack.last))
}

/// Parses the query parameter `receipt=true`.
pub(crate) fn wants_receipt(query: &mut Query) -> Result<bool, HttpError> {
    match query.take("receipt").as_deref() {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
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

/// The response to an append that asked for a receipt. It contains the receipt and all fields of
/// the normal response.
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
    answer["first"] = ack.first.into();
    answer["last"] = ack.last.into();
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
/// session is a hash of stream, caller and idempotency key. The sequence number is the
/// [`digest_of_records`].
pub(crate) fn set_idempotency_key(
    spec: &mut GroupHeaderSpec,
    caller: &Caller,
    key: &[u8],
    stream: Option<u64>,
    body_digest: u64,
) {
    // For an append to a stream, the hash input begins with `u64::MAX` and the stream's id. Without
    // a stream, the input begins with the length of the caller's name, so the two kinds of input
    // cannot collide.
    let stream = stream.map_or(Vec::new(), |id| [u64::MAX.to_le_bytes(), id.to_le_bytes()].concat());
    let digest = digest(&[&stream, &caller.name.len().to_le_bytes(), caller.name.as_bytes(), key]);
    spec.session = Some(digest | KEY_BIT);
    // Use at least 1, because the sequence number 0 means "no sequence number".
    spec.sequence = Some(body_digest.max(1));
}

/// Hashes `parts` with SHA-256 and returns the first 8 bytes. With a weaker hash, a caller could
/// construct an idempotency key that collides with another caller's key.
pub(crate) fn digest(parts: &[&[u8]]) -> u64 {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }
    let digest = context.finish();
    digest.as_ref().first_chunk::<8>().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

pub(crate) async fn digest_of_records(by: &Admitted, body: &Bytes, is_lines: bool) -> Result<u64, Failure> {
    let body = body.clone();
    by.node.compute(body.len(), move || digest(&[&[u8::from(is_lines)], &body])).await
}

/// Appends a group of records atomically. If a producer has numbered the request, the leader
/// detects duplicates, so a retry is safe.
pub(crate) async fn append(by: &Admitted, group: &Group, numbering: Numbering) -> Result<Ack, WriteError> {
    let is_numbered = numbering != Numbering::None;
    let dedup = Dedup::of(group.header());
    let again =
        if matches!(dedup, Dedup::Key { .. }) || is_numbered { RetryPolicy::Always } else { RetryPolicy::IfRefused };
    let has_session = matches!(dedup, Dedup::Session { .. });
    match by.append(group, again, numbering).await {
        Err(error) if has_session && error.failure.code == ErrorCode::SessionExpired => Err(expired().into()),
        answered => answered,
    }
}

/// Converts a failed write to an HTTP error. If the table of idempotency keys is full, the error
/// tells the caller when to retry.
pub(crate) fn not_stored(WriteError { failure, reason, .. }: WriteError) -> HttpError {
    if reason == Reason::KeysFull { HttpError::too_many(failure.message, KEYS_WAIT_SECONDS) } else { failure.into() }
}

/// The value of the `Retry-After` header, in seconds, when the table of idempotency keys is full.
/// Some keys will have expired after this time.
const KEYS_WAIT_SECONDS: u32 = 30;

/// Size limit for a request body that holds several records.
pub(crate) const REQUEST_LIMIT: BodyLimit = BodyLimit { bytes: MAX_GROUP_BYTES, of: "one request may append" };
const RECORD_LIMIT_OF: &str =
    "a record may have (max_record_bytes); with Content-Type application/x-ndjson each line is a record";

/// Splits a body into lines. Only LF ends a line, and the last line may lack the LF.
fn lines(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let whole = body.strip_suffix(b"\n").unwrap_or(body);
    let mut rest = (!body.is_empty()).then_some(whole);
    std::iter::from_fn(move || {
        let bytes = rest?;
        let (line, after) = match memchr::memchr(b'\n', bytes) {
            Some(at) => (&bytes[..at], Some(&bytes[at + 1..])),
            None => (bytes, None),
        };
        rest = after;
        Some(line)
    })
}

/// Adds the request's record number `at` to `builder`. Fails if the record exceeds the size limits.
pub(crate) fn push(
    builder: &mut GroupBuilder,
    at: usize,
    meta: &[u8],
    payload: &[u8],
    limit: usize,
) -> Result<(), Failure> {
    let size = limited_bytes(meta.len(), payload.len());
    if size > limit {
        return Err(too_large(format!("record {at} has {size} bytes, the limit is {limit} (max_record_bytes)"), limit));
    }
    match builder.push(meta, payload) {
        Err(RecordError::GroupFull { size, .. }) => check_group_size(size),
        pushed => pushed.map_err(|cause| too_large(cause.to_string(), limit)),
    }
}

pub(crate) fn check_group_size(bytes: usize) -> Result<(), Failure> {
    if bytes <= MAX_GROUP_BYTES {
        return Ok(());
    }
    let message = format!(
        "the records take more than {MAX_GROUP_BYTES} bytes, including a few bytes for each; send fewer at once"
    );
    Err(too_large(message, MAX_GROUP_BYTES))
}

fn too_large(message: String, limit: usize) -> Failure {
    Failure::refused(ErrorCode::TooLarge, message).with("limit", limit as u64)
}

fn no_records() -> HttpError {
    HttpError::usage("the body is empty, so there is no record to append")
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
