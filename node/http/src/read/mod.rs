//! `GET /v1/log`: reads records as lines of JSON, or follows them as server-sent events.
//!
//! Reads are linearizable: each begins with a read index. A read that misses records or deletions
//! fails, unless it has `skip_trimmed`.

mod body;
mod event_ids;
pub(crate) mod positions;
pub(crate) mod replay;
pub(crate) mod source;
mod trims;

use std::sync::Arc;

use bytes::Bytes;
use graven_net::server::{ErrorCode, Failure, Opened, Start, SubscribeRequest};
use graven_net::wall_clock::now_ms;
use graven_node::handle::{Admitted, ClientFeed, OwnFeed, ReadPosition, StreamFeed};
use graven_node::render::range::{From, Until, parse_from, parse_until};
use graven_node::render::{Preview, RecordId};
use graven_protocol::positions::ReadSource;
use graven_protocol::streams::{StreamInfo, StreamStart};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

pub(crate) use self::body::each_record;
use self::body::{RangeBody, ReadBounds};
use self::event_ids::{Baseline, EventId};
use self::positions::{Position, lost_by_restore};
use self::replay::{Removed, Replay, Streams};
use self::source::{ResolvedSource, Source, check_offsets, source_id};
use self::trims::{EarlierTrims, Missed};
use super::HttpPort;
use super::body::{Body, ChunkSource as _, LINES, empty, full, typed};
use super::errors::HttpError;
use super::events::{self, BEGIN, EVENTS, KEEP_ALIVE};
use super::topics::{Naming, check_not_topic, with_warning};
use super::work::flag;
use crate::request::query::Query;

/// The query parameters of `GET /v1/log`.
struct Range {
    from: From,
    /// Records with earlier timestamps are left out. This matters if `from` is in the future.
    since_ms: u64,
    /// Where the read began, even if it has reconnected since.
    origin: From,
    /// Whether `until` is a time that had passed when the request arrived.
    is_until_past: bool,
    /// The id of the record before `from`. The read fails if that offset now holds a different
    /// record.
    after: Option<RecordId>,
    until: Option<Until>,
    count: Option<u64>,
    preview: Preview,
    is_live: bool,
    /// Overrides whether the read fails if compaction has removed a tombstone after its start.
    strict: Option<bool>,
    /// Whether the read reports trimmed records and removed tombstones, instead of failing.
    skips_trimmed: bool,
    /// The id that a reconnecting client has sent. If it is set, `from` is derived from it.
    resumed: Option<EventId>,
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
        let origin = after.map(|id| From::Offset(id.offset.saturating_add(1))).or(from).unwrap_or(From::Start);

        let until = query.parsed("until", parse_until)?;
        let count = query.number("count")?;
        let is_live = query.parsed("live", |text| match text {
            "sse" => Ok(true),
            _ => Err(format!("{text:?} is not sse")),
        })?;
        let source = Source::of(&mut query)?;
        let preview = query.preview()?;
        let is_live = is_live.unwrap_or(false);
        let strict = query.parsed("strict", flag)?;
        let skips_trimmed = query.parsed("skip_trimmed", flag)?.unwrap_or(false);
        let last = if is_live { events::last_id(parts, &mut query) } else { None };
        query.finish()?;

        let has_id = source.is_stream() || matches!(source, Source::Topic(..));
        let suits = |id: &EventId| has_id || !matches!(id, EventId::Full(Position { stream: 1.., .. }, _));
        let wrong = || HttpError::usage("Last-Event-ID is not an offset");
        let resumed = last.map(|last| EventId::parse(&last).filter(suits).ok_or_else(wrong)).transpose()?;

