//! Requests that act on a named cursor in all partitions of a topic at once.
//!
//! The table knows only the cursors of single streams. The leader translates a request into
//! commands for the partitions, all in one entry. Together, the cursors behave as one queue:
//!
//! - The cursor exists if any partition has it. When a worker joins or takes records, the cursor is
//!   created at offset 0 in each partition that lacks it, so that no record of a newer partition is
//!   skipped.
//! - A request for records (a *take*) leases records of one partition to a worker. The partitions
//!   with available records take turns.
//! - The limit [`UNFINISHED_MAX`] applies to the topic as a whole. Beyond it, an
//!   [ordered](super::order) queue still gives out single records, so that a few failed batches do
//!   not hold up all partitions.
//! - While a record's last attempt is repeated in [isolation](super::queue), no partition gives out
//!   other records.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::ErrorCode;
use graven_protocol::topics::{partition_name, split_partition};
use graven_protocol::work::Terms;

use super::commands::{Queued, StreamCursorQueue, Trial, missing};
use super::order::Order;
use super::queue::{Deliverable, UNFINISHED_MAX, WorkQueue, shared_span};
use super::table::{Applied, CursorChange, CursorCommand, StreamCursors};
use crate::commands::queue::Command;
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::names::CursorKey;
use crate::features::streams::table::{Stream, Streams};
use crate::offsets::StreamOffset;
use crate::shares::Submitter;

/// Maximum number of queues for which the leader remembers which partition is served next.
const ROTATIONS_MAX: usize = 4096;
/// [`StreamCursors::available`] counts at most this many redeliveries. Its caller asks again when
/// they are leased.
const REDELIVERIES_COUNTED_MAX: usize = 64;

/// A request that acts on a cursor in all partitions of a topic; see
/// [`Replica::submit`](crate::Replica::submit). A request to lease records is answered with
/// [`TakenFrom`], any other with [`Offsets`].
#[derive(Debug, Clone)]
pub struct TopicCursorCommand {
    /// The id of partition 0, and the cursor's name.
    pub key: CursorKey,
    /// The request is refused if the topic has more partitions than this, because the client is not
    /// authorized for any further partition.
    pub partitions_max: u32,
    /// What the request does.
    pub change: TopicChange,
}

/// A change of a topic's cursor. Offset lists are indexed by partition; partitions beyond the list
/// get 0.
#[derive(Debug, Clone)]
pub enum TopicChange {
    /// Creates the cursor in each partition that lacks it. Fails if the cursor exists in no
    /// partition.
    Join,
    /// Like `Join`, but if the cursor exists in no partition, creates the cursor at these offsets.
    Create(Vec<StreamOffset>),
    /// Moves the cursor to these offsets in all partitions atomically, creating it where necessary.
    Set(Vec<StreamOffset>),
    /// Deletes the cursor wherever it exists.
    Drop,
    /// Ends the delay of all records that wait for redelivery.
    Retry,
    /// Like `Join`, then leases records of one partition.
    Take {
        /// The worker's name, lease duration and other parameters of the take.
        terms: Terms,
        /// A partition to try first, and the offset of its first untrimmed record. A trim of the
        /// whole log does not update the work queue, so the queue can lease records that are
        /// already deleted. The caller then repeats the request with this field set.
        trimmed: Option<(u32, StreamOffset)>,
    },
}

/// The result of any [`TopicChange`] except `Take`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Offsets {
    /// The cursor's offset in each partition; `None` where the cursor does not exist. For a drop,
    /// these are the offsets before the cursor was dropped.
    pub by_partition: Vec<Option<StreamOffset>>,
    /// Whether the request created the cursor, which did not exist in any partition before.
    pub is_new: bool,
}

/// The result of [`TopicChange::Take`].
#[derive(Debug, Clone, Default)]
pub struct TakenFrom {
    /// The partition's number, the partition's stream, and the new lease. `None` if no records were
    /// leased.
    pub leased: Option<(u32, Arc<Stream>, Applied)>,
    /// Whether all partitions are closed, and all of their records acknowledged.
    pub is_drained: bool,
    /// Whether the queue is full: no new records are given out until some are finished.
    pub is_full: bool,
}

impl Command for TopicCursorCommand {
    type Queue = StreamCursorQueue;

    fn enqueue(self, queue: &mut StreamCursorQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        queue.push(request, by, Queued::Topic(self), Order::Any)
    }
}

