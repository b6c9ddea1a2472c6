//! Subscriptions to a set of streams: a topic, or all streams with a prefix. The records come in
//! log order and carry log offsets; see [`SetCursor`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_frame::Frame;
use graven_net::server::{Caller, ErrorCode, Failure, FeedItem, Opened, SubscribeRequest};
use graven_net::tls::{Access, Scope};
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::StreamStart;
use graven_protocol::topics::split_partition;
use graven_raft::Index;
use graven_replica::features::streams::derived::BaseName;
use graven_replica::features::streams::recent_drops::DroppedStream;
use graven_replica::features::streams::table::Stream;
use graven_replica::workers::streams::set::{Joined, LastRecords, Loss, Misses, SetCursor, may_have_had_record};
use graven_replica::{LogOffset, Replica, StreamOffset, View};
use tokio::sync::watch;

use super::compacted::ArchiveWatch;
use super::reads::StreamReads;
use crate::context::NodeContext;
use crate::context::stream_changes::{Change, ChangeReader};
use crate::context::tails::{Batch, Bookmark, SourceKey};
use crate::disk::calls::{Waiter, stopping};
use crate::handle::budget::BudgetCharge;
use crate::requests::ask::{inspect, read_index};
use crate::service::access::reach::{Reach, check_stream};
use crate::service::read::client_feed::Shareable;
use crate::service::read::feeds::{Reading, Source, check_not_diverged};
use crate::service::read::subscriptions::{Expired, check_not_beyond, start_offset};

/// Number of streams that a stream listing fetches in one call to the protocol thread.
const PAGE_STREAMS: usize = 2048;
/// Maximum number of streams with unread records, summed over all topic and prefix subscriptions of
/// a node. Each such stream takes about 400 bytes of memory. The share that a single caller may use
/// is large enough for all streams of a cluster.
pub(crate) const SET_STREAMS_MAX: usize = 256 << 10;
/// A topic or prefix subscription counts against the node's limit `SET_STREAMS_MAX` only if more
/// than this many of its streams have unread records.
const FREE_STREAMS: usize = 16;

/// Delivers the committed records of a set of streams to a subscriber.
#[derive(Debug)]
pub struct SetFeed {
    context: Arc<NodeContext>,
    members: Arc<Members>,
    /// Selects which of the records that were trimmed before the subscription began are reported as
    /// lost.
    misses: Misses,
    reads: StreamReads,
    view: watch::Receiver<View>,
    changes: ChangeReader,
    /// The number of partitions, if the set is a topic.
    partitions: u32,
    /// `cursor` knows about every append to the subscribed streams before this offset.
    horizon: LogOffset,
    /// The read position in all subscribed streams. This field is empty while the background read
    /// in `reading` has taken the cursor.
    cursor: SetCursor,
    reading: Option<Reading<FinishedRead>>,
    /// A new listing of the streams, and the horizon that it covers.
    listing: Option<(Reading<Listing>, LogOffset)>,
    /// A listing for the check of the tombstones that were removed after this index.
    tombstones: Option<(Reading<Vec<Joined>>, Index)>,
    /// Frames that are held back until the subscriber has been told about all records that were
    /// trimmed before it could read them.
    frames: Vec<Frame>,
    /// The log offset before which the subscriber has all records.
    delivered: LogOffset,
    until: LogOffset,
    /// Whether the subscriber was told `CaughtUp` since its last record.
    has_sent_caught_up: bool,
    /// The loss that the last [`FeedItem::Trimmed`] reported.
    pub(crate) trimmed: Option<Loss>,
    /// The stream whose last trimmed record was the newest, when the subscription began.
    pub(crate) last_trimmed: Option<Arc<Stream>>,
    charge: Option<BudgetCharge>,
    archive: ArchiveWatch,
}

/// The result of a read, with the cursor that the read has advanced.
#[derive(Debug)]
struct FinishedRead {
    cursor: SetCursor,
    frames: Result<Vec<Frame>, Failure>,
}

/// The subscribed streams, and those that were dropped with records that the reader does not know.
#[derive(Debug)]
struct Listing {
    streams: Vec<Joined>,
    dropped: Vec<Loss>,
}

/// Selects the streams of a topic or prefix subscription, limited to the streams that the caller
/// may read.
#[derive(Debug)]
struct Members {
    set: StreamSet,
    caller: Caller,
    reach: Reach,
}

