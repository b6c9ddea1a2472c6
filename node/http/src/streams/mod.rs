//! `/v1/stream/NAME`: the Durable Streams protocol, version 1.0.
//!
//! `PUT` creates a stream, `POST` appends to it or closes it, `DELETE` drops it. `GET` and `HEAD`
//! are in [`self::reads`].
//!
//! Each message is a record: the body of a `POST`, or, in a stream of type `application/json`, each
//! element of the array in the body. The leader checks the producer headers, so it detects a
//! repeated append no matter which node received the request.

pub(crate) mod events;
mod messages;
pub(crate) mod reads;

use graven_frame::{Group, GroupHeaderSpec, MAX_GROUP_BYTES};
use graven_net::server::{Ack, ErrorCode, Failure, Request, Response as NodeResponse};
use graven_net::tls::{Access, UnixTime};
use graven_node::handle::{Admitted, NodeHandle, WriteError, client_error, without_parameters};
use graven_node::render::range::parse_time;
use graven_node::render::{JsonRetention, JsonStream, json_listed_cursor, parse_keep, parse_keep_bytes};
use graven_protocol::first_append::FirstAppend;
use graven_protocol::group_header::Fence;
use graven_protocol::reason::{Numbering, Reason};
use graven_protocol::stream_retention::{
    CreateStream, DescribeStream, Keep, SetStream, StreamChanges, StreamRetention,
};
use graven_protocol::streams::{
    Producer, STREAM_TEXT_BYTES_MAX, StreamAttributes, StreamHead, StreamInfo, StreamSource,
};
use graven_protocol::work::DescribeCursors;
use graven_replica::{LogOffset, Rejection, StreamOffset};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use serde_json::json;

use super::HttpPort;
use super::append::{
    REQUEST_LIMIT, append, check_receipt_size, digest_of_records, idempotency_key, not_stored, receipt,
    set_idempotency_key, wants_receipt,
};
use super::body::{Body, LINES, Received, empty, full, json_response, typed};
use super::errors::HttpError;
use super::topics::{TopicHeaders, listed, partition_stream};
use crate::read::positions::Position;
use crate::request::headers::{charset, is_utf8};
use crate::request::query::{Query, Selection, path_name};

pub(crate) const PATH: &str = "/v1/stream/";

pub(crate) const NEXT_OFFSET: HeaderName = HeaderName::from_static("stream-next-offset");
pub(crate) const CLOSED: HeaderName = HeaderName::from_static("stream-closed");
const TTL: HeaderName = HeaderName::from_static("stream-ttl");
const EXPIRES_AT: HeaderName = HeaderName::from_static("stream-expires-at");
const KEEP: HeaderName = HeaderName::from_static("stream-keep");
const KEEP_BYTES: HeaderName = HeaderName::from_static("stream-keep-bytes");
const SEQ: HeaderName = HeaderName::from_static("stream-seq");
const PRODUCER_ID: HeaderName = HeaderName::from_static("producer-id");
const PRODUCER_EPOCH: HeaderName = HeaderName::from_static("producer-epoch");
const PRODUCER_SEQ: HeaderName = HeaderName::from_static("producer-seq");
const EXPECTED_SEQ: HeaderName = HeaderName::from_static("producer-expected-seq");
const RECEIVED_SEQ: HeaderName = HeaderName::from_static("producer-received-seq");
const FORKED_FROM: HeaderName = HeaderName::from_static("stream-forked-from");
const FORK_OFFSET: HeaderName = HeaderName::from_static("stream-fork-offset");
const FORK_SUB_OFFSET: HeaderName = HeaderName::from_static("stream-fork-sub-offset");

/// The largest integer that JavaScript represents exactly.
const NUMBER_MAX: u64 = (1 << 53) - 1;
/// The `Content-Type` of a stream that was created without one.
const DEFAULT_TYPE: &str = "application/octet-stream";

