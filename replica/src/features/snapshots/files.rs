//! Files of named snapshots, and snapshots of embedded state machines.
//!
//! A client uploads a named snapshot to the leader, which stores the file durably and announces the
//! snapshot in a log entry. Every node that reads this entry fetches the file
//! ([`Effect::FetchSnapshot`]), and reports to the leader which files it stores. When a majority of
//! the voters has the file, the current leader commits the snapshot in the log, so an upload
//! survives a change of leader. An upload whose file the leader cannot fetch is withdrawn. Files
//! that the catalogue no longer refers to are deleted.
//!
//! Snapshots of an embedded state machine stay on their node. Each node reports the offset of its
//! newest snapshot. The leader trims the records that the snapshots of a majority of the voters
//! cover. Each node deletes its own log only up to its own snapshot.

use std::collections::{BTreeMap, BTreeSet};

use graven_frame::Kind;
use graven_protocol::{ErrorCode, Failure};
use graven_raft::{Index, NodeId, Tick, quorum};

use super::table::SnapshotCommand;
use crate::context::{Context, ControlEntry};
use crate::disk::restored::StatesKept;
use crate::effect::values::SnapshotMeta;
use crate::effect::{Answer, Effect, Rejection, RequestId};
use crate::features::list::Tables;
use crate::features::names::is_name;
use crate::offsets::LogOffset;
use crate::replicate::follower_report::FollowerReports;
use crate::tables::table::LogTable;
use crate::tables::tags;
use crate::trims::losses::LogTrim;

/// Time for which the leader's downloads of an uploaded file must fail before it withdraws the
/// upload. It covers a restart of the node that has the file.
const WITHDRAW_AFTER_US: u64 = 10_000_000;
/// Delay before a failed download of a snapshot file is retried. The node that has the file may be
/// restarting.
const FETCH_AGAIN_US: u64 = 500_000;
/// Maximum number of uploaded snapshots that wait for a majority of the voters to fetch their
/// files.
pub const UPLOADS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct SnapshotFiles {
    /// Ids of snapshots whose files are durable on this node.
    held: BTreeSet<u64>,
    fetching: Option<u64>,
    /// Ids of the snapshots whose files could not be fetched, each with the time of the next
    /// attempt.
    again: BTreeMap<u64, Tick>,
    /// Ids of the snapshots whose files could not be fetched, each with the time of the first
    /// failure.
    failing_since: BTreeMap<u64, Tick>,
    /// Uploaded snapshots that are not committed yet, by snapshot id. Each has its name and the
    /// client request to answer after the commit.
    uploads: BTreeMap<u64, (String, RequestId)>,
    /// The value of the snapshot catalogue's change counter when this node last compared its
    /// snapshot files with the catalogue. `None` forces a new comparison.
    seen: Option<u64>,
    /// Whether snapshot files that are not in the snapshot catalogue must be kept, because this
    /// node may still receive log entries that refer to those files.
    unsure: bool,
    /// The first offset that this node's state machine still needs.
    state_needs: LogOffset,
}

impl SnapshotFiles {
    /// Creates the state at startup. `held` are the ids of the snapshot files found on disk.
    pub(crate) fn new(held: impl IntoIterator<Item = u64>, states: StatesKept) -> SnapshotFiles {
        let held = held.into_iter().collect();
        SnapshotFiles { held, unsure: true, state_needs: states.oldest, ..SnapshotFiles::default() }
    }

    pub(crate) fn held(&self) -> &BTreeSet<u64> {
        &self.held
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        if self.fetching.is_some() { None } else { self.again.values().copied().min() }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.uploads.len() + self.again.len()
    }

