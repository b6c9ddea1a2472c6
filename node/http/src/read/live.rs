//! Fan-out of new records to all HTTP clients that follow the log live ("followers" in this
//! module).
//!
//! One task reads new records and encodes them as server-sent events, and all followers share the
//! encoded events. A follower that starts further back or reads slowly catches up by reading the
//! log itself.
//!
//! If the node is partitioned or lags behind the cluster, it ends these responses after a while, so
//! that the clients reconnect to another node.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use graven_net::lock::lock;
use graven_net::server::{Feed as _, FeedItem};
use graven_net::task;
use graven_node::handle::{NodeFeed, NodeHandle};
use graven_node::render::Preview;
use graven_replica::LogOffset;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Gaps, READ_BYTES, each_record, event, trimmed, trimmed_event};
use crate::body::{Body, BodyError, ChunkSource};
use crate::events::position;

/// Capacity of the buffer of recently encoded events, which serves slightly lagging HTTP clients
/// without a read of the log.
const RING_BYTES_MAX: usize = 4 << 20;
/// After sending each batch of events, the fan-out task pauses for this duration multiplied by the
/// number of connected clients. A write to one client takes about 8 us, so fan-out uses about a
/// quarter of the HTTP thread's time.
const PAUSE_PER_FOLLOWER: Duration = Duration::from_micros(30);
/// How often an idle event stream sends an SSE comment, so that both sides notice a dead
/// connection. It is short enough for clients to notice a silent node within ten seconds.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(4);

/// The first bytes of an event stream, sent at once. They set the browser's reconnection delay to
/// one second.
pub(crate) const BEGIN: &[u8] = b"retry: 1000\n\n";
/// An empty SSE comment, sent as a keep-alive. Clients ignore it.
pub(crate) const COMMENT: &[u8] = b":\n\n";

/// State shared by all HTTP clients that follow the log through server-sent events.
#[derive(Debug, Default)]
pub(crate) struct LiveEvents {
    ring: Mutex<Ring>,
    /// Wakes the HTTP clients that follow the log, when there are new events or the port stops.
    changed: watch::Sender<()>,
    followers: AtomicUsize,
    is_stopped: AtomicBool,
}

/// The log's newest records, already encoded as server-sent events.
#[derive(Debug, Default)]
struct Ring {
    chunks: VecDeque<Chunk>,
    bytes: usize,
    /// The log offset after the last buffered record. `None` while the fan-out task is not running.
    next: Option<u64>,
}

/// The records with the offsets `from..to`, encoded as server-sent events.
#[derive(Debug, Clone)]
struct Chunk {
    from: u64,
    to: u64,
    events: Bytes,
}

impl LiveEvents {
    /// Ends all live responses, because the HTTP port is shutting down.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.changed.send_replace(());
    }

    pub(crate) async fn stopped(&self) {
        let mut changed = self.changed.subscribe();
        while !self.is_stopped() && changed.changed().await.is_ok() {}
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    pub(crate) fn followers(&self) -> usize {
        self.followers.load(Ordering::Relaxed)
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        lock(&self.ring)
    }

    /// The fan-out task: reads new records and encodes them once, and all subscribed HTTP clients
    /// share the result. The task ends when the last client has left.
    async fn run(self: Arc<LiveEvents>, node: NodeHandle, mut next: u64) {
        let mut feed = node.log_feed(LogOffset(next), None);
        while !self.is_stopped() {
            if self.followers() == 0 {
                // Checks the client count again under the lock. A new client increments the count
                // before it locks the event buffer, so the new client either keeps this task
                // running or starts a new one.
                let mut ring = self.ring();
                if self.followers() == 0 {
                    *ring = Ring::default();
                    return;
                }
            }

            let mut events = Vec::new();
            let from = next;
            match feed.next(READ_BYTES).await {
                FeedItem::Frames(frames) => {
                    match each_record(frames, next, |record| event(record, Preview::WHOLE, &mut events)) {
                        Ok(to) => next = to,
                        Err(_) => break,
                    }
                }
                FeedItem::Trimmed { from, to } => {
                    events = trimmed_event(&trimmed(from, to), to);
                    next = to;
                }
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
                FeedItem::Done | FeedItem::End(_) => break,
            }

            if node.check_up_to_date().await.is_err() {
                break;
            }
            if !events.is_empty() {
                self.ring().push(Chunk { from, to: next, events: events.into() });
                self.changed.send_replace(());
                let followers = u32::try_from(self.followers()).unwrap_or(u32::MAX);
                tokio::time::sleep(PAUSE_PER_FOLLOWER.saturating_mul(followers)).await;
            }
        }

        *self.ring() = Ring::default();
        self.changed.send_replace(());
    }
}

impl Ring {
    fn push(&mut self, chunk: Chunk) {
        self.bytes += chunk.events.len();
        self.next = Some(chunk.to);
        self.chunks.push_back(chunk);
        while self.bytes > RING_BYTES_MAX && self.chunks.len() > 1 {
            self.bytes -= self.chunks.pop_front().map_or(0, |chunk| chunk.events.len());
        }
    }

    /// Decides how to serve a client that needs the record at offset `next`: from the buffered
    /// events, from the log, or by waiting.
    fn step(&self, next: u64) -> Step {
        let Some(end) = self.next else { return Step::Ended };
        let at = self.chunks.partition_point(|chunk| chunk.to <= next);
        match self.chunks.get(at) {
            Some(chunk) if chunk.from == next => Step::Send(chunk.clone()),
            Some(chunk) if chunk.from < next => Step::CatchUp(chunk.to),
            Some(chunk) => Step::CatchUp(chunk.from),
            None if next < end => Step::CatchUp(end),
            None => Step::Wait,
        }
    }
}

