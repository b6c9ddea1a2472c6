//! Checks that a state machine's own database, its *store*, was built from this node's log. For
//! that purpose the store keeps a *mark*, which identifies the last log entry that it has synced.
//!
//! The store and the data directory can be copied, restored and deleted separately. A store that is
//! ahead of the log, or that was made from another log, would silently differ from the other nodes.

use graven_frame::Chain;
use graven_protocol::inventory::rebuilds_machine;
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_wal::{LogReader, ReadError, RealDisk};
use tracing::warn;

use super::machine_context::MachineContext;
use super::state_machine::{ApplyError, StateMachine};
use crate::context::LocalNode;
use crate::disk::machine_files::{self, entry_before};

const APPLIED_RULE: &str = "that must be the offset of the last applied record plus one, even if it had no effect";
const NO_OTHER: &str = "there is no other machine to get the state from";
const MARK_VERSION: u8 = 1;
/// Number of attempts to check that a state machine's database matches the log. The log is in use
/// meanwhile, so an entry may vanish between two reads.
const CHECK_ATTEMPTS: usize = 3;

/// Why a state machine's store cannot be used. In the messages, "it" is the state machine.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error(
        "the machine's store {0}; put back the store that was copied together with this directory; only if the log or \
        another member has all records, start with an empty store instead, and keep this one"
    )]
    Mismatch(Mismatch),
    #[error("it has applied {next} records, but `applied` returns {applied}; {APPLIED_RULE}")]
    AppliedAhead { next: u64, applied: u64 },
    #[error("it has synced {next} records, but `applied` returns {applied}; {APPLIED_RULE}")]
    AppliedNotSynced { next: LogOffset, applied: u64 },
    #[error("it cannot sync its store: {0}")]
    Sync(ApplyError),
    #[error(
        "its store has {records} records, the log begins at offset {front}, and {NO_OTHER}; put the store back, or \
        restore a backup"
    )]
    BehindLog { records: u64, front: LogOffset },
    #[error(
        "no readable snapshot reaches the log, the log begins at offset {front}, and {NO_OTHER}; restore a backup that \
        has a state"
    )]
    NoSnapshot { front: LogOffset },
}

/// How a store differs from the log. Each message completes the sentence "the machine's store ..".
#[derive(Debug, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("has applied {applied} records, but the log ends after {end}")]
    AheadOfLog { applied: LogOffset, end: u64 },
    #[error("has a mark that `sync` did not give it")]
    InvalidMark,
    #[error("was made from another log, or from another history of it")]
    OtherLog,
}

/// Identifies the last log entry whose records a state machine has synced to its own database. It
/// is encoded as the byte `MARK_VERSION`, followed by the fields in little-endian order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark {
    cluster: u128,
    index: Index,
    chain: Chain,
}