        Ok(Range {
            from: resumed.map_or(origin, |id| From::Offset(id.next())),
            since_ms,
            origin,
            is_until_past: matches!(until, Some(Until::Time(ms)) if ms <= now_ms()),
            after: after.filter(|_| resumed.is_none()),
            until,
            count,
            preview,
            is_live,
            strict,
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
        ReadBounds { since_ms: self.since_ms, until, until_ms, is_at_end: false, left }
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

    /// Whether the read fails if it misses a tombstone.
    fn is_strict(&self) -> bool {
        self.strict.unwrap_or(!self.skips_trimmed)
    }

    /// The version up to which removed tombstones do not concern the reader. `None` if no removal
    /// does.
    fn tombstones_baseline(&self) -> Option<u64> {
        if !self.is_strict() || matches!(self.from, From::Start | From::Offset(0)) {
            return None;
        }

        // A start at `offsets` is checked for each partition.
        let is_checked_apart = self.source.has_offsets() && self.after.is_none() && self.strict.is_none();
        match (self.resumed, self.origin) {
            (Some(EventId::Full(_, baseline)), _) => Some(baseline.tombstones_version),
            // This id does not say when the read began, so any removal may have come later.
            (Some(EventId::Bare(_)), _) => Some(0),
            _ if is_checked_apart => None,
            (_, From::Start | From::Offset(0)) => None,
            (_, From::Offset(_) | From::End) => Some(0),
            (_, From::Last(_) | From::Time(_)) => self.strict.map(|_| 0),
        }
    }

    /// Fails if a reconnecting reader's position is not valid in `source`, which ends at `next`.
    async fn check_resumed(
        &self,
        by: &Admitted,
        source: &ReadSource,
        stream: Option<&StreamInfo>,
        next: u64,
    ) -> Result<(), HttpError> {
        match (self.resumed, stream) {
            (None, _) => return Ok(()),
            (Some(EventId::Full(position, _)), Some(stream)) => position.check(by, stream).await?,
            (Some(EventId::Full(position, _)), None) => position.check_in_log(by, source).await?,
            (Some(EventId::Bare(_)), _) => {}
        }

        let offset = self.resumed.map_or(0, EventId::next);
        if offset <= next {
            return Ok(());
        }
        if by.node.history() != 0 {
            return Err(lost_by_restore().into());
        }
        let message = format!("offset {offset} is beyond the end; the next record gets offset {next}");
        Err(Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next).into())
    }

    /// Opens the read of `source`, which ends at `next`.
    async fn open(&self, by: &Admitted, source: &ReadSource, next: u64) -> Result<OpenedRange, HttpError> {
        let mut limits = self.limits(next);
        let mut request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: true, resume: false };

        // A live read is complete only at an answer without events, so it needs its end in advance.
        if let Some(ms) = limits.until_ms.filter(|_| self.is_live && self.is_until_past) {
            let end = by.read(source, ReadPosition::At(StreamStart::Time(ms)), &request).await?.from;
            limits.until = Some(end.min(next));
        }
        request.until = limits.until.filter(|_| self.tail().is_none());
        request.skip_trimmed = self.is_empty();

        // Only the refusal of a start at a time tells that records were missed.
        let mut missed = None;
        if self.skips_trimmed && matches!(self.from, From::Time(_)) {
            let refusal = by.read(source, self.position(next), &request).await.err();
            missed = refusal.map(|failure| Missed::of(&failure).ok_or(failure)).transpose()?;
        }

        let is_set = self.source.selection().is_set();
        let mut earlier_trims = self.unchanged_trims(by, source, next).await?;
        request.skip_trimmed |= self.skips_trimmed || earlier_trims.is_some();
        // Streams may have been trimmed beyond the start that the node finds for a time or a count.
        request.resume = self.skips_trimmed && is_set && self.from != From::Start;
        let Opened { from, mut feed } = by.read(source, self.position(next), &request).await?;

        if self.skips_trimmed
            && let OwnFeed::Set(feed) = feed.own()
        {
            // Clients expect the earlier trims before the first position, however slow the search.
            feed.first_loss().await?;
        }
        let means_what_remains = matches!(self.from, From::Start | From::Last(_)) && !self.source.has_offsets();
        if self.is_live && is_set && means_what_remains && !self.skips_trimmed {
            earlier_trims = Some(EarlierTrims::find(by, source, from, next).await?);
        }

        if let Some(count) = self.tail() {
            // The feed has counted back from its own end, which may be beyond `next`.
            limits.until = Some(self.source.find(by).await?.next);
            limits.left = limits.left.min(count);
        }
        Ok(OpenedRange { from, feed, limits, missed, earlier_trims })
    }

    /// The trims from before a reconnecting reader began, if no stream has been trimmed since.
    async fn unchanged_trims(
        &self,
        by: &Admitted,
        source: &ReadSource,
        next: u64,
    ) -> Result<Option<EarlierTrims>, Failure> {
        let Some(EventId::Full(_, Baseline { trims: Some(known), .. })) = self.resumed else { return Ok(None) };
        if !self.source.selection().is_set() || known.from > next {
            return Ok(None);
        }

        let trims = EarlierTrims::find(by, source, known.from, next).await?;
        Ok((trims.digest == known).then_some(trims))
    }