impl TopicChange {
    pub(super) fn in_partition(&self, number: u32) -> CursorChange {
        let at = |offsets: &[StreamOffset]| offsets.get(number as usize).copied().unwrap_or(StreamOffset::ZERO);
        match self {
            TopicChange::Join => CursorChange::Create(StreamOffset::ZERO),
            TopicChange::Create(offsets) => CursorChange::Create(at(offsets)),
            TopicChange::Set(offsets) => CursorChange::Set(at(offsets)),
            TopicChange::Drop => CursorChange::Drop,
            TopicChange::Retry => CursorChange::Retry(Vec::new()),
            TopicChange::Take { terms, trimmed } => {
                let in_this = trimmed.filter(|(partition, _)| *partition == number);
                let first = in_this.map_or(StreamOffset::ZERO, |(_, first)| first);
                CursorChange::Take { terms: terms.clone(), first, end: StreamOffset::ZERO }
            }
        }
    }
}

impl TopicCursorCommand {
    /// Translates the request into commands for the topic's partitions, and runs them in `trial`.
    pub(super) fn run(
        &self,
        trial: &mut Trial<'_>,
        by: &Submitter,
        order: Order,
        backlogs: &mut Backlogs,
        rotation: &mut Rotation,
    ) -> Result<Answer, Rejection> {
        let streams = &trial.validator.tables.streams;
        let topic = streams.latest(self.key.0).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
        if topic.partitions() > self.partitions_max {
            let message = "the caller's rights do not cover all partitions of this topic";
            return Err(Rejection::refused(ErrorCode::Forbidden, message));
        }

        let all = || partitions(topic, |id| streams.latest(id), |name| streams.latest_named(name));
        let mut request = Request { trial, by, name: &self.key.1 };
        let TopicChange::Take { terms, trimmed } = &self.change else {
            backlogs.clear();
            return request.change(&all(), &self.change).map(Answer::of);
        };

        if !backlogs.contains_key(&self.key) {
            backlogs.insert(self.key.clone(), request.prepare_take(&all(), order)?);
        }
        order.check(&self.key.1, [Some(backlogs[&self.key].order)].into_iter())?;

        let first = trimmed.map_or_else(|| rotation.next(&self.key, topic.partitions()), |(partition, _)| partition);
        let taken = request.take(&backlogs[&self.key], &self.change, terms, first)?;
        if let Some((partition, ..)) = taken.leased {
            rotation.served(&self.key, partition);
        }
        Ok(Answer::of(taken))
    }
}

/// A cache of the partitions that have unacknowledged records, for each topic cursor. It is shared
/// by the lease requests of one log entry. Leasing or finishing records does not invalidate it,
/// because neither gives new records to a partition that had none.
pub(super) type Backlogs = HashMap<CursorKey, Backlog>;

/// The partitions of a topic that may have records to lease.
#[derive(Debug)]
pub(super) struct Backlog {
    /// The partitions with unacknowledged records, in ascending order.
    busy: Vec<Busy>,
    is_closed: bool,
    order: Order,
    /// The error, if the cursor could not be created in some partitions.
    incomplete: Option<Rejection>,
}

#[derive(Debug)]
struct Busy {
    number: u32,
    stream: Arc<Stream>,
    key: CursorKey,
    /// The stream offset after the partition's last committed record.
    readable: StreamOffset,
}

/// One topic request while it runs in a `Trial`.
struct Request<'a, 'b> {
    trial: &'a mut Trial<'b>,
    by: &'a Submitter,
    name: &'a str,
}

impl Request<'_, '_> {
    fn command(&self, stream: &Stream, change: CursorChange) -> CursorCommand {
        CursorCommand { key: (stream.info.id, self.name.to_owned()), change, owner: self.by.owner }
    }

    fn rows(&self, partitions: &[&Arc<Stream>]) -> Vec<Option<&WorkQueue>> {
        let mut key = (0, self.name.to_owned());
        let row = |stream: &&Arc<Stream>| {
            key.0 = stream.info.id;
            self.trial.row(&key)
        };
        partitions.iter().map(row).collect()
    }

    fn offsets(&self, partitions: &[&Arc<Stream>]) -> Vec<Option<StreamOffset>> {
        self.rows(partitions).into_iter().map(|row| row.map(WorkQueue::offset)).collect()
    }

