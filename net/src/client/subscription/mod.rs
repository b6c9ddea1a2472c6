//! Subscriptions: deliver every record exactly once and in order, whatever happens to nodes and
//! connections.
//!
//! Each subscription has a task that reads frames, verifies them, and sends them over a channel
//! with a size limit in bytes. While the channel is full, the task does not read its stream, and
//! QUIC's flow control stops the node. After a lost connection, the task continues at the next
//! offset, on any node. [`Position`] maintains these invariants:
//!
//! - exactly the offsets `[from, until)` are delivered, in order, except for ranges reported by an
//!   [`Item::Trimmed`], and gaps that an [`Item::Progress`] passes;
//! - the frames of a stream are contiguous. A gap, an overlap or a wrong checksum ends the
//!   subscription with an error.

pub(crate) mod earlier_trims;
pub(crate) mod endless;
pub(crate) mod entry_records;
mod named_stream;
pub(crate) mod options;
pub(crate) mod position;
pub(crate) mod reader;
pub(crate) mod replay;
pub(crate) mod stream_sets;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_core::future::BoxFuture;
use graven_frame::{Body, Frame};
use graven_protocol::feed::{ITEM_BYTES, ItemHead, Start, SubscribeRequest};
use graven_protocol::positions::RecordId;
use graven_protocol::stream_sets::{STREAM_SETS_LEVEL, StreamSet};
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use self::earlier_trims::EarlierTrims;
use self::endless::Endless;
use self::entry_records::Records;
use self::named_stream::start_in;
use self::position::Position;
use self::reader::{End, Reader, SILENCE_TIMEOUT};
use self::replay::{AtEnd, Replay};
use super::calls::Budget;
use super::calls::runtime::vanished;
use super::connection::link::{Link, TransportChoice};
use super::connection::rotation::Rotation;
use super::snapshots::{Download, SnapshotItem};
use super::streams::stream_start;
use super::{Client, Inner, RequestError, StreamError, SubscribeOptions};
use crate::byte_budget::{ByteBudget, Charge};
use crate::task;
use crate::transport::CATCH_UP_BYTES;

/// An item of a subscription.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Item {
    /// Records with consecutive offsets. They directly follow the previous item,
    /// except in a subscription to a topic or a prefix, which skips the log's other records.
    Records(Records),
    /// The records `from..to` were deleted by a trim of the log, or by a trim or the compaction of
    /// the subscribed stream. The next record has the offset `to`.
    Trimmed { from: u64, to: u64 },
    /// The snapshot requested with [`Start::Snapshot`], delivered as the first item. The subscriber
    /// should replace its state with the snapshot. A newer snapshot is delivered if the subscriber
    /// falls so far behind that its next records are trimmed.
    Snapshot(SnapshotItem),
    /// A heartbeat: there are no new records, and all records before this offset were delivered.
    /// In the whole log, it also passes the gaps that dropped, trimmed and compacted streams leave.
    Progress { next_offset: u64 },
    /// The subscription has caught up: it has delivered every record that the serving node knew to
    /// be committed.
    CaughtUp { next_offset: u64 },
    /// Sent in a subscription to a topic or a prefix when undelivered records of `stream` were
    /// trimmed or deleted. The lost records are those before the stream offset `to`. May be
    /// repeated after a reconnect to another node.
    StreamTrimmed { stream: String, to: u64 },
}

/// A subscription to the log. Read it with [`Subscription::next`] or as a [`Stream`].
///
/// It ends when [`SubscribeOptions::until`] is reached, and after an error.
#[derive(Debug)]
pub struct Subscription {
    items: mpsc::Receiver<(Delivery, Charge)>,
    notices: Option<mpsc::Receiver<String>>,
    from: u64,
    stream_id: Option<u64>,
    tombstones_end: Option<u64>,
    task: AbortHandle,
    /// Set by the task when it has delivered its last item.
    has_ended: Arc<AtomicBool>,
    /// Keeps the client's connections open.
    _inner: Arc<Inner>,
}

type Delivery = Result<Item, StreamError>;

impl Subscription {
    /// Waits for the next item; `None` once the subscription has reached its end offset or has
    /// failed.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Item, StreamError>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// The next item, if it has arrived already.
    pub fn try_next(&mut self) -> Option<Result<Item, StreamError>> {
        match self.items.try_recv() {
            Ok((item, _)) => Some(item),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => self.early_end(),
        }
    }

