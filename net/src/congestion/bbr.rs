//! Congestion control by BBR's model of a path: its bandwidth and its round trip without queues.
//!
//! The window is a multiple of their product, and losses do not change it. quinn paces by the
//! window alone, so BBR's cycle of pacing rates is left out. quinn's own `Bbr` never forgets its
//! shortest round trip, and so stays slow for good once a route has become longer.
//!
//! A *round* ends when a packet that was sent in it is acknowledged.

use std::any::Any;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quinn::congestion::Controller;
use quinn_proto::RttEstimator;

#[derive(Debug, Clone)]
pub(super) struct Bbr {
    mtu: u16,
    initial_window: u64,
    window: u64,
    round: Round,
    rounds: u64,
    /// Bytes per second in the last rounds that used the window. Their maximum is the bandwidth.
    rates: VecDeque<f64>,
    /// The shortest round trip since the queues were last drained.
    min_rtt: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    began: Instant,
    acked_bytes: u64,
    min_rtt: Duration,
    /// Whether the sender had enough data for the round's rate to say something about the path.
    uses_window: bool,
}

impl Round {
    fn new(began: Instant) -> Round {
        Round { began, acked_bytes: 0, min_rtt: Duration::MAX, uses_window: false }
    }
}

impl Bbr {
    pub(super) fn new(now: Instant, window: u64, mtu: u16) -> Bbr {
        Bbr {
            mtu,
            initial_window: window,
            window,
            round: Round::new(now),
            rounds: 0,
            rates: VecDeque::new(),
            min_rtt: Duration::MAX,
        }
    }

    fn acknowledge(&mut self, now: Instant, sent: Instant, bytes: u64) {
        self.round.acked_bytes += bytes;
        self.round.min_rtt = self.round.min_rtt.min(now - sent);

        if sent >= self.round.began && now > self.round.began {
            self.end_round(now);
        }
    }

    fn end_round(&mut self, now: Instant) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        self.rounds += 1;

        // Each cycle ends with rounds that drain the queues, and the last one measures the path.
        let phase = self.rounds % CYCLE_ROUNDS;
        self.min_rtt = if phase == 0 { round.min_rtt } else { self.min_rtt.min(round.min_rtt) };

        if round.uses_window {
            self.rates.truncate(RATE_ROUNDS - 1);
            self.rates.push_front(round.acked_bytes as f64 / (now - round.began).as_secs_f64());
        }
        let Some(bandwidth) = self.rates.iter().copied().reduce(f64::max) else { return };

        let window = if phase >= CYCLE_ROUNDS - DRAIN_ROUNDS {
            // Uses the latest rate. The maximum would leave a queue on a path that has just become
            // slower, and that queue would count towards the path's round trip.
            self.rates[0] * self.min_rtt.as_secs_f64() * DRAIN_GAIN
        } else {
            bandwidth * self.min_rtt.mul_f64(GAIN).max(self.min_rtt + ACK_DELAY).as_secs_f64()
        };
        let window = window as u64;

        // The first rounds include the idle time before the data, so their rates are too low.
        self.window = if self.rates.len() < STARTUP_ROUNDS { window.max(self.window) } else { window };
    }
}

impl Controller for Bbr {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _app_limited: bool, _: &RttEstimator) {
        self.acknowledge(now, sent, bytes);
    }

    fn on_end_acks(&mut self, _: Instant, in_flight: u64, app_limited: bool, _largest_acked: Option<u64>) {
        // A small window is acknowledged all at once, which leaves nothing in flight.
        let is_all_acked = !app_limited && self.round.acked_bytes >= self.window() / 2;
        self.round.uses_window |= in_flight >= self.window() / 2 || is_all_acked;
    }

    fn on_congestion_event(&mut self, _: Instant, _sent: Instant, is_persistent: bool, _lost_bytes: u64) {
        // All packets of several round trips were lost, so the model no longer describes the path.
        if is_persistent {
            self.rates.clear();
            self.window = self.window.min(self.initial_window);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
    }

    fn window(&self) -> u64 {
        self.window.max(PACKETS_MIN * u64::from(self.mtu))
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.initial_window
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// The window in bandwidth-delay products. The surplus finds more bandwidth, and fits into a
/// router's usual queue of one round trip.
const GAIN: f64 = 1.75;
const DRAIN_GAIN: f64 = 0.75;
/// On a short path, the window also covers the receiver's delay of acknowledgements.
const ACK_DELAY: Duration = Duration::from_millis(12);
/// Draining takes two rounds in 32, which costs about 1 % of the bandwidth.
const CYCLE_ROUNDS: u64 = 32;
const DRAIN_ROUNDS: u64 = 2;
const STARTUP_ROUNDS: usize = 3;
/// The length of BBR's filter for the bandwidth.
const RATE_ROUNDS: usize = 10;
/// BBR's smallest window.
const PACKETS_MIN: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1250;

    /// Sends through a queue without limit for 30 s. Returns the share of the link that was used in
    /// the last 10 s, and the longest round trip in that time.
    fn saturate(bbr: &mut Bbr, now: &mut Instant, megabits: u32, round_trip: Duration) -> (f64, Duration) {
        let packet_time = Duration::from_millis(10) / megabits;
        let measured = *now + Duration::from_secs(20)..*now + Duration::from_secs(30);
        let mut in_flight = VecDeque::new();
        let mut busy_until = *now;
        let mut round_trips = Vec::new();

        while *now < measured.end {
            while (in_flight.len() as u64) < bbr.window() / PACKET_BYTES {
                busy_until = busy_until.max(*now) + packet_time;
                in_flight.push_back(*now..busy_until + round_trip);
            }

            let flight = in_flight.pop_front().expect("the window is never empty");
            *now = flight.end;
            bbr.acknowledge(*now, flight.start, PACKET_BYTES);
            bbr.on_congestion_event(*now, flight.start, false, PACKET_BYTES);
            bbr.on_end_acks(*now, in_flight.len() as u64 * PACKET_BYTES, false, None);
            round_trips.extend(measured.contains(now).then(|| flight.end - flight.start));
        }

        let share = round_trips.len() as f64 * packet_time.as_secs_f64() / 10.0;
        (share, round_trips.into_iter().max().unwrap_or_default())
    }

    #[test]
    fn the_window_follows_a_changing_path_in_spite_of_losses() {
        let mut now = Instant::now();
        let mut bbr = Bbr::new(now, 256 << 10, PACKET_BYTES as u16);

        for (megabits, round_trip_ms) in [(20, 1), (20, 80), (5, 80), (50, 20)] {
            let round_trip = Duration::from_millis(round_trip_ms);
            let (share, longest) = saturate(&mut bbr, &mut now, megabits, round_trip);

            assert!(share > 0.95, "{share} of {megabits} Mbit/s at {round_trip:?}");
            assert!(longest < 2 * (round_trip + ACK_DELAY), "queues of {longest:?} at {round_trip:?}");
        }
    }
}
