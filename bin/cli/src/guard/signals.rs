//! Signals that are forwarded to a guarded command.

use graven_node::internals::ProcessStat;
use rustix::process::Signal;
use tokio::signal::unix::{Signal as Stream, SignalKind};

use super::super::context::{hangup, listen, next_hangup};
use super::super::error::CliResult;

/// Catches the signals that ask a process to end.
///
/// If this process was started with `nohup`, SIGHUP stays ignored, both here and in the guarded
/// command.
#[derive(Debug)]
pub(super) struct CaughtSignals {
    interrupt: Stream,
    terminate: Stream,
    hangup: Option<Stream>,
}

impl CaughtSignals {
    /// Installs the signal handlers. Must be called inside a Tokio runtime.
    pub(super) fn install() -> CliResult<CaughtSignals> {
        Ok(CaughtSignals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: hangup()?,
        })
    }

    /// Waits for the next SIGINT, SIGTERM or SIGHUP.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            () = next_hangup(&mut self.hangup) => Signal::HUP,
        }
    }

    /// Waits for the next signal of this kind. Never resolves for a signal that is not caught.
    pub(super) async fn next_of(&mut self, signal: Signal) {
        match signal {
            Signal::INT => drop(self.interrupt.recv().await),
            Signal::TERM => drop(self.terminate.recv().await),
            Signal::HUP => next_hangup(&mut self.hangup).await,
            _ => std::future::pending().await,
        }
    }
}

/// Whether this process is in the foreground of a terminal. If so, the terminal sends this process
/// signals such as SIGINT.
pub(super) fn is_in_foreground() -> bool {
    ProcessStat::read("self").is_some_and(|stat| stat.group == stat.foreground_group)
}

pub(super) fn name_of(signal: Signal) -> &'static str {
    match signal {
        Signal::INT => "SIGINT",
        Signal::TERM => "SIGTERM",
        Signal::HUP => "SIGHUP",
        _ => "a signal",
    }
}
