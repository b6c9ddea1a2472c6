//! Deliveries of [scheduled records](crate::features::scheduled). The leader finds the records that
//! are due, and appends them to their target stream in a transaction (a *move*).

use std::sync::Arc;

use graven_frame::Group;
use graven_protocol::ErrorCode;
use graven_protocol::scheduled::Scheduled;
use graven_raft::Index;

use crate::clock::cluster_time;
use crate::commands::queue::Leader;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::scheduled::batch::{OVERHEAD_BYTES, ScheduledBatch};
use crate::features::scheduled::leader::{Watermark, earliest, watermark_in_force};
use crate::features::streams::front::Mark;
use crate::features::streams::partitions::others;
use crate::features::streams::schedule::{Schedule, target_of};
use crate::features::streams::table::{Stream, StreamCommand, Streams, encode_commands};
use crate::features::transactions::{Extension, Step, Transaction};
use crate::offsets::LogOffset;
use crate::replica::Replica;

/// How long a watermark stays in force. The watermark is the due time up to which the leader is
/// delivering scheduled records. Newly scheduled records cannot be due before it, so a watermark
/// from a wrong clock would delay them until it expires.
const WATERMARK_US: u64 = 60_000_000;

/// Maximum number of target streams that one round of delivering scheduled records appends to.
const TARGETS_MAX: usize = 4096;

/// Scheduled records wait in hidden streams. In each round of deliveries, the leader checks at most
/// this many streams without due records, to see whether they need compaction.
const CHECKED_MAX: usize = 1024;

/// A stream in which scheduled records wait is not compacted while its delivered records take at
/// most 1/`SLACK_PARTS` of a log segment.
const SLACK_PARTS: u64 = 64;

/// The client id under which all deliveries of scheduled records enter the leader's fair queue.
const FLOW_ID: u64 = u64::MAX;

/// A snapshot of the streams in which scheduled records wait, with the work that is due for them.
/// [`Replica::survey_schedules`] returns it, and a [`Mover`](crate::workers::mover::Mover) plans
/// deliveries from it.
#[derive(Debug, Clone)]
pub struct DeliveryInput {
    /// The log index at which this snapshot was taken. The log must be readable up to this index
    /// before deliveries of scheduled records are planned.
    pub index: Index,
    /// The log's first offset.
    pub(crate) log_first: LogOffset,
    /// The log offset after the entry `index`.
    pub(crate) log_next: LogOffset,
    /// A shared copy of the stream table. Its uncommitted changes count only if there is work to do
    /// (`tasks` is not empty), because only then does the leader wait for their commit.
    streams: Arc<Streams>,
    pub(crate) tasks: Vec<Task>,
}

impl DeliveryInput {
    /// The hidden streams that hold undelivered scheduled records, earliest due time first.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = &Arc<Stream>> {
        let waiting = self.streams.waiting();
        waiting.filter_map(|row| if self.tasks.is_empty() { self.streams.committed(row.info.id) } else { Some(row) })
    }

    /// Whether no scheduled record is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hidden().next().is_none()
    }

    /// Whether there is work to do at `time_ms`: a scheduled record is due by then, or the leader
    /// has already found records to deliver or a stream to compact.
    #[must_use]
    pub fn has_work_by(&self, time_ms: u64) -> bool {
        !self.tasks.is_empty() || self.hidden().next().is_some_and(|hidden| hidden.schedule().next_due_ms <= time_ms)
    }
}

/// The work to do for one hidden stream, in which scheduled records wait: deliver its due records,
/// or reclaim its space.
#[derive(Debug, Clone)]
pub(crate) struct Task {
    pub(crate) hidden: Arc<Stream>,
    /// The target stream, followed by the other partitions of its topic.
    pub(crate) partitions: Vec<Arc<Stream>>,
    pub(crate) watermark: Watermark,
    /// Whether to compact `hidden`, the stream in which the scheduled records wait. Compaction
    /// copies the oldest undelivered batches to the stream's end, so that its start can be trimmed.
    pub(crate) compacts: bool,
}

/// One atomic delivery of scheduled records: it moves the due records from the hidden stream in
/// which they wait to their target stream.
///
/// It may also copy the oldest undelivered batches to the end of the hidden stream, so that the
/// start of that stream can be trimmed.
#[derive(Debug)]
pub struct Move {
    pub(crate) watermark: Watermark,
    /// The stream in which the scheduled records wait, as it was when this delivery was planned.
    pub(crate) from: Arc<Stream>,
    pub(crate) appends: Vec<Group>,
    pub(crate) copies: Vec<ScheduledBatch>,
    /// The totals of the scheduled records that will still wait after this delivery. Records that
    /// were scheduled after this round of deliveries began are not counted.
    pub(crate) left: Schedule,
    /// The position of the oldest batch of scheduled records that is neither delivered nor copied.
    /// The source stream (`from`) is trimmed up to this position.
    pub(crate) trim_to: Mark,
}

impl Replica {
    /// Begins a round of deliveries of scheduled records. The answer is a [`DeliveryInput`].
    ///
    /// If there is work to do, the leader sets the watermark: the due time up to which this round
    /// delivers. In that case it answers only once its whole log is committed.
    pub fn survey_schedules(&mut self, now: Now, request: RequestId) {
        let streams = Arc::new(self.tables.streams.share());
        let log_first = self.tables.trims.visible().first_offset;
        let tasks = self.schedule_tasks(now);
        let Some(Task { watermark, .. }) = tasks.first() else {
            let end = self.ctx.log.readable();
            let input = DeliveryInput { index: end.index, log_first, log_next: end.next_offset, streams, tasks };
            return self.ctx.answer(request, Ok(Answer::of(input)));
        };

        self.features.schedule_watermark = Some(*watermark);
        let end = self.ctx.log.last();
        let input = DeliveryInput { index: end.index, log_first, log_next: end.next_offset, streams, tasks };
        self.ctx.defer_answer(now, request, Ok(Answer::of(input)));
        self.settle(now);
    }

