//! The task of a subscription. It passes the items of one node after another to the user.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use graven_frame::{Body, Frame};
use graven_protocol::feed::{ITEM_BYTES, ItemHead, Start};
use graven_protocol::positions::RecordId;
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::entry_records::Records;
use super::history::{await_growth, find_growth};
use super::place::Place;
use super::reader::{End, Reader, SILENCE_TIMEOUT};
use super::{Delivery, Item};
use crate::byte_budget::{ByteBudget, Charge};
use crate::client::connection::link::Link;
use crate::client::connection::pool::ConnectionPool;
use crate::client::consumer::health::{Health, Outage};
use crate::client::resume::{Open as _, Resume, lost};
use crate::client::snapshots::{Download, SnapshotItem};
use crate::transport::CATCH_UP_BYTES;

/// Maximum number of items that a subscription buffers. The option `window_bytes` limits the total
/// size of those items.
const ITEMS: usize = 256;
/// Maximum number of buffered user messages about lost nodes. Further messages are dropped.
const NOTICES: usize = 16;
/// Bytes that each item counts against the subscription's buffer limit, in addition to its payload.
const ITEM_COST_BYTES: usize = 256;

pub(super) struct Pump {
    pool: Arc<ConnectionPool>,
    place: Place,
    resume: Resume,
    out: Out,
    /// Set if the subscription outlasts every outage.
    health: Option<Health>,
    outage: Option<Outage>,
    /// Since when the present node has sent heartbeats without knowing a leader.
    leaderless_since: Option<Instant>,
}

/// The channels on which the task passes items and notices to the user.
pub(super) struct Out {
    items: mpsc::Sender<(Delivery, Charge)>,
    notices: mpsc::Sender<String>,
    budget: Arc<ByteBudget>,
}

impl Out {
    /// Also returns the user's ends of the channels.
    pub(super) fn new(window_bytes: usize) -> (Out, mpsc::Receiver<(Delivery, Charge)>, mpsc::Receiver<String>) {
        let (items, received) = mpsc::channel(ITEMS);
        let (notices, noticed) = mpsc::channel(NOTICES);
        (Out { items, notices, budget: ByteBudget::new(window_bytes) }, received, noticed)
    }

    /// Passes an item to the user, after waiting for buffer space.
    async fn deliver(&self, item: Delivery, payload_bytes: usize) {
        let charge = self.budget.charge(payload_bytes + ITEM_COST_BYTES).await;
        // Fails only if the subscription was dropped, which aborts this task.
        let _ = self.items.send((item, charge)).await;
    }
}

impl Pump {
    /// Opens the first stream, and queues the items that precede it.
    pub(super) async fn open(mut place: Place, out: Out, health: Option<Health>) -> Result<(Pump, Reader), Failure> {
        let pool = place.client.inner.pool.clone();
        let mut first = None;
        if let Start::Snapshot(name) = &place.options.start {
            let download = Download::open(&place.client.inner, name).await?;
            place.position.next = Some(download.info.offset);
            place.has_begun = true;
            first = Some(Item::Snapshot(SnapshotItem::new(download)));
        }

        let mut resume = Resume::new(&pool, "the log", place.options.node.as_deref());
        let reader = resume.connect(&mut place).await?;
        if place.options.unpins {
            resume.pinned = None;
        }

        let from = place.next_offset();
        if place.options.start == Start::Beginning && !place.source.is_set() && from > 0 {
            first = Some(Item::Trimmed { from: 0, to: from });
        }
        if let Some(item) = first {
            out.deliver(Ok(item), 0).await;
        }
        Ok((Pump { pool, place, resume, out, health, outage: None, leaderless_since: None }, reader))
    }

    pub(super) fn next_offset(&self) -> u64 {
        self.place.next_offset()
    }

    /// Runs the subscription to its end or its error, and then sets `has_ended`.
    pub(super) async fn run(mut self, reader: Reader, has_ended: Arc<AtomicBool>) {
        if let Err(failure) = self.read_all(reader).await {
            self.outage = None;
            self.out.deliver(Err(failure.into()), 0).await;
        }
        has_ended.store(true, Ordering::Release);
    }

