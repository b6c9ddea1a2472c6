//! Subscriptions: deliver every record exactly once and in order, whatever happens to nodes and
//! connections.
//!
//! Each subscription has a task that reads frames, verifies them, and sends them over a channel
//! with a size limit in bytes. While the channel is full, the task does not read its stream, and
//! QUIC's flow control stops the node. After a lost connection, the task continues at the next
//! offset, on any node. [`Position`] maintains these invariants:
//!
//! - exactly the offsets `[from, until)` are delivered, in order, except for ranges reported by an
//!   [`Item::Trimmed`];
//! - the frames of a stream are contiguous. A gap, an overlap or a wrong checksum ends the
//!   subscription with an error.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use graven_frame::{Body, Frame, Kind};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::dial::Link;
use super::reader::{End, Reader, SILENCE_TIMEOUT};
use super::snapshot::{Download, SnapshotItem};
use super::streams::start_in;
use super::{Inner, StreamError};
use crate::byte_budget::{ByteBudget, Charge};
use crate::protocol::feed::{ItemHead, Start, SubscribeRequest};
use crate::protocol::streams::{StreamHead, is_of_stream};
use crate::protocol::{ErrorCode, Failure};
use crate::transport::CATCH_UP_BYTES;

/// An item of a subscription.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Item {
    /// Records with consecutive offsets, which continue the earlier ones.
    Records(Records),
    /// The records `from..to` were trimmed. The next record has the offset `to`.
    Trimmed { from: u64, to: u64 },
    /// The snapshot of [`Start::Snapshot`]: the state after all records before its offset, which
    /// replaces all earlier items. It is the first item. A newer one follows if the subscription
    /// was so slow that its next records were trimmed.
    Snapshot(SnapshotItem),
    /// A heartbeat: there are no new records, and all before this offset were delivered.
    Progress { next_offset: u64 },
    /// Every record that was committed when the node sent this item was delivered.
    CaughtUp { next_offset: u64 },
}

/// Records received in one frame. Clones share the bytes.
#[derive(Debug, Clone)]
pub struct Records {
    frame: Frame,
    from: u64,
    to: u64,
}

impl Records {
    /// The records of `frame` from the offset `from` on; `None` if there are none.
    ///
    /// # Errors
    /// The append groups in the frame are malformed.
    pub fn of_frame(frame: Frame, from: u64) -> Result<Option<Records>, graven_frame::FrameError> {
        frame.check_groups()?;
        let (from, to) = (from.max(frame.header().base_offset), frame.next_offset());
        Ok((from < to).then_some(Records { frame, from, to }))
    }

    /// The records in order.
    #[must_use]
    pub fn iter(&self) -> RecordsIter<'_> {
        RecordsIter {
            records: self.frame.records(),
            stream: None,
            timestamp: self.frame.header().timestamp_ms,
            from: self.from,
            to: self.to,
        }
    }

    /// The number of records, at least one.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "there is always a record")]
    pub fn len(&self) -> usize {
        // Does not truncate: a frame has at most u32::MAX records.
        (self.to - self.from) as usize
    }

    /// The offset of the first record.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.from
    }

    /// The offset of the last record.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.to - 1
    }

    /// The term in which they were committed.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.frame.header().term
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = Record;
    type IntoIter = RecordsIter<'a>;

    fn into_iter(self) -> RecordsIter<'a> {
        self.iter()
    }
}

/// Iterator over [`Records`].
#[derive(Debug)]
pub struct RecordsIter<'a> {
    records: graven_frame::Records<'a>,
    /// Stream of the last returned record.
    stream: Option<String>,
    timestamp: u64,
    from: u64,
    to: u64,
}