impl Members {
    /// Whether a stream with this name may belong to the subscribed topic or prefix.
    fn may_have(&self, name: &str) -> bool {
        match &self.set {
            StreamSet::Topic { name: topic, .. } => name == topic || split_partition(name).0 == topic,
            StreamSet::Prefix(prefix) => {
                name.starts_with(prefix)
                    && self.reach.scope().is_none_or(|scope| scope.allows_stream(name, Access::Read))
            }
        }
    }

    /// Whether a changed stream only has a name like those that the reader of a prefix reaches.
    fn excludes(&self, stream: &Stream, base: BaseName) -> bool {
        matches!(self.set, StreamSet::Prefix(_))
            && !self.reach.has_found(&stream.info.name, Some(stream), base, Access::Read)
    }

    /// Decides from which offset the subscription reads `stream`. Returns `None` if the stream does
    /// not belong to the prefix, or to the topic's `partitions`. Fails if the caller may not read
    /// this partition.
    fn join(&self, partitions: u32, stream: &Arc<Stream>, misses: Misses) -> Result<Option<Joined>, Failure> {
        let min_offset = match &self.set {
            StreamSet::Prefix(_) => stream.info.source.map_or(0, |source| source.next_offset()),
            StreamSet::Topic { id, offsets, .. } => {
                let number = if stream.info.id == *id { 0 } else { split_partition(&stream.info.name).1 };
                if number >= partitions {
                    return Ok(None);
                }
                self.caller.check_stream(&stream.info.name, Access::Read)?;
                offsets.get(number as usize).copied().unwrap_or(0)
            }
        };
        Ok(Some(Joined { stream: Arc::clone(stream), min_offset: StreamOffset(min_offset), misses }))
    }

    fn topic<'a>(&self, replica: &'a Replica) -> Result<&'a Arc<Stream>, Failure> {
        let StreamSet::Topic { name, id, .. } = &self.set else { return Err(topic_gone()) };
        let topic = replica.streams().named(name).filter(|topic| topic.info.id == *id && !topic.info.is_dropped);
        let topic = topic.ok_or_else(topic_gone)?;
        self.reach.find(replica.streams(), name, Access::Read)?;
        Ok(topic)
    }

    /// Returns one page of the subscribed streams whose names sort after `after`, and whether more
    /// pages may follow. For a topic, the page has all partitions.
    fn page(&self, replica: &Replica, after: &str, misses: Misses) -> Result<(Vec<Joined>, bool), Failure> {
        let streams: Vec<_> = match &self.set {
            StreamSet::Prefix(prefix) => {
                self.reach.list(replica.streams(), Access::Read, prefix, after).take(PAGE_STREAMS).collect()
            }
            StreamSet::Topic { .. } => {
                let topic = self.topic(replica)?;
                (0..topic.partitions()).filter_map(|number| replica.streams().partition(topic, number)).collect()
            }
        };
        let joined = streams.iter().filter_map(|stream| self.join(u32::MAX, stream, misses).transpose());
        Ok((joined.collect::<Result<_, _>>()?, streams.len() == PAGE_STREAMS))
    }

    async fn list(self: &Arc<Members>, context: &NodeContext, misses: Misses) -> Result<Vec<Joined>, Failure> {
        let mut all: Vec<Joined> = Vec::new();
        loop {
            let after = all.last().map(|last| last.stream.info.name.clone()).unwrap_or_default();
            let members = Arc::clone(self);
            let (page, is_more) = inspect(&context.log, move |replica| members.page(replica, &after, misses)).await??;
            all.extend(page);
            if !is_more {
                return Ok(all);
            }
        }
    }

    /// The dropped streams of a prefix that had records at or after the log offset `from`. Call
    /// this after [`Members::list`], so that each stream is in one of the two results.
    async fn dropped_since(&self, context: &NodeContext, from: LogOffset) -> Result<Vec<Loss>, Failure> {
        if !matches!(self.set, StreamSet::Prefix(_)) {
            return Ok(Vec::new());
        }

        let drops = inspect(&context.log, |replica| replica.streams().recent_drops().clone()).await?;
        let is_member = |stream: &DroppedStream| {
            let is_named = |scope: &Scope| scope.allows(&stream.name, Access::Read);
            self.may_have(&stream.name) && (stream.is_derived || self.reach.scope().is_none_or(is_named))
        };
        let loss =
            |stream: &DroppedStream| Loss { stream: stream.name.to_string(), id: stream.id, to: stream.next_offset };
        Ok(drops.since(from, is_member).into_iter().map(loss).collect())
    }
}

