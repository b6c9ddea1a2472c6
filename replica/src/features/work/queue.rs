//! One cursor of a stream, with the rules of a work queue.
//!
//! A cursor consists of the next offset to give out, and the unfinished records below that offset.
//! A *take* leases records to a worker, and a *hold* is the id of that lease. There are no timers:
//! the next take notices an expired lease. Times come from the logged commands, so every node
//! computes the same state, and a change of leader affects no lease.
//!
//! Processing one record may crash a worker, and then all leases of that worker expire. The queue
//! cannot tell which record was at fault, or which leases belong to one process. So when a record's
//! final allowed attempt expires, the queue checks whether other leases ran at the same time. If
//! so, the attempt is *excused*: it does not count, and is repeated while the queue gives out
//! nothing else.

use std::ops::Range;

use graven_protocol::work::{Finished, Report, Terms, WORK_TEXT_BYTES_MAX};
use serde::{Deserialize, Serialize};

use super::deliveries::{Deliveries, offsets_of};
use super::order::Order;
use crate::offsets::StreamOffset;
use crate::shares::Owner;

/// A cursor gives out no new records while this many are unfinished.
pub const UNFINISHED_MAX: usize = 4096;
/// The longest delay before a redelivery.
const DELAY_MS_MAX: u64 = 3_600_000;
/// Upper bound of the size of a [`Delivery`] in a checkpoint. It reserves room for the longest
/// worker name and error text, so that a failure can be recorded even when the table is full.
pub(crate) const DELIVERY_BYTES: usize = 96 + 2 * WORK_TEXT_BYTES_MAX;
/// The error text for a record that was trimmed from its stream before a worker acknowledged it.
pub const TRIMMED: &str = "trimmed before it was handled";
/// The error text for a record that does not fit into the reply to a worker.
pub const TOO_LARGE: &str = "too large for a work queue";
/// The error text for a record whose lease expired before the worker reported a result.
pub const LEASE_ENDED: &str = "the lease ended";
/// The error text of a record that waits to be retried alone. Its lease expired on the final
/// allowed attempt, possibly because of another record. The queue recognises this state by
/// comparing the error text.
pub(super) const WAITS_TO_RUN_ALONE: &str = "the lease ended; the next attempt runs alone";
/// The error text that marks a leased record whose last attempt is being repeated in isolation.
pub(super) const RUNS_ALONE: &str = "the lease ended; this attempt runs alone";
/// Upper limit for two durations: how long a queue waits for other leases to end before it retries
/// a record in isolation, and how long the isolated attempt blocks the queue. One slow job must not
/// stop a queue for hours.
const PAUSE_MS_MAX: u64 = 600_000;

/// Whether `error` is one of the texts that encode a delivery's state. The checkpoint format has no
/// field for those states, so a worker's error must differ from them.
pub(super) fn is_reserved(error: &str) -> bool {
    [TRIMMED, WAITS_TO_RUN_ALONE, RUNS_ALONE].contains(&error)
}

/// A cursor of a stream. Its fields and those of [`Delivery`] are part of the checkpoint format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkQueue {
    pub(crate) owner: Owner,
    /// The lowest offset that was never delivered to a worker.
    pub next: StreamOffset,
    /// The records below `next` that are not acknowledged, by offset.
    pub unfinished: Deliveries,
    /// Number of records that were moved to the dead letter stream.
    pub failed: u64,
    /// Whether a worker has ever taken records. If so, only admins may move the cursor.
    pub has_workers: bool,
    /// When [`WorkQueue::offset`] last changed, in milliseconds since 1970.
    pub moved_ms: u64,
    /// The delivery order, set when a worker first takes records. Checkpoints store the orders in a
    /// separate list after the cursors.
    #[serde(skip)]
    pub(super) decided: Option<Order>,
}