    /// Returns an error, once, if the task has vanished before the subscription's end.
    fn early_end(&self) -> Option<Delivery> {
        let has_ended = self.has_ended.swap(true, Ordering::AcqRel);
        (!has_ended).then(|| Err(vanished(Outcome::Refused).into()))
    }

    /// The offset at which the subscription began. If the start was given as a time or as the end
    /// of the log, this is the offset that it resolved to.
    #[must_use]
    pub fn from(&self) -> u64 {
        self.from
    }

    /// The id of the subscribed named stream; `None` in a subscription to the log. To resume later,
    /// store this id with the offset, and pass it as [`SubscribeOptions::stream_id`].
    #[must_use]
    pub fn stream_id(&self) -> Option<u64> {
        self.stream_id
    }

    /// The offset after the last tombstone that compaction has removed. The value is determined
    /// once, when the subscription begins. A reader that resumes before this offset may keep a
    /// deleted key, and should read from the start. `None` if no stream is compacted, or without
    /// [`SubscribeOptions::check_tombstones`].
    #[must_use]
    pub fn tombstones_end(&self) -> Option<u64> {
        self.tombstones_end
    }

    /// Returns and clears the pending messages for the user. They say which nodes were lost, and
    /// where the subscription continued. At most 16 messages are buffered; further messages are
    /// dropped. A last message is added if a [moving end](SubscribeOptions::moving_end) could not
    /// be confirmed.
    pub fn take_notices(&mut self) -> Vec<String> {
        let Some(notices) = &mut self.notices else { return Vec::new() };
        std::iter::from_fn(|| notices.try_recv().ok()).collect()
    }

    /// Hands out the channel of messages about lost nodes, so that another task can await them
    /// instead of polling [`Subscription::take_notices`]. `None` after the first call.
    pub fn notices(&mut self) -> Option<mpsc::Receiver<String>> {
        self.notices.take()
    }
}

impl Stream for Subscription {
    type Item = Result<Item, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // The tuple's second field reserves buffer space for the item. Dropping it frees that
        // space, so that the background task can read more.
        Poll::Ready(ready!(self.items.poll_recv(cx)).map(|(item, _)| item).or_else(|| self.early_end()))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Opens a subscription. Returns when a node has accepted it.
pub(super) async fn open(inner: Arc<Inner>, options: SubscribeOptions) -> Result<Subscription, Failure> {
    inner.pool.call(begin(inner.clone(), options, None)).await
}

/// Like [`open`], for a subscription that no outage ends.
pub(super) async fn open_endless(
    inner: Arc<Inner>,
    options: SubscribeOptions,
    endless: Endless,
) -> Result<Subscription, Failure> {
    inner.pool.call(begin(inner.clone(), options, Some(endless))).await
}

fn begin(
    inner: Arc<Inner>,
    mut options: SubscribeOptions,
    endless: Option<Endless>,
) -> BoxFuture<'static, Result<Subscription, Failure>> {
    Box::pin(async move {
        let stream_id = match &options.set {
            Some(StreamSet::Topic { id, .. }) => Some(*id),
            _ => options.stream.as_ref().map(|stream| stream.id),
        };
        if options.stream_id.is_some() && stream_id.is_none() {
            return Err(Failure::refused(ErrorCode::Usage, "a subscription to the whole log takes no stream id"));
        }

        let client = Client { inner: inner.clone() };
        let replay = Replay::begin(client, &mut options).await.map_err(RequestError::into_failure)?;
        let mut task_state = SubscriptionTask::new(inner.clone(), options, replay, endless);
        let snapshot = task_state.snapshot().await?;
        let reader = task_state.connect().await?;
        if task_state.options.unpins {
            task_state.options.node = None;
        }
        let tombstones_end = task_state.replay.as_ref().and_then(Replay::tombstones_end);

        let from = task_state.next_offset();
        let is_beginning = matches!(task_state.options.start, Start::Beginning) && task_state.options.set.is_none();
        let trimmed = (is_beginning && from > 0).then_some(Item::Trimmed { from: 0, to: from });

        let (items, received) = mpsc::channel(ITEMS);
        let (notices, noticed) = mpsc::channel(NOTICES + 1);
        let out = Out { items, notices, budget: ByteBudget::new(task_state.options.window_bytes) };
        if let Some(trimmed) = trimmed {
            out.deliver(Ok(trimmed), 0).await;
        }

        // The task holds a reference to the client, which keeps its connections open. Dropping the
        // subscription aborts the task.
        let has_ended = Arc::new(AtomicBool::new(false));
        let ends = has_ended.clone();
        let run = async move {
            task_state.run(snapshot, reader, &out).await;
            ends.store(true, Ordering::Release);
        };
        let task = task::spawn(run).abort_handle();
        Ok(Subscription {
            items: received,
            notices: Some(noticed),
            from,
            stream_id,
            tombstones_end,
            task,
            has_ended,
            _inner: inner,
        })
    })
}

