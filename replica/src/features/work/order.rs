//! Ordered queues, whose records are given out and finished in the order of their offsets.
//!
//! Invariants of an ordered [`WorkQueue`]:
//!
//! - A worker's request for records (a *take*) leases the first unfinished records, and only if no
//!   lease is running. The take also invalidates the ids of expired leases, so that their workers
//!   cannot report late. So at most one lease is valid.
//! - A record is acknowledged only together with or after all earlier records, except those that
//!   have failed permanently.
//! - A record that has failed permanently blocks later takes until it has been moved to
//!   `STREAM/failed`.
//!
//! The first take decides the [`Order`] of a cursor name, for all partitions of a topic. The leader
//! logs the decision in each partition before that partition's next take.

use std::collections::BTreeSet;

use graven_protocol::{ErrorCode, Failure};
use serde::{Deserialize, Serialize};

use super::commands::{Queued, StreamCursorQueue, Trial};
use super::queue::{Clock, Delivery, State, TRIMMED, WorkQueue};
use super::slowest::topic_of;
use super::table::{Applied, CursorChange, CursorCommand};
use super::topic::{TopicCursorCommand, partitions};
use crate::commands::queue::Command;
use crate::effect::{Rejection, RequestId};
use crate::features::names::CursorKey;
use crate::offsets::StreamOffset;
use crate::shares::Submitter;

/// The delivery order of a work queue, or the order that a worker asks for. This type is part of
/// the log and checkpoint formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// An unfinished record does not hold up later ones.
    Any,
    /// A record is given out only when all earlier ones are finished.
    ByOffset,
}

impl Order {
    /// Fails if the cursor `name` already has a different delivery order in any partition of its
    /// topic.
    pub(super) fn check(self, name: &str, mut found: impl Iterator<Item = Option<Order>>) -> Result<(), Rejection> {
        if found.all(|order| order.is_none_or(|order| order == self)) {
            return Ok(());
        }
        let (is, needs) = if self == Order::Any { ("is", "with") } else { ("is not", "without") };
        let message = format!(
            "the cursor {name:?} {is} ordered, as its first take decided; take {needs} --ordered (ordered=true), or \
             use another cursor"
        );
        Err(Failure::refused(ErrorCode::Conflict, message).with("ordered", u64::from(self == Order::Any)).into())
    }
}

/// A request to lease records with [`Order::ByOffset`]; see
/// [`Replica::submit`](crate::Replica::submit). The answer is that of the inner command.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the variants are named after their content")]
pub enum OrderedTake {
    Stream(CursorCommand),
    Topic(TopicCursorCommand),
}

impl Command for OrderedTake {
    type Queue = StreamCursorQueue;

    fn enqueue(self, queue: &mut StreamCursorQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        let queued = match self {
            OrderedTake::Stream(command) => Queued::Stream(command),
            OrderedTake::Topic(command) => Queued::Topic(command),
        };
        queue.push(request, by, queued, Order::ByOffset)
    }
}

impl Trial<'_> {
    /// Validates and runs a request to lease records from one stream. Fails if the cursor already
    /// has a delivery order other than `order`.
    pub(super) fn take(&mut self, by: &Submitter, mut take: CursorCommand, order: Order) -> Result<Applied, Rejection> {
        let decided = self.row(&take.key).and_then(WorkQueue::order);
        if decided.is_some() {
            order.check(&take.key.1, [decided].into_iter())?;
        } else {
            self.check_partitions(&take.key, order)?;
        }

        self.admit(by, &mut take)?;
        if decided.is_none() {
            self.decide(take.key.clone(), order)?;
        }
        self.run(take)
    }

    /// Fails if a cursor with this name has a delivery order other than `order` in any partition of
    /// the same topic.
    fn check_partitions(&self, (id, name): &CursorKey, order: Order) -> Result<(), Rejection> {
        let streams = &self.validator.tables.streams;
        let topic = streams.latest(*id).and_then(|stream| streams.latest_named(topic_of(streams, stream)));
        let all = topic.map(|topic| partitions(topic, |id| streams.latest(id), |name| streams.latest_named(name)));
        order.check(name, all.iter().flatten().map(|stream| self.row(&(stream.info.id, name.clone()))?.order()))
    }

    /// Sets the delivery order of a cursor that has none yet.
    pub(super) fn decide(&mut self, (id, name): CursorKey, order: Order) -> Result<(), Rejection> {
        self.run(CursorCommand::new(id, name, CursorChange::Decide(order))).map(drop)
    }
}

