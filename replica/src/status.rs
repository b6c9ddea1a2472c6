//! Read-only accessors of a replica.

use std::sync::Arc;

use graven_protocol::levels::MIN_LEVEL;
use graven_raft::{Core, Index, NodeId, Tick};

use crate::append::sessions::{Placed, SessionsFootprint};
use crate::append::stage_times::Stages;
use crate::effect::{Alarm, DiskJob, View};
use crate::log_view::Mark;
use crate::membership::Members;
use crate::replica::Replica;
use crate::replicate::follower_lag::Lag;

/// The sizes of all of a replica's collections that can grow. Tests use them to check that memory
/// use is bounded.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Footprint {
    /// Requests that are not in the log yet.
    pub intake: usize,
    /// Number of requests that wait for a commit, for a heartbeat round to confirm the leader, or
    /// for this node to reach a read index.
    pub waiting: usize,
    pub jobs: usize,
    /// Number of outgoing messages that are delayed until a disk job completes.
    pub held: usize,
    pub loads: usize,
    pub transfers: usize,
    /// Effects and answers that [`Replica::poll`] has not returned yet.
    pub undrained: usize,
    /// Frames that were received or proposed, and wait for the Raft core to persist them.
    pub stash: usize,
    /// Size of the cache of recent frames.
    pub ring_bytes: usize,
    /// Total size of the log entries that are not yet both committed and durable on this node.
    pub tail_bytes: usize,
    /// Number of entries that are not yet both committed and durable on this node.
    pub marks: usize,
    pub sessions: usize,
    /// Append results that sessions keep to answer retries.
    pub results: usize,
    /// Idempotency keys that are remembered to answer retries.
    pub keys: usize,
    /// Log entries for which the session table still keeps undo records.
    pub undo: usize,
    /// Number of followers to which this leader is offering a checkpoint.
    pub offers: usize,
    /// Number of unfinished tasks for named snapshots: pending commands, uploads in progress, and
    /// files to fetch.
    pub names: usize,
}

impl Replica {
    /// A copy of the replica's current role and log positions, for other threads to read.
    #[must_use]
    pub fn view(&self) -> View {
        let ctx = &self.ctx;
        let readable = ctx.log.readable();
        View {
            term: ctx.core.term(),
            role: ctx.core.role(),
            leader: ctx.core.leader(),
            commit_index: ctx.core.commit().0,
            last_index: ctx.log.last().index.0,
            durable_index: ctx.disk.durable.0,
            readable_index: readable.index.0,
            applied_index: ctx.applied.0,
            first_offset: self.tables.first_offset(self.checkpoints.first_at_start).0,
            next_offset: readable.next_offset.0,
            diverged: ctx.diverged,
            disk_full: ctx.disk.is_full,
            recovering: self.recovery.lacks_end() || self.installs.is_installing(),
            unsynced_since: ctx.core.oldest_unsynced(),
        }
    }