/// Handles a request for `/v1/stream/NAME`. `name` is still percent-encoded.
pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
    name: &str,
) -> Result<Response<Body>, HttpError> {
    let mut name = path_name(name)?;
    let mut query = Query::of(parts)?;
    let is_on_records = matches!(parts.method, Method::GET | Method::HEAD | Method::POST);
    let partition = if is_on_records { query.partition()? } else { None };
    if let Some(number @ 1..) = partition {
        name = partition_stream(by, &name, number).await?;
    }

    if matches!(parts.method, Method::GET | Method::HEAD) {
        // Refuse query parameters that belong to `/v1/log`, because they are probably a mistake.
        // Other unknown parameters are ignored, because HTTP caches may add parameters.
        if let Some(of_log) =
            ["from", "after", "until", "count", "preview"].into_iter().find(|name| query.take(name).is_some())
        {
            let message = format!(
                "the parameter {of_log} belongs to /v1/log?stream=NAME; this path takes offset, live and partition"
            );
            return Err(HttpError::usage(message));
        }
        return reads::answer(port, by, parts, name, partition).await;
    }

    by.may_write()?;
    by.caller.check_stream(&name, Access::Write)?;
    let mut conditions = Conditions::default();
    let mut has_receipt = false;
    match parts.method {
        Method::POST => {
            conditions = Conditions { offset: query.number("expect")?, lock: query.number("lock")? };
            has_receipt = wants_receipt(&mut query)?;
        }
        Method::DELETE => query.add_form(port, by, parts, body).await?,
        _ => {}
    }
    query.finish()?;

    let request = StreamRequest { port, by, parts, name, conditions, has_receipt };
    match parts.method {
        Method::PUT => request.create(body).await,
        Method::POST => request.append(body).await,
        Method::DELETE => {
            let id = request.existing().await?.id;
            match by.request(&Request::DropStream { id }).await {
                Ok(answer) => changed(&answer)?,
                // Treat `NotFound` as success. The stream existed a moment ago, so an earlier
                // attempt of this request may have dropped the stream without receiving the answer.
                Err(failure) if failure.code == ErrorCode::NotFound => {}
                Err(failure) => return Err(failure.into()),
            }
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Err(HttpError::method("GET, HEAD, PUT, POST, DELETE")),
    }
}

/// `GET /v1/streams`: lists streams, one line of JSON each. `?details` adds their retention.
pub(crate) async fn list(by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let Selection { prefix, mut after, count: mut left } = query.selection()?;
    let has_details = query.take("details").is_some();
    query.finish()?;

    let mut lines = String::new();
    loop {
        let (mut streams, more) = match by.query(&Request::Streams { prefix: prefix.clone(), after }).await? {
            NodeResponse::Streams { streams, more } => (streams, more),
            other => return Err(Failure::unexpected(&other).into()),
        };
        streams.truncate(left);
        left -= streams.len();

        let rows = if has_details {
            with_retention(by, &streams).await?.iter().map(|stream| (stream.id, json!(stream))).collect()
        } else {
            streams.iter().map(|info| (info.id, json!(JsonStream::of(info)))).collect()
        };
        lines += &listed(by, rows).await?;
        after = streams.pop().map(|last| last.name).unwrap_or_default();
        if !more || left == 0 {
            return Ok(typed(LINES, full(lines)));
        }
    }
}

/// `GET /v1/streams/NAME`: one stream with its first offset, its partitions, and the first page of
/// its cursors and groups. `name` is still percent-encoded.
pub(crate) async fn info(by: &Admitted, parts: &Parts, name: &str) -> Result<Response<Body>, HttpError> {
    Query::of(parts)?.finish()?;
    let name = path_name(name)?;
    let details = by.run(&DescribeStream(name.clone())).await?.ok_or_else(|| missing(&name))?;
    let stream = with_retention(by, std::slice::from_ref(&details.info)).await?.pop().ok_or_else(|| missing(&name))?;
    let (cursors, more) = by.run(&DescribeCursors::List { stream: Some(name.clone()), after: None }).await?;

    let mut json = json!(stream);
    json["first_offset"] = details.first_offset.into();
    json["cursors"] = cursors.iter().map(json_listed_cursor).collect();
    json["more_cursors"] = more.into();
    super::topics::add_whole(by, &name, &mut json).await?;
    Ok(json_response(&json))
}

#[derive(Serialize)]
struct DetailedStream<'a> {
    #[serde(flatten)]
    stream: JsonStream<'a>,
    /// The stream's id, which distinguishes it from earlier streams with the same name.
    id: u64,
    /// Total size of the stream's records. Only the stream's own trims are subtracted, so the size
    /// may include records that a trim of the whole log has deleted.
    kept_bytes: u64,
    /// Whether the log was trimmed, so that `kept_bytes` may include deleted records.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kept_is_upper_bound: bool,
    #[serde(flatten)]
    retention: JsonRetention,
}

