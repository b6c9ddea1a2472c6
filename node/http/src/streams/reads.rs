//! `GET` and `HEAD /v1/stream/NAME`: reads of a stream.
//!
//! `?offset=` gives the start of the read: -1 stands for the first message that is not trimmed,
//! `now` for the end. `?live=long-poll` waits for new messages, `?live=sse` follows them:
//! [`super::events`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use graven_frame::Frame;
use graven_net::server::{ErrorCode, Failure, FeedItem, Start, SubscribeRequest};
use graven_net::wall_clock::since_epoch;
use graven_node::handle::{Admitted, ClientFeed, OwnFeed, ReadPosition, StreamFeed, json_element};
use graven_protocol::positions::ReadSource;
use graven_protocol::streams::{StreamInfo, StreamStart};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, IF_NONE_MATCH};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::time::{Instant, timeout_at};

use super::events::{Encoding, Events, REST_WAIT, WAITING_BYTES_MAX, is_split};
use super::{CLOSED, NEXT_OFFSET, describe, essence, existing};
use crate::HttpPort;
use crate::body::{Body, BodyError, ChunkSource, empty, full};
use crate::errors::HttpError;
use crate::events::LiveEvents;
use crate::events::{self, EVENTS};
use crate::read::each_record;
use crate::read::positions::Position;
use crate::request::query::Query;
use crate::topics::{Naming, check_not_grown, check_not_topic};

const UP_TO_DATE: HeaderName = HeaderName::from_static("stream-up-to-date");
const CURSOR: HeaderName = HeaderName::from_static("stream-cursor");
const ENCODING: HeaderName = HeaderName::from_static("stream-sse-data-encoding");

/// A response header that indicates that the offsets in the response may have gaps, because the
/// stream is compacted.
pub(crate) const COMPACTED: HeaderName = HeaderName::from_static("graven-compacted");

/// How long a long poll waits for new messages.
const LONG_POLL_MAX: Duration = Duration::from_secs(20);

/// How a stream's messages are encoded in responses; derived from the stream's `Content-Type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Json,
    Text,
    Bytes,
}

impl Kind {
    fn of(info: &StreamInfo) -> Kind {
        let media_type = essence(&info.attributes.content_type).to_ascii_lowercase();
        match media_type.as_str() {
            "application/json" => Kind::Json,
            _ if media_type.starts_with("text/") => Kind::Text,
            _ => Kind::Bytes,
        }
    }
}

/// A stream's messages, joined into a response body: as an array for a JSON stream, otherwise
/// concatenated.
pub(crate) struct Messages {
    pub(crate) kind: Kind,
    /// Encoded messages that were not sent yet.
    pub(crate) bytes: Vec<u8>,
    is_begun: bool,
    /// The offset after the last message.
    pub(crate) next: u64,
}

impl Messages {
    pub(crate) fn new(kind: Kind, next: u64) -> Messages {
        Messages { kind, bytes: Vec::new(), is_begun: false, next }
    }