/// The channels on which the background task passes items and notices to the [`Subscription`].
struct Out {
    items: mpsc::Sender<(Delivery, Charge)>,
    notices: mpsc::Sender<String>,
    budget: Arc<ByteBudget>,
}

impl Out {
    /// Passes an item to the user, after waiting for `bytes` of buffer space. Returns `false` if
    /// the subscription was dropped.
    async fn deliver(&self, item: Delivery, bytes: usize) -> bool {
        let charge = self.budget.charge(bytes).await;
        self.items.send((item, charge)).await.is_ok()
    }

    /// Passes the error that ends the subscription to the user.
    async fn fail(&self, failure: Failure) {
        self.deliver(Err(failure.into()), ITEM_COST_BYTES).await;
    }
}

struct SubscriptionTask {
    inner: Arc<Inner>,
    options: SubscribeOptions,
    position: Position,
    nodes: Rotation,
    /// The time from which the reconnect timeout is measured: when the last item arrived, or when a
    /// QUIC stream that had delivered items was lost.
    progress: Instant,
    /// Set once a node has accepted the subscription. The next offset is then known to be valid, so
    /// a lagging node must wait until it has that offset, instead of refusing the subscription.
    begun: bool,
    /// Nodes whose log is damaged at the subscription's next offset. These nodes are avoided until
    /// records arrive again.
    damaged: BTreeSet<String>,
    earlier_trims: EarlierTrims,
    replay: Option<Replay>,
    endless: Option<Endless>,
}

impl SubscriptionTask {
    fn new(
        inner: Arc<Inner>,
        options: SubscribeOptions,
        replay: Option<Replay>,
        endless: Option<Endless>,
    ) -> SubscriptionTask {
        let next = match options.start {
            Start::Offset(offset) => Some(offset),
            _ => None,
        };
        let position =
            Position { next, until: options.until, next_entry_offset: None, has_gaps: options.set.is_some() };
        SubscriptionTask {
            earlier_trims: EarlierTrims::new(&options),
            inner,
            options,
            position,
            nodes: Rotation::default(),
            progress: Instant::now(),
            begun: false,
            damaged: BTreeSet::new(),
            replay,
            endless,
        }
    }

    /// If the subscription starts at a [`Start::Snapshot`], opens that snapshot and sets the
    /// position to the snapshot's offset. Returns `None` for any other start.
    async fn snapshot(&mut self) -> Result<Option<SnapshotItem>, Failure> {
        let Start::Snapshot(name) = &self.options.start else { return Ok(None) };
        let download = Download::open(&self.inner, name).await?;
        self.position.next = Some(download.info.offset);
        // Subscribe as if resuming. A lagging node then waits until it has the snapshot's offset,
        // instead of rejecting that offset as beyond the end of the log.
        self.begun = true;
        Ok(Some(SnapshotItem::new(download)))
    }

    /// Called when the subscription's next record was trimmed. Finds a snapshot beyond the current
    /// position, and fails if no such snapshot appears within the timeout.
    async fn newer_snapshot(&mut self, mut cause: Failure) -> Result<SnapshotItem, Failure> {
        let Start::Snapshot(name) = self.options.start.clone() else { return Err(cause) };
        let deadline = Instant::now() + self.inner.pool.timeout;
        while Instant::now() < deadline {
            match Download::open(&self.inner, &name).await {
                Ok(download) if Some(download.info.offset) > self.position.next => {
                    self.position.next = Some(download.info.offset);
                    self.position.next_entry_offset = None;
                    return Ok(SnapshotItem::new(download));
                }
                // The node that answered has only an older snapshot so far. Tries again.
                Ok(_) => {}
                Err(failure) => cause = failure,
            }
            self.inner.pool.pause().await;
        }
        Err(cause)
    }