    async fn read_all(&mut self, mut reader: Reader) -> Result<(), Failure> {
        let client = self.place.client.clone();
        let source = self.place.source.clone();
        let follows = self.place.position.until.is_none();

        loop {
            let link = reader.link.clone();
            let end = tokio::select! {
                biased;
                end = self.read(reader) => end,
                failure = await_growth(&client, &link.name, &source), if follows => return Err(failure),
            };

            let cause = match end {
                End::Done => {
                    let Some(further) = self.maybe_move_end(&link.name).await? else { return Ok(()) };
                    reader = further;
                    continue;
                }
                // For a named stream, `closed` is the normal end: every record was delivered.
                End::Failed(failure) if failure.code == ErrorCode::Closed && source.is_stream() => {
                    match find_growth(&client, &link.name, &source).await {
                        Ok(Some(growth)) if follows => return Err(growth),
                        Err(failure) if follows && self.pool.is_outage(&failure) => failure,
                        _ => return Ok(()),
                    }
                }
                End::Failed(failure) => {
                    self.place.tombstones.maybe_accept(failure)?;
                    reader = self.reconnect(None).await?;
                    continue;
                }
                End::NeedsSnapshot(failure) => {
                    self.deliver_newer_snapshot(failure).await?;
                    reader = self.reconnect(None).await?;
                    continue;
                }
                End::Lost(sentence) => lost(link.lost(sentence)),
                End::Damaged(failure) => Failure { message: link.lost(&failure.message), ..failure },
            };

            let message = cause.message.clone();
            reader = self.reconnect(Some(cause)).await?;
            // The end of a connection that was renewed is no loss.
            if !*link.is_replaced.borrow() {
                let notice =
                    format!("{message}; continued at offset {} from node {}", self.next_offset(), reader.link.name);
                let _ = self.out.notices.try_send(notice);
            }
        }
    }

    /// Subscribes again at the present position. `cause` is the failure of the last stream, unless
    /// that has worked as it should.
    async fn reconnect(&mut self, cause: Option<Failure>) -> Result<Reader, Failure> {
        self.leaderless_since = None;
        let mut may_go_on = Ok(());
        match cause {
            Some(cause) => {
                self.on_outage(&cause);
                may_go_on = self.resume.on_failure(cause).await;
            }
            None => self.resume.on_progress(),
        }

        loop {
            let connected = match may_go_on {
                Ok(()) => self.resume.connect(&mut self.place).await,
                Err(failure) => Err(failure),
            };
            match (connected, &self.health) {
                (Err(failure), Some(_)) if self.pool.is_outage(&failure) => self.on_outage(&failure),
                (Ok(reader), Some(health)) => {
                    health.on_resumed();
                    return Ok(reader);
                }
                (connected, _) => return connected,
            }
            may_go_on = Ok(());
        }
    }

    fn on_outage(&mut self, cause: &Failure) {
        self.outage = self.health.as_ref().map(|health| health.outage(cause.clone()));
    }

    fn on_progress(&mut self) {
        self.resume.on_progress();
        self.outage = None;
        self.leaderless_since = None;
    }

    /// Handles a heartbeat of a node that has sent all its records. It is progress only if that
    /// node would get new ones. Leaves a node without a leader early enough to try the others.
    fn on_idle(&mut self, link: &Link) -> Result<(), End> {
        if self.resume.pinned.is_some() || link.view.borrow().leader.is_some() {
            self.on_progress();
            return Ok(());
        }

        let now = Instant::now();
        self.resume.deadline.get_or_insert(now + self.pool.timeout);
        if now - *self.leaderless_since.get_or_insert(now) >= self.pool.timeout / 3 {
            return Err(End::Lost("it knows no leader".to_owned()));
        }
        if self.outage.is_none() {
            self.on_outage(&lost(format!("node {} knows no leader", link.name)));
        }
        Ok(())
    }