/// The delivery state of a work queue's unacknowledged record, including its most recent lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Delivery {
    pub state: State,
    /// Id of the record's most recent lease. A worker must send this id when it acknowledges or
    /// fails the record.
    pub hold: u64,
    /// Name of the worker that last leased the record. This name and the request id in `take`
    /// together identify a retried request.
    pub holder: String,
    pub(super) take: u64,
    pub since_ms: u64,
    /// The end of the lease, or of the delay before redelivery.
    pub until_ms: u64,
    pub failures: u32,
    /// Number of failures after which the record becomes a dead letter, as set by the worker that
    /// last leased the record.
    attempts: u32,
    retry_ms: u64,
    /// Whether the record was leased together with others. A failure of such a batch does not count
    /// against the record's attempts. See also [`Delivery::is_excused`].
    is_in_batch: bool,
    /// Whether the record has failed before, alone or in a batch. Such a record is always
    /// redelivered on its own.
    pub(super) is_suspect: bool,
    /// The error text of the record's last failure; empty if it has not failed.
    pub error: String,
}

/// The stage of an unfinished record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// The record is leased to a worker. An expired lease stays in this state until any worker next
    /// asks the queue for records.
    #[default]
    Held,
    /// The record failed or its worker released it. The record is redelivered after a delay.
    Waiting,
    /// The queue has given up on the record. The leader will move it to the stream `STREAM/failed`.
    Failed {
        /// Serial number of this dead letter. The number is used to order and deduplicate the
        /// appends to `STREAM/failed`.
        number: u64,
        /// Number of records that this dead letter represents: usually 1, but a whole range of
        /// trimmed records becomes a single dead letter.
        records: u64,
    },
}

/// What to do if a record's lease expires on its final allowed attempt, while other records were
/// leased too. The record may not be at fault: processing one of the others may have crashed the
/// worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastAttemptPolicy {
    /// The expired attempt counts, even if another record was at fault, so its record becomes a
    /// dead letter. Only the replay of stored entries uses this policy.
    Shared,
    /// The record gets another attempt, during which the queue delivers no other record.
    Isolated,
}

/// Which records a queue may deliver now. Delivery is restricted while a record has to be retried
/// in isolation. `K` identifies a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deliverable<K> {
    Any,
    Only(K, StreamOffset),
    Paused,
}

impl<K: Copy> Deliverable<K> {
    /// Determines which records may be delivered now: any, only one, or none. `queues` is one
    /// queue, or all partitions of a topic.
    pub(super) fn among(queues: &[(K, &WorkQueue)], now_ms: u64) -> Deliverable<K> {
        let is_recent = |at_ms: u64| now_ms < at_ms.saturating_add(PAUSE_MS_MAX);
        let mut alone = queues.iter().flat_map(|(_, queue)| queue.unfinished.running_alone());
        if alone.any(|(_, delivery)| delivery.until_ms > now_ms && is_recent(delivery.since_ms)) {
            return Deliverable::Paused;
        }

        let has_lease = || queues.iter().any(|(_, queue)| queue.unfinished.leased_beyond(now_ms).next().is_some());
        let next_alone = queues.iter().find_map(|(key, queue)| {
            Some((*key, queue.unfinished.waiting_to_run_alone().find(|(_, delivery)| delivery.is_due(now_ms))?))
        });
        match next_alone {
            None => Deliverable::Any,
            Some((_, (_, delivery))) if is_recent(delivery.until_ms) && has_lease() => Deliverable::Paused,
            Some((key, (offset, _))) => Deliverable::Only(key, offset),
        }
    }
}

/// The time that one or more leases cover. The default is empty.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TimeSpan {
    pub(super) since_ms: u64,
    pub(super) until_ms: u64,
}

impl TimeSpan {
    fn union(self, other: TimeSpan) -> TimeSpan {
        TimeSpan { since_ms: self.since_ms.min(other.since_ms), until_ms: self.until_ms.max(other.until_ms) }
    }
}

/// The time span in which a worker may have crashed while it held several leases. It is the span
/// that the expired leases in `queues` cover. Any lease that overlaps it may belong to that
/// worker, even if it has not expired yet. `None` if fewer than two leases overlap the span,
/// because there is then no doubt which record to blame.
pub(super) fn shared_span<K>(queues: &[(K, &WorkQueue)], now_ms: u64) -> Option<TimeSpan> {
    let expired = queues.iter().flat_map(|(_, queue)| queue.unfinished.expired(now_ms));
    let spans = expired.map(|(_, delivery)| TimeSpan { since_ms: delivery.since_ms, until_ms: delivery.until_ms });
    let span = spans.reduce(TimeSpan::union)?;
    queues.iter().flat_map(|(_, queue)| queue.unfinished.overlapping(span)).nth(1).map(|_| span)
}

