//! The leader's validation of requests to schedule records.
//!
//! The leader delivers records in order of due time, up to a time called the *watermark*. A newly
//! scheduled record is never due before the watermark, so it cannot overtake records that are
//! already being delivered.

use std::sync::Arc;

use graven_frame::Group;
use graven_protocol::scheduled::{Due, Placement, SCHEDULED_MAX, Scheduled};
use graven_protocol::transactions::PackedRecords;
use graven_protocol::{ErrorCode, Failure};
use graven_raft::Tick;

use super::batch::ScheduledBatch;
use crate::commands::queue::Leader;
use crate::effect::{Now, Rejection};
use crate::features::streams::schedule::{Key, Schedule, target_of};
use crate::features::streams::table::{Stream, StreamCommand, StreamRefusal, Streams, encode_commands};
use crate::offsets::LogOffset;
use crate::shares::{Capacity, Submitter};

const CAPACITY: Capacity = Capacity { limit: SCHEDULED_MAX, of: "scheduled records" };
/// The latest allowed due time: the end of the year 9999, which is the latest time that a timestamp
/// can express.
const DUE_MS_MAX: u64 = 253_402_300_800_000;
/// How far the leader's clock is trusted to be ahead of the time that a majority of the clocks has
/// reached. This limits the effect of a fast leader clock on records that are scheduled with a
/// delay, because the delay counts from the leader's time.
const CLOCK_AHEAD_MS_MAX: u64 = 250;
/// The key of an error detail. It tells the caller to first submit a [`CreateHidden`], which
/// creates the internal stream that stores the scheduled records.
const NO_HIDDEN: &str = "schedule_of";

/// The [step](crate::features::transactions::Step::Schedule) of a transaction that schedules
/// records.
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
    pub(crate) target: u64,
}

impl CreateHidden {
    /// The command to submit before retrying, if `rejection` says that the internal stream for the
    /// scheduled records does not exist yet.
    #[must_use]
    pub fn asked_by(rejection: &Rejection) -> Option<CreateHidden> {
        match rejection {
            Rejection::Line(_, cause) => CreateHidden::asked_by(cause),
            Rejection::Failed(failure) => failure.number(NO_HIDDEN).map(|target| CreateHidden { target }),
            _ => None,
        }
    }
}

/// The due time up to which the leader may deliver scheduled records. The leader sets a new
/// watermark each time it looks for due records. The watermark is not replicated, because a
/// delivery is valid only on the leader that planned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) time_ms: u64,
    pub(crate) term: u64,
    /// A serial number that distinguishes this watermark from the others of the same Raft term.
    pub(crate) token: u64,
    pub(crate) until: Tick,
}

pub(crate) fn watermark_in_force(leader: &Leader<'_>) -> Option<Watermark> {
    let Leader { ctx, features, now, .. } = leader;
    features.schedule_watermark.filter(|watermark| watermark.term == ctx.core.term().0 && now.tick < watermark.until)
}

/// Validates a request to schedule records. Returns the append that stores the records in an
/// internal stream until they are due, and the command that updates that stream's `Schedule`.
pub(crate) fn admit(leader: &Leader<'_>, by: &Submitter, new: Scheduling) -> Result<(Group, Vec<u8>), Rejection> {
    let streams = &leader.tables.streams;
    let &Leader { now, time_ms, .. } = leader;
    let target = streams.latest(new.target).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
    if target.info.is_closed {
        return Err(Rejection::Stream(StreamRefusal::Closed));
    }

    let wanted_ms = due_ms(new.due, now, time_ms);
    check_due(wanted_ms, target.info.attributes.expires_ms)?;

    // Check the limit and the quota first. A refused request must not cause the creation of
    // `hidden`, the internal stream that stores the target's scheduled records.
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

/// Validates a request to schedule `count` records for a stream that does not exist yet. Like
/// [`admit`], checks the due time, the cluster's limit on scheduled records, and the client's
/// quota.
pub(crate) fn check_first(streams: &Streams, by: &Submitter, due_ms: u64, count: u64) -> Result<(), Rejection> {
    check_due(due_ms, None)?;
    check_room(streams, by, 0, count)
}

/// Converts `due`, a time or a delay, into milliseconds since 1970. `time_ms` is the time that a
/// majority of the nodes' clocks has reached.
pub(crate) fn due_ms(due: Due, now: Now, time_ms: u64) -> u64 {
    match due {
        Due::AtMs(at_ms) => at_ms,
        Due::InMs(ms) => now.wall_ms.clamp(time_ms, time_ms.saturating_add(CLOCK_AHEAD_MS_MAX)).saturating_add(ms),
    }
}

/// The earlier of two times, where 0 means none.
pub(crate) fn earliest(one_ms: u64, other_ms: u64) -> u64 {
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

/// Checks that `count` new records fit the cluster's limit on scheduled records, and the client's
/// quota. `waiting` is the number of records already scheduled for the target stream.
///
/// A stream's scheduled records are all charged to the client that first scheduled records for it.
/// That may be another client, so this client's usage is taken to be at least `waiting`.
fn check_room(streams: &Streams, by: &Submitter, waiting: u64, count: u64) -> Result<(), Rejection> {
    let totals = &streams.summary.schedules;
    let used = totals.records + count as usize;
    if used > SCHEDULED_MAX {
        let message = format!(
            "the limit of {SCHEDULED_MAX} scheduled records is reached; wait until some are due, or drop their stream"
        );
        return Err(Rejection::TableFull { limit: SCHEDULED_MAX as u64, message });
    }
    Ok(CAPACITY.admit(by, used, totals.by_owner.of(by.owner).max(waiting as usize) + count as usize)?)
}

/// Returns an error if trimming the log up to the offset `before` would remove scheduled records
/// that are not delivered yet.
pub(crate) fn trim_refusal(streams: &Streams, before: LogOffset) -> Option<Rejection> {
    let hidden = streams.oldest_waiting()?;
    let offset = hidden.mark().place.offset_or_zero();
    let name = &streams.latest(target_of(&hidden.info.name)?)?.info.name;
    let message = format!(
        "scheduled records for the stream {name:?} wait at offset {offset}; trim up to there, or drop the stream"
    );
    (before > offset).then(|| Failure::refused(ErrorCode::Conflict, message).with("offset", offset.0).into())
}

impl Streams {
    /// The number and earliest due time of the scheduled records that wait for delivery to any of
    /// `streams`, in the committed state.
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
