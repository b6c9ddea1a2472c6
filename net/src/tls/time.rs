//! The time format of certificates.

use std::fmt;
use std::time::Duration;

use crate::wall_clock::since_epoch;

/// Seconds since 1970, printed as RFC 3339 in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixTime(pub i64);

impl UnixTime {
    /// A time that never passes.
    pub const NEVER: UnixTime = UnixTime(i64::MAX);

    /// The current time by this host's clock, rounded down to whole seconds.
    #[must_use]
    pub fn now() -> Self {
        Self(i64::try_from(since_epoch().as_secs()).unwrap_or(i64::MAX))
    }

    /// Waits until this time has passed, by this host's clock.
    pub async fn passed(self) {
        let over = Duration::from_secs(u64::try_from(self.0).map_or(0, |seconds| seconds + 1));
        loop {
            let left = over.saturating_sub(since_epoch());
            if left.is_zero() {
                return;
            }
            // Sleep for at most a minute, then read the wall clock again: a timer does not notice
            // when the clock is changed.
            tokio::time::sleep(left.min(Duration::from_secs(60))).await;
        }
    }
}

impl From<UnixTime> for rustls::pki_types::UnixTime {
    fn from(time: UnixTime) -> Self {
        Self::since_unix_epoch(Duration::from_secs(u64::try_from(time.0).unwrap_or(0)))
    }
}

impl fmt::Display for UnixTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `time` ends at the year 9999, but the calendar repeats every 400 years.
        const CYCLE_SECONDS: i64 = 146_097 * 86_400;
        let in_cycle = time::OffsetDateTime::UNIX_EPOCH + time::Duration::seconds(self.0.rem_euclid(CYCLE_SECONDS));

        let year = i64::from(in_cycle.year()) + 400 * self.0.div_euclid(CYCLE_SECONDS);
        let month = u8::from(in_cycle.month());
        let day = in_cycle.day();
        let (hour, minute, second) = in_cycle.to_hms();
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_time_prints_as_rfc_3339() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_704_067_199, "2023-12-31T23:59:59Z"),
            (4_102_444_800, "2100-01-01T00:00:00Z"),
            (i64::MAX, "292277026596-12-04T15:30:07Z"),
            (-1, "1969-12-31T23:59:59Z"),
        ] {
            assert_eq!(UnixTime(seconds).to_string(), text);
        }
    }
}
