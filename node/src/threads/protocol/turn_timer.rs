//! Times each iteration ("turn") of the protocol thread's loop, and ends a turn that takes too
//! long.
//!
//! A long turn is reported with its CPU time, so that a busy or paused host is not mistaken for an
//! expensive input. Reading the CPU time needs a system call, so it is read only around long turns.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tracing::warn;

use crate::context::longest_turn::{LongestTurn, Recorder};

pub(super) struct TurnTimer {
    began: Instant,
    /// When the latest step of the current loop iteration ended.
    stepped: Instant,
    slowest: Step,
    /// The thread's CPU time, sampled at most [`PRECISION`] before the current loop iteration
    /// began.
    processor_before: Duration,
    processor_read_at: Instant,
    longest: Recorder,
    heartbeat: Duration,
    warned_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
struct Step {
    name: &'static str,
    took: Duration,
}

impl TurnTimer {
    pub(super) fn new(longest: &Arc<LongestTurn>, heartbeat: Duration) -> TurnTimer {
        let now = Instant::now();
        TurnTimer {
            began: now,
            stepped: now,
            slowest: Step::default(),
            processor_before: processor_time(),
            processor_read_at: now,
            longest: longest.recorder(),
            heartbeat,
            warned_at: None,
        }
    }

    pub(super) fn begin(&mut self) {
        self.began = Instant::now();
        self.stepped = self.began;
        self.slowest = Step::default();

        if self.began - self.processor_read_at > PRECISION {
            self.processor_before = processor_time();
            self.processor_read_at = self.began;
        }
    }

    /// Records the end of one step of the current loop iteration; `name` describes the step in
    /// warnings. Returns whether the iteration has time left for another input.
    pub(super) fn step(&mut self, name: &'static str) -> bool {
        let now = Instant::now();
        let took = now - std::mem::replace(&mut self.stepped, now);
        if took > self.slowest.took {
            self.slowest = Step { name, took };
        }
        now - self.began < INPUT_TIME
    }

    pub(super) fn end(&mut self) {
        self.step("proposing, sending and answering");
        let mut took = self.stepped - self.began;
        if took > PRECISION {
            took = took.min(processor_time().saturating_sub(self.processor_before));
        }
        self.longest.note(self.stepped, took);

        if took > self.heartbeat && self.warned_at.is_none_or(|at| self.stepped - at > WARN_EVERY) {
            self.warned_at = Some(self.stepped);
            warn!(
                "the protocol thread computed for {} ms in one turn, which delays heartbeats; its longest step was {}",
                took.as_millis(),
                self.slowest.name
            );
        }
    }
}

fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Time budget for handling inputs in one loop iteration. Any remaining inputs wait for the next
/// iteration.
const INPUT_TIME: Duration = Duration::from_millis(4);
/// The most by which the CPU time of a loop iteration is overestimated.
const PRECISION: Duration = Duration::from_millis(2);
const WARN_EVERY: Duration = Duration::from_secs(10);
