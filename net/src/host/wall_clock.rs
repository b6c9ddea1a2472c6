//! This host's wall clock, for this crate and the graven crates that depend on it. Not a stable
//! interface.

use std::time::{Duration, SystemTime};

/// The time since 1970; zero if the clock shows an earlier time.
#[inline]
#[must_use]
pub fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// [`since_epoch`] in milliseconds.
#[inline]
#[must_use]
pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
