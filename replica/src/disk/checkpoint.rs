//! Checkpoints: snapshots of the replicated state after one entry, which allow the log before that
//! entry to be deleted ("released").
//!
//! A checkpoint covers entries that are committed and durable on this node. A checkpoint is made
//! each time the log grows by a segment, a [background job](crate::background) encodes it, and
//! a disk job saves it. The live session table also includes later entries, so a copy of the table
//! is rolled back to the checkpoint's index. When the log is trimmed past a durable checkpoint, the
//! segments before that checkpoint are released.
//! Records that are neither trimmed nor [archived](crate::features::archive) are never released.
//!
//! The format is described in `snapshot/FORMAT.md`. Checkpoints are sent to other nodes unchanged,
//! so a new version or section needs a feature level.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use graven_raft::{Index, Tick};
use graven_snapshot::Checkpoint;

use super::upload_pin::UploadPin;
use crate::append::sessions::Sessions;
use crate::background::Outcome;
use crate::codec::{Fields, TableError};
use crate::context::Context;
use crate::disk::queue::OnCompletion;
use crate::disk::restored::DurableCheckpoint;
use crate::effect::FileOp;
use crate::features::list::Tables;
use crate::log_view::Mark;
use crate::membership::Members;
use crate::offsets::LogOffset;
use crate::replicate::log_pins::{LogPins, PIN_CHECKPOINTS_MAX};
use crate::tables::SectionError;

/// The version of a stored state that has no sections for tables.
const STATE_WITHOUT_TABLES: u32 = 1;
/// The version that is written. Unlike 1 and 2, it has delta-encoded sessions, which would
/// otherwise take 97 KiB for four busy ones.
const STATE_VERSION: u32 = 3;
/// Maximum number of checkpoint saves in flight; each holds a copy of the state in memory. Several
/// are allowed because under load the next checkpoint is due before the previous checkpoint is
/// durable.
pub(crate) const SAVING_MAX: usize = 4;
const DAY_MS: u64 = 86_400_000;
/// Delay before retrying a checkpoint that did not fit on the disk. Each attempt encodes all
/// tables.
const RETRY_US: u64 = 1_000_000;
/// Spaces out large checkpoints, which would otherwise dominate disk use. Between two checkpoints,
/// the log must grow by at least this factor times the total size of the key table, the stream
/// table and the list of archive files.
const TABLES_SPACING: u64 = 16;
/// Limits the log between two checkpoints to 1/`CAPACITY_PARTS` of the node's disk capacity. The
/// limit is never less than the size of one checkpoint or one log segment.
const CAPACITY_PARTS: u64 = 32;
/// Limits the key-value table's change history in a checkpoint to 1/`KEY_HISTORY_PARTS` of a log
/// segment, so that it cannot crowd a small disk. With segments of the default size, the whole
/// history fits.
const KEY_HISTORY_PARTS: u64 = 8;

#[derive(Debug)]
pub(crate) struct State {
    /// Log index of the membership entry that is in force at the checkpoint.
    pub(crate) members_index: Index,
    pub(crate) members: Members,
    pub(crate) sessions: Sessions,
    pub(crate) tables: Tables,
}

/// The error returned when the replicated state in a checkpoint cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the state in a checkpoint cannot be read: {0}")]
pub struct StateError(StateProblem);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum StateProblem {
    #[error("it is empty")]
    Empty,
    #[error("a newer version wrote it; upgrade first")]
    Newer,
    #[error("it is malformed")]
    Malformed,
    #[error("its table of sessions {0}")]
    Sessions(TableError),
    #[error(transparent)]
    Tables(#[from] SectionError),
}

/// Encodes the replicated state for a checkpoint; `None` if the membership exceeds its size limit.
/// `key_history_bytes` limits the recent changes of keys that are included.
pub(crate) fn encode_state(
    members_index: Index,
    members: &Members,
    sessions: &Sessions,
    tables: &Tables,
    key_history_bytes: usize,
) -> Option<Vec<u8>> {
    let encoded_members = members.encode().ok()?;

    let mut out = Vec::new();
    out.extend(STATE_VERSION.to_le_bytes());
    out.extend(tables.trims.visible().first_offset.0.to_le_bytes());
    out.extend(members_index.0.to_le_bytes());
    out.extend((encoded_members.len() as u32).to_le_bytes());
    out.extend(encoded_members);
    sessions.encode_deltas(&mut out);
    tables.encode(sessions.keys(), members.feature_level, key_history_bytes, &mut out);
    Some(out)
}

impl State {
    pub(crate) fn decode(bytes: &[u8]) -> Result<State, StateError> {
        State::read(&mut Fields::new(bytes)).map_err(StateError)
    }