#[derive(Debug)]
enum Step {
    Send(Chunk),
    /// The client must read the log itself up to this offset, to reach the buffered events.
    CatchUp(u64),
    Wait,
    /// The fan-out task has ended, so no more events will come.
    Ended,
}

pub(crate) struct Follower {
    live: Arc<LiveEvents>,
    node: NodeHandle,
    changed: watch::Receiver<()>,
    next: u64,
    /// This client's own reader of the log, used until it has caught up with the shared event
    /// buffer.
    catch_up: Option<NodeFeed>,
    /// Whether this client has been sent an event id, from which it can resume after a reconnect.
    has_id: bool,
    gaps: Gaps,
}

impl Follower {
    /// Subscribes an HTTP client to the log from offset `next`. Starts the fan-out task if it is
    /// not running.
    pub(crate) fn new(live: &Arc<LiveEvents>, node: &NodeHandle, next: u64) -> Follower {
        let changed = live.changed.subscribe();
        live.followers.fetch_add(1, Ordering::AcqRel);

        let mut ring = live.ring();
        if ring.next.is_none() {
            let end = node.view().borrow().next_offset;
            ring.next = Some(end);
            task::spawn(Arc::clone(live).run(node.clone(), end));
        }
        drop(ring);

        let live = Arc::clone(live);
        let node = node.clone();
        Follower { live, node, changed, next, catch_up: None, has_id: false, gaps: Gaps::Reported }
    }

    pub(crate) fn with_gaps(mut self, gaps: Gaps) -> Follower {
        self.gaps = gaps;
        self
    }

    pub(crate) fn into_body(self) -> Body {
        self.into_body_after(Some(Bytes::from_static(BEGIN)))
    }
}

impl ChunkSource for Follower {
    async fn next_chunk(&mut self) -> Option<Result<Bytes, BodyError>> {
        loop {
            if self.live.is_stopped() && self.has_id {
                return None;
            }

            if let Some(feed) = &mut self.catch_up {
                match feed.next(READ_BYTES).await {
                    FeedItem::Frames(frames) => {
                        let mut events = Vec::new();
                        match each_record(frames, self.next, |record| event(record, Preview::WHOLE, &mut events)) {
                            Ok(next) => self.next = next,
                            Err(cause) => return Some(Err(cause)),
                        }
                        self.has_id = true;
                        return Some(Ok(events.into()));
                    }
                    FeedItem::Trimmed { from, to } => {
                        self.next = to;
                        if let Some(report) = self.gaps.report(&*feed, from, to) {
                            self.has_id = true;
                            return Some(Ok(trimmed_event(&report, to).into()));
                        }
                    }
                    FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } => {}
                    FeedItem::Done => self.catch_up = None,
                    FeedItem::End(failure) => return Some(Err(BodyError(failure.message))),
                }
                continue;
            }

            self.changed.mark_unchanged();
            let step = self.live.ring().step(self.next);
            match step {
                Step::Send(chunk) => {
                    self.next = chunk.to;
                    self.has_id = true;
                    return Some(Ok(chunk.events));
                }
                Step::CatchUp(until) => {
                    self.catch_up = Some(self.node.log_feed(LogOffset(self.next), Some(LogOffset(until))));
                }
                Step::Ended | Step::Wait if !self.has_id => {
                    self.has_id = true;
                    return Some(Ok(position(self.next)));
                }
                Step::Ended => return None,
                Step::Wait => match timeout(KEEP_ALIVE, self.changed.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return None,
                    Err(_) => return Some(Ok(Bytes::from_static(COMMENT))),
                },
            }
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.live.followers.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(from: u64, to: u64, bytes: usize) -> Chunk {
        Chunk { from, to, events: vec![b'x'; bytes].into() }
    }

    #[test]
    fn a_follower_gets_every_record_once_wherever_it_begins() {
        let mut ring = Ring { next: Some(100), ..Ring::default() };
        for from in (100..200).step_by(10) {
            ring.push(chunk(from, from + 10, 10));
        }
        for start in 90..=200 {
            let mut next = start;
            loop {
                match ring.step(next) {
                    Step::Send(chunk) => {
                        assert_eq!(chunk.from, next);
                        next = chunk.to;
                    }
                    Step::CatchUp(until) => {
                        assert!(until > next && until <= 200, "{start}: {next} to {until}");
                        next = until;
                    }
                    Step::Wait => break,
                    Step::Ended => panic!("the task is running"),
                }
            }
            assert_eq!(next, 200);
        }
    }

    #[test]
    fn old_events_make_room_for_new_ones() {
        let mut ring = Ring::default();
        assert!(matches!(ring.step(0), Step::Ended));
        for from in 0..10 {
            ring.push(chunk(from, from + 1, RING_BYTES_MAX / 4));
        }
        assert_eq!((ring.chunks.len(), ring.bytes), (4, RING_BYTES_MAX));
        assert!(matches!(ring.step(2), Step::CatchUp(6)));
        ring.push(chunk(10, 11, 2 * RING_BYTES_MAX));
        assert!(matches!(ring.step(10), Step::Send(_)), "the newest chunk is kept, whatever its size");
    }
}
