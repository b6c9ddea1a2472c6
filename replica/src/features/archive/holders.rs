//! The replica's side of the archive: which nodes have which files, and when a change to the file
//! list (a *step*) can be completed.
//!
//! Each node reports a number to the leader: a hash of its file list (the *fingerprint*), plus the
//! count of the files that it lacks. So the number equals the fingerprint only if no file is
//! missing. A node that has all files of the pending change also reports the fingerprint that the
//! list will have after that change. The numbers travel in the follower's report, together with the
//! ids of its snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_frame::Kind;
use graven_raft::{Index, quorum};

use super::table::{Archive, ArchiveCommand, Step};
use super::timing::Timing;
use crate::background::Deferred;
use crate::context::{Context, ControlEntry};
use crate::features::list::Tables;
use crate::features::retention::pause::Pause;
use crate::features::snapshots::files::needed_by_snapshot;
use crate::features::streams::removals::Removals;
use crate::features::streams::table::{Stream, StreamCommand, encode_commands};
use crate::id_map::IdMap;
use crate::offsets::{LogOffset, StreamOffset};
use crate::replicate::follower_report::FollowerReports;
use crate::space::account::Pressure;

/// The input of [`Archiver::round`](crate::workers::archive::archiver::Archiver::round): committed
/// state of a replica.
#[derive(Debug)]
pub struct ArchiveTask {
    /// The committed archive table.
    pub archive: Archive,
    /// Whether a backup is reading from this node. If so, archive files that were replaced are
    /// kept, unless the disk is full.
    pub is_backed_up: bool,
    /// The schedule for archiving and compaction.
    pub timing: Timing,
    pub(crate) leads: bool,
    pub(crate) is_full: bool,
    /// The bytes of disk space that this node can spare for optional files, such as local copies of
    /// files in the bucket.
    pub(crate) room: u64,
    pub(crate) has_streams: bool,
    /// The state needed to plan a change to the archive's files; `None` if this node may not plan
    /// one.
    pub(crate) plan_input: Option<PlanInput>,
}

/// The committed state from which the leader plans the next change to the archive's files.
#[derive(Debug)]
pub(crate) struct PlanInput {
    /// The index of the log entry whose state the other fields describe.
    pub(crate) as_of: Index,
    pub(crate) streams: Vec<Arc<Stream>>,
    pub(crate) last_id: u64,
    pub(crate) first_offset: LogOffset,
    /// Automatic archiving may archive the log up to this offset.
    pub(crate) until: LogOffset,
    /// Archiving on request may archive the log up to this offset.
    pub(crate) end: LogOffset,
    /// All records from this log offset on must be kept, because a named snapshot needs them.
    pub(crate) keeps_from: LogOffset,
    /// The timestamp of the entry `as_of`.
    pub(crate) timestamp_ms: u64,
    /// Whether any record was trimmed from its stream, was dropped, or has expired.
    pub(crate) has_dead_records: bool,
    pub(crate) expired_before: LogOffset,
    pub(crate) pressure: Pressure,
    /// For each compacted stream that has cursors, the offset of its slowest cursor.
    pub(crate) slowest: IdMap<StreamOffset>,
    pub(crate) pause: Option<Pause>,
}

/// The report that the [`Archiver`](crate::workers::archive::archiver::Archiver) sends to its
/// replica each time it has processed an `ArchiveTask`.
#[derive(Debug, Default)]
pub struct ArchiveReport {
    /// Fingerprints that tell the leader which archive files this node has.
    pub(crate) held: Vec<u64>,
    /// The log offset up to which this node has the archive, so that it no longer needs the log
    /// before that offset.
    pub(crate) front: LogOffset,
    /// The size of the archive's files on this node's disk.
    pub(crate) local_bytes: u64,
    /// How far each stream will be compacted once the proposed archive change (`step`) is applied,
    /// by stream id.
    pub(crate) removals: BTreeMap<u64, Removals>,
    /// A change to the list of archive files, for the leader to propose. The new file is already
    /// durable on this node.
    pub step: Option<Step>,
}

impl ArchiveTask {
    /// Returns a closure that builds the archiver's task from the committed state. The closure does
    /// the slow part, listing the streams, so that another thread can run it. If `until` is set, a
    /// leader may plan to archive the log up to that offset.
    pub(crate) fn deferred(ctx: &Context, tables: &Tables, until: Option<LogOffset>) -> Deferred<ArchiveTask> {
        let mut task = ArchiveTask::without_streams(ctx, tables, until);
        let tables = task.plan_input.is_some().then(|| tables.share());
        Box::new(move || {
            if let Some((input, tables)) = task.plan_input.as_mut().zip(tables) {
                input.streams = tables.streams.all().cloned().collect();
                input.has_dead_records |= tables.streams.has_dead_records();
                input.slowest = slowest_cursors(&tables);
            }
            task
        })
    }