/// The time of the command being applied, and the counter that assigns ids to leases and dead
/// letters.
pub(crate) struct Clock<'a> {
    pub(crate) now_ms: u64,
    pub(crate) counter: &'a mut u64,
}

impl Clock<'_> {
    /// Returns a new id, greater than all earlier ones. Ids are based on the time, so that a
    /// cluster restored from a backup does not reuse an id. Ids stay below 2^53, for JavaScript
    /// clients.
    pub(super) fn number(&mut self) -> u64 {
        *self.counter = self.counter.saturating_add(1).max(self.now_ms.saturating_mul(1000));
        *self.counter
    }
}

impl Delivery {
    /// The time at which a leased record *expires*: its lease and its retry delay have both ended.
    /// Its state shows that only when a worker next asks for records.
    pub(super) fn expiry_ms(&self) -> u64 {
        self.until_ms.saturating_add(self.delay_ms(self.failures))
    }

    /// Whether the record may be redelivered.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        match self.state {
            State::Held => self.expiry_ms() <= now_ms,
            State::Waiting => self.until_ms <= now_ms,
            State::Failed { .. } => false,
        }
    }

    /// Whether the record's lease overlaps this time span.
    pub(super) fn overlaps(&self, span: TimeSpan) -> bool {
        self.state == State::Held && self.since_ms < span.until_ms && self.until_ms > span.since_ms
    }

    /// Whether the record was leased by the request described by `terms`, which means that the
    /// worker is retrying that request.
    pub(super) fn is_taken_by(&self, terms: &Terms) -> bool {
        terms.take > 0 && self.state == State::Held && (self.take, &self.holder) == (terms.take, &terms.worker)
    }

    /// Exponential backoff: the delay before redelivering a record that had failed `failures` times
    /// before.
    fn delay_ms(&self, failures: u32) -> u64 {
        self.retry_ms.saturating_mul(1 << failures.min(32)).min(DELAY_MS_MAX)
    }

    /// Leases the record to a worker, under the lease id `hold`. `terms` holds the worker's name
    /// and retry policy.
    fn lease(&mut self, hold: u64, terms: &Terms, span: TimeSpan) {
        self.state = State::Held;
        self.hold = hold;
        self.since_ms = span.since_ms;
        self.until_ms = span.until_ms;

        self.holder.clone_from(&terms.worker);
        self.take = terms.take;
        self.attempts = terms.attempts;
        self.retry_ms = terms.retry_ms;
    }

    /// Ends the lease without counting an attempt. The record is redelivered from `due_ms` on.
    pub(super) fn release(&mut self, due_ms: u64) {
        self.state = State::Waiting;
        self.until_ms = due_ms;
    }

    /// Records a failure at `at_ms`. Schedules a redelivery, or gives up if the attempts are used
    /// up.
    fn fail(&mut self, error: &str, at_ms: u64, clock: &mut Clock<'_>) {
        self.state = State::Waiting;
        self.until_ms = at_ms.saturating_add(self.delay_ms(self.failures));

        let counts = !self.is_in_batch || self.is_excused();
        self.is_suspect = true;
        self.error = error.to_owned();
        self.failures += u32::from(counts);
        if counts && self.failures >= self.attempts {
            self.give_up(error, 1, clock);
        }
    }

    /// Handles the expiry of the lease, which counts as a failed attempt unless `is_excused` holds.
    fn end_lease(&mut self, clock: &mut Clock<'_>) {
        if self.is_excused() {
            let error = if self.is_last_attempt() { WAITS_TO_RUN_ALONE } else { LEASE_ENDED };
            self.state = State::Waiting;
            self.until_ms = clock.now_ms;
            self.error = error.to_owned();
        } else {
            self.fail(LEASE_ENDED, self.until_ms, clock);
        }
    }

    /// Marks the current lease so that its expiry will not count as a failed attempt. A record that
    /// was leased together with others needs no mark. Its expiry never counts, because any of those
    /// records may be at fault.
    fn excuse(&mut self) {
        if !self.is_in_batch {
            self.is_in_batch = true;
            self.is_suspect = true;
        }
    }

    /// Whether the current lease may expire without counting as a failed attempt, because an outage
    /// or another record may be the cause. The checkpoint format has no flag for this state, so two
    /// other flags encode it. They are never both set otherwise: a record that has failed before
    /// (`is_suspect`) is not leased together with others (`is_in_batch`).
    fn is_excused(&self) -> bool {
        self.is_in_batch && self.is_suspect
    }

    /// Whether the expiry of the current lease would make the record a dead letter, although the
    /// attempt does not run in isolation.
    pub(super) fn needs_excuse(&self) -> bool {
        self.state == State::Held && !self.is_in_batch && self.is_last_attempt() && self.error != RUNS_ALONE
    }

    fn is_last_attempt(&self) -> bool {
        self.failures.saturating_add(1) >= self.attempts
    }

    fn give_up(&mut self, error: &str, records: u64, clock: &mut Clock<'_>) {
        self.state = State::Failed { number: clock.number(), records };
        self.error = error.to_owned();
    }

    /// Whether the record's last worker has no right to it any more, although it has not handed the
    /// record back for another attempt: its lease has ended, or the record is a dead letter.
    pub(super) fn is_forfeited(&self, now_ms: u64) -> bool {
        match self.state {
            State::Held => self.until_ms <= now_ms,
            State::Waiting => self.error.starts_with(LEASE_ENDED),
            // No worker has received a record that was trimmed or too large.
            State::Failed { .. } => self.hold > 0 && ![TRIMMED, TOO_LARGE].contains(&self.error.as_str()),
        }
    }

    pub(super) fn is_failed(&self) -> bool {
        matches!(self.state, State::Failed { .. })
    }
}

