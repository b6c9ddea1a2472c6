//! What the replicated log asks of the features, and tells them, besides their
//! [tables](crate::tables::table::Table) and [commands](crate::commands::queue::Command).
//!
//! Each trait has one implementation, in `features/list`, so all calls are static.

use graven_frame::{Frame, FrameError, Group, GroupHeader, HeaderSpec, RecordRef};
use graven_raft::{Index, Tick};

use crate::append::placed::Placed;
use crate::context::{Context, ControlEntry};
use crate::effect::{Now, Rejection, RequestId};
use crate::features::list::OwnEntry;
use crate::histories::ColdCopy;
use crate::log_view::Mark;
use crate::offsets::{LogOffset, StreamOffset};

/// Questions about the features' entries and tables.
pub(crate) trait TableHooks {
    /// The size limit of a file into which a feature copies a part of the log.
    const FILE_BYTES_MAX: u64;
    /// The size of the entries in which a feature appends the bytes that it
    /// [owes](Self::owed_bytes).
    const COPY_BYTES: u64;

    /// The commands for tables in an entry with a command section.
    fn commands_in(frame: &Frame) -> Result<Vec<Frame>, FrameError>;
    /// What the session table must remember of an entry with a command section, to answer a retry.
    fn attempt_in(frame: &Frame) -> Option<(GroupHeader, Placed)>;
    /// The length of the outage that a command excludes from idle times, if it is such a command.
    fn outage_in(frame: &Frame) -> Option<u64>;
    /// The offset by which the client knows an append's `first` record; `None` if that is the log's
    /// offset.
    fn own_offset(group: &GroupHeader, first: &RecordRef<'_>) -> Option<StreamOffset>;
    /// Whether an entry that may use the reserve is a feature's command, and not a trim.
    fn is_feature_command(body: &[u8]) -> bool;
    /// The feature level that `group` needs, if that is higher than `level`.
    fn missing_level(group: &Group, level: u32) -> Option<u32>;

    /// Called before each command of the entry `index`, which has a command section.
    fn begin_command(&mut self, index: Index);
    /// Called after the log was replayed at startup.
    fn on_replayed(&mut self);

    /// Encodes up to `max_bytes` of recent changes for a checkpoint; `None` if there are none.
    fn encode_history(&self, max_bytes: usize) -> Option<Vec<u8>>;
    /// Decodes the output of [`TableHooks::encode_history`]; `None` if it is malformed.
    fn decode_history(&mut self, bytes: &[u8]) -> Option<()>;
    /// The size of the tables that are usually the largest in a checkpoint.
    fn large_bytes(&self) -> u64;
    /// The bytes that the log must still take for what the cluster has accepted.
    fn owed_bytes(&self) -> u64;

    /// The offset before which the records are kept outside the log, as readers see it.
    fn archived_before(&self) -> LogOffset;
    /// Like [`TableHooks::archived_before`], with the uncommitted entries.
    fn latest_archived_before(&self) -> LogOffset;
    /// The first entry that an unfinished transaction still needs.
    fn first_staged(&self) -> Option<Index>;
    /// The name and id of each snapshot that every node must keep, as of the end of the log.
    fn kept_snapshots(&self) -> impl Iterator<Item = (&str, u64)>;
    /// The files with archived records, as of the end of the log; `None` if there are none.
    fn kept_files(&self) -> Option<KeptFiles>;
}

/// A list of files that every node must keep.
pub(crate) struct KeptFiles {
    /// The number by which followers report on this list.
    pub(crate) fingerprint: u64,
    pub(crate) files: u64,
}

/// The features' part in validating the appends of one entry.
pub(crate) trait AppendRules {
    /// What the features have decoded from an append.
    type Route<'a>;