impl RecordsIter<'_> {
    /// Name of the stream to which the last returned record belongs. `None` for a record outside
    /// any stream, and in a subscription to a single stream.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        self.stream.as_deref()
    }

    /// Removes the stream header, which precedes the user's metadata in the first record of an
    /// append to a stream.
    fn own_meta(&mut self, meta: Bytes) -> Bytes {
        match self.records.fence() {
            (Some(fence), true) if is_of_stream(fence) => {
                let head = StreamHead::decode(&meta);
                self.stream = head.as_ref().map(|(head, _)| head.name.clone());
                head.map_or(meta.clone(), |(_, len)| meta.slice(len..))
            }
            (_, true) => {
                self.stream = None;
                meta
            }
            _ => meta,
        }
    }
}

impl Iterator for RecordsIter<'_> {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        loop {
            // Never an error: the groups were verified before the frame was delivered.
            let (offset, record) = self.records.next()?.ok()?;
            if offset >= self.to {
                return None;
            }
            let meta = self.own_meta(record.meta());
            if offset >= self.from {
                let timestamp = self.timestamp;
                return Some(Record { offset, timestamp, meta, payload: record.payload() });
            }
        }
    }
}

/// One record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Record {
    /// Position in the log. Offsets start at 0 and have no gaps.
    pub offset: u64,
    /// The leader's clock when it received the record, in milliseconds since 1970. Never decreases.
    pub timestamp: u64,
    /// Metadata that the appending client stored with the record, usually empty.
    pub meta: Bytes,
    pub payload: Bytes,
}

/// Options of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscribeOptions {
    /// The position of the first record.
    pub start: Start,
    /// The only node to use. By default any node is used, and replaced when it fails.
    pub node: Option<String>,
    /// Exclusive end offset.
    pub until: Option<u64>,
    /// Report trimmed records as [`Item::Trimmed`] and continue. Otherwise they end the
    /// subscription with an error.
    pub skip_trimmed: bool,
    /// Maximum size of the items buffered ahead of the reader.
    pub window_bytes: usize,
    /// The name and id of a stream: see [`NamedStream::subscribe`](super::NamedStream::subscribe).
    pub(super) stream: Option<(String, u64)>,
}

impl SubscribeOptions {
    /// A subscription from `start` on, without an end, on any node.
    #[must_use]
    pub fn new(start: Start) -> SubscribeOptions {
        SubscribeOptions { start, node: None, until: None, skip_trimmed: false, window_bytes: 4 << 20, stream: None }
    }
}

/// A subscription to the log, as a [`Stream`]. [`Subscription::next`] reads it without that trait.
///
/// It ends when `until` is reached, and after an error.
#[derive(Debug)]
pub struct Subscription {
    items: mpsc::Receiver<(Delivery, Charge)>,
    notices: Option<mpsc::Receiver<String>>,
    from: u64,
    task: AbortHandle,
    /// Keeps the client's connections open.
    _inner: Arc<Inner>,
}

type Delivery = Result<Item, StreamError>;

impl Subscription {
    /// The next item.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Item, StreamError>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// The next item, if it has arrived already.
    pub fn try_next(&mut self) -> Option<Result<Item, StreamError>> {
        self.items.try_recv().ok().map(|(item, _)| item)
    }

    /// The first offset of the subscription.
    #[must_use]
    pub fn from(&self) -> u64 {
        self.from
    }

    /// Messages for the user since the last call: lost nodes, and where the subscription continued.
    /// Only the first few are kept.
    pub fn take_notices(&mut self) -> Vec<String> {
        let Some(notices) = &mut self.notices else { return Vec::new() };
        std::iter::from_fn(|| notices.try_recv().ok()).collect()
    }

    /// The messages of [`Subscription::take_notices`] as a channel, for another task. `None` after
    /// the first call.
    pub fn notices(&mut self) -> Option<mpsc::Receiver<String>> {
        self.notices.take()
    }
}

