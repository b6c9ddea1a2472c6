//! Runs a user's command only while a client session, and thus its lock, is alive.
//!
//! The command must not outlive its lock, even if this process is killed or stopped, or cannot
//! reach the cluster. A second process, the guard, therefore starts the command and watches the
//! session's deadline, which this process sends to the guard through a socket. The guard calls
//! `setsid`, and the command shares the guard's process group.
//!
//! | event | reaction of the guard |
//! |---|---|
//! | this process ends | SIGTERM to the command at once |
//! | the session is not renewed | SIGTERM when a quarter of its time is left, SIGKILL at a tenth |
//! | a process cannot be killed | renews the session itself, so that nobody else gets the lock |
//! | the command ends | ends the rest of its group, then itself |
//!
//! If the guard is killed, this process ends the command, and keeps the session until the command
//! has exited.

mod hold;
mod link;
mod members;
mod relay;
mod signals;
mod watch;
mod work;

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use graven_net::client::{Session, since_boot};
use link::{Master, Notice, Report, Sent};
use members::{ProcessSet, Scope};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
pub(crate) use watch::Guard;
pub(crate) use work::{GuardedCommands, WorkGuard, end_groups};

use super::Global;
use super::context::{self, Signals};
use super::error::{CliResult, ErrorCode, Failure};

/// Runs `command` until the command exits or the session ends. Returns the command's exit status.
///
/// # Errors
/// The command cannot be started, or it was ended because the session is about to be lost.
pub(crate) async fn run(
    global: &Global,
    session: &Session,
    ttl: Duration,
    fence: Option<u64>,
    command: &[OsString],
    signals: &mut Signals,
) -> CliResult<ExitCode> {
    let failed = |cause: std::io::Error| Failure::internal(format!("cannot start a process: {cause}"));
    let mut hangup = context::hangup()?;
    let (socket, for_guard) = UnixStream::pair().map_err(failed)?;

    // This process adopts orphaned descendants until the guard process reports the command's
    // process id. If the guard is killed before that, this process can still find the command, even
    // if the command has left the guard's process group.
    let mut adopts = true;
    members::adopt_orphans(true);
    let mut guard = start_guard(global, session.id(), ttl, fence, command, for_guard).map_err(failed)?;
    let group = guard.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let guard_started =
        group.and_then(|pid| members::identity(pid.as_raw_nonzero().get())).map_or(0, |process| process.started);

    let mut deadline = session.deadline();
    let mut link = Master::begin(socket, *deadline.borrow_and_update()).map_err(failed)?;
    loop {
        let signal = tokio::select! {
            _ = guard.wait() => break,
            Ok(()) = deadline.changed() => {
                let until = *deadline.borrow_and_update();
                // Ignore a failure to send the deadline: either the guard process has exited, or it
                // is suspended and will receive a later deadline.
                let _ = link.send(Notice::Until(until));
                continue;
            }
            () = tokio::time::sleep(watch::POLL_INTERVAL), if adopts => {
                adopts = link.reports().is_empty();
                members::adopt_orphans(adopts);
                continue;
            }
            signal = signals.next() => signal,
            () = context::next_hangup(&mut hangup) => Signal::HUP,
        };
        let is_from_terminal = [Signal::INT, Signal::HUP].contains(&signal) && signals::is_in_foreground();
        let _ = link.send(Notice::Got(signal, if is_from_terminal { Sent::ByTerminal } else { Sent::Unknown }));
    }

    members::adopt_orphans(false);
    let reports = link.reports();
    let is_complete =
        matches!(reports.last(), Some(Report::Ended(_) | Report::NotStarted(_))) || reports == [Report::Lost];
    if let Some(group) = group.filter(|_| !is_complete) {
        end_unguarded(group, guard_started, &reports).await;
    }
    outcome(&reports, command)
}

fn own_program() -> std::io::Result<PathBuf> {
    // /proc/self/exe refers to the running program, even if its file has been replaced since.
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

fn start_guard(
    global: &Global,
    session: u64,
    ttl: Duration,
    fence: Option<u64>,
    command: &[OsString],
    socket: UnixStream,
) -> std::io::Result<Child> {
    let mut guard = Command::new(own_program()?);
    guard.arg0("graven").args(["guard", "--ttl-ms", &ttl.as_millis().to_string(), "--session", &session.to_string()]);
    if let Some(file) = &global.client {
        guard.arg("--client").arg(file);
    }
    guard.arg("--").args(command);
    guard.envs(fence.map(|fence| ("GRAVEN_FENCE", fence.to_string())));
    // The guard's end of the socket becomes its stdin. This process closes its own copy of that end
    // when the `Command` is dropped on return.
    guard.stdin(Stdio::from(OwnedFd::from(socket))).spawn()
}

/// Kills the user's command and its descendants after the guard process was killed. The caller
/// keeps the session, and thus the lock, alive until those processes have exited.
async fn end_unguarded(group: Pid, guard_started: u64, reports: &[Report]) {
    let mut members = ProcessSet::of(group);
    if reports.is_empty() {
        members.add_adopted(guard_started);
    }
    for report in reports {
        if let Report::Started(process) = report {
            members.add(*process);
        }
    }

    let mut warning = watch::LockWarning::default();
    loop {
        match members.kill(Scope::All) {
            None => {
                let _ = kill_process_group(group, Signal::KILL);
                return;
            }
            Some(rest) if rest.is_empty() => return,
            Some(rest) => warning.about(&rest, false, since_boot()),
        }
        tokio::time::sleep(watch::POLL_INTERVAL).await;
    }
}

fn outcome(reports: &[Report], command: &[OsString]) -> CliResult<ExitCode> {
    let name = command.first().map(|name| name.to_string_lossy()).unwrap_or_default();
    let lost = |why: &str| Err(Failure::new(ErrorCode::Unavailable, format!("{name} was ended: {why}")));
    match reports.iter().find(|report| !matches!(report, Report::Started(_))) {
        Some(Report::Ended(code)) => Ok(ExitCode::from(*code)),
        Some(Report::NotStarted(cause)) => {
            let cause = std::io::Error::from_raw_os_error((*cause).into());
            Err(Failure::usage(format!("cannot run {name}: {cause}")))
        }
        Some(Report::Lost) => lost("the session could not be renewed, and others may have its locks soon"),
        _ => lost("the process that guards it was killed"),
    }
}

/// Strips a leading `--` from the user's command. In `graven lock -- -name -- cmd`, the first `--`
/// protects a lock name that begins with a dash, and clap leaves the second `--` in the command.
pub(crate) fn without_escape(command: &[OsString]) -> &[OsString] {
    command.strip_prefix(&[OsString::from("--")]).unwrap_or(command)
}

/// Checks that the command's program exists, so that a typo fails before the wait for the lock.
///
/// # Errors
/// There is no such program.
pub(crate) fn check_program(command: &[OsString]) -> CliResult {
    let program = Path::new(command.first().map_or(OsStr::new(""), OsString::as_os_str));
    let is_path = program.components().count() > 1;
    let path = std::env::var_os("PATH").unwrap_or_default();
    if is_path && program.exists() || !is_path && std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
        return Ok(());
    }
    Err(Failure::usage(format!("cannot run {}: there is no such program", program.display())))
}
