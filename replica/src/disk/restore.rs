//! Recovery at startup: finds the newest usable checkpoint, and loads the log entries after that
//! checkpoint.

use std::cmp::Ordering;

use graven_frame::Chain;
use graven_raft::{HardState, Index, NodeId, Term};
use graven_snapshot::body::{self, BodyError};
use graven_snapshot::{Checkpoint, CheckpointError, Flaw};
use graven_wal::{Disk, LogBase, LogReader, ReadError, Recovered};

use crate::disk::checkpoint::{State, StateError};
use crate::disk::proven_release::{LogExtent, proven_release};
use crate::disk::restored::{DurableCheckpoint, Restored, StatesKept};
use crate::membership::Members;

/// Why a node cannot start although its log files opened. Nothing was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum RestoreError {
    /// A checkpoint is unreadable, or was written by a newer version.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The replicated state in a checkpoint is invalid. `index` is the last log entry that the
    /// checkpoint covers.
    #[error("checkpoint at entry {index}: {cause}")]
    State { index: u64, cause: StateError },
    #[error("the membership in entry {index} cannot be read: a newer version wrote it; upgrade first")]
    Members { index: u64 },
    /// The log's early entries were deleted, and no usable checkpoint covers them.
    #[error(
        "the log begins at entry {first}, and there is no usable checkpoint of the entries before it: files are missing or damaged"
    )]
    Headless { first: u64 },
    /// The log begins later than its recorded start, so segment files have gone missing.
    #[error(
        "the log begins at entry {first}, but the file `released` accounts only for those up to {released}: files are missing; put them back"
    )]
    FilesMissing { first: u64, released: u64 },
    /// A checkpoint covers entries that are missing from the log, although they were once durable
    /// on this node.
    #[error(
        "the log ends at entry {last}, but a checkpoint covers entry {index}: its end was lost, and perhaps a vote; put the missing files back if you have them"
    )]
    Shortened {
        /// Index of the last entry that the log still has.
        last: u64,
        /// The last entry that the checkpoint covers.
        index: u64,
    },
    /// The running hash in the checkpoint differs from the log's running hash at the same index.
    #[error("{} was made from a different log: the entries differ", graven_snapshot::name_of(*index))]
    Contradicted { index: u64 },
    /// The checkpoint has a different cluster id than the log.
    #[error("the checkpoint at entry {index} belongs to another cluster; it was copied here")]
    Foreign { index: u64 },
    #[error(transparent)]
    Snapshots(#[from] BodyError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// File names under which damaged checkpoints and snapshots were set aside.
pub type SetAside = Vec<String>;

/// Examines the checkpoints of a newly opened log: completes an install that a crash interrupted,
/// sets damaged checkpoints aside, and returns the data to start from.
///
/// # Errors
/// [`RestoreError`].
pub fn restore<D: Disk>(
    disk: &D,
    recovered: &Recovered,
    reader: &LogReader,
) -> Result<(Restored, SetAside), RestoreError> {
    let released = graven_snapshot::released(disk)?;
    if recovered.base.index > released.index {
        let log = LogExtent {
            cluster: recovered.identity.cluster,
            base: recovered.base,
            known_commit: recovered.known_commit,
            last_index: recovered.last_index,
        };
        let missing = RestoreError::FilesMissing { first: recovered.first_index, released: released.index };
        let proven = proven_release(disk, log, &released, |index| reader.frame(index).ok()).ok_or(missing)?;
        graven_snapshot::note_released(disk, proven.index, Some(proven))?;
    }

    graven_snapshot::settle(disk, recovered.base.index)?;
    graven_snapshot::reserve(disk)?;
    graven_snapshot::renew_released(disk, &recovered.base)?;

    let mut checkpoint = None;
    let mut kept = Vec::new();
    let mut aside = Vec::new();
    for index in graven_snapshot::stored(disk)?.into_iter().rev() {
        if index < recovered.base.index {
            break;
        }

        // Only the newest usable checkpoint is read in full.
        let base = if checkpoint.is_some() {
            graven_snapshot::read_base(disk, index)
        } else {
            match graven_snapshot::load(disk, index) {
                Ok(found) => {
                    check(&found, recovered, reader)?;
                    Ok(checkpoint.insert(found).base)
                }
                Err(error) => Err(error),
            }
        };
        match base {
            Ok(base) => kept.push(DurableCheckpoint::of(&base)),
            Err(CheckpointError::Flawed { flaw, .. }) if !matches!(flaw, Flaw::Newer { .. }) => {
                aside.push(graven_snapshot::set_aside(disk, index)?);
            }
            Err(error) => return Err(error.into()),
        }
    }
    if checkpoint.is_none() && recovered.base.index > 0 {
        return Err(RestoreError::Headless { first: recovered.first_index });
    }

    let chain_at = |index| reader.header(index).ok().map(|header| header.chain);
    let last = LogBase { index: recovered.last_index, timestamp_ms: recovered.last_timestamp_ms, ..LogBase::default() };
    if let Some(&index) = checkpoints_of_other_history(disk, &recovered.base, &last, chain_at).first() {
        return Err(RestoreError::Contradicted { index });
    }

    kept.reverse();
    let mut restored = Restored::of(recovered, checkpoint, kept);
    let start = restored.checkpoint.as_ref().map_or(recovered.base, |checkpoint| checkpoint.base);
    restored.waypoints = reader.entry_waypoints(&start, recovered.hard_state.term)?;
    restored.snapshots = snapshots(disk, recovered, &mut aside)?;
    Ok((restored, aside))
}

/// Lists the checkpoints that were made from another history of the log, and that a copy has
/// brought into the directory. The log begins after `base` and ends with `last`. `chain_at` reads
/// the chain value of an entry.
///
/// Timestamps never fall along a log, so they also tell for checkpoints before or beyond it.
pub fn checkpoints_of_other_history<D: Disk>(
    disk: &D,
    base: &LogBase,
    last: &LogBase,
    chain_at: impl Fn(u64) -> Option<Chain>,
) -> Vec<u64> {
    let is_of_other_history = |found: LogBase| match found.index.cmp(&base.index) {
        Ordering::Less => found.timestamp_ms > base.timestamp_ms,
        Ordering::Equal => found.chain != base.chain,
        Ordering::Greater if found.index > last.index => found.timestamp_ms < last.timestamp_ms,
        Ordering::Greater => chain_at(found.index).is_some_and(|chain| chain != found.chain),
    };
    let mut stored = graven_snapshot::stored(disk).unwrap_or_default();
    stored.retain(|index| graven_snapshot::read_base(disk, *index).is_ok_and(is_of_other_history));
    stored
}

/// The position at which the log should begin, even if its first segments are lost. It is the zero
/// position if no entries were ever deleted. Otherwise the position is read from the file that
/// records the last deletion of log segments, or from the checkpoint at that index. Returns `None`
/// if both files are unreadable.
pub fn origin<D: Disk>(disk: &D) -> Option<LogBase> {
    let released = graven_snapshot::released(disk).ok()?;
    match released.index {
        0 => Some(LogBase::default()),
        index => released.base.or_else(|| graven_snapshot::load(disk, index).ok().map(|found| found.base)),
    }
}

/// The directory into which a repair moves checkpoints that lie beyond the end of a shortened log.
pub const CUT_CHECKPOINTS: &str = "quarantine-checkpoints";

/// The highest index that a readable checkpoint covers, and that is therefore known to be
/// committed; 0 if there is no such checkpoint.
#[must_use]
pub fn committed_by_checkpoints<D: Disk>(disk: &D) -> Index {
    let stored = graven_snapshot::stored(disk).unwrap_or_default();
    stored.into_iter().rev().find(|index| graven_snapshot::load(disk, *index).is_ok()).map_or(Index::ZERO, Index)
}

/// Ids of the named snapshots that are stored on this node's disk. A damaged snapshot file is set
/// aside, and later fetched again from a peer.
fn snapshots<D: Disk>(disk: &D, recovered: &Recovered, aside: &mut SetAside) -> Result<Vec<u64>, BodyError> {
    let mut ids = Vec::new();
    for stored in body::stored(disk)? {
        let Some(id) = body::id_of(&stored.file) else { continue };
        match stored.info {
            // A file copied from another cluster is ignored and left in place.
            Ok(info) if info.header.cluster != recovered.identity.cluster => {}
            Ok(_) => ids.push(id),
            Err(error) if error.is_damage() => aside.push(body::set_aside(disk, &stored.file)?),
            // A newer software version wrote this snapshot file. The snapshot does not count as
            // stored on this node, but the file is not treated as damaged either.
            Err(BodyError::Flawed { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(ids)
}

/// The members according to the newest membership entry in the log, committed or not. Falls back to
/// the checkpoint if the log has no such entry.
///
/// # Errors
/// The membership entry or the checkpoint's state cannot be read.
pub fn newest_members(
    recovered: &Recovered,
    reader: &LogReader,
    restored: &Restored,
) -> Result<Option<Members>, RestoreError> {
    if let Some(index) = recovered.memberships.last().copied() {
        let frame = reader.frame(index)?;
        let malformed = |_| RestoreError::Members { index };
        return Members::decode(&frame.body().concat()).map(Some).map_err(malformed);
    }

    let Some(checkpoint) = &restored.checkpoint else { return Ok(None) };
    let index = checkpoint.base.index;
    let state = State::decode(&checkpoint.state).map_err(|cause| RestoreError::State { index, cause })?;
    Ok(Some(state.members))
}

/// Checks that a checkpoint belongs to this log.
fn check(found: &Checkpoint, recovered: &Recovered, reader: &LogReader) -> Result<(), RestoreError> {
    let index = found.base.index;
    if found.cluster != recovered.identity.cluster {
        return Err(RestoreError::Foreign { index });
    }
    let last = recovered.last_index;
    if index > last {
        return Err(RestoreError::Shortened { last, index });
    }
    let chain = if index == recovered.base.index { recovered.base.chain } else { reader.header(index)?.chain };
    if chain != found.base.chain {
        return Err(RestoreError::Contradicted { index });
    }
    Ok(())
}

impl Restored {
    /// Builds the startup data from the opened log. `checkpoint` is the checkpoint to start from,
    /// and `kept` lists all durable checkpoints, oldest first.
    #[must_use]
    pub fn of(recovered: &Recovered, checkpoint: Option<Checkpoint>, kept: Vec<DurableCheckpoint>) -> Restored {
        Restored {
            hard_state: HardState {
                term: Term(recovered.hard_state.term),
                vote: recovered.hard_state.vote.map(NodeId),
            },
            base: recovered.base.into(),
            term_runs: recovered.term_runs.iter().map(|run| (Term(run.term), Index(run.first_index))).collect(),
            known_commit: Index(recovered.known_commit),
            last_index: Index(recovered.last_index),
            checkpoint,
            kept,
            waypoints: Vec::new(),
            snapshots: Vec::new(),
            states: StatesKept::default(),
        }
    }

    /// Index of the first log entry to load into the replica, which is the entry after the
    /// checkpoint.
    #[must_use]
    pub fn next_index(&self) -> Index {
        self.checkpoint.as_ref().map_or(self.base.index, |checkpoint| Index(checkpoint.base.index)).next()
    }
}