    fn read(from: &mut Fields<'_>) -> Result<State, StateProblem> {
        use StateProblem::Malformed;
        let version = from.u32().ok_or(StateProblem::Empty)?;
        if !(STATE_WITHOUT_TABLES..=STATE_VERSION).contains(&version) {
            return Err(StateProblem::Newer);
        }

        let first_offset = LogOffset(from.u64().ok_or(Malformed)?);
        let members_index = Index(from.u64().ok_or(Malformed)?);
        let members = from.u32().and_then(|len| Members::decode(from.bytes(len as usize)?).ok()).ok_or(Malformed)?;
        let sessions = match version {
            STATE_VERSION => Sessions::decode_deltas(from).map_err(StateProblem::Sessions)?,
            _ => Sessions::decode(from).map_err(StateProblem::Sessions)?,
        };
        let (mut tables, keys) =
            if version == STATE_WITHOUT_TABLES { Default::default() } else { Tables::decode(from)? };
        if !from.rest().is_empty() {
            return Err(Malformed);
        }

        let sessions = sessions.with_keys(keys);
        tables.trims.change(|trims| trims.first_offset = first_offset);
        Ok(State { members_index, members, sessions, tables })
    }
}

/// Decodes and re-encodes a checkpoint's state, for fuzzing; `None` if it is malformed.
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
#[must_use]
pub fn state_again(bytes: &[u8]) -> Option<Vec<u8>> {
    let State { members_index, members, sessions, tables } = State::decode(bytes).ok()?;
    encode_state(members_index, &members, &sessions, &tables, usize::MAX)
}

/// A replica's checkpoints, and when to make the next one.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// Durable checkpoints, oldest first. The leader offers the oldest checkpoint to a follower
    /// that needs log entries that were already deleted.
    pub(crate) kept: Vec<DurableCheckpoint>,
    /// Log growth in bytes since the last checkpoint.
    pub(crate) grown: u64,
    /// The size of the newest checkpoint.
    last_bytes: u64,
    /// The size of the newest checkpoint without its large tables, which
    /// [`Tables::large_table_bytes`] measures.
    other_bytes: u64,
    /// The number of checkpoints that are being encoded or saved.
    saving: usize,
    is_encoding: bool,
    /// The log index of the last checkpoint that was begun.
    newest_begun: Index,
    /// Whether the newest checkpoint was lost, and none has been saved since.
    lacks_newest: bool,
    /// The last save of a checkpoint, if it failed because the disk was full.
    refused: Option<RefusedSave>,
    /// The index of the last entry that was deleted from the log.
    pub(crate) released: Index,
    /// The log's first record offset at startup, or after the last checkpoint was installed from
    /// the leader.
    pub(crate) log_begins: LogOffset,
    /// The first offset that readers saw at startup; see [`Tables::first_offset`].
    pub(crate) first_at_start: LogOffset,
    /// The log before this offset is archived or trimmed, so this node may delete it even without a
    /// trim entry.
    unneeded: LogOffset,
    /// The index of the oldest log entry that an unfinished Kafka transaction needs. Such an entry
    /// holds records that stay invisible ("staged") until the transaction commits.
    pub(crate) first_staged: Option<Index>,
    /// No Kafka transaction needs the log entries up to this index any more: the leader has
    /// finished all transactions that wrote to them.
    pub(crate) finished_up_to: Index,
    /// The last log index of a follower that has stalled on a full disk; the highest such index if
    /// several have.
    pub(crate) follower_stalled_at: Option<Index>,
    /// Delays the deletion of log entries that may not be uploaded to the bucket yet.
    pub(crate) hold: Option<UploadPin>,
    /// The day of the last checkpoint's timestamp, in days since the epoch. After startup, it is
    /// initially the day of the first entry seen.
    day: Option<u64>,
    /// The log's first offset, shared with reader threads. This value is raised before any log
    /// segment is deleted.
    pub(crate) first_offset: Arc<AtomicU64>,
}