impl Mark {
    /// Identifies the log entry that holds the last record before `offset`. `None` if `offset` is
    /// outside the log, or the log cannot be read there.
    pub(super) fn at(local: &LocalNode, reader: &LogReader, offset: LogOffset) -> Option<Mark> {
        let entry = entry_before(reader, offset)?;
        Some(Mark { cluster: local.identity.cluster, index: Index(entry.index), chain: entry.chain })
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let Mark { cluster, index, chain } = self;
        [&[MARK_VERSION][..], &cluster.to_le_bytes(), &index.0.to_le_bytes(), &chain.0.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Mark> {
        let (cluster, rest) = bytes.strip_prefix(&[MARK_VERSION])?.split_first_chunk()?;
        let (index, chain) = rest.split_first_chunk()?;
        Some(Mark {
            cluster: u128::from_le_bytes(*cluster),
            index: Index(u64::from_le_bytes(*index)),
            chain: Chain(u64::from_le_bytes(chain.try_into().ok()?)),
        })
    }
}

/// Whether `machine` keeps its state in a store that it syncs on request.
pub(super) fn has_store(machine: &impl StateMachine) -> bool {
    machine.applied().is_some() && machine.synced().is_some()
}

/// Checks that the state machine's own database was built from this log, and is not ahead of it.
pub(super) fn check(machine: &impl StateMachine, local: &LocalNode, reader: &LogReader) -> Result<(), StoreError> {
    let (Some(applied), Some(mark)) = (machine.applied(), machine.synced()) else { return Ok(()) };

    let compare = |_| find_mismatch(LogOffset(applied), &mark, local.identity.cluster, reader).ok();
    match (0..CHECK_ATTEMPTS).find_map(compare) {
        Some(Some(mismatch)) => Err(StoreError::Mismatch(mismatch)),
        Some(None) => Ok(()),
        // The log is unreadable at the store's position. Start anyway, because the scrubber can
        // repair a damaged entry only in a running node.
        None => {
            warn!("the machine's store is not compared with the log, which cannot be read at that position");
            Ok(())
        }
    }
}

/// Checks [`StateMachine::applied`] after a batch that ends before the offset `next`. A store may
/// lag, because it buffers or ignores records, so only an offset that is ahead is an error.
pub(super) fn check_step(machine: &impl StateMachine, next: u64) -> Result<(), StoreError> {
    match machine.applied() {
        Some(applied) if applied > next => Err(StoreError::AppliedAhead { next, applied }),
        _ => Ok(()),
    }
}

/// Warns of a store whose `applied` is behind the records that it has synced. The node cannot tell
/// a wrong offset from a store that has ignored its last records.
pub(super) fn warn_of_lag(applied: LogOffset, synced: LogOffset) {
    warn!(
        "the machine's store has synced {synced} records, but `applied` returns {applied}; a start applies the records \
         from there again, which is harmless only if they had no effect"
    );
}

/// Checks [`StateMachine::applied`] of a store that has synced all records before `next`.
pub(super) fn check_synced(machine: &impl StateMachine, next: LogOffset) -> Result<(), StoreError> {
    match machine.applied() {
        Some(applied) if applied != next.0 => Err(StoreError::AppliedNotSynced { next, applied }),
        _ => Ok(()),
    }
}

/// Checks that the state can be rebuilt, if no other member has a state to fetch. That is also the
/// case after several nodes were restored from a backup without a state.
pub(super) fn check_whole(machine: &impl StateMachine, context: &MachineContext) -> Result<(), StoreError> {
    if !context.is_alone() && !context.local.had_only_daemons {
        return Ok(());
    }

    let front = context.storage.reader.base().next_offset;
    let snapshot = machine_files::kept(&RealDisk::open(&context.local.config.data_dir)).newest;
    let state_offset = machine.applied().max(Some(snapshot.0));
    if rebuilds_machine(state_offset, front) { Ok(()) } else { Err(lost_state(machine, LogOffset(front))) }
}

/// The error of a cluster's only machine, whose state ends before `front`, where its log begins.
pub(super) fn lost_state(machine: &impl StateMachine, front: LogOffset) -> StoreError {
    match machine.applied() {
        Some(records) => StoreError::BehindLog { records, front },
        None => StoreError::NoSnapshot { front },
    }
}

/// Compares a state machine's own database (its store) with the log. Returns `None` if they match.
fn find_mismatch(
    applied: LogOffset,
    mark: &[u8],
    cluster: u128,
    reader: &LogReader,
) -> Result<Option<Mismatch>, ReadError> {
    let base = reader.base();
    let last_index = reader.last_index();
    let end = if last_index == base.index { base.next_offset } else { reader.header(last_index)?.next_offset() };
    if applied > LogOffset(end) {
        return Ok(Some(Mismatch::AheadOfLog { applied, end }));
    }
    if mark.is_empty() {
        return Ok(None);
    }

    let Some(mark) = Mark::decode(mark) else { return Ok(Some(Mismatch::InvalidMark)) };
    // `mark` identifies the last entry that the state machine has synced. If the log still has that
    // entry, compare chain hashes, because a recovery gives the same log a new cluster id. If the
    // entry is deleted, a snapshot will overwrite the machine's database. Compare cluster ids then,
    // so that another cluster's database is not overwritten.
    let is_same = match mark.index.0 {
        index if index > last_index => false,
        index if index > base.index => reader.header(index)?.chain == mark.chain,
        index if index == base.index => base.chain == mark.chain,
        // Only entries without records were deleted after the mark, so the store is up to date.
        _ if applied.0 == base.next_offset => true,
        _ => mark.cluster == cluster,
    };
    if !is_same {
        return Ok(Some(Mismatch::OtherLog));
    }
    if mark.index.0 <= base.index {
        return Ok(None);
    }

    let synced = LogOffset(reader.header(mark.index.0)?.next_offset());
    if applied < synced {
        warn_of_lag(applied, synced);
    }
    Ok(None)
}
