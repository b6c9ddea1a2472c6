//! The replica's side of the archive: which nodes have which files, and when a step is completed.
//!
//! A node reports the [fingerprint](FileList::fingerprint) of its list plus the number of files
//! that it lacks, among the ids of its snapshots.

use std::sync::Arc;

use graven_frame::Kind;
use graven_protocol::archive::PACKED_LEVEL;
use graven_raft::{NodeId, quorum};

use super::steps::Timing;
use super::table::{ARCHIVE_LEVEL, Archive, ArchiveCommand, FileList, STREAM_FILES_LEVEL, Step};
use crate::context::{Context, ControlEntry};
use crate::id_map::IdMap;
use crate::membership::change::ChangeRefused;
use crate::membership::{Member, MemberRole, Members};
use crate::replicate::follower_report::FollowerReports;
use crate::snapshots::files::needed_by_snapshot;
use crate::streams::table::Stream;
use crate::tables::Tables;

/// The input of [`ArchiveKeeper::round`](super::ArchiveKeeper::round): committed state of a
/// replica.
#[derive(Debug)]
pub struct ArchiveTask {
    /// The table.
    pub archive: Archive,
    /// Whether a backup reads from this node. Nothing is deleted then, unless the disk is full.
    pub is_backed_up: bool,
    /// When a leader archives and compacts live records.
    pub timing: Timing,
    pub(super) leads: bool,
    pub(super) is_full: bool,
    pub(super) has_streams: bool,
    /// Present if this node may plan a step.
    pub(super) survey: Option<Survey>,
}

#[derive(Debug)]
pub(super) struct Survey {
    /// Index of the entry after which the other fields were read.
    pub(super) as_of: u64,
    pub(super) streams: Vec<Arc<Stream>>,
    pub(super) last_id: u64,
    pub(super) first_offset: u64,
    /// The highest offset to which the front may move by itself, and on demand.
    pub(super) until: u64,
    pub(super) end: u64,
    /// The log offset from which a named snapshot needs every record.
    pub(super) keeps_from: u64,
    /// The timestamp of the entry `as_of`.
    pub(super) timestamp_ms: u64,
    /// Whether the feature level allows packed files.
    pub(super) packs: bool,
    /// Whether dead records are a reason for a step.
    pub(super) frees_space: bool,
    pub(super) has_room: bool,
    /// The offset of the slowest cursor of each compacted stream that has cursors.
    pub(super) slowest: IdMap<u64>,
}

/// What the keeper of a node's files tells its replica.
#[derive(Debug, Default)]
pub struct ArchiveReport {
    /// The numbers for the leader.
    pub(crate) held: Vec<u64>,
    /// The offset before which this node needs no log.
    pub(crate) front: u64,
    /// A new step, whose file is durable on this node.
    pub step: Option<Step>,
    /// Whether the file of `step` has only records of streams.
    pub(crate) has_only_streams: bool,
}

impl ArchiveTask {
    /// With `until`, a leader may plan a step that moves the front up to that offset.
    pub(crate) fn of(ctx: &Context, tables: &Tables, until: Option<u64>) -> ArchiveTask {
        let (streams, readable) = (&tables.streams, ctx.log.readable());
        let has_streams = streams.committed_last_id() > 0 && ctx.feature_level() >= ARCHIVE_LEVEL;
        // Changes of keys, locks and cursors are dead too. They alone cause a step only on a full
        // disk, because a step limits how far back a backup can be restored.
        let is_worth_a_survey = || streams.has_dead_records() || (has_streams && ctx.no_room().is_some());
        let until = until.filter(|_| may_offer(ctx, tables) && ctx.knows_its_term());
        let (frees_space, packs) = (until.is_some() && is_worth_a_survey(), ctx.feature_level() >= PACKED_LEVEL);
        let end = readable.next_offset.min(front_max(tables));
        let survey = until.filter(|_| frees_space || packs).map(|until| Survey {
            as_of: readable.index,
            streams: streams.all().cloned().collect(),
            last_id: streams.committed_last_id(),
            first_offset: tables.trims.visible().first_offset,
            until: until.min(end),
            end,
            keeps_from: keeps_from(tables),
            timestamp_ms: readable.timestamp_ms,
            packs,
            frees_space,
            has_room: ctx.no_room().is_none(),
            slowest: slowest_cursors(tables),
        });
        ArchiveTask {
            archive: tables.archive.visible().clone(),
            is_backed_up: false,
            timing: Timing::default(),
            leads: ctx.leads(),
            is_full: ctx.disk.is_full,
            has_streams,
            survey,
        }
    }
}