/// The result of the job that encodes a checkpoint.
#[derive(Debug)]
pub(crate) struct Encoded {
    /// `None` if encoding failed, because the list of cluster members exceeds its size limit.
    checkpoint: Option<Checkpoint>,
    /// The size of the checkpoint's large tables, according to [`Tables::large_table_bytes`].
    table_bytes: u64,
    /// The number of bytes that the log grew between the previous checkpoint and this one.
    grown: u64,
}

#[derive(Debug, Clone, Copy)]
struct RefusedSave {
    at: Tick,
    /// A copy of [`Checkpoints::grown`] (the log bytes since the last checkpoint), taken at the
    /// time of the failed save.
    grown: u64,
}

impl Checkpoints {
    /// Creates the checkpoint bookkeeping at startup. `kept` lists the checkpoints on disk, `grown`
    /// is the size of the log after the newest checkpoint, and `base` is the entry just before the
    /// log's first entry.
    pub(crate) fn new(kept: Vec<DurableCheckpoint>, grown: u64, base: Mark, first_at_start: LogOffset) -> Checkpoints {
        Checkpoints {
            kept,
            grown,
            released: base.index,
            log_begins: base.next_offset,
            first_at_start,
            first_offset: Arc::new(first_at_start.0.into()),
            ..Checkpoints::default()
        }
    }

    /// Allows the log before `offset` to be deleted, because its records are archived or trimmed.
    pub(crate) fn needs_no_log_before(&mut self, offset: LogOffset) {
        self.unneeded = self.unneeded.max(offset);
    }

    /// Handles the news that the leader has deleted its log up to the entry `index`. This node may
    /// then delete its own log up to its last checkpoint at or before `index`. That is safe,
    /// because a leader deletes only trimmed or archived records and finished transactions.
    pub(crate) fn needs_no_entries_up_to(&mut self, index: Index) {
        if let Some(kept) = self.kept.iter().rfind(|kept| kept.index <= index).copied() {
            self.needs_no_log_before(kept.next_offset);
            self.finished_up_to = self.finished_up_to.max(kept.index);
        }
    }

    pub(crate) fn installed(&mut self, checkpoint: &Checkpoint) {
        let kept = DurableCheckpoint::of(&checkpoint.base);
        self.kept = vec![kept];
        self.lacks_newest = false;
        self.grown = 0;
        self.refused = None;
        self.day = Some(checkpoint.base.timestamp_ms / DAY_MS);
        self.released = kept.index;
        self.log_begins = kept.next_offset;
    }

    /// The first offset that the log has, once the released segments are deleted.
    pub(crate) fn log_front(&self) -> LogOffset {
        let released = self.kept.first().filter(|kept| kept.index == self.released);
        released.map_or(self.log_begins, |kept| kept.next_offset)
    }