    /// Runs all of `commands`, or none.
    fn run_all(&mut self, mut commands: Vec<CursorCommand>) -> Result<(), Rejection> {
        for command in &mut commands {
            self.trial.admit(self.by, command)?;
        }
        commands.into_iter().try_for_each(|command| self.trial.run(command).map(drop))
    }

    fn change(&mut self, partitions: &[&Arc<Stream>], change: &TopicChange) -> Result<Offsets, Rejection> {
        let before = self.offsets(partitions);
        let is_new = before.iter().all(Option::is_none);
        let creates = matches!(change, TopicChange::Create(_) | TopicChange::Set(_));
        if is_new && !creates {
            return Err(missing(self.name));
        }

        if !is_new && matches!(change, TopicChange::Join | TopicChange::Create(_)) {
            self.join(partitions, &before)?;
        } else {
            let concerned = (0..).zip(partitions).filter(|(number, _)| creates || before[*number as usize].is_some());
            self.run_all(
                concerned.map(|(number, stream)| self.command(stream, change.in_partition(number))).collect(),
            )?;
        }

        let by_partition = if matches!(change, TopicChange::Drop) { before } else { self.offsets(partitions) };
        Ok(Offsets { by_partition, is_new })
    }

    /// Creates the cursor in each partition whose element of `offsets` is `None`. Where a consumer
    /// group owns the cursor, the work queue takes it over. Otherwise the group's expiry would
    /// delete the cursor in each partition that no worker has used since.
    fn join(&mut self, partitions: &[&Arc<Stream>], offsets: &[Option<StreamOffset>]) -> Result<(), Rejection> {
        let groups = self.trial.validator.tables.stream_cursors.latest().groups();
        let group = groups.get(self.name);
        let is_unclaimed = |stream: &Stream| group.is_some_and(|group| group.is_unclaimed(stream.info.id));
        let wanted = partitions.iter().zip(offsets).filter(|(stream, offset)| offset.is_none() || is_unclaimed(stream));
        self.run_all(wanted.map(|(stream, _)| self.command(stream, CursorChange::Create(StreamOffset::ZERO))).collect())
    }

    /// Prepares all partitions for leasing: creates the cursor where it is missing, and sets its
    /// delivery order where it has none. Returns the partitions that have unacknowledged records.
    fn prepare_take(&mut self, partitions: &[&Arc<Stream>], order: Order) -> Result<Backlog, Rejection> {
        let state = |row: Option<&WorkQueue>| (row.map(WorkQueue::offset), row.and_then(WorkQueue::order));
        let (offsets, orders): (Vec<_>, Vec<_>) = self.rows(partitions).into_iter().map(state).unzip();
        if offsets.iter().all(Option::is_none) {
            return Err(missing(self.name));
        }
        order.check(self.name, orders.iter().copied())?;

        // If the cursor table has no room for new cursors, continue with the existing cursors,
        // because finishing their records frees space.
        let incomplete = self.join(partitions, &offsets).err();
        for (stream, _) in partitions.iter().zip(orders).filter(|(_, order)| order.is_none()) {
            let key = (stream.info.id, self.name.to_owned());
            if self.trial.row(&key).is_some() {
                self.trial.decide(key, order)?;
            }
        }

        let mut busy = Vec::new();
        for ((number, stream), offset) in (0..).zip(partitions).zip(offsets) {
            if offset.unwrap_or(StreamOffset::ZERO) < stream.next_offset() {
                let id = stream.info.id;
                let committed = self.trial.validator.tables.streams.get(id);
                let readable = committed.map_or(StreamOffset::ZERO, |stream| stream.next_offset());
                busy.push(Busy { number, stream: Arc::clone(stream), key: (id, self.name.to_owned()), readable });
            }
        }
        Ok(Backlog { busy, is_closed: partitions.iter().all(|stream| stream.info.is_closed), order, incomplete })
    }