    pub(crate) fn add(&mut self, frames: Vec<Frame>) -> Result<(), BodyError> {
        let Messages { kind, bytes, is_begun, next } = self;
        *next = each_record(frames, *next, |record| {
            if *kind == Kind::Json {
                bytes.push(if *is_begun { b',' } else { b'[' });
            }
            *is_begun = true;
            match kind {
                Kind::Json => bytes.extend_from_slice(&json_element(record.payload)),
                _ => bytes.extend_from_slice(record.payload),
            }
        })?;
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        match self.kind {
            Kind::Json if !self.is_begun => b"[]".to_vec(),
            Kind::Json => {
                self.bytes.push(b']');
                self.bytes
            }
            _ => self.bytes,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Live {
    No,
    LongPoll,
    Events,
}

/// The query parameters of `GET /v1/stream/NAME`.
struct ReadParameters {
    start: StreamStart,
    /// The client's offset parameter in full: `start` has only the offset, while this also
    /// identifies the stream. `None` if the client asked for the stream's beginning or end.
    position: Option<Position>,
    live: Live,
    /// Whether `start` comes from a `Last-Event-ID`.
    resumes: bool,
    /// The value of the `Stream-Cursor` header in the previous response to this client.
    cursor: Option<u64>,
}

impl ReadParameters {
    fn of(parts: &Parts) -> Result<ReadParameters, HttpError> {
        let mut query = Query::of(parts)?;
        let offset = query.take("offset");
        if query.take("offset").is_some() {
            return Err(HttpError::usage("the parameter offset occurs twice"));
        }
        let live = match query.take("live").as_deref() {
            None => Live::No,
            Some("long-poll") => Live::LongPoll,
            Some("sse") => Live::Events,
            Some(other) => return Err(HttpError::usage(format!("live={other:?} is neither long-poll nor sse"))),
        };

        let at = |text: &str| match Position::parse_offset(text) {
            Some(position) => Ok((StreamStart::Offset(position.next), Some(position))),
            None => Err(HttpError::usage(format!("{text:?} is not an offset of a stream"))),
        };
        let last = if live == Live::Events { events::last_id(parts, &mut query) } else { None };
        if query.take(events::LAST_ID).is_some() {
            return Err(HttpError::usage("the parameter lastEventId needs live=sse, and may occur once"));
        }
        let (start, position) = match (offset.as_deref(), &last) {
            (None, _) if live != Live::No => {
                return Err(HttpError::usage("a live read needs an offset: -1, now, or one from an earlier response"));
            }
            (_, Some(last)) => at(last)?,
            (None | Some("-1"), None) => (StreamStart::Beginning, None),
            (Some("now"), None) => (StreamStart::End, None),
            (Some(text), None) => at(text)?,
        };

        // Unknown parameters and malformed cursors are ignored, because they only serve to make
        // URLs distinct for HTTP caches.
        let cursor = query.take("cursor").and_then(|cursor| cursor.parse().ok());
        Ok(ReadParameters { start, position, live, resumes: last.is_some(), cursor })
    }
}

pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    name: String,
    partition: Option<u32>,
) -> Result<Response<Body>, HttpError> {
    let info = existing(by, &name).await?;
    if parts.method == Method::HEAD {
        let mut response = Response::new(full(""));
        describe(&by.node, &info, response.headers_mut());
        return Ok(response);
    }

    let parameters = ReadParameters::of(parts)?;
    if partition.is_none() {
        let has_followed = parameters.live != Live::No && parameters.position.is_some();
        check_not_topic(by, &name, if has_followed { Naming::Followed } else { Naming::New }).await?;
    }
    if let Some(position) = parameters.position {
        position.check(by, &info).await?;
    }

    // A read without new messages opens no feed, but is a use of the stream too.
    let _in_use = by.node.use_stream(info.id);
    let reader = Reader {
        by: by.clone(),
        live: Arc::clone(&port.live),
        id: info.id,
        whole_name: partition.is_none().then_some(name),
        may_have_gaps: Arc::default(),
    };

    let mut attempts = BEGINNING_ATTEMPTS;
    loop {
        let from = match parameters.start {
            StreamStart::Beginning => reader.beginning(&info).await?,
            StreamStart::Offset(offset) => offset,
            _ => info.next_offset,
        };
        if from > info.next_offset {
            return Err(HttpError::usage(format!("offset {from} is beyond the end of the stream")));
        }

        let answered = match parameters.live {
            Live::No => reader.once(parts, &info, from, parameters.start != StreamStart::End).await,
            Live::LongPoll => reader.wait(&info, from, parameters.cursor).await,
            Live::Events if parameters.resumes && info.is_closed && from == info.next_offset => {
                // A 204 keeps an `EventSource` from reconnecting.
                Ok(empty(StatusCode::NO_CONTENT))
            }
            Live::Events => reader.clone().follow(&info, from, parameters.cursor).await,
        };

        attempts -= 1;
        match answered {
            // Retry, because the stream's first message was trimmed between the lookup of its
            // offset and the read.
            Err(error) if error.is_trimmed() && parameters.start == StreamStart::Beginning && attempts > 0 => {}
            Ok(mut response) if reader.may_have_gaps.load(Ordering::Relaxed) => {
                response.headers_mut().insert(COMPACTED, HeaderValue::from_static("true"));
                return Ok(response);
            }
            answered => return answered,
        }
    }
}

/// Maximum attempts to read a stream from its beginning. An attempt fails if a concurrent trim
/// removes the first message.
const BEGINNING_ATTEMPTS: u32 = 10;

/// Whether the request's `If-None-Match` names the entity tag `tag`.
fn is_cached(parts: &Parts, tag: &str) -> bool {
    parts.headers.get(IF_NONE_MATCH).and_then(|value| value.to_str().ok()).is_some_and(|known| {
        known.split(',').any(|one| one.trim().trim_start_matches("W/") == tag || one.trim() == "*")
    })
}

/// Adds the response headers that tell the client where to continue, whether it has reached the
/// stream's end, and whether the stream is closed.
fn add_position_headers(headers: &mut hyper::HeaderMap, next: Position, is_at_end: bool, is_closed: bool) {
    headers.insert(NEXT_OFFSET, next.header());
    if is_at_end {
        headers.insert(UP_TO_DATE, HeaderValue::from_static("true"));
    }
    if is_closed {
        headers.insert(CLOSED, HeaderValue::from_static("true"));
    }
}

#[derive(Clone)]
pub(crate) struct Reader {
    pub(crate) by: Admitted,
    live: Arc<LiveEvents>,
    id: u64,
    /// The stream's name, unless the request has asked for a partition.
    whole_name: Option<String>,
    /// This flag is set when the reader opens a compacted stream, whose offsets may have gaps.
    may_have_gaps: Arc<AtomicBool>,
}

impl Reader {
    pub(crate) fn position(&self, next: u64) -> Position {
        Position::new(&self.by.node, self.id, next)
    }

    /// Fails if the followed stream has become a part of a topic.
    pub(crate) fn check_whole(&self, feed: &ClientFeed) -> Result<(), Failure> {
        self.whole_name.as_ref().map_or(Ok(()), |name| check_not_grown(name, feed))
    }

    async fn open(&self, from: u64, until: Option<u64>) -> Result<ClientFeed, Failure> {
        let request = SubscribeRequest { start: Start::Offset(from), until, skip_trimmed: false, resume: false };
        let start = ReadPosition::At(StreamStart::Offset(from));
        let mut feed = self.by.read(&ReadSource::Stream(self.id), start, &request).await?.feed;
        if let OwnFeed::Stream(feed) = feed.own()
            && feed.may_have_gaps()
        {
            self.may_have_gaps.store(true, Ordering::Relaxed);
            feed.skip_gaps();
        }
        Ok(if until.is_none() { feed.with_wait(self.by.node.wait()) } else { feed })
    }

    /// The offset of the first message that is not trimmed.
    async fn beginning(&self, info: &StreamInfo) -> Result<u64, Failure> {
        if info.next_offset == 0 {
            return Ok(0);
        }
        let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: false, resume: false };
        Ok(self.by.read(&ReadSource::Stream(self.id), ReadPosition::At(StreamStart::Beginning), &request).await?.from)
    }

    /// Answers a non-live read with the messages from `from` to the stream's current end. If
    /// `is_cacheable`, the response gets an `ETag`.
    async fn once(
        &self,
        parts: &Parts,
        info: &StreamInfo,
        from: u64,
        is_cacheable: bool,
    ) -> Result<Response<Body>, HttpError> {
        let closed = if info.is_closed { "-closed" } else { "" };
        let history = match self.by.node.history() {
            0 => String::new(),
            history => format!("-{history}"),
        };
        let tag = format!("\"{}-{from}-{}{history}{closed}\"", info.id, info.next_offset);
        let is_cached = is_cacheable && is_cached(parts, &tag);

        let body = if is_cached {
            full("")
        } else if from == info.next_offset {
            full(Messages::new(Kind::of(info), from).finish())
        } else {
            self.read(info, from).await?
        };
        let mut response = Response::new(body);
        if is_cached {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        }

        let headers = response.headers_mut();
        describe(&self.by.node, info, headers);
        add_position_headers(headers, self.position(info.next_offset), true, info.is_closed);
        if is_cacheable {
            headers.extend(HeaderValue::try_from(tag).ok().map(|tag| (ETAG, tag)));
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
        }
        Ok(response)
    }

    /// Follows the stream from `from` on, as server-sent events.
    async fn follow(self, info: &StreamInfo, from: u64, cursor: Option<u64>) -> Result<Response<Body>, HttpError> {
        let feed = self.open(from, None).await?;
        let live = Arc::clone(&self.live);
        let events = Events::new(self, &live, Kind::of(info), feed, from, cursor).await?;
        let is_base64 = events.encoding() == Encoding::Base64;

        let mut response = Response::new(events.into_body());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENTS));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        if is_base64 {
            headers.insert(ENCODING, HeaderValue::from_static("base64"));
        }
        Ok(response)
    }

    /// Reads from `from` to the stream's end without a size limit, because clients that read a
    /// stream once expect all of it in the first response.
    async fn read(&self, info: &StreamInfo, from: u64) -> Result<Body, HttpError> {
        let feed = self.open(from, Some(info.next_offset)).await?;
        let mut rest = Rest { feed, messages: Messages::new(Kind::of(info), from), until: info.next_offset };

        // Reads the first chunk of messages before the response begins, so that a failure can still
        // become an HTTP error status.
        let first = rest.next().await?;
        if rest.is_read() {
            return Ok(full(first));
        }
        Ok(rest.into_body_after(Some(first)))
    }

    /// Answers a long poll. If the text read so far ends in the middle of a UTF-8 character, waits
    /// briefly for the remaining bytes. A large append takes several polls.
    async fn wait(&self, info: &StreamInfo, from: u64, cursor: Option<u64>) -> Result<Response<Body>, HttpError> {
        let mut feed = self.open(from, None).await?;
        let mut until = Instant::now() + LONG_POLL_MAX;
        let mut messages = Messages::new(Kind::of(info), from);
        let mut has_closed = false;
        let live = Arc::clone(&self.live);
        let is_incomplete = |messages: &Messages, feed: &ClientFeed| {
            let has_rest = feed.has_pieces() || (messages.kind == Kind::Text && is_split(&messages.bytes));
            messages.next == from || (has_rest && messages.bytes.len() < WAITING_BYTES_MAX)
        };

        while !has_closed && is_incomplete(&messages, &feed) {
            let item = tokio::select! {
                item = timeout_at(until, feed.next_piece(messages.next)) => item,
                // The node is stopping. The caller polls again, here or at another node.
                () = live.stopped() => break,
            };
            self.check_whole(&feed)?;
            match item {
                Ok(FeedItem::Frames(frames)) => {
                    if messages.next == from {
                        until = until.min(Instant::now() + REST_WAIT);
                    }
                    messages.add(frames).map_err(|cause| Failure::refused(ErrorCode::Damaged, cause.0))?;
                }
                Ok(FeedItem::End(failure)) if failure.code == ErrorCode::Closed => has_closed = true,
                // Return the messages read so far instead of the error. The client's next request
                // will get the error.
                Ok(FeedItem::Trimmed { .. } | FeedItem::End(_)) if messages.next > from => break,
                Ok(FeedItem::Trimmed { to, .. }) => return Err(trimmed(to).into()),
                Ok(FeedItem::End(failure)) => return Err(failure.into()),
                Ok(FeedItem::Progress { .. } | FeedItem::Done | FeedItem::CaughtUp { .. }) => {}
                Err(_) => break,
            }
        }

        let next = messages.next;
        let end = feed.stream().and_then(StreamFeed::end);
        let (end, is_closed) = end.map_or((next, has_closed), |(end, is_closed)| (end.0, is_closed));
        let mut response = if next == from {
            empty(StatusCode::NO_CONTENT)
        } else {
            let mut response = Response::new(full(messages.finish()));
            describe(&self.by.node, info, response.headers_mut());
            response.headers_mut().remove(CLOSED);
            response
        };

        let headers = response.headers_mut();
        add_position_headers(headers, self.position(next), next >= end, is_closed && next >= end);
        headers.insert(CURSOR, next_cursor(cursor).into());
        Ok(response)
    }
}

