//! Plans the delivery of scheduled records.
//!
//! Scheduled records wait in a *hidden stream*, an internal stream that belongs to their target
//! stream. A *move* appends the records that are due to the target. To find those records, each
//! node keeps a min-heap of the undelivered batches in each hidden stream.
//!
//! The replica does no I/O, so its host passes each [`DeliveryInput`] to a [`Mover`], on a thread
//! that may block, and submits the moves. Followers also update their heaps, without planning
//! moves, so that they are ready when elected. A heap reflects only committed state.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::sync::Arc;

use graven_frame::RECORD_HEADER_BYTES;
use graven_protocol::streams::StreamStart;

use crate::features::scheduled::batch::{Deliveries, OVERHEAD_BYTES, ScheduledBatch};
use crate::features::scheduled::deliveries::{DeliveryInput, Move, Task};
use crate::features::streams::front::Mark;
use crate::features::streams::schedule::{Key, Schedule};
use crate::features::streams::table::Stream;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::{RecordReadError, RecordReader};
use crate::workers::streams::directory::Entries;
use crate::workers::streams::reader::StreamCursor;

/// Size limit of one delivery of scheduled records, so that other appends can interleave. The last
/// batch of records in a delivery may exceed the limit.
const MOVE_BYTES: u64 = 1 << 20;
/// Size limit of the scheduled records that one call of `Mover::plan` delivers to all streams,
/// as a multiple of `MOVE_BYTES`. These records are all in memory at once.
const MOVES_PER_ROUND: u64 = 8;
/// Size limit of the newly scheduled records that one call of `Mover::plan` reads for one stream,
/// as a multiple of `MOVE_BYTES`.
const SCANS_PER_STREAM: u64 = 4;
/// Size limit of the newly scheduled records that one call of `Mover::plan` reads for all streams
/// together, as a multiple of `MOVE_BYTES`.
const SCANS_PER_ROUND: u64 = 16;

/// Plans the moves that deliver scheduled records from hidden streams to their target streams.
#[derive(Debug)]
pub struct Mover {
    /// The batches of scheduled records that are not delivered yet. The key is the id of the
    /// internal stream that stores them until they are due.
    heaps: HashMap<u64, Heap>,
    move_bytes: u64,
}

/// The result of one round of planning deliveries.
#[derive(Debug, Default)]
pub struct Plan {
    /// The planned deliveries of scheduled records to their target streams. Submit them with
    /// [`Replica::move_scheduled`](crate::Replica::move_scheduled).
    pub moves: Vec<Move>,
    /// Whether the round has left work undone, so that the next round should follow at once.
    pub has_more: bool,
    /// The last read error. An error delays only the records of the affected stream.
    pub error: Option<RecordReadError>,
}

impl Default for Mover {
    fn default() -> Mover {
        Mover::with_limit(MOVE_BYTES)
    }
}

impl Mover {
    /// Creates a mover that limits one delivery to `move_bytes` bytes, for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn with_limit(move_bytes: u64) -> Mover {
        Mover { heaps: HashMap::new(), move_bytes }
    }

    /// Plans the delivery of the scheduled records that are due. First brings the mover's index of
    /// undelivered records up to date with `input`. Blocks on the disk.
    pub fn plan(&mut self, reader: &RecordReader, input: &DeliveryInput) -> Plan {
        let mut plan = Plan::default();
        let mut entries = Entries::new(reader, input.log_first);
        self.update_heaps(&mut entries, input, &mut plan);
        self.plan_moves(&mut entries, input, &mut plan);
        plan
    }

    fn update_heaps(&mut self, entries: &mut Entries<'_>, input: &DeliveryInput, plan: &mut Plan) {
        let ids: HashSet<u64> = input.hidden().map(|hidden| hidden.info.id).collect();
        self.heaps.retain(|id, _| ids.contains(id));

        let mut budget = SCANS_PER_ROUND * self.move_bytes;
        for hidden in input.hidden() {
            let heap = self.heaps.entry(hidden.info.id).or_default();
            match heap.scan(entries, hidden, budget.min(SCANS_PER_STREAM * self.move_bytes)) {
                Ok(bytes) => {
                    budget = budget.saturating_sub(bytes);
                    plan.has_more |= !heap.is_complete(hidden);
                }
                Err(error) => plan.error = Some(error),
            }
        }
    }

    fn plan_moves(&mut self, entries: &mut Entries<'_>, input: &DeliveryInput, plan: &mut Plan) {
        let mut budget = MOVES_PER_ROUND * self.move_bytes;
        for task in &input.tasks {
            let Some(heap) = self.heaps.get_mut(&task.hidden.info.id).filter(|heap| heap.is_complete(&task.hidden))
            else {
                continue;
            };
            if budget == 0 {
                plan.has_more = true;
                break;
            }

            let mut planner =
                Planner { entries, task, heap, taken: Vec::new(), max_bytes: self.move_bytes, bytes: 0, lost: 0 };
            match planner.plan(input.log_next) {
                Ok(step) => {
                    plan.has_more |= (1..=task.watermark.time_ms).contains(&step.left.next_due_ms);
                    plan.moves.push(step);
                }
                Err(error) => plan.error = Some(error),
            }
            budget = budget.saturating_sub(planner.bytes);

            // Planning popped the due batches from the heap of undelivered batches. Push them back,
            // because the delivery may fail. If it commits, the next call of `plan` removes them.
            planner.heap.waiting.extend(planner.taken.into_iter().map(Reverse));
        }
    }
}

