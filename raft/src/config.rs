//! Settings of the Raft core, and the recovered state that it starts from.

use crate::types::{HardState, Index, LogId, Membership, NodeId, Term};

/// Settings of one node's Raft core. Times are in microseconds.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's id, as it appears in memberships; at least 1.
    pub id: NodeId,
    /// Interval of a leader's heartbeats. Default 50 ms. Keep it below a third of `election_us`, so
    /// that one lost message does not cause an election.
    pub heartbeat_us: u64,
    /// Election timeouts are drawn from `[election_us, 2 * election_us)`. Default 150 ms. The value
    /// must be much longer than a disk sync. The election, append and read timeouts grow with the
    /// round-trip times that the driver reports to [`crate::Core::set_round_trip`].
    pub election_us: u64,
    /// How long an append may stay unanswered before the leader falls back to probing the
    /// follower's log. Default 500 ms, which is longer than a slow sync.
    pub append_timeout_us: u64,
    /// How long a read waits for a quorum to confirm the leader. Default 1 s.
    pub read_timeout_us: u64,
    /// Maximum unacknowledged bytes per follower, unless [`crate::Core::set_window`] allows more.
    /// This window must hold all data that is sent during one round trip plus the follower's disk
    /// syncs. If those take 20 ms together, the default of 4 MiB allows 200 MB/s.
    pub window_bytes: u64,
    /// Maximum number of unacknowledged appends per follower. Default 128.
    pub window_messages: usize,
    /// Maximum size of one append message. An entry that is larger is sent alone. Default 256 KiB.
    pub max_append_bytes: u32,
    /// A leader hands over leadership when one of its disk writes has stayed unsynced for this
    /// long. Default 1 s.
    pub disk_stall_us: u64,
    /// Age of the oldest unsynced write at which [`crate::Alarm::DiskDead`] is raised. Default 30
    /// s.
    pub disk_dead_us: u64,
    /// Seed for the random election timeouts and the ids of forwarded reads. Must differ between
    /// nodes, and between two runs of one node.
    pub seed: u64,
    /// Whether this node takes part in elections. A node with a damaged log sets it to `false`: the
    /// node then follows a leader, but neither votes nor stands for election.
    pub may_vote: bool,
}

impl Config {
    /// Default settings for node `id`. `seed` must be new in every process.
    #[must_use]
    pub fn new(id: NodeId, seed: u64) -> Self {
        Self {
            id,
            heartbeat_us: 50_000,
            election_us: 150_000,
            append_timeout_us: 500_000,
            read_timeout_us: 1_000_000,
            window_bytes: 4 << 20,
            window_messages: 128,
            max_append_bytes: 256 << 10,
            disk_stall_us: 1_000_000,
            disk_dead_us: 30_000_000,
            seed,
            may_vote: true,
        }
    }
}

/// The Raft state read from disk at startup. All of it must be durable.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    /// The term and vote that were last persisted.
    pub hard_state: HardState,
    /// The first index in the log: the one after `base`.
    pub first: Index,
    /// The id of the entry just before index `first`; its term and index are zero for a log that
    /// starts at 1.
    pub base: LogId,
    /// Each term in the log with the index of its first entry, ascending. Log entries at or below
    /// `base` are ignored.
    pub term_runs: Vec<(Term, Index)>,
    /// The last index in the log; `base.index` when the log is empty.
    pub last: Index,
    /// The memberships with their log indexes, ascending: first the membership in force at `base`,
    /// then the membership entries in the log.
    pub memberships: Vec<(Index, Membership)>,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The index of the last entry that is already applied to the restored state machine.
    pub applied: Index,
}