/// The number of partitions of a topic, given the list of its streams.
fn partitions_of(streams: &[Joined]) -> u32 {
    streams.first().map_or(0, |topic| topic.stream.partitions())
}

/// Of the streams that have trimmed records which the subscription covers, the one whose last
/// trimmed record is the newest.
fn last_trimmed(streams: &[Joined]) -> Option<Arc<Stream>> {
    let trimmed = streams.iter().filter(|joined| joined.stream.first_offset() > joined.min_offset);
    trimmed.map(|joined| &joined.stream).max_by_key(|stream| stream.trimmed_ms()).cloned()
}

fn topic_gone() -> Failure {
    Failure::refused(ErrorCode::NotFound, "the topic no longer exists")
}

/// Opens a subscription to the streams in `set`, even if requested records were trimmed. An offset
/// in `start` is a log offset.
pub(crate) fn open<'a>(
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    set: StreamSet,
    start: StreamStart,
    request: &'a SubscribeRequest,
) -> BoxFuture<'a, Result<Opened<SetFeed>, Failure>> {
    Box::pin(async move {
        let misses = match (&set, start) {
            (_, StreamStart::Offset(_) | StreamStart::End) => Misses::FromPosition,
            (StreamSet::Topic { offsets, .. }, StreamStart::Beginning) if !offsets.is_empty() => Misses::FromMinOffset,
            // The client notes these earlier trims, so that it can ignore them when it resumes.
            _ if request.resume => Misses::FromPosition,
            _ => Misses::Nothing,
        };
        if let StreamSet::Topic { name, .. } = &set {
            check_stream(&context.log, caller, name, Access::Read).await?;
        }

        let members = Arc::new(Members { set, caller: caller.clone(), reach: Reach::of(caller) });
        let in_log = if matches!(start, StreamStart::Last(_)) { StreamStart::End } else { start };
        let mut from = start_offset(context, in_log, Expired::MayBeKept).await?;
        check_not_beyond(context, from, request).await?;

        let mut changes = context.streams.changes.reader(&members.set);
        let (horizon, _) = changes.read(|_| false);
        let streams = match members.list(context, misses).await {
            // This node may not know the topic yet.
            Err(failure) if failure.code == ErrorCode::NotFound => {
                read_index(&context.log).await?;
                members.list(context, misses).await?
            }
            listed => listed?,
        };

        let reads = StreamReads::new(context);
        if let StreamStart::Last(count) = start {
            from = find_last(&reads, LastRecords::new(streams.clone(), count, horizon)).await?;
        }

        let mut feed = SetFeed {
            context: Arc::clone(context),
            members,
            misses,
            reads,
            view: context.log.view.clone(),
            changes,
            partitions: partitions_of(&streams),
            horizon,
            cursor: SetCursor::new(from),
            reading: None,
            listing: None,
            tombstones: None,
            frames: Vec::new(),
            delivered: from,
            until: request.until.map_or(LogOffset::MAX, LogOffset),
            has_sent_caught_up: false,
            trimmed: None,
            last_trimmed: last_trimmed(&streams),
            charge: None,
            archive: ArchiveWatch::new(context),
        };
        feed.cursor.update(streams, horizon);
        feed.charge()?;
        if misses == Misses::FromPosition {
            feed.add_earlier_drops().await?;
        }
        Ok(Opened { from: from.0, feed })
    })
}

/// Finds the log offset at which the last N records of the subscribed streams begin. The search
/// runs in steps, so that a long search shares the disk with other reads and can be cancelled.
pub(crate) async fn find_last(reads: &StreamReads, mut search: LastRecords) -> Result<LogOffset, Failure> {
    loop {
        let step = move |reads: &StreamReads| (Waiter::Opening.run(|| search.step(&mut reads.entries())), search);
        let found;
        (found, search) = reads.spawn(LogOffset::ZERO, step).result().await?;
        if let Some(offset) = found.map_err(|error| reads.failure(&error))? {
            return Ok(offset);
        }
    }
}

