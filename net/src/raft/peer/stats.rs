//! Counters and measurements of the connections between nodes.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use graven_raft::NodeId;

use crate::transport::{SocketBuffers, bandwidth_delay_bytes};

/// Statistics of this node's connections with its peers. Counters start at zero when the transport
/// starts.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PeerStats {
    pub socket: SocketBuffers,
    /// Connections that either side refused.
    pub refused: u64,
    /// Handshakes that were ignored or evicted because too many handshakes were in progress.
    pub turned_away: u64,
    /// Statistics for each other member, whether or not it is connected.
    pub peers: BTreeMap<NodeId, LinkStats>,
}

/// Traffic counters and connection state between this node and one peer.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LinkStats {
    /// Whether both the control and the append connection to the peer are established.
    pub up: bool,
    /// The highest feature level (version of messages and log entries) that the peer supports; 0
    /// until it has been connected.
    pub feature_level: u32,
    /// Control messages handed to QUIC. They may not have arrived.
    pub messages_sent: u64,
    pub messages_received: u64,
    /// Appends handed to QUIC. They may not have arrived.
    pub appends_sent: u64,
    pub appends_received: u64,
    /// Bytes of control messages and appends handed to QUIC.
    pub bytes_sent: u64,
    /// Bytes of control messages and appends received, without QUIC's overhead.
    pub bytes_received: u64,
    /// Outgoing messages and appends that were dropped because their send queue was full.
    pub queue_full: u64,
    /// Bytes of appends that wait to be handed to QUIC.
    pub queued_bytes: u64,
    /// Successful dials to the peer, not counting the two initial connections.
    pub reconnects: u64,
    /// Measurements of the connection for control messages; `None` while it is down.
    pub control: Option<LaneStats>,
    /// Measurements of the connection for appends; `None` while it is down.
    pub append: Option<LaneStats>,
}

impl LinkStats {
    /// How many bytes of appends should be in flight to use the full bandwidth to the peer; 0 while
    /// it is not connected.
    ///
    /// This is the bandwidth-delay product, capped at twice QUIC's congestion window. With less in
    /// flight the round trip limits throughput: 1 MiB per 50 ms is only 20 MB/s. With more, appends
    /// would wait in queues and be mistaken for lost.
    #[must_use]
    pub fn window_bytes(&self) -> u64 {
        let Some(control) = self.control else { return 0 };
        let Some(append) = self.append else { return 0 };

        let round_trip = if control.rtt >= LAN_RTT_MAX { control.rtt } else { control.shortest_rtt };
        bandwidth_delay_bytes(round_trip).min(append.congestion_window.saturating_mul(2))
    }
}

/// The longest smoothed round-trip time (RTT) that load alone can cause on a LAN. Below it, the
/// window for appends is sized from the shortest RTT. Above it, the smoothed RTT is used, because
/// the shortest RTT stays outdated once the network route has become longer.
const LAN_RTT_MAX: Duration = Duration::from_millis(15);

/// quinn's measurements on one connection.
#[derive(Debug, Clone, Copy, Default)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LaneStats {
    /// Smoothed round trip.
    pub rtt: Duration,
    /// Shortest round trip measured on the connection, which approximates the latency without load.
    pub shortest_rtt: Duration,
    /// Congestion window in bytes.
    pub congestion_window: u64,
    pub lost_packets: u64,
    pub sent_packets: u64,
    /// Number of times that packets were lost or ECN-marked. Includes losses before the first
    /// acknowledgement, although such losses do not reduce the congestion window.
    pub congestion_events: u64,
    /// UDP payload of a full packet in bytes.
    pub mtu: u16,
}

impl LaneStats {
    pub(super) fn of(connection: &quinn::Connection) -> Self {
        let path = connection.stats().path;
        Self {
            rtt: path.rtt,
            shortest_rtt: connection.min_rtt(),
            congestion_window: path.cwnd,
            lost_packets: path.lost_packets,
            sent_packets: path.sent_packets,
            congestion_events: path.congestion_events,
            mtu: path.current_mtu,
        }
    }
}

/// A statistics counter, with relaxed memory ordering.
#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, more: u64) {
        self.0.fetch_add(more, Relaxed);
    }

    pub(super) fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) messages_sent: Counter,
    pub(super) messages_received: Counter,
    pub(super) appends_sent: Counter,
    pub(super) appends_received: Counter,
    pub(super) bytes_sent: Counter,
    pub(super) bytes_received: Counter,
    pub(super) queue_full: Counter,
    pub(super) connections: Counter,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::WINDOW_BYTES_MAX;

    fn window(round_trip_ms: u64, congestion_window: u64) -> u64 {
        let lane =
            LaneStats { shortest_rtt: Duration::from_millis(round_trip_ms), congestion_window, ..LaneStats::default() };
        LinkStats { control: Some(lane), append: Some(lane), ..LinkStats::default() }.window_bytes()
    }

    #[test]
    fn window_grows_with_the_round_trip_up_to_the_capacity() {
        assert_eq!(LinkStats::default().window_bytes(), 0);
        assert_eq!(window(1, 16 << 20), 200_000);
        assert_eq!(window(10, 16 << 20), 2_000_000);
        assert_eq!(window(300, 16 << 20), WINDOW_BYTES_MAX);
        assert_eq!(window(300, 500_000), 1_000_000);
    }
}
