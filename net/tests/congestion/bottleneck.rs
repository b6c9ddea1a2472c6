//! A path with one drop-tail queue in the direction of the data, in simulated time.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Path {
    pub(crate) megabits: f64,
    pub(crate) round_trip_ms: f64,
    pub(crate) queue_ms: f64,
    /// Random loss, in both directions.
    pub(crate) loss_percent: f64,
    /// The longest extra delay of an acknowledgement, as on a busy host.
    pub(crate) jitter_ms: f64,
    /// Packets get an ECN mark if they wait this long.
    pub(crate) mark_ms: Option<f64>,
}

impl Path {
    /// A path without random loss, whose queue holds one round trip.
    pub(crate) fn new(megabits: f64, round_trip_ms: f64) -> Path {
        Path { megabits, round_trip_ms, queue_ms: round_trip_ms, loss_percent: 0.0, jitter_ms: 0.1, mark_ms: None }
    }
}

pub(crate) enum Fate {
    Arrives(Instant),
    Marked(Instant),
    /// The queue was full.
    Dropped,
    /// Lost at random, or larger than the MTU.
    Lost,
}

pub(crate) struct Bottleneck {
    pub(crate) path: Path,
    rng: StdRng,
    /// When the last queued packet has left the queue.
    busy_until: Instant,
    /// The arrival of the last acknowledgement, which later ones do not overtake.
    last_return: Instant,
}

impl Bottleneck {
    pub(crate) fn new(path: Path, seed: u64, now: Instant) -> Bottleneck {
        Bottleneck { path, rng: StdRng::seed_from_u64(seed), busy_until: now, last_return: now }
    }

    /// Sends a datagram in the direction of the data.
    pub(crate) fn forward(&mut self, now: Instant, payload_bytes: usize) -> Fate {
        let bytes = payload_bytes + HEADER_BYTES;
        if bytes > MTU || self.loses() {
            return Fate::Lost;
        }

        let wait = self.busy_until.saturating_duration_since(now);
        if wait > millis(self.path.queue_ms) {
            return Fate::Dropped;
        }

        self.busy_until = now + wait + millis(8.0 * bytes as f64 / (1000.0 * self.path.megabits));
        let arrival = self.busy_until + millis(self.path.round_trip_ms / 2.0);
        if self.path.mark_ms.is_some_and(|mark_ms| wait > millis(mark_ms)) {
            Fate::Marked(arrival)
        } else {
            Fate::Arrives(arrival)
        }
    }

    /// Sends a datagram in the direction of the acknowledgements, which has no queue.
    pub(crate) fn back(&mut self, now: Instant, payload_bytes: usize) -> Fate {
        if payload_bytes + HEADER_BYTES > MTU || self.loses() {
            return Fate::Lost;
        }

        let jitter_ms = self.rng.random_range(0.0..=self.path.jitter_ms);
        self.last_return = self.last_return.max(now + millis(self.path.round_trip_ms / 2.0 + jitter_ms));
        Fate::Arrives(self.last_return)
    }

    fn loses(&mut self) -> bool {
        self.rng.random_bool(self.path.loss_percent / 100.0)
    }
}

fn millis(ms: f64) -> Duration {
    Duration::from_secs_f64(ms / 1000.0)
}

const MTU: usize = 1500;
/// Those of IPv4 and UDP.
const HEADER_BYTES: usize = 28;
