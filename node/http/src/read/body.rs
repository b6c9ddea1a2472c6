//! The body of a response to `GET /v1/log`.

use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_frame::Frame;
use graven_net::client::Records;
use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem};
use graven_net::wall_clock::now_ms;
use graven_node::handle::{Admitted, ClientFeed, Counted};
use graven_node::render::Preview;
use graven_node::render::sets::{Place, Selection};
use graven_protocol::archive::RemovedTombstones;

use super::event_ids::{Baseline, EventId};
use super::positions::Position;
use super::replay::Replay;
use super::source::Source;
use super::trims::{EarlierTrims, Missed};
use super::{OpenedRange, Range};
use crate::body::{BodyError, ChunkSource};
use crate::events::{COMMENT, LiveEvents, error_comment};
use crate::topics::check_not_grown;

/// How long a live read of the log passes over a gap without telling its position.
const GAP_SILENCE_MAX: Duration = Duration::from_secs(1);
/// More bytes of records are encoded on another thread. Their text can be six times as long.
const INLINE_BYTES_MAX: usize = 512 << 10;

#[derive(Debug, Clone, Copy)]
pub(super) struct ReadBounds {
    pub(super) since_ms: u64,
    /// The offset before which the read ends.
    pub(super) until: Option<u64>,
    /// The read ends before the first record with this timestamp or a later one.
    pub(super) until_ms: Option<u64>,
    /// Whether the read has reached `until` or `until_ms`.
    pub(super) is_at_end: bool,
    pub(super) left: u64,
}