    /// Checks whether a snapshot of `name` at `offset` may be uploaded.
    ///
    /// # Errors
    /// The rejection to send to the client.
    pub(crate) fn may_offer(
        &self,
        ctx: &Context,
        tables: &Tables,
        name: &str,
        offset: LogOffset,
    ) -> Result<(), Rejection> {
        if let Some(rejection) = ctx.not_serving() {
            return Err(rejection);
        }
        if !is_name(name) {
            return Err(Rejection::Malformed);
        }

        let next_offset = ctx.log.readable().next_offset;
        if offset > next_offset {
            return Err(Rejection::Beyond { next_offset: next_offset.0 });
        }
        // A snapshot's offset must not lie in the part of the archive that has gaps from trimmed
        // streams. A client could not replay the log from such an offset.
        let first_offset = tables.trims.latest().first_offset.max(tables.archive.latest().next_complete_from());
        let first_offset = first_offset.max(tables.expiry.latest().before);
        if offset < first_offset {
            return Err(Rejection::TrimmedAway { first_offset });
        }

        let latest = tables.snapshots.latest();
        let current = latest.get(name).and_then(|named| named.current);
        if let Some(current) = current.filter(|current| offset < current.log_offset()) {
            return Err(Rejection::OlderSnapshot { current: current.log_offset() });
        }
        if !latest.has_room() && latest.get(name).is_none() {
            return Err(Rejection::TooManySnapshots);
        }
        if self.uploads.len() >= UPLOADS_MAX {
            return Err(too_many_uploads());
        }
        if self.uploads.values().any(|(uploading, _)| uploading == name) {
            return Err(Rejection::SnapshotComing);
        }
        Ok(())
    }

    /// Registers an uploaded snapshot that this leader has stored and announced in the log.
    /// `request` is answered once a majority stores the snapshot's file and the snapshot is
    /// committed.
    pub(crate) fn offered(&mut self, reports: &mut FollowerReports, id: u64, name: String, request: RequestId) {
        self.held.insert(id);
        self.uploads.insert(id, (name, request));
        self.report_held(reports);
    }

    /// Handles the end of [`Effect::FetchSnapshot`]. `fetched` tells whether the file is now
    /// durable on this node.
    pub(crate) fn fetched(&mut self, reports: &mut FollowerReports, now: Tick, id: u64, fetched: bool) {
        self.fetching.take_if(|fetching| *fetching == id);
        if fetched {
            self.held.insert(id);
            self.again.remove(&id);
            self.failing_since.remove(&id);
            self.report_held(reports);
        } else {
            self.again.insert(id, now.after(FETCH_AGAIN_US));
            self.failing_since.entry(id).or_insert(now);
        }
        self.seen = None;
    }

    /// Handles a missing or damaged snapshot file by scheduling a new download from a peer.
    pub(crate) fn lost(&mut self, reports: &mut FollowerReports, id: u64) {
        if self.held.remove(&id) {
            self.seen = None;
            self.report_held(reports);
        }
    }

    /// Records which snapshots of the embedded state machine are durable. This node reports its
    /// newest snapshot to the leader, and keeps the log from its oldest snapshot on.
    pub(crate) fn states_kept(&mut self, reports: &mut FollowerReports, kept: StatesKept) {
        reports.change(|own| own.snapshot = kept.newest.0);
        self.state_needs = kept.oldest;
    }

    /// The first offset that the embedded state machine still needs; [`LogOffset::MAX`] if this
    /// node has no state machine.
    pub(crate) fn needed_by_state_machine(&self, ctx: &Context) -> LogOffset {
        if ctx.config.state_machine { self.state_needs } else { LogOffset::MAX }
    }

    fn report_held(&self, reports: &mut FollowerReports) {
        reports.change(|own| own.held = self.held.iter().copied().collect());
    }

