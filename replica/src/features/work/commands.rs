//! Requests to change the [cursors of streams](super::table).
//!
//! The leader runs each command on a copy of its cursor, to compute the answer. A command is logged
//! only if its cursor has changed, so idle workers cause no log entries.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use graven_protocol::ErrorCode;
use graven_protocol::work::{Report, TAKE_MAX, Terms, WORK_TEXT_BYTES_MAX};

use super::growth::{INHERITED_MAX, inherited_cursors};
use super::lost_holds::LostHolds;
use super::order::Order;
use super::queue::{Clock, DELIVERY_BYTES, UNFINISHED_MAX, WorkQueue, is_reserved};
use super::slowest::check_consumer;
use super::table::{
    Applied, CURSOR_BYTES, CursorBatch, CursorChange, CursorCommand, STREAM_CURSORS_BYTES_MAX, StreamCursors,
};
use super::topic::{Backlogs, Rotation, TopicCursorCommand};
use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting};
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::groups::commands::is_group_name;
use crate::features::list::Tables;
use crate::features::names::{CursorKey, check_name};
use crate::offsets::StreamOffset;
use crate::shares::{Capacity, Owner, Submitter, Usage};

const CAPACITY: Capacity = Capacity { limit: STREAM_CURSORS_BYTES_MAX, of: "bytes of cursors and unfinished records" };
/// No further request is added to a log entry that has this many cursor commands. That keeps the
/// entry under about 3 MB, even if the last request has several commands for each partition of a
/// topic.
const COMMANDS_MAX: usize = 256;
const HOUR_MS: u64 = 3_600_000;

/// Cursor commands that are not in the log yet.
#[derive(Debug, Default)]
pub struct StreamCursorQueue {
    /// The queued requests. The `Order` is the delivery order that a worker's take request asks
    /// for.
    waiting: Waiting<(Submitter, Queued, Order)>,
    rotation: Rotation,
    /// The highest stream id for which this leader has checked whether it is a new partition that
    /// needs copies of its topic's cursors ([`inherited_cursors`]).
    known_id: u64,
}

#[derive(Debug)]
pub(super) enum Queued {
    Stream(CursorCommand),
    Topic(TopicCursorCommand),
}

impl Command for CursorCommand {
    type Queue = StreamCursorQueue;

    fn enqueue(self, queue: &mut StreamCursorQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        queue.push(request, by, Queued::Stream(self), Order::Any)
    }
}

/// Validates a change of the cursor `name`, as far as that is possible without the cursor table.
fn validate(name: &str, change: &mut CursorChange) -> Result<(), Rejection> {
    // A consumer group's cursors have the group's name, which need not be a valid cursor name. So
    // `Set` and `Drop` accept group names too, but only for existing cursors: `Validator` checks
    // the name of each new cursor.
    if !(matches!(change, CursorChange::Set(_) | CursorChange::Drop) && is_group_name(name)) {
        check_name(name)?;
    }
    check(change).map_err(|why| Rejection::refused(ErrorCode::Usage, why))
}

/// Validates the numbers and lengths in a cursor change. Truncates an error text that is too long,
/// and quotes a worker's if it is reserved.
fn check(change: &mut CursorChange) -> Result<(), &'static str> {
    let lease = |ms| if (1000..=HOUR_MS).contains(&ms) { Ok(()) } else { Err("a lease lasts from 1s to 1h") };
    match change {
        CursorChange::Take { terms: Terms { max, .. }, .. } if !(1..=TAKE_MAX).contains(&(*max as usize)) => {
            Err("a take has 1 to 1000 records")
        }
        CursorChange::Take { terms: Terms { attempts: 0, .. }, .. } => Err("a record needs at least one attempt"),
        CursorChange::Take { terms, .. } if terms.worker.len() > WORK_TEXT_BYTES_MAX => {
            Err("the worker's name is too long")
        }
        CursorChange::Take { terms, .. } => lease(terms.lease_ms),

        CursorChange::Report { offsets, .. } | CursorChange::Skip { offsets, .. } | CursorChange::Retry(offsets)
            if offsets.len() > TAKE_MAX =>
        {
            Err("a request has at most 1000 offsets")
        }
        CursorChange::Report { report: Report::Extend(ms), .. } => lease(*ms),
        CursorChange::Report { report: Report::Release(ms), .. } if *ms > 24 * HOUR_MS => {
            Err("a delay lasts at most a day")
        }
        CursorChange::Report { report: Report::Fail(error), .. } if is_reserved(error) => {
            *error = format!("\"{error}\"");
            Ok(())
        }
        CursorChange::Report { report: Report::Fail(error), .. } | CursorChange::Skip { error, .. } => {
            error.truncate((0..=WORK_TEXT_BYTES_MAX).rfind(|at| error.is_char_boundary(*at)).unwrap_or(0));
            Ok(())
        }

        CursorChange::TakeIsolating { .. }
        | CursorChange::Claim
        | CursorChange::Decide(_)
        | CursorChange::Outage(_)
        | CursorChange::EndLeases { .. } => Err("only the leader proposes this change"),
        _ => Ok(()),
    }
}

