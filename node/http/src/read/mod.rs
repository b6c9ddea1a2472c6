//! `GET /v1/log`: reads records as lines of JSON, or follows them as server-sent events.
//!
//! Reads are linearizable: each begins with a read index.

pub(crate) mod positions;
pub(crate) mod replay;
pub(crate) mod source;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_frame::Frame;
use graven_net::client::Records;
use graven_net::server::{ErrorCode, Failure, Feed, FeedItem, Opened, Start, SubscribeRequest};
use graven_net::wall_clock::now_ms;
use graven_node::handle::{Admitted, ClientFeed, Counted, OwnFeed, ReadPosition, StreamFeed};
use graven_node::render::range::{From, Until, parse_from, parse_until};
use graven_node::render::sets::{Place, Selection};
use graven_node::render::{Preview, RecordId};
use graven_protocol::positions::ReadSource;
use graven_protocol::streams::StreamStart;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde_json::json;

use self::positions::Position;
use self::replay::{Removed, Replay, Streams};
use self::source::{ResolvedSource, Source, check_offsets, source_id};
use super::HttpPort;
use super::body::{Body, BodyError, ChunkSource, LINES, empty, full, typed};
use super::errors::HttpError;
use super::events::{self, BEGIN, COMMENT, EVENTS, KEEP_ALIVE, LiveEvents};
use super::topics::{partition_warning, with_warning};
use super::work::flag;
use crate::request::query::Query;

pub(crate) const READ_BYTES: usize = 64 << 10;
/// How long a live read of the log passes over a gap without telling its position.
const GAP_SILENCE_MAX: Duration = Duration::from_secs(1);

/// The query parameters of `GET /v1/log`.
struct Range {
    from: From,
    /// Records with earlier timestamps are left out. This matters if `from` is in the future.
    since_ms: u64,
    /// Whether the read began at the start, even if it has resumed since.
    is_from_start: bool,
    /// Whether `until` is a time that had passed when the request arrived.
    is_until_past: bool,
    /// The id of the record before `from`. The read fails if that offset now holds a different
    /// record.
    after: Option<RecordId>,
    until: Option<Until>,
    count: Option<u64>,
    preview: Preview,
    is_live: bool,
    /// Whether to refuse a resumed read if compaction has removed a tombstone that the reader has
    /// not seen.
    is_strict: bool,
    /// Whether a read whose start was trimmed reports the lost records and continues, instead of
    /// failing.
    skips_trimmed: bool,
    /// The position that a reconnecting client has sent. If it is set, `from` is derived from it.
    resumed: Option<Position>,
    source: Source,
}

impl Range {
    fn of(parts: &Parts) -> Result<Range, HttpError> {
        let mut query = Query::of(parts)?;
        let start = query.parsed("from", |text| Ok((parse_from(text)?, text.starts_with("@-"))))?;
        let from = start.map(|(from, _)| from);
        // A time ago is later at each reconnection, and would hide records that the reader lacks.
        let since_ms = start.map_or(0, |(from, is_ago)| match from {
            From::Time(ms) if !is_ago => ms,
            _ => 0,
        });

        let after = query.parsed("after", RecordId::parse)?;
        if from.is_some() && after.is_some() {
            return Err(HttpError::usage("the parameters from and after exclude each other"));
        }
        let mut from = after.map(|id| From::Offset(id.offset.saturating_add(1))).or(from).unwrap_or(From::Start);

        let until = query.parsed("until", parse_until)?;
        let count = query.number("count")?;
        let is_live = query.parsed("live", |text| match text {
            "sse" => Ok(true),
            _ => Err(format!("{text:?} is not sse")),
        })?;
        let source = Source::of(&mut query)?;
        let preview = query.preview()?;
        let is_live = is_live.unwrap_or(false);
        let is_strict = query.parsed("strict", flag)?.unwrap_or(false);
        let skips_trimmed = query.parsed("skip_trimmed", flag)?.unwrap_or(false);
        let last = if is_live { events::last_id(parts, &mut query) } else { None };
        query.finish()?;

        let is_from_start = from == From::Start;
        let mut resumed = None;
        if let Some(last) = last {
            let position = Position::after_event(&last).filter(|position| position.stream == 0 || source.is_stream());
            let position = position.ok_or_else(|| HttpError::usage("Last-Event-ID is not an offset"))?;
            from = From::Offset(position.next);
            resumed = Some(position);
        }

        Ok(Range {
            from,
            since_ms,
            is_from_start,
            is_until_past: matches!(until, Some(Until::Time(ms)) if ms <= now_ms()),
            after: after.filter(|_| resumed.is_none()),
            until,
            count,
            preview,
            is_live,
            is_strict,
            skips_trimmed,
            resumed,
            source,
        })
    }

