//! Cubic (RFC 9438), which is told only of the losses that congestion may have caused.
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
    /// The lost bytes beyond the tolerated share of the acknowledged ones: a leaky bucket.
    excess_loss_bytes: u64,
    /// When the window was last reduced. Packets from before say nothing about the new window.
    reduced: Option<Instant>,
    trial: Option<Trial>,
    pub(super) mtu: u16,
}

/// Consecutive reductions of the window that have left the round trip as it was.
///
/// A route that has become longer looks like a queue, but does not drain. So after
/// [`TRIAL_REDUCTIONS`] its round trip becomes the base, and slow start begins again. A base that
/// merely aged would also rise during a lasting queue, and hide it.
#[derive(Debug, Clone)]
struct Trial {
    reductions: u32,
    /// The longest round trip at one of the reductions, and the shortest since the first.
    longest: Duration,
    shortest: Duration,
}

impl TolerantCubic {
    pub(super) fn new(window: u64, now: Instant, mtu: u16) -> Self {
        let cubic = slow_start(window, now, mtu);
        Self { cubic, round_trips: RoundTrips::new(), excess_loss_bytes: 0, reduced: None, trial: None, mtu }
    }

    /// Takes in the round trip of an acknowledged packet.
    pub(super) fn on_round_trip(&mut self, now: Instant, sent: Instant, rtt: &RttEstimator) {
        if self.is_before_reduction(sent) {
            return;
        }

        // The smoothed round trip leaves out the receiver's delay of acknowledgements.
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

/// Tolerates a loss of 2 %, as BBRv2 does.
const ACKED_PER_TOLERATED_LOSS: u64 = 50;
/// Random loss of 1 % reaches this excess about once in a hundred thousand losses. A limit for each
/// round would not do: by chance, one round of 170 packets in eleven loses more than 2 %.
const EXCESS_LOSS_PACKETS: u64 = 10;
/// Three reductions leave a third of the window, which shortens any queue that it has caused.
const TRIAL_REDUCTIONS: u32 = 3;
