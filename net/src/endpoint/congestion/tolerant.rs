//! Cubic (RFC 9438) behind a filter that passes on only the losses that congestion may have caused.
//!
//! | event | reduces the window |
//! |---|---|
//! | an ECN mark, or persistent congestion | yes |
//! | a loss while more than 2 % of the bytes are lost | yes |
//! | a loss while the round trip shows a queue | yes, but see [`Trial`] |
//! | any other loss | no: it is taken for random |

use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use super::round_trips::{RoundTrips, is_queued};

#[derive(Debug, Clone)]
pub(super) struct TolerantCubic {
    pub(super) cubic: Cubic,
    round_trips: RoundTrips,
    /// Lost bytes in excess of the tolerated loss rate. A leaky bucket: losses fill it, and
    /// acknowledged bytes drain it.
    excess_loss_bytes: u64,
    /// When the congestion window was last reduced. Packets sent earlier are ignored, because they
    /// say nothing about the new window.
    reduced: Option<Instant>,
    trial: Option<Trial>,
    pub(super) mtu: u16,
}

/// A test of whether a longer round trip is a queue or a longer route. It counts consecutive
/// reductions of the congestion window that have not changed the round trip.
///
/// A queue drains when the window shrinks, and a longer route does not. So after
/// [`TRIAL_REDUCTIONS`] reductions, the longer round trip becomes the baseline, and slow start
/// begins again. Letting the baseline expire with time would not work: it would also rise during a
/// lasting queue, and hide that queue.
#[derive(Debug, Clone)]
struct Trial {
    reductions: u32,
    /// The longest round trip seen at any of these reductions of the congestion window.
    longest: Duration,
    /// The shortest round trip of all samples since the first of these reductions.
    shortest: Duration,
}

impl TolerantCubic {
    pub(super) fn new(window: u64, now: Instant, mtu: u16) -> Self {
        let cubic = slow_start(window, now, mtu);
        Self { cubic, round_trips: RoundTrips::new(), excess_loss_bytes: 0, reduced: None, trial: None, mtu }
    }

    /// Records the round-trip time of an acknowledged packet.
    pub(super) fn on_round_trip(&mut self, now: Instant, sent: Instant, rtt: &RttEstimator) {
        if self.is_before_reduction(sent) {
            return;
        }

        // The sample is capped at the smoothed round-trip time, which excludes the receiver's ACK
        // delay.
        let round_trip = now.saturating_duration_since(sent).min(rtt.get());
        self.round_trips.on_ack(now, sent, round_trip);
        if let Some(trial) = &mut self.trial {
            trial.shortest = trial.shortest.min(round_trip);
        }
    }

    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.excess_loss_bytes = self.excess_loss_bytes.saturating_sub(bytes / ACKED_PER_TOLERATED_LOSS);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    /// Handles a loss or an ECN mark, and reduces the window if congestion is the likely cause.
    /// `lost_bytes` is 0 for an ECN mark.
    pub(super) fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if self.is_before_reduction(sent) {
            return;
        }

        let excess_max = EXCESS_LOSS_PACKETS * u64::from(self.mtu);
        self.excess_loss_bytes = self.excess_loss_bytes.saturating_add(lost_bytes).min(excess_max);

        if lost_bytes == 0 || is_persistent || self.excess_loss_bytes == excess_max {
            self.trial = None;
            self.reduce(now, sent, is_persistent, lost_bytes);
        } else if let Some(round_trip) = self.round_trips.queued() {
            self.on_queued_loss(now, sent, lost_bytes, round_trip);
        }
    }

    pub(super) fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn on_queued_loss(&mut self, now: Instant, sent: Instant, lost_bytes: u64, round_trip: Duration) {
        let steady = self.trial.take().filter(|trial| !is_queued(trial.longest.max(round_trip), trial.shortest));
        let trial = steady.unwrap_or(Trial { reductions: 0, longest: round_trip, shortest: round_trip });

        if trial.reductions == TRIAL_REDUCTIONS {
            self.round_trips.rebase(trial.shortest);
            self.cubic = slow_start(self.cubic.window(), now, self.mtu);
        } else {
            self.trial =
                Some(Trial { reductions: trial.reductions + 1, longest: trial.longest.max(round_trip), ..trial });
            self.reduce(now, sent, false, lost_bytes);
        }
    }

    fn reduce(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.reduced = Some(now);
        self.round_trips.on_reduction();
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn is_before_reduction(&self, sent: Instant) -> bool {
        self.reduced.is_some_and(|reduced| sent <= reduced)
    }
}

fn slow_start(window: u64, now: Instant, mtu: u16) -> Cubic {
    let mut config = CubicConfig::default();
    config.initial_window(window);
    Cubic::new(Arc::new(config), now, mtu)
}

/// One lost byte is tolerated for this many acknowledged bytes. That is a loss rate of 2 %, as in
/// BBRv2.
const ACKED_PER_TOLERATED_LOSS: u64 = 50;
/// How many packets may be lost beyond the tolerated rate before the window is reduced. A random
/// loss of 1 % reaches this limit about once in 100,000 losses. A limit per round trip would
/// trigger too often: with 170 packets each, one round trip in eleven loses more than 2 % by
/// chance.
const EXCESS_LOSS_PACKETS: u64 = 10;
/// How often the window is reduced before a longer round trip is attributed to a longer route.
/// Three reductions leave a third of the window, which would shorten any queue that this connection
/// has caused.
const TRIAL_REDUCTIONS: u32 = 3;
