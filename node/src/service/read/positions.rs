//! Opens reads, and detects whether records that a reader still needs are gone.
//!
//! A read's *source* is the log, one stream or a set of streams. Native clients, commands and HTTP
//! send a position in the source, and [`judge`] decides whether the read can resume there. Only the
//! source's own records matter. A reader may resume after a record that is gone, as long as no
//! later record of the source is gone.
//!
//! A read from a time has lost records if the last record that a trim has deleted is from that time
//! or later. Trims store that record's time as best effort. The time of a trim of the log counts
//! only for readers of the log, because that record may belong to any stream.
//!
//! A Kafka fetch and the start of a cursor open no subscription, so they call the checks directly.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_frame::Header;
use graven_net::server::{Caller, ErrorCode, Failure, Feed as _, FeedItem, Opened, Start, SubscribeRequest};
use graven_protocol::positions::{CheckPosition, ReadSource};
use graven_protocol::streams::{StreamInfo, StreamStart};
use graven_replica::features::streams::table::Stream;
use graven_replica::workers::streams::set::Loss;
use graven_replica::{LogOffset, StreamOffset};

use super::client_feed::{ClientFeed, OwnFeed};
use super::subscriptions;
use crate::context::NodeContext;
use crate::render::RecordId;
use crate::requests::refused::Refused;
use crate::service::Admitted;
use crate::service::operations::execute::Execute;
use crate::service::streams::{feed, set_feed};

const TRIMMED_SINCE: &str = "records from that time or later were trimmed";

/// Where a read begins.
#[derive(Debug, Clone, Copy)]
pub enum ReadPosition {
    /// At an offset, at a time, or at the beginning or end of the log or streams being read.
    At(StreamStart),
    /// After this record, which must belong to the log or streams being read.
    After(RecordId),
}

impl ReadPosition {
    fn start(self) -> StreamStart {
        match self {
            ReadPosition::At(start) => start,
            ReadPosition::After(id) => StreamStart::Offset(id.offset.saturating_add(1)),
        }
    }
}

/// A position that a node has issued to a reader of a stream. It also identifies the stream and the
/// log's history, which changes with each restore.
#[derive(Debug, Clone, Copy)]
pub struct IssuedPosition {
    /// The offset of the reader's next record.
    pub next: StreamOffset,
    /// The id of the stream.
    pub stream: u64,
    /// The id of the log's [history](graven_replica::histories). Each restore or recovery of the
    /// cluster changes this id.
    pub history: u64,
}

impl Admitted {
    /// Returns an error for a reader of `stream`, if `position` was issued for another stream or
    /// before a restore or recovery. There are two exceptions. The position may lie in records that
    /// the other stream shares with `stream` through a fork, or in records that survived the
    /// restore.
    pub fn foreign_position<'a>(
        &'a self,
        stream: &'a StreamInfo,
        position: IssuedPosition,
    ) -> BoxFuture<'a, Result<Option<Failure>, Failure>> {
        Box::pin(async move {
            let StreamInfo { name, id, .. } = stream;
            let node = &self.node;
            let problem =
                if position.stream != *id && !node.share_records([position.stream, *id], position.next).await? {
                    format!("the position is of another stream than {name:?}, such as a dropped one of that name")
                } else if position.history != node.history() && !self.survives_restore(stream, position).await? {
                    format!("the cluster was restored, and {name:?} lacks the record before this position")
                } else {
                    return Ok(None);
                };
            Ok(Some(Failure::refused(ErrorCode::NotFound, format!("{problem}; read from the beginning"))))
        })
    }

    /// Whether the record before `position` survived all restores since `position` was issued. A
    /// record has survived if its timestamp is older than the first of these restores. If the
    /// record was trimmed or compacted away, the timestamp of the next remaining record is used
    /// instead.
    async fn survives_restore(&self, stream: &StreamInfo, position: IssuedPosition) -> Result<bool, Failure> {
        let Some(last) = position.next.checked_sub(1) else { return Ok(true) };
        if last >= StreamOffset(stream.next_offset) {
            return Ok(false);
        }

        let shared_before_ms = self.node.shared_before_ms(position.history).await?;
        let read = Read { context: &self.node.context, caller: &self.caller, source: &ReadSource::Stream(stream.id) };
        let reaches_last = |entry: &Header| StreamOffset(entry.next_offset()) > last;
        let found = read.find(StreamStart::Offset(last.0), stream.next_offset - 1, reaches_last).await?;
        Ok(found.is_some_and(|entry| entry.timestamp_ms < shared_before_ms))
    }
}