    /// Finds out where an append goes. `meta` is the metadata of its `first` record, and
    /// `log_offset` the offset that this record would get in the log.
    fn resolve<'a>(
        &self,
        header: &GroupHeader,
        first: &RecordRef<'_>,
        meta: &'a [u8],
        log_offset: LogOffset,
    ) -> Target<Self::Route<'a>>;
    /// The offset of an earlier attempt, if the append has a numbering of its own and is a retry.
    fn stored_at(&self, route: &Self::Route<'_>) -> Result<Option<StreamOffset>, Rejection>;
    /// Checks the conditions that only a new append has to meet. With the append, its entry would
    /// be `frame_len` bytes long.
    fn validate(
        &self,
        ctx: &Context,
        group: &Group,
        route: &Self::Route<'_>,
        frame_len: usize,
    ) -> Result<(), Rejection>;
    /// The group to log in place of `group`; `None` if it is logged unchanged.
    fn rewrite(
        &self,
        group: &Group,
        route: &mut Self::Route<'_>,
        level: u32,
        timestamp_ms: u64,
    ) -> Result<Option<Group>, Rejection>;
    /// Puts a valid append into the tables. `entry` describes the entry without this append.
    fn accept(&mut self, target: &Target<Self::Route<'_>>, entry: &HeaderSpec);
}

/// The destination of an append.
pub(crate) struct Target<R> {
    /// The offset that the first record would get: a stream offset for an append to a stream, else
    /// a log offset. The append's expected offset and the answer to the client are of that kind.
    pub(crate) offset: u64,
    /// Whether the append names its destination wrongly. The answer must then reveal nothing about
    /// that destination.
    pub(crate) is_misnamed: bool,
    pub(crate) route: R,
}

/// The points at which the replica lets the features act.
pub(crate) trait ReplicaHooks {
    fn on_tick(&mut self, now: Tick);
    /// The latest time at which a feature needs a tick.
    fn feature_deadline(&self) -> Option<Tick>;

    fn on_elected(&mut self);
    /// Called whenever this node's role changes to another than leader. Waiting requests get
    /// `lost`.
    fn on_deposed(&mut self, lost: &Rejection);
    /// A majority has confirmed this leader in the heartbeat `round`.
    fn on_round_confirmed(&mut self, now: Tick, round: u64);
    fn on_round_failed(&mut self, round: u64);

    /// The end of the log was removed, and the tables are rolled back.
    fn on_truncated(&mut self);
    /// A checkpoint that ends at `base` has replaced the tables.
    fn on_replaced(&mut self, base: Mark);
    /// The entries up to `index` are about to become visible; their commands are still pending.
    fn before_visible(&mut self, now: Tick, index: Index);
    /// The entries of [`ReplicaHooks::before_visible`] are visible.
    fn after_visible(&mut self, now: Tick);
    /// Starts to fetch the files that the log names and this node lacks.
    fn fetch_files(&mut self, now: Tick);
    /// The first offset that the embedded state machine needs; `LogOffset::MAX` if there is none.
    fn needed_by_state_machine(&self) -> LogOffset;

    /// The leader refuses appends at `time_ms`, because the disks are full.
    fn on_disks_full(&mut self, time_ms: u64);
    /// Proposes the entries that must precede all requests of a disk write. Returns their size.
    fn propose_first(&mut self, now: Now, time_ms: u64) -> usize;
    /// Whether queued commands may be proposed now.
    fn takes_commands(&self) -> bool;
    /// See [`Leader::counts_idle_time`](crate::commands::queue::Leader::counts_idle_time).
    fn counts_idle_time(&self) -> bool;
    /// Proposes a request's own entry. Returns its size; 0 if the request needs none.
    fn propose_alone(&mut self, now: Now, time_ms: u64, request: RequestId, entry: OwnEntry) -> usize;
    /// Proposes at most one entry on a feature's own initiative. Returns whether it has.
    fn propose_for_features(&mut self, now: Now) -> bool;
    /// The appends of the entry `index` were accepted, but the Raft core has refused that entry.
    fn undo_appends(&mut self, index: Index);

    /// The entries that end what must not outlast the history of `copy`.
    fn dismissals(&self, copy: ColdCopy, time_ms: u64) -> Vec<ControlEntry>;
    /// This leader has proposed the entry that begins a history.
    fn on_new_history(&mut self);

    /// The number of requests that wait in a feature for a heartbeat round.
    fn waiting_for_rounds(&self) -> usize;
    /// The number of unfinished tasks for files that the log names.
    fn file_tasks(&self) -> usize;
}
