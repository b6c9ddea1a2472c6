//! `graven guard`: the process that starts the user's command, and terminates the command before
//! the lock expires.

use std::io::Write as _;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::Args;
use graven_net::client::since_boot;
use rustix::process::{Signal, getpid, kill_process_group, setsid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use super::super::Global;
use super::super::context::block_on_this_thread;
use super::super::error::{CliResult, Failure};
use super::super::out::printable;
use super::hold::SessionKeepAlive;
use super::link::{GuardEnd, Notice, Report, Sent};
use super::members::{Process, ProcessSet, Scope, identity};
use super::relay::{Relay, WITNESS_WITHIN};
use super::signals::{CaughtSignals, name_of};

/// Run a command and end it before its lock expires (started by `graven lock` and `graven elect`)
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Guard {
    /// How long the session lasts after its last renewal
    #[arg(long, value_name = "MILLISECONDS")]
    ttl_ms: u64,
    /// The id of the session that holds the command's lock
    #[arg(long, value_name = "ID")]
    session: u64,
    /// The command
    #[arg(last = true, required = true)]
    command: Vec<std::ffi::OsString>,
}

impl Guard {
    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        // `setsid` fails only for a process group leader, and a new child process is never a group
        // leader.
        setsid().map_err(|cause| Failure::internal(format!("cannot begin a process group: {cause}")))?;
        let failed = |cause: std::io::Error| Failure::internal(format!("stdin is not the socket of graven: {cause}"));
        let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned().map_err(failed)?);
        let (link, stdin, until) = GuardEnd::begin(socket).map_err(failed)?;
        block_on_this_thread(global, self.guard(global, link, stdin, until))
    }

    async fn guard(&self, global: &Global, mut link: GuardEnd, stdin: OwnedFd, until: Duration) -> CliResult<ExitCode> {
        // Signals to the process group are meant for the command, so the guard process catches them
        // to avoid being terminated. The command does not inherit these handlers.
        let signals = CaughtSignals::install()?;
        let _others = [SignalKind::quit(), SignalKind::user_defined1(), SignalKind::user_defined2()].map(signal);

        let ttl = Duration::from_millis(self.ttl_ms);
        if until.saturating_sub(since_boot()) < ttl / WARNED_AT {
            link.report(Report::Lost);
            return Ok(ExitCode::FAILURE);
        }

        let mut command = self.command.iter();
        let program = command.next().map_or_else(Default::default, Clone::clone);
        let mut command = match Command::new(program).args(command).stdin(stdin).spawn() {
            Ok(command) => command,
            Err(cause) => {
                let cause = cause.raw_os_error().and_then(|cause| u8::try_from(cause).ok()).unwrap_or_default();
                link.report(Report::NotStarted(cause));
                return Ok(ExitCode::FAILURE);
            }
        };
        if let Some(process) = command.id().and_then(|id| identity(i32::try_from(id).ok()?)) {
            link.report(Report::Started(process));
        }

        let mut watch = Watch {
            ttl,
            until,
            link,
            signals,
            relay: Relay::default(),
            members: ProcessSet::of(getpid()),
            is_lost: false,
            warning: LockWarning::default(),
        };
        let (status, hold) = watch.run(&mut command, || SessionKeepAlive::begin(global, self.session, ttl)).await;
        watch.link.report(Report::Ended(status));
        if let Some(hold) = hold {
            hold.end().await;
        }

        // Without /proc, leftover processes cannot be listed. Kills the whole process group
        // instead, including this process.
        if watch.members.alive(Scope::Group).is_none() {
            end_group(Signal::KILL);
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The state of the guard process while it supervises the user's command and watches the lock's
/// deadline.
struct Watch {
    ttl: Duration,
    /// The deadline of the session, as last reported by `graven lock`.
    until: Duration,
    link: GuardEnd,
    signals: CaughtSignals,
    relay: Relay,
    members: ProcessSet,
    /// Whether the command was told to end because its lock is about to be lost.
    is_lost: bool,
    warning: LockWarning,
}

impl Watch {
    /// Supervises the command until none of its processes is left. Returns its exit status, and the
    /// task that renews the session if the guard process had to start such a task.
    async fn run(
        &mut self,
        command: &mut Child,
        hold: impl Fn() -> SessionKeepAlive,
    ) -> (u8, Option<SessionKeepAlive>) {
        let mut status = None;
        let mut held = None;
        loop {
            tokio::select! {
                ended = command.wait(), if status.is_none() => status = Some(ended.map_or(1, exit_code)),
                signal = self.signals.next() => self.relay.witness(signal, since_boot()),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }

            // Reads the clock before receiving the newest deadline. In the other order, a
            // suspension between the two steps could pair a stale deadline with a fresh time and
            // wrongly kill the command.
            let now = since_boot();
            self.receive(now);
            let left = self.until.saturating_sub(now);
            if self.link.is_alone || left < self.ttl / WARNED_AT {
                held.get_or_insert_with(&hold);
                if status.is_none() && !self.is_lost {
                    self.lose(now).await;
                }
            } else {
                // The session has enough time left, so the lock is not lost. An overdue renewal may
                // have succeeded after all.
                self.is_lost = false;
            }

            if status.is_none() {
                while let Some(signal) = self.relay.due(now) {
                    self.pass_on(signal).await;
                }
            }

            // Kill the command's processes when the lock is about to expire. Also kill them when
            // the command has exited, because leftover child processes would otherwise keep running
            // without the lock.
            if status.is_some() || left < self.ttl / KILLED_AT {
                let scope = if self.is_lost { Scope::All } else { Scope::Group };
                match (self.members.kill(scope), status) {
                    (None, None) => end_group(Signal::KILL),
                    (None, Some(status)) => return (status, held),
                    (Some(rest), Some(status)) if rest.is_empty() => return (status, held),
                    (Some(rest), _) => {
                        self.warning.about(&rest, held.as_ref().is_some_and(SessionKeepAlive::is_over), now)
                    }
                }
            }
        }
    }

    fn receive(&mut self, now: Duration) {
        for notice in self.link.receive() {
            match notice {
                Notice::Until(until) => self.until = until,
                Notice::Got(signal, Sent::ByTerminal) => self.relay.got(signal, Duration::ZERO, now),
                Notice::Got(signal, Sent::Unknown) => self.relay.got(signal, WITNESS_WITHIN, now),
            }
        }
    }

    /// Tells the command to end, because its lock expires soon.
    async fn lose(&mut self, now: Duration) {
        self.is_lost = true;
        self.link.report(Report::Lost);
        // Avoid sending the command a second SIGTERM: `graven lock` may have died from a SIGTERM
        // that was sent to all processes, including the command.
        if !self.relay.has_reached_command(Signal::TERM, now) {
            self.members.signal_outside(Signal::TERM);
            self.signal_group(Signal::TERM).await;
        }
        let protected = self.protected();
        self.warning.about(&protected, false, now);
    }

    async fn pass_on(&mut self, signal: Signal) {
        self.signal_group(signal).await;
        if let Some(process) = self.protected().first() {
            warn(&format!(
                "cannot pass {} on to {}, which runs as another user",
                name_of(signal),
                process_text(process)
            ));
        }
    }

    async fn signal_group(&mut self, signal: Signal) {
        end_group(signal);
        // The guard process is a member of the signalled process group, so it receives the signal
        // too. Discard that signal, which would otherwise look as if another process had sent it.
        let _ = tokio::time::timeout(POLL_INTERVAL, self.signals.next_of(signal)).await;
    }

    /// The command's processes that the guard is not permitted to signal.
    fn protected(&mut self) -> Vec<Process> {
        let members = self.members.alive(Scope::All).unwrap_or_default();
        members.into_iter().filter(Process::is_protected).collect()
    }
}

/// Prints rate-limited warnings about processes that cannot be killed and so keep the lock held.
#[derive(Debug, Default)]
pub(super) struct LockWarning {
    /// When the guard process first noticed a process that survived being killed.
    since: Option<Duration>,
    last: Option<PrintedWarning>,
}

#[derive(Debug, Clone, Copy)]
struct PrintedWarning {
    at: Duration,
    /// Whether the printed warning said that the lock's session has ended.
    is_over: bool,
}

impl LockWarning {
    pub(super) fn about(&mut self, processes: &[Process], is_over: bool, now: Duration) {
        let Some(first) = processes.iter().find(|process| process.is_protected()).or(processes.first()) else { return };
        let since = *self.since.get_or_insert(now);
        let is_repeat = self.last.is_some_and(|last| last.is_over == is_over && now < last.at + WARNING_INTERVAL);
        // Does not warn right away about a killed process, which needs a moment to exit.
        if is_repeat || !first.is_protected() && now < since + ENDS_WITHIN {
            return;
        }

        self.last = Some(PrintedWarning { at: now, is_over });
        let why = if first.is_protected() { "runs as another user" } else { "does not end" };
        let lock = if is_over {
            "the session is over, and others may hold its locks beside it"
        } else {
            "its lock is kept as long as it runs"
        };
        let text = process_text(first);
        let pid = first.id.pid;
        warn(&format!("{text} {why} and cannot be ended from here: {lock}; end it with `sudo kill {pid}`"));
    }
}

fn process_text(process: &Process) -> String {
    format!("process {} ({})", process.id.pid, process.name)
}

/// Writes a warning to stderr, even with `--quiet`. Ignores a closed stderr.
fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "graven: {}", printable(text));
}

fn end_group(signal: Signal) {
    // Signalling the process group cannot fail, because this process is a member of the group.
    let _ = kill_process_group(getpid(), signal);
}

/// The exit status as shells report it. For a process that a signal ended, the status is 128 plus
/// the signal number.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// The guarded command gets SIGTERM when only a quarter of its session's time to live is left.
/// SIGKILL follows when a tenth is left (`KILLED_AT`), so that the command is dead before the
/// session expires.
const WARNED_AT: u32 = 4;
const KILLED_AT: u32 = 10;
/// Interval at which the session's deadline is checked. A single long timer would not notice that
/// the host was suspended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a killed process gets to exit before the user is warned. A process needs longer only if
/// it is blocked in the kernel.
const ENDS_WITHIN: Duration = Duration::from_secs(2);
/// Interval between two warnings about the same command.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