    async fn run(mut self, mut snapshot: Option<SnapshotItem>, mut reader: Reader, out: &Out) {
        loop {
            if let Some(snapshot) = snapshot.take()
                && !out.deliver(Ok(Item::Snapshot(snapshot)), ITEM_COST_BYTES).await
            {
                return;
            }

            let link = reader.link.clone();
            let opened = Instant::now();
            let lost = match self.read(reader, out).await {
                End::Done => match self.maybe_move_end(&link.name, out).await {
                    Ok(Some(further)) => {
                        reader = further;
                        continue;
                    }
                    Ok(None) => return,
                    Err(failure) => return out.fail(failure).await,
                },
                // For a named stream, `closed` is the normal end: every record was delivered.
                End::Failed(failure) if failure.code == ErrorCode::Closed && self.options.stream.is_some() => return,
                End::Failed(failure) if self.accepts_missed_tombstone(&failure) => failure.message,
                End::Failed(failure) => return out.fail(failure).await,
                End::Lost(sentence) => sentence,
                End::NeedsSnapshot(failure) => match self.newer_snapshot(failure).await {
                    Ok(newer) => {
                        let sentence =
                            format!("records before the newer snapshot at offset {} are trimmed", newer.offset);
                        snapshot = Some(newer);
                        sentence
                    }
                    Err(failure) => return out.fail(failure).await,
                },
                End::Damaged(failure) => match self.exclude_damaged(&link.name, failure) {
                    Ok(sentence) => sentence,
                    Err(failure) => return out.fail(failure).await,
                },
            };

            if self.progress > opened {
                self.progress = Instant::now();
            } else {
                // Backs off before reconnecting, because the node accepted the subscription but
                // sent nothing.
                self.inner.pool.pause().await;
            }
            self.nodes.on_attempt(&link.name);
            reader = match self.reconnect(link.lost(&lost)).await {
                Ok(reader) => reader,
                Err(failure) => return out.fail(failure).await,
            };

            let next = self.next_offset();
            let notice = format!("{}; continued at offset {next} from node {}", link.lost(&lost), reader.link.name);
            // Drop this message for the user if too many earlier ones are unread. The channel's
            // last slot is kept for the warning of `maybe_move_end` that keys may be missing.
            // The end of a connection that was renewed is no loss.
            if out.notices.capacity() > 1 && !*link.is_replaced.borrow() {
                let _ = out.notices.try_send(notice);
            }
        }
    }

    /// Decides whether to read beyond `until`, if [`SubscribeOptions::moving_end`] is set.
    /// Compaction may have replaced a key's record by a newer one beyond `until`. A read that ends
    /// at `until` would then miss that key. Returns a reader for the added range; `None` if the
    /// read is complete.
    async fn maybe_move_end(&mut self, node: &str, out: &Out) -> Result<Option<Reader>, Failure> {
        let Some(end) = self.options.until.filter(|_| self.options.moving_end) else { return Ok(None) };
        let Some(replay) = &mut self.replay else { return Ok(None) };
        let next_end = match replay.at_end(node, end).await? {
            AtEnd::ContinueTo(next_end) => next_end,
            AtEnd::Finish => return Ok(None),
            AtEnd::FinishUnconfirmed => {
                let notice = "the read lost its node, and no leader answers; if compaction was turned on during the \
                    read, keys may be missing";
                let _ = out.notices.try_send(notice.to_owned());
                return Ok(None);
            }
        };

        if self.position.has_gaps {
            // Resume at `end`, the previous value of `until`. The node may have reported progress
            // beyond `end`, but it has sent no records from `end` on.
            self.position.next = Some(end);
        }
        self.options.until = Some(next_end);
        self.position.until = Some(next_end);
        self.progress = Instant::now();
        self.connect().await.map(Some)
    }

    fn accepts_missed_tombstone(&self, failure: &Failure) -> bool {
        self.endless.is_some() && self.options.skip_trimmed && failure.number("tombstones_end").is_some()
    }

    /// Like [`SubscriptionTask::connect`], after the node was lost because of `cause`. An endless
    /// subscription keeps trying beyond the timeout.
    async fn reconnect(&mut self, mut cause: String) -> Result<Reader, Failure> {
        loop {
            let Some(endless) = &self.endless else { return self.connect().await };
            endless.on_lost(cause);

            match self.connect().await {
                Err(failure) if self.inner.pool.is_outage(&failure) => cause = failure.message,
                connected => {
                    if let Some(endless) = self.endless.as_ref().filter(|_| connected.is_ok()) {
                        endless.on_resumed();
                    }
                    return connected;
                }
            }
            self.progress = Instant::now();
        }
    }