    /// The limits of this read, in a log or stream that currently ends at `next`.
    fn limits(&self, next: u64) -> ReadBounds {
        let until = match self.until {
            Some(Until::Offset(until)) => Some(if self.is_live { until } else { until.min(next) }),
            Some(Until::End) => Some(next),
            Some(Until::Time(_)) | None => (!self.is_live || self.is_until_past).then_some(next),
        };
        let until_ms = if let Some(Until::Time(ms)) = self.until { Some(ms) } else { None };
        let left = self.count.unwrap_or(u64::MAX);
        let reports_gaps = self.source != Source::Log && !self.is_from_start;
        ReadBounds { since_ms: self.since_ms, until, until_ms, is_at_end: false, left, reports_gaps }
    }

    /// The number of records, if this read asks for the last ones and no later ones.
    fn tail(&self) -> Option<u64> {
        let ends_at_present = self.until.map_or(!self.is_live, |until| until == Until::End);
        match self.from {
            From::Last(count) if ends_at_present => Some(count),
            _ => None,
        }
    }

    /// Whether the read asks for no record, and so misses none.
    fn is_empty(&self) -> bool {
        self.count == Some(0)
            || matches!((self.from, self.until), (From::Offset(from), Some(Until::Offset(until))) if until <= from)
    }

    /// Opens the read of `source`, which ends at `next`.
    async fn open(
        &self,
        by: &Admitted,
        source: &ReadSource,
        next: u64,
    ) -> Result<(Opened<ClientFeed>, ReadBounds), HttpError> {
        let mut limits = self.limits(next);
        // A resumed read reports trimmed records in an event instead of failing, because a
        // reconnecting browser gives up after an error.
        let mut resume = self.resumed.is_some();
        // Streams may have been trimmed beyond the start that the node finds for a time or a count.
        resume |= self.skips_trimmed && self.source.selection().is_set() && self.from != From::Start;
        let skip_trimmed = self.skips_trimmed || self.is_empty();
        let mut request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed, resume };

        // A live read is complete only at an answer without events, so it needs its end in advance.
        if let Some(ms) = limits.until_ms.filter(|_| self.is_live && self.is_until_past) {
            let end = by.read(source, ReadPosition::At(StreamStart::Time(ms)), &request).await?.from;
            limits.until = Some(end.min(next));
        }

        request.until = limits.until.filter(|_| self.tail().is_none());
        let opened = by.read(source, self.position(next), &request).await?;
        if let Some(count) = self.tail() {
            // The feed has counted back from its own end, which may be beyond `next`.
            limits.until = Some(self.source.find(by).await?.next);
            limits.left = limits.left.min(count);
        }
        Ok((opened, limits))
    }

    /// The value of the header `Graven-Warning`. A strict read fails instead of missing a deletion.
    async fn warning(&self, by: &Admitted) -> Result<Option<String>, Failure> {
        match &self.source {
            Source::Stream(name) => Ok(partition_warning(by, name).await),
            Source::Topic(name, offsets) if self.from == From::Start && !offsets.is_empty() => {
                match check_offsets(by, name, offsets).await? {
                    Some(missed) if self.is_strict => Err(missed),
                    missed => Ok(missed.map(|missed| missed.message)),
                }
            }
            _ => Ok(None),
        }
    }

    /// Where the read begins. `next` is the end of the source.
    fn position(&self, next: u64) -> ReadPosition {
        if let Some(id) = self.after {
            return ReadPosition::After(id);
        }

        // The leader has already confirmed that the log ends at `next`, so starting at that offset
        // saves a second round trip.
        ReadPosition::At(match (&self.source, self.from) {
            (Source::Log, From::End) => StreamStart::Offset(next),
            (_, from) => from.in_stream(),
        })
    }
}