impl StreamCursorQueue {
    /// Validates a request and queues it.
    pub(super) fn push(
        &mut self,
        request: RequestId,
        by: Submitter,
        mut queued: Queued,
        order: Order,
    ) -> Result<(), Rejection> {
        match &mut queued {
            Queued::Stream(command) => {
                validate(&command.key.1, &mut command.change)?;
                command.owner = by.owner;
            }
            Queued::Topic(command) => validate(&command.key.1, &mut command.change.in_partition(0))?,
        }
        self.waiting.push(request, (by, queued, order), "cursors")
    }

    /// Builds the commands that give a topic's new partitions the cursors of its older partitions.
    /// Covers the partitions added since the last call, whose growth has reserved the room. The
    /// commands are written to disk together with the entry that adds the partitions.
    fn inherit(&mut self, validator: &mut Validator<'_>) -> Vec<CursorCommand> {
        let streams = &validator.tables.streams;
        let latest = validator.tables.stream_cursors.latest();
        let known_id = std::mem::replace(&mut self.known_id, streams.last_id());
        let mut commands = Vec::new();
        if known_id == self.known_id {
            return commands;
        }

        for command in inherited_cursors(streams, latest, known_id).take(INHERITED_MAX) {
            let by = Submitter::for_owner("".into(), command.owner);
            if validator.grow(&by, None, CURSOR_BYTES).is_ok() {
                commands.push(command);
            }
        }
        commands
    }
}

impl Queue for StreamCursorQueue {
    fn len(&self) -> usize {
        self.waiting.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.waiting.drain()
    }

    fn deposed(&mut self) -> Vec<RequestId> {
        // This node has lost leadership, so the ids of uncommitted streams may be reassigned. When
        // it next leads, it must check all streams again for new partitions that need cursors.
        self.known_id = 0;
        Vec::new()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let mut trial = Trial::new(leader);
        for command in self.inherit(&mut trial.validator) {
            // Cannot fail: the command creates its cursor.
            let _ = trial.run(command);
        }

        let mut backlogs = Backlogs::default();
        let mut answers = Vec::new();
        let commands_max = trial.commands.len() + COMMANDS_MAX;
        while answers.len() < COMMANDS_MAX
            && trial.commands.len() < commands_max
            && let Some((request, (by, queued, order))) = self.waiting.pop()
        {
            let first = trial.commands.len();
            let answer = match queued {
                Queued::Stream(mut command) => {
                    if !matches!(command.change, CursorChange::Report { .. }) {
                        backlogs.clear();
                    }
                    if matches!(command.change, CursorChange::Take { .. }) {
                        trial.take(&by, command, order).map(Answer::of)
                    } else {
                        trial.admit(&by, &mut command).and_then(|()| trial.run(command)).map(Answer::of)
                    }
                }
                Queued::Topic(command) => command.run(&mut trial, &by, order, &mut backlogs, &mut self.rotation),
            };
            answers.push(Answered { request, commands: first..trial.commands.len(), answer });
        }

        if answers.is_empty() && trial.commands.is_empty() { Draft::default() } else { trial.into_draft(answers) }
    }
}

/// A trial run of one log entry's commands, on copies of their cursors.
pub(super) struct Trial<'a> {
    pub(super) validator: Validator<'a>,
    pub(super) time_ms: u64,
    touched: BTreeMap<CursorKey, Option<WorkQueue>>,
    counter: u64,
    lost_holds: Cow<'a, LostHolds>,
    commands: Vec<CursorCommand>,
}

/// A request and its answer, computed by a dry run on copies of the cursors ([`Trial`]).
pub(super) struct Answered {
    request: RequestId,
    /// The positions of this request's commands in `Trial::commands`, the list for the whole log
    /// entry.
    commands: Range<usize>,
    answer: Result<Answer, Rejection>,
}

