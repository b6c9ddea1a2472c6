//! Types that describe what a node finds on its disk at startup.

use graven_raft::{Index, Term};
use graven_snapshot::Checkpoint;
use graven_wal::{LogBase, Waypoint};

use crate::log_view::Mark;
use crate::offsets::LogOffset;

/// What a node found on its disk at startup; the input of [`Replica::new`](crate::Replica::new).
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Restored {
    pub hard_state: graven_raft::HardState,
    /// The entry just before the log's first entry; its index is 0 unless the log was trimmed.
    pub base: Mark,
    /// The terms in the log, each with its first index.
    pub term_runs: Vec<(Term, Index)>,
    /// The highest index known to be committed.
    pub known_commit: Index,
    pub last_index: Index,
    /// The newest usable checkpoint; `None` if the state must be rebuilt from the whole log.
    pub checkpoint: Option<Checkpoint>,
    /// All durable checkpoints, oldest first.
    pub kept: Vec<DurableCheckpoint>,
    /// Sampled offsets, sizes and timestamps of the log before the checkpoint. The retention policy
    /// needs these samples, because that part of the log is not read at startup.
    pub waypoints: Vec<Waypoint>,
    /// Ids of the named snapshots whose files are durable.
    pub snapshots: Vec<u64>,
    /// Durable snapshots of this node's own state machine.
    pub states: StatesKept,
}

/// A checkpoint that is durable on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct DurableCheckpoint {
    /// The last entry that the checkpoint covers.
    pub index: Index,
    pub term: u64,
    /// Offset of the next record after the checkpoint.
    pub next_offset: LogOffset,
}

impl DurableCheckpoint {
    /// Describes a checkpoint whose last covered entry is `base`.
    #[must_use]
    pub fn of(base: &LogBase) -> DurableCheckpoint {
        DurableCheckpoint { index: Index(base.index), term: base.term, next_offset: LogOffset(base.next_offset) }
    }
}

/// The oldest and newest durable snapshots of a node's embedded state machine. Each snapshot is
/// given as the offset of the first record that it does not cover; 0 means that there is no
/// snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StatesKept {
    /// Offset of the state machine's newest snapshot. The leader trims the log up to the highest
    /// offset that a majority of the voters has snapshotted.
    pub newest: LogOffset,
    /// Offset of the oldest usable snapshot. The node keeps its log from there on, in case the
    /// newest snapshot turns out to be unreadable.
    pub oldest: LogOffset,
}

/// How far a node's log may have reached before disk damage cut off its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LostEnd {
    /// The highest index that the log may have had.
    pub index: Index,
    pub term: u64,
}