    /// An estimate of the size of all checkpoints.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        self.kept.len() as u64 * self.last_bytes
    }

    /// An estimate of the next checkpoint's size.
    pub(crate) fn next_bytes(&self, tables: &Tables) -> u64 {
        self.other_bytes + tables.large_table_bytes()
    }

    /// Records the size of the newest checkpoint. `tables` must be about the same as the tables in
    /// that checkpoint.
    pub(crate) fn note_size(&mut self, bytes: usize, tables: &Tables) {
        self.last_bytes = bytes as u64;
        self.other_bytes = self.last_bytes.saturating_sub(tables.large_table_bytes());
    }

    /// The usual number of log bytes between two checkpoints. The log is freed in steps of this
    /// size, so the size must stay well below the disk's capacity, and below retention's size
    /// limit.
    pub(crate) fn spacing(&self, ctx: &Context, tables: &Tables) -> u64 {
        let wide = TABLES_SPACING * tables.large_table_bytes();
        let Some(capacity) = ctx.space.capacity else { return wide.max(ctx.config.checkpoint_bytes) };

        let affordable = (capacity / CAPACITY_PARTS).min(ctx.config.retention.bytes.unwrap_or(u64::MAX));
        wide.min(affordable).max(self.next_bytes(tables)).max(ctx.config.checkpoint_bytes)
    }

    /// Whether `grown` bytes of log since the last checkpoint justify the next one.
    fn is_due(&self, ctx: &Context, tables: &Tables, grown: u64) -> bool {
        let has_disk_pressure = ctx.space.has_disk_pressure();
        if grown < ctx.config.checkpoint_bytes && !has_disk_pressure && self.follower_stalled_at.is_none() {
            return false;
        }

        // The log cannot be deleted beyond the start of an unfinished transaction. If a checkpoint
        // after that start exists, another one would free nothing. On a tight disk it would also
        // take the space that the transaction needs to copy its records at commit.
        let is_held = self.first_staged.is_some_and(|first| self.kept.last().is_some_and(|kept| kept.index >= first));
        if is_held && ctx.space.room_for_files() == 0 {
            return false;
        }

        // If no entry is needed any more, a checkpoint allows the whole log to be deleted. That
        // checkpoint may be made before the log has grown by the usual amount, because appends may
        // be refused until space is freed.
        let first_needed = tables.trims.visible().first_offset.max(self.unneeded);
        let frees_all = first_needed >= ctx.log.readable().next_offset && self.first_staged.is_none();
        let next_bytes = self.next_bytes(tables);
        if frees_all && self.would_help_follower(ctx, next_bytes) {
            return true;
        }

        let gain = grown + self.last_bytes.saturating_sub(next_bytes);
        let is_urgent =
            has_disk_pressure && frees_all && grown > 0 && gain >= next_bytes.max(ctx.config.checkpoint_bytes / 4);
        is_urgent || grown >= self.spacing(ctx, tables)
    }

    /// Whether a follower that is stalled on a full disk needs a new checkpoint, which would have
    /// `next_bytes`. The follower frees its disk by installing a checkpoint from beyond the end of
    /// its own log. Either none exists yet, or the new one is clearly smaller, and so may fit.
    fn would_help_follower(&self, ctx: &Context, next_bytes: u64) -> bool {
        let Some(stalled_at) = self.follower_stalled_at else { return false };
        let newest = self.kept.last().map_or(Index::ZERO, |kept| kept.index);
        let has_shrunk = next_bytes < self.last_bytes - self.last_bytes / 8;

        let is_uncovered = stalled_at.max(newest) < ctx.log.readable().index;
        self.saving == 0 && is_uncovered && (newest <= stalled_at || has_shrunk)
    }

    /// Whether it is too early to retry a save that failed on a full disk. The delay ends early if
    /// the log has grown by a segment, which shows that the disk has space again. Without a new
    /// checkpoint, the new entries could fill the disk and never be deleted.
    fn awaits_retry(&self, ctx: &Context, now: Tick) -> bool {
        self.refused.is_some_and(|refused| {
            now.since(refused.at) < RETRY_US && self.grown < refused.grown + ctx.config.checkpoint_bytes
        })
    }

    /// Begins a checkpoint at the last committed, durable entry, if the log has grown enough since
    /// the previous checkpoint.
    pub(crate) fn maybe_make(&mut self, ctx: &mut Context, sessions: &Sessions, tables: &Tables, now: Tick) {
        let at = ctx.log.readable();
        if self.is_encoding || self.awaits_retry(ctx, now) || self.saving >= SAVING_MAX {
            return;
        }

        // Leave out the bytes of entries that are not yet committed and durable: this checkpoint
        // cannot cover them, so they count towards the next checkpoint. Otherwise a node with a
        // slow disk could go without a checkpoint for many log segments.
        let grown = self.grown.saturating_sub(ctx.log.tail_bytes() as u64);
        // Make a checkpoint every day even if the log hardly grows, because the bucket's copy of
        // the log can expire only up to a checkpoint.
        let today = (at.timestamp_ms > 0).then_some(at.timestamp_ms / DAY_MS);
        self.day = self.day.or(today);
        let is_daily = self.hold.is_some() && self.day < today;
        let replaces_lost = self.lacks_newest && self.saving == 0;
        if !is_daily && !replaces_lost && !self.is_due(ctx, tables, grown) {
            return;
        }

        let in_force = ctx.members.entries().first().filter(|(index, _)| *index <= at.index);
        let Some((members_index, members)) = in_force.cloned() else { return };
        let key_history_bytes = usize::try_from(ctx.config.checkpoint_bytes / KEY_HISTORY_PARTS).unwrap_or(usize::MAX);
        let cluster = ctx.config.cluster;
        let mut sessions = sessions.share();
        let tables = tables.share();

        ctx.background.push(move || {
            sessions.truncate(at.index.next());
            let state = encode_state(members_index, &members, &sessions, &tables, key_history_bytes);
            let checkpoint = state.map(|state| Checkpoint { cluster, base: at.into(), state });
            Outcome::Encoded(Encoded { checkpoint, table_bytes: tables.large_table_bytes(), grown })
        });

        self.grown -= grown;
        self.day = today;
        self.saving += 1;
        self.is_encoding = true;
        self.newest_begun = at.index;
    }

    /// Queues a disk job that saves an encoded checkpoint. Discards the checkpoint instead if a
    /// peer's checkpoint has replaced the log meanwhile.
    pub(crate) fn on_encoded(&mut self, ctx: &mut Context, mut encoded: Encoded) {
        let released = self.released;
        let Some(checkpoint) = encoded.checkpoint.take_if(|checkpoint| Index(checkpoint.base.index) >= released) else {
            return self.discard(ctx, encoded);
        };

        self.is_encoding = false;
        self.last_bytes = checkpoint.state.len() as u64;
        self.other_bytes = self.last_bytes.saturating_sub(encoded.table_bytes);

        let kept = DurableCheckpoint::of(&checkpoint.base);
        ctx.file_op(FileOp::Save(Arc::new(checkpoint)), OnCompletion::Saved(kept, encoded.grown));
    }

    /// Discards an encoded checkpoint without saving it. A local checkpoint must not be saved after
    /// a peer's checkpoint has replaced the log.
    pub(crate) fn discard(&mut self, ctx: &mut Context, encoded: Encoded) {
        self.is_encoding = false;
        self.saving -= 1;

        // Unless the peer's checkpoint has already replaced the log, count the log's growth again.
        // A new local checkpoint is then due if installing the peer's checkpoint fails.
        if encoded.checkpoint.as_ref().is_some_and(|checkpoint| Index(checkpoint.base.index) >= self.released) {
            self.grown += encoded.grown;
        }
        ctx.background.free(encoded);
    }

    /// Handles the completion of a checkpoint save. `grown` is the log growth in bytes that
    /// triggered this checkpoint.
    ///
    /// If the save failed because the disk was full, it is retried. The retry is needed because the
    /// log cannot grow on a full disk to trigger another checkpoint, and a trim can free space only
    /// up to a checkpoint.
    pub(crate) fn on_saved(&mut self, now: Tick, kept: DurableCheckpoint, grown: u64, saved: bool) {
        self.saving -= 1;

        if saved {
            self.kept.push(kept);
            self.lacks_newest = false;
        } else {
            self.grown += grown;
        }
        self.refused = (!saved).then_some(RefusedSave { at: now, grown: self.grown });
    }

    /// Forgets a missing or damaged checkpoint. If it was the newest, another one is due at once.
    pub(crate) fn lost(&mut self, index: Index) {
        self.lacks_newest |= self.kept.last().is_some_and(|newest| newest.index == index);
        self.kept.retain(|kept| kept.index != index);
    }

    /// The checkpoint to send to a follower that needs deleted entries: the oldest one. Returns
    /// `None` if the follower would then miss live records or entries of unfinished transactions.
    /// That can happen after an even older checkpoint was lost.
    pub(crate) fn for_followers(&self, ctx: &Context, tables: &Tables) -> Option<DurableCheckpoint> {
        let base = ctx.core.base().index;
        let oldest = self.kept.iter().find(|kept| kept.index >= base).copied()?;

        let first_needed = tables.trims.visible().first_offset.max(tables.archived_before());
        let spares_records = oldest.index == base || oldest.next_offset <= first_needed.max(self.log_begins);
        // The checkpoint must precede all entries of unfinished transactions, because the follower
        // needs those entries if it becomes leader.
        let spares_staged = self.first_staged.is_none_or(|first| oldest.index < first);
        (spares_records && spares_staged).then_some(oldest)
    }

    /// Deletes the log up to a checkpoint. Keeps the unarchived records from `first_offset` on, all
    /// records from the state machine's offset `state_needs` on, and the staged entries of
    /// unfinished transactions. `pins` may keep more of the log for followers that are catching up.
    pub(crate) fn maybe_release(
        &mut self,
        ctx: &mut Context,
        pins: &mut LogPins,
        first_offset: LogOffset,
        state_needs: LogOffset,
        now: Tick,
    ) {
        self.first_offset.store(first_offset.0, Ordering::Release);
        let needed = first_offset.max(self.unneeded).min(state_needs);

        // Never delete beyond the applied index, even if the state machine's newest snapshot is
        // ahead of it. The Raft core would still try to send followers the deleted entries.
        let max_index = ctx.log.readable().index.min(ctx.applied);
        let trimmed = |kept: &&DurableCheckpoint| kept.next_offset <= needed;
        let max_index =
            self.first_staged.map_or(max_index, |first| max_index.min(first.previous().max(self.finished_up_to)));
        let released = self.released;
        let last = |kept: &[DurableCheckpoint], up_to: Index| {
            let found = kept.iter().rev().find(|kept| trimmed(kept) && kept.index <= up_to);
            found.copied().filter(|kept| kept.index > released)
        };
        let Some(at) = last(&self.kept, max_index) else { return };

        pins.note_newest_begun(self.newest_begun);
        let unpinned = pins.release_up_to(ctx, &self.kept, PIN_CHECKPOINTS_MAX, now, at.index);
        let hold = self.hold.filter(|hold| hold.after >= released && !ctx.is_starved());
        let unpinned = hold.map_or(unpinned, |hold| hold.release_up_to(&self.kept, unpinned));
        let Some(at) = last(&self.kept, unpinned) else { return };

        assert!(at.next_offset <= first_offset.max(self.unneeded), "{at:?} is beyond the trim and the archive");
        assert!(at.next_offset <= state_needs, "{at:?} is beyond the state machine's snapshot");
        let spares_staged = self.first_staged.is_none_or(|first| at.index < first);
        assert!(spares_staged || at.index <= self.finished_up_to, "{at:?} is beyond an unfinished transaction");

        self.released = at.index;
        self.kept.retain(|kept| kept.index >= at.index);
        // Tell the Raft core first, so that it stops sending the entries that are about to be
        // deleted.
        ctx.core.trimmed(now, at.index);
        ctx.file_op(FileOp::Release(at.index), OnCompletion::Nothing);
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::GroupHeader;
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::append::sessions::{Placed, RESULTS_MAX, RESULTS_PER_SESSION, Sessions, Verdict};
    use crate::effect::RequestId;
    use crate::features::cursors::table::CURSORS_MAX;
    use crate::features::list::Tables;
    use crate::features::names::NAME_BYTES_MAX;
    use crate::membership::{Members, NEWEST_LEVEL};
    use crate::testing::{START, TestNode};

    fn group(session: u64, sequence: u64, fence: Option<u64>) -> GroupHeader {
        let (session, sequence) = (Some(session), Some(sequence));
        GroupHeader { len: 64, count: 1, session, sequence, expected_offset: None, fence }
    }

    fn placed(sequence: u64, index: u64) -> Placed {
        Placed { sequence, index: Index(index), first: index * 10, count: 3, term: 2, timestamp_ms: 77 }
    }

    fn sessions() -> Sessions {
        let mut sessions = Sessions::default();
        sessions.open(Index(5));
        sessions.append(&group(5, 1, Some(4)), placed(1, 6));
        sessions.open(Index(7));
        sessions
    }

    fn trimmed(first_offset: u64) -> Tables {
        let mut tables = Tables::default();
        tables.trims.change(|trims| trims.first_offset = LogOffset(first_offset));
        tables
    }

    #[test]
    fn a_burst_of_appends_is_followed_by_a_checkpoint_after_it() {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        let mut builder = graven_frame::GroupBuilder::new();
        builder.push(&[], &[7; 4096]).expect("small");
        let group = builder.finish(graven_frame::GroupHeaderSpec::default());
        (0..100).for_each(|request| node.replica.append(RequestId(request), group.clone()));
        node.replica.flush(node.now);
        node.settle();
        assert_eq!(node.checkpoints().last(), Some(&LogOffset(100)));
    }

    #[test]
    fn a_state_comes_back_as_it_was_without_what_is_not_committed() {
        let mut sessions = sessions();
        sessions.commit(Index(7));
        sessions.append(&group(5, 2, Some(9)), placed(2, 8));
        sessions.open(Index(9));
        let members = Members::default();
        let as_of = sessions.as_of(Index(7));
        let bytes = encode_state(Index(1), &members, &as_of, &trimmed(3), 0).expect("small");
        let back = State::decode(&bytes).expect("whole");
        assert_eq!((back.tables.trims.visible().first_offset, back.members_index), (LogOffset(3), Index(1)));
        assert_eq!(back.sessions.validate(&group(5, 1, None), 0), Verdict::Duplicate(placed(1, 6)));
        assert_eq!(back.sessions.validate(&group(5, 2, None), 0), Verdict::Accept, "8 was not committed");
        assert_eq!(back.sessions.validate(&group(9, 1, None), 0), Verdict::Expired, "nor was 9");
        assert_eq!(back.sessions.validate(&group(7, 1, Some(3)), 0), Verdict::Fenced { fence: 4 });
        let again = encode_state(Index(1), &members, &back.sessions, &back.tables, 0);
        assert_eq!(again, Some(bytes), "equal states, equal bytes");
    }

    #[test]
    fn cut_or_extended_states_are_refused() {
        let members = Members::default();
        let mut bytes = encode_state(Index(1), &members, &sessions(), &trimmed(3), 0).expect("small");
        for end in 0..bytes.len() {
            assert!(State::decode(&bytes[..end]).is_err(), "cut at {end}");
        }
        bytes.push(0);
        assert!(State::decode(&bytes).is_err());
        bytes.pop();
        bytes[0] = 4;
        assert!(State::decode(&bytes).expect_err("version 4").to_string().contains("newer"));
    }

    #[test]
    fn the_error_names_the_table_and_the_cause() {
        let members = Members { feature_level: NEWEST_LEVEL, ..Members::default() };
        let empty = encode_state(Index(1), &members, &Sessions::default(), &Tables::default(), 0).expect("small");
        let before_sections = &empty[..empty.len() - 4];

        // The tags are those of the cursors and of the record of a state machine.
        let cases: [(u32, &[u8], &str); 3] = [
            (1, &[1, 0], "its table 1 is malformed"),
            (1, &[0; 4], "its table 1 is invalid: the number of cursors is out of range"),
            (17, &[1, 0], "its table 17 has trailing bytes"),
        ];
        for (tag, section, cause) in cases {
            let header = [1, tag, section.len() as u32].map(u32::to_le_bytes);
            let bytes = [before_sections, header.as_flattened(), section].concat();
            let error = State::decode(&bytes).expect_err(cause);
            assert_eq!(error.to_string(), format!("the state in a checkpoint cannot be read: {cause}"));
        }
    }

    /// Golden files with a checkpoint's state in the format versions 1 to 3. An independent program
    /// wrote them by following `snapshot/FORMAT.md`. Any change to these bytes needs a new format
    /// version.
    const GOLDEN: [&[u8]; 3] =
        [include_bytes!("golden/state-v1"), include_bytes!("golden/state-v2"), include_bytes!("golden/state-v3")];

    #[test]
    fn a_state_of_every_version_is_read_and_written_again_in_the_newest() {
        let mut sessions = Sessions::default();
        sessions.open(Index(5));
        sessions.open(Index(7));
        let placed = |sequence, index, first, count, term, timestamp_ms| Placed {
            sequence,
            index: Index(index),
            first,
            count,
            term,
            timestamp_ms,
        };
        sessions.append(&group(5, 1, Some(4)), placed(1, 6, 60, 3, 2, 77));
        sessions.append(&group(5, 2, None), placed(2, 6, 63, 3, 2, 77));
        sessions.append(&group(5, 3, None), placed(3, 9, 70, 1, 3, 1_700_000_000_000));
        for (level, golden) in (1..).zip(GOLDEN) {
            let State { members_index, members, tables, sessions: found } =
                State::decode(golden).unwrap_or_else(|error| panic!("version {level}: {error}"));
            let first_offset = tables.trims.visible().first_offset;
            assert_eq!((first_offset, members_index, members.feature_level), (LogOffset(3), Index(1), level));
            let encoded = |sessions: &Sessions| {
                let mut out = Vec::new();
                sessions.encode_deltas(&mut out);
                out
            };
            assert_eq!(encoded(&found), encoded(&sessions.as_of(Index(9))), "version {level}");
            let orders = tables.snapshots.visible().get("orders").and_then(|named| named.current);
            assert_eq!(orders.map(|snapshot| snapshot.offset), (level > 1).then_some(50));
            if orders.is_some() {
                let members = Members { feature_level: 3, ..members };
                let again = encode_state(Index(1), &members, &found, &tables, 0).expect("small");
                assert_eq!(again, GOLDEN[2], "version {level}");
            }
            for end in 0..golden.len() {
                assert!(State::decode(&golden[..end]).is_err(), "version {level}, cut at {end}");
            }
        }
    }

    const SEGMENT: u64 = 64 << 20;

    /// Builds a table of busy sessions; `each` is the number of sessions. All sessions append
    /// repeatedly, and several appends share one log entry.
    fn busy(each: u64) -> Sessions {
        let mut sessions = Sessions::default();
        (1..=each).for_each(|id| sessions.open(Index(id)));
        let (mut index, mut first, mut timestamp_ms) = (each, 0, 1_700_000_000_000);
        for round in 0..2 * RESULTS_PER_SESSION as u64 {
            for id in 1..=each {
                // Vary the data: about one append in five starts a new log entry.
                let is_late = (round * 7 + id * 13).is_multiple_of(5);
                (index, timestamp_ms) = (index + u64::from(is_late), timestamp_ms + u64::from(is_late));
                let count = 1 + (round + id) as u32 % 100;
                let sequence = round + 1;
                let (session, numbered) = (Some(id), Some(sequence));
                let group =
                    GroupHeader { len: 64, count, session, sequence: numbered, expected_offset: None, fence: None };
                sessions.append(&group, Placed { sequence, index: Index(index), first, count, term: 7, timestamp_ms });
                first += u64::from(count);
            }
            sessions.commit(Index(index));
            (index, timestamp_ms) = (index + 1, timestamp_ms + 2);
        }
        sessions
    }

    /// Builds tables that hold the maximum number of cursors, each with a name of maximum length.
    fn all_cursors() -> Tables {
        let mut bytes = (CURSORS_MAX as u32).to_le_bytes().to_vec();
        for nth in 0..CURSORS_MAX {
            bytes.push(NAME_BYTES_MAX as u8);
            bytes.extend(u64::MAX.to_le_bytes());
            bytes.extend(format!("{nth:0NAME_BYTES_MAX$}").as_bytes());
        }
        let section =
            [&1u32.to_le_bytes()[..], &1u32.to_le_bytes(), &(bytes.len() as u32).to_le_bytes(), &bytes].concat();
        Tables::decode(&mut Fields::new(&section)).expect("as described").0
    }

    /// Size of a checkpoint, in thousandths of the default size of a log segment.
    fn share(sessions: &Sessions, tables: &Tables) -> u64 {
        let members = Members { feature_level: NEWEST_LEVEL, ..Members::default() };
        let bytes = encode_state(Index(1), &members, sessions, tables, 0).expect("small").len();
        bytes as u64 * 1000 / SEGMENT
    }

    #[test]
    fn checkpoints_take_a_thousandth_of_the_log_and_the_largest_tables_less_than_a_twentieth() {
        assert!(share(&busy(4), &Tables::default()) <= 1);
        let largest = share(&busy((RESULTS_MAX / RESULTS_PER_SESSION) as u64), &all_cursors());
        assert!((1..50).contains(&largest), "{largest} thousandths");
    }

    #[test]
    fn a_checkpoint_that_found_no_room_is_made_when_there_is_some() {
        let disk = SimDisk::new(1);
        let mut alone = TestNode::start(&disk, 1, START);
        (0..40).for_each(|_| assert!(alone.append()));
        // Trim up to the newest checkpoint, so that all log segments before that checkpoint are
        // deleted.
        let newest = alone.checkpoints().last().copied().expect("some");
        alone.replica.trim(alone.now, RequestId(2), newest);
        alone.settle();
        // Another program fills the disk completely.
        disk.full(Some(0));
        while alone.append() {}
        let next = alone.replica.readable_mark().next_offset;
        alone.replica.trim(alone.now, RequestId(2), next);
        alone.settle();
        assert!(!alone.append(), "a trim needs a checkpoint behind what it lets go of, and that needs room");
        // Leave 16 KiB of the disk free, which is enough for a checkpoint but less than a log
        // segment.
        disk.full(Some(disk.used_bytes() + (16 << 10)));
        alone.now.tick = alone.now.tick.after(2_000_000);
        alone.replica.tick(alone.now);
        alone.settle();
        assert_eq!(alone.checkpoints(), [next]);
        assert!(alone.append(), "there is room again");
    }

    #[test]
    fn a_trim_on_a_full_disk_makes_room_at_once() {
        let disk = SimDisk::new(1);
        let mut alone = TestNode::start(&disk, 1, START);
        (0..40).for_each(|_| assert!(alone.append()));
        disk.full(Some(disk.used_bytes() + (16 << 10)));
        let taken = (0..).take_while(|_| alone.append()).count() as u64;
        let newest = alone.checkpoints().last().copied().expect("some");
        assert!(40 + taken - newest.0 <= 16, "{newest} of {}: it is not put off when room runs out", 40 + taken);
        alone.replica.trim(alone.now, RequestId(2), newest);
        alone.settle();
        assert!(alone.append(), "there is room again");
    }
}
