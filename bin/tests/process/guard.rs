//! Commands under a lock: signal forwarding, and mutual exclusion with the next holder.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use graven_test_support::{isolated, skipped};
use rustix::process::Signal;

use crate::bare_cluster::works;
use crate::common::{Dev, PATIENCE, is_running, signal, wait_for, wait_for_exit};

/// `graven lock` with a command that first prints its process id and its guard's.
struct Guarded {
    lock: Child,
    lines: BufReader<ChildStdout>,
    command: i32,
    guard: i32,
}

impl Guarded {
    /// Runs the shell script `then` under the lock `job`.
    fn start(dev: &Dev, ttl: &str, then: &str) -> Guarded {
        let script = format!("echo $$ $PPID; {then}");
        Guarded::run(dev.command(&["lock", "job", "--ttl", ttl, "--", "sh", "-c", &script]))
    }

    fn run(mut command: Command) -> Guarded {
        let mut lock = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("starts");
        let mut lines = BufReader::new(lock.stdout.take().expect("piped"));
        let mut first = String::new();
        lines.read_line(&mut first).expect("stdout is read");
        let ids: Vec<i32> = first.split_whitespace().filter_map(|id| id.parse().ok()).collect();
        let &[command, guard] = ids.as_slice() else { panic!("no process ids: {first:?}") };
        Guarded { lock, lines, command, guard }
    }

    fn pid(&self) -> i32 {
        i32::try_from(self.lock.id()).expect("a process id")
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).expect("stdout is read");
        line.trim_end().to_owned()
    }

    fn exit(&mut self) -> i32 {
        wait_for_exit(&mut self.lock, PATIENCE).code().unwrap_or(-1)
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        let _ = self.lock.kill();
        let _ = self.lock.wait();
    }
}

/// Prints each signal, and exits with 7 at SIGINT.
const TRAPS: &str =
    "trap 'echo TERM' TERM; trap 'echo HUP' HUP; trap 'echo INT; exit 7' INT; echo ready; while :; do sleep 0.05; done";

#[test]
fn the_command_gets_a_signal_once_whoever_else_gets_it() {
    let dev = Dev::start(1, &[]);
    for kind in [Signal::TERM, Signal::HUP] {
        let mut job = Guarded::start(&dev, "1m", TRAPS);
        assert_eq!(job.line(), "ready");
        let name = if kind == Signal::TERM { "TERM" } else { "HUP" };
        // Signals every process, as a service manager does. The shell distinguishes two signals
        // only if it has handled the first one.
        signal(job.command, kind);
        assert_eq!(job.line(), name);
        signal(job.guard, kind);
        signal(job.pid(), kind);
        // Signals only `graven lock`, as `kill` or a simple supervisor does. A second copy of the
        // first signal would have arrived before.
        signal(job.pid(), Signal::INT);
        assert_eq!((job.line().as_str(), job.exit()), ("INT", 7), "after one {name}");
    }
}

/// When the guard resumes, it first knows only the old deadline.
#[test]
fn a_guard_that_was_stopped_leaves_a_command_alone_whose_lock_was_renewed() {
    let dev = Dev::start(1, &[]);
    let mut job = Guarded::start(&dev, "5s", TRAPS);
    assert_eq!(job.line(), "ready");
    signal(job.guard, Signal::STOP);
    let stopped = Instant::now();
    wait_for("the old deadline to pass", || (stopped.elapsed() > Duration::from_secs(6)).then_some(()));
    signal(job.guard, Signal::CONT);
    signal(job.pid(), Signal::INT);
    assert_eq!((job.line().as_str(), job.exit()), ("INT", 7), "no SIGTERM");
}

#[test]
fn a_command_in_a_session_of_its_own_ends_with_its_guard_and_with_its_lock() {
    let dev = Dev::start(1, &[]);
    for victim in ["guard", "lock"] {
        let script = "echo $$ $PPID; trap '' TERM; while :; do sleep 0.05; done";
        let args = ["lock", "job", "--ttl", "5s", "--", "setsid", "sh", "-c", script];
        let mut job = Guarded::run(dev.command(&args));
        signal(if victim == "guard" { job.guard } else { job.pid() }, Signal::KILL);
        dev.run(&["lock", "job", "--", "true"]).expect(0);
        assert!(!is_running(job.command), "after the end of the {victim} process");
        assert_eq!(job.exit(), if victim == "guard" { 3 } else { -1 });
    }
}

/// A command of another user, as with `sudo`. The guard cannot kill it, so nobody else gets the
/// lock.
#[test]
fn a_lock_is_kept_as_long_as_a_process_lives_that_cannot_be_ended() {
    let user = ["--reuid=61001", "--regid=61001", "--clear-groups"];
    let caps = ["--inh-caps=-all,+setuid,+dac_read_search", "--ambient-caps=-all,+setuid,+dac_read_search"];
    let wanted: Vec<&str> = user.iter().chain(&caps).copied().collect();
    let program = Path::new(env!("CARGO_BIN_EXE_graven"));
    let tried = [&wanted[..], &[program.to_str().expect("a path"), "--version"]].concat();
    if !works("setpriv", &tried) {
        return skipped("setpriv, which runs a command as another user, is missing or not allowed here");
    }
    let dev = Dev::start(1, &[]);
    let start = |ttl: &str, command: &[&str]| {
        let mut lock = isolated("setpriv");
        lock.args(&wanted).arg(program).arg("--client").arg(&dev.client).args(["--timeout", "60s"]);
        lock.args(["lock", "job", "--ttl", ttl, "--"]).args(command);
        Guarded::run(lock)
    };
    let other = ["setpriv", "--reuid=61002", "--inh-caps=-all", "--ambient-caps=-all"];
    let shell = ["sh", "-c", "echo $$ $PPID; while :; do sleep 0.05; done"];
    let mut first = start("5s", &[&other[..], &shell].concat());
    signal(first.pid(), Signal::KILL);
    first.exit();
    // Twice the time after which the lock would otherwise pass to the next holder.
    let late = dev.run(&["--json", "lock", "job", "--wait", "10s", "--", "true"]).expect(3);
    assert_eq!(late.error()["code"], "timeout");
    assert!(is_running(first.command));
    signal(first.command, Signal::KILL);
    dev.run(&["lock", "job", "--", "true"]).expect(0);

    // Processes that the command leaves in its group keep the lock, too.
    let is_other = "until grep -q '^Uid:.61002' /proc/$!/status; do sleep 0.05; done";
    let left = format!("{} sleep 1000 & {is_other}; echo $! $PPID; exit 5", other.join(" "));
    let mut second = start("1m", &["sh", "-c", &left]);
    let late = dev.run(&["--json", "lock", "job", "--wait", "2s", "--", "true"]).expect(3);
    assert_eq!(late.error()["code"], "timeout");
    signal(second.command, Signal::KILL);
    assert_eq!(second.exit(), 5);
}

/// A node ends at once at a second signal.
#[test]
fn nodes_end_in_order_when_a_service_manager_signals_them_and_graven_dev() {
    let mut dev = Dev::start(3, &[]);
    let nodes = ["n1", "n2", "n3"];
    for pid in nodes.iter().filter_map(|name| dev.node_pid(name)) {
        signal(pid, Signal::TERM);
    }
    assert!(dev.stop().success());
    for name in nodes {
        let log = std::fs::read_to_string(dev.dir.join(name).join("graven.log")).expect("a log");
        assert!(log.contains("stopping") && !log.contains("second signal"), "{name}: {log}");
    }
}
