//! This node's view of its peers, written by the protocol thread and read by status requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use graven_net::lock::lock;
use graven_protocol::{FollowerLag, PeerHealth, SocketHealth};

#[derive(Debug, Default)]
pub(crate) struct PeerStatus(Mutex<Peers>);

/// The state of this node's connections to its peers, as last published by the protocol thread.
#[derive(Debug, Clone, Default)]
pub struct Peers {
    pub(crate) socket: SocketHealth,
    /// The connection to each other member.
    pub peers: Vec<PeerHealth>,
    /// Replication lag by node id, if this node leads.
    pub followers: Vec<(u64, FollowerLag)>,
    /// The ids of the voters that keep up with this leader.
    pub keeping_up: BTreeSet<u64>,
    /// Set while this node leads and cannot commit.
    pub commit_stall: Option<CommitStall>,
    /// Why peers reject this node, in one sentence.
    pub(crate) trouble: Option<String>,
    /// The reason for each refused connection, by member id: the member refused this node, or a
    /// certificate was rejected. A member's entry is removed when the member connects.
    pub(crate) refusals: BTreeMap<u64, String>,
    /// The ids of the members that refuse this node because it is no member any more.
    pub(crate) removed_by: BTreeSet<u64>,
    /// Unreachable members by node id, each with its name, address and the error.
    pub(crate) unreachable: BTreeMap<u64, String>,
    /// Members that have stopped permanently, by node id, each with the reason that the member
    /// reported.
    pub(crate) stopped: BTreeMap<u64, String>,
}

/// A report that the leader has pending entries, but has committed nothing for at least 10 seconds.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CommitStall {
    /// The time since the last commit, or since the first uncommitted entry if that is later.
    pub waited: Duration,
    /// The voters that lack the first uncommitted entry, by name, each with the cause.
    pub causes: BTreeMap<String, &'static str>,
}

impl std::fmt::Display for CommitStall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let causes: Vec<String> = self.causes.iter().map(|(name, cause)| format!("{name} {cause}")).collect();
        write!(f, "the leader has committed nothing for {} s: {}", self.waited.as_secs(), causes.join("; "))
    }
}

impl PeerStatus {
    /// The round trip to the farthest connected peer. Timeouts of requests that involve other nodes
    /// grow by a multiple of this time.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        let seen = lock(&self.0);
        Duration::from_micros(seen.peers.iter().filter_map(|peer| peer.rtt_us).max().unwrap_or(0))
    }

    pub(crate) fn read(&self) -> Peers {
        lock(&self.0).clone()
    }

    pub(crate) fn update(&self, update: impl FnOnce(&mut Peers)) {
        update(&mut lock(&self.0));
    }
}