    fn schedule_tasks(&mut self, now: Now) -> Vec<Task> {
        let ctx = &self.ctx;
        let streams = &self.tables.streams;
        let Some(time_ms) = cluster_time(ctx, &self.reports, now).filter(|_| ctx.refusal().is_none()) else {
            return Vec::new();
        };
        let token = self.features.schedule_watermark.map_or(0, |last| last.token + 1);
        let watermark = Watermark { time_ms, term: ctx.core.term().0, token, until: now.tick.after(WATERMARK_US) };

        // Visit every stream that has due records. Of the other streams, check only a few for
        // compaction, continuing where the previous round stopped.
        let due = streams.waiting().take_while(|hidden| hidden.schedule().next_due_ms <= time_ms);
        let mut later = streams.waiting_from(self.features.schedule_check.max((time_ms.saturating_add(1), 0)));

        let mut tasks = Vec::new();
        let mut targets = 0;
        for hidden in due.chain(later.by_ref().take(CHECKED_MAX)) {
            let compacts = self.keeps_too_much(hidden);
            if compacts || hidden.schedule().next_due_ms <= time_ms {
                let Some(target) = target_of(&hidden.info.name).and_then(|id| streams.latest(id)) else { continue };
                let partitions = Vec::from_iter([target].into_iter().chain(others(streams, target.info.id)).cloned());
                targets += partitions.len();
                tasks.push(Task { hidden: Arc::clone(hidden), partitions, watermark, compacts });
            }
            if targets >= TARGETS_MAX {
                break;
            }
        }

        let next = later.next().map(|hidden| (hidden.schedule().next_due_ms, hidden.info.id));
        self.features.schedule_check = next.unwrap_or_default();
        tasks
    }

    /// Whether compacting `hidden`, a stream in which scheduled records wait, would free more bytes
    /// than it writes. One waiting batch keeps all later batches on disk, even those that were
    /// already delivered. That batch also keeps retention from trimming the log.
    fn keeps_too_much(&self, hidden: &Stream) -> bool {
        let kept = hidden.kept_bytes() + OVERHEAD_BYTES * (hidden.next_offset() - hidden.first_offset());
        let offset = hidden.mark().place.offset_or_zero();
        let held = self.features.retention.as_ref().map_or(0, |retention| retention.held_back_from(offset));
        kept > 2 * hidden.schedule().bytes + self.ctx.config.checkpoint_bytes / SLACK_PARTS
            || held > 2 * self.tables.streams.summary.schedules.bytes
    }

    /// Submits a `Move` that was planned in the current round of deliveries. The request is
    /// answered when the move is committed.
    pub fn move_scheduled(&mut self, now: Now, request: RequestId, mut step: Move) {
        let steps = std::mem::take(&mut step.appends).into_iter().map(|append| (0, Step::Append(append)));
        let mut transaction = Transaction::new(steps.collect(), None);
        transaction.extension = Some(Box::new(step));
        self.transact(FLOW_ID, request, "".into(), transaction);
        self.settle(now);
    }

    /// A summary of the scheduled records that wait for delivery to any of `streams`, in the
    /// committed state.
    #[must_use]
    pub fn scheduled_for(&self, streams: &[Arc<Stream>]) -> Scheduled {
        self.tables.streams.scheduled_for(streams)
    }
}

impl Extension for Move {
    fn validate(self: Box<Self>, leader: &Leader<'_>, steps: &mut Vec<(u32, Step)>) -> Result<Vec<Vec<u8>>, Rejection> {
        let Move { watermark, from, copies, left, trim_to, .. } = *self;
        let id = from.info.id;
        let planned = from.schedule();
        let hidden = leader.tables.streams.latest(id).ok_or(Rejection::StreamGone)?;
        let current = hidden.schedule();
        let has_moved = (current.moved, hidden.first_offset()) != (planned.moved, from.first_offset());
        if has_moved || watermark_in_force(leader) != Some(watermark) {
            return Err(Rejection::refused(ErrorCode::Unavailable, "the survey of scheduled records is outdated"));
        }

        let mut bytes_before = hidden.info.bytes;
        for copy in copies {
            let copy = ScheduledBatch { bytes_before, ..copy };
            bytes_before += copy.len_bytes();
            steps.push((0, Step::Append(copy.encode(hidden))));
        }

        let admitted = current.records.saturating_sub(planned.records);
        let schedule = Schedule {
            records: left.records + admitted,
            bytes: left.bytes + current.bytes.saturating_sub(planned.bytes),
            next_due_ms: earliest(left.next_due_ms, if admitted > 0 { current.recent_due_ms } else { 0 }),
            recent_due_ms: 0,
            moved: left.moved,
        };
        let schedule = if schedule.records == 0 { Schedule::default() } else { schedule };
        let commands = [StreamCommand::Schedule { id, schedule }, StreamCommand::Advance { id, mark: trim_to }];
        Ok(vec![encode_commands(&commands)])
    }
}