    /// Subscribes at the current position, on the node that the user selected or else on any node.
    /// Retries until the timeout.
    async fn connect(&mut self) -> Result<Reader, Failure> {
        let pool = self.inner.pool.clone();
        let deadline = self.progress + pool.timeout;
        let mut last_error = None;
        loop {
            match tokio::time::timeout_at(deadline, self.try_connect()).await {
                Ok(Ok(reader)) => return Ok(reader),
                Ok(Err(End::Failed(failure))) => return Err(failure),
                Ok(Err(End::Lost(sentence))) => {
                    self.nodes.on_failure(&sentence);
                    last_error = Some(sentence);
                }
                Ok(Err(End::Damaged(failure))) => {
                    let node = self.nodes.last.clone();
                    last_error = Some(self.exclude_damaged(&node, failure)?);
                }
                Ok(Err(End::NeedsSnapshot(failure))) => return Err(failure),
                Ok(Err(End::Done)) | Err(_) => {}
            }

            if Instant::now() >= deadline {
                self.nodes.check_limit(Duration::ZERO)?;
            }
            pool.before_retry(deadline, || pool.no_node("sent the log", last_error.take())).await?;
        }
    }

    /// Stops using `node`, whose log is damaged at the current position, so that another node is
    /// tried. Returns `failure` as an error if the user selected this node, or if the node has
    /// reported the damage before.
    fn exclude_damaged(&mut self, node: &str, failure: Failure) -> Result<String, Failure> {
        if self.options.node.is_some() || !self.damaged.insert(node.to_owned()) {
            return Err(failure);
        }
        Ok(failure.message)
    }

    async fn try_connect(&mut self) -> Result<Reader, End> {
        let pool = &self.inner.pool;
        let link = match &self.options.node {
            Some(node) => pool.link_to(node).await,
            None => {
                // Once all intact nodes were tried, they still come before the damaged ones.
                let has_untried =
                    pool.names().iter().any(|name| !self.nodes.avoids(name) && !self.damaged.contains(name));
                let is_tried = |name: &str| if has_untried { self.nodes.avoids(name) } else { self.nodes.last == name };
                let avoid = |name: &str| is_tried(name) || self.damaged.contains(name);
                pool.any_link_for(TransportChoice::Quic, avoid).await
            }
        };
        let link = link.map_err(|failure| match failure.code {
            ErrorCode::Unavailable => End::Lost(failure.message),
            // The refusal is treated as temporary, because another node may accept the client's
            // certificate. The retry loop gives up once every node has failed.
            ErrorCode::Unauthenticated if self.options.node.is_none() => End::Lost(failure.message),
            _ => End::Failed(failure),
        })?;

        self.nodes.on_attempt(&link.name);
        if self.options.set.is_some() && link.feature_level < STREAM_SETS_LEVEL {
            return Err(End::Lost(format!("node {} cannot read topics and prefixes; upgrade it first", link.name)));
        }

        let pool = pool.clone();
        let node = self.options.node.clone();
        let opening = pool.unless_node_is_stale(&link, node.as_deref(), self.open_reader(link.clone()));
        let opened = tokio::time::timeout(ACCEPT_TIMEOUT, opening).await;
        let opened = opened.map_err(|_| End::Lost("the subscription was not answered".to_owned()))?;
        let (reader, from) = opened.map_err(|cause| End::Lost(cause.to_string()))??;

        self.position.begin(from);
        self.begun = true;
        self.nodes = Rotation::default();
        Ok(reader)
    }

    /// Subscribes at the current position over `link`. With the option `check_tombstones`, fails if
    /// compaction has meanwhile removed a tombstone that was not read yet.
    async fn open_reader(&mut self, link: Arc<Link>) -> Result<(Reader, u64), End> {
        if !self.begun
            && let Some(replay) = &mut self.replay
        {
            replay.take_baseline(&link).await.map_err(End::of)?;
        }

        if let Some(last) = self.endless.as_ref().and_then(|endless| endless.last) {
            let client = Client { inner: self.inner.clone() };
            client.check_position(&self.options, last).await.map_err(End::of)?;
        }

        let seat = self.inner.pool.seat(&link, Budget::Waiting).await.map_err(|failure| End::Lost(failure.message))?;
        let opened = Reader::open(seat, &self.request()).await?;
        if let Some(replay) = &mut self.replay
            && let Some(next) = self.position.next
        {
            replay.check_tombstones(&link.name, next).await.map_err(End::of)?;
        }
        Ok(opened)
    }