/// Whether a read can resume at a given position.
enum Verdict {
    /// No record from the position on is missing, except those that compaction has replaced.
    Whole,
    /// Records at or after the position were trimmed. The `Failure` says which records.
    Lost(Failure),
    /// The reader wants to resume after this record, but the record is not in the log or streams
    /// being read. It belongs to another stream or topic of the same name, or a restore has lost
    /// it.
    Foreign(RecordId),
}

/// Opens a read of `source` at `position`. Ignores the start in `request`. If `request` sets
/// `skip_trimmed` or `resume`, trimmed records are no error: the feed's first items report them.
/// No item can report a trim after a start time, so only `skip_trimmed` permits that.
///
/// # Errors
/// `trimmed` or `conflict` as [`judge`] decides; `out_of_range`; `not_found`; `forbidden`.
pub(crate) fn open<'a>(
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    source: &'a ReadSource,
    position: ReadPosition,
    request: &'a SubscribeRequest,
) -> BoxFuture<'a, Result<Opened<ClientFeed>, Failure>> {
    Box::pin(async move {
        let read = Read { context, caller, source };
        let mut opened = match (read.open(position.start(), request).await, position) {
            (Err(failure), ReadPosition::After(id)) if failure.code == ErrorCode::OutOfRange => return Err(id.gone()),
            (opened, _) => opened?,
        };

        if let ReadPosition::At(StreamStart::Time(ms)) = position
            && !request.skip_trimmed
            && let Some(failure) = lost_since(context, ms, &mut opened).await?
        {
            return Err(failure);
        }

        let may_skip = request.skip_trimmed || request.resume;
        if may_skip && matches!(position, ReadPosition::At(_)) {
            return Ok(opened);
        }
        match judge(&read, position, &mut opened).await? {
            Verdict::Foreign(id) => Err(id.gone()),
            Verdict::Lost(failure) if !may_skip => Err(failure),
            Verdict::Lost(_) | Verdict::Whole => Ok(opened),
        }
    })
}

/// Decides whether `opened`, a read that begins at `position`, continues exactly where its reader
/// stopped.
async fn judge(read: &Read<'_>, position: ReadPosition, opened: &mut Opened<ClientFeed>) -> Result<Verdict, Failure> {
    if let ReadPosition::After(id) = position
        && !read.has_had(id, opened.feed.own()).await?
    {
        return Ok(Verdict::Foreign(id));
    }

    let from = opened.from;
    let lost = match opened.feed.own() {
        OwnFeed::Log(_) if matches!(position.start(), StreamStart::Offset(_)) => {
            lost_in_log(read.context, LogOffset(from))
        }
        OwnFeed::Log(_) => None,
        OwnFeed::Stream(feed) => lost_in_stream(StreamOffset(from), feed.begins),
        OwnFeed::Set(feed) => feed.first_loss().await?.map(|Loss { stream, id, to }| {
            let message =
                format!("requested records were trimmed or dropped: those of the stream {stream:?} before offset {to}");
            trimmed(message, to.0).with("stream", stream.as_str()).with("stream_id", id)
        }),
    };
    Ok(lost.map_or(Verdict::Whole, Verdict::Lost))
}

/// The failure for the read `opened`, which begins at the time `ms`, if a trim has deleted records
/// of its source from that time or later.
async fn lost_since(
    context: &NodeContext,
    ms: u64,
    opened: &mut Opened<ClientFeed>,
) -> Result<Option<Failure>, Failure> {
    let from = opened.from;
    Ok(match opened.feed.own() {
        OwnFeed::Log(_) => lost_in_log_since(context, ms, LogOffset(from)).await?,
        OwnFeed::Stream(feed) => feed.state().and_then(|stream| lost_in_stream_since(&stream, ms, StreamOffset(from))),
        OwnFeed::Set(feed) => lost_in_set_since(&feed.last_trimmed, ms),
    })
}

