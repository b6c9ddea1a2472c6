//! Detects a queue on the path from the round trips of acknowledged packets.
//!
//! Only the shortest round trip of each *period* counts: a queue delays all packets, and jitter or
//! a busy host only some. A period lasts a round trip, and at least [`PERIOD_ACKS`]
//! acknowledgements. Source: HyStart++ (RFC 9406).

use std::time::{Duration, Instant};

#[derive(Debug, Clone)]
pub(super) struct RoundTrips {
    /// The baseline round-trip time, without queueing delay: the minimum since the route last
    /// became longer.
    base: Duration,
    period: Option<Period>,
    /// The minimum round-trip time of the last complete measurement period.
    recent: Option<Duration>,
}

#[derive(Debug, Clone)]
struct Period {
    began: Instant,
    last_ack: Instant,
    acks: u32,
    shortest: Duration,
}

impl RoundTrips {
    pub(super) fn new() -> Self {
        Self { base: Duration::MAX, period: None, recent: None }
    }

    /// Records the round-trip time of an acknowledged packet. Packets that one ACK covers have the
    /// same `now`, and so count as one acknowledgement.
    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, round_trip: Duration) {
        self.base = self.base.min(round_trip);

        let period = self.period.get_or_insert(Period { began: now, last_ack: now, acks: 1, shortest: round_trip });
        period.shortest = period.shortest.min(round_trip);
        period.acks = period.acks.saturating_add(u32::from(now != period.last_ack));
        period.last_ack = now;

        if sent >= period.began && period.acks > PERIOD_ACKS {
            self.recent = Some(period.shortest);
            self.period = None;
        }
    }

    /// Discards the recent samples after a reduction of the congestion window, which may have
    /// drained the queue that they show.
    pub(super) fn on_reduction(&mut self) {
        self.period = None;
        self.recent = None;
    }

    /// Sets a new baseline round-trip time, after the route has become longer.
    pub(super) fn rebase(&mut self, base: Duration) {
        self.base = base;
    }

    /// The shortest recent round trip, if it is far enough above the baseline to indicate a queue.
    /// Recent means in the current measurement period or in the one before.
    pub(super) fn queued(&self) -> Option<Duration> {
        let current = self.period.as_ref().map_or(Duration::MAX, |period| period.shortest);
        let shortest = self.recent?.min(current);
        is_queued(shortest, self.base).then_some(shortest)
    }
}

/// Whether `round_trip` is longer than `base` by more than noise.
pub(super) fn is_queued(round_trip: Duration, base: Duration) -> bool {
    round_trip.saturating_sub(base) > (base / 8).clamp(NOISE_MIN, NOISE_MAX)
}

/// Minimum number of acknowledgements in a measurement period. HyStart++ uses 8, but with that
/// value a jitter of 5 ms halved the throughput on a lossy path.
const PERIOD_ACKS: u32 = 16;
/// Lower bound of the extra delay that is tolerated as noise. Busy hosts add this much to a round
/// trip.
const NOISE_MIN: Duration = Duration::from_millis(1);
/// Upper bound of the extra delay that is tolerated as noise. It must be below 5 ms, because short
/// queues and active queue management allow no more delay than that.
const NOISE_MAX: Duration = Duration::from_millis(3);
