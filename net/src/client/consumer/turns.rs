//! Gives the client's tasks time to run between two records.
//!
//! A buffered record is returned without a wait. On a runtime with one thread, a handler that
//! blocks would therefore keep the cursor from moving, and the connections from answering.

use std::time::Duration;

/// How long the program may run without a turn for other tasks.
const TURN_EVERY: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Turns {
    due: Duration,
}

impl Turns {
    pub(super) fn new() -> Turns {
        Turns { due: coarse_now() + TURN_EVERY }
    }

    /// The time since the last turn, if another one is due.
    #[inline]
    pub(super) fn overdue(&self) -> Option<Duration> {
        let now = coarse_now();
        (now >= self.due).then(|| now - self.due + TURN_EVERY)
    }

    pub(super) fn on_turn(&mut self) {
        *self = Turns::new();
    }
}

/// A clock that ticks every few milliseconds, and is cheap enough to read for each record.
#[cfg(target_os = "linux")]
#[inline]
fn coarse_now() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::MonotonicCoarse).try_into().unwrap_or_default()
}

#[cfg(not(target_os = "linux"))]
fn coarse_now() -> Duration {
    crate::client::since_boot()
}
