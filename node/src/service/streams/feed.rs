//! Subscriptions to a single named stream, as opposed to the whole log.

use std::collections::VecDeque;
use std::sync::Arc;

use graven_frame::Frame;
use graven_net::server::{Caller, ErrorCode, Failure, FeedItem, Opened, SubscribeRequest};
use graven_net::tls::Access;
use graven_protocol::streams::StreamStart;
use graven_replica::features::streams::table::Stream;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::streams::directory::Entries;
use graven_replica::workers::streams::reader::{StreamCursor, StreamStep};
use graven_replica::{LogOffset, StreamOffset};

use super::compacted::ArchiveWatch;
use crate::context::stream_followers::Following;
use crate::context::tails::{Batch, Bookmark, SourceKey};
use crate::context::{NodeContext, Storage};
use crate::disk::calls::{DiskReads, Waiter, stopping, with_permit};
use crate::requests::ask::{inspect, read_index};
use crate::service::access::reach::check_stream_id;
use crate::service::read::client_feed::Shareable;
use crate::service::read::feeds::{Reading, Source, check_not_diverged};
use crate::service::read::subscriptions::read_failure;

/// Delivers the committed records of one stream to a subscriber.
#[derive(Debug)]
pub struct StreamFeed {
    reading: Option<Reading<FinishedRead>>,
    context: Arc<NodeContext>,
    followed: Following,
    cursor: StreamCursor,
    /// The end of the log when the reader last had all records. No unread record is older.
    unread_from: LogOffset,
    /// The first untrimmed offset at or after the requested start, as of when the feed was opened.
    pub(crate) begins: StreamOffset,
    until: Option<StreamOffset>,
    /// The offset at which the subscriber was last told `CaughtUp`, so that the notice is sent only
    /// once per offset.
    caught_up_at: Option<StreamOffset>,
    /// The frames and gap notices from the last read that have not been sent to the subscriber yet.
    unsent: VecDeque<FeedItem>,
    /// Whether the last item sent to the subscriber was a notice of an offset gap left by
    /// compaction.
    pub(crate) is_at_gap: bool,
    reports_gaps: bool,
    archive: ArchiveWatch,
}

/// The result of a read on the blocking pool, with the cursor that the read has advanced.
#[derive(Debug)]
struct FinishedRead {
    cursor: StreamCursor,
    step: Result<StreamStep, RecordReadError>,
}