    /// Returns a stream for the records beyond `until`, if the end moves there.
    async fn maybe_move_end(&mut self, node: &str) -> Result<Option<Reader>, Failure> {
        let Place { moving_end: Some(moving_end), position, tombstones, trims, .. } = &mut self.place else {
            return Ok(None);
        };
        let Some(end) = position.until else { return Ok(None) };
        let next_end =
            moving_end.next_end(node, end).await.or_else(|failure| tombstones.maybe_accept(failure).map(|()| None))?;
        let Some(next_end) = next_end else { return Ok(None) };

        // A set's node may have reported progress beyond `end`, but has sent no records from there
        // on.
        if position.has_gaps {
            position.next = Some(end);
        }
        position.until = Some(next_end);
        trims.on_records();
        self.reconnect(None).await.map(Some)
    }

    /// Continues with a snapshot beyond the present position, after the next record was trimmed.
    /// Fails with `cause` if no such snapshot appears within the timeout.
    async fn deliver_newer_snapshot(&mut self, mut cause: Failure) -> Result<(), Failure> {
        let Start::Snapshot(name) = self.place.options.start.clone() else { return Err(cause) };
        let deadline = Instant::now() + self.pool.timeout;
        while Instant::now() < deadline {
            match Download::open(&self.place.client.inner, &name).await {
                Ok(download) if Some(download.info.offset) > self.place.position.next => {
                    self.place.position.next = Some(download.info.offset);
                    self.place.history.on_snapshot(download.info.offset);
                    self.out.deliver(Ok(Item::Snapshot(SnapshotItem::new(download))), 0).await;
                    return Ok(());
                }
                // The node that answered has only an older snapshot so far.
                Ok(_) => {}
                Err(failure) => cause = failure,
            }
            self.pool.pause().await;
        }
        Err(cause)
    }

    /// Delivers the items of one stream, until it ends.
    async fn read(&mut self, mut reader: Reader) -> End {
        if let Some(item) = self.place.loss_at_start.take() {
            self.out.deliver(Ok(item), 0).await;
        }

        // Counts the bytes received while catching up with the log. Above a threshold, a
        // subscription to a distant node moves to a connection with larger flow-control windows.
        // `None` once that decision is made.
        let mut catch_up_bytes = Some(0);
        let mut is_at_nodes_end = false;
        while !self.place.position.is_done() {
            let before = self.place.position.next;
            let (item, bytes) = match self.next_item(&mut reader).await {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(end) => return end,
            };

            is_at_nodes_end = match item {
                Item::CaughtUp { .. } => true,
                Item::Progress { .. } => is_at_nodes_end,
                _ => false,
            };
            if self.place.position.next > before {
                self.on_progress();
            } else if is_at_nodes_end && let Err(end) = self.on_idle(&reader.link) {
                return end;
            }
            self.out.deliver(Ok(item), bytes).await;

            catch_up_bytes = catch_up_bytes.map(|total| if bytes == 0 { 0 } else { total + bytes });
            if catch_up_bytes.is_some_and(|total| total > CATCH_UP_BYTES) {
                catch_up_bytes = None;
                if reader.link.long_path_bytes().is_some() {
                    reader = self.on_dedicated_link(&reader.link).await.unwrap_or(reader);
                }
            }
        }
        End::Done
    }

    /// Resubscribes at the same node over a new connection with larger flow-control windows. `None`
    /// if that fails, in which case the old, slower connection still works.
    async fn on_dedicated_link(&mut self, link: &Link) -> Option<Reader> {
        let link = tokio::time::timeout(SILENCE_TIMEOUT, self.pool.dedicated_link(link)).await.ok()?.ok()?;
        self.place.open(&self.pool, link).await.ok()
    }