pub(crate) async fn answer(port: &HttpPort, by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let node = &by.node;
    let range = Range::of(parts)?;
    let ResolvedSource { stream, set, next } = range.source.find(by).await?;
    if let Some(position) = range.resumed {
        if let Some(stream) = &stream {
            position.check(by, stream).await?;
        }
        check_not_beyond(position.next, next)?;
    }

    let source_id = set.as_ref().and_then(|set| source_id(by, set));
    let streams = stream.clone().map(|stream| Streams::One(Box::new(stream))).or(set.map(Streams::Set));
    let source = streams.as_ref().map_or(ReadSource::Log, Streams::source);

    if let Some(streams) = &streams {
        match range.from {
            From::Start => by.wait_for_compacted_files(streams.question(), 0).await?,
            From::Offset(offset) => by.wait_for_compacted_files(streams.question(), offset).await?,
            From::End | From::Last(_) | From::Time(_) => {}
        }
    }

    let (Opened { from, mut feed }, mut limits) = range.open(by, &source, next).await?;
    if range.skips_trimmed
        && let OwnFeed::Set(feed) = feed.own()
    {
        // Clients expect the earlier trims before the first position, however slow the search.
        feed.first_loss().await?;
    }

    let has_ended = stream.as_ref().is_some_and(|stream| stream.is_closed && from >= next);
    let is_done = limits.left == 0 || limits.until.is_some_and(|until| from >= until) || has_ended;
    if range.is_live && is_done {
        // Answer 204 to stop the browser's `EventSource`, which reconnects after a 200 but not
        // after a 204.
        return Ok(empty(StatusCode::NO_CONTENT));
    }

    let is_plain_stream = feed.stream().map(StreamFeed::may_have_gaps) == Some(false);
    let removed = match &streams {
        Some(streams) if !is_plain_stream => Removed::find(by, streams, from).await?,
        _ => None,
    };
    if range.is_strict
        && range.from != From::Start
        && from > 0
        && !is_done
        && let Some(removed) = &removed
    {
        removed.check_resume()?;
    }

    let warning = range.warning(by).await?;
    let may_have_gaps = removed.is_some();
    // Without `until`, the read goes further if compaction has replaced records by newer ones
    // beyond its end (see `Replay`). Prepare for that even if the streams are not compacted,
    // because compaction may be turned on during the read.
    let has_open_end = range.until.is_none() && range.tail().is_none();
    let replay =
        streams.filter(|_| has_open_end).map(|streams| Replay { by: by.clone(), streams, end: next, moves: 0 });

    // Report compaction only in the response header: clients treat a `trimmed` line as data loss,
    // and stop.
    if may_have_gaps {
        limits.reports_gaps = false;
    }

    let (kind, body) = if is_done {
        (LINES, full(""))
    } else if !range.is_live {
        let lines = RangeBody { replay, ..RangeBody::new(by, feed, Position::bare(from), limits, &range) };
        (LINES, lines.into_body_after(None))
    } else {
        // A read that ends at a time notices its end at a heartbeat, so it keeps the short
        // interval.
        let wait = if limits.until_ms.is_some() { node.wait() } else { node.wait().with_heartbeat(KEEP_ALIVE) };
        let position = Position::new(node, stream.map_or(0, |stream| stream.id), from);
        let endless = limits.is_unbounded().then(|| (Arc::clone(&port.live), port.live.followers.enter()));
        let events = RangeBody { endless, ..RangeBody::new(by, feed.with_wait(wait), position, limits, &range) };
        (EVENTS, events.into_body_after(Some(Bytes::from_static(BEGIN))))
    };

    let mut response = typed(kind, body);
    if let Some(removed) = removed {
        removed.describe(response.headers_mut());
    }
    if let Some(id) = source_id {
        response.headers_mut().insert("graven-source", id);
    }
    Ok(with_warning(response, warning))
}

