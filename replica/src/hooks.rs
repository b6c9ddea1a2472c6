//! Hooks through which the replicated log calls the features built on it, such as streams, keys and
//! locks. Features also plug in through their [tables](crate::tables::table::Table) and
//! [commands](crate::commands::queue::Command), which have traits of their own.
//!
//! Each trait has one implementation, in `features/list`, so all calls are static.

use graven_frame::{Frame, FrameError, Group, GroupHeader, HeaderSpec, RecordRef};
use graven_raft::{Index, Tick};

use crate::append::placed::Placed;
use crate::codec::TableError;
use crate::context::{Context, ControlEntry};
use crate::effect::{Now, Rejection, RequestId};
use crate::features::list::OwnEntry;
use crate::histories::ColdCopy;
use crate::log_view::Mark;
use crate::offsets::{LogOffset, StreamOffset};

/// The log's queries about entries and tables that belong to features such as streams, keys and
/// locks.
pub(crate) trait TableHooks {
    /// Maximum size of an archive file, into which a part of the log is copied.
    const FILE_BYTES_MAX: u64;
    /// Staged and scheduled records are stored first, and [copied](Self::owed_bytes) to the end of
    /// the log later. This is the size of each log entry of such a copy.
    const COPY_BYTES: u64;

    /// Extracts the table commands from a transaction's log entry, each as a frame of its own.
    fn commands_in(frame: &Frame) -> Result<Vec<Frame>, FrameError>;
    /// The header and the result that the session table stores for a transaction's log entry, so
    /// that a retry can be answered. `None` if the entry has no session or idempotency key.
    fn attempt_in(frame: &Frame) -> Option<(GroupHeader, Placed)>;
    /// The length, in milliseconds, of the cluster outage that this entry records; `None` if it
    /// records none. Expiry times are postponed by that length.
    fn outage_in(frame: &Frame) -> Option<u64>;
    /// The stream offset of `first`, the first record of an append; `None` if the append goes to no
    /// stream, so that the client knows the record by its log offset.
    fn own_offset(group: &GroupHeader, first: &RecordRef<'_>) -> Option<StreamOffset>;
    /// Whether `body` is some other command than a trim of the log, such as a change of streams.
    /// Trims share the entry kind `Kind::RESERVE_COMMAND` with the other commands that may be
    /// logged on a full disk.
    fn is_feature_command(body: &[u8]) -> bool;
    /// The feature level that the append `group` needs; `None` if `level` is high enough.
    fn missing_level(group: &Group, level: u32) -> Option<u32>;

    /// Called before each table command of the transaction in the log entry `index` is applied.
    fn begin_command(&mut self, index: Index);
    /// Called after the log was replayed at startup.
    fn on_replayed(&mut self);

    /// Encodes up to `max_bytes` of the key-value table's recent changes for a checkpoint; `None`
    /// if there are none.
    fn encode_history(&self, max_bytes: usize) -> Option<Vec<u8>>;
    /// Decodes the output of [`TableHooks::encode_history`].
    fn decode_history(&mut self, bytes: &[u8]) -> Result<(), TableError>;
    /// The approximate bytes that keys, streams and the list of archive files take in a checkpoint.
    /// These tables are usually the largest.
    fn large_bytes(&self) -> u64;
    /// The bytes that must still be appended to the log: the pending copies of staged batches and
    /// scheduled records.
    fn owed_bytes(&self) -> u64;

    /// The log offset before which all records are archived, in the state that readers see.
    fn archived_before(&self) -> LogOffset;
    /// Like [`TableHooks::archived_before`], but includes the effect of uncommitted entries.
    fn latest_archived_before(&self) -> LogOffset;
    /// Index of the oldest log entry that an unfinished transaction has staged.
    fn first_staged(&self) -> Option<Index>;
    /// The name and id of each snapshot that every node must keep, as of the end of the log.
    fn kept_snapshots(&self) -> impl Iterator<Item = (&str, u64)>;
    /// The files with archived records, as of the end of the log; `None` if there are none.
    fn kept_files(&self) -> Option<KeptFiles>;
}

/// A list of files that every node must keep.
pub(crate) struct KeptFiles {
    /// A hash that identifies this list of files in followers' status reports.
    pub(crate) fingerprint: u64,
    pub(crate) files: u64,
}

/// The validation rules that features such as streams and Kafka producers add for the appends of
/// one log entry.
pub(crate) trait AppendRules {
    /// The data that `resolve` decodes from an append for the later checks, such as its stream
    /// header and its Kafka producer.
    type Route<'a>;