impl WorkQueue {
    /// The offset of the first record that is not acknowledged.
    #[must_use]
    pub fn offset(&self) -> StreamOffset {
        self.unfinished.iter().next().map_or(self.next, |(first, _)| self.next.min(*first))
    }

    /// Whether a worker that asks at `now_ms` would find new records, or records due for
    /// redelivery. `end` is the stream's next offset.
    #[must_use]
    pub fn has_work(&self, end: StreamOffset, now_ms: u64) -> bool {
        let has_new = self.has_new(end) && self.unfinished.len() < UNFINISHED_MAX;
        (has_new || self.has_due(now_ms)) && self.deliverable(now_ms) != Deliverable::Paused
    }

    fn deliverable(&self, now_ms: u64) -> Deliverable<()> {
        Deliverable::among(&[((), self)], now_ms)
    }

    /// Handles a cluster outage that began at `since_ms`. If a lease that was running at that time
    /// expires, the expiry does not count as a failed attempt.
    pub(crate) fn excuse_outage(&mut self, since_ms: u64) {
        for offset in offsets_of(self.unfinished.leased_beyond(since_ms)) {
            self.unfinished.update(offset, Delivery::excuse);
        }
    }

    pub(crate) fn has_dead_letters(&self) -> bool {
        self.unfinished.failed(0..=u64::MAX).next().is_some()
    }

    /// Upper bound of the size of the unfinished records in a checkpoint.
    pub(crate) fn cost(&self) -> usize {
        self.unfinished.len() * DELIVERY_BYTES
    }

    /// Acknowledges all records before `offset`. Failed records stay until they are moved to
    /// `STREAM/failed`.
    pub(crate) fn advance(&mut self, offset: StreamOffset) {
        let passed = self.unfinished.iter().take_while(|(at, _)| **at < offset);
        for at in Vec::from_iter(passed.filter(|(_, delivery)| !delivery.is_failed()).map(|(at, _)| *at)) {
            self.unfinished.remove(at);
        }
        self.next = self.next.max(offset);
    }