/// Fails if a read would start after `next`, the end of the log or stream.
fn check_not_beyond(offset: u64, next: u64) -> Result<(), Failure> {
    if offset <= next {
        return Ok(());
    }
    let message = format!("offset {offset} is beyond the end; the next record gets offset {next}");
    Err(Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next))
}

#[derive(Debug, Clone, Copy)]
struct ReadBounds {
    since_ms: u64,
    /// The offset before which the read ends.
    until: Option<u64>,
    /// The read ends before the first record with this timestamp or a later one.
    until_ms: Option<u64>,
    /// Whether the read has reached `until` or `until_ms`.
    is_at_end: bool,
    left: u64,
    /// Whether a gap is reported like a trim. That is the only way to tell the reader of a stream
    /// that compaction was turned on after the response began.
    reports_gaps: bool,
}

impl ReadBounds {
    fn is_unbounded(&self) -> bool {
        self.until.is_none() && self.until_ms.is_none() && self.left == u64::MAX
    }

    /// Returns whether a record is within the read's limits, and if so, counts the record against
    /// the limits. The first record beyond the limits ends the read.
    fn take(&mut self, offset: u64, timestamp_ms: u64) -> bool {
        self.is_at_end |=
            self.until.is_some_and(|until| offset >= until) || self.until_ms.is_some_and(|until| timestamp_ms >= until);
        let is_within = self.left > 0 && !self.is_at_end && timestamp_ms >= self.since_ms;
        self.left -= u64::from(is_within);
        is_within
    }
}

#[derive(Debug, Clone, Copy)]
enum Format {
    /// One line of JSON per record.
    Lines(Preview),
    /// One server-sent event per record.
    Events(Preview),
}

impl Format {
    fn preview(self) -> Preview {
        let (Format::Lines(preview) | Format::Events(preview)) = self;
        preview
    }

    fn write(self, record: &RecordRef<'_>, selection: &Selection, out: &mut Vec<u8>) {
        match self {
            Format::Lines(preview) => record.write(selection, preview, out),
            Format::Events(preview) => event_of(record, selection, preview, out),
        }
    }

    /// Encodes a marker for records that were trimmed before the reader received them.
    fn trimmed(self, report: String, to: u64) -> Vec<u8> {
        match self {
            Format::Lines(_) => (report + "\n").into_bytes(),
            Format::Events(_) => trimmed_event(&report, to),
        }
    }
}

/// A borrowed view of a record, with the fields that HTTP responses contain.
pub(crate) struct RecordRef<'a> {
    pub(crate) offset: u64,
    timestamp: u64,
    stream: Option<(&'a str, u64)>,
    meta: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl RecordRef<'_> {
    fn write(&self, selection: &Selection, preview: Preview, out: &mut Vec<u8>) {
        let place = Place { offset: self.offset, timestamp: self.timestamp, stream: self.stream };
        selection.json(out, place, (self.meta, self.payload), preview);
    }
}

/// Appends a record to `out` as a server-sent event. The offset is the event's id. The data is one
/// line of JSON, which escapes newlines, so a record cannot terminate the event.
fn event_of(record: &RecordRef<'_>, selection: &Selection, preview: Preview, out: &mut Vec<u8>) {
    out.extend_from_slice(b"id: ");
    out.extend_from_slice(record.offset.to_string().as_bytes());
    out.extend_from_slice(b"\ndata: ");
    record.write(selection, preview, out);
    out.push(b'\n');
}