/// Adds each stream's retention, for the streams that the caller may read. Omits streams that no
/// longer exist.
async fn with_retention<'a>(by: &Admitted, streams: &'a [StreamInfo]) -> Result<Vec<DetailedStream<'a>>, Failure> {
    let ids: Vec<u64> = streams.iter().map(|info| info.id).collect();
    let detailed = streams.iter().zip(by.node.retentions(ids).await?).filter_map(|(info, found)| {
        let (kept_bytes, retention) = found?;
        let stream = JsonStream::of(info);
        let retention = JsonRetention::of(retention);
        let kept_is_upper_bound = by.node.log_first_offset() > LogOffset::ZERO;
        Some(DetailedStream { stream, id: info.id, kept_bytes, kept_is_upper_bound, retention })
    });
    Ok(detailed.collect())
}

struct StreamRequest<'a> {
    port: &'a HttpPort,
    by: &'a Admitted,
    parts: &'a Parts,
    name: String,
    conditions: Conditions,
    /// Whether an append is answered with a receipt.
    has_receipt: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Conditions {
    /// The offset that the first appended record must get, or else the append is refused.
    offset: Option<u64>,
    /// The fencing token of a lock that must still be held, or else the append is refused.
    lock: Option<u64>,
}

impl StreamRequest<'_> {
    fn header(&self, name: &HeaderName) -> Option<&str> {
        text(&self.parts.headers, name)
    }

    async fn existing(&self) -> Result<StreamInfo, HttpError> {
        existing(self.by, &self.name).await
    }

    fn end_of(&self, info: &StreamInfo) -> Position {
        Position::new(&self.by.node, info.id, info.next_offset)
    }

    fn closes(&self) -> bool {
        self.header(&CLOSED).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    async fn create(&self, body: &mut Option<Incoming>) -> Result<Response<Body>, HttpError> {
        let mut attributes = self.attributes()?;
        let changes = self.retention()?;
        let source = self.source(&mut attributes).await?;
        let received = self.port.bodies.receive(self.by, self.parts, body, REQUEST_LIMIT).await?;
        let messages = messages::encode(self.by, &attributes.content_type, &received.bytes).await?;
        let is_closed = self.closes();
        let topic = TopicHeaders::of(&self.parts.headers)?;
        if !topic.is_plain() && messages.is_some() {
            let message = "with Stream-Partitions or Stream-Compact, send no body; append at /v1/log?topic=NAME";
            return Err(HttpError::usage(message));
        }

        let head = StreamHead { name: self.name.clone(), closes: is_closed, ..StreamHead::default() };
        let first_offset = source.map_or(0, |source| source.next_offset());
        let spec = GroupHeaderSpec { expected_offset: Some(first_offset), ..GroupHeaderSpec::default() };
        let messages = messages.map(|mut builder| builder.finish(spec));
        let sized = messages.as_ref().map(|messages| self.records(0, &head, messages)).transpose()?;
        let first_append = sized.map(|records| FirstAppend { bytes: records.header().len, ..FirstAppend::default() });

        let usual = if topic.is_compacted() { Keep::Forever } else { Keep::default() };
        let stream = CreateStream {
            name: self.name.clone(),
            attributes: attributes.clone(),
            is_closed: is_closed && messages.is_none(),
            source,
            retention: StreamRetention {
                keep: changes.keep.unwrap_or(usual),
                keep_bytes: changes.keep_bytes.flatten(),
            },
        };
        let (id, is_new) = if topic.is_plain() {
            self.by.create_stream(stream, first_append).await.map_err(Failure::from)?
        } else {
            topic.create(self.by, stream).await?
        };
        if !is_new {
            topic.check_existing(self.by, &self.name).await?;
        }

        let mut info = if is_new { self.after_write().await? } else { self.existing().await? };
        // Append the request's initial messages if the stream is new, and also if it exists but is
        // still empty. An earlier attempt may have created the stream and then failed.
        let is_fresh = is_new || info.next_offset == first_offset && !info.is_closed;
        let is_alike = is_same_type(&info.attributes.content_type, &attributes.content_type)
            && (info.attributes.ttl_seconds, info.attributes.expires_ms)
                == (attributes.ttl_seconds, attributes.expires_ms)
            && (info.is_closed == is_closed || is_fresh && messages.is_some())
            && self.is_fork_of(&info, source);
        if !is_new && !is_alike {
            let message = format!(
                "the stream {:?} exists, and differs in type, expiry, source or whether it is closed",
                self.name
            );
            return Err(Failure::refused(ErrorCode::Conflict, message).into());
        }

        if !is_new && changes != StreamChanges::default() {
            self.by.run(&SetStream { name: self.name.clone(), changes }).await?;
        }
        if let Some(messages) = messages.filter(|_| is_fresh) {
            let records = self.records(id, &head, &messages)?;
            if let Err(error) = append(self.by, &records, Numbering::None).await.map_err(not_stored) {
                if is_new && error.is_refused() {
                    self.by.undo_creation(&self.name, id).await;
                }
                return Err(error);
            }
            info = self.after_write().await?;
        }

        let mut response = empty(if is_new { StatusCode::CREATED } else { StatusCode::OK });
        let headers = response.headers_mut();
        describe(&self.by.node, &info, headers);
        topic.confirm(headers);
        let scheme = if self.port.config.plain { "http" } else { "https" };
        let host = self.parts.uri.authority().map(|authority| authority.as_str()).or_else(|| self.header(&HOST));
        let location = format!("{scheme}://{}{}", host.unwrap_or_default(), self.parts.uri.path());
        headers.extend(HeaderValue::try_from(location).ok().map(|location| (LOCATION, location)));
        Ok(response)
    }

    /// Parses the stream retention from the request's headers.
    fn retention(&self) -> Result<StreamChanges, HttpError> {
        let wrong = |header: &'static str| move |why| HttpError::usage(format!("{header}: {why}"));
        let keep = self.header(&KEEP).map(parse_keep).transpose().map_err(wrong("Stream-Keep"))?;
        let bytes = self.header(&KEEP_BYTES).map(parse_keep_bytes).transpose().map_err(wrong("Stream-Keep-Bytes"))?;
        Ok(StreamChanges { keep, keep_bytes: bytes.map(|bytes| bytes.0), ttl_seconds: None })
    }

    /// Resolves the fork headers to the parent stream and the offset at which the fork branches
    /// off; `None` if the request is not a fork. Fills in unset `attributes` from the parent.
    async fn source(&self, attributes: &mut StreamAttributes) -> Result<Option<StreamSource>, HttpError> {
        let sub_offset = self.header(&FORK_SUB_OFFSET);
        let Some(path) = self.header(&FORKED_FROM) else {
            return match sub_offset.or(self.header(&FORK_OFFSET)) {
                None => Ok(None),
                Some(_) => Err(HttpError::usage("a fork needs the path of its source in Stream-Forked-From")),
            };
        };

        let name = path.strip_prefix(PATH).and_then(|name| percent_decode_str(name).decode_utf8().ok());
        let name =
            name.ok_or_else(|| HttpError::usage(format!("Stream-Forked-From {path:?} is not the path of a stream")))?;
        let parent = self.by.stream(&name).await?.ok_or_else(|| missing(&name))?;
        if parent.is_dropped {
            return Err(Failure::refused(ErrorCode::Conflict, format!("the stream {name:?} was dropped")).into());
        }

        let wrong = |what: &str| HttpError::usage(format!("{what} is not a position in the source"));
        let offset = match self.header(&FORK_OFFSET) {
            None => parent.next_offset,
            Some(text) => {
                let position = Position::parse_offset(text).filter(|position| position.next <= parent.next_offset);
                let position = position.ok_or_else(|| wrong(text))?;
                position.check(self.by, &parent).await?;
                position.next
            }
        };
        let sub_offset = match sub_offset {
            None => 0,
            Some(text) => number(text).and_then(|count| u32::try_from(count).ok()).ok_or_else(|| wrong(text))?,
        };
        if sub_offset > 0 && (!self.parts.headers.contains_key(FORK_OFFSET) || offset == parent.next_offset) {
            return Err(wrong("Stream-Fork-Sub-Offset without a message after Stream-Fork-Offset"));
        }

        let StreamAttributes { content_type, ttl_seconds, expires_ms } = parent.attributes;
        if !self.parts.headers.contains_key(CONTENT_TYPE) {
            attributes.content_type = content_type;
        } else if !is_same_type(&attributes.content_type, &content_type) {
            let message = format!("the source has the type {content_type:?}, and a fork cannot have another one");
            return Err(Failure::refused(ErrorCode::Conflict, message).into());
        }
        if (attributes.ttl_seconds, attributes.expires_ms) == (None, None) {
            attributes.ttl_seconds = ttl_seconds;
            attributes.expires_ms = expires_ms;
        }

        let is_json = essence(&attributes.content_type).eq_ignore_ascii_case("application/json");
        Ok(Some(self.by.node.fork_point(parent.id, StreamOffset(offset), (sub_offset, is_json)).await?))
    }

    /// Whether the existing stream `info` was forked from the requested `source`. Also true if
    /// `source` is `None` and the stream is not a fork.
    fn is_fork_of(&self, info: &StreamInfo, source: Option<StreamSource>) -> bool {
        match (info.source, source) {
            (None, None) => true,
            (Some(actual), Some(wanted)) => {
                let is_anywhere = !self.parts.headers.contains_key(FORK_OFFSET);
                actual.id == wanted.id
                    && (is_anywhere || (actual.offset, actual.bytes) == (wanted.offset, wanted.bytes))
            }
            _ => false,
        }
    }

    fn attributes(&self) -> Result<StreamAttributes, HttpError> {
        let content_type =
            self.header(&CONTENT_TYPE).filter(|value| !value.is_empty()).unwrap_or(DEFAULT_TYPE).to_owned();
        let ttl_seconds = match self.header(&TTL) {
            None => None,
            Some(ttl) => {
                let seconds = number(ttl).and_then(|ttl| u32::try_from(ttl).ok()).filter(|seconds| *seconds > 0);
                Some(
                    seconds
                        .ok_or_else(|| HttpError::usage(format!("Stream-TTL {ttl:?} is not a number of seconds")))?,
                )
            }
        };

        let expires_ms = match self.header(&EXPIRES_AT) {
            None => None,
            Some(_) if ttl_seconds.is_some() => {
                return Err(HttpError::usage("a stream has a Stream-TTL or a Stream-Expires-At, not both"));
            }
            Some(at) if at.contains(['T', 't']) && !at.starts_with('-') => {
                Some(parse_time(at).map_err(|why| HttpError::usage(format!("Stream-Expires-At: {why}")))?)
            }
            Some(at) => return Err(HttpError::usage(format!("Stream-Expires-At {at:?} is not a time of RFC 3339"))),
        };
        Ok(StreamAttributes { content_type, ttl_seconds, expires_ms })
    }

    async fn append(&self, body: &mut Option<Incoming>) -> Result<Response<Body>, HttpError> {
        // With a dropped stream's id, the leader would repeat the answer that the key got there.
        if matches!(idempotency_key(self.parts), Ok(Some(_))) {
            self.by.catch_up_on_routing(Some(vec![self.name.clone()])).await?;
        }

        // Looks up the stream in this node's possibly stale state, to save a round trip. If the
        // stream was dropped and recreated, the leader rejects the old id, and the append is
        // retried after a linearizable lookup.
        let known = self.by.cached_stream(&self.name).await?.filter(|info| self.suits(info));
        let is_current = known.is_none();
        let info = match known {
            Some(info) => info,
            None => self.existing().await?,
        };

        let received = self.port.bodies.receive(self.by, self.parts, body, REQUEST_LIMIT).await?;
        match self.append_to(&info, &received).await {
            Err(error) if error.is_not_found() && !is_current => {
                self.append_to(&self.existing().await?, &received).await
            }
            answered => answered,
        }
    }

    /// Looks up the stream for the answer to a stored write. A failure is then no refusal.
    async fn after_write(&self) -> Result<StreamInfo, HttpError> {
        self.existing().await.map_err(|error| error.after("the request has changed the stream"))
    }

    /// Whether the stream is open and has the content type of the request.
    fn suits(&self, info: &StreamInfo) -> bool {
        let is_alike =
            self.header(&CONTENT_TYPE).is_some_and(|value| is_same_type(value, &info.attributes.content_type));
        is_alike && !info.is_closed && !info.is_dropped
    }

    async fn append_to(&self, info: &StreamInfo, received: &Received) -> Result<Response<Body>, HttpError> {
        let producer = self.producer()?;
        let closes = self.closes();
        let is_close_only = closes && received.bytes.is_empty();
        self.check_conditions(producer.is_some(), is_close_only)?;

        // An append with an idempotency key goes to the leader even if the stream is closed: the
        // append may be a retry of an append that succeeded.
        let key = idempotency_key(self.parts)?;
        let is_closed = info.is_closed && (key.is_none() || received.bytes.is_empty());
        if is_closed && producer.is_none() && !is_close_only {
            return Err(self.refused_as_closed(closed()).await);
        }
        if is_closed || is_close_only {
            // Sends only a close request, because there is nothing to append or the stream is
            // already closed. The leader detects a retry of the request that closed the stream.
            let close = Request::CloseStream { id: info.id, producer: producer.clone() };
            return match self.by.numbered_request(&close, Numbering::of(producer.as_ref())).await {
                Ok(answer) => {
                    changed(&answer)?;
                    self.appended(self.end_of(&self.after_write().await?), producer.as_ref(), true, false)
                }
                Err(error) => self.answer_refusal(error, producer.as_ref()).await,
            };
        }

        let Some(content_type) = self.header(&CONTENT_TYPE).filter(|value| !value.is_empty()) else {
            return Err(HttpError::usage("the body has no Content-Type"));
        };
        if !is_same_type(content_type, &info.attributes.content_type) {
            let own = Some(&*info.attributes.content_type).filter(|own| !own.is_empty()).unwrap_or(DEFAULT_TYPE);
            let message = format!("the stream is of type {own:?}, not {content_type:?}; send that Content-Type");
            return Err(Failure::refused(ErrorCode::Conflict, message).into());
        }
        let Some(mut messages) = messages::encode(self.by, content_type, &received.bytes).await? else {
            return Err(HttpError::usage("the body has no message to append"));
        };

        let order = self.header(&SEQ).unwrap_or_default().to_owned();
        if order.len() > STREAM_TEXT_BYTES_MAX {
            return Err(HttpError::usage(format!("Stream-Seq has more than {STREAM_TEXT_BYTES_MAX} bytes")));
        }
        let lock = self.conditions.lock.unwrap_or_default();
        let head = StreamHead { name: self.name.clone(), closes, lock, producer, order, ..StreamHead::default() };
        let mut spec = GroupHeaderSpec { expected_offset: self.conditions.offset, ..GroupHeaderSpec::default() };
        if let Some(key) = key {
            let body_digest = digest_of_records(self.by, &received.bytes, false).await?;
            set_idempotency_key(&mut spec, &self.by.caller, key, Some(info.id), body_digest);
        }

        let after = |ack: &Ack| Position::new(&self.by.node, info.id, ack.last + 1);
        let records = self.records(info.id, &head, &messages.finish(spec))?;
        match append(self.by, &records, Numbering::of(head.producer.as_ref())).await {
            Ok(ack) if self.has_receipt => {
                let mut response = receipt(self.by, Some(&self.name), &ack).await?;
                let usual = self.appended(after(&ack), None, closes, true)?;
                response.headers_mut().extend(usual.into_parts().0.headers);
                Ok(response)
            }
            Ok(ack) => self.appended(after(&ack), head.producer.as_ref(), closes, true),
            Err(error) => self.answer_refusal(error, head.producer.as_ref()).await,
        }
    }

    /// Refuses preconditions that the leader could not check atomically with the rest of the
    /// request.
    fn check_conditions(&self, has_producer: bool, is_close_only: bool) -> Result<(), HttpError> {
        if self.has_receipt && (has_producer || is_close_only) {
            return Err(HttpError::usage("a receipt needs records, and an Idempotency-Key instead of a Producer-Id"));
        }
        if self.conditions == Conditions::default() {
            return Ok(());
        }
        if is_close_only {
            let message = "with `expect` or `lock`, a stream can be closed only by an append";
            return Err(HttpError::usage(message));
        }
        if has_producer {
            // The leader checks preconditions before it detects duplicates. A producer's retry
            // would therefore be refused although its records are already in the stream.
            let message = "`expect` and `lock` cannot be combined with Producer-Id; use an Idempotency-Key";
            return Err(HttpError::usage(message));
        }
        // `lock=0` is refused here, because the log encodes "no lock" as 0 and the leader would
        // skip the check.
        if self.conditions.lock == Some(0) { Err(client_error(Rejection::LockLost).into()) } else { Ok(()) }
    }

    /// Makes `messages` an append to the stream `id`, and checks its size.
    fn records(&self, id: u64, head: &StreamHead, messages: &Group) -> Result<Group, HttpError> {
        let records = messages.with_first_meta(&head.encode(), Fence::Stream(id).encode());
        if records.body().len() > MAX_GROUP_BYTES {
            let message = format!(
                "the messages take more than {MAX_GROUP_BYTES} bytes, including a few bytes for each; send fewer"
            );
            return Err(Failure::refused(ErrorCode::TooLarge, message).with("limit", MAX_GROUP_BYTES as u64).into());
        }
        if self.has_receipt {
            check_receipt_size(&records)?;
        }
        Ok(records)
    }

    fn producer(&self) -> Result<Option<Producer>, HttpError> {
        let names = [&PRODUCER_ID, &PRODUCER_EPOCH, &PRODUCER_SEQ];
        let [id, epoch, sequence] = match names.map(|name| self.header(name)) {
            [None, None, None] => return Ok(None),
            [Some(id), Some(epoch), Some(sequence)] => [id, epoch, sequence],
            _ => return Err(HttpError::usage("Producer-Id, Producer-Epoch and Producer-Seq are needed together")),
        };

        let counted = |text: &str| number(text).filter(|number| *number <= NUMBER_MAX);
        match (counted(epoch), counted(sequence)) {
            (Some(epoch), Some(sequence)) if (1..=STREAM_TEXT_BYTES_MAX).contains(&id.len()) => {
                Ok(Some(Producer { id: id.to_owned(), epoch, sequence }))
            }
            _ => Err(HttpError::usage(format!(
                "Producer-Id must have 1 to {STREAM_TEXT_BYTES_MAX} bytes, \
                 Producer-Epoch and Producer-Seq must be whole numbers"
            ))),
        }
    }

    fn appended(
        &self,
        next: Position,
        producer: Option<&Producer>,
        is_closed: bool,
        is_new: bool,
    ) -> Result<Response<Body>, HttpError> {
        // A new append can be distinguished from a repeated append only if the request has producer
        // headers.
        let is_new = is_new && producer.is_some();
        let mut response = empty(if is_new { StatusCode::OK } else { StatusCode::NO_CONTENT });
        let headers = response.headers_mut();
        headers.insert(NEXT_OFFSET, next.header());
        if is_closed {
            headers.insert(CLOSED, HeaderValue::from_static("true"));
        }
        if let Some(producer) = producer {
            headers.insert(PRODUCER_EPOCH, producer.epoch.into());
            headers.insert(PRODUCER_SEQ, producer.sequence.into());
        }
        Ok(response)
    }

    /// Answers a failed write. A producer's duplicate is a success, and other refusals get the
    /// headers that let a producer resynchronise.
    async fn answer_refusal(
        &self,
        error: WriteError,
        producer: Option<&Producer>,
    ) -> Result<Response<Body>, HttpError> {
        let WriteError { failure, reason, transaction } = error;
        match (reason, producer) {
            (Reason::Duplicate { last_sequence }, Some(sent)) => {
                let info = self.after_write().await?;
                let last = Producer { sequence: last_sequence, ..sent.clone() };
                self.appended(self.end_of(&info), Some(&last), info.is_closed, false)
            }
            (Reason::Gap { expected }, Some(sent)) => {
                let headers = [(EXPECTED_SEQ, expected.into()), (RECEIVED_SEQ, sent.sequence.into())];
                Err(HttpError::from(failure).with_headers(headers))
            }
            (Reason::Fenced { current }, Some(_)) => {
                let epoch = current.map(|epoch| (PRODUCER_EPOCH, epoch.into()));
                Err(HttpError::from(failure).status(StatusCode::FORBIDDEN).with_headers(epoch))
            }
            (Reason::Closed, _) => Err(self.refused_as_closed(failure).await),
            (Reason::Duplicate { .. } | Reason::Gap { .. } | Reason::Fenced { .. }, None)
            | (Reason::StoredBatch | Reason::TableFull | Reason::KeysFull | Reason::Other, _) => {
                Err(not_stored(WriteError { failure, reason, transaction }))
            }
        }
    }

    async fn refused_as_closed(&self, failure: Failure) -> HttpError {
        let next = self.existing().await.map(|info| (NEXT_OFFSET, self.end_of(&info).header()));
        HttpError::from(failure).with_headers([(CLOSED, HeaderValue::from_static("true"))]).with_headers(next.ok())
    }
}