    /// Moves the cursor to `offset`, forwards or backwards, and discards its unfinished records.
    /// Only failed records before `offset` are kept, until they are moved to `STREAM/failed`.
    pub(crate) fn set(&mut self, offset: StreamOffset) {
        let before = std::mem::take(&mut self.unfinished);
        for (at, failed) in before.failed(0..=u64::MAX).filter(|(at, _)| *at < offset) {
            self.unfinished.update(at, |delivery| delivery.clone_from(failed));
        }
        self.next = offset;
    }

    /// Leases records to a worker; `stored` is the stream's range of offsets. Returns the lease's
    /// id, and each record's offset with its attempt number.
    pub(crate) fn take(
        &mut self,
        terms: &Terms,
        stored: Range<StreamOffset>,
        blame: LastAttemptPolicy,
        clock: &mut Clock<'_>,
    ) -> (u64, Vec<(StreamOffset, u32)>) {
        let now_ms = clock.now_ms;

        // A retried request gets the same records again.
        if let Some(hold) = self.unfinished.hold_of_request(terms) {
            self.report(hold, &[], &Report::Extend(terms.lease_ms), clock);
            let held = self.unfinished.of_hold(hold).filter(|(_, delivery)| delivery.state == State::Held);
            return (hold, held.map(|(offset, delivery)| (offset, delivery.failures + 1)).collect());
        }

        if blame == LastAttemptPolicy::Isolated
            && let Some(span) = shared_span(&[((), &*self)], now_ms)
        {
            self.excuse_last_attempts(span);
        }
        self.notice_losses(stored.start, clock);

        let deliverable =
            if blame == LastAttemptPolicy::Isolated { self.deliverable(now_ms) } else { Deliverable::Any };
        let offsets = match deliverable {
            Deliverable::Any | Deliverable::Only(..) if self.is_ordered() => {
                self.choose_in_order(terms.max as usize, stored.end, clock)
            }
            Deliverable::Any => self.choose(terms.max as usize, stored.end, now_ms),
            Deliverable::Only((), offset) => vec![offset],
            Deliverable::Paused => Vec::new(),
        };
        if offsets.is_empty() {
            return (0, Vec::new());
        }

        let hold = clock.number();
        let until_ms = now_ms.saturating_add(terms.lease_ms);
        self.has_workers = true;

        let lease = |delivery: &mut Delivery| {
            delivery.lease(hold, terms, TimeSpan { since_ms: now_ms, until_ms });
            delivery.is_in_batch = offsets.len() > 1;
            if deliverable != Deliverable::Any {
                RUNS_ALONE.clone_into(&mut delivery.error);
            } else if blame == LastAttemptPolicy::Isolated && delivery.error == RUNS_ALONE {
                // The record was being retried alone, but its worker released it. This is an
                // ordinary lease, so replace the error text `RUNS_ALONE`, which would pause the
                // queue.
                LEASE_ENDED.clone_into(&mut delivery.error);
            }
            delivery.failures + 1
        };
        (hold, offsets.iter().map(|&offset| (offset, self.unfinished.update(offset, lease))).collect())
    }

    /// Picks the offsets to lease to a worker. A record that has failed before is leased alone.
    /// Otherwise up to `max` records are leased, with redeliveries before new records. The expired
    /// leases must have been ended.
    fn choose(&mut self, max: usize, end: StreamOffset, now_ms: u64) -> Vec<StreamOffset> {
        let mut due = self.unfinished.due_by_offset(now_ms).peekable();
        if let Some((offset, _)) = due.next_if(|(_, delivery)| delivery.is_suspect) {
            return vec![offset];
        }
        let mut offsets = offsets_of(due.filter(|(_, delivery)| !delivery.is_suspect).take(max));
        self.add_new(&mut offsets, max, end);
        offsets
    }

    /// Adds offsets of never delivered records, all below `end`, to `offsets` until it has `max`
    /// elements.
    pub(super) fn add_new(&mut self, offsets: &mut Vec<StreamOffset>, max: usize, end: StreamOffset) {
        let room = (max - offsets.len()).min(UNFINISHED_MAX.saturating_sub(self.unfinished.len()));
        let next = end.min(self.next + room as u64).max(self.next);
        offsets.extend((self.next.0..next.0).map(StreamOffset));
        self.next = next;
    }