/// An undelivered batch, as an element of a `Heap`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    key: Key,
    place: LogPosition,
}

/// A min-heap of one stream's undelivered batches of scheduled records, by due time. It has only
/// the batches that were read from the log so far.
#[derive(Debug, Default)]
struct Heap {
    waiting: BinaryHeap<Reverse<Waiting>>,
    cursor: Option<StreamCursor>,
    /// The first offset of the stream that stores the scheduled records, as last seen. When that
    /// offset changes, the trimmed batches are removed from `waiting`.
    first_offset: StreamOffset,
}

impl Heap {
    fn is_complete(&self, hidden: &Stream) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.next_offset() == hidden.next_offset())
    }

    /// Updates this heap of scheduled batches from `hidden`, the stream that stores them. Removes
    /// the delivered and trimmed batches, and reads about `max_bytes` bytes of new ones. Returns
    /// the bytes read.
    fn scan(
        &mut self,
        entries: &mut Entries<'_>,
        hidden: &Arc<Stream>,
        max_bytes: u64,
    ) -> Result<u64, RecordReadError> {
        let moved = hidden.schedule().moved;
        while self.waiting.peek().is_some_and(|Reverse(first)| first.key <= moved) {
            self.waiting.pop();
        }
        if self.first_offset != hidden.first_offset() {
            self.first_offset = hidden.first_offset();
            self.waiting.retain(|Reverse(batch)| batch.place >= hidden.mark().place);
        }
        if self.waiting.len() < self.waiting.capacity() / 4 {
            self.waiting.shrink_to(2 * self.waiting.len());
        }

        let cursor = match &mut self.cursor {
            Some(cursor) if cursor.next_offset() >= hidden.first_offset() => cursor,
            outdated => {
                let start = StreamStart::Offset(hidden.first_offset().0);
                outdated.insert(StreamCursor::open_in(entries, hidden, start)?.0)
            }
        };
        let mut bytes = 0;
        while bytes < max_bytes && cursor.next_offset() < hidden.next_offset() {
            for stored in cursor.next_stored(entries, hidden)? {
                let key = ScheduledBatch::key_of(&stored.group).filter(|key| *key > moved);
                self.waiting.extend(key.map(|key| Reverse(Waiting { key, place: stored.place })));
                bytes += stored.group.body().len() as u64;
            }
            bytes += OVERHEAD_BYTES;
        }
        Ok(bytes)
    }

    /// The log positions of the `count` oldest batches that are not delivered yet, in ascending
    /// order.
    fn oldest(&self, count: usize) -> Vec<LogPosition> {
        let mut oldest = BinaryHeap::with_capacity(count.min(self.waiting.len()));
        for Reverse(Waiting { place, .. }) in &self.waiting {
            if oldest.len() < count {
                oldest.push(*place);
            } else if let Some(mut newest) = oldest.peek_mut().filter(|newest| **newest > *place) {
                *newest = *place;
            }
        }
        oldest.into_sorted_vec()
    }
}

/// Plans one `Move`: a delivery of due scheduled records to one target stream.
struct Planner<'a, 'b> {
    entries: &'a mut Entries<'b>,
    task: &'a Task,
    heap: &'a mut Heap,
    /// The batches that planning has popped from the heap. The caller pushes them back afterwards.
    taken: Vec<Waiting>,
    max_bytes: u64,
    /// The size of the records that were added to the planned delivery so far.
    bytes: u64,
    /// Number of undelivered batches that could not be read, because a trim of the log has deleted
    /// them.
    lost: usize,
}