impl Stream for Subscription {
    type Item = Result<Item, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Dropping the charge frees buffer space for the next item.
        Poll::Ready(ready!(self.items.poll_recv(cx)).map(|(item, _)| item))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Opens a subscription. Returns when a node has accepted it.
pub(super) async fn open(inner: Arc<Inner>, options: SubscribeOptions) -> Result<Subscription, Failure> {
    let mut task_state = SubscriptionTask::new(inner.clone(), options);
    let snapshot = task_state.snapshot().await?;
    let reader = task_state.connect().await?;
    let from = task_state.position.next.unwrap_or_default();
    let is_beginning = matches!(task_state.options.start, Start::Beginning);
    let trimmed = (is_beginning && from > 0).then_some(Item::Trimmed { from: 0, to: from });
    let (items, received) = mpsc::channel(ITEMS);
    let (notices, noticed) = mpsc::channel(NOTICES);
    let out = Out { items, notices, budget: ByteBudget::new(task_state.options.window_bytes) };
    if let Some(trimmed) = trimmed {
        out.give(Ok(trimmed), 0).await;
    }
    // The task keeps the client open, and ends when the subscription is dropped.
    let task = tokio::spawn(task_state.run(snapshot, reader, out)).abort_handle();
    Ok(Subscription { items: received, notices: Some(noticed), from, task, _inner: inner })
}

/// The channels from the task to the subscription.
struct Out {
    items: mpsc::Sender<(Delivery, Charge)>,
    notices: mpsc::Sender<String>,
    budget: Arc<ByteBudget>,
}

impl Out {
    /// Sends an item, after waiting for buffer space. `false` if the subscription was dropped.
    async fn give(&self, item: Delivery, bytes: usize) -> bool {
        let charge = self.budget.charge(bytes).await;
        self.items.send((item, charge)).await.is_ok()
    }
}

struct SubscriptionTask {
    inner: Arc<Inner>,
    options: SubscribeOptions,
    position: Position,
    /// The last node that failed.
    avoid: Option<String>,
    /// Time of the last item, or of the loss of a stream that had items. The timeout is measured
    /// from here.
    progress: Instant,
    /// Whether a node has accepted the subscription before.
    begun: bool,
    /// Nodes with a damaged log at this position.
    damaged: BTreeSet<String>,
}

impl SubscriptionTask {
    fn new(inner: Arc<Inner>, options: SubscribeOptions) -> SubscriptionTask {
        let next = match options.start {
            Start::Offset(offset) => Some(offset),
            _ => None,
        };
        let position = Position { next, until: options.until, stream: None };
        SubscriptionTask {
            inner,
            options,
            position,
            avoid: None,
            progress: Instant::now(),
            begun: false,
            damaged: BTreeSet::new(),
        }
    }

    /// Opens the snapshot of [`Start::Snapshot`], if there is one, and moves the position to its
    /// offset.
    async fn snapshot(&mut self) -> Result<Option<SnapshotItem>, Failure> {
        let Start::Snapshot(name) = &self.options.start else { return Ok(None) };
        let download = Download::open(&self.inner, name).await?;
        self.position.next = Some(download.info.offset);
        // The snapshot is committed, so a lagging node must wait for its offset.
        self.begun = true;
        Ok(Some(SnapshotItem::new(download)))
    }

    /// Opens a newer snapshot, after the next record was trimmed.
    async fn newer_snapshot(&mut self, mut cause: Failure) -> Result<SnapshotItem, Failure> {
        let Start::Snapshot(name) = self.options.start.clone() else { return Err(cause) };
        let deadline = Instant::now() + self.inner.pool.timeout;
        while Instant::now() < deadline {
            match Download::open(&self.inner, &name).await {
                Ok(download) if Some(download.info.offset) > self.position.next => {
                    self.position.next = Some(download.info.offset);
                    self.position.stream = None;
                    return Ok(SnapshotItem::new(download));
                }
                // This node does not know the newest snapshot yet.
                Ok(_) => {}
                Err(failure) => cause = failure,
            }
            self.inner.pool.pause().await;
        }
        Err(cause)
    }