impl<'a> Trial<'a> {
    pub(super) fn new(leader: &Leader<'a>) -> Trial<'a> {
        let latest = leader.tables.stream_cursors.latest();
        Trial {
            validator: Validator { tables: leader.tables, room: CursorBudget::new(latest) },
            time_ms: leader.time_ms,
            touched: BTreeMap::new(),
            counter: latest.counter,
            lost_holds: Cow::Borrowed(&latest.lost_holds),
            commands: Vec::new(),
        }
    }

    /// The state of a cursor after the commands that have run so far.
    pub(super) fn row(&self, key: &CursorKey) -> Option<&WorkQueue> {
        self.touched.get(key).map_or_else(|| self.validator.room.latest.get(key), Option::as_ref)
    }

    /// Validates a command against its cursor, as changed by the commands that have run so far; see
    /// [`Validator::admit`].
    pub(super) fn admit(&mut self, by: &Submitter, command: &mut CursorCommand) -> Result<(), Rejection> {
        let latest = self.validator.room.latest;
        let row = self.touched.get(&command.key).map_or_else(|| latest.get(&command.key), Option::as_ref);
        self.validator.admit(by, command, row)
    }

    /// Runs an admitted command. Fails if it needs a cursor that does not exist.
    pub(super) fn run(&mut self, command: CursorCommand) -> Result<Applied, Rejection> {
        let latest = self.validator.room.latest;
        let row = self.touched.entry(command.key.clone()).or_insert_with(|| latest.get(&command.key).cloned());
        let clock = &mut Clock { now_ms: self.time_ms, counter: &mut self.counter };
        let (mut applied, lost) = command.run_noting_losses(row, clock).ok_or_else(|| missing(&command.key.1))?;

        if !lost.is_empty() {
            self.lost_holds.to_mut().add(command.key.0, lost);
        }
        if let Some(queue) = row {
            self.lost_holds.complete_ack(&command, queue, self.time_ms, &mut applied.finished.foreign);
        }
        self.commands.push(command);
        Ok(applied)
    }

    pub(super) fn into_draft(self, answers: Vec<Answered>) -> Draft {
        let Trial { validator, time_ms, touched, counter, commands, .. } = self;
        let latest = validator.room.latest;

        // If any command took a new id from `counter`, log all commands, even those for cursors
        // that end up unchanged. Otherwise followers would assign different ids.
        let is_changed = |key: &CursorKey| counter != latest.counter || touched[key].as_ref() != latest.get(key);
        let changed: BTreeSet<&CursorKey> = touched.keys().filter(|key| is_changed(key)).collect();

        let mut draft = Draft::default();
        for Answered { request, commands: own, answer } in answers {
            match answer {
                Ok(answer) if commands[own].iter().any(|command| changed.contains(&command.key)) => {
                    draft.replies.push((request, answer));
                }
                answer => draft.unlogged.push((request, answer)),
            }
        }

        let claims =
            |command: &&CursorCommand| is_by_consumer(&command.change) && latest.groups().is_unclaimed(&command.key);
        let claimed: BTreeSet<_> = commands.iter().filter(claims).map(|command| command.key.clone()).collect();
        let claims = claimed.into_iter().map(|(id, name)| CursorCommand::new(id, name, CursorChange::Claim));

        let commands = commands.into_iter().filter(|command| changed.contains(&command.key)).chain(claims).collect();
        let batch = CursorBatch { time_ms, commands };
        draft.body = (!batch.commands.is_empty()).then(|| batch.encode().expect("the commands are bounded"));
        draft
    }
}

/// Whether `change` shows that a consumer uses the cursor. An operator's `Set` does not.
fn is_by_consumer(change: &CursorChange) -> bool {
    matches!(change, CursorChange::Create(_) | CursorChange::Advance { .. } | CursorChange::TakeIsolating { .. })
}

impl StreamCursors {
    /// Whether `queue` must stop delivering new records until workers finish some. That happens if
    /// the queue has too many unfinished records, or its owner has no room left in the cursor
    /// table.
    #[must_use]
    pub fn is_full(&self, queue: &WorkQueue) -> bool {
        let by = Submitter::for_owner("".into(), queue.owner);
        queue.unfinished.len() >= UNFINISHED_MAX
            || !queue.unfinished.is_empty() && CursorBudget::new(self).take(&by, queue.owner, DELIVERY_BYTES).is_err()
    }
}

/// Validates the cursor commands of one log entry against their streams and the size limit of the
/// cursor table.
pub(super) struct Validator<'a> {
    pub(super) tables: &'a Tables,
    room: CursorBudget<'a>,
}

