//! Congestion control: Cubic that [tolerates random loss](tolerant), and the start of a connection.
//!
//! Losses before the first acknowledgement do not count. Peers keep dialling a node while it is
//! down, so the connection attempt that succeeds after a restart has usually lost its first
//! packets. Cubic would take this loss for congestion and leave slow start for good. A follower
//! 50 ms away that had missed 8 s of a bulk load then caught up at only 5 MB/s for ten seconds.
//!
//! The first acknowledgements also measure the round trip. A large initial congestion window is
//! safe only within a data centre, so a distant client gets the small initial window of RFC 9002,
//! 7.2.

mod round_trips;
mod tolerant;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics};
use quinn_proto::RttEstimator;

use self::tolerant::TolerantCubic;

/// Builds the controller of each new connection, and of each new path after a migration.
pub(crate) struct CubicFactory {
    /// Initial congestion window in bytes.
    window: u64,
    /// The initial congestion window in bytes if the round trip is at least [`DISTANT_RTT`]. If
    /// `None`, `window` applies to every path.
    distant: Option<u64>,
}

impl CubicFactory {
    pub(crate) fn new(window: u64, distant: Option<u64>) -> Self {
        Self { window, distant }
    }
}

impl ControllerFactory for CubicFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = TolerantCubic::new(self.window, now, current_mtu);
        Box::new(AfterFirstAck {
            inner,
            distant: self.distant,
            first_ack: None,
            last_acked: None,
            full_packets_acked: 0,
        })
    }
}

#[derive(Clone)]
struct AfterFirstAck {
    inner: TolerantCubic,
    /// The initial congestion window to switch to if the round trip turns out to be long. Reset to
    /// `None` once the round trip is known.
    distant: Option<u64>,
    /// When the first acknowledgement arrived. Only a few handshake packets were sent before that
    /// time.
    first_ack: Option<Instant>,
    /// When quinn last reported a packet as acknowledged, which it also does for a Retry.
    last_acked: Option<Instant>,
    full_packets_acked: u64,
}

/// The number of full packets that the other side has acknowledged on the connection's current
/// path. Bulk data makes it grow, however slow the path is. Keep-alives do not.
#[cfg(feature = "peer")]
pub(crate) fn full_packets_acked(connection: &quinn::Connection) -> u64 {
    let controller = connection.congestion_state().into_any();
    controller.downcast_ref::<AfterFirstAck>().map_or(0, |controller| controller.full_packets_acked)
}

impl Controller for AfterFirstAck {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.last_acked = Some(now);
        self.full_packets_acked += u64::from(bytes >= FULL_PACKET_BYTES);

        // The first acknowledgement is skipped, because quinn has not measured the round trip yet.
        // Waiting for the second is harmless: only the small hello messages are sent until then.
        if self.first_ack.is_some_and(|first_ack| first_ack != now) {
            if let Some(window) = self.distant.take()
                && rtt.min() >= DISTANT_RTT
            {
                // The congestion window must hold at least two datagrams (RFC 9002, 7.2).
                let mtu = self.inner.mtu;
                self.inner = TolerantCubic::new(window.max(2 * u64::from(mtu)), now, mtu);
            }
            self.inner.on_round_trip(now, sent, rtt);
        }

        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    /// quinn calls this only for an ACK frame, and not for a Retry, which measures no round trip.
    fn on_end_acks(&mut self, now: Instant, _in_flight: u64, _app_limited: bool, _largest_acked: Option<u64>) {
        if self.last_acked == Some(now) {
            self.first_ack.get_or_insert(now);
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64) {
        if self.first_ack.is_some_and(|first_ack| sent >= first_ack) {
            self.inner.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.inner.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// A little less than QUIC's smallest MTU.
const FULL_PACKET_BYTES: u64 = 1150;
/// A remote host counts as being in another data centre if the round trip is at least this long.
const DISTANT_RTT: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use super::*;

    impl AfterFirstAck {
        fn with(window: u64, first_ack: Option<Instant>, now: Instant) -> Self {
            Self {
                inner: TolerantCubic::new(window, now, 1200),
                distant: None,
                first_ack,
                last_acked: None,
                full_packets_acked: 0,
            }
        }
    }

    #[test]
    fn losses_before_the_first_ack_do_not_reduce_the_window() {
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        let mut before_first_ack = AfterFirstAck::with(100_000, None, begun);
        before_first_ack.on_congestion_event(at(90), at(0), true, 1200);
        assert_eq!(before_first_ack.window(), 100_000);
        let mut after_first_ack = AfterFirstAck::with(100_000, Some(at(100)), begun);
        after_first_ack.on_congestion_event(at(101), at(90), false, 24_000);
        assert_eq!(after_first_ack.window(), 100_000);
        after_first_ack.on_congestion_event(at(300), at(200), false, 24_000);
        assert_eq!(after_first_ack.window(), 70_000);
    }
}