    async fn run(mut self, mut snapshot: Option<SnapshotItem>, mut reader: Reader, out: Out) {
        loop {
            if let Some(snapshot) = snapshot.take()
                && !out.give(Ok(Item::Snapshot(snapshot)), ITEM_COST_BYTES).await
            {
                return;
            }
            let (link, opened) = (reader.link.clone(), Instant::now());
            let lost = match self.read(reader, &out).await {
                End::Done => return,
                // Every record of the closed stream was delivered.
                End::Failed(failure) if failure.code == ErrorCode::Closed && self.options.stream.is_some() => return,
                End::Failed(failure) => {
                    out.give(Err(failure.into()), ITEM_COST_BYTES).await;
                    return;
                }
                End::Lost(sentence) => sentence,
                End::NeedsSnapshot(failure) => match self.newer_snapshot(failure).await {
                    Ok(newer) => {
                        let sentence =
                            format!("records before the newer snapshot at offset {} are trimmed", newer.offset);
                        snapshot = Some(newer);
                        sentence
                    }
                    Err(failure) => {
                        out.give(Err(failure.into()), ITEM_COST_BYTES).await;
                        return;
                    }
                },
                End::Damaged(failure) => match self.exclude_damaged(&link.name, failure) {
                    Ok(sentence) => sentence,
                    Err(failure) => {
                        out.give(Err(failure.into()), ITEM_COST_BYTES).await;
                        return;
                    }
                },
            };
            if self.progress > opened {
                self.progress = Instant::now();
            } else {
                // Delays the next attempt, because this node accepted the subscription but sent
                // nothing.
                self.inner.pool.pause().await;
            }
            self.avoid = Some(link.name.clone());
            reader = match self.connect().await {
                Ok(reader) => reader,
                Err(failure) => {
                    out.give(Err(failure.into()), ITEM_COST_BYTES).await;
                    return;
                }
            };
            let next = self.position.next.unwrap_or_default();
            let notice = format!("{}; continued at offset {next} from node {}", link.lost(&lost), reader.link.name);
            // Dropped if the channel is full.
            let _ = out.notices.try_send(notice);
        }
    }

    /// Opens a stream on the selected node or on any, within the timeout.
    async fn connect(&mut self) -> Result<Reader, Failure> {
        let pool = self.inner.pool.clone();
        let deadline = self.progress + pool.timeout;
        let mut last_error = None;
        loop {
            match tokio::time::timeout_at(deadline, self.try_connect()).await {
                Ok(Ok(reader)) => return Ok(reader),
                Ok(Err(End::Failed(failure))) => return Err(failure),
                Ok(Err(End::Lost(sentence))) => last_error = Some(sentence),
                Ok(Err(End::Damaged(failure))) => {
                    let node = self.avoid.clone().unwrap_or_default();
                    last_error = Some(self.exclude_damaged(&node, failure)?);
                }
                Ok(Err(End::NeedsSnapshot(failure))) => return Err(failure),
                Ok(Err(End::Done)) | Err(_) => {}
            }
            pool.before_retry(deadline, || pool.no_node("sent the log", last_error.take())).await?;
        }
    }

