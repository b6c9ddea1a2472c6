//! Congestion control: Cubic, but losses before the first acknowledgement do not count.
//!
//! Peers keep dialling a node while it is down. So the connection attempt that succeeds after a
//! restart has usually lost its first packets. Cubic would take this loss for congestion and leave
//! slow start for good. With plain Cubic, a follower 50 ms away that had missed 8 s of a bulk load
//! caught up at only 5 MB/s for ten seconds (`docs/decisions/transport.md`).
//!
//! The first acknowledgements also measure the round trip. A large initial congestion window is
//! safe only within a data centre, so a distant client gets the small initial window of RFC 9002,
//! 7.2.
//!
//! Every connection begins with Cubic, and can [switch](Congestion::apply_to) to BBR. The choice
//! cannot be made earlier, because a listener learns only in the handshake that a connection is
//! for a transfer of files.

mod bbr;

use std::{
    any::Any,
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use self::bbr::Bbr;

/// The congestion controller of the connections that carry entries and files between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Congestion {
    /// Slows down at every loss, and shares a link fairly with TCP.
    #[default]
    Cubic,
    /// Keeps its rate when packets are lost at random, and takes more than its share of a congested
    /// link.
    Bbr,
}

#[cfg(feature = "peer")]
impl Congestion {
    /// Makes a new `connection` use this controller from its next acknowledgement on.
    pub(crate) fn apply_to(self, connection: &quinn::Connection) {
        if let Ok(state) = connection.congestion_state().into_any().downcast::<AfterFirstAck>() {
            state.switches_to_bbr.store(self == Congestion::Bbr, Ordering::Relaxed);
        }
    }
}

pub(crate) struct CubicFactory {
    config: Arc<CubicConfig>,
    /// Initial congestion window in bytes if the round trip is at least [`DISTANT_RTT`]. `None`:
    /// the window does not depend on the round trip.
    distant: Option<u64>,
}

fn cubic_config(window: u64) -> Arc<CubicConfig> {
    let mut cubic = CubicConfig::default();
    cubic.initial_window(window);
    Arc::new(cubic)
}

impl CubicFactory {
    /// `window` is the initial congestion window in bytes. `distant`, if set, replaces `window` on
    /// connections whose round trip is at least [`DISTANT_RTT`].
    pub(crate) fn new(window: u64, distant: Option<u64>) -> Self {
        Self { config: cubic_config(window), distant }
    }
}

impl ControllerFactory for CubicFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(AfterFirstAck {
            inner: Box::new(Cubic::new(self.config.clone(), now, current_mtu)),
            distant: self.distant,
            mtu: current_mtu,
            first_ack: None,
            switches_to_bbr: Arc::default(),
        })
    }
}

struct AfterFirstAck {
    inner: Box<dyn Controller>,
    /// The initial congestion window to switch to if the round trip turns out to be long. Reset to
    /// `None` once the round trip is known.
    distant: Option<u64>,
    mtu: u16,
    /// When the first acknowledgement arrived. Only a few handshake packets were sent before that
    /// time.
    first_ack: Option<Instant>,
    /// A pending request to replace Cubic. Clones share it, because quinn gives out only clones.
    switches_to_bbr: Arc<AtomicBool>,
}

impl Controller for AfterFirstAck {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // Choose the initial congestion window at the second acknowledgement: at the first, quinn
        // has not measured the round trip yet. Only the small hello messages are sent between the
        // two acknowledgements.
        if *self.first_ack.get_or_insert(now) != now
            && let Some(window) = self.distant.take()
            && rtt.min() >= DISTANT_RTT
        {
            // The congestion window must hold at least two datagrams (RFC 9002, 7.2).
            self.inner = Box::new(Cubic::new(cubic_config(window.max(2 * u64::from(self.mtu))), now, self.mtu));
        }

        if self.switches_to_bbr.load(Ordering::Relaxed) {
            self.switches_to_bbr.store(false, Ordering::Relaxed);
            self.distant = None;
            self.inner = Box::new(Bbr::new(now, self.inner.window(), self.mtu));
        }

        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_packet_num_acked: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64) {
        if self.first_ack.is_some_and(|first_ack| sent >= first_ack) {
            self.inner.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { inner: self.inner.clone_box(), switches_to_bbr: self.switches_to_bbr.clone(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// A remote host counts as being in another data centre if the round trip is at least this long.
const DISTANT_RTT: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use super::*;

    impl AfterFirstAck {
        fn with(window: u64, first_ack: Option<Instant>, now: Instant) -> Self {
            let cubic = Cubic::new(CubicFactory::new(window, None).config, now, 1200);
            Self { inner: Box::new(cubic), distant: None, mtu: 1200, first_ack, switches_to_bbr: Arc::default() }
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
        after_first_ack.on_congestion_event(at(101), at(90), false, 1200);
        assert_eq!(after_first_ack.window(), 100_000);
        after_first_ack.on_congestion_event(at(300), at(200), false, 1200);
        assert_eq!(after_first_ack.window(), 70_000);
    }
}
