//! Finds the processes of a command that runs under a lock, by scanning `/proc`.
//!
//! These *members* are the command, the processes in its process group, and all their descendants.
//! A process that has daemonised is not a member, because its parent has exited and it has left the
//! process group.

use std::collections::BTreeSet;
use std::fs;

use graven_node::internals::ProcessStat;
use rustix::process::{Pid, Signal, getpid, kill_process};

/// Finds and kills the processes of one command.
#[derive(Debug)]
pub(super) struct ProcessSet {
    /// The id of the command's process group, which equals the process id of the guard process (the
    /// group leader).
    group: i32,
    /// The command's processes that earlier scans of `/proc` found. A process stays tracked even
    /// after its parent has exited.
    found: BTreeSet<Identity>,
    killed: BTreeSet<Identity>,
}

/// The identity of a process: its id and its start time. The start time distinguishes the process
/// from a later process with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Identity {
    pub(super) pid: i32,
    pub(super) started: u64,
}

/// Selects which of the command's processes an operation applies to: only those in its process
/// group, or also descendants that have left the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Group,
    All,
}

#[derive(Debug, Clone)]
pub(super) struct Process {
    pub(super) id: Identity,
    pub(super) name: String,
    parent: i32,
    group: i32,
}

impl ProcessSet {
    pub(super) fn of(group: Pid) -> ProcessSet {
        ProcessSet { group: group.as_raw_nonzero().get(), found: BTreeSet::new(), killed: BTreeSet::new() }
    }

    /// Tracks `process` as belonging to the guarded command, even if the process leaves the
    /// command's process group.
    pub(super) fn add(&mut self, process: Identity) {
        self.found.insert(process);
    }

    /// Tracks the calling process's children whose start time is `since` or later as part of the
    /// guarded command. They are orphans that this process has adopted; see [`adopt_orphans`].
    pub(super) fn add_adopted(&mut self, since: u64) {
        let own = getpid().as_raw_nonzero().get();
        let children = processes().unwrap_or_default().into_iter().filter(|process| process.parent == own);
        self.found.extend(children.map(|process| process.id).filter(|id| id.started >= since));
    }

    /// The command's live processes, excluding the guard and the calling process. `None` if there
    /// is no `/proc`.
    pub(super) fn alive(&mut self, scope: Scope) -> Option<Vec<Process>> {
        let processes = processes()?;
        let guard = self.group;
        let mut members: BTreeSet<i32> = processes
            .iter()
            .filter(|process| {
                process.group == guard
                    || scope == Scope::All && (process.parent == guard || self.found.contains(&process.id))
            })
            .map(|process| process.id.pid)
            .collect();

        let mut count = 0;
        while scope == Scope::All && count < members.len() {
            count = members.len();
            let children: Vec<i32> = processes
                .iter()
                .filter(|process| members.contains(&process.parent))
                .map(|process| process.id.pid)
                .collect();
            members.extend(children);
        }

        let running: BTreeSet<Identity> = processes.iter().map(|process| process.id).collect();
        self.found.retain(|id| running.contains(id));

        let own = getpid().as_raw_nonzero().get();
        let alive: Vec<Process> = processes
            .into_iter()
            .filter(|process| members.contains(&process.id.pid) && ![own, guard].contains(&process.id.pid))
            .collect();
        self.found.extend(alive.iter().map(|process| process.id));
        Some(alive)
    }

    /// Sends a signal to each of the command's processes that has left the command's process group.
    pub(super) fn signal_outside(&mut self, signal: Signal) {
        let guard = self.group;
        for member in self.alive(Scope::All).unwrap_or_default().iter().filter(|process| process.group != guard) {
            member.signal(signal);
        }
    }

    /// Sends SIGKILL to the command's processes, including any that they fork meanwhile. Returns
    /// the survivors, which are still exiting or which this process may not kill. `None` without
    /// `/proc`.
    pub(super) fn kill(&mut self, scope: Scope) -> Option<Vec<Process>> {
        for _ in 0..KILL_PASSES {
            let alive = self.alive(scope)?;
            let fresh: Vec<&Process> = alive.iter().filter(|process| !self.killed.contains(&process.id)).collect();
            if fresh.is_empty() {
                return Some(alive);
            }
            for process in fresh {
                process.signal(Signal::KILL);
                self.killed.insert(process.id);
            }
        }
        self.alive(scope)
    }
}

/// Maximum number of scans of `/proc` in one call of [`ProcessSet::kill`]. Each scan finds the
/// processes that were forked during the previous scan. The caller repeats the call.
const KILL_PASSES: usize = 16;

impl Process {
    fn signal(&self, signal: Signal) {
        // Errors are ignored: a process that was not signalled shows up again in the next scan.
        if let Some(pid) = Pid::from_raw(self.id.pid) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Whether the calling process lacks the permission to signal this process, typically because
    /// another user owns it.
    pub(super) fn is_protected(&self) -> bool {
        let tested = Pid::from_raw(self.id.pid).map(rustix::process::test_kill_process);
        tested == Some(Err(rustix::io::Errno::PERM))
    }
}

/// Sets whether the calling process becomes the parent of descendants whose own parent ends. Best
/// effort, and only on Linux.
pub(super) fn adopt_orphans(adopts: bool) {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(adopts.then(getpid));
    #[cfg(not(target_os = "linux"))]
    let _ = adopts;
}

pub(super) fn identity(pid: i32) -> Option<Identity> {
    Some(Process::read(pid)?.id)
}

fn processes() -> Option<Vec<Process>> {
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let found: Vec<Process> = pids.filter_map(Process::read).collect();
    // Linux lists at least the calling process, so an empty result means that /proc is unusable.
    (!found.is_empty()).then_some(found)
}

impl Process {
    /// `None` for a process that has ended.
    fn read(pid: i32) -> Option<Process> {
        let ProcessStat { name, has_ended, parent, group, started, .. } = ProcessStat::read(pid)?;
        (!has_ended).then_some(Process { id: Identity { pid, started }, name, parent, group })
    }
}