impl Validator<'_> {
    /// Validates a command for the cursor `row` (`None` if it does not exist yet). Writes the
    /// stream's current offset range into commands that need it.
    fn admit(&mut self, by: &Submitter, command: &mut CursorCommand, row: Option<&WorkQueue>) -> Result<(), Rejection> {
        let streams = &self.tables.streams;
        let latest =
            streams.latest(command.key.0).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
        // `readable` is the end of the committed records; workers are given only those. Cursor
        // moves are checked against `latest`, which includes uncommitted records, because a reader
        // on another node may be ahead of this node.
        let readable = streams.get(command.key.0).map_or(StreamOffset::ZERO, |stream| stream.next_offset());

        let creates = row.is_none() && command.creates_at().is_some();
        if creates {
            check_name(&command.key.1)?;
        }
        if is_by_consumer(&command.change) {
            check_consumer(self.tables, by, command.key.0, &command.key.1)?;
        }

        match &mut command.change {
            CursorChange::Take { .. } if latest.may_have_gaps() => {
                // Use the error code `usage`, because `conflict` would make the worker retry.
                let message =
                    "a compacted stream cannot be a work queue; if this cursor exists, tombstones wait for it";
                return Err(Rejection::refused(ErrorCode::Usage, message));
            }
            CursorChange::Take { terms, first, end } => {
                *first = latest.first_offset().max(*first).min(readable);
                *end = readable;
                let new = row.map_or(0, |row| readable.since(row.next)).min(terms.max.into()) as usize;
                let new = new + usize::from(row.is_some_and(|row| row.next < *first));

                // If the cursor table is full, deliver no new records. Still redeliver unfinished
                // records, because finishing them frees space.
                match self.grow(by, row, new * DELIVERY_BYTES) {
                    Err(_) if row.is_some_and(|row| !row.unfinished.is_empty()) => {
                        (*first, *end) = (StreamOffset::ZERO, StreamOffset::ZERO);
                    }
                    grown => grown?,
                }

                command.change = CursorChange::TakeIsolating { terms: std::mem::take(terms), first: *first, end: *end };
            }
            CursorChange::Advance { by_admin: false, .. } if row.is_some_and(|row| row.has_workers) => {
                let message =
                    "this cursor is a work queue, and moving it would discard records; that needs the role admin";
                return Err(Rejection::refused(ErrorCode::Forbidden, message));
            }
            CursorChange::Skip { end, offsets, .. } => {
                *end = readable;
                let new = offsets.iter().filter(|offset| row.is_some_and(|row| **offset >= row.next)).count();
                self.grow(by, row, new * DELIVERY_BYTES)?;
            }
            CursorChange::Advance { offset, .. } | CursorChange::Create(offset) | CursorChange::Set(offset)
                if *offset > latest.next_offset() =>
            {
                return Err(Rejection::Beyond { next_offset: latest.info.next_offset });
            }
            _ if creates => self.grow(by, None, CURSOR_BYTES)?,
            _ => {}
        }
        Ok(())
    }

    /// Reserves table space for a new cursor or new unfinished records.
    fn grow(&mut self, by: &Submitter, row: Option<&WorkQueue>, bytes: usize) -> Result<(), Rejection> {
        self.room.take(by, row.map_or(by.owner, |row| row.owner), bytes)
    }
}

/// The space in the cursor table that the log entry being built may still use.
#[derive(Clone)]
pub(crate) struct CursorBudget<'a> {
    latest: &'a StreamCursors,
    /// Upper bound of the bytes that the log entry adds to the cursor table so far.
    growth: usize,
    growth_by_owner: Usage,
}

impl CursorBudget<'_> {
    pub(crate) fn new(latest: &StreamCursors) -> CursorBudget<'_> {
        CursorBudget { latest, growth: 0, growth_by_owner: Usage::default() }
    }

    /// Reserves `bytes` in the cursor table for a cursor or group that belongs to `owner`.
    pub(crate) fn take(&mut self, by: &Submitter, owner: Owner, bytes: usize) -> Result<(), Rejection> {
        let used = self.latest.bytes + self.growth + bytes;
        if bytes == 0 {
            return Ok(());
        }
        if used > CAPACITY.limit {
            let message = "the cursors of all streams have reached their size limit; drop those that nobody needs: \
                           `graven cursor list --all`";
            return Err(Rejection::refused(ErrorCode::Conflict, message));
        }

        CAPACITY.admit(by, used, self.latest.usage.of(owner) + self.growth_by_owner.of(owner) + bytes)?;
        self.growth += bytes;
        self.growth_by_owner.add(owner, bytes);
        Ok(())
    }
}

pub(super) fn missing(name: &str) -> Rejection {
    let message = format!("the stream has no cursor {name:?}; `graven cursor list --all` shows all cursors");
    Rejection::refused(ErrorCode::NotFound, message)
}
