//! Subscriptions: the one resumable read, which [`Consumer`](super::Consumer) and `graven read` use
//! too. A subscription delivers every record that it was asked for, once and in order, or it fails.
//!
//! | the reader | by default | decided in |
//! |---|---|---|
//! | names a topic as a stream | `usage`; `conflict` if the stream grows meanwhile | [`history`] |
//! | resumes at a position that a restore has lost | `conflict` | [`history`] |
//! | meets a trim of records that it asked for | `trimmed` | [`trims`], and the node |
//! | may have missed a tombstone | `conflict` | [`tombstones`], and the node |
//! | makes no progress for the client's timeout | `unavailable` | [`super::resume`] |
//!
//! Each subscription has a [task](pump) that reads frames, verifies them, and sends them over a
//! channel with a size limit in bytes. While the channel is full, the task does not read its
//! stream, and QUIC's flow control stops the node. After a lost connection, the task continues at
//! the next offset, on any node. [`position`] maintains these invariants:
//!
//! - exactly the offsets `[from, until)` are delivered, in order, except for ranges reported by an
//!   [`Item::Trimmed`], and gaps that an [`Item::Progress`] passes;
//! - the frames of a stream are contiguous. A gap, an overlap or a wrong checksum ends the
//!   subscription with an error.

pub(crate) mod entry_records;
mod history;
mod moving_end;
mod named_stream;
pub(crate) mod options;
mod place;
mod position;
mod pump;
pub(crate) mod reader;
pub(crate) mod source;
mod stream_sets;
mod tombstones;
mod trims;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::task::AbortHandle;

use self::entry_records::Records;
use self::place::Place;
use self::pump::{Out, Pump};
use self::source::Source;
use self::tombstones::Removed;
use super::calls::runtime::vanished;
use super::consumer::health::Health;
use super::snapshots::SnapshotItem;
use super::{Client, StreamError, SubscribeOptions};
use crate::byte_budget::Charge;
use crate::task;

/// An item of a subscription.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Item {
    /// Records with consecutive offsets. They directly follow the previous item,
    /// except in a subscription to a topic or a prefix, which skips the log's other records.
    Records(Records),
    /// The records `from..to` were deleted, and the next record has the offset `to`. A trim of
    /// records that the subscription has asked for is an error, so this item means one of these:
    ///
    /// - the subscription [accepts](SubscribeOptions::skip_trimmed) that loss;
    /// - it starts at the beginning, and these records are before the first remaining one;
    /// - compaction has left this [gap](SubscribeOptions::skip_gaps) in the subscribed stream.
    Trimmed { from: u64, to: u64 },
    /// The snapshot requested with [`Start::Snapshot`](super::Start::Snapshot), delivered as the
    /// first item. The subscriber should replace its state with the snapshot. A newer snapshot is
    /// delivered if the subscriber falls so far behind that its next records are trimmed.
    Snapshot(SnapshotItem),
    /// A heartbeat: there are no new records, and all records before this offset were delivered.
    /// In the whole log, it also passes the gaps that dropped, trimmed and compacted streams leave.
    Progress { next_offset: u64 },
    /// The subscription has caught up: it has delivered every record that the serving node knew to
    /// be committed.
    CaughtUp { next_offset: u64 },
    /// Undelivered records of `stream` before its offset `to` were trimmed or dropped. Sent only in
    /// a subscription to a topic or a prefix that [accepts](SubscribeOptions::skip_trimmed) the
    /// loss. May be repeated after a reconnect to another node.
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
    removed: Arc<Removed>,
    task: AbortHandle,
    /// Set by the task when it has delivered its last item.
    has_ended: Arc<AtomicBool>,
    /// Keeps the client's connections open.
    _client: Client,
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

    /// The offset after the last tombstone that compaction is known to have removed; `None` if
    /// there is none. With [`SubscribeOptions::skip_trimmed`], the reader may keep a deleted key if
    /// this is beyond the offset at which it has resumed, or if it grows.
    #[must_use]
    pub fn tombstones_end(&self) -> Option<u64> {
        Some(self.removed.end.load(Ordering::Relaxed)).filter(|end| *end > 0)
    }

    /// Like [`Subscription::tombstones_end`], but only if the reader has missed a tombstone that it
    /// needed. Public only for the `graven` command.
    #[doc(hidden)]
    #[must_use]
    pub fn missed_tombstones_end(&self) -> Option<u64> {
        self.removed.is_missed.load(Ordering::Acquire).then(|| self.tombstones_end())?
    }

    /// Returns and clears the pending messages for the user. They say which nodes were lost, and
    /// where the subscription continued. At most 16 messages are buffered; further messages are
    /// dropped.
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

impl Client {
    /// Opens a subscription, and returns when a node has accepted it. With `health`, no later
    /// outage ends the subscription, and it reports each one there.
    pub(super) async fn open_subscription(
        &self,
        source: Source,
        options: SubscribeOptions,
        health: Option<Health>,
    ) -> Result<Subscription, Failure> {
        if options.stream_id.is_some() && source.id().is_none() {
            return Err(Failure::refused(
                ErrorCode::Usage,
                "only a subscription to a stream or topic takes a stream id",
            ));
        }
        self.inner.pool.call(begin(self.clone(), source, options, health)).await
    }
}

fn begin(
    client: Client,
    source: Source,
    options: SubscribeOptions,
    health: Option<Health>,
) -> BoxFuture<'static, Result<Subscription, Failure>> {
    Box::pin(async move {
        let stream_id = source.id();
        let (out, items, notices) = Out::new(options.window_bytes);
        let place = Place::new(client.clone(), source, options).await?;
        let removed = place.tombstones.removed.clone();

        let (pump, reader) = Pump::open(place, out, health).await?;
        let from = pump.next_offset();

        // The task holds a reference to the client, which keeps its connections open. Dropping the
        // subscription aborts the task.
        let has_ended = Arc::new(AtomicBool::new(false));
        let task = task::spawn(pump.run(reader, has_ended.clone())).abort_handle();
        Ok(Subscription { items, notices: Some(notices), from, stream_id, removed, task, has_ended, _client: client })
    })
}
