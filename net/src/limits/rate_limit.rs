//! Rate limits for events, bytes and log lines.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock::lock;

/// A token bucket that allows `per_second` events a second, and up to `burst` events at once after
/// an idle period.
#[derive(Debug, Clone)]
pub(crate) struct TokenBucket {
    per_second: f64,
    burst: f64,
    level: f64,
    at: Instant,
}

impl TokenBucket {
    pub(crate) fn new(per_second: u32, burst: u32, now: Instant) -> TokenBucket {
        let burst = f64::from(burst.max(1));
        TokenBucket { per_second: f64::from(per_second), burst, level: burst, at: now }
    }

    /// Refills the bucket for the time that has passed, and returns whether the bucket now holds a
    /// token.
    pub(crate) fn has_one(&mut self, now: Instant) -> bool {
        self.refill(now);
        self.level >= 1.0
    }

    fn refill(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        self.level = (self.level + passed * self.per_second).min(self.burst);
        self.at = self.at.max(now);
    }

    pub(crate) fn take(&mut self, now: Instant) -> bool {
        if !self.has_one(now) {
            return false;
        }
        self.level -= 1.0;
        true
    }

    /// Takes `count` tokens even if the bucket has fewer, for events that have already happened.
    /// The balance may go negative, but by at most one second's worth of tokens, because all users
    /// of the bucket must wait until it is positive again.
    pub(crate) fn force_take(&mut self, count: u32, now: Instant) {
        self.refill(now);
        self.level = (self.level - f64::from(count)).max(-self.per_second);
    }

    pub(crate) fn is_half_full(&mut self, now: Instant) -> bool {
        self.refill(now);
        self.level >= self.burst / 2.0
    }

    pub(crate) fn wait(&mut self, now: Instant) -> Duration {
        if self.has_one(now) {
            return Duration::ZERO;
        }
        Duration::try_from_secs_f64((1.0 - self.level) / self.per_second).unwrap_or(Duration::MAX)
    }

    pub(crate) fn is_full(&mut self, now: Instant) -> bool {
        self.has_one(now) && self.level >= self.burst
    }
}

/// A rate limit in bytes per second. Transfers that share one instance stay below the limit
/// together.
#[derive(Debug)]
pub struct RateLimit {
    bytes_per_second: u64,
    /// The time at which the bytes counted so far would have been transferred at the configured
    /// rate. The next caller waits until then.
    busy_until: Mutex<Instant>,
}

impl RateLimit {
    /// A limit of `bytes_per_second`; 0 means unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> RateLimit {
        RateLimit { bytes_per_second, busy_until: Mutex::new(Instant::now()) }
    }

    /// Waits until the rate allows `bytes` more to be transferred. Idle time earns no credit for a
    /// later burst.
    ///
    /// # Cancel safety
    /// If the future is dropped, the bytes still count against the rate.
    pub async fn pass(&self, bytes: usize) {
        let wait = self.take(bytes, Instant::now());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Counts `bytes` against the rate, and returns how long the caller must wait before it
    /// transfers them. For callers outside of tokio.
    #[must_use]
    pub fn take(&self, bytes: usize, now: Instant) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let nanos = u128::from(bytes as u64) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)).min(COST_MAX);
        let mut busy_until = lock(&self.busy_until);
        let begins = (*busy_until).max(now);
        *busy_until = begins + cost;
        begins.saturating_duration_since(now)
    }
}

/// Maximum delay that the rate limit imposes for one call. A rate misconfigured to a few bytes a
/// second must not hold up a shutdown.
const COST_MAX: Duration = Duration::from_secs(60);

/// Rate limit for log lines that remote hosts can cause. It allows an initial burst, then one line
/// a second.
#[derive(Debug)]
pub(crate) struct LogLimiter {
    state: Mutex<LogState>,
}

#[derive(Debug)]
struct LogState {
    bucket: TokenBucket,
    /// Number of lines suppressed since the last logged line.
    suppressed: u64,
}

impl Default for LogLimiter {
    fn default() -> LogLimiter {
        let bucket = TokenBucket::new(LINES_PER_SECOND, LINES_AT_ONCE, Instant::now());
        LogLimiter { state: Mutex::new(LogState { bucket, suppressed: 0 }) }
    }
}

impl LogLimiter {
    /// Returns `None` if the log line must be suppressed. Otherwise returns the number of lines
    /// suppressed since the last logged line.
    pub(crate) fn allow(&self) -> Option<u64> {
        let LogState { bucket, suppressed } = &mut *lock(&self.state);
        if bucket.take(Instant::now()) {
            return Some(std::mem::take(suppressed));
        }
        *suppressed += 1;
        None
    }
}

/// Sustained rate of log lines that remote hosts can cause. The first few lines tell an operator
/// what is wrong; repetitions must not fill the disk.
const LINES_PER_SECOND: u32 = 1;
const LINES_AT_ONCE: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_returns_the_time_until_the_next_token() {
        let now = Instant::now();
        let mut bucket = TokenBucket::new(4, 2, now);
        assert!(bucket.is_full(now) && bucket.take(now) && bucket.take(now) && !bucket.take(now));
        assert_eq!(bucket.wait(now), Duration::from_millis(250));
        assert!(bucket.take(now + Duration::from_millis(250)));
        assert!(!bucket.is_full(now + Duration::from_millis(500)) && bucket.is_full(now + Duration::from_secs(1)));
    }

    #[test]
    fn suppressed_lines_are_counted() {
        let limiter = LogLimiter::default();
        let written = (0..100).filter(|_| limiter.allow().is_some()).count();
        assert!((20..25).contains(&written), "{written}");
        limiter.state.lock().unwrap().bucket.level = 1.0;
        assert_eq!(limiter.allow(), Some(100 - written as u64));
    }

    #[test]
    fn unused_bytes_do_not_accumulate() {
        let limit = RateLimit::new(1000);
        let start = Instant::now() + Duration::from_secs(1);
        assert_eq!(limit.take(500, start), Duration::ZERO);
        assert_eq!(limit.take(500, start), Duration::from_millis(500));
        assert_eq!(limit.take(1, start + Duration::from_secs(10)), Duration::ZERO);
        assert_eq!(limit.take(1, start + Duration::from_secs(10)), Duration::from_millis(1));
        assert_eq!(RateLimit::new(0).take(usize::MAX, start), Duration::ZERO);
    }
}