/// Reads the remaining messages of a response piece by piece, up to offset `until`.
struct Rest {
    feed: ClientFeed,
    messages: Messages,
    until: u64,
}

impl ChunkSource for Rest {
    async fn next_chunk(&mut self) -> Option<Result<Bytes, BodyError>> {
        if self.is_read() {
            return None;
        }
        Some(self.next().await.map_err(|failure| BodyError(failure.message)))
    }
}

impl Rest {
    fn is_read(&self) -> bool {
        self.messages.next >= self.until
    }

    async fn next(&mut self) -> Result<Bytes, Failure> {
        while self.messages.bytes.is_empty() && !self.is_read() {
            match self.feed.next_piece(self.messages.next).await {
                FeedItem::Frames(mut frames) => {
                    // Drop the frames at or after `until`. The response's headers already name
                    // `until` as the next offset, so the client will ask for those messages in its
                    // next request.
                    frames.retain(|frame| frame.header().base_offset < self.until);
                    let damaged = |cause: BodyError| Failure::refused(ErrorCode::Damaged, cause.0);
                    self.messages.add(frames).map_err(damaged)?;
                }
                FeedItem::Trimmed { to, .. } => return Err(trimmed(to)),
                FeedItem::End(failure) => return Err(failure),
                // Compaction has removed the last messages during the read.
                FeedItem::Done if self.feed.stream().is_some_and(StreamFeed::may_have_gaps) => {
                    self.messages.next = self.until
                }
                FeedItem::Done => {
                    return Err(Failure::refused(ErrorCode::Unavailable, "the read of the stream ended early"));
                }
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
            }
        }

        let piece = Messages { bytes: std::mem::take(&mut self.messages.bytes), ..self.messages };
        Ok(if self.is_read() { piece.finish() } else { piece.bytes }.into())
    }
}

pub(crate) fn trimmed(to: u64) -> Failure {
    Failure::refused(ErrorCode::Trimmed, format!("these messages were trimmed; the first remaining one is at {to}"))
        .with("first_offset", to)
}

/// The value of the `Stream-Cursor` header, which clients put into their next poll's URL so that
/// HTTP caches do not repeat a response. The value is the number of the current 20-second interval,
/// raised if necessary to be greater than the client's previous cursor `known`.
pub(crate) fn next_cursor(known: Option<u64>) -> u64 {
    let now = since_epoch();
    let interval = now.as_secs().saturating_sub(CURSOR_EPOCH) / 20;
    match known {
        Some(known) if known >= interval => known.saturating_add(1 + u64::from(now.subsec_nanos()) % 180),
        _ => interval,
    }
}

/// The time from which `Stream-Cursor` values count, in seconds since 1970: 2024-10-09.
const CURSOR_EPOCH: u64 = 1_728_432_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_cursor_is_followed_by_a_later_one() {
        let now = next_cursor(None);
        assert_eq!(next_cursor(Some(7)).max(now), next_cursor(Some(7)));
        assert!((now + 2..=now + 182).contains(&next_cursor(Some(now + 1))));
    }
}
