//! Timeouts that adapt to each peer's round-trip time and disk.
//!
//! The configured timeouts suit a LAN. The driver measures the round trip to each peer, and the
//! core lengthens every wait for that peer accordingly. Safety does not depend on any timeout, so
//! nodes may disagree about round trips.

use std::cmp::Reverse;

use crate::core::Core;
use crate::progress::Progress;
use crate::quorum;
use crate::types::NodeId;

impl Core {
    /// Reports the smoothed round trip to `peer`. The value stays in force until the next report,
    /// also while the peer is down. Without a report, the configured timeouts apply unchanged.
    pub fn set_round_trip(&mut self, peer: NodeId, round_trip_us: u64) {
        if self.round_trips_us.len() >= PEERS_MAX {
            let members = self.log.membership().members();
            self.round_trips_us.retain(|node, _| members.contains(node));
        }

        self.round_trips_us.insert(peer, round_trip_us.min(ROUND_TRIP_MAX_US));
    }

    /// How long `peer` may be silent before this node considers it dead.
    ///
    /// The timeout is four round trips plus two heartbeat intervals, which is enough to retransmit
    /// a heartbeat twice. It is never less than [`crate::Config::election_us`].
    #[must_use]
    pub fn peer_timeout_us(&self, peer: NodeId) -> u64 {
        self.timeout_of_round_trips_us(peer, 4)
    }

    /// The longest [`Core::peer_timeout_us`] of all voters, for waits that may depend on any voter.
    #[must_use]
    pub fn voters_timeout_us(&self) -> u64 {
        let membership = self.log.membership();
        let voters = self.round_trips_us.keys().filter(|peer| membership.is_voter(**peer));
        voters.map(|voter| self.peer_timeout_us(*voter)).max().unwrap_or(self.config.election_us)
    }

    /// The bandwidth-delay product of the path to `follower`, as given to [`Core::set_window`].
    #[must_use]
    pub fn path_bytes(&self, follower: NodeId) -> u64 {
        self.follower_at(follower).map_or(0, |at| self.progress[at].path_bytes)
    }

    /// The bandwidth-delay product needed to reach a quorum. Live voters join the quorum in
    /// ascending order of [`Core::path_bytes`], and the result is the value of the last one needed.
    /// Returns 0 if this node does not lead a quorum of live nodes.
    #[must_use]
    pub fn quorum_path_bytes(&self) -> u64 {
        let path_bytes = |node: NodeId| {
            let is_alive = self.follower_at(node).is_some_and(|at| self.is_alive(&self.progress[at]));
            (node == self.config.id || is_alive).then(|| Reverse(self.path_bytes(node)))
        };

        quorum::reached(self.log.membership(), path_bytes).flatten().map_or(0, |Reverse(bytes)| bytes)
    }

    /// How long `follower` took from the sending of its latest entries to their acknowledgement, up
    /// to the slowest sync that a cluster must bear. 0 unless this node leads and `follower` is
    /// alive.
    #[doc(hidden)]
    #[must_use]
    pub fn store_time_us(&self, follower: NodeId) -> u64 {
        let follower = self.follower_at(follower).map(|at| &self.progress[at]);
        follower.filter(|follower| self.is_alive(follower)).map_or(0, |follower| follower.store_us.min(SYNC_MAX_US))
    }

    /// Whether this leader has heard from `follower` within the follower's timeout.
    pub(crate) fn is_alive(&self, follower: &Progress) -> bool {
        self.now.since(follower.heard) < self.peer_timeout_us(follower.node)
    }

    /// How long a follower refuses to vote after it has heard from its leader.
    ///
    /// The time allows for one retransmission. If the round trip to the leader is long, this time
    /// is much shorter than the follower's election timeout. A candidate near the failed leader
    /// then gets the distant follower's vote before that follower starts an election of its own.
    pub(crate) fn leader_lease_us(&self) -> u64 {
        self.leader.map_or(self.config.election_us, |leader| self.timeout_of_round_trips_us(leader, 2))
    }

    pub(crate) fn append_timeout_us(&self, follower: NodeId) -> u64 {
        self.config.append_timeout_us + 4 * self.round_trip_us(follower)
    }

    /// How long a read waits for its read index. Even without packet loss, a follower's read can
    /// take three round trips: one to ask the leader, one for the leader's heartbeats that are
    /// already in flight, and one for the heartbeats that confirm the read.
    pub(crate) fn read_timeout_us(&self) -> u64 {
        let longest_us = self.round_trips_us.values().copied().max().unwrap_or(0);
        self.config.read_timeout_us + 8 * longest_us
    }

    pub(crate) fn round_trip_us(&self, peer: NodeId) -> u64 {
        self.round_trips_us.get(&peer).copied().unwrap_or(0)
    }

    fn timeout_of_round_trips_us(&self, peer: NodeId, count: u64) -> u64 {
        let round_trip_us = self.round_trips_us.get(&peer);
        let path_us = round_trip_us.map_or(0, |round_trip_us| count * round_trip_us + 2 * self.config.heartbeat_us);
        path_us.max(self.config.election_us)
    }
}

/// The slowest sync with which a cluster must keep its leader and commit.
pub(crate) const SYNC_MAX_US: u64 = 2_000_000;
/// Cap on a reported round trip, so that one wild measurement delays a fail-over only by seconds.
const ROUND_TRIP_MAX_US: u64 = 2_000_000;
/// Once round-trip times are stored for this many peers, those of former members are discarded.
const PEERS_MAX: usize = 32;
