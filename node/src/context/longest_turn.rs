//! Tracks the longest turn (loop iteration) of the protocol thread in the last minute.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use graven_net::lock::lock;

/// The protocol thread's longest loop iteration in each recent second, oldest first.
#[derive(Debug, Default)]
pub(crate) struct LongestTurn(Mutex<VecDeque<Second>>);

#[derive(Debug, Clone, Copy)]
struct Second {
    began: Instant,
    longest: Duration,
}

impl LongestTurn {
    pub(crate) fn recorder(self: &Arc<LongestTurn>) -> Recorder {
        Recorder { shared: Arc::clone(self), current: None }
    }

    pub(crate) fn in_minute_before(&self, now: Instant) -> Duration {
        let seconds = self.seconds();
        let recent = seconds.iter().filter(|second| now.saturating_duration_since(second.began) <= MINUTE);
        recent.map(|second| second.longest).max().unwrap_or_default()
    }

    fn seconds(&self) -> MutexGuard<'_, VecDeque<Second>> {
        lock(&self.0)
    }
}

/// Records the protocol thread's loop iterations in a [`LongestTurn`]. It takes the lock only for
/// the longest iteration so far in the current second.
pub(crate) struct Recorder {
    shared: Arc<LongestTurn>,
    current: Option<Second>,
}

impl Recorder {
    pub(crate) fn note(&mut self, now: Instant, took: Duration) {
        let current = self.current.filter(|second| now - second.began < Duration::from_secs(1));
        if current.is_some_and(|second| took <= second.longest) {
            return;
        }

        let second = Second { began: current.map_or(now, |second| second.began), longest: took };
        self.current = Some(second);

        let mut seconds = self.shared.seconds();
        seconds.retain(|earlier| earlier.began != second.began && now - earlier.began <= MINUTE);
        seconds.push_back(second);
    }
}

const MINUTE: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_turn_is_reported_for_a_minute() {
        let longest = Arc::new(LongestTurn::default());
        let mut recorder = longest.recorder();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);

        for (ms, took_ms) in [(0, 1), (10, 30), (20, 2), (5_000, 7), (5_010, 3)] {
            recorder.note(at(ms), Duration::from_millis(took_ms));
        }

        let reported = [6_000, 61_000, 66_000].map(|ms| longest.in_minute_before(at(ms)).as_millis());
        assert_eq!(reported, [30, 7, 0]);
    }
}
