//! The leader's handling of scheduled records. The leader accepts new records, finds the records
//! that are due, and appends them to their target stream (a *move*).

use std::sync::Arc;

use graven_frame::Group;
use graven_protocol::scheduled::{Due, Placement, SCHEDULED_LEVEL, SCHEDULED_MAX, Scheduled};
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::transactions::PackedRecords;
use graven_protocol::{ErrorCode, Failure};
use graven_raft::Tick;

use super::batch::{OVERHEAD_BYTES, ScheduledBatch};
use super::{Key, Schedule, hidden_name, target_of};
use crate::clock::cluster_time;
use crate::commands::queue::{Command, Leader};
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::streams::commands::StreamQueue;
use crate::features::streams::front::Mark;
use crate::features::streams::table::{NewStream, Stream, StreamCommand, StreamRefusal, Streams, encode_commands};
use crate::features::topics::commands::others;
use crate::features::transactions::{Extension, Step, Transaction};
use crate::replica::Replica;
use crate::shares::{Capacity, Submitter};

const CAPACITY: Capacity = Capacity { limit: SCHEDULED_MAX, of: "scheduled records" };
/// The latest allowed due time: the end of the year 9999, which is the latest time that a timestamp
/// can express.
const DUE_MS_MAX: u64 = 253_402_300_800_000;
/// A delay is added to the leader's clock to get the due time. For this purpose the leader's clock
/// may be at most this far ahead of the time that a majority of the clocks has reached.
const CLOCK_AHEAD_MS_MAX: u64 = 250;
/// Lifetime of a watermark. A watermark expires so that a wrong clock cannot delay records for
/// long.
const WATERMARK_US: u64 = 60_000_000;
/// Maximum number of target streams that one round of delivering scheduled records appends to.
const TARGETS_MAX: usize = 4096;
/// Maximum number of hidden streams without due records that one round checks for compaction.
const CHECKED_MAX: usize = 1024;
/// A hidden stream is not compacted while its already delivered records take at most
/// 1/`SLACK_PARTS` of a log segment.
const SLACK_PARTS: u64 = 64;
/// The client id under which all deliveries of scheduled records enter the leader's fair queue.
const FLOW_ID: u64 = u64::MAX;
/// The key of the error detail that tells the caller to submit a [`CreateHidden`] first.
const NO_HIDDEN: &str = "schedule_of";

/// The [step](Step::Schedule) of a transaction that schedules records.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Scheduling {
    /// The id of the stream or topic to which the records will be delivered.
    pub target: u64,
    pub placement: Placement,
    pub due: Due,
    pub records: PackedRecords,
    /// The number of `records`; at least 1.
    pub count: u64,
}

/// The command that creates the hidden stream in which a target stream's scheduled records wait.
#[derive(Debug, Clone, Copy)]
pub struct CreateHidden {
    target: u64,
}

impl CreateHidden {
    /// The command to submit before retrying, if `rejection` says that the hidden stream is
    /// missing.
    #[must_use]
    pub fn asked_by(rejection: &Rejection) -> Option<CreateHidden> {
        match rejection {
            Rejection::Line(_, cause) => CreateHidden::asked_by(cause),
            Rejection::Failed(failure) => failure.number(NO_HIDDEN).map(|target| CreateHidden { target }),
            _ => None,
        }
    }
}

impl Command for CreateHidden {
    type Queue = StreamQueue;

    fn level(&self) -> u32 {
        SCHEDULED_LEVEL
    }

    fn enqueue(self, queue: &mut StreamQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        let retention = StreamRetention { keep: Keep::Forever, keep_bytes: None };
        let new = NewStream { name: hidden_name(self.target), retention, owner: by.owner, ..NewStream::default() };
        queue.push(request, by, StreamCommand::Create(new))
    }
}

/// The watermark: the due time up to which the leader's current round may deliver scheduled
/// records. It is not replicated, because only the same leader accepts the deliveries of that
/// round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) time_ms: u64,
    term: u64,
    /// Identifies the round that set this watermark, among the rounds of one Raft term.
    token: u64,
    until: Tick,
}

fn watermark_in_force(leader: &Leader<'_>) -> Option<Watermark> {
    let Leader { ctx, features, now, .. } = leader;
    features.schedule_watermark.filter(|watermark| watermark.term == ctx.core.term().0 && now.tick < watermark.until)
}