impl WorkQueue {
    /// The queue's delivery order; `None` until a worker first asks for records. A stored queue
    /// may have workers but no order, which means `Any`.
    pub(super) fn order(&self) -> Option<Order> {
        self.decided.or(self.has_workers.then_some(Order::Any))
    }

    /// Whether a record is given out only when all earlier ones are finished.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.decided == Some(Order::ByOffset)
    }

    /// Whether the queue is blocked until its first record, which has failed permanently, is moved
    /// to `STREAM/failed`.
    #[must_use]
    pub fn awaits_dead_letter(&self) -> bool {
        self.is_ordered() && self.blocking().next().is_some_and(|(_, delivery)| delivery.is_failed())
    }

    /// The unfinished records that block the delivery of later records. Trimmed records become dead
    /// letters, but do not block. Otherwise the queue could stall forever: while it waits for one
    /// dead letter to be moved, retention could trim more records and so create the next.
    fn blocking(&self) -> impl Iterator<Item = (&StreamOffset, &Delivery)> {
        self.unfinished.iter().filter(|(_, delivery)| !(delivery.is_failed() && delivery.error == TRIMMED))
    }

    /// Whether an unfinished record is due for redelivery at `now_ms`.
    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        if !self.is_ordered() {
            return self.unfinished.due(now_ms).next().is_some();
        }
        self.blocking().next().is_some_and(|(_, delivery)| delivery.is_due(now_ms))
            && self.unfinished.unexpired(now_ms).next().is_none()
    }

    /// Whether the queue may give out a new record now. `end` is the stream's next offset.
    pub(super) fn has_new(&self, end: StreamOffset) -> bool {
        self.next < end && (!self.is_ordered() || self.blocking().next().is_none())
    }

    /// Picks the offsets to lease from an ordered queue. If the first record has failed before, it
    /// is leased alone. Otherwise up to `max` records are leased, stopping at the first record that
    /// is not due.
    pub(super) fn choose_in_order(
        &mut self,
        max: usize,
        end: StreamOffset,
        clock: &mut Clock<'_>,
    ) -> Vec<StreamOffset> {
        let now_ms = clock.now_ms;
        if self.blocking().next().is_some() && !self.has_due(now_ms) {
            return Vec::new();
        }

        let ready = self.blocking().take_while(|(_, delivery)| delivery.is_due(now_ms) && !delivery.is_suspect);
        let mut offsets: Vec<StreamOffset> = ready.map(|(offset, _)| *offset).take(max).collect();
        if self.blocking().nth(offsets.len()).is_none() {
            self.add_new(&mut offsets, max, end);
            return offsets;
        }
        if offsets.is_empty() {
            offsets.extend(self.blocking().next().map(|(offset, _)| *offset));
        }

        // Give all unfinished records an unused lease id, so that a previous worker cannot finish
        // them late.
        let void = clock.number();
        for offset in Vec::from_iter(self.unfinished.iter().map(|(offset, _)| *offset)) {
            self.unfinished.update(offset, |delivery| delivery.hold = void);
        }
        offsets
    }

    /// The first unfinished offset that is neither failed nor in `offsets`. An ordered queue
    /// accepts no acknowledgement beyond it.
    pub(super) fn ack_limit(&self, offsets: &[StreamOffset]) -> StreamOffset {
        if !self.is_ordered() {
            return StreamOffset::MAX;
        }
        let named: BTreeSet<&StreamOffset> = offsets.iter().collect();
        let passed = self.unfinished.iter().find(|(offset, delivery)| !delivery.is_failed() && !named.contains(offset));
        passed.map_or(StreamOffset::MAX, |(offset, _)| *offset)
    }

    /// Releases all leased records that come after a record awaiting redelivery, because the worker
    /// can no longer finish them in order.
    pub(super) fn release_later(&mut self, now_ms: u64) {
        let later = self.unfinished.iter().skip_while(|(_, delivery)| delivery.state != State::Waiting);
        let held = later.filter(|(_, delivery)| delivery.state == State::Held);
        for offset in Vec::from_iter(held.map(|(offset, _)| *offset)) {
            self.unfinished.update(offset, |delivery| delivery.release(now_ms));
        }
    }
}
