//! Detects a queue on the path from the round trips of acknowledged packets.
//!
//! Only the shortest round trip of each *period* counts: a queue delays all packets, and jitter or
//! a busy host only some. A period lasts a round trip, and at least [`PERIOD_ACKS`]
//! acknowledgements. Source: HyStart++ (RFC 9406).

use std::time::{Duration, Instant};

#[derive(Debug, Clone)]
pub(super) struct RoundTrips {
    /// The round trip without queues: the shortest since the route last became longer.
    base: Duration,
    period: Option<Period>,
    /// The shortest round trip of the last complete period.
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

    /// Takes in one packet. All packets of an acknowledgement have the same `now`.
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

    /// Forgets the queue, which a reduction of the window may have drained.
    pub(super) fn on_reduction(&mut self) {
        self.period = None;
        self.recent = None;
    }

    /// Replaces the round trip without queues, after the route has become longer.
    pub(super) fn rebase(&mut self, base: Duration) {
        self.base = base;
    }

    /// The shortest round trip since the last complete period began, if it shows a queue.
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

/// With the 8 of HyStart++, a jitter of 5 ms halved the throughput on a lossy path.
const PERIOD_ACKS: u32 = 16;
/// Hosts add this much to a round trip under load.
const NOISE_MIN: Duration = Duration::from_millis(1);
/// Below the 5 ms that short queues and active queue management allow.
const NOISE_MAX: Duration = Duration::from_millis(3);
