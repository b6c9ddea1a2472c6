//! `graven work-guard`: a process that terminates the running commands of a `graven work` process
//! that was killed or stopped. The commands must end before their records are leased to another
//! worker.
//!
//! One guard serves all commands of a worker. Its stdin is a pipe that carries numbers (`i32`,
//! little-endian): the id of a command's process group when the command starts, the negated id when
//! the command has ended, and 0 as a heartbeat.

use std::cell::RefCell;
use std::collections::HashSet;
use std::io::{PipeWriter, Write as _};
use std::os::fd::AsFd as _;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::members::{ProcessSet, Scope};
use super::own_program;
use super::signals::CaughtSignals;
use super::watch::POLL_INTERVAL;
use crate::Global;
use crate::context::block_on_this_thread;
use crate::error::{CliResult, Failure};
use crate::out::note;

/// Number of heartbeats that a worker sends to its guard process per lease period.
const HEARTBEATS: u32 = 20;
/// The longest time between SIGTERM and SIGKILL for the commands of a dead worker.
const GRACE_MAX: Duration = Duration::from_secs(5);

/// End the commands of a worker that has died (started by `graven work`)
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct WorkGuard {
    /// How long the worker's lease on its records lasts
    #[arg(long, value_name = "MILLISECONDS")]
    lease_ms: u64,
}

impl WorkGuard {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        block_on_this_thread(global, async {
            // The guard process catches signals so that they do not terminate it. A service manager
            // signals all processes, and the guard is still needed while the worker waits for its
            // commands to finish.
            let _signals = CaughtSignals::install()?;
            let pipe = std::io::stdin().as_fd().try_clone_to_owned().and_then(Receiver::from_owned_fd);
            let mut pipe =
                pipe.map_err(|cause| Failure::internal(format!("stdin is not the pipe of graven: {cause}")))?;
            let lease = Duration::from_millis(self.lease_ms);
            let mut groups = HashSet::new();

            // Kill the commands if the worker writes nothing to the pipe for 3/5 of the lease
            // period. That is before their leases expire: a worker renews each lease while 2/3 of
            // it remain.
            loop {
                // Each `i32` is written atomically, so a timeout never leaves a number partly read.
                match timeout(lease / 5 * 3, pipe.read_i32_le()).await {
                    Ok(Ok(0)) => {}
                    Ok(Ok(id @ 1..)) => drop(groups.insert(id)),
                    Ok(Ok(id)) => drop(groups.remove(&id.wrapping_neg())),
                    Ok(Err(_)) => break,
                    Err(_) => end_groups(groups.drain().filter_map(Pid::from_raw), Duration::ZERO).await,
                }
            }

            end_groups(groups.into_iter().filter_map(Pid::from_raw), GRACE_MAX.min(lease / 4)).await;
            Ok(())
        })
    }
}

/// Sends SIGTERM to the process groups of commands and to their descendants, and SIGKILL to the
/// processes that are left after `grace`.
pub(crate) async fn end_groups(groups: impl IntoIterator<Item = Pid>, grace: Duration) {
    let deadline = Instant::now() + grace;
    let mut left: Vec<_> = groups.into_iter().map(|group| (group, ProcessSet::of(group))).collect();
    for (group, members) in &mut left {
        members.signal_outside(Signal::TERM);
        let _ = kill_process_group(*group, Signal::TERM);
    }

    while !left.is_empty() {
        // Remove a process group from `left` at the deadline, or as soon as the group is empty. An
        // empty group must not be signalled later, because its id may be reused.
        let is_late = Instant::now() >= deadline;
        let ended = left.extract_if(.., |(group, _)| is_late || test_kill_process_group(*group).is_err());
        for (group, mut members) in ended {
            members.kill(Scope::All);
            let _ = kill_process_group(group, Signal::KILL);
        }
        if !left.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The worker's end of the pipe to its guard process. The guard process exits when this value is
/// dropped.
#[derive(Debug)]
pub(crate) struct GuardedCommands {
    pipe: RefCell<PipeWriter>,
    lease: Duration,
    /// The process groups of the running commands. If the guard process is killed, they are sent to
    /// its replacement.
    groups: RefCell<HashSet<i32>>,
}

impl GuardedCommands {
    /// Starts the guard. The worker must then run [`GuardedCommands::send_heartbeats`].
    pub(crate) fn start(lease: Duration) -> CliResult<GuardedCommands> {
        let pipe = start_guard(lease).map_err(|cause| Failure::internal(format!("cannot start a process: {cause}")))?;
        Ok(GuardedCommands { pipe: RefCell::new(pipe), lease, groups: RefCell::default() })
    }

    /// Sends periodic heartbeats to the guard, and replaces a guard that was killed. Never returns.
    pub(crate) async fn send_heartbeats<T>(&self, global: &Global) -> T {
        loop {
            sleep(self.lease / HEARTBEATS).await;
            if self.send(0) {
                continue;
            }

            match self.replace_guard() {
                Ok(()) => note(global, "the guard of the commands was killed; started another"),
                Err(cause) => note(global, format_args!("the commands have no guard, and none starts: {cause}")),
            }
        }
    }

    pub(crate) fn add(&self, group: Pid) {
        let id = group.as_raw_nonzero().get();
        self.groups.borrow_mut().insert(id);
        self.send(id);
    }

    pub(crate) fn remove(&self, group: Pid) {
        let id = group.as_raw_nonzero().get();
        self.groups.borrow_mut().remove(&id);
        self.send(-id);
    }

    fn replace_guard(&self) -> std::io::Result<()> {
        self.pipe.replace(start_guard(self.lease)?);
        for id in self.groups.borrow().iter() {
            self.send(*id);
        }
        Ok(())
    }

    /// Sends a message to the guard process: 0 is a heartbeat, a process group's id adds that
    /// group, and the negated id removes it. Returns `false` if the guard process was killed.
    fn send(&self, number: i32) -> bool {
        self.pipe.borrow_mut().write_all(&number.to_le_bytes()).is_ok()
    }
}

fn start_guard(lease: Duration) -> std::io::Result<PipeWriter> {
    let (for_guard, pipe) = std::io::pipe()?;
    let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);

    let mut guard = Command::new(own_program()?);
    guard.arg0("graven").args(["work-guard", "--lease-ms", &lease_ms.to_string()]);
    // Give the guard process its own process group, so that signals to the worker's process group
    // do not reach the guard.
    guard.stdin(for_guard).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn()?;
    Ok(pipe)
}