fn may_offer(ctx: &Context, tables: &Tables) -> bool {
    let is_settled = tables.archive.pending().next().is_none();
    ctx.not_serving().is_none() && !ctx.config.state_machine && ctx.feature_level() >= ARCHIVE_LEVEL && is_settled
}

/// The log is kept for unfinished transactions, so a step beyond their first staged entry would
/// free no space.
pub(crate) fn front_max(tables: &Tables) -> u64 {
    tables.transactional_ids.latest().held_offset().unwrap_or(u64::MAX)
}

/// The reader of a named snapshot needs every record after it.
fn keeps_from(tables: &Tables) -> u64 {
    needed_by_snapshot(tables).map_or(u64::MAX, |(_, offset)| offset)
}

fn slowest_cursors(tables: &Tables) -> IdMap<u64> {
    let compacted = tables.streams.all().filter(|stream| stream.is_compacted()).map(|stream| stream.info.id);
    let slowest = |id| tables.stream_cursors.latest().of_stream(id, "").map(|(_, cursor)| cursor.offset()).min();
    compacted.filter_map(|id| Some((id, slowest(id)?))).collect()
}

/// The entry that announces the step of `report`, if this node may still propose it.
pub(crate) fn offer(ctx: &Context, tables: &Tables, report: ArchiveReport) -> Option<ControlEntry> {
    let list = tables.archive.latest().list();
    let (end_max, omits_max) = (front_max(tables).max(list.front), keeps_from(tables).max(list.whole_from()));
    let is_allowed = |step: &Step| step.replaces.end <= end_max && step.omits_before() <= omits_max;
    let step = report.step.filter(|step| may_offer(ctx, tables) && is_allowed(step))?;
    let body = if report.has_only_streams && ctx.feature_level() >= STREAM_FILES_LEVEL {
        ArchiveCommand::encode_stream_offer(step)
    } else {
        ArchiveCommand::Offer(step).encode()
    };
    Some(ControlEntry::new(Kind::Trim, body))
}

/// The entry that completes the offered step, once a majority of the voters has all its files.
pub(crate) fn next_completion(ctx: &Context, reports: &FollowerReports, tables: &Tables) -> Option<ControlEntry> {
    let archive = tables.archive.latest();
    let fingerprint = archive.offered_fingerprint().filter(|_| ctx.leads())?;
    let complete = ArchiveCommand::Complete(archive.list().serial);
    quorum::agreed(ctx.core.membership(), |node| reports.archive_of(ctx, node).contains(&fingerprint))
        .then(|| ControlEntry::new(Kind::Trim, complete.encode()))
}

/// The files of the archive, and the leader's knowledge of who has them.
#[derive(Clone, Copy)]
pub(crate) struct Holders<'a> {
    reports: &'a FollowerReports,
    list: &'a FileList,
}

impl<'a> Holders<'a> {
    pub(crate) fn new(reports: &'a FollowerReports, tables: &'a Tables) -> Holders<'a> {
        Holders { reports, list: tables.archive.latest().list() }
    }

    /// Checks that a change of voters keeps the archive on a majority, and that new voters have it.
    pub(crate) fn check_voters(self, ctx: &Context, next: &Members) -> Result<(), ChangeRefused> {
        let Holders { reports, list } = self;
        let voters = next.membership().voters;
        if list.files.is_empty() || voters == ctx.core.membership().voters {
            return Ok(());
        }
        let (fingerprint, all) = (list.fingerprint(), list.files.len() as u64);
        let lacks = |member: &Member| {
            let reported = reports.archive_of(ctx, NodeId(member.id)).iter();
            reported.map(|number| number.wrapping_sub(fingerprint)).fold(all, u64::min)
        };
        let lacking: Vec<&Member> =
            next.present().filter(|it| voters.contains(&NodeId(it.id)) && lacks(it) > 0).collect();
        let joining = lacking.iter().find(|member| member.role == MemberRole::Joining);
        let of_majority =
            lacking.iter().min_by_key(|member| lacks(member)).filter(|_| 2 * lacking.len() >= voters.len());
        match joining.or(of_majority) {
            Some(member) => Err(ChangeRefused::LacksArchive { name: member.name.clone(), files: lacks(member) }),
            None => Ok(()),
        }
    }
}
