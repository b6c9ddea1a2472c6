//! Read-only accessors of a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use graven_raft::{Core, NodeId, Tick};

use crate::append::sessions::{Placed, SessionsFootprint};
use crate::append::stage_times::Stages;
use crate::background::Deferred;
use crate::effect::{Alarm, DiskJob, View};
use crate::features::archive::holders::ArchiveTask;
use crate::features::archive::table::FileList;
use crate::features::bucket::task::BucketTask;
use crate::features::keys::table::Keys;
use crate::features::locks::table::Locks;
use crate::features::snapshots::table::SnapshotCatalogue;
use crate::features::streams::table::Streams;
use crate::features::tokens::table::Tokens;
use crate::features::topics::producers::KafkaProducer;
use crate::log_view::Mark;
use crate::membership::{Member, Members};
use crate::replica::Replica;
use crate::replicate::follower_lag::Lag;
use crate::tables::table::LogTable;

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
            last_index: ctx.log.last().index,
            durable_index: ctx.disk.durable,
            readable_index: readable.index,
            applied_index: ctx.applied,
            first_offset: self.tables.first_offset(self.checkpoints.first_at_start),
            next_offset: readable.next_offset,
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
    pub fn members_index(&self) -> u64 {
        self.ctx.members.index()
    }

    /// The cluster's current feature level, taken from the newest membership entry.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.ctx.feature_level()
    }

    /// Sets the highest feature level that this node claims to support. The default is the highest
    /// level that this software implements.
    pub fn knows_level(&mut self, known: u32) {
        self.feature_levels.known = known;
    }

    /// Detects that the cluster uses features that this software lacks, in which case the node must
    /// stop. Returns the cluster's feature level and the highest level that this node supports.
    #[must_use]
    pub fn outgrown(&self) -> Option<(u32, u32)> {
        let in_force = self.feature_level();
        let known = self.feature_levels.known;
        (in_force > known).then_some((in_force, known))
    }

    /// The replication lag of each follower; empty unless this node leads.
    pub fn lags(&self) -> impl Iterator<Item = (NodeId, Lag)> + '_ {
        self.lags.iter()
    }

    /// The audit log, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn audit(&self) -> &crate::features::audit::table::Audit {
        self.tables.audit.visible()
    }

    /// The list of archive files, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn archive(&self) -> &Arc<FileList> {
        self.tables.archive.visible().list()
    }

    /// The next task for the thread that maintains the archive's files. If `until` is given, a
    /// leader may plan to archive the log up to that offset. Building the task then takes time
    /// linear in the number of streams.
    #[must_use]
    pub fn archive_task(&self, until: Option<u64>) -> ArchiveTask {
        self.deferred_archive_task(until)()
    }

    /// Like [`Replica::archive_task`], but leaves the work that grows with the streams to the
    /// caller.
    #[must_use]
    pub fn deferred_archive_task(&self, until: Option<u64>) -> Deferred<ArchiveTask> {
        ArchiveTask::deferred(&self.ctx, &self.tables, until)
    }

    /// The next task for the bucket's uploader; `None` unless this node leads and may upload.
    #[must_use]
    pub fn bucket_task(&self) -> Option<BucketTask> {
        BucketTask::of(&self.ctx, &self.tables, &self.checkpoints.kept)
    }

    /// The table of streams, in two versions: the committed state, and the state that includes
    /// uncommitted entries.
    #[must_use]
    pub fn streams(&self) -> &Streams {
        &self.tables.streams
    }

    /// The state of the idempotent Kafka producers that write to the given `streams`, grouped by
    /// stream id.
    #[must_use]
    pub fn kafka_producers(&self, streams: &BTreeSet<u64>) -> BTreeMap<u64, Vec<KafkaProducer>> {
        self.tables.producers.visible().of_streams(streams)
    }

    /// The digest of the records that were last stored under an idempotency key.
    #[must_use]
    pub fn keyed_digest(&self, key: u64) -> Option<u64> {
        self.sessions.keys().digest(key)
    }

    /// Ids of the streams with changes that became visible to readers since the last call; `None`
    /// if any stream may have changed.
    pub fn take_changed_streams(&mut self) -> Option<std::collections::HashSet<u64>> {
        self.tables.streams.take_changed()
    }

    /// Leases and locks, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn locks(&self) -> &Locks {
        self.tables.locks.visible()
    }

    /// The committed offset of the cursor `name`; `None` if there is no such cursor.
    #[must_use]
    pub fn cursor(&self, name: &str) -> Option<u64> {
        self.tables.cursors.visible().get(name)
    }

    /// The committed cursors whose names sort after `name`, in ascending order; all cursors if
    /// `name` is empty.
    pub fn cursors_after<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
        self.tables.cursors.visible().after(name)
    }

    /// The cursors of streams, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn stream_cursors(&self) -> &crate::features::work::table::StreamCursors {
        self.tables.stream_cursors.visible()
    }

    /// A counter that increases whenever the committed cursors change.
    #[must_use]
    pub fn cursors_version(&self) -> u64 {
        self.tables.cursors.version()
    }

    /// Named snapshots, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn names(&self) -> &SnapshotCatalogue {
        self.tables.snapshots.visible()
    }

    /// Access tokens, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn tokens(&self) -> &Tokens {
        self.tables.tokens.visible()
    }

    /// The key-value table, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        self.tables.keys.visible()
    }

    /// A counter that increases whenever the result of [`Replica::names`] changes.
    #[must_use]
    pub fn names_version(&self) -> u64 {
        self.tables.snapshots.version()
    }

    /// Ids of the named snapshots whose files are durable on this node.
    #[must_use]
    pub fn held(&self) -> &BTreeSet<u64> {
        self.snapshot_files.held()
    }

    /// Ids of all named snapshots in this node's log, committed or not.
    #[must_use]
    pub fn named_snapshots(&self) -> BTreeSet<u64> {
        self.tables.snapshots.all_ids()
    }

    /// For each member, its name and the ids of the named snapshots that it stores durably. Members
    /// that have not reported to this leader yet are left out. Members report after every change,
    /// and to every new leader.
    #[must_use]
    pub fn snapshot_holders(&self) -> Vec<(String, Vec<u64>)> {
        let named = self.names().ids();
        let held = |member: &Member| match NodeId(member.id) {
            id if id == self.id() => Some(self.held().iter().copied().collect()),
            id => self.reports.heard().get(&id).map(|heard| heard.report.held.clone()),
        };
        let members = self.members().into_iter().flat_map(Members::present);
        let holders = members.filter_map(|member| Some((member.name.clone(), held(member)?)));
        holders
            .map(|(name, ids): (_, Vec<u64>)| (name, ids.into_iter().filter(|id| named.contains(id)).collect()))
            .collect()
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
        assert!(ctx.log.readable().index <= ctx.core.commit().0, "readable above commit");
        assert!(ctx.log.readable().index <= ctx.disk.durable, "readable above durable");
        assert_eq!(ctx.log.last().index, ctx.core.last_id().index.0, "the core's log and the replica's differ");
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
            waiting: ctx.replies.waiting() + self.leases.waiting(),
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
            names: self.tables.snapshots.pending().count() + self.snapshot_files.waiting(),
        }
    }

    /// Whether the node must stop after this alarm: its log has diverged, or its disk hangs.
    #[must_use]
    pub fn must_stop(alarm: &Alarm) -> bool {
        matches!(alarm, Alarm::Diverged { .. } | Alarm::DiskStalled)
    }
}
