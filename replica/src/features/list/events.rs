//! Forwards the replica's events, such as ticks and elections, to the features that handle them.

use graven_frame::Kind;
use graven_protocol::levels::stored::OUTAGE_LEVEL;
use graven_raft::{Index, Tick};

use super::OwnEntry;
use crate::context::ControlEntry;
use crate::effect::{Now, Rejection, RequestId};
use crate::features::archive::holders::next_completion;
use crate::features::groups::table::group_dismissals;
use crate::features::retention::marks::RetentionMarks;
use crate::features::snapshots::files::trim_behind_states;
use crate::features::tokens::table::TokenCommand;
use crate::features::work::table::StreamCursors;
use crate::histories::ColdCopy;
use crate::log_view::Mark;
use crate::offsets::LogOffset;
use crate::replica::Replica;

impl Replica {
    #[inline]
    pub(crate) fn on_tick(&mut self, now: Tick) {
        self.features.leases.on_tick(now);

        // Free some of the cursors of dropped streams on each tick, until none is left.
        let cursors = &mut self.tables.stream_cursors;
        if cursors.latest().has_dropped() || cursors.visible().has_dropped() {
            cursors.change(StreamCursors::free_dropped);
        }
    }

    /// The time by which `on_tick` must next be called: the earliest deadline of any feature.
    #[inline]
    pub(crate) fn feature_deadline(&self) -> Option<Tick> {
        let retention = self.features.retention.as_ref().and_then(|retention| retention.deadline(&self.ctx));
        [self.features.leases.deadline(), self.features.snapshot_files.deadline(), retention]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn on_elected(&mut self) {
        self.features.idle_time.begins(self.ctx.log.last().timestamp_ms);
        if self.ctx.is_below_floor() && self.ctx.feature_level() < OUTAGE_LEVEL {
            // Such a log has not recorded its outages. So that nothing expires early, assume that
            // the cluster was unavailable until now.
            self.features.idle_time.outage_since = Some(0);
        }
        self.tables.streams.bound_drops(self.ctx.log.last().index);
    }

    /// Called whenever this node changes to any role other than leader. Waiting requests are
    /// answered with the rejection `lost`.
    pub(crate) fn on_deposed(&mut self, lost: &Rejection) {
        self.features.snapshot_files.deposed(&mut self.ctx, lost);
        self.features.leases.forget(&mut self.ctx);
    }

    /// A majority has confirmed this leader in the heartbeat `round`.
    pub(crate) fn on_round_confirmed(&mut self, now: Tick, round: u64) {
        self.features.leases.round_confirmed(&mut self.ctx, self.tables.locks.latest(), now, round);
    }

    pub(crate) fn on_round_failed(&mut self, round: u64) {
        self.features.leases.round_failed(&mut self.ctx, round);
    }

    /// Called after the log was truncated and the tables were rolled back.
    pub(crate) fn on_truncated(&mut self) {
        // Keep the snapshot files that the truncated entries refer to. Those entries can return to
        // this log: the new leader may fail, and a node that still has the entries may be elected.
        self.features.snapshot_files.suspend_deletions();
    }

    /// A checkpoint that ends at `base` has replaced the tables.
    pub(crate) fn on_replaced(&mut self, base: Mark) {
        self.features.retention = RetentionMarks::new(self.ctx.config.retention, &[], base);
        self.features.snapshot_files.suspend_deletions();
    }

    /// Called just before the entries up to `index` become visible to readers. Their commands are
    /// not yet applied to the tables that readers see.
    #[inline]
    pub(crate) fn before_visible(&mut self, now: Tick, index: Index) {
        self.operator_log.note_commands(&self.tables, index, now);
    }

    /// Called once the entries announced by [`Replica::before_visible`] are visible to
    /// readers.
    #[inline]
    pub(crate) fn after_visible(&mut self, now: Tick) {
        self.operator_log.note_streams(self.tables.streams.take_dropped(), self.ctx.log.last().timestamp_ms, now);
    }

    /// Starts fetching the snapshot files that the log refers to and this node lacks.
    #[inline]
    pub(crate) fn fetch_files(&mut self, now: Tick) {
        self.features.snapshot_files.maybe_fetch(&mut self.ctx, &mut self.reports, &self.tables, now);
    }

    /// The first offset that the embedded state machine needs; `LogOffset::MAX` if there is none.
    #[inline]
    pub(crate) fn needed_by_state_machine(&self) -> LogOffset {
        self.features.snapshot_files.needed_by_state_machine(&self.ctx)
    }

    /// Called while the leader refuses appends because the disks are full. `time_ms` is the
    /// cluster's current time.
    pub(crate) fn on_disks_full(&mut self, time_ms: u64) {
        self.features.idle_time.pause(time_ms);
    }

    /// Postpones expiry times by as long as the cluster was unavailable. This comes first, because
    /// requests must be checked against the postponed times.
    /// Returns the size of the entries in bytes.
    #[inline]
    pub(crate) fn propose_outage_entries(&mut self, now: Now, time_ms: u64) -> usize {
        self.propose_outage_part(now, time_ms) + self.propose_time(now, time_ms) + self.propose_outage(now, time_ms)
    }

    /// Whether the features have logged what must precede a raise of the feature level to the
    /// floor. That is the outage, because a later leader no longer sees the low level. Full disks
    /// take no such entry, and only requests at the new level can free them, so there the raise
    /// comes first.
    pub(crate) fn is_migrated(&self) -> bool {
        self.features.idle_time.is_logged() || self.ctx.no_room() == Some(Rejection::DiskFull)
    }

    /// Whether queued commands may be proposed now.
    #[inline]
    pub(crate) fn takes_commands(&self) -> bool {
        !self.tables.outages.latest().concerns_cursors()
    }

    /// See [`Leader::counts_idle_time`](crate::commands::queue::Leader::counts_idle_time).
    #[inline]
    pub(crate) fn counts_idle_time(&self) -> bool {
        self.features.idle_time.is_counted(&self.tables)
    }

    /// Proposes a request that cannot share a log entry with others, such as a transaction. Returns
    /// the entry's size in bytes; 0 if no entry was proposed.
    pub(crate) fn propose_alone(&mut self, now: Now, time_ms: u64, request: RequestId, entry: OwnEntry) -> usize {
        match entry {
            OwnEntry::Transaction(queued) => self.propose_transaction(now, time_ms, request, *queued),
            OwnEntry::Staged(queued) => self.propose_staged(now, time_ms, request, *queued),
        }
    }

    /// Proposes at most one entry that a feature needs: to commit or withdraw a snapshot, complete
    /// a pending change of the archive, trim the log, or abort transactions.
    /// Returns whether an entry was proposed.
    #[inline]
    pub(crate) fn propose_for_features(&mut self, now: Now) -> bool {
        let next_voters = self.membership_change.awaited_voters(now.tick);
        if let Some((snapshot, entry)) =
            self.features.snapshot_files.next_commit(&self.ctx, &self.reports, &self.tables, next_voters)
        {
            let Ok(index) = self.propose(now, entry) else { return false };
            self.features.snapshot_files.committed(&mut self.ctx, index, snapshot);
            return true;
        }

        let released = self.checkpoints.released;
        let entry = next_completion(&self.ctx, &self.reports, &self.tables)
            .or_else(|| self.features.snapshot_files.next_withdrawal(&self.ctx, &self.tables, now.tick))
            .or_else(|| self.tables.trim_of_lost(&self.ctx, self.checkpoints.log_begins))
            .or_else(|| trim_behind_states(&self.ctx, &self.reports, &self.tables))
            .or_else(|| {
                self.features.retention.as_mut()?.next_trim(&self.ctx, &self.reports, &self.tables, released, now)
            })
            .or_else(|| self.next_timeouts(now));
        let Some(entry) = entry else { return false };
        self.propose(now, entry).is_ok()
    }

    /// Undoes the appends of the entry `index` in the tables, after the Raft core has refused that
    /// entry.
    pub(crate) fn undo_appends(&mut self, index: Index) {
        self.tables.streams.undo_from(index);
    }

    /// The log entries to write after the cluster is restarted from an older copy of its files.
    /// They revoke all access tokens unless `copy` keeps them, and remove the members of consumer
    /// groups.
    pub(crate) fn cold_copy_revocations(&self, copy: ColdCopy, time_ms: u64) -> Vec<ControlEntry> {
        let mut entries = Vec::new();
        if !copy.keeps_tokens {
            let revocation = |name: &str| TokenCommand::Revoke(name.to_owned()).encode();
            let tokens = self.tables.tokens.latest().iter();
            entries.extend(tokens.map(|(name, _)| ControlEntry::new(Kind::Session, revocation(name))));
        }

        // Do not remove group members on a full disk. Those entries may not use the reserved disk
        // space, so they would block the log.
        if self.ctx.no_room().is_none() {
            let bodies = group_dismissals(self.tables.stream_cursors.latest().groups(), time_ms);
            entries.extend(bodies.into_iter().map(|body| ControlEntry::new(Kind::COMMAND, body)));
        }
        entries
    }

    /// Called on the leader of a cluster that was restarted from an older copy of its files, once
    /// it has proposed the entry that begins a new history.
    pub(crate) fn on_new_history(&mut self) {
        self.features.leases.forget(&mut self.ctx);
    }

    /// The number of lock renewals that are waiting until a heartbeat round confirms that this node
    /// still leads.
    pub(crate) fn waiting_for_rounds(&self) -> usize {
        self.features.leases.waiting()
    }

    /// The number of unfinished tasks for named snapshots and their files.
    pub(crate) fn file_tasks(&self) -> usize {
        self.tables.snapshots.pending().count() + self.features.snapshot_files.waiting()
    }
}