    /// Excludes a node whose log is damaged at the current position. Returns the failure if no
    /// other node can be used: this one is the only one allowed, or all others are damaged, too.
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
                let avoid = |name: &str| self.avoid.as_deref() == Some(name) || self.damaged.contains(name);
                pool.any_link_except(avoid).await
            }
        };
        let link = link.map_err(|failure| match failure.code {
            ErrorCode::Unavailable => End::Lost(failure.message),
            // Other nodes may accept this client. `fatal_failure` detects if none does.
            ErrorCode::Unauthenticated if self.options.node.is_none() => End::Lost(failure.message),
            _ => End::Failed(failure),
        })?;
        let request = self.request();
        self.avoid = Some(link.name.clone());
        let opened = tokio::time::timeout(ACCEPT_TIMEOUT, Reader::open(link, &request)).await;
        let (reader, from) =
            opened.unwrap_or_else(|_| Err(End::Lost("the subscription was not answered".to_owned())))?;
        self.position.begin(from);
        self.begun = true;
        self.avoid = None;
        Ok(reader)
    }

    fn request(&self) -> SubscribeRequest {
        let start = self.position.next.map_or_else(|| self.options.start.clone(), Start::Offset);
        SubscribeRequest {
            start: self.options.stream.as_ref().map_or(start.clone(), |stream| start_in(stream, &start)),
            until: self.options.until,
            skip_trimmed: self.options.skip_trimmed,
            resume: self.begun,
        }
    }

    /// Opens a dedicated connection to the same node and continues there. `None` if that fails: the
    /// old connection still works, and is only slower.
    async fn dedicated_link(&mut self, link: &Link) -> Option<Reader> {
        let opened = async {
            let link = self.inner.pool.dedicated_link(link).await.ok()?;
            Reader::open(link, &self.request()).await.ok()
        };
        let (reader, from) = tokio::time::timeout(ACCEPT_TIMEOUT, opened).await.ok()??;
        self.position.begin(from);
        Some(reader)
    }

    async fn read(&mut self, mut reader: Reader, out: &Out) -> End {
        // Bytes received since the subscription was last at the end of the log; `None` after the
        // decision about a dedicated connection.
        let mut behind = Some(0);
        while !self.position.is_done() {
            let head = match self.head(&mut reader).await {
                Ok(head) => head,
                Err(end) => return end,
            };
            self.progress = Instant::now();
            let (item, bytes) = match head {
                ItemHead::Frame { len } => match self.frame(&mut reader, len).await {
                    Ok(Some(item)) => (item, len),
                    Ok(None) => continue,
                    Err(end) => return end,
                },
                ItemHead::Trimmed { to, .. } if self.needs_snapshot(to) => {
                    let message = format!("records before offset {to} are trimmed, and there is no newer snapshot");
                    return End::NeedsSnapshot(Failure::refused(ErrorCode::Trimmed, message).with("first_offset", to));
                }
                ItemHead::Trimmed { from, to } => match self.position.trimmed(from, to) {
                    Some((from, to)) => (Item::Trimmed { from, to }, 0),
                    None => continue,
                },
                ItemHead::Progress { .. } => {
                    if self.has_missed_leader_change(&reader.link) {
                        return End::Lost("it is disconnected from the leader".to_owned());
                    }
                    (Item::Progress { next_offset: self.position.next.unwrap_or_default() }, 0)
                }
                ItemHead::CaughtUp { next_offset } => {
                    if self.position.next.is_some_and(|next| next < next_offset) {
                        return End::Failed(reader.damage(
                            self.position.next.unwrap_or_default(),
                            "it skipped records before the end of the log",
                        ));
                    }
                    (Item::CaughtUp { next_offset: self.position.next.unwrap_or_default() }, 0)
                }
                ItemHead::Begin { .. } => {
                    return End::Failed(
                        reader.damage(self.position.next.unwrap_or_default(), "an unexpected second start"),
                    );
                }
                ItemHead::Done => {
                    return End::Failed(
                        reader.damage(self.position.next.unwrap_or_default(), "it ended before the requested end"),
                    );
                }
                ItemHead::Failed { len } => return reader.failure(len).await,
            };
            if matches!(item, Item::Records(_)) {
                self.damaged.clear();
            }
            if !out.give(Ok(item), bytes + ITEM_COST_BYTES).await {
                return End::Done;
            }
            behind = behind.map(|behind| if bytes == 0 { 0 } else { behind + bytes });
            if behind.take_if(|behind| *behind > CATCH_UP_BYTES).is_some() && reader.link.long_path_bytes().is_some() {
                reader = self.dedicated_link(&reader.link).await.unwrap_or(reader);
            }
        }
        End::Done
    }

    /// Waits for the next item. A silent node is left at once if it has missed a leader change,
    /// because it is dead or partitioned. Otherwise it is left after several missed heartbeats.
    async fn head(&self, reader: &mut Reader) -> Result<ItemHead, End> {
        let pool = &self.inner.pool;
        let link = reader.link.clone();
        // Cancelling `Reader::head` loses nothing.
        tokio::select! {
            biased;
            head = reader.head() => head,
            () = pool.missed_leader_change(&link), if self.options.node.is_none() => {
                Err(End::Lost("silent while another node leads".to_owned()))
            }
            () = tokio::time::sleep(SILENCE_TIMEOUT) => Err(End::Lost(format!("silent for {} s", SILENCE_TIMEOUT.as_secs()))),
        }
    }

    /// Reads and verifies a frame; `None` if it contains no requested record.
    async fn frame(&mut self, reader: &mut Reader, len: usize) -> Result<Option<Item>, End> {
        let (head, body) = reader.frame(len).await?;
        let next = self.position.next.unwrap_or_default();
        let damage = |what: &str| End::Failed(reader.damage(next, what));
        let header = graven_frame::decode_header(&head).map_err(|cause| damage(&cause.to_string()))?;
        if header.frame_len() != len {
            return Err(damage("a frame's length differs from its item's"));
        }
        let frame = Frame::from_parts(&head, Body::from_chunks(body)).map_err(|cause| damage(&cause.to_string()))?;
        frame.verify(None).and_then(|()| frame.check_groups()).map_err(|cause| damage(&cause.to_string()))?;
        let range = self.position.frame(&frame).map_err(|sentence| damage(&sentence))?;
        Ok(range.map(|(from, to)| Item::Records(Records { frame, from, to })))
    }

    /// Whether the next record was trimmed, and the subscription can continue with a snapshot.
    fn needs_snapshot(&self, first_offset: u64) -> bool {
        let wants_snapshot = matches!(self.options.start, Start::Snapshot(_));
        wants_snapshot && self.position.next.is_none_or(|next| next < first_offset)
    }

    /// Whether the node has missed a leader change. A partitioned node commits nothing.
    fn has_missed_leader_change(&self, link: &Link) -> bool {
        let known = self.inner.pool.view().borrow().clone();
        self.options.node.is_none() && known.leader.is_some() && link.view.borrow().term < known.term
    }
}