    /// Fetches the next missing snapshot file from a peer, and deletes the snapshot files that are
    /// no longer needed.
    pub(crate) fn maybe_fetch(&mut self, ctx: &mut Context, reports: &mut FollowerReports, tables: &Tables, now: Tick) {
        let catalogue = &tables.snapshots;
        let due = self.deadline().is_some_and(|due| due <= now);
        // Deletion of unreferenced snapshot files may resume once this node has committed an entry
        // of the current term. Until then, this node may lack log entries that refer to those
        // files.
        let sure = self.unsure && ctx.core.leader().is_some() && ctx.knows_its_term();
        if self.seen == Some(catalogue.version()) && !due && !sure {
            return;
        }
        self.seen = Some(catalogue.version());
        self.unsure &= !sure;

        let latest = catalogue.latest().ids();
        if !self.unsure {
            // A snapshot's file stays until the entry that deletes the snapshot is committed.
            let kept = catalogue.all_ids();
            let gone: Vec<u64> = self.held.difference(&kept).copied().collect();
            for id in gone {
                assert!(!latest.contains(&id) && !catalogue.visible().ids().contains(&id), "snapshot {id} has a name");
                self.held.remove(&id);
                ctx.effects.push_back(Effect::DeleteSnapshot(id));
                self.report_held(reports);
            }
        }

        self.again.retain(|id, _| latest.contains(id));
        self.failing_since.retain(|id, _| latest.contains(id));
        self.refuse_replaced(ctx, tables);
        if self.fetching.is_some() {
            return;
        }

        let wanted = catalogue.visible().iter().flat_map(|(name, named)| {
            let both = named.current.into_iter().chain(named.offered);
            both.map(move |snapshot| (name, snapshot))
        });
        let is_missing = |snapshot: &SnapshotMeta| {
            let waits = self.again.get(&snapshot.id).is_some_and(|again| *again > now);
            !waits && !self.held.contains(&snapshot.id) && latest.contains(&snapshot.id)
        };
        if let Some((name, snapshot)) = wanted.into_iter().find(|(_, snapshot)| is_missing(snapshot)) {
            self.fetching = Some(snapshot.id);
            ctx.effects.push_back(Effect::FetchSnapshot { name: name.to_owned(), snapshot });
        }
    }

    /// Refuses the uploaded snapshots that can no longer be committed, because their name was
    /// deleted or now refers to another snapshot.
    fn refuse_replaced(&mut self, ctx: &mut Context, tables: &Tables) {
        let latest = tables.snapshots.latest();
        self.uploads.retain(|id, (name, request)| {
            let named = latest.get(name);
            let lives = named.is_some_and(|named| {
                [named.current, named.offered].iter().flatten().any(|snapshot| snapshot.id == *id)
            });
            if !lives {
                ctx.replies.ready.push((*request, Err(Rejection::SnapshotReplaced)));
            }
            lives
        });
    }

    /// Finds an uploaded snapshot whose file a majority of the voters now stores, and a majority of
    /// the `next_voters` of a change that waits. Returns that snapshot, and the log entry that
    /// commits the snapshot under its name.
    pub(crate) fn next_commit(
        &self,
        ctx: &Context,
        reports: &FollowerReports,
        tables: &Tables,
        next_voters: Option<&BTreeSet<NodeId>>,
    ) -> Option<(SnapshotMeta, ControlEntry)> {
        if !ctx.leads() || !ctx.knows_its_term() {
            return None;
        }
        let catalogue = &tables.snapshots;
        let (name, snapshot) = catalogue.visible().iter().find_map(|(name, named)| {
            let offered = named.offered.filter(|offered| !catalogue.is_committing(offered.id))?;
            self.is_held_by_majority(ctx, reports, next_voters, offered.id).then(|| (name.to_owned(), offered))
        })?;
        let command = SnapshotCommand::Commit(name, snapshot.id);
        Some((snapshot, ControlEntry::new(Kind::Snapshot, command.encode())))
    }

    /// Builds the log entry that withdraws an upload whose file this leader has long failed to
    /// fetch. The upload would otherwise hold back trims for ever. It was never acknowledged.
    pub(crate) fn next_withdrawal(&self, ctx: &Context, tables: &Tables, now: Tick) -> Option<ControlEntry> {
        if self.failing_since.is_empty() || !ctx.leads() {
            return None;
        }

        // Do not give up on the snapshot while this leader is still downloading its file from a
        // peer. A slow download may still succeed.
        let is_orphan = |id: u64| {
            let is_overdue = self.failing_since.get(&id).is_some_and(|since| now.since(*since) >= WITHDRAW_AFTER_US);
            is_overdue && self.fetching != Some(id)
        };
        let command = tables.snapshots.latest().iter().find_map(|(name, named)| {
            let offered = named.offered.filter(|offered| is_orphan(offered.id))?;
            Some(SnapshotCommand::Withdraw(name.to_owned(), offered.id))
        })?;
        Some(ControlEntry::new(Kind::Snapshot, command.encode()))
    }