    /// Checks a start at `offsets`. Returns the value of the header `Graven-Warning`, if the reader
    /// skips a removed tombstone.
    async fn check_offsets(&self, by: &Admitted) -> Result<Option<String>, Failure> {
        match &self.source {
            Source::Topic(name, offsets) if self.from == From::Start && !offsets.is_empty() => {
                match check_offsets(by, name, offsets).await? {
                    Some(missed) if self.is_strict() => Err(missed),
                    missed => Ok(missed.filter(|_| self.strict.is_none()).map(|missed| missed.message)),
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

/// A [`Range`] that is ready to be read.
struct OpenedRange {
    from: u64,
    feed: ClientFeed,
    limits: ReadBounds,
    /// The records that a start at a time has skipped.
    missed: Option<Missed>,
    earlier_trims: Option<EarlierTrims>,
}

pub(crate) async fn answer(port: &HttpPort, by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let node = &by.node;
    let range = Range::of(parts)?;
    let ResolvedSource { stream, set, next } = range.source.find(by).await?;
    if let Source::Stream(name) = &range.source {
        check_not_topic(by, name, if range.resumed.is_some() { Naming::Followed } else { Naming::New }).await?;
    }

    let source_id = set.as_ref().and_then(|set| source_id(by, set));
    let streams = stream.clone().map(|stream| Streams::One(Box::new(stream))).or(set.map(Streams::Set));
    let source = streams.as_ref().map_or(ReadSource::Log, Streams::source);
    range.check_resumed(by, &source, stream.as_ref(), next).await?;

    if let Some(streams) = &streams {
        match range.from {
            From::Start => by.wait_for_compacted_files(streams.question(), 0).await?,
            From::Offset(offset) => by.wait_for_compacted_files(streams.question(), offset).await?,
            From::End | From::Last(_) | From::Time(_) => {}
        }
    }

    let mut opened = range.open(by, &source, next).await?;
    let OpenedRange { from, limits, .. } = opened;
    let has_ended = stream.as_ref().is_some_and(|stream| stream.is_closed && from >= next);
    let is_done = limits.left == 0 || limits.until.is_some_and(|until| from >= until) || has_ended;
    let is_empty = is_done && opened.missed.is_none();
    if range.is_live && is_empty {
        // Answer 204 to stop the browser's `EventSource`, which reconnects after a 200 but not
        // after a 204.
        return Ok(empty(StatusCode::NO_CONTENT));
    }

    let is_plain_stream = opened.feed.stream().map(StreamFeed::may_have_gaps) == Some(false);
    let removed = match &streams {
        Some(streams) if !is_plain_stream => Removed::find(by, streams, from).await?,
        _ => None,
    };
    if let (Some(removed), Some(version)) = (&removed, range.tombstones_baseline())
        && from > 0
        && !is_done
    {
        removed.check_since(version)?;
    }
    let warning = range.check_offsets(by).await?;

    let id = if range.is_live { positions::id_in_positions(node, &source).await? } else { 0 };
    let position = Position::new(node, id, from);
    let (kind, body) = if is_empty {
        (LINES, full(""))
    } else if range.is_live {
        // A read that ends at a time notices its end at a heartbeat, so it keeps the short
        // interval.
        let wait = if limits.until_ms.is_some() { node.wait() } else { node.wait().with_heartbeat(KEEP_ALIVE) };
        opened.feed = opened.feed.with_wait(wait);

        let mut events = RangeBody::new(by, &range, opened, position);
        events.endless = limits.is_unbounded().then(|| (Arc::clone(&port.live), port.live.followers.enter()));
        if range.is_strict() {
            events.earlier_tombstones = removed.as_ref().map(|removed| removed.tombstones).unwrap_or_default();
        }
        (EVENTS, events.into_body_after(Some(Bytes::from_static(BEGIN))))
    } else {
        // Without `until`, the read goes further if compaction has replaced records by newer ones
        // beyond its end (see `Replay`). Prepare for that even if the streams are not compacted,
        // because compaction may be turned on during the read.
        let has_open_end = range.until.is_none() && range.tail().is_none();
        let mut lines = RangeBody::new(by, &range, opened, position);
        lines.replay =
            streams.filter(|_| has_open_end).map(|streams| Replay { by: by.clone(), streams, end: next, moves: 0 });
        (LINES, lines.into_body_after(None))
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