    /// This node's id, as listed in the cluster's membership.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.ctx.id()
    }

    /// Whether this node believes that it leads. A newer leader may exist without its knowledge.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.ctx.leads()
    }

    /// Read-only access to the Raft core, for details that [`Replica::view`] leaves out.
    #[must_use]
    pub fn core(&self) -> &Core {
        &self.ctx.core
    }

    /// The members according to the newest membership entry, committed or not.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.ctx.members.newest()
    }

    /// All nodes to stay connected with: the members, and nodes whose removal is not committed yet.
    #[must_use]
    pub fn all_members(&self) -> Members {
        self.ctx.members.all_to_reach()
    }

    /// A counter that increases whenever the result of [`Replica::members`] or
    /// [`Replica::all_members`] changes.
    #[must_use]
    pub fn members_version(&self) -> u64 {
        self.ctx.members.version()
    }

    /// Index of the newest membership entry; 0 if there is none.
    #[must_use]
    pub fn members_index(&self) -> Index {
        self.ctx.members.index()
    }

    /// The cluster's current feature level, taken from the newest membership entry.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.ctx.feature_level()
    }

    /// Sets the highest feature level that this node claims to support. The default is the highest
    /// level that this software implements. Tests claim a level below [`MIN_LEVEL`] to make a log
    /// that has such a level.
    pub fn knows_level(&mut self, known: u32) {
        self.feature_levels.known = known;
        self.ctx.level_floor = known.min(MIN_LEVEL);
    }

    /// Detects that the cluster uses features that this software lacks, in which case the node must
    /// stop. Returns the cluster's feature level and the highest level that this node supports.
    #[must_use]
    pub fn unsupported_feature_level(&self) -> Option<(u32, u32)> {
        let in_force = self.feature_level();
        let known = self.feature_levels.known;
        (in_force > known).then_some((in_force, known))
    }

    /// The replication lag of each follower; empty unless this node leads.
    pub fn lags(&self) -> impl Iterator<Item = (NodeId, Lag)> + '_ {
        self.lags.iter()
    }

    /// The digest of the records that were last stored under an idempotency key.
    #[must_use]
    pub fn keyed_digest(&self, key: u64) -> Option<u64> {
        self.sessions.keys().digest(key)
    }

    /// Latency histograms for each stage of an append, which other threads may read.
    #[must_use]
    pub fn stages(&self) -> &Arc<Stages> {
        self.stage_timer.stages()
    }

    /// Records, for latency statistics, when the thread that writes the log received the disk job
    /// `job`.
    pub fn note_handed(&self, job: &DiskJob, now: Tick) {
        self.stage_timer.handed(job, now);
    }

    /// Records, for latency statistics, when an append arrived at this node. Call this method once
    /// the append is committed.
    pub fn note_arrived(&self, placed: &Placed, arrived: Tick) {
        self.stage_timer.arrived(placed, arrived);
    }

    /// Records, for latency statistics, when appends were acknowledged to their clients. `records`
    /// is the number of records in those appends.
    pub fn note_answered(&self, records: u64, now: Tick) {
        self.stage_timer.answered(records, now);
    }

    /// The number of requests that are not in the log yet, and the number that wait for a commit or
    /// a leadership check.
    #[must_use]
    pub fn waiting(&self) -> (usize, usize) {
        (self.proposals.len(), self.ctx.replies.waiting())
    }

    /// Position and running hash of the last entry that is committed and durable on this node. Two
    /// nodes that return the same index must also return the same hash.
    #[must_use]
    pub fn readable_mark(&self) -> Mark {
        self.ctx.log.readable()
    }

    /// Asserts the replica's invariants. Tests and the simulator call it after every step.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check(&self) {
        let ctx = &self.ctx;
        ctx.log.check(ctx.disk.durable);
        if let Err(broken) = graven_raft::invariants::check_state(&ctx.core) {
            panic!("{broken}");
        }
        assert!(ctx.log.readable().index <= ctx.core.commit(), "readable above commit");
        assert!(ctx.log.readable().index <= ctx.disk.durable, "readable above durable");
        assert_eq!(ctx.log.last().index.0, ctx.core.last_id().index.0, "the core's log and the replica's differ");
    }

    /// The replica's memory use, which tests and the simulator compare with its bounds.
    #[doc(hidden)]
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let ctx = &self.ctx;
        let SessionsFootprint { sessions, results, undo } = self.sessions.footprint();
        let (jobs, held) = ctx.disk.len();
        Footprint {
            intake: self.proposals.len(),
            waiting: ctx.replies.waiting() + self.waiting_for_rounds(),
            jobs,
            held,
            loads: self.sender.loads(),
            transfers: self.transfers.len(),
            undrained: ctx.effects.len() + ctx.replies.ready.len(),
            stash: self.stash.len(),
            ring_bytes: ctx.log.ring_bytes(),
            tail_bytes: ctx.log.tail_bytes(),
            marks: ctx.log.tail_len(),
            sessions,
            results,
            keys: self.sessions.keys().len(),
            undo,
            offers: self.installs.offers(),
            names: self.file_tasks(),
        }
    }

    /// Whether the node must stop after this alarm: its log has diverged, or its disk hangs.
    #[must_use]
    pub fn must_stop(alarm: &Alarm) -> bool {
        matches!(alarm, Alarm::Diverged { .. } | Alarm::DiskStalled)
    }
}