#[derive(Debug)]
struct Position {
    /// The offset of the next record; `None` until a node has resolved the start.
    next: Option<u64>,
    until: Option<u64>,
    /// End offset of the last frame in the current stream.
    stream: Option<u64>,
}

impl Position {
    /// Starts a stream at the offset `from`. If that is not the current position, an item for a
    /// trimmed range must follow.
    fn begin(&mut self, from: u64) {
        self.stream = None;
        self.next.get_or_insert(from);
    }

    fn is_done(&self) -> bool {
        matches!((self.next, self.until), (Some(next), Some(until)) if next >= until)
    }

    /// Checks that a frame continues the stream, and advances the position. Returns the range of
    /// its records to deliver.
    fn frame(&mut self, frame: &Frame) -> Result<Option<(u64, u64)>, String> {
        let header = frame.header();
        let (base, end) = (header.base_offset, header.next_offset());
        if let Some(expected) = self.stream.replace(end)
            && expected != base
        {
            return Err(format!("a frame starts at offset {base}, the one before it ended at {expected}"));
        }
        let next = self.next.unwrap_or(base);
        if base > next {
            return Err(format!("offsets {next} to {} are missing", base - 1));
        }
        if header.kind != Kind::Records {
            return Ok(None);
        }
        let to = end.min(self.until.unwrap_or(u64::MAX));
        if to <= next {
            return Ok(None);
        }
        self.next = Some(to);
        Ok(Some((next, to)))
    }

    /// Advances the position past a trimmed range. Returns the part that was not delivered before.
    fn trimmed(&mut self, from: u64, to: u64) -> Option<(u64, u64)> {
        self.stream = None;
        let next = self.next.unwrap_or(from);
        if to <= next {
            return None;
        }
        // Starts at the current position even if `from` is higher, so that there is no gap.
        self.next = Some(to);
        Some((next, to))
    }
}

/// Maximum number of buffered items. `window_bytes` limits their size.
const ITEMS: usize = 256;
/// Maximum number of messages that the user has not read.
const NOTICES: usize = 16;
/// Memory that an item takes besides its bytes.
const ITEM_COST_BYTES: usize = 256;
/// How long a node may take to accept a subscription. For a start by time, it searches the log.
pub(super) const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
