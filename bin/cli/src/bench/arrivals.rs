//! Generates random send times for a benchmark's calls, at a given average rate.
//!
//! Real callers do not coordinate, so their calls arrive at random times, and some overlap. Evenly
//! spaced calls would hide the queueing that this causes.

use std::time::Duration;

use rand::RngExt;

/// An endless, ascending series of arrival times, starting from 0. Each whole second contains
/// exactly `rate` arrivals, uniformly distributed. This is a Poisson process with a fixed count per
/// second.
pub(super) struct Arrivals<R> {
    rate: u64,
    rng: R,
    /// The number of arrivals generated so far.
    count: u64,
    /// How far into its second the previous arrival was, from 0 to 1.
    position: f64,
}

impl<R> Arrivals<R> {
    pub(super) fn new(rate: u64, rng: R) -> Arrivals<R> {
        Arrivals { rate, rng, count: 0, position: 0.0 }
    }
}

impl<R: RngExt> Iterator for Arrivals<R> {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let second = self.count / self.rate;
        let remaining = self.rate - self.count % self.rate;
        self.count += 1;
        if remaining == self.rate {
            self.position = 0.0;
        }

        // Draw the earliest of this second's remaining arrivals directly, as the minimum of
        // `remaining` uniform values. This avoids generating and sorting a list for each second.
        let share = 1.0 - self.rng.random::<f64>().powf(1.0 / remaining as f64);
        self.position += (1.0 - self.position) * share;

        let nanoseconds = ((self.position * 1e9) as u32).min(999_999_999);
        Some(Duration::new(second, nanoseconds))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn times(rate: u64, seconds: u64) -> Vec<Duration> {
        Arrivals::new(rate, StdRng::seed_from_u64(1)).take_while(|time| time.as_secs() < seconds).collect()
    }

    #[test]
    fn each_second_has_exactly_the_rate_in_ascending_order() {
        for rate in [1, 2, 500] {
            let times = times(rate, 10);

            assert!(times.is_sorted(), "rate {rate}");
            for second in 0..10 {
                assert_eq!(times.iter().filter(|time| time.as_secs() == second).count() as u64, rate);
            }
        }
    }

    #[test]
    fn the_pauses_are_distributed_exponentially() {
        let times = times(1000, 10);
        let shorter_than = |limit| times.windows(2).filter(|pair| pair[1] - pair[0] < limit).count();

        // The mean gap between arrivals is 1 ms. So the expected fraction of gaps is 1 - exp(-0.1)
        // below 100 µs, and 1 - exp(-1) below 1 ms.
        assert!((800..1100).contains(&shorter_than(Duration::from_micros(100))));
        assert!((6100..6500).contains(&shorter_than(Duration::from_millis(1))));
    }
}
