//! Settings of a replica, including the retention policy for automatic trims.

use std::time::Duration;

use crate::disk::restored::LostEnd;

/// Settings of a replica, fixed when it is created.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// Configuration of the Raft core, including this node's id.
    pub raft: graven_raft::Config,
    /// Size limit of the in-memory cache of recent log entries, from which followers are served.
    pub ring_bytes: usize,
    /// Whether the node has an embedded state machine, which reports its progress through
    /// [`crate::Replica::applied`]. Without a state machine, an entry counts as applied once it is
    /// committed and durable on this node.
    pub state_machine: bool,
    /// The cluster's id; checkpoints of other clusters are refused.
    pub cluster: u128,
    /// A new checkpoint is made each time the log has grown by this many bytes.
    pub checkpoint_bytes: u64,
    /// Set if the end of this node's log was lost to disk damage. The node then neither votes nor
    /// campaigns until it has regained every entry that it may have acknowledged.
    pub recovering: Option<LostEnd>,
    /// Retention policy, applied while this node leads.
    pub retention: Retention,
    /// How long the leader waits before it raises the cluster's feature level, once all members
    /// support a higher level. The default is [`LEVEL_WAIT`]; tests use a shorter wait.
    pub level_wait: Duration,
}

/// Default delay before an upgraded cluster enables new features. It gives the operator time to
/// notice a problem with the new version and downgrade.
pub const LEVEL_WAIT: Duration = Duration::from_secs(3600);

/// The `[retention]` settings for automatic trims; off by default. Only the leader's settings
/// count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Target size of the log in bytes. Retention trims the oldest records beyond this size, but
    /// never shrinks the log below it.
    pub bytes: Option<u64>,
    /// Records older than this are trimmed; `None` for no age limit.
    pub age: Option<Duration>,
    /// Maximum fraction of the log's records, in thousandths, that a single age-based trim may
    /// remove.
    pub share_thousandths: u32,
}

impl Default for Retention {
    fn default() -> Retention {
        // A single age-based trim removes at most a quarter of the records, so that a wrong clock
        // or setting is noticed before all records are gone.
        Retention { bytes: None, age: None, share_thousandths: 250 }
    }
}

impl Retention {
    /// Whether a size or age limit is set.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.bytes.is_some() || self.age.is_some()
    }
}