/// The failure for a reader of the whole log, if it has lost a record at or after `from` to a trim
/// or an expiry.
pub(crate) fn lost_in_log(context: &NodeContext, from: LogOffset) -> Option<Failure> {
    let first = first_in_log(context);
    let is_lost = from < first.min(context.storage.space.lost_before());
    is_lost.then(|| trimmed(format!("offset {from} was trimmed; the first record is at {first}"), first.0))
}

/// The failure for a reader of the whole log, if it has lost a record from the time `ms` on. `from`
/// is the first remaining record from that time on.
pub(crate) async fn lost_in_log_since(
    context: &NodeContext,
    ms: u64,
    from: LogOffset,
) -> Result<Option<Failure>, Failure> {
    let first = first_in_log(context);
    let storage = &context.storage;
    let Some(lost_ms) = storage.space.lost_ms().filter(|_| from <= first) else { return Ok(None) };

    // Retention stores only a lower bound if it trims between two of its waypoints. Such a trim
    // usually ends within a segment, so the last trimmed record is still on the disk.
    let view = *context.log.view.borrow();
    let is_lost = lost_ms >= ms
        || subscriptions::offset_of_time(storage, &view, ms)
            .await?
            .is_some_and(|found| found < storage.space.lost_before());
    Ok(is_lost.then(|| trimmed(format!("{TRIMMED_SINCE}; the first record is at offset {first}"), first.0)))
}

fn first_in_log(context: &NodeContext) -> LogOffset {
    LogOffset(context.storage.space.unexpired(*context.log.view.borrow()).first_offset)
}

/// The failure for a reader or a cursor of `stream`, if a trim of the stream has deleted a record
/// from the time `ms` on. `from` is the first remaining record from that time on.
pub(crate) fn lost_in_stream_since(stream: &Stream, ms: u64, from: StreamOffset) -> Option<Failure> {
    let first = stream.first_offset().max(from);
    let message = || format!("{TRIMMED_SINCE}; the stream {:?} begins at offset {first}", stream.info.name);
    (stream.trimmed_ms()? >= ms).then(|| trimmed(message(), first.0))
}

/// Like [`lost_in_stream_since`], for the streams of a topic or a prefix.
pub(crate) fn lost_in_set_since<'a>(streams: impl IntoIterator<Item = &'a Arc<Stream>>, ms: u64) -> Option<Failure> {
    streams.into_iter().find_map(|stream| {
        let failure = lost_in_stream_since(stream, ms, StreamOffset::ZERO)?;
        Some(failure.with("stream", stream.info.name.as_str()).with("stream_id", stream.info.id))
    })
}

/// Returns a `trimmed` error if a reader's offset `from` is before `begins`, the first offset that
/// its stream still has.
#[must_use]
pub fn lost_in_stream(from: StreamOffset, begins: StreamOffset) -> Option<Failure> {
    let message = || format!("offset {from} was trimmed; the first record of the stream is at {begins}");
    (from < begins).then(|| trimmed(message(), begins.0))
}

/// Builds a `trimmed` error. `first_offset` is a log offset or a stream offset, depending on what
/// was trimmed.
fn trimmed(message: String, first_offset: u64) -> Failure {
    Failure::refused(ErrorCode::Trimmed, message).with("first_offset", first_offset)
}

/// One caller's read of the log, of a stream or of a set of streams.
struct Read<'a> {
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    source: &'a ReadSource,
}