/// Opens a subscription to the stream `id`, even if requested records were trimmed.
pub(crate) async fn open(
    context: &Arc<NodeContext>,
    caller: &Caller,
    id: u64,
    start: StreamStart,
    request: &SubscribeRequest,
) -> Result<Opened<StreamFeed>, Failure> {
    check_stream_id(&context.log, caller, id, Access::Read).await?;
    let mut followed = follow(context, id).await?;
    if needs_read_index(&followed, start, request.resume) {
        read_index(&context.log).await?;
        followed = follow(context, id).await?;
    }

    let seen = followed.stream.borrow_and_update().clone().filter(|stream| !stream.info.is_dropped);
    let stream = seen.ok_or_else(gone)?;
    let end = stream.info.next_offset;
    if let StreamStart::Offset(offset) = start
        && offset > end
        && !request.resume
    {
        let message = format!("offset {offset} is beyond the end of the stream; the next record gets offset {end}");
        return Err(Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", end));
    }

    let reader = context.storage.records.clone();
    let first_offset = LogOffset(context.log.view.borrow().first_offset);
    let find = move || Waiter::Opening.run(|| StreamCursor::open(&reader, &stream, first_offset, start));
    let found = with_permit(&context.storage.disk_reads.old, find).await?;
    let (cursor, begins) = found.map_err(|error| unread(&context.storage, &error))?;
    let from = cursor.next_offset();

    let feed = StreamFeed {
        archive: ArchiveWatch::new(context),
        context: Arc::clone(context),
        unread_from: LogOffset::ZERO,
        followed,
        cursor,
        begins,
        until: request.until.map(StreamOffset),
        caught_up_at: None,
        reading: None,
        unsent: VecDeque::new(),
        is_at_gap: false,
        reports_gaps: true,
    };
    Ok(Opened { from: from.0, feed })
}

/// The first readable offset of a stream, considering both the stream's own trims and trims of the
/// whole log.
pub(crate) async fn first_offset(context: &NodeContext, stream: Arc<Stream>) -> Result<StreamOffset, Failure> {
    find_first(context, stream).await?.map_err(|error| unread(&context.storage, &error))
}

/// Like [`first_offset`], but returns a lower bound if a necessary read from the bucket fails.
pub(crate) async fn first_offset_or_less(context: &NodeContext, stream: Arc<Stream>) -> Result<StreamOffset, Failure> {
    let bound = stream.first_offset();
    match find_first(context, stream).await? {
        Err(RecordReadError::Bucket(_)) => Ok(bound),
        found => found.map_err(|error| unread(&context.storage, &error)),
    }
}

async fn find_first(
    context: &NodeContext,
    stream: Arc<Stream>,
) -> Result<Result<StreamOffset, RecordReadError>, Failure> {
    let reader = context.storage.records.clone();
    let log_first = LogOffset(context.log.view.borrow().first_offset);
    if log_first == LogOffset::ZERO {
        return Ok(Ok(stream.first_offset()));
    }
    let find = move || StreamCursor::first_offset(&mut Entries::new(&reader, log_first), &stream);
    with_permit(&context.storage.disk_reads.old, || Waiter::Hurried.run(find)).await
}

pub(crate) async fn follow(context: &NodeContext, id: u64) -> Result<Following, Failure> {
    let followers = Arc::clone(&context.streams.followers);
    inspect(&context.log, move |replica| followers.follow(id, replica.streams().get(id).cloned())).await
}

/// Whether a new subscription must first wait for a read index. This is needed if a lagging node
/// could resolve `start` wrongly, or might not know the stream yet.
fn needs_read_index(followed: &Following, start: StreamStart, resumes: bool) -> bool {
    let seen = followed.stream.borrow();
    let Some(stream) = &*seen else { return true };
    match start {
        StreamStart::End | StreamStart::Last(_) => true,
        StreamStart::Offset(offset) => offset > stream.info.next_offset && !resumes,
        StreamStart::Beginning | StreamStart::Time(_) => false,
    }
}

pub(crate) fn gone() -> Failure {
    Failure::refused(ErrorCode::NotFound, "the stream no longer exists")
}

pub(crate) fn unread(storage: &Storage, error: &RecordReadError) -> Failure {
    read_failure(&storage.damage_reports, error)
}

impl StreamFeed {
    /// The stream's next offset and whether the stream is closed; `None` if the stream was dropped.
    pub fn end(&self) -> Option<(StreamOffset, bool)> {
        self.followed.stream.borrow().as_ref().map(|stream| (stream.next_offset(), stream.info.is_closed))
    }

    /// The number of partitions of the topic that has the stream's name.
    pub fn partitions(&self) -> u32 {
        self.followed.stream.borrow().as_ref().map_or(1, |stream| stream.partitions())
    }

    /// The stream's committed state; `None` if the stream was dropped.
    pub(crate) fn state(&self) -> Option<Arc<Stream>> {
        self.followed.stream.borrow().clone()
    }

    /// Whether compaction has ever been enabled for the stream, so that its offsets may have gaps.
    pub fn may_have_gaps(&self) -> bool {
        self.followed.stream.borrow().as_ref().is_some_and(|stream| stream.may_have_gaps())
    }

    /// See [`Stream::may_have_had`].
    pub(crate) fn may_have_had(&self, offset: StreamOffset, timestamp_ms: u64) -> bool {
        self.followed.stream.borrow().as_ref().is_none_or(|stream| stream.may_have_had(offset, timestamp_ms))
    }

    /// Makes the feed skip records removed by compaction, without emitting an item for the gap. The
    /// caller of this method must then inform its own client about the compaction.
    pub fn skip_gaps(&mut self) {
        self.reports_gaps = false;
    }

    /// Queues `frames` for the subscriber. Also queues a gap item for each range of offsets between
    /// `from` and `to` that the frames do not cover.
    fn queue(&mut self, frames: Vec<Frame>, mut from: StreamOffset, to: StreamOffset) {
        for run in frames.chunk_by(|one, next| !self.reports_gaps || one.next_offset() == next.header().base_offset) {
            let begins = StreamOffset(run[0].header().base_offset);
            if self.reports_gaps && from < begins {
                self.unsent.push_back(FeedItem::Trimmed { from: from.0, to: begins.0 });
            }
            self.unsent.push_back(FeedItem::Frames(run.to_vec()));
            from = run.last().map_or(from, |last| StreamOffset(last.next_offset()));
        }

        if self.reports_gaps && from < to {
            self.unsent.push_back(FeedItem::Trimmed { from: from.0, to: to.0 });
        }
    }

    /// Fails if a tombstone at or after the offset `next` was removed since the last call.
    fn check_tombstones(&mut self, next: StreamOffset) -> Result<(), Failure> {
        if !self.may_have_gaps() {
            return Ok(());
        }
        let Some(as_of) = self.archive.take_change(&self.context) else { return Ok(()) };

        match self.followed.stream.borrow().as_ref().and_then(|stream| stream.removals()) {
            Some(removals) if removals.tombstones_as_of > as_of && removals.in_stream.tombstones_end > next.0 => {
                Err(removals.in_stream.missed_tombstone())
            }
            _ => Ok(()),
        }
    }

    /// Whether all unread records are in memory, however old the stream's previous record is.
    fn is_near_end(&self) -> bool {
        let storage = &self.context.storage;
        self.cursor.is_near_end(&storage.records)
            || self.caught_up_at.is_some() && storage.is_in_memory(self.unread_from)
    }

    /// Starts reading the stream on the blocking pool, unless such a read is already running.
    fn begin_read(&mut self, stream: Arc<Stream>, max_bytes: usize) -> &mut Reading<FinishedRead> {
        self.reading.get_or_insert_with(|| {
            let reader = self.context.storage.records.clone();
            let mut cursor = self.cursor.clone();
            let DiskReads { recent, old } = &self.context.storage.disk_reads;
            let permits = if cursor.is_near_end(&reader) { recent } else { old };
            let first_offset = LogOffset(self.context.log.view.borrow().first_offset);
            Reading::start(permits, move || {
                let step = cursor.read(&reader, &stream, first_offset, max_bytes);
                FinishedRead { cursor, step }
            })
        })
    }

    /// Reads the stream's next records: inline if they are certainly in memory, otherwise on the
    /// blocking pool.
    async fn read_step(&mut self, stream: Arc<Stream>, max_bytes: usize) -> Result<StreamStep, Failure> {
        let first_offset = LogOffset(self.context.log.view.borrow().first_offset);
        if self.reading.is_none() && self.is_near_end() {
            let step = self.cursor.read(&self.context.storage.records, &stream, first_offset, max_bytes);
            return step.map_err(|error| unread(&self.context.storage, &error));
        }

        let read = self.begin_read(stream, max_bytes).result().await;
        self.reading = None;
        let FinishedRead { cursor, step } = read?;
        self.cursor = cursor;
        step.map_err(|error| unread(&self.context.storage, &error))
    }
}

impl Source for StreamFeed {
    async fn read(&mut self, max_bytes: usize) -> Result<Option<FeedItem>, Failure> {
        loop {
            let unsent = self.unsent.pop_front();
            self.is_at_gap = matches!(unsent, Some(FeedItem::Trimmed { .. }));
            if unsent.is_some() {
                return Ok(unsent);
            }

            let next = self.cursor.next_offset();
            if self.until.is_some_and(|until| next >= until) {
                return Ok(Some(FeedItem::Done));
            }
            // Streams are published before the view, so `stream` has every append in `view`.
            let view = *self.context.log.view.borrow();
            let seen = self.followed.stream.borrow_and_update().clone();
            let stream = seen.filter(|stream| !stream.info.is_dropped).ok_or_else(gone)?;
            check_not_diverged(&view)?;

            let end = stream.next_offset();
            if next < end {
                let step = self.read_step(stream, max_bytes).await;
                self.check_tombstones(next)?;
                match step? {
                    StreamStep::Frames(frames) => return Ok(Some(FeedItem::Frames(frames))),
                    StreamStep::Trimmed { from, to } => return Ok(Some(FeedItem::Trimmed { from: from.0, to: to.0 })),
                    StreamStep::Compacted { frames, to } => self.queue(frames, next, to),
                }
                continue;
            }

            if stream.info.is_closed && next == end {
                let message = format!("the stream is closed, and offset {end} is its end");
                return Err(Failure::refused(ErrorCode::Closed, message).with("next_offset", end.0));
            }
            self.unread_from = LogOffset(view.next_offset);
            if next == end && self.caught_up_at != Some(next) {
                self.caught_up_at = Some(next);
                return Ok(Some(FeedItem::CaughtUp { next_offset: next.0 }));
            }
            return Ok(None);
        }
    }

    async fn changed(&mut self) -> Result<(), Failure> {
        self.followed.stream.changed().await.map_err(|_| stopping())
    }

    fn next_offset(&self) -> u64 {
        self.cursor.next_offset().0
    }
}

impl Shareable for StreamFeed {
    fn key(&self) -> SourceKey {
        SourceKey::Stream { id: self.followed.id, reports_gaps: self.reports_gaps }
    }

    fn is_following(&self) -> bool {
        let view = *self.context.log.view.borrow();
        let is_in_log =
            !view.diverged && self.unread_from.max(self.cursor.reads_from()) >= LogOffset(view.first_offset);
        let is_kept =
            |stream: &Arc<Stream>| !stream.info.is_dropped && self.cursor.next_offset() >= stream.first_offset();
        let is_idle = self.until.is_none() && self.reading.is_none() && self.unsent.is_empty();
        is_in_log && is_idle && self.followed.stream.borrow().as_ref().is_some_and(is_kept)
    }

    fn bookmark(&self) -> Option<Bookmark> {
        self.is_near_end().then(|| Bookmark::Stream(Box::new(self.cursor.clone())))
    }

    fn pass(&mut self, batch: &Batch) {
        let Bookmark::Stream(cursor) = &batch.after else { unreachable!("a stream's tail has that stream's cursors") };
        self.cursor.clone_from(cursor);
    }
}
