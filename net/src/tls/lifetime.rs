//! Schedules for a certificate that nears its expiry: when to warn, when to open new connections,
//! and when to drain old ones. The times scale with the certificate's lifetime, so they suit a
//! lifetime of two minutes as well as one of two years.

use super::UnixTime;

/// The first and the last second in which a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Dates {
    pub not_before: UnixTime,
    pub not_after: UnixTime,
}

impl Dates {
    /// The length of the lifetime.
    #[must_use]
    pub fn seconds(self) -> i64 {
        self.not_after.0.saturating_sub(self.not_before.0)
    }

    /// Whether the renewal is overdue: less than a quarter of the lifetime is left, and less than
    /// 30 days. Tools such as cert-manager renew when a third is left.
    #[must_use]
    pub fn is_ending(self, now: UnixTime) -> bool {
        self.not_after.0.saturating_sub(now.0) < (self.seconds() / 4).min(WARNING_SECONDS_MAX)
    }
}

/// The time of the next attempt to replace a connection whose certificates expire at `ends`. Only a
/// handshake shows whether the other side has a new certificate, so the attempts become more
/// frequent as the expiry nears.
pub(crate) fn next_renewal(ends: UnixTime) -> UnixTime {
    let now = UnixTime::now();
    UnixTime(now.0 + part(ends.0.saturating_sub(now.0), 25..40))
}

/// When to close a connection that was just replaced, and whose certificates expire at `ends`.
/// Requests in flight may finish until the returned time.
pub(crate) fn retirement(ends: UnixTime) -> UnixTime {
    UnixTime((ends.0 - 1).min(UnixTime::now().0 + DRAIN_SECONDS_MAX))
}

/// The schedule for ending an HTTP or Kafka connection before one of its certificates expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drain {
    /// After this time, the connection is closed as soon as that interrupts no request.
    pub begins: UnixTime,
    /// After this time, the connection accepts no new requests.
    pub closes: UnixTime,
    /// After this time, the connection is closed even if requests are in flight.
    pub ends: UnixTime,
}

impl Drain {
    /// The schedule of a connection without certificates.
    pub const NEVER: Drain = Drain { begins: UnixTime::NEVER, closes: UnixTime::NEVER, ends: UnixTime::NEVER };

    /// The schedule of a new connection whose certificates last until `ends`. It is partly random,
    /// so that clients do not all reconnect at once.
    #[must_use]
    pub fn before(ends: UnixTime) -> Drain {
        let margin = (ends.0.saturating_sub(UnixTime::now().0) / 2).clamp(0, DRAIN_SECONDS_MAX);
        Drain { begins: UnixTime(ends.0 - part(margin, 70..101)), closes: UnixTime(ends.0 - margin / 2), ends }
    }
}

/// A random fraction of `seconds`, rounded up. The percentage is drawn from the range `percent`.
fn part(seconds: i64, percent: std::ops::Range<i64>) -> i64 {
    seconds.max(0).saturating_mul(rand::random_range(percent)).saturating_add(99) / 100
}

const WARNING_SECONDS_MAX: i64 = 30 * 86_400;
/// Maximum time for draining a connection. It is twice the longest wait of a long poll.
const DRAIN_SECONDS_MAX: i64 = 120;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_begin_in_the_last_quarter_and_the_last_month() {
        const DAY: i64 = 86_400;
        for (life, warning) in [(120, 30), (DAY, DAY / 4), (90 * DAY, 90 * DAY / 4), (730 * DAY, 30 * DAY)] {
            let dates = Dates { not_before: UnixTime(0), not_after: UnixTime(life) };
            assert!(!dates.is_ending(UnixTime(life - warning)), "{life}");
            assert!(dates.is_ending(UnixTime(life - warning + 1)) && dates.is_ending(UnixTime(2 * life)), "{life}");
        }
    }

    #[test]
    fn the_steps_of_a_drain_are_in_order() {
        for left in [-5, 0, 1, 2, 3, 10, 120, 86_400, 1 << 40] {
            let ends = UnixTime(UnixTime::now().0 + left);
            let drain = Drain::before(ends);
            assert!(drain.begins <= drain.closes && drain.closes <= ends, "{left}: {drain:?}");
            assert!(ends.0 - drain.begins.0 <= (left / 2).clamp(0, DRAIN_SECONDS_MAX), "{left}: {drain:?}");
        }
    }
}
