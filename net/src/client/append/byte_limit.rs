//! How many bytes a lane may have in flight.
//!
//! The limit is what the cluster acknowledges in a few of its shortest answer times. Less would
//! leave slow disks and long paths idle. More would only queue, ahead of the client's other
//! appends.

use std::time::Duration;

/// The limit never falls below this size, unless the configuration asks for less.
const BYTES_MIN: usize = 4 << 20;
/// A lone append waits for one sync. Under load it first waits for the sync that is in progress, so
/// twice its answer time would only keep the rate, and this lets it grow.
const ANSWER_TIMES: f64 = 4.0;

#[derive(Debug)]
pub(super) struct ByteLimit {
    bytes: usize,
    max_bytes: usize,
    shortest_answer: Duration,
}

impl ByteLimit {
    pub(super) fn new(max_bytes: usize) -> ByteLimit {
        let max_bytes = max_bytes.max(1);
        ByteLimit { bytes: BYTES_MIN.min(max_bytes), max_bytes, shortest_answer: Duration::MAX }
    }

    /// Takes the answer time of an append that had `bytes` in flight, including its own.
    pub(super) fn on_ack(&mut self, bytes: usize, took: Duration) {
        self.shortest_answer = self.shortest_answer.min(took);

        // With few bytes in flight, the rate is that of the callers and not of the path.
        if bytes >= BYTES_MIN / 2 && !took.is_zero() {
            let covering = bytes as f64 * ANSWER_TIMES * self.shortest_answer.div_duration_f64(took);
            let smoothed = (7.0 * self.bytes as f64 + covering) / 8.0;
            self.bytes = (smoothed as usize).max(BYTES_MIN).min(self.max_bytes);
        }
    }

    /// Forgets the answer times, because the next leader may be farther away.
    pub(super) fn on_new_path(&mut self) {
        self.shortest_answer = Duration::MAX;
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The limit in MiB of a writer that always has more to send.
    fn settled_mib(delay_ms: f64, mib_per_ms: f64) -> usize {
        let mut limit = ByteLimit::new(32 * MIB);
        limit.on_ack(100, Duration::from_secs_f64(delay_ms / 1e3));
        for _ in 0..200 {
            let took_ms = (2.0 * delay_ms).max((limit.bytes() / MIB) as f64 / mib_per_ms);
            limit.on_ack(limit.bytes(), Duration::from_secs_f64(took_ms / 1e3));
        }
        limit.bytes() / MIB
    }

    #[test]
    fn the_limit_covers_the_path_within_its_bounds() {
        assert_eq!(settled_mib(0.5, 0.3), 4, "a fast disk");
        assert_eq!(settled_mib(10.0, 0.001), 4, "a slow link");
        assert!((11..=13).contains(&settled_mib(10.0, 0.3)), "slow syncs");
        assert_eq!(settled_mib(100.0, 1.0), 32, "a long and wide path");
    }
}