impl Read<'_> {
    /// Opens a feed at `start`, without checking whether the requested records were trimmed.
    async fn open(&self, start: StreamStart, request: &SubscribeRequest) -> Result<Opened<ClientFeed>, Failure> {
        let Read { context, caller, source } = *self;
        match source {
            ReadSource::Log => {
                caller.check_unrestricted("read the whole log")?;
                let Opened { from, feed } = subscriptions::open(context, start, request).await?;
                Ok(Opened { from, feed: ClientFeed::new(context, OwnFeed::Log(Box::new(feed))) })
            }
            ReadSource::Stream(id) => {
                let Opened { from, feed } = feed::open(context, caller, *id, start, request).await?;
                Ok(Opened { from, feed: ClientFeed::new(context, OwnFeed::Stream(Box::new(feed))) })
            }
            ReadSource::Set(set) => {
                let Opened { from, feed } = set_feed::open(context, caller, set.clone(), start, request).await?;
                Ok(Opened { from, feed: ClientFeed::new(context, OwnFeed::Set(Box::new(feed))) })
            }
        }
    }

    /// Whether the record `id` belongs, or may once have belonged, to `self.source`. `feed` is an
    /// open feed of that source.
    async fn has_had(&self, id: RecordId, feed: &OwnFeed) -> Result<bool, Failure> {
        let has_offset = |entry: &Header| (entry.base_offset..entry.next_offset()).contains(&id.offset);
        match self.find(StreamStart::Offset(id.offset), id.offset, has_offset).await {
            Ok(Some(entry)) => return Ok(entry.timestamp_ms == id.timestamp),
            Ok(None) => {}
            // A resumed read opens beyond the end too. This search has asked the leader.
            Err(failure) if failure.code == ErrorCode::OutOfRange => return Ok(false),
            Err(failure) => return Err(failure),
        }

        // The record `id` is gone. Reject the position if a record with a later timestamp has the
        // same or a lower offset. That can happen after a restore, and the reader would skip it.
        let newer_ms = id.timestamp.saturating_add(1);
        let is_newer = |entry: &Header| entry.base_offset <= id.offset && entry.timestamp_ms >= newer_ms;
        if self.find(StreamStart::Time(newer_ms), id.offset, is_newer).await?.is_some() {
            return Ok(false);
        }

        // That later record may have been trimmed too.
        let is_newer_trimmed = |first: u64, trimmed_ms: Option<u64>| {
            let is_restored = *self.context.log.history.borrow() != 0;
            is_restored && first.saturating_sub(1) <= id.offset && trimmed_ms > Some(id.timestamp)
        };
        match feed {
            OwnFeed::Set(feed) => feed.may_have_had(LogOffset(id.offset), id.timestamp).await,
            OwnFeed::Stream(feed) => {
                let is_replaced =
                    feed.state().is_some_and(|stream| is_newer_trimmed(stream.first_offset().0, stream.trimmed_ms()));
                Ok(!is_replaced && feed.may_have_had(StreamOffset(id.offset), id.timestamp))
            }
            OwnFeed::Log(_) => {
                Ok(!is_newer_trimmed(first_in_log(self.context).0, self.context.storage.space.lost_ms()))
            }
        }
    }

    /// The header of the first frame from `start` on that satisfies `is_wanted`. The search ends
    /// after `last`: a stream offset if the source is one stream, and otherwise a log offset.
    async fn find(
        &self,
        start: StreamStart,
        last: u64,
        is_wanted: impl Fn(&Header) -> bool,
    ) -> Result<Option<Header>, Failure> {
        let mut feed = self.open(start, &skipping_until(last)).await?.feed;
        loop {
            match feed.next(1).await {
                FeedItem::Frames(frames) => {
                    if let Some(found) = frames.iter().map(|frame| *frame.header()).find(&is_wanted) {
                        return Ok(Some(found));
                    }
                }
                FeedItem::End(failure) if failure.code != ErrorCode::Closed => return Err(failure),
                FeedItem::End(_) | FeedItem::Done => return Ok(None),
                FeedItem::Trimmed { .. } | FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
            }
        }
    }
}

/// A request that skips trimmed records, and ends after the log or stream offset `last`.
fn skipping_until(last: u64) -> SubscribeRequest {
    SubscribeRequest { start: Start::Beginning, until: Some(last.saturating_add(1)), skip_trimmed: true, resume: false }
}

impl Execute for CheckPosition {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        let position = ReadPosition::After(RecordId { offset: self.offset, timestamp: self.timestamp_ms });
        open(context, caller, &self.source, position, &skipping_until(self.offset)).await?;
        Ok(())
    }
}

/// Splits `start`, from a subscribe request in graven's own protocol, into what to read and where
/// to begin.
pub(crate) fn of_start(start: &Start) -> Result<(ReadSource, ReadPosition), Failure> {
    let (source, start) = match start {
        Start::Stream { id, start, .. } => (ReadSource::Stream(*id), *start),
        Start::Set { set, start } => (ReadSource::Set(set.clone()), *start),
        start => (ReadSource::Log, subscriptions::start_in_log(start)?),
    };
    Ok((source, ReadPosition::At(start)))
}