    /// Looks up the stream, if any, that an append goes to. `first` is the append's first record,
    /// `meta` is that record's metadata, and `log_offset` is the offset that the record would get
    /// in the log.
    fn resolve<'a>(
        &self,
        header: &GroupHeader,
        first: &RecordRef<'_>,
        meta: &'a [u8],
        log_offset: LogOffset,
    ) -> Target<Self::Route<'a>>;
    /// If the append is a Kafka producer's retry, returns the stream offset at which the earlier
    /// attempt was stored.
    fn stored_at(&self, route: &Self::Route<'_>) -> Result<Option<StreamOffset>, Rejection>;
    /// Whether the target of the append with `header` may have had the offsets of `stored`, the
    /// result of an earlier write. Fails if the client must look its stream up again.
    fn may_have_stored(&self, header: &GroupHeader, stored: &Placed) -> Result<bool, Rejection>;
    /// Checks the conditions that a new append must meet but a retry need not, such as disk space.
    /// `frame_len` is the size in bytes that the log entry would have with this append.
    fn validate(
        &self,
        ctx: &Context,
        group: &Group,
        route: &Self::Route<'_>,
        frame_len: usize,
    ) -> Result<(), Rejection>;
    /// Returns the append `group` in the form in which it is logged; `None` if it is logged
    /// unchanged.
    fn rewrite(
        &self,
        group: &Group,
        route: &mut Self::Route<'_>,
        level: u32,
        timestamp_ms: u64,
    ) -> Result<Option<Group>, Rejection>;
    /// Applies a validated append to the tables. `entry` describes the log entry as built so far,
    /// without this append.
    fn accept(&mut self, target: &Target<Self::Route<'_>>, entry: &HeaderSpec);
}

/// The destination of an append.
pub(crate) struct Target<R> {
    /// The offset that the first record would get: a stream offset for an append to a stream, else
    /// a log offset. The offset that the client expects, and the one in the answer, are counted in
    /// the same way.
    pub(crate) offset: u64,
    /// Whether the append's stream name is missing or wrong. An append to a stream carries both the
    /// stream's id and its name. If they do not match, the answer must reveal nothing about the
    /// stream with that id, such as its length.
    pub(crate) is_misnamed: bool,
    pub(crate) route: R,
}

/// The points at which the replica lets the features act.
pub(crate) trait ReplicaHooks {
    fn on_tick(&mut self, now: Tick);
    /// The time by which `on_tick` must next be called: the earliest deadline of any feature.
    fn feature_deadline(&self) -> Option<Tick>;

    fn on_elected(&mut self);
    /// Called whenever this node changes to any role other than leader. Waiting requests are
    /// answered with the rejection `lost`.
    fn on_deposed(&mut self, lost: &Rejection);
    /// A majority has confirmed this leader in the heartbeat `round`.
    fn on_round_confirmed(&mut self, now: Tick, round: u64);
    fn on_round_failed(&mut self, round: u64);

    /// Called after the log was truncated and the tables were rolled back.
    fn on_truncated(&mut self);
    /// A checkpoint that ends at `base` has replaced the tables.
    fn on_replaced(&mut self, base: Mark);
    /// Called just before the entries up to `index` become visible to readers. Their commands are
    /// not yet applied to the tables that readers see.
    fn before_visible(&mut self, now: Tick, index: Index);
    /// Called once the entries announced by [`ReplicaHooks::before_visible`] are visible to
    /// readers.
    fn after_visible(&mut self, now: Tick);
    /// Starts fetching the snapshot files that the log refers to and this node lacks.
    fn fetch_files(&mut self, now: Tick);
    /// The first offset that the embedded state machine needs; `LogOffset::MAX` if there is none.
    fn needed_by_state_machine(&self) -> LogOffset;

    /// Called while the leader refuses appends because the disks are full. `time_ms` is the
    /// cluster's current time.
    fn on_disks_full(&mut self, time_ms: u64);
    /// Proposes the entries that must precede the clients' requests in the next disk write, such as
    /// an entry that says how long the cluster was down. Returns their size in bytes.
    fn propose_first(&mut self, now: Now, time_ms: u64) -> usize;
    /// Whether queued commands may be proposed now.
    fn takes_commands(&self) -> bool;
    /// See [`Leader::counts_idle_time`](crate::commands::queue::Leader::counts_idle_time).
    fn counts_idle_time(&self) -> bool;
    /// Proposes a request that cannot share a log entry with others, such as a transaction. Returns
    /// the entry's size in bytes; 0 if no entry was proposed.
    fn propose_alone(&mut self, now: Now, time_ms: u64, request: RequestId, entry: OwnEntry) -> usize;
    /// Proposes at most one entry that no client has requested, for example to trim the log or to
    /// abort transactions. Returns whether an entry was proposed.
    fn propose_for_features(&mut self, now: Now) -> bool;
    /// Undoes the appends of the entry `index` in the tables, after the Raft core has refused that
    /// entry.
    fn undo_appends(&mut self, index: Index);

    /// Builds the entries to log after the cluster has gone back to the cold copy `copy`. They
    /// remove the members of consumer groups, and revoke access tokens unless `copy` keeps them.
    fn dismissals(&self, copy: ColdCopy, time_ms: u64) -> Vec<ControlEntry>;
    /// Called on the leader of a cluster that was restarted from an older copy of its files, once
    /// it has proposed the entry that begins a new history.
    fn on_new_history(&mut self);

    /// The number of lock renewals that are waiting until a heartbeat round confirms that this node
    /// still leads.
    fn waiting_for_rounds(&self) -> usize;
    /// The number of unfinished tasks for named snapshots and their files.
    fn file_tasks(&self) -> usize;
}