/// Validates a request to schedule records. Returns the append that stores the records in the
/// hidden stream, and the command that updates that stream's `Schedule`.
pub(crate) fn admit(leader: &Leader<'_>, by: &Submitter, new: Scheduling) -> Result<(Group, Vec<u8>), Rejection> {
    let streams = &leader.tables.streams;
    let &Leader { now, time_ms, .. } = leader;
    let target = streams.latest(new.target).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
    if target.info.is_closed {
        return Err(Rejection::Stream(StreamRefusal::Closed));
    }

    let wanted_ms = due_ms(new.due, now, time_ms);
    check_due(wanted_ms, target.info.attributes.expires_ms)?;

    // Check the room first, so that no hidden stream is created for records that are refused.
    let hidden = streams.hidden_of(new.target);
    check_room(streams, by, hidden.map_or(0, |hidden| hidden.schedule().records), new.count)?;
    let Some(hidden) = hidden else {
        let failure = Failure::refused(ErrorCode::Unavailable, "the stream has no schedule yet; try again");
        return Err(failure.with(NO_HIDDEN, new.target).into());
    };
    let before = hidden.schedule();

    let watermark_ms = watermark_in_force(leader).map_or(0, |watermark| watermark.time_ms);
    let due_ms = wanted_ms.max(time_ms).max(watermark_ms).max(before.moved.due_ms).max(1);
    let key = Key { due_ms, serial: hidden.info.next_offset };
    let batch = ScheduledBatch { key, placement: new.placement, bytes_before: hidden.info.bytes, records: new.records };

    let schedule = Schedule {
        records: before.records + new.count,
        bytes: before.bytes + batch.cost(),
        next_due_ms: earliest(before.next_due_ms, due_ms),
        recent_due_ms: earliest(before.recent_due_ms, due_ms),
        moved: before.moved,
    };
    Ok((batch.encode(hidden), encode_commands(&[StreamCommand::Schedule { id: hidden.info.id, schedule }])))
}

/// Like [`admit`], but only checks `count` records for a stream that does not exist yet.
pub(crate) fn check_first(streams: &Streams, by: &Submitter, due_ms: u64, count: u64) -> Result<(), Rejection> {
    check_due(due_ms, None)?;
    Ok(check_room(streams, by, 0, count)?)
}

/// The time that `due` asks for. `time_ms` is the cluster's time.
pub(crate) fn due_ms(due: Due, now: Now, time_ms: u64) -> u64 {
    match due {
        Due::AtMs(at_ms) => at_ms,
        Due::InMs(ms) => now.wall_ms.clamp(time_ms, time_ms.saturating_add(CLOCK_AHEAD_MS_MAX)).saturating_add(ms),
    }
}

/// The earlier of two times, where 0 means none.
fn earliest(one_ms: u64, other_ms: u64) -> u64 {
    [one_ms, other_ms].into_iter().filter(|ms| *ms > 0).min().unwrap_or(0)
}

fn check_due(due_ms: u64, expires_ms: Option<u64>) -> Result<(), Rejection> {
    if due_ms > DUE_MS_MAX {
        return Err(Rejection::refused(ErrorCode::Usage, "the records would be due after the year 9999"));
    }
    if expires_ms.is_some_and(|expires_ms| expires_ms <= due_ms) {
        return Err(Rejection::refused(ErrorCode::Conflict, "the stream expires before the records would be due"));
    }
    Ok(())
}

/// Checks the limit on the number of scheduled records, and the client's quota. The client's usage
/// is the larger of two counts: the records in hidden streams that the client created, and the
/// `waiting` records of the target stream.
fn check_room(streams: &Streams, by: &Submitter, waiting: u64, count: u64) -> Result<(), Failure> {
    let totals = &streams.summary.schedules;
    let used = totals.records + count as usize;
    if used > SCHEDULED_MAX {
        let message = format!(
            "the limit of {SCHEDULED_MAX} scheduled records is reached; wait until some are due, or drop their stream"
        );
        return Err(Failure::refused(ErrorCode::Conflict, message).with("limit", SCHEDULED_MAX as u64));
    }
    CAPACITY.admit(by, used, totals.by_owner.of(by.owner).max(waiting as usize) + count as usize)
}

/// Whether any scheduled records are waiting for delivery to the stream `id` or to one of its
/// partitions. Includes uncommitted changes.
pub(crate) fn has_waiting(streams: &Streams, id: u64) -> bool {
    let waits = |id| streams.hidden_of(id).is_some_and(|hidden| hidden.schedule().records > 0);
    streams.summary.schedules.records > 0
        && (waits(id) || others(streams, id).any(|partition| waits(partition.info.id)))
}

/// Fails if scheduled records wait for the stream `id`, because they could not be delivered to a
/// closed stream.
pub(crate) fn check_close(streams: &Streams, id: u64) -> Result<(), Rejection> {
    let message = "scheduled records wait for the stream; close it when they are appended, or drop it";
    if has_waiting(streams, id) { Err(Rejection::refused(ErrorCode::Conflict, message)) } else { Ok(()) }
}