    /// Protects the records on their final attempt whose leases overlap `span`: if such a lease
    /// expires, the attempt does not count. A worker may have crashed during `span` because of
    /// another record (see [`shared_span`]).
    fn excuse_last_attempts(&mut self, span: TimeSpan) {
        for offset in offsets_of(self.unfinished.to_excuse(span)) {
            self.unfinished.update(offset, Delivery::excuse);
        }
    }

    /// Ends the expired leases without leasing any record. A record's final attempt does not count
    /// if its lease overlaps `span`, the time in which another record may have crashed the worker.
    /// `span` is computed by [`shared_span`] over all partitions of a topic, and may be empty.
    pub(crate) fn end_leases(&mut self, span: TimeSpan, clock: &mut Clock<'_>) {
        self.excuse_last_attempts(span);
        self.notice_losses(StreamOffset::ZERO, clock);
    }

    /// Counts expired leases as failures. Also turns into dead letters the unfinished records
    /// before `first`, the stream's first untrimmed offset.
    fn notice_losses(&mut self, first: StreamOffset, clock: &mut Clock<'_>) {
        let mut lost = offsets_of(self.unfinished.due_by_offset(clock.now_ms).take_while(|(at, _)| *at < first));
        lost.extend(self.unfinished.expired(clock.now_ms).map(|(offset, _)| offset));
        // Dead letters get their serial numbers in the order of their offsets.
        lost.sort_unstable();
        for offset in lost {
            self.unfinished.update(offset, |delivery| {
                if offset < first { delivery.give_up(TRIMMED, 1, clock) } else { delivery.end_lease(clock) }
            });
        }

        if self.next < first && self.unfinished.len() < UNFINISHED_MAX {
            self.unfinished.update(self.next, |delivery| delivery.give_up(TRIMMED, first - self.next, clock));
            self.next = first;
        }
    }

    /// Applies a worker's report (ack, fail, release or extend) to `offsets` of the lease `hold`.
    /// Empty `offsets` means all records of that lease.
    pub(crate) fn report(
        &mut self,
        hold: u64,
        offsets: &[StreamOffset],
        report: &Report,
        clock: &mut Clock<'_>,
    ) -> Finished {
        let offsets = if offsets.is_empty() { self.unfinished.held_by(hold).collect() } else { offsets.to_vec() };
        let ack_limit = self.ack_limit(&offsets);
        let mut foreign = Vec::new();

        for offset in offsets {
            let Some(delivery) = self.unfinished.get(&offset) else {
                // A record that is not among the unfinished records was either acknowledged, or the
                // cursor was moved back to before it. In the second case, tell the worker that it
                // no longer holds the record.
                if offset >= self.next {
                    foreign.push(offset);
                }
                continue;
            };

            match (report, delivery.state) {
                _ if delivery.hold != hold => foreign.push(offset),
                (Report::Ack, _) if offset > ack_limit => foreign.push(offset),
                (Report::Ack, State::Held | State::Waiting) => self.unfinished.remove(offset),
                (Report::Extend(ms), State::Held) => self.unfinished.update(offset, |delivery| {
                    delivery.until_ms = delivery.until_ms.max(clock.now_ms.saturating_add(*ms));
                }),
                (Report::Fail(error), State::Held) => {
                    self.unfinished.update(offset, |delivery| delivery.fail(error, clock.now_ms, clock));
                }
                (Report::Release(ms), State::Held) => {
                    self.unfinished.update(offset, |delivery| delivery.release(clock.now_ms.saturating_add(*ms)));
                }
                (Report::Ack | Report::Extend(_), _) => foreign.push(offset),
                // The record is no longer leased, so this is a retry of an earlier report. Ignore
                // it.
                (Report::Fail(_) | Report::Release(_), _) => {}
            }
        }

        if self.is_ordered() && matches!(report, Report::Fail(_) | Report::Release(_)) {
            self.release_later(clock.now_ms);
        }
        Finished {
            held: self.unfinished.held_by(hold).map(|offset| offset.0).collect(),
            foreign: foreign.into_iter().map(|offset| offset.0).collect(),
        }
    }