impl SetFeed {
    /// Checks whether records that the subscriber asked for are already trimmed, and returns the
    /// first stream affected. The feed still reports this loss later, as one of its items.
    pub async fn first_loss(&mut self) -> Result<Option<Loss>, Failure> {
        if self.misses == Misses::Nothing {
            return Ok(None);
        }
        self.locate().await?;
        Ok(self.cursor.first_loss().cloned())
    }

    /// Finds each stream's next record, and so the records that were trimmed before it.
    async fn locate(&mut self) -> Result<(), Failure> {
        self.begin_read(None);
        self.end_read().await
    }

    /// Queues reports of the streams that were dropped with unread records before this feed began.
    async fn add_earlier_drops(&mut self) -> Result<(), Failure> {
        let dropped = self.members.dropped_since(&self.context, self.delivered).await?;
        if !dropped.is_empty() {
            // The trims come first, so that each name gets one report, which a client can
            // recognise.
            self.locate().await?;
            self.cursor.add_drops(dropped);
        }
        Ok(())
    }

    /// Whether one of the subscribed streams may have had a record with this offset and timestamp
    /// that has since been removed. The record of a prefix may have been in a dropped stream, so
    /// only another record in its place rules that out.
    pub(crate) async fn may_have_had(&self, log_offset: LogOffset, timestamp_ms: u64) -> Result<bool, Failure> {
        if matches!(self.members.set, StreamSet::Prefix(_)) {
            let records = self.context.storage.records.clone();
            let read = move |_: &StreamReads| Waiter::Hurried.run(|| records.frame_at(log_offset));
            let frame = self.reads.spawn(log_offset, read).result().await?.ok().flatten();
            return Ok(frame.is_none_or(|frame| frame.header().timestamp_ms == timestamp_ms));
        }

        let horizon = LogOffset(self.context.log.view.borrow().next_offset);
        let partitions = self.members.list(&self.context, Misses::Nothing).await?;
        let mut streams: Vec<_> = partitions.into_iter().map(|joined| joined.stream).collect();
        streams.retain(|stream| stream.may_have_had(StreamOffset::ZERO, timestamp_ms));

        let search = move |reads: &StreamReads| {
            Waiter::Opening.run(|| may_have_had_record(&mut reads.entries(), &streams, log_offset, horizon))
        };
        self.reads.spawn(log_offset, search).result().await?.map_err(|error| self.reads.failure(&error))
    }

    /// Counts the subscribed streams that have unread records against the node's limit on such
    /// streams. Fails if the limit is reached.
    fn charge(&mut self) -> Result<(), Failure> {
        let streams = self.cursor.pending();
        let caller = &self.members.caller.name;
        self.charge = None;
        if streams > FREE_STREAMS {
            self.charge = self.context.streams.set_budget.try_charge(caller, streams);
            let message = "the readers of topics and prefixes on this node are behind in too many streams; try again";
            self.charge.as_ref().ok_or_else(|| Failure::refused(ErrorCode::Unavailable, message))?;
        }
        Ok(())
    }

    /// Tells `cursor` which subscribed streams have changed. Then advances `horizon`, the log
    /// offset before which `cursor` knows every append.
    async fn refresh(&mut self) -> Result<(), Failure> {
        if self.listing.is_none() {
            let (horizon, changes) = self.changes.read(|name| self.members.may_have(name));
            if let Some(changes) = changes {
                self.apply(changes)?;
                self.horizon = horizon;
            } else {
                self.listing = Some((self.relist(), horizon));
            }
        }

        if let Some((listing, horizon)) = &mut self.listing {
            let horizon = *horizon;
            let listed = listing.result().await;
            self.listing = None;
            self.replace_streams(listed?);
            self.horizon = horizon;
        }
        self.charge()
    }

    fn list(&self, misses: Misses) -> Reading<Vec<Joined>> {
        let members = Arc::clone(&self.members);
        let context = Arc::clone(&self.context);
        Reading::of(async move { members.list(&context, misses).await })
    }

    /// Lists the streams again, for a reader that is too far behind to get their changes.
    fn relist(&self) -> Reading<Listing> {
        let members = Arc::clone(&self.members);
        let context = Arc::clone(&self.context);
        let known_end = self.horizon.max(self.delivered);
        Reading::of(async move {
            let streams = members.list(&context, Misses::FromPosition).await?;
            Ok(Listing { streams, dropped: members.dropped_since(&context, known_end).await? })
        })
    }