impl Planner<'_, '_> {
    /// Plans the delivery of the scheduled records that are due. `log_next` is the log's next
    /// offset at the time when the planning input was captured.
    fn plan(&mut self, log_next: LogOffset) -> Result<Move, RecordReadError> {
        let Task { hidden, partitions, watermark, .. } = self.task;
        let mut left = hidden.schedule();
        let mut deliveries = Deliveries::new(partitions);
        while self.bytes < self.max_bytes
            && let Some(&Reverse(next)) = self.heap.waiting.peek()
            && next.key.due_ms <= watermark.time_ms
        {
            self.heap.waiting.pop();
            self.taken.push(next);
            left.moved = next.key;

            let Some((batch, _)) = self.read(next.place)? else { continue };
            let count = deliveries.add(&batch);
            self.bytes += batch.cost() + count * RECORD_HEADER_BYTES as u64;
            left.records = left.records.saturating_sub(count);
            left.bytes = left.bytes.saturating_sub(batch.cost());
        }

        // Records still await delivery only if `self.heap` has a batch left. The counters in `left`
        // cannot tell: they would forever include records that a trim of the log has deleted.
        let left = match self.heap.waiting.peek() {
            Some(Reverse(next)) => Schedule { records: left.records.max(1), next_due_ms: next.key.due_ms, ..left },
            None => Schedule { moved: left.moved, ..Schedule::default() },
        };

        let (copies, trim_to) = self.compact()?;

        let trim_to = trim_to.unwrap_or(Mark {
            offset: hidden.next_offset(),
            bytes_before: hidden.info.bytes,
            place: LogPosition::of(log_next),
            timestamp_ms: 1,
            ..Mark::default()
        });

        assert!(
            self.taken.iter().all(|batch| batch.key.due_ms <= watermark.time_ms),
            "a scheduled batch would be early"
        );
        let passed = self.heap.waiting.iter().filter(|Reverse(batch)| batch.place < trim_to.place).count();
        assert!(passed <= copies.len() + self.lost, "the trim would pass a scheduled batch that still waits");
        Ok(Move {
            watermark: *watermark,
            from: Arc::clone(hidden),
            appends: deliveries.finish(),
            copies,
            left,
            trim_to,
        })
    }

    /// Plans the compaction of the stream that stores the scheduled records. Its oldest undelivered
    /// batches are copied to its end, so that its start can be trimmed. Returns the batches to
    /// copy, and the first batch to keep in place.
    fn compact(&mut self) -> Result<(Vec<ScheduledBatch>, Option<Mark>), RecordReadError> {
        let max_bytes = if self.task.compacts { self.max_bytes } else { 0 };
        let mut copies = Vec::new();
        let mut bytes = 0;
        // Fetch enough batches to fill `max_bytes`; each takes at least `OVERHEAD_BYTES`. Fetch one
        // more, to find the first batch that is not copied: the trim must stop there.
        let oldest = self.heap.oldest(max_bytes.div_ceil(OVERHEAD_BYTES) as usize + 1);
        let is_all = oldest.len() == self.heap.waiting.len();
        for place in oldest {
            let Some((batch, mark)) = self.read(place)? else {
                self.lost += 1;
                continue;
            };
            if bytes >= max_bytes {
                return Ok((copies, Some(mark)));
            }
            bytes += batch.cost();
            self.bytes += batch.cost();
            copies.push(batch);
        }

        // The loop did not find the batch at which the trim must stop. Either all batches were
        // visited, and the whole stream can be trimmed. Or a trim of the log has deleted some of
        // the fetched batches: then copy nothing and trim nothing.
        Ok(if is_all { (copies, None) } else { (Vec::new(), Some(self.task.hidden.mark())) })
    }

    /// Reads the scheduled batch at the log position `place`. Also returns a `Mark`, the trim point
    /// that would make this batch the first of its stream. `None` if a trim of the log has deleted
    /// the batch.
    fn read(&mut self, place: LogPosition) -> Result<Option<(ScheduledBatch, Mark)>, RecordReadError> {
        let Some(stored) = self.entries.stored_at(self.task.hidden.info.id, place)? else { return Ok(None) };
        let batch =
            ScheduledBatch::decode(&stored.group).ok_or(RecordReadError::Missing { offset: place.offset_or_zero() })?;
        // Avoid timestamp 0, which in a `Mark` means "not looked up yet" and would make retention
        // read the batch.
        let mark =
            Mark { offset: stored.offset, bytes_before: batch.bytes_before, place, timestamp_ms: 1, ..Mark::default() };
        Ok(Some((batch, mark)))
    }
}