    /// Gives up on the records at `offsets`, so that they move to `STREAM/failed`. An offset is
    /// ignored unless its record is unfinished or is the next record to deliver. `end` is the
    /// stream's next offset.
    pub(crate) fn skip(&mut self, offsets: &[StreamOffset], error: &str, end: StreamOffset, clock: &mut Clock<'_>) {
        for offset in offsets {
            if *offset == self.next && *offset < end {
                self.unfinished.update(*offset, |_| ());
                self.next += 1;
            }
            if self.unfinished.get(offset).is_some_and(|delivery| !delivery.is_failed()) {
                self.unfinished.update(*offset, |delivery| delivery.give_up(error, 1, clock));
            }
        }
    }

    /// Ends the redelivery delay of the records at `offsets`, so that they are due now. Empty
    /// `offsets` means all records that wait for redelivery.
    pub(crate) fn retry(&mut self, offsets: &[StreamOffset], now_ms: u64) {
        let offsets = if offsets.is_empty() { offsets_of(self.unfinished.waiting()) } else { offsets.to_vec() };
        for offset in offsets {
            if self.unfinished.get(&offset).is_some_and(|delivery| delivery.state == State::Waiting) {
                self.unfinished.update(offset, |delivery| delivery.until_ms = delivery.until_ms.min(now_ms));
            }
        }
    }