    fn replace_streams(&mut self, Listing { mut streams, mut dropped }: Listing) {
        let listed: HashSet<u64> = streams.iter().map(|joined| joined.stream.info.id).collect();
        self.partitions = partitions_of(&streams);
        self.cursor.remove(|id| !listed.contains(&id));
        if self.knows_all_appends() {
            let unread = self.cursor.pending_ids();
            streams.retain(|joined| unread.contains(&joined.stream.info.id));
            dropped.clear();
        }
        self.cursor.add_drops(dropped);
        self.cursor.update(streams, self.horizon);
    }

    /// Whether `cursor` knows every append before the read's end. Other streams then have no
    /// records for this reader, so their trims and drops are no losses.
    fn knows_all_appends(&self) -> bool {
        self.horizon >= self.until
    }

    fn apply(&mut self, changes: Vec<Change>) -> Result<(), Failure> {
        if changes.is_empty() {
            return Ok(());
        }

        let mut changed = HashMap::new();
        let mut dropped = HashSet::new();
        for Change { id, state, base } in changes {
            if let Some(state) = state.filter(|state| !self.members.excludes(state, base)) {
                changed.insert(id, state);
            } else {
                dropped.insert(id);
            }
        }

        if let StreamSet::Topic { id, .. } = &self.members.set {
            if dropped.contains(id) {
                return Err(topic_gone());
            }
            self.partitions = changed.get(id).map_or(0, |topic| topic.partitions()).max(self.partitions);
        }
        self.cursor.remove(|id| dropped.contains(&id));
        if self.knows_all_appends() {
            let unread = self.cursor.pending_ids();
            changed.retain(|id, _| unread.contains(id));
        }

        let mut streams = Vec::new();
        for (id, stream) in changed {
            let Some(joined) = self.members.join(self.partitions, &stream, Misses::FromPosition)? else { continue };
            if !dropped.contains(&id) {
                streams.push(joined);
            } else if stream.newest().offset() >= Some(self.cursor.next_offset()) {
                self.cursor.add_loss(Loss::of(&stream, stream.next_offset()));
            }
        }
        self.cursor.update(streams, self.horizon);
        Ok(())
    }

    /// Starts a read of about `max_bytes`. If `max_bytes` is `None`, the read only locates each
    /// stream's next record. The read runs inline if its entries are in memory, otherwise on the
    /// blocking pool.
    fn begin_read(&mut self, max_bytes: Option<usize>) -> Option<FinishedRead> {
        let next = self.cursor.next_offset();
        let horizon = self.horizon;
        let mut cursor = std::mem::replace(&mut self.cursor, SetCursor::new(next));
        let is_inline = max_bytes.is_some() && (cursor.pending() == 0 || self.reads.is_in_memory(next));
        let read = move |reads: &StreamReads| {
            let frames = match max_bytes {
                Some(max_bytes) => cursor.read(&mut reads.entries(), horizon, max_bytes),
                None => Waiter::Opening.run(|| cursor.open(&mut reads.entries(), horizon)).map(|()| Vec::new()),
            };
            FinishedRead { cursor, frames: frames.map_err(|error| reads.failure(&error)) }
        };

        if is_inline {
            return Some(read(&self.reads));
        }
        self.reading = Some(self.reads.spawn(next, read));
        None
    }

    /// Waits for the background read on the blocking pool to finish, if such a read is running.
    /// Cancel safe.
    async fn end_read(&mut self) -> Result<(), Failure> {
        let Some(reading) = &mut self.reading else { return Ok(()) };
        let read = reading.result().await;
        self.reading = None;
        self.accept(read?)
    }

    fn accept(&mut self, read: FinishedRead) -> Result<(), Failure> {
        self.frames = read.frames?;
        self.cursor = read.cursor;
        self.charge()
    }