fn closed() -> Failure {
    Failure::refused(ErrorCode::Closed, "the stream is closed, and takes no more records")
}

/// Looks up a stream. Fails if the stream does not exist or was dropped.
pub(crate) async fn existing(by: &Admitted, name: &str) -> Result<StreamInfo, HttpError> {
    let info = by.stream(name).await?.ok_or_else(|| missing(name))?;
    if info.is_dropped {
        let message = format!("the stream {name:?} was dropped; only its forks remain");
        return Err(HttpError::from(Failure::refused(ErrorCode::NotFound, message)).status(StatusCode::GONE));
    }
    Ok(info)
}

fn missing(name: &str) -> Failure {
    Failure::refused(ErrorCode::NotFound, format!("there is no stream {name:?}"))
}

pub(crate) fn describe(node: &NodeHandle, info: &StreamInfo, headers: &mut HeaderMap) {
    let StreamAttributes { content_type, ttl_seconds, expires_ms } = &info.attributes;
    let content_type = if content_type.is_empty() { DEFAULT_TYPE } else { content_type };
    headers.extend(HeaderValue::try_from(content_type).ok().map(|content_type| (CONTENT_TYPE, content_type)));
    headers.insert(NEXT_OFFSET, Position::new(node, info.id, info.next_offset).header());
    headers.extend(ttl_seconds.map(|ttl| (TTL, HeaderValue::from(ttl))));
    let expires = expires_ms.map(|ms| UnixTime(i64::try_from(ms / 1000).unwrap_or(i64::MAX)).to_string());
    headers.extend(expires.and_then(|at| Some((EXPIRES_AT, HeaderValue::try_from(at).ok()?))));
    if info.is_closed {
        headers.insert(CLOSED, HeaderValue::from_static("true"));
    }
}

/// Whether two media types are equal. All parameters except `charset` are ignored.
fn is_same_type(one: &str, other: &str) -> bool {
    let is_same_charset = charset(one) == charset(other) || is_utf8(one) && is_utf8(other);
    essence(one).eq_ignore_ascii_case(essence(other)) && is_same_charset
}

/// A media type without its parameters.
pub(crate) fn essence(content_type: &str) -> &str {
    without_parameters(if content_type.is_empty() { DEFAULT_TYPE } else { content_type })
}

/// Parses a header's number as the Durable Streams protocol requires: digits only, without leading
/// zeros.
fn number(text: &str) -> Option<u64> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    text.parse().ok().filter(|_| is_plain)
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn changed(answer: &NodeResponse) -> Result<(), HttpError> {
    if matches!(answer, NodeResponse::StreamChanged) { Ok(()) } else { Err(Failure::unexpected(answer).into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_other_notations_are_refused() {
        assert_eq!((number("0"), number("17")), (Some(0), Some(17)));
        assert!(["", "+1", "-1", "01", "1.0", "1e3", " 1"].into_iter().all(|text| number(text).is_none()));
    }
}