    /// The offset of the next record to deliver; 0 until the subscription's start is known.
    fn next_offset(&self) -> u64 {
        self.position.next.unwrap_or_default()
    }

    fn request(&self) -> SubscribeRequest {
        let start = self.position.next.map_or_else(|| self.options.start.clone(), Start::Offset);
        SubscribeRequest {
            start: match (&self.options.stream, &self.options.set) {
                (Some(stream), _) => start_in(stream, &start),
                (None, Some(set)) => Start::Set { set: set.clone(), start: stream_start(&start) },
                (None, None) => start,
            },
            until: self.options.until,
            skip_trimmed: self.options.skip_trimmed,
            resume: self.begun || self.earlier_trims.is_collecting,
        }
    }

    /// Resubscribes at the same node over a new connection with larger flow-control windows. `None`
    /// if that fails, in which case the old, slower connection still works.
    async fn dedicated_link(&mut self, link: &Link) -> Option<Reader> {
        let opened = async {
            let link = self.inner.pool.dedicated_link(link).await.ok()?;
            self.open_reader(link).await.ok()
        };
        let (reader, from) = tokio::time::timeout(ACCEPT_TIMEOUT, opened).await.ok()??;
        self.position.begin(from);
        Some(reader)
    }

    async fn read(&mut self, mut reader: Reader, out: &Out) -> End {
        // Counts the bytes received while catching up with the log. Above a threshold, a
        // subscription to a distant node moves to a connection with larger flow-control windows.
        // `None` once that decision is made.
        let mut catch_up_bytes = Some(0);
        while !self.position.is_done() {
            let head = match self.head(&mut reader).await {
                Ok(head) => head,
                Err(end) => return end,
            };
            self.progress = Instant::now();

            let skips_gaps = self.options.skip_gaps || self.options.stream.is_none();
            let is_skipped_gap = skips_gaps && matches!(head, ItemHead::Gap { .. });
            let (item, bytes) = match head {
                ItemHead::Frame { len } => match self.frame(&mut reader, len).await {
                    Ok(Some(item)) => (item, len),
                    Ok(None) => continue,
                    Err(end) => return end,
                },
                ItemHead::Trimmed { to, .. } | ItemHead::Gap { to, .. }
                    if !is_skipped_gap && self.needs_snapshot(to) =>
                {
                    let message = format!("records before offset {to} are trimmed, and there is no newer snapshot");
                    return End::NeedsSnapshot(Failure::refused(ErrorCode::Trimmed, message).with("first_offset", to));
                }
                ItemHead::Trimmed { from, to } | ItemHead::Gap { from, to } => match self.position.trimmed(from, to) {
                    Some(missed) if is_skipped_gap => (Item::Progress { next_offset: missed.end }, 0),
                    Some(missed) => (Item::Trimmed { from: missed.start, to: missed.end }, 0),
                    None => continue,
                },
                ItemHead::StreamTrimmed { len, to } => match reader.bytes(len).await {
                    Ok(name) => (Item::StreamTrimmed { stream: String::from_utf8_lossy(&name).into_owned(), to }, len),
                    Err(end) => return end,
                },
                ItemHead::Progress { next_offset } => {
                    self.position.maybe_pass(next_offset);
                    if self.has_missed_leader_change(&reader.link) {
                        return End::Lost("it is disconnected from the leader".to_owned());
                    }
                    (Item::Progress { next_offset: self.next_offset() }, 0)
                }
                ItemHead::CaughtUp { next_offset } => {
                    self.position.maybe_pass(next_offset);
                    if self.position.next.is_some_and(|next| next < next_offset) {
                        return End::Failed(
                            reader.damage(self.next_offset(), "it skipped records before the end of the log"),
                        );
                    }
                    (Item::CaughtUp { next_offset: self.next_offset() }, 0)
                }
                ItemHead::Begin { .. } => {
                    return End::Failed(reader.damage(self.next_offset(), "an unexpected second start"));
                }
                ItemHead::Done => {
                    return End::Failed(reader.damage(self.next_offset(), "it ended before the requested end"));
                }
                ItemHead::Failed { len } => return reader.failure(len).await,
            };

            if self.earlier_trims.absorbs(&item) {
                continue;
            }
            if let Item::Records(records) = &item {
                self.damaged.clear();
                if let Some(endless) = &mut self.endless {
                    let timestamp = records.frame.header().timestamp_ms;
                    endless.last = Some(RecordId { offset: records.last(), timestamp });
                }
            }
            if !out.deliver(Ok(item), bytes + ITEM_COST_BYTES).await {
                return End::Done;
            }

            catch_up_bytes = catch_up_bytes.map(|total| if bytes == 0 { 0 } else { total + bytes });
            if catch_up_bytes.is_some_and(|total| total > CATCH_UP_BYTES) {
                catch_up_bytes = None;
                if reader.link.long_path_bytes().is_some() {
                    reader = self.dedicated_link(&reader.link).await.unwrap_or(reader);
                }
            }
        }
        End::Done
    }