    fn without_streams(ctx: &Context, tables: &Tables, until: Option<LogOffset>) -> ArchiveTask {
        let streams = &tables.streams;
        let readable = ctx.log.readable();
        let expired_before = tables.expiry.visible().before;
        let until = until.filter(|_| may_offer(ctx, tables) && ctx.knows_its_term());

        let mut pressure = ctx.space.pressure();
        if ctx.no_room().is_some() {
            pressure = Pressure { room: 0, affords_step: false, ..pressure };
        }

        let end = readable.next_offset.min(front_max(tables));
        let plan_input = until.map(|until| PlanInput {
            as_of: readable.index,
            streams: Vec::new(),
            last_id: streams.committed_last_id(),
            first_offset: tables.trims.visible().first_offset,
            until: until.min(end),
            end,
            keeps_from: keeps_from(tables),
            timestamp_ms: readable.timestamp_ms,
            has_dead_records: expired_before > LogOffset::ZERO,
            expired_before,
            pressure,
            slowest: IdMap::default(),
            pause: Pause::at(ctx, tables, readable.timestamp_ms),
        });

        ArchiveTask {
            archive: tables.archive.visible().clone(),
            is_backed_up: false,
            timing: Timing::default(),
            leads: ctx.leads(),
            is_full: ctx.is_starved(),
            room: ctx.space.room_for_files(),
            has_streams: streams.committed_last_id() > 0,
            plan_input,
        }
    }
}

fn may_offer(ctx: &Context, tables: &Tables) -> bool {
    let is_settled = tables.archive.pending().next().is_none();
    ctx.not_serving().is_none() && !ctx.keeps_log_for_machine() && is_settled
}

/// The highest offset up to which archiving can free space. The log after it must stay on disk,
/// because an unfinished Kafka transaction has written its records there.
pub(crate) fn front_max(tables: &Tables) -> LogOffset {
    tables.transactional_ids.latest().held_offset().unwrap_or(LogOffset::MAX)
}

/// The log offset from which named snapshots need every record; `LogOffset::MAX` if none does.
fn keeps_from(tables: &Tables) -> LogOffset {
    needed_by_snapshot(tables).map_or(LogOffset::MAX, |(_, offset)| offset)
}

fn slowest_cursors(tables: &Tables) -> IdMap<StreamOffset> {
    let compacted = tables.streams.all().filter(|stream| stream.is_compacted()).map(|stream| stream.info.id);
    let slowest = |id| tables.stream_cursors.latest().of_stream(id, "").map(|(_, cursor)| cursor.offset()).min();
    compacted.filter_map(|id| Some((id, slowest(id)?))).collect()
}

/// The log entry that records how far each stream is compacted by the archive change in `report`;
/// `None` if no such entry is needed. It must be logged before the change itself.
pub(crate) fn removals(tables: &Tables, report: &ArchiveReport) -> Option<ControlEntry> {
    let is_news = |(id, removals): &(&u64, &Removals)| {
        let known = tables.streams.latest(**id).and_then(|row| row.removals()).unwrap_or_default();
        removals.in_stream.end > known.in_stream.end || removals.tombstones_as_of > known.tombstones_as_of
    };
    let news = report.removals.iter().filter(is_news).map(|(id, removals)| StreamCommand::Removed(*id, *removals));
    let commands = Vec::from_iter(news);

    (!commands.is_empty()).then(|| ControlEntry::new(Kind::RESERVE_COMMAND, encode_commands(&commands)))
}

/// The log entry that announces the change to the archive's files that `report` proposes; `None` if
/// this node may no longer propose it.
pub(crate) fn offer(ctx: &Context, tables: &Tables, report: ArchiveReport) -> Option<ControlEntry> {
    let list = tables.archive.latest().list();
    let end_max = front_max(tables).max(list.front());
    let omits_max = keeps_from(tables).max(list.complete_from());
    let is_allowed = |step: &Step| step.replaces.end <= end_max && step.omits_before() <= omits_max;
    let step = report.step.filter(|step| may_offer(ctx, tables) && is_allowed(step))?;
    Some(ControlEntry::new(Kind::RESERVE_COMMAND, ArchiveCommand::Offer(step).encode()))
}

/// The log entry that puts the pending change to the archive's file list into effect. `None` until
/// a majority of the voters has all archive files, including the new ones.
pub(crate) fn next_completion(ctx: &Context, reports: &FollowerReports, tables: &Tables) -> Option<ControlEntry> {
    let archive = tables.archive.latest();
    let fingerprint = archive.offered_fingerprint().filter(|_| ctx.leads())?;
    let complete = ArchiveCommand::Complete(archive.list().serial);
    quorum::agreed(ctx.core.membership(), |node| reports.archive_of(ctx, node).contains(&fingerprint))
        .then(|| ControlEntry::new(Kind::RESERVE_COMMAND, complete.encode()))
}