    /// Schedules the answer to the client that uploaded `snapshot`. The answer is sent when the log
    /// entry at `index`, which publishes the snapshot, is committed.
    pub(crate) fn committed(&mut self, ctx: &mut Context, index: Index, snapshot: SnapshotMeta) {
        if let Some((_, request)) = self.uploads.remove(&snapshot.id) {
            ctx.replies.on_commit(index, request, Answer::SnapshotNamed { offset: snapshot.log_offset() });
        }
    }

    fn is_held_by_majority(
        &self,
        ctx: &Context,
        reports: &FollowerReports,
        next_voters: Option<&BTreeSet<NodeId>>,
        id: u64,
    ) -> bool {
        let holds = |node: NodeId| {
            if node == ctx.id() {
                return self.held.contains(&id);
            }
            reports.heard().get(&node).is_some_and(|heard| heard.report.held.binary_search(&id).is_ok())
        };
        if next_voters.is_some_and(|voters| 2 * voters.iter().filter(|voter| holds(**voter)).count() <= voters.len()) {
            return false;
        }
        quorum::agreed(ctx.core.membership(), holds)
    }

    /// Suspends the deletion of snapshot files after a truncation or a checkpoint install, because
    /// entries that arrive later may refer to those files.
    pub(crate) fn suspend_deletions(&mut self) {
        self.unsure = true;
        self.seen = None;
    }

    /// Fails all pending snapshot uploads after a loss of leadership. The next leader may still
    /// commit those snapshots.
    pub(crate) fn deposed(&mut self, ctx: &mut Context, rejection: &Rejection) {
        ctx.replies.refuse(std::mem::take(&mut self.uploads).into_values().map(|(_, request)| request), rejection);
    }
}

/// The refusal of an upload beyond [`UPLOADS_MAX`].
#[must_use]
pub fn too_many_uploads() -> Rejection {
    let message = format!("there may be {UPLOADS_MAX} uploads of snapshots at a time; wait for one to end");
    Failure::refused(ErrorCode::Conflict, message).into()
}

/// Name and offset of the named snapshot with the lowest offset. The log must not be trimmed beyond
/// that offset.
pub(crate) fn needed_by_snapshot(tables: &Tables) -> Option<(String, LogOffset)> {
    let (name, offset) = tables.snapshots.latest().lowest()?;
    Some((name.to_owned(), offset))
}

/// Builds a log entry that trims the records that the embedded state machine is done with. A record
/// may go once a majority of the voters has a state-machine snapshot that includes it. Returns
/// `None` if there is nothing new to trim, or if a trim could delete records of streams.
pub(crate) fn trim_behind_states(ctx: &Context, reports: &FollowerReports, tables: &Tables) -> Option<ControlEntry> {
    if !ctx.config.state_machine || !ctx.leads() {
        return None;
    }

    let saved = |node: NodeId| {
        if node == ctx.id() {
            return LogOffset(reports.own().snapshot);
        }
        reports.heard().get(&node).map_or(LogOffset::ZERO, |heard| LogOffset(heard.report.snapshot))
    };

    let mut before = quorum::reached(ctx.core.membership(), saved)?;
    before = before.min(ctx.log.readable().next_offset);
    if let Some((_, needed)) = needed_by_snapshot(tables) {
        before = before.min(needed);
    }

    let first_offset = tables.trims.latest().first_offset;
    let is_due = before > first_offset && !tables.streams.may_have_records(first_offset);
    is_due.then(|| LogTrim::from(before).entry(tags::TRIM, ctx))
}