    /// Waits for the header of the next item. Gives up on a silent node after [`SILENCE_TIMEOUT`],
    /// or sooner if the node has missed a leader change and so is dead or partitioned.
    async fn head(&self, reader: &mut Reader) -> Result<ItemHead, End> {
        if reader.has(ITEM_BYTES) {
            return reader.head().await;
        }

        let link = reader.link.clone();
        tokio::select! {
            biased;
            head = self.unless_node_is_stale(&link, reader.head()) => head,
            () = tokio::time::sleep(SILENCE_TIMEOUT) => Err(End::Lost(format!("silent for {} s", SILENCE_TIMEOUT.as_secs()))),
        }
    }

    async fn unless_node_is_stale<T>(&self, link: &Link, read: impl Future<Output = Result<T, End>>) -> Result<T, End> {
        self.inner
            .pool
            .unless_node_is_stale(link, self.options.node.as_deref(), read)
            .await
            .map_err(|cause| End::Lost(cause.to_string()))?
    }

    /// Reads and verifies a frame; `None` if it contains no requested record.
    async fn frame(&mut self, reader: &mut Reader, len: usize) -> Result<Option<Item>, End> {
        let link = reader.link.clone();
        let (head, body) = self.unless_node_is_stale(&link, reader.frame(len)).await?;
        let next = self.next_offset();
        let damage = |what: &str| End::Failed(reader.damage(next, what));

        let header = graven_frame::decode_header(&head).map_err(|cause| damage(&cause.to_string()))?;
        if header.frame_len() != len {
            return Err(damage("a frame's length differs from its item's"));
        }
        let frame = Frame::from_parts(&head, Body::from_chunks(body)).map_err(|cause| damage(&cause.to_string()))?;
        frame.verify(None).and_then(|()| frame.check_groups()).map_err(|cause| damage(&cause.to_string()))?;

        let range = self.position.frame(&frame).map_err(|cause| damage(&cause.to_string()))?;
        let Some(range) = range else { return Ok(None) };

        // A start in the future resolves to the present end. Only the client can skip the records
        // in between, because it resumes at another node with an offset alone.
        if matches!(self.options.start, Start::Time(since_ms) if header.timestamp_ms < since_ms) {
            return Ok(Some(Item::Progress { next_offset: range.end }));
        }
        Ok(Some(Item::Records(Records { frame, from: range.start, to: range.end })))
    }

    /// Whether the subscription started from a snapshot, and its next record is below the log's
    /// `first_offset`. Such a subscription continues from a newer snapshot.
    fn needs_snapshot(&self, first_offset: u64) -> bool {
        let wants_snapshot = matches!(self.options.start, Start::Snapshot(_));
        wants_snapshot && self.position.next.is_none_or(|next| next < first_offset)
    }

    /// Whether the node of `link` is in an older term than the known leader, and so gets no new
    /// records. Always `false` if the user chose the node.
    fn has_missed_leader_change(&self, link: &Link) -> bool {
        let known = self.inner.pool.view().borrow().clone();
        self.options.node.is_none() && known.leader.is_some() && link.view.borrow().term < known.term
    }
}

/// Maximum number of items that a subscription buffers. The option `window_bytes` limits the total
/// size of those items.
const ITEMS: usize = 256;
/// Maximum number of buffered user messages about lost nodes. Further messages are dropped.
const NOTICES: usize = 16;
/// Bytes that each item counts against the subscription's buffer limit, in addition to its payload.
const ITEM_COST_BYTES: usize = 256;
/// How long a node may take to accept a subscription. If the subscription starts at a timestamp,
/// the node must search its log first.
pub(super) const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