/// Calls `write` for each record of the frames from offset `from` on. Returns the offset after the
/// last record.
pub(crate) fn each_record(
    frames: Vec<Frame>,
    mut from: u64,
    mut write: impl FnMut(&RecordRef<'_>),
) -> Result<u64, BodyError> {
    for frame in frames {
        let records = Records::of_frame(frame, from).map_err(|cause| BodyError(cause.to_string()))?;
        let Some(mut records) = records.as_ref().map(Records::iter) else { continue };
        while let Some(record) = records.next() {
            from = record.offset + 1;
            write(&RecordRef {
                offset: record.offset,
                timestamp: record.timestamp,
                stream: records.stream().zip(records.stream_offset()),
                meta: &record.meta,
                payload: &record.payload,
            });
        }
    }
    Ok(from)
}

/// An event that reports a trimmed range. Its id is the last trimmed offset, so a reader that
/// reconnects continues after the range.
fn trimmed_event(report: &str, to: u64) -> Vec<u8> {
    format!("id: {}\ndata: {report}\n\n", to.saturating_sub(1)).into_bytes()
}

fn trimmed(from: u64, to: u64) -> String {
    json!({"trimmed": {"from": from, "to": to}}).to_string()
}

/// A response body that reads its records lazily, while the response is being sent.
struct RangeBody {
    by: Admitted,
    source: Source,
    /// The offset at which the response began.
    from: u64,
    feed: ClientFeed,
    position: Position,
    limits: ReadBounds,
    format: Format,
    selection: Selection,
    /// Set for a live read without limits, whose client reconnects whenever the response ends.
    endless: Option<(Arc<LiveEvents>, Counted)>,
    /// Whether the reader has received an event id, from which it can resume.
    has_id: bool,
    replay: Option<Replay>,
}

impl RangeBody {
    fn new(by: &Admitted, feed: ClientFeed, position: Position, limits: ReadBounds, range: &Range) -> RangeBody {
        RangeBody {
            by: by.clone(),
            source: range.source.clone(),
            from: position.next,
            feed,
            position,
            limits,
            format: if range.is_live { Format::Events(range.preview) } else { Format::Lines(range.preview) },
            selection: range.source.selection(),
            endless: None,
            has_id: false,
            replay: None,
        }
    }

    /// Waits for the feed's next item. `None` tells the client of an endless read to reconnect,
    /// because this node stops or lags.
    async fn next_item(&mut self) -> Option<FeedItem> {
        let Some((live, _)) = &self.endless else { return Some(self.feed.next(READ_BYTES).await) };
        let item = tokio::select! {
            biased;
            () = live.stopped(), if self.has_id => return None,
            item = self.feed.next(READ_BYTES) => item,
        };
        Some(item).filter(|item| !matches!(item, FeedItem::End(failure) if failure.code == ErrorCode::Unavailable))
    }

    /// Encodes the records of `frames` that are within the limits, and moves the position.
    fn encode(&mut self, frames: Vec<Frame>) -> Result<Vec<u8>, BodyError> {
        let RangeBody { feed, position, limits, format, selection, .. } = self;
        let encode_all = |frames| {
            let mut events = Vec::new();
            each_record(frames, 0, |record| format.write(record, selection, &mut events)).ok().map(|_| events)
        };
        if self.endless.is_some()
            && frames.first().is_some_and(|first| first.header().timestamp_ms >= limits.since_ms)
            && format.preview() == Preview::WHOLE
            && let Some(events) = feed.shared_text(position.next, selection, &encode_all)
        {
            position.next = frames.last().map_or(position.next, Frame::next_offset);
            return Ok(events);
        }

        let mut out = Vec::new();
        each_record(frames, position.next, |record| {
            if limits.take(record.offset, record.timestamp) {
                format.write(record, selection, &mut out);
                position.next = record.offset + 1;
            } else if record.timestamp < limits.since_ms {
                position.next = record.offset + 1;
            }
        })?;
        Ok(out)
    }

    /// Whether the read is complete, given that the feed has no more records before `next`.
    async fn ends_at(&mut self, next: u64) -> bool {
        // No later record need ever come to end a live read whose time is up.
        if self.limits.until.is_none()
            && self.limits.until_ms.is_some_and(|until_ms| until_ms <= now_ms())
            && let Ok(found) = self.source.find(&self.by).await
        {
            self.limits.until = Some(found.next);
        }
        self.limits.until.is_some_and(|until| next >= until)
    }

    /// An event that moves the reader to the end, if a live read has ended without progress. The
    /// last offsets may belong to no record of the read, and the reader would reconnect for ever.
    /// Only the first call returns it.
    fn last_event(&mut self) -> Option<Bytes> {
        let has_advanced = self.has_id && self.position.next > self.from;
        let is_needed = matches!(self.format, Format::Events(_)) && !has_advanced;
        self.position.next = self.limits.until.take_if(|_| is_needed)?;
        self.has_id = true;
        Some(self.position.event().into())
    }
}

impl ChunkSource for RangeBody {
    async fn next_chunk(&mut self) -> Option<Result<Bytes, BodyError>> {
        let began = Instant::now();
        let mut out = Vec::new();
        while out.is_empty() {
            if self.limits.left == 0 {
                return None;
            }
            if self.limits.is_at_end {
                let Some(replay) = &mut self.replay else { return self.last_event().map(Ok) };
                self.position.next = replay.end;
                self.feed = match replay.extend().await {
                    Ok(feed) => feed?,
                    Err(failure) => return Some(Err(BodyError(failure.message))),
                };
                self.limits = ReadBounds { until: Some(replay.end), is_at_end: false, ..self.limits };
            }

            let item = self.next_item().await?;
            if let FeedItem::Progress { next_offset } | FeedItem::CaughtUp { next_offset } = item
                && self.selection.is_set()
                && next_offset > self.position.next
            {
                // The feed has skipped records of other streams. Send the new position in a
                // heartbeat, so that a reconnection need not search from the old one.
                self.position.next = next_offset;
                self.has_id &= matches!(item, FeedItem::CaughtUp { .. });
            }

            if let FeedItem::Progress { next_offset } | FeedItem::CaughtUp { next_offset } = item {
                self.limits.is_at_end |= self.ends_at(next_offset).await;
            }

            match item {
                FeedItem::Frames(frames) => {
                    out = match self.encode(frames) {
                        Ok(out) => out,
                        Err(cause) => return Some(Err(cause)),
                    };

                    // Records before a future start keep the feed from reporting progress.
                    if out.is_empty() && matches!(self.format, Format::Events(_)) && !self.limits.is_at_end {
                        return Some(Ok(self.position.event().into()));
                    }

                    // Yield to other tasks explicitly. Shortened previews of large records never
                    // fill the socket's buffer, so without a yield this read would starve other
                    // requests.
                    if self.format.preview() != Preview::WHOLE {
                        tokio::task::yield_now().await;
                    }
                }
                FeedItem::Trimmed { from, to } => match (self.feed.trimmed_stream(), self.format) {
                    (None, format) if self.limits.reports_gaps || !self.feed.is_gap(from) => {
                        out = format.trimmed(trimmed(from, to), to);
                        self.position.next = to;
                    }
                    (None, format) => {
                        self.position.next = to;
                        // A long gap in the log keeps the feed from sending heartbeats.
                        if self.source == Source::Log
                            && matches!(format, Format::Events(_))
                            && began.elapsed() >= GAP_SILENCE_MAX
                        {
                            return Some(Ok(self.position.event().into()));
                        }
                    }
                    (Some(name), Format::Lines(_)) => out = (self.selection.json_trimmed(name, to) + "\n").into(),
                    (Some(name), Format::Events(_)) => {
                        let id = i128::from(self.position.next) - 1;
                        let data = self.selection.json_trimmed(name, to);
                        return Some(Ok(format!("id: {id}\ndata: {data}\n\n").into()));
                    }
                },
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. }
                    if matches!(self.format, Format::Events(_)) && !self.has_id =>
                {
                    self.has_id = true;
                    return Some(Ok(self.position.event().into()));
                }
                FeedItem::Progress { .. } if matches!(self.format, Format::Events(_)) => {
                    return Some(Ok(Bytes::from_static(COMMENT)));
                }
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
                FeedItem::Done => self.limits.is_at_end = true,
                FeedItem::End(failure) if failure.code == ErrorCode::Closed => return None,
                // Abort the response body with an error, so that the client does not mistake it for
                // a complete response.
                FeedItem::End(failure) => return Some(Err(BodyError(failure.message))),
            }
        }

        // Send an empty event with the id `OFFSET@STREAM`, so that a client that reconnects also
        // tells which stream it was reading. The id of a record's event is only the offset.
        if self.position.stream != 0 {
            out.extend_from_slice(self.position.event().as_bytes());
        }
        self.has_id = true;
        Some(Ok(out.into()))
    }
}