    /// Returns the next item for the subscriber, if one is available without reading or waiting.
    fn ready(&mut self) -> Option<FeedItem> {
        if let Some(loss) = self.cursor.take_loss() {
            return Some(FeedItem::Trimmed { from: 0, to: self.trimmed.insert(loss).to.0 });
        }

        let before = self.delivered;
        let next_offset = self.cursor.next_offset();
        self.delivered = next_offset;
        if !self.frames.is_empty() {
            self.has_sent_caught_up = false;
            return Some(FeedItem::Frames(std::mem::take(&mut self.frames)));
        }
        if next_offset < self.until {
            return None;
        }

        // Send a progress item with the final log offset before sending `Done`, because the log's
        // last records may belong to streams outside this subscription.
        let is_new = !self.has_sent_caught_up || before < next_offset;
        self.has_sent_caught_up = true;
        Some(if is_new { FeedItem::Progress { next_offset: next_offset.0 } } else { FeedItem::Done })
    }

    /// Fails if, since the last call, compaction has removed a tombstone that the subscriber has
    /// not received yet.
    async fn check_tombstones(&mut self) -> Result<(), Failure> {
        if self.tombstones.is_none()
            && let Some(as_of) = self.archive.take_change(&self.context)
            && self.delivered < self.context.storage.records.list().front().min(self.until)
        {
            self.tombstones = Some((self.list(Misses::Nothing), as_of));
        }
        let Some((listing, as_of)) = &mut self.tombstones else { return Ok(()) };
        let as_of = *as_of;
        let streams = listing.result().await;
        self.tombstones = None;

        for Joined { stream, min_offset, .. } in streams? {
            let Some(removals) = stream.removals().filter(|removals| removals.tombstones_as_of > as_of) else {
                continue;
            };
            if removals.in_log.tombstones_end > self.delivered.0 && removals.in_stream.tombstones_end > min_offset.0 {
                return Err(removals.in_log.missed_tombstone());
            }
        }
        Ok(())
    }
}

impl Source for SetFeed {
    async fn read(&mut self, max_bytes: usize) -> Result<Option<FeedItem>, Failure> {
        loop {
            self.end_read().await?;
            self.check_tombstones().await?;
            if let Some(item) = self.ready() {
                return Ok(Some(item));
            }

            check_not_diverged(&self.view.borrow_and_update())?;
            self.refresh().await?;
            if self.delivered < self.horizon {
                if let Some(read) = self.begin_read(Some(max_bytes)) {
                    self.accept(read)?;
                }
            } else if !self.cursor.has_losses() {
                let is_new = !std::mem::replace(&mut self.has_sent_caught_up, true);
                return Ok(is_new.then_some(FeedItem::CaughtUp { next_offset: self.delivered.0 }));
            }
        }
    }

    async fn changed(&mut self) -> Result<(), Failure> {
        if self.until < LogOffset::MAX {
            return self.view.changed().await.map_err(|_| stopping());
        }

        // Wake only for changes of the subscribed streams. Appends to other streams can wait: a
        // later heartbeat moves the subscriber's offset past them.
        self.changes.changed().await;
        Ok(())
    }

    fn next_offset(&self) -> u64 {
        self.delivered.0
    }
}

impl Shareable for SetFeed {
    fn key(&self) -> SourceKey {
        let Members { set, caller, .. } = &*self.members;
        let is_filtered = caller.scope.is_some() && matches!(set, StreamSet::Prefix(_));
        let reader = is_filtered.then(|| Arc::clone(&caller.name));
        SourceKey::Set { set: set.clone(), scope: caller.scope.clone(), reader }
    }

    fn is_following(&self) -> bool {
        let view = *self.view.borrow();
        let is_in_log = !view.diverged && self.delivered >= LogOffset(view.first_offset);
        let is_idle = self.delivered == self.horizon && self.cursor.pending() == 0 && !self.cursor.has_losses();
        is_in_log && is_idle && self.listing.is_none() && self.tombstones.is_none() && self.until == LogOffset::MAX
    }

    fn bookmark(&self) -> Option<Bookmark> {
        Some(Bookmark::Set { next_change: self.changes.next, partitions: self.partitions })
    }

    fn pass(&mut self, batch: &Batch) {
        let Bookmark::Set { next_change, partitions } = batch.after else {
            unreachable!("a set's tail has that set's bookmarks")
        };
        self.changes.next = next_change;
        self.partitions = partitions;

        self.horizon = LogOffset(batch.to);
        self.delivered = self.horizon;
        self.cursor = SetCursor::new(self.horizon);
        self.has_sent_caught_up = false;
    }
}
