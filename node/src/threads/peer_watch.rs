//! The protocol thread's periodic look at its peers.
//!
//! Each look passes the transport's measurements to the replica, and publishes the state of the
//! peers: which are connected, which keep up, and which hold up a commit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_net::peer::{LinkStats, PeerPlane, PeerStats};
use graven_net::server::{PeerHealth, SocketHealth};
use graven_protocol::FollowerLag;
use graven_raft::{Core, Follower, Index, NodeId, ProgressState, Tick};
use graven_replica::Replica;
use graven_replica::replicate::follower_lag::Lag;

use crate::context::peer_status::{CommitStall, PeerStatus};
use crate::metrics::{Histogram, Metric, Metrics};

pub(super) struct PeerWatch {
    status: Arc<PeerStatus>,
    round_trips: Histogram,
    /// The commit index at the last look.
    commit: Option<Index>,
    /// The last time at which the commit index advanced, or no entry was uncommitted. Elections do
    /// not reset this time, so a stall is reported even if the leader keeps changing.
    progressed_at: Instant,
    /// The last value of [`PeerPlane::full_packets_acked`] for each peer.
    packets_acked: BTreeMap<NodeId, u64>,
}

impl PeerWatch {
    pub(super) fn new(status: Arc<PeerStatus>, metrics: &Metrics) -> PeerWatch {
        PeerWatch {
            status,
            round_trips: metrics.histogram(PEER_ROUND_TRIP),
            commit: None,
            progressed_at: Instant::now(),
            packets_acked: BTreeMap::new(),
        }
    }

    pub(super) fn sample(&mut self, replica: &mut Replica, plane: &PeerPlane, now: Tick) {
        let stats = &plane.stats();
        self.packets_acked.retain(|node, _| stats.peers.contains_key(node));

        for (node, link) in &stats.peers {
            if let Some(control) = link.control {
                replica.set_round_trip(*node, microseconds(control.rtt));
                self.round_trips.record(control.rtt);
            }
            replica.set_window(*node, link.window_bytes());

            let acked = plane.full_packets_acked(*node);
            let acked_before = self.packets_acked.insert(*node, acked);
            if acked > 0 && acked_before != Some(acked) {
                replica.bytes_delivered(now, *node);
            }
        }

        self.note_commit(replica.core());

        self.status.update(|seen| {
            let socket = stats.socket;
            seen.socket =
                SocketHealth { wanted: socket.wanted as u64, receive: socket.receive as u64, send: socket.send as u64 };
            seen.peers = stats.peers.iter().map(|(node, link)| peer_health(*node, link)).collect();
            seen.followers = replica.lags().map(|(node, lag)| (node.0, follower_lag(lag))).collect();
            seen.commit_stall = self.commit_stall(replica, stats);
            seen.keeping_up = replica.keeping_up().map(|node| node.0).collect();
        });
    }

    fn note_commit(&mut self, core: &Core) {
        if self.commit != Some(core.commit()) || core.commit() == core.last_id().index {
            self.progressed_at = Instant::now();
        }
        self.commit = Some(core.commit());
    }

    fn commit_stall(&self, replica: &Replica, stats: &PeerStats) -> Option<CommitStall> {
        let waited = self.progressed_at.elapsed();
        if waited < STALL_AFTER || !replica.leads() {
            return None;
        }

        let core = replica.core();
        let mut causes = BTreeMap::new();
        for member in replica.members()?.present().filter(|member| core.membership().is_voter(NodeId(member.id))) {
            let cause = match core.progress().find(|follower| follower.node.0 == member.id) {
                Some(follower) if follower.matched <= core.commit() || follower.lost.is_some() => {
                    cause_of_delay(&follower, stats.peers.get(&follower.node), core.commit())
                }
                None if core.durable_index() <= core.commit() => "waits for its disk",
                _ => continue,
            };
            causes.insert(member.name.clone(), cause);
        }

        Some(CommitStall { waited, causes })
    }
}

/// Why `follower` has not acknowledged the entry after `commit`. The text continues a sentence that
/// begins with the follower's name.
fn cause_of_delay(follower: &Follower, link: Option<&LinkStats>, commit: Index) -> &'static str {
    let Some(link) = link.filter(|link| link.up) else { return "is not connected" };

    if follower.full {
        "has a full disk"
    } else if follower.state == ProgressState::Snapshot {
        "needs a checkpoint"
    } else if link.queued_bytes > 0 {
        "is still receiving entries over a slow or lossy link"
    } else if follower.matched < commit || follower.lost.is_some() {
        "has not caught up with earlier entries"
    } else {
        "has not acknowledged the entries: its link or its disk is slow"
    }
}

fn peer_health(node: NodeId, link: &LinkStats) -> PeerHealth {
    let rtt_us = link.control.map(|lane| microseconds(lane.rtt));
    PeerHealth { id: node.0, up: link.up, feature_level: link.feature_level, rtt_us }
}

fn follower_lag(lag: Lag) -> FollowerLag {
    FollowerLag { lag_entries: lag.entries, checkpoints: lag.checkpoints, growing_ms: lag.growing_us / 1000 }
}

fn microseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

const PEER_ROUND_TRIP: Metric =
    Metric { name: "network_peer_round_trip_time", help: "Round trips to the other nodes, a few samples a second." };

/// A leader reports that it cannot commit after this time, which is the default timeout of clients.
const STALL_AFTER: Duration = Duration::from_secs(10);
