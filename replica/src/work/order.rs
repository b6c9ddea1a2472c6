//! Ordered queues, whose records are given out and finished in the order of their offsets.
//!
//! Invariants of an ordered [`WorkQueue`]:
//!
//! - A take leases the first unfinished records, and only if no lease is running. It voids all
//!   earlier holds, so at most one hold is valid.
//! - A record is acknowledged only with or after all earlier ones, except those that have failed
//!   for good.
//! - A record that has failed for good holds up later takes until it is in `STREAM/failed`.
//!
//! The first take decides the [`Order`] of a cursor name, for all partitions of a topic. The leader
//! logs the decision in each partition before that partition's next take.

use std::collections::BTreeSet;

use graven_protocol::work::ORDERED_LEVEL;
use graven_protocol::{ErrorCode, Failure};
use serde::{Deserialize, Serialize};

use super::commands::{Queued, StreamCursorQueue, Trial};
use super::queue::{Clock, Delivery, State, TRIMMED, WorkQueue};
use super::slowest::topic_of;
use super::table::{Applied, CursorChange, CursorCommand, CursorKey};
use super::topic::{TopicCursorCommand, partitions};
use crate::commands::queue::Command;
use crate::effect::{Rejection, RequestId};
use crate::shares::Submitter;

/// The kind of a queue, or of a take. Part of the formats of log and checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// An unfinished record does not hold up later ones.
    Any,
    /// A record is given out only when all earlier ones are finished.
    ByOffset,
}

impl Order {
    /// Fails if the cursor `name` has another order in one of its partitions.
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

/// A take with [`Order::ByOffset`]; see [`Replica::submit`](crate::Replica::submit). The answer is
/// that of the inner command.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the variants are named after their content")]
pub enum OrderedTake {
    Stream(CursorCommand),
    Topic(TopicCursorCommand),
}

impl Command for OrderedTake {
    type Queue = StreamCursorQueue;

    fn level(&self) -> u32 {
        ORDERED_LEVEL
    }

    fn enqueue(self, queue: &mut StreamCursorQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        let queued = match self {
            OrderedTake::Stream(command) => Queued::Stream(command),
            OrderedTake::Topic(command) => Queued::Topic(command),
        };
        queue.push(request, by, queued, Order::ByOffset)
    }
}

impl Trial<'_> {
    /// Admits and runs a take from one stream, if its cursor has this `order` or none yet.
    pub(super) fn take(&mut self, by: &Submitter, mut take: CursorCommand, order: Order) -> Result<Applied, Rejection> {
        let decided = self.row(&take.key).and_then(WorkQueue::order);
        if decided.is_some() {
            order.check(&take.key.1, [decided].into_iter())?;
        } else if self.judge.orders {
            self.check_partitions(&take.key, order)?;
        }
        self.admit(by, &mut take)?;
        if decided.is_none() {
            self.maybe_decide(take.key.clone(), order)?;
        }
        self.run(take)
    }

    /// Fails if the cursor has another order in the topic that its stream belongs to.
    fn check_partitions(&self, (id, name): &CursorKey, order: Order) -> Result<(), Rejection> {
        let streams = &self.judge.tables.streams;
        let topic = streams.latest(*id).and_then(|stream| streams.latest_named(topic_of(streams, stream)));
        let all = topic.map(|topic| partitions(topic, |id| streams.latest(id), |name| streams.latest_named(name)));
        order.check(name, all.iter().flatten().map(|stream| self.row(&(stream.info.id, name.clone()))?.order()))
    }

    /// Sets the cursor's order if it has none yet and the feature level allows it.
    pub(super) fn maybe_decide(&mut self, (id, name): CursorKey, order: Order) -> Result<(), Rejection> {
        if self.judge.orders {
            self.run(CursorCommand::new(id, name, CursorChange::Decide(order)))?;
        }
        Ok(())
    }
}

impl WorkQueue {
    /// `None` before the first take. Takes below [`ORDERED_LEVEL`] have logged no decision.
    pub(super) fn order(&self) -> Option<Order> {
        self.decided.or(self.has_workers.then_some(Order::Any))
    }

    /// Whether a record is given out only when all earlier ones are finished.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.decided == Some(Order::ByOffset)
    }

    /// Whether the queue gives out nothing until its first record is in `STREAM/failed`.
    #[must_use]
    pub fn awaits_dead_letter(&self) -> bool {
        self.is_ordered() && self.blocking().next().is_some_and(|(_, it)| it.is_failed())
    }

    /// The records that hold up later ones. Trimmed ones do not: retention could trim more during
    /// each move of a dead letter, and the queue would never deliver again.
    fn blocking(&self) -> impl Iterator<Item = (&u64, &Delivery)> {
        self.unfinished.iter().filter(|(_, it)| !(it.is_failed() && it.error == TRIMMED))
    }

    /// Whether a take at `now_ms` would get an unfinished record.
    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        if !self.is_ordered() {
            return self.unfinished.values().any(|it| it.is_due(now_ms));
        }
        self.blocking().next().is_some_and(|(_, it)| it.is_due(now_ms))
            && self.unfinished.values().all(|it| it.state != State::Held || it.has_expired(now_ms))
    }

    /// Whether the order allows a take of a new record. `end` is the stream's next offset.
    pub(super) fn has_new(&self, end: u64) -> bool {
        self.next < end && (!self.is_ordered() || self.blocking().next().is_none())
    }

    /// Picks the offsets for a take: the first record if it is a suspect, or else up to `max`
    /// without passing one that must wait.
    pub(super) fn choose_in_order(&mut self, max: usize, end: u64, clock: &mut Clock<'_>) -> Vec<u64> {
        let (now_ms, blocking) = (clock.now_ms, self.blocking().count());
        if blocking > 0 && !self.has_due(now_ms) {
            return Vec::new();
        }
        let ready = self.blocking().take_while(|(_, it)| it.is_due(now_ms) && !it.is_suspect);
        let mut offsets: Vec<u64> = ready.map(|(offset, _)| *offset).take(max).collect();
        if offsets.len() == blocking {
            self.add_new(&mut offsets, max, end);
            return offsets;
        }
        if offsets.is_empty() {
            offsets.extend(self.blocking().next().map(|(offset, _)| *offset));
        }
        // The other records get a hold that no worker has, so that a late one cannot finish them.
        let void = clock.number();
        for delivery in self.unfinished.values_mut() {
            delivery.hold = void;
        }
        offsets
    }

    /// The offset after which an acknowledgement of `offsets` would pass an unfinished record.
    pub(super) fn ack_limit(&self, offsets: &[u64]) -> u64 {
        if !self.is_ordered() {
            return u64::MAX;
        }
        let named: BTreeSet<&u64> = offsets.iter().collect();
        let passed = self.unfinished.iter().find(|(offset, it)| !it.is_failed() && !named.contains(offset));
        passed.map_or(u64::MAX, |(offset, _)| *offset)
    }

    /// Releases the held records after a waiting one, which their worker can no longer finish.
    pub(super) fn release_later(&mut self, now_ms: u64) {
        let later = self.unfinished.values_mut().skip_while(|it| it.state != State::Waiting);
        for delivery in later.filter(|it| it.state == State::Held) {
            (delivery.state, delivery.until_ms) = (State::Waiting, now_ms);
        }
    }
}