    /// Reads the node's next message. Returns the item for the user, if it has one, and the size of
    /// its payload.
    async fn next_item(&mut self, reader: &mut Reader) -> Result<Option<(Item, usize)>, End> {
        let item = match self.head(reader).await? {
            ItemHead::Frame { len } => return Ok(self.frame(reader, len).await?.map(|item| (item, len))),
            ItemHead::Trimmed { from, to } => self.on_trim(from, to)?,
            ItemHead::Gap { from, to } => self.on_gap(from, to),
            ItemHead::StreamTrimmed { len, to, id } => {
                let stream = String::from_utf8_lossy(&reader.bytes(len).await?).into_owned();
                self.place.trims.of_member(stream, id, to).map_err(End::Failed)?
            }
            ItemHead::Progress { next_offset } => {
                self.place.position.maybe_pass(next_offset);
                if self.has_missed_leader_change(&reader.link) {
                    return Err(End::Lost("it is disconnected from the leader".to_owned()));
                }
                Some(Item::Progress { next_offset: self.next_offset() })
            }
            ItemHead::CaughtUp { next_offset } => {
                self.place.position.maybe_pass(next_offset);
                if self.next_offset() < next_offset {
                    return Err(self.damage(reader, "it skipped records before the end of the log"));
                }
                self.place.trims.on_caught_up();
                self.place.history.has_caught_up = true;
                Some(Item::CaughtUp { next_offset: self.next_offset() })
            }
            ItemHead::Begin { .. } => return Err(self.damage(reader, "an unexpected second start")),
            ItemHead::Done => return Err(self.damage(reader, "it ended before the requested end")),
            ItemHead::Failed { len } => return Err(reader.failure(len).await),
        };
        Ok(item.map(|item| (item, 0)))
    }

    fn on_gap(&mut self, from: u64, to: u64) -> Option<Item> {
        if let Some(moving_end) = &mut self.place.moving_end {
            moving_end.may_have_gaps = true;
        }

        let gap = self.place.position.trimmed(from, to)?;
        if self.place.source.is_stream() && !self.place.options.skip_gaps {
            return Some(Item::Trimmed { from: gap.start, to: gap.end });
        }
        Some(Item::Progress { next_offset: gap.end })
    }

    fn on_trim(&mut self, from: u64, to: u64) -> Result<Option<Item>, End> {
        // A subscription that started from a snapshot continues from a newer one.
        if matches!(self.place.options.start, Start::Snapshot(_)) && self.next_offset() < to {
            let message = format!("records before offset {to} are trimmed, and there is no newer snapshot");
            return Err(End::NeedsSnapshot(Failure::refused(ErrorCode::Trimmed, message).with("first_offset", to)));
        }

        let Some(missed) = self.place.position.trimmed(from, to) else { return Ok(None) };
        self.place.trims.of_range(missed).map(Some).map_err(End::Failed)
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
        let read = self.pool.unless_node_is_stale(link, self.resume.pinned.as_deref(), read).await;
        read.map_err(|cause| End::Lost(cause.to_string()))?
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

        let range = self.place.position.frame(&frame).map_err(|cause| damage(&cause.to_string()))?;
        let Some(range) = range else { return Ok(None) };

        // A start in the future resolves to the present end. Only the client can skip the records
        // in between, because it resumes at another node with an offset alone.
        if matches!(self.place.options.start, Start::Time(since_ms) if header.timestamp_ms < since_ms) {
            return Ok(Some(Item::Progress { next_offset: range.end }));
        }

        self.place.trims.on_records();
        self.place.history.last = Some(RecordId { offset: range.end - 1, timestamp: header.timestamp_ms });
        Ok(Some(Item::Records(Records { frame, from: range.start, to: range.end })))
    }

    fn damage(&self, reader: &Reader, what: &str) -> End {
        End::Failed(reader.damage(self.next_offset(), what))
    }

    /// Whether the node of `link` is in an older term than the known leader, and so gets no new
    /// records. Always `false` if the user chose the node.
    fn has_missed_leader_change(&self, link: &Link) -> bool {
        let known = self.pool.view().borrow().clone();
        self.resume.pinned.is_none() && known.leader.is_some() && link.view.borrow().term < known.term
    }
}