    /// Leases records from the first partition that has any available, starting the search at the
    /// partition `first`.
    fn take(
        &mut self,
        backlog: &Backlog,
        change: &TopicChange,
        terms: &Terms,
        first: u32,
    ) -> Result<TakenFrom, Rejection> {
        self.end_leases(backlog)?;

        let queues = self.queues(backlog);
        let unfinished = count_unfinished(&queues);
        let mut is_full = unfinished >= UNFINISHED_MAX && backlog.order == Order::Any;
        let mut refusal = backlog.incomplete.clone();

        for Candidate { busy, is_urgent } in candidates(&queues, terms, first, self.trial.time_ms) {
            if is_full && !is_urgent {
                continue;
            }

            let mut command = self.command(&busy.stream, change.in_partition(busy.number));
            if let Err(rejection) = self.trial.admit(self.by, &mut command) {
                // This partition refused the lease, for example because the cursor table is full.
                // If the queue has unfinished records, tell the worker that the queue is full
                // instead of returning the error.
                is_full = true;
                refusal = refusal.or((unfinished == 0).then_some(rejection));
                continue;
            }
            if let CursorChange::Take { first, end, .. } | CursorChange::TakeIsolating { first, end, .. } =
                &mut command.change
            {
                // Detect a full cursor table. `admit` normally sets `end` to the partition's
                // committed end, but lowers it if the table has no room to track more leases.
                is_full |= *end < busy.readable;
                if is_full {
                    *first = StreamOffset::ZERO;
                    *end = StreamOffset::ZERO;
                } else if unfinished >= UNFINISHED_MAX {
                    let next = self.trial.row(&busy.key).map_or(StreamOffset::ZERO, |row| row.next).max(*first);
                    *end = (*end).min(next + u64::from(!is_urgent));
                }
            }

            let applied = self.trial.run(command)?;
            if !applied.taken.is_empty() {
                let leased = Some((busy.number, Arc::clone(&busy.stream), applied));
                return Ok(TakenFrom { leased, is_drained: false, is_full });
            }
        }

        let is_done =
            |busy: &Busy| self.trial.row(&busy.key).is_some_and(|queue| queue.offset() >= busy.stream.next_offset());
        let is_drained = backlog.is_closed && backlog.busy.iter().all(is_done);
        refusal.map_or(Ok(TakenFrom { leased: None, is_drained, is_full }), Err)
    }

    fn queues<'s>(&self, backlog: &'s Backlog) -> Vec<(&'s Busy, &WorkQueue)> {
        backlog.busy.iter().filter_map(|busy| Some((busy, self.trial.row(&busy.key)?))).collect()
    }

    /// Ends the expired leases of all partitions together, so that overlapping leases are noticed
    /// across partitions. A crashed worker may have held records of several partitions. Judged by
    /// its own partition alone, a harmless record could be blamed for the crash and become a dead
    /// letter.
    fn end_leases(&mut self, backlog: &Backlog) -> Result<(), Rejection> {
        let now_ms = self.trial.time_ms;
        let queues = self.queues(backlog);
        let shared = shared_span(&queues, now_ms);
        let concerned = queues.iter().filter(|(_, queue)| {
            let overlapping = shared.into_iter().flat_map(|span| queue.unfinished.overlapping(span));
            queue.unfinished.expired(now_ms).chain(overlapping).next().is_some()
        });

        let span = shared.unwrap_or_default();
        let end = CursorChange::EndLeases { since_ms: span.since_ms, until_ms: span.until_ms };
        self.run_all(concerned.map(|(busy, _)| self.command(&busy.stream, end.clone())).collect())
    }
}

fn count_unfinished<K>(queues: &[(K, &WorkQueue)]) -> usize {
    queues.iter().map(|(_, queue)| queue.unfinished.len()).sum()
}

/// A partition that may have records for a take request.
struct Candidate<'s> {
    busy: &'s Busy,
    /// Whether the partition has records to deliver again: either their redelivery is due, or the
    /// worker is retrying the request that leased them. Such records may be leased even when the
    /// queue is full.
    is_urgent: bool,
}

/// The partitions that a take request tries, in order.
fn candidates<'s>(queues: &[(&'s Busy, &WorkQueue)], terms: &Terms, first: u32, now_ms: u64) -> Vec<Candidate<'s>> {
    if let Some(&(busy, _)) = queues.iter().find(|(_, queue)| queue.unfinished.hold_of_request(terms).is_some()) {
        return vec![Candidate { busy, is_urgent: true }];
    }
    match Deliverable::among(queues, now_ms) {
        Deliverable::Paused => Vec::new(),
        Deliverable::Only(busy, _) => vec![Candidate { busy, is_urgent: true }],
        Deliverable::Any => {
            let (before, from) = queues.split_at(queues.partition_point(|(busy, _)| busy.number < first));
            let ready = from.iter().chain(before).filter_map(|(busy, queue)| {
                let has_due = queue.has_due(now_ms);
                (has_due || queue.has_new(busy.readable)).then_some(Candidate { busy, is_urgent: has_due })
            });
            ready.collect()
        }
    }
}