/// Returns an error if trimming the log up to the offset `before` would remove scheduled records
/// that are not delivered yet.
pub(crate) fn trim_refusal(streams: &Streams, before: u64) -> Option<Rejection> {
    let hidden = streams.oldest_waiting()?;
    let offset = hidden.mark().place.saturating_sub(1);
    let name = &streams.latest(target_of(&hidden.info.name)?)?.info.name;
    let message = format!(
        "scheduled records for the stream {name:?} wait at offset {offset}; trim up to there, or drop the stream"
    );
    (before > offset).then(|| Failure::refused(ErrorCode::Conflict, message).with("offset", offset).into())
}

/// The answer to [`Replica::survey_schedules`], and the input of a [`Mover`](crate::workers::mover::Mover).
#[derive(Debug, Clone)]
pub struct DeliveryInput {
    /// The log must be readable up to this index before deliveries are planned from this input.
    pub index: u64,
    /// The log's first offset, and the offset after entry `index`.
    pub(crate) log_first: u64,
    pub(crate) log_next: u64,
    /// A shared copy of the table. It counts up to the log's end if there are tasks, and otherwise
    /// as far as it is committed.
    streams: Arc<Streams>,
    pub(crate) tasks: Vec<Task>,
}

impl DeliveryInput {
    /// The hidden streams with waiting records, earliest due time first.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = &Arc<Stream>> {
        let waiting = self.streams.waiting();
        waiting.filter_map(|row| if self.tasks.is_empty() { self.streams.committed(row.info.id) } else { Some(row) })
    }

    /// Whether no scheduled record is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hidden().next().is_none()
    }

    /// Whether any waiting record is due at `time_ms`, or a hidden stream needs work now.
    #[must_use]
    pub fn has_work_by(&self, time_ms: u64) -> bool {
        !self.tasks.is_empty() || self.hidden().next().is_some_and(|hidden| hidden.schedule().next_due_ms <= time_ms)
    }
}

/// The work to do for one hidden stream: deliver its due records, or reclaim its space.
#[derive(Debug, Clone)]
pub(crate) struct Task {
    pub(crate) hidden: Arc<Stream>,
    /// The target stream, followed by the other partitions of its topic.
    pub(crate) partitions: Vec<Arc<Stream>>,
    pub(crate) watermark: Watermark,
    /// Whether to compact the hidden stream. Compaction copies the oldest undelivered batches to
    /// the stream's end, so that the start of the stream can be trimmed.
    pub(crate) compacts: bool,
}

/// One atomic change of a hidden stream. It appends the due scheduled records to their target
/// stream, and may copy the oldest undelivered batches to the hidden stream's end.
#[derive(Debug)]
pub struct Move {
    pub(crate) watermark: Watermark,
    /// The hidden stream's state when the move was planned.
    pub(crate) from: Arc<Stream>,
    pub(crate) appends: Vec<Group>,
    pub(crate) copies: Vec<ScheduledBatch>,
    /// The hidden stream's `Schedule` after this move. It does not count records that were
    /// scheduled after the round began.
    pub(crate) left: Schedule,
    /// The position of the oldest batch that this move neither delivers nor copies. The hidden
    /// stream is trimmed up to this position.
    pub(crate) trim_to: Mark,
}

impl Replica {
    /// Begins a round of deliveries. The answer is a [`DeliveryInput`]. If this node is the leader
    /// and has records to move, it fixes the due time up to which records are delivered (the
    /// watermark). It then answers once its whole log is committed.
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
        self.ctx.hold_one(now, request, Ok(Answer::of(input)));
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

        // The streams that are not due take turns at being checked for compaction.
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

    /// Whether compacting `hidden` would free more bytes than it writes. An undelivered batch keeps
    /// all later appends of the hidden stream on disk, even delivered ones. It also stops retention
    /// from trimming the log.
    fn keeps_too_much(&self, hidden: &Stream) -> bool {
        let kept = hidden.kept_bytes() + OVERHEAD_BYTES * (hidden.info.next_offset - hidden.first_offset());
        let offset = hidden.mark().place.saturating_sub(1);
        let held = self.features.retention.as_ref().map_or(0, |retention| retention.held_back_from(offset));
        kept > 2 * hidden.schedule().bytes + self.ctx.config.checkpoint_bytes / SLACK_PARTS
            || held > 2 * self.tables.streams.summary.schedules.bytes
    }

    /// Submits a `Move` that was planned in the current round. The request is answered when the
    /// move is committed.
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

impl Streams {
    /// The committed records that wait for any of `streams`.
    #[must_use]
    pub fn scheduled_for(&self, streams: &[Arc<Stream>]) -> Scheduled {
        let hidden = streams.iter().filter_map(|stream| self.committed_hidden_of(stream.info.id));
        let mut scheduled = Scheduled::default();
        for schedule in hidden.map(|hidden| hidden.schedule()).filter(|schedule| schedule.records > 0) {
            scheduled.add(schedule.records, schedule.next_due_ms);
        }
        scheduled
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

/// The former name of [`DeliveryInput`].
#[deprecated = "renamed to `DeliveryInput`"]
pub type Survey = DeliveryInput;