    /// Removes the failed records with serial numbers up to `last`, after the leader has appended
    /// them to `STREAM/failed`.
    pub(crate) fn moved(&mut self, last: u64) {
        for offset in offsets_of(self.unfinished.failed(0..=last)) {
            if let Some(Delivery { state: State::Failed { records, .. }, .. }) = self.unfinished.get(&offset) {
                self.failed += records;
            }
            self.unfinished.remove(offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(first: u64, end: u64) -> Range<StreamOffset> {
        StreamOffset(first)..StreamOffset(end)
    }

    fn at<T>(now_ms: u64, act: impl FnOnce(&mut Clock<'_>) -> T) -> T {
        act(&mut Clock { now_ms, counter: &mut 0 })
    }

    fn take(queue: &mut WorkQueue, max: u32, now_ms: u64) -> (u64, Vec<(StreamOffset, u32)>) {
        at(now_ms, |clock| {
            queue.take(&Terms { max, ..Terms::default() }, stored(0, 3), LastAttemptPolicy::Isolated, clock)
        })
    }

    #[test]
    fn ten_minutes_of_failures_make_no_dead_letter_and_twelve_attempts_do() {
        let mut queue = WorkQueue::default();
        let mut first_dead_ms = None;
        for now_ms in (1..4000).map(|seconds| seconds * 1000) {
            let (hold, _) = take(&mut queue, 3, now_ms);
            at(now_ms, |clock| queue.report(hold, &[], &Report::Fail("down".to_owned()), clock));
            first_dead_ms = first_dead_ms.or(queue.has_dead_letters().then_some(now_ms));
        }
        assert!(first_dead_ms > Some(30 * 60_000), "{first_dead_ms:?}");
        assert!(queue.unfinished.values().all(|it| it.is_failed() && it.failures == 12));
        queue.moved(u64::MAX);
        assert_eq!((queue.offset(), queue.failed), (StreamOffset(3), 3));
    }

    #[test]
    fn a_late_worker_keeps_its_records_until_another_one_takes_them() {
        let mut queue = WorkQueue::default();
        let (late, _) = take(&mut queue, 3, 1);
        assert_eq!(take(&mut queue, 3, 61_000).1, []);
        let (_, again) = take(&mut queue, 3, 61_001);
        assert_eq!(again, [(StreamOffset(0), 1)], "alone, and the batch's failure does not count");
        let finished = at(70_000, |clock| queue.report(late, &[0, 1].map(StreamOffset), &Report::Ack, clock));
        assert_eq!(finished.foreign, [0]);
        assert_eq!(Vec::from_iter(queue.unfinished.iter().map(|(offset, _)| offset.0)), [0, 2]);
    }

    #[test]
    fn a_repeated_take_returns_the_same_records_and_trimmed_ones_are_reported() {
        let mut queue = WorkQueue::default();
        let terms = Terms { worker: "w".to_owned(), take: 1, ..Terms::default() };
        let first = at(1, |clock| queue.take(&terms, stored(5, 9), LastAttemptPolicy::Isolated, clock));
        assert_eq!(
            (&first.1, &first),
            (
                &vec![(StreamOffset(5), 1)],
                &at(2, |clock| queue.take(&terms, stored(5, 9), LastAttemptPolicy::Isolated, clock))
            )
        );
        assert!(matches!(
            queue.unfinished.get(&StreamOffset(0)).expect("failed").state,
            State::Failed { records: 5, .. }
        ));
    }

    /// Runs a worker that has up to four leases at once, and that crashes on every seventh record.
    /// Returns the dead letters.
    fn dead_letters_of_poison(terms: &Terms, blame: LastAttemptPolicy) -> Vec<u64> {
        let (mut queue, mut counter, mut held) = (WorkQueue::default(), 0, Vec::new());
        for now_ms in (1..3000).map(|step| step * 300) {
            let clock = &mut Clock { now_ms, counter: &mut counter };
            let (hold, taken) = queue.take(terms, stored(0, 30), blame, clock);
            if taken.iter().any(|(offset, _)| offset.0 % 7 == 3) {
                held.clear();
                continue;
            }
            held.push(hold);
            if held.len() == 4 {
                queue.report(held.remove(0), &[], &Report::Ack, clock);
            }
        }
        assert!(queue.next == StreamOffset(30) && queue.unfinished.values().all(Delivery::is_failed), "{queue:?}");
        queue.unfinished.iter().map(|(offset, _)| offset.0).collect()
    }

    #[test]
    fn only_the_records_that_kill_their_worker_become_dead_letters() {
        for (max, attempts, retry_ms) in [(1, 1, 0), (1, 2, 1000), (1, 3, 200), (1, 5, 0), (3, 1, 0), (3, 3, 200)] {
            let terms = Terms { max, attempts, retry_ms, lease_ms: 2000, ..Terms::default() };
            assert_eq!(dead_letters_of_poison(&terms, LastAttemptPolicy::Isolated), [3, 10, 17, 24], "{terms:?}");
        }
        let terms = Terms { attempts: 1, lease_ms: 2000, ..Terms::default() };
        assert!(
            dead_letters_of_poison(&terms, LastAttemptPolicy::Shared).contains(&2),
            "old entries keep their effect"
        );
    }

    #[test]
    fn a_slow_job_delays_a_record_that_must_run_alone_for_a_bounded_time() {
        let (mut queue, terms) = (WorkQueue::default(), Terms { attempts: 1, retry_ms: 0, ..Terms::default() });
        let mut take = |lease_ms, now_ms| {
            let has_work = queue.has_work(StreamOffset(9), now_ms);
            let terms = Terms { lease_ms, ..terms.clone() };
            (has_work, at(now_ms, |clock| queue.take(&terms, stored(0, 9), LastAttemptPolicy::Isolated, clock)).1)
        };
        assert_eq!((take(3_600_000, 1).1, take(1000, 2).1), (vec![(StreamOffset(0), 1)], vec![(StreamOffset(1), 1)]));
        assert_eq!((take(1000, 2000).1, take(1000, 3000)), (vec![], (false, vec![])));
        assert_eq!(take(3_600_000, 2000 + PAUSE_MS_MAX), (true, vec![(StreamOffset(1), 1)]));
        assert_eq!(take(1000, 3000 + PAUSE_MS_MAX), (false, vec![]));
        assert_eq!(take(1000, 2000 + 2 * PAUSE_MS_MAX), (true, vec![(StreamOffset(2), 1)]));
    }

    #[test]
    fn an_outage_excuses_the_end_of_a_lease_but_no_reported_failure() {
        let mut queue = WorkQueue::default();
        let (_, (failing, _)) = (take(&mut queue, 1, 1), take(&mut queue, 1, 2));
        queue.excuse_outage(10);
        at(90_000, |clock| queue.report(failing, &[], &Report::Fail("bad".to_owned()), clock));
        assert_eq!(take(&mut queue, 1, 99_000).1, [(StreamOffset(0), 1)]);
        assert_eq!(take(&mut queue, 1, 99_001).1, [(StreamOffset(1), 2)]);
    }
}
