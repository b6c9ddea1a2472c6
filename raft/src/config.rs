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
    /// Election timeouts are drawn from `[election_us, 2 * election_us)`. Default 150 ms. It may be
    /// shorter than a disk sync, because late votes count. The election, append and read timeouts
    /// grow with the round-trip times that the driver reports to [`crate::Core::set_round_trip`].
    pub election_us: u64,
    /// How long an append may stay unanswered before the leader falls back to probing the
    /// follower's log. Default 500 ms. An append that the follower is still syncing may take
    /// longer.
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
    /// Age at which an unsynced write counts as stalled. Default 1 s. A leader then hands over if a
    /// majority without it has stored those entries in less than half the time. Otherwise it waits
    /// until the write is twice this old, and at least 5 s.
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

    /// Checks that a core can work with these settings.
    ///
    /// # Errors
    /// The first setting that is out of range: an id, time or size of 0, an election, append or
    /// read timeout of more than a year, or a heartbeat interval above half the election timeout.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let check = |setting, value, min, max| {
            if (min..=max).contains(&value) { Ok(()) } else { Err(ConfigError { setting, value, min, max }) }
        };

        check("id", self.id.0, 1, u64::MAX)?;
        check("election_us", self.election_us, 2, TIMEOUT_MAX_US)?;
        check("heartbeat_us", self.heartbeat_us, 1, self.election_us / 2)?;
        check("append_timeout_us", self.append_timeout_us, 1, TIMEOUT_MAX_US)?;
        check("read_timeout_us", self.read_timeout_us, 1, TIMEOUT_MAX_US)?;
        check("window_bytes", self.window_bytes, 1, u64::MAX)?;
        check("window_messages", self.window_messages as u64, 1, u64::MAX)?;
        check("max_append_bytes", self.max_append_bytes.into(), 1, u32::MAX.into())?;
        check("disk_stall_us", self.disk_stall_us, 1, u64::MAX)?;
        check("disk_dead_us", self.disk_dead_us, 1, u64::MAX)
    }
}

/// One year. The core adds and multiplies timeouts, which must not overflow.
const TIMEOUT_MAX_US: u64 = 365 * 24 * 3600 * 1_000_000;

/// A setting that [`Config::validate`] refuses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the Raft setting {setting} is {value}; choose a value from {min} to {max}")]
#[non_exhaustive]
pub struct ConfigError {
    /// The name of the field of [`Config`].
    pub setting: &'static str,
    /// The refused value.
    pub value: u64,
    /// The lowest valid value.
    pub min: u64,
    /// The highest valid value, given the other settings.
    pub max: u64,
}

/// The Raft state read from disk at startup. All of it must be durable.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    /// The term and vote that were last persisted. If the log ends in a later term, the core starts
    /// in that term, and grants no vote in it. A `base` in term 1 without entries is exempt, so
    /// that a new cluster can start from it.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_names_the_setting_that_is_out_of_range() {
        let refused = |change: fn(&mut Config)| {
            let mut config = Config::new(NodeId(1), 0);
            change(&mut config);
            config.validate().err().map(|error| error.setting)
        };

        assert_eq!(refused(|_| ()), None);
        assert_eq!(refused(|config| config.heartbeat_us = 75_000), None);
        assert_eq!(refused(|config| config.heartbeat_us = 75_001), Some("heartbeat_us"));
        assert_eq!(refused(|config| config.id = NodeId(0)), Some("id"));
        assert_eq!(refused(|config| config.election_us = u64::MAX), Some("election_us"));
        assert_eq!(refused(|config| config.window_messages = 0), Some("window_messages"));
    }
}
