//! Exponential backoff, for this crate and those above it. Not a stable interface.

use std::time::Duration;

/// The pauses between retries, each twice as long as the previous one. Callers add their own
/// jitter.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    doublings: u32,
}

impl Backoff {
    /// A backoff whose pause starts at `first` and doubles up to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max, doublings: 0 }
    }

    /// Returns the pause before the next retry, and doubles the one after it.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.peek();
        self.doublings = self.doublings.saturating_add(1);
        pause
    }

    /// The pause that [`Backoff::next_pause`] would return.
    #[must_use]
    pub fn peek(&self) -> Duration {
        self.pause_after(self.doublings)
    }

    /// The initial pause, doubled `doublings` times and capped at the maximum. For callers that
    /// count their attempts themselves.
    #[must_use]
    pub fn pause_after(&self, doublings: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }

    /// Starts again with the first pause.
    pub fn reset(&mut self) {
        self.doublings = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_and_start_again_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(300));
        let pauses: Vec<u128> = (0..5).map(|_| backoff.next_pause().as_millis()).collect();
        assert_eq!(pauses, [50, 100, 200, 300, 300]);
        assert_eq!(backoff.pause_after(u32::MAX), Duration::from_millis(300));

        backoff.reset();
        assert_eq!(backoff.peek(), Duration::from_millis(50));
    }
}
