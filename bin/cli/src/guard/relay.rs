//! Forwards signals from `graven lock` to the guarded command, unless the command has already
//! received them.
//!
//! A service manager may send a signal to every process of a service, or only to `graven lock`. The
//! guard process can distinguish the two cases, because nobody has a reason to signal the guard
//! alone. If the guard receives a signal, then all processes received it, including the command.

use std::time::Duration;

use rustix::process::Signal;

/// Decides which of the signals that `graven lock` receives are forwarded to the command. If the
/// guard process received the same signal, the signal was sent to all processes, so it is not
/// forwarded.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// Signals that the guard process received itself, each with its arrival time.
    witnessed: Vec<TimedSignal>,
    /// Signals that `graven lock` received and that have not been forwarded yet, each with the time
    /// at which it will be forwarded.
    pending: Vec<TimedSignal>,
    /// The last signal that `graven lock` received and its arrival time, to detect duplicates.
    last: Option<TimedSignal>,
}

#[derive(Debug, Clone, Copy)]
struct TimedSignal {
    signal: Signal,
    at: Duration,
}

/// How long to wait before forwarding a signal to the command. If the guard process (the command's
/// supervisor) gets the same signal meanwhile, the command got it too, and it is not forwarded. The
/// delay is ample for a service manager, and for a script that signals one process after another.
pub(super) const WITNESS_WITHIN: Duration = Duration::from_millis(500);
/// How long the guard process remembers a received signal, in case `graven lock` later reports the
/// same signal.
const WITNESSED_FOR: Duration = Duration::from_secs(5);
/// A signal that repeats within this time counts as a single signal. For example, `timeout` signals
/// its child and then the child's process group.
const SAME_WITHIN: Duration = Duration::from_millis(100);
/// Maximum length of each list of signals in [`Relay`]. Further signals are dropped.
const WAITING_MAX: usize = 16;

impl Relay {
    /// Records a signal that the guard process received itself. In that case the command received
    /// the signal too, so any pending forwarding of that signal is cancelled.
    pub(super) fn witness(&mut self, signal: Signal, now: Duration) {
        if let Some(index) = self.pending.iter().position(|pending| pending.signal == signal) {
            self.pending.remove(index);
        } else if self.witnessed.len() < WAITING_MAX {
            self.witnessed.push(TimedSignal { signal, at: now });
        }
    }

    /// Records a signal that `graven lock` received, to be forwarded after `wait`.
    pub(super) fn got(&mut self, signal: Signal, wait: Duration, now: Duration) {
        let is_same = self.last.is_some_and(|last| last.signal == signal && now < last.at + SAME_WITHIN);
        self.last = Some(TimedSignal { signal, at: now });
        if !is_same && !self.has_reached_command(signal, now) && self.pending.len() < WAITING_MAX {
            self.pending.push(TimedSignal { signal, at: now + wait });
        }
    }

    /// Whether the guard process recently received `signal`, which implies that the command
    /// received it too. If so, the signal is removed from the list of received signals.
    pub(super) fn has_reached_command(&mut self, signal: Signal, now: Duration) -> bool {
        self.witnessed.retain(|witnessed| now < witnessed.at + WITNESSED_FOR);
        let Some(index) = self.witnessed.iter().position(|witnessed| witnessed.signal == signal) else { return false };
        self.witnessed.remove(index);
        true
    }

    /// Removes and returns a signal whose forwarding delay has passed.
    pub(super) fn due(&mut self, now: Duration) -> Option<Signal> {
        let index = self.pending.iter().position(|pending| pending.at <= now)?;
        Some(self.pending.remove(index).signal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(1_000_000 + ms)
    }

    #[test]
    fn a_signal_to_all_processes_is_not_passed_on_in_any_order() {
        let mut relay = Relay::default();
        relay.witness(Signal::TERM, at(0));
        relay.got(Signal::TERM, WITNESS_WITHIN, at(300));
        assert_eq!(relay.due(at(10_000)), None);
        relay.got(Signal::TERM, WITNESS_WITHIN, at(20_000));
        assert_eq!(relay.due(at(20_300)), None, "it waits for its copy");
        relay.witness(Signal::TERM, at(20_300));
        assert_eq!(relay.due(at(30_000)), None);
    }

    #[test]
    fn a_signal_to_one_process_is_passed_on_once() {
        let mut relay = Relay::default();
        relay.witness(Signal::INT, at(0));
        relay.got(Signal::TERM, WITNESS_WITHIN, at(0));
        relay.got(Signal::TERM, WITNESS_WITHIN, at(1));
        assert_eq!((relay.due(at(500)), relay.due(at(500))), (Some(Signal::TERM), None));
        relay.got(Signal::INT, Duration::ZERO, at(60_000));
        assert_eq!(relay.due(at(60_000)), Some(Signal::INT), "an old signal is no copy of it");
    }
}