impl ReadBounds {
    pub(super) fn is_unbounded(&self) -> bool {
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
        while let Some(record) = records.next_borrowed() {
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

/// A response body that reads its records lazily, while the response is being sent.
pub(super) struct RangeBody {
    by: Admitted,
    source: Source,
    /// The offset at which the response began.
    from: u64,
    feed: ClientFeed,
    position: Position,
    limits: ReadBounds,
    format: Format,
    selection: Selection,
    skips_trimmed: bool,
    is_strict: bool,
    /// Set for a live read without limits, whose client reconnects whenever the response ends.
    pub(super) endless: Option<(Arc<LiveEvents>, Counted)>,
    /// Whether the reader has received an event id, from which it can resume.
    has_id: bool,
    pub(super) replay: Option<Replay>,
    /// The records that a start at a time has skipped, until they are reported.
    missed_at_start: Option<Missed>,
    /// The last report of `missed_at_start`. The feed of a set may find the same trim.
    reported: Option<Missed>,
    earlier_trims: Option<EarlierTrims>,
    /// The tombstones that were already removed when the response began.
    pub(super) earlier_tombstones: RemovedTombstones,
    /// The error that ends the response after the last chunk.
    failure: Option<Failure>,
}

impl RangeBody {
    pub(super) fn new(by: &Admitted, range: &Range, opened: OpenedRange, position: Position) -> RangeBody {
        RangeBody {
            by: by.clone(),
            source: range.source.clone(),
            from: opened.from,
            feed: opened.feed,
            position,
            limits: opened.limits,
            format: if range.is_live { Format::Events(range.preview) } else { Format::Lines(range.preview) },
            selection: range.source.selection(),
            skips_trimmed: range.skips_trimmed,
            is_strict: range.is_strict(),
            endless: None,
            has_id: false,
            replay: None,
            missed_at_start: opened.missed,
            reported: None,
            earlier_trims: opened.earlier_trims,
            earlier_tombstones: RemovedTombstones::default(),
            failure: None,
        }
    }

    fn has_events(&self) -> bool {
        matches!(self.format, Format::Events(_))
    }

    /// An event without data, whose id is the reader's position.
    fn position_event(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        write_position(self.position, self.earlier_trims.as_ref(), self.earlier_tombstones, &mut out);
        self.has_id = true;
        out
    }

    /// The line or event that tells the reader of trimmed records.
    fn report(&self, missed: &Missed) -> Vec<u8> {
        let report = missed.report(&self.selection);
        match self.format {
            Format::Lines(_) => (report + "\n").into_bytes(),
            Format::Events(_) => format!("id: {}\ndata: {report}\n\n", EventId::Bare(self.position.next)).into_bytes(),
        }
    }

    /// Ends the response after `out`. An event stream tells the error. Its position stays, so that
    /// a reconnection is refused.
    fn fail(&mut self, failure: Failure, mut out: Vec<u8>) -> Bytes {
        if self.has_events() {
            out.extend(self.position_event());
            out.extend(error_comment(&failure.clone().into()).into_bytes());
        }
        self.failure = Some(failure);
        out.into()
    }

    /// Handles the feed's notice that the offsets `from..to` have no records. Returns the next
    /// chunk, if the reader has missed records.
    fn on_trimmed(&mut self, from: u64, to: u64) -> Option<Bytes> {
        let stream = self.feed.trimmed_stream().map(str::to_owned);
        let is_in_set = stream.is_some();
        if !is_in_set && self.feed.is_gap(from) {
            self.position.next = to;
            return None;
        }

        let missed =
            Missed { from: (!is_in_set).then_some(from), to, stream, stream_id: self.feed.trimmed_stream_id() };
        let is_earlier = self.earlier_trims.as_ref().is_some_and(|trims| trims.contains(&missed));
        if is_earlier || self.reported.as_ref() == Some(&missed) {
            return None;
        }
        if !self.skips_trimmed {
            // A reconnection must not take this trim for an earlier one.
            self.earlier_trims = None;
            let report = self.report(&missed);
            return Some(self.fail(missed.failure(), report));
        }
        if is_in_set {
            return Some(self.report(&missed).into());
        }

        self.position.next = to;
        let mut out = self.report(&missed);
        if self.has_events() {
            out.extend(self.position_event());
        }
        Some(out.into())
    }

    /// Waits for the feed's next item. `None` tells the client of an endless read to reconnect,
    /// because this node stops or lags.
    async fn next_item(&mut self) -> Option<FeedItem> {
        let Some((live, _)) = &self.endless else { return Some(self.feed.next_piece(self.position.next).await) };
        let item = tokio::select! {
            biased;
            () = live.stopped(), if self.has_id => return None,
            item = self.feed.next_piece(self.position.next) => item,
        };
        Some(item).filter(|item| !matches!(item, FeedItem::End(failure) if failure.code == ErrorCode::Unavailable))
    }

    /// Encodes the records of `frames` that are within the limits, and moves the position.
    async fn encode(&mut self, frames: Vec<Frame>) -> Result<Vec<u8>, BodyError> {
        let RangeBody { feed, position, limits, format, selection, earlier_trims, .. } = self;
        earlier_trims.take_if(|trims| !trims.are_ahead(position.next));

        let encode_all = |frames| {
            let mut events = Vec::new();
            each_record(frames, 0, |record| format.write(record, selection, &mut events)).ok().map(|_| events)
        };
        if self.endless.is_some()
            && earlier_trims.is_none()
            && frames.first().is_some_and(|first| first.header().timestamp_ms >= limits.since_ms)
            && format.preview() == Preview::WHOLE
            && let Some(events) = feed.shared_text(position.next, selection, &encode_all)
        {
            position.next = frames.last().map_or(position.next, Frame::next_offset);
            return Ok(events);
        }

        let mut encoder = Encoder {
            position: *position,
            limits: *limits,
            format: *format,
            selection: selection.clone(),
            earlier_trims: earlier_trims.take(),
            earlier_tombstones: self.earlier_tombstones,
        };
        let bytes: usize = frames.iter().map(Frame::encoded_len).sum();
        let encode = move || (encoder.encode(frames), encoder);
        let (out, encoder) = if bytes <= INLINE_BYTES_MAX {
            encode()
        } else {
            self.by.node.compute(bytes, encode).await.map_err(|failure| BodyError(failure.message))?
        };

        self.position = encoder.position;
        self.limits = encoder.limits;
        self.earlier_trims = encoder.earlier_trims;
        out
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
        let is_needed = self.has_events() && !has_advanced;
        self.position.next = self.limits.until.take_if(|_| is_needed)?;
        Some(self.position_event().into())
    }
}

/// The state of a response that encoding needs and changes. It can move to another thread.
struct Encoder {
    position: Position,
    limits: ReadBounds,
    format: Format,
    selection: Selection,
    earlier_trims: Option<EarlierTrims>,
    earlier_tombstones: RemovedTombstones,
}

impl Encoder {
    fn encode(&mut self, frames: Vec<Frame>) -> Result<Vec<u8>, BodyError> {
        let Encoder { position, limits, format, selection, earlier_trims, earlier_tombstones } = self;
        let mut out = Vec::new();
        each_record(frames, position.next, |record| {
            if limits.take(record.offset, record.timestamp) {
                format.write(record, selection, &mut out);
                position.next = record.offset + 1;

                // A reader that reconnects with a record's bare id would fail at the earlier trims.
                if let (Some(trims), Some((stream, _))) = (earlier_trims.as_mut(), record.stream) {
                    trims.on_record(stream);
                    write_position(*position, Some(trims), *earlier_tombstones, &mut out);
                }
            } else if record.timestamp < limits.since_ms {
                position.next = record.offset + 1;
            }
        })?;
        Ok(out)
    }
}

/// Appends an event without data to `out`. Its id has what a reconnection at `position` needs.
fn write_position(position: Position, trims: Option<&EarlierTrims>, tombstones: RemovedTombstones, out: &mut Vec<u8>) {
    let baseline = Baseline {
        tombstones_version: if position.next < tombstones.end { tombstones.version } else { 0 },
        trims: trims.filter(|trims| trims.are_ahead(position.next)).map(|trims| trims.digest),
    };
    // Writing into memory cannot fail.
    let _ = write!(out, "id: {}\n\n", EventId::Full(position, baseline));
}

impl ChunkSource for RangeBody {
    async fn next_chunk(&mut self) -> Option<Result<Bytes, BodyError>> {
        if let Some(failure) = self.failure.take() {
            // The client of an endless read reconnects anyway, and an abort could lose the comment.
            if self.endless.is_some() {
                return None;
            }
            // Lets the connection send the last chunk before the abort.
            tokio::task::yield_now().await;
            return Some(Err(BodyError(failure.message)));
        }
        if let Some(missed) = self.missed_at_start.take() {
            let report = self.report(&missed);
            self.reported = Some(missed);
            return Some(Ok(report.into()));
        }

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
            if let Source::Stream(name) = &self.source
                && self.has_events()
                && let Err(failure) = check_not_grown(name, &self.feed)
            {
                return Some(Ok(self.fail(failure, out)));
            }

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
                    out = match self.encode(frames).await {
                        Ok(out) => out,
                        Err(cause) => return Some(Err(cause)),
                    };

                    // Records before a future start keep the feed from reporting progress.
                    if out.is_empty() && self.has_events() && !self.limits.is_at_end {
                        return Some(Ok(self.position_event().into()));
                    }
                }
                FeedItem::Trimmed { from, to } => {
                    if let Some(chunk) = self.on_trimmed(from, to) {
                        return Some(Ok(chunk));
                    }
                    // A long gap in the log keeps the feed from sending heartbeats.
                    if self.source == Source::Log && self.has_events() && began.elapsed() >= GAP_SILENCE_MAX {
                        return Some(Ok(self.position_event().into()));
                    }
                }
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } if self.has_events() && !self.has_id => {
                    return Some(Ok(self.position_event().into()));
                }
                FeedItem::Progress { .. } if self.has_events() => {
                    return Some(Ok(Bytes::from_static(COMMENT)));
                }
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
                FeedItem::Done => self.limits.is_at_end = true,
                FeedItem::End(failure) if failure.code == ErrorCode::Closed => return None,
                // Compaction has removed an unread tombstone.
                FeedItem::End(failure)
                    if failure.code == ErrorCode::Conflict && self.is_strict && self.has_events() =>
                {
                    return Some(Ok(self.fail(failure, out)));
                }
                // Abort the response body with an error, so that the client does not mistake it for
                // a complete response.
                FeedItem::End(failure) => return Some(Err(BodyError(failure.message))),
            }
        }

        // The id of a record's event is only the offset, with which a reconnection is not checked.
        if self.has_events() {
            out.extend(self.position_event());
        }
        Some(Ok(out.into()))
    }
}