/// The round-robin state: for each work queue, the partition that the next take request tries
/// first. It is kept only in the leader's memory.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    next: HashMap<CursorKey, u32>,
    /// The number of times that the map `next` was cleared. It also picks the first partition for a
    /// queue that is not in the map. Always restarting at partition 0 could starve the later
    /// partitions.
    clears: u32,
}

impl Rotation {
    fn next(&self, key: &CursorKey, partitions: u32) -> u32 {
        self.next.get(key).copied().unwrap_or(self.clears) % partitions.max(1)
    }

    fn served(&mut self, key: &CursorKey, partition: u32) {
        if self.next.len() >= ROTATIONS_MAX && !self.next.contains_key(key) {
            self.next.clear();
            self.clears = self.clears.wrapping_add(1);
        }
        self.next.insert(key.clone(), partition + 1);
    }
}

/// The streams of a topic's partitions, in order. Partitions that were created together have
/// consecutive ids, which avoids most lookups by name.
pub(super) fn partitions<'a>(
    topic: &'a Arc<Stream>,
    by_id: impl Fn(u64) -> Option<&'a Arc<Stream>>,
    by_name: impl Fn(&str) -> Option<&'a Arc<Stream>>,
) -> Vec<&'a Arc<Stream>> {
    let mut all = vec![topic];
    let name = topic.info.name.as_str();
    for number in 1..topic.partitions() {
        let next =
            by_id(all[all.len() - 1].info.id + 1).filter(|stream| split_partition(&stream.info.name) == (name, number));
        let Some(stream) = next.or_else(|| by_name(&partition_name(name, number))) else { break };
        all.push(stream);
    }
    all
}

/// The streams of all partitions of the topic whose partition 0 is the stream `id`, in the
/// committed state. Empty if the topic is dropped.
#[must_use]
pub fn partitions_of(streams: &Streams, id: u64) -> Vec<&Arc<Stream>> {
    let topic = streams.get(id).filter(|topic| !topic.info.is_dropped);
    topic.map_or_else(Vec::new, |topic| partitions(topic, |id| streams.get(id), |name| streams.named(name)))
}

impl StreamCursors {
    /// The cursor `name` of each of these streams.
    #[must_use]
    pub fn in_each(&self, streams: &[&Arc<Stream>], name: &str) -> Vec<Option<&WorkQueue>> {
        let mut key = (0, name.to_owned());
        let queue = |stream: &&Arc<Stream>| {
            key.0 = stream.info.id;
            self.get(&key)
        };
        streams.iter().map(queue).collect()
    }

    /// Estimates how many records the work queue `name` can lease to workers at `now_ms`, over all
    /// `partitions`. An ordered queue allows one lease per partition, so for such a queue the
    /// result is the number of partitions that are ready. `None` if no partition has the cursor.
    #[must_use]
    pub fn available(&self, partitions: &[&Arc<Stream>], name: &str, now_ms: u64) -> Option<u64> {
        let all = self.in_each(partitions, name);
        let queues: Vec<_> = all.iter().flatten().map(|queue| ((), *queue)).collect();
        if queues.is_empty() {
            return None;
        }

        let ends = partitions.iter().map(|stream| stream.next_offset()).zip(&all);
        let ahead = ends.clone().map(|(end, queue)| end.since(queue.map_or(StreamOffset::ZERO, |queue| queue.next)));
        let room = UNFINISHED_MAX.saturating_sub(count_unfinished(&queues)) as u64;
        let new = ahead.sum::<u64>().min(room);
        let ready = ends.filter(|&(end, queue)| {
            queue.map_or(end > StreamOffset::ZERO, |queue| queue.has_new(end) || queue.has_due(now_ms))
        });

        Some(match Deliverable::among(&queues, now_ms) {
            Deliverable::Paused => 0,
            Deliverable::Only(..) => 1,
            Deliverable::Any if queues.iter().any(|(_, queue)| queue.is_ordered()) => ready.count() as u64,
            Deliverable::Any => {
                let due = queues.iter().flat_map(|(_, queue)| queue.unfinished.due(now_ms));
                new + due.take(REDELIVERIES_COUNTED_MAX).count() as u64
            }
        })
    }
}
