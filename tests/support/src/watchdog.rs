//! A deadline for each test, which bounds all of its waits at once.
//!
//! The shared fixtures call [`watch`]. A blocked thread cannot be cancelled, so a test that misses
//! its deadline ends the whole test program, after all descendant processes have been killed.

use std::io::Write as _;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, fs, io, process, thread};

use rustix::process::{Pid, Signal, getpid, kill_process};

/// The environment variable that replaces the default deadline, in seconds.
pub const DEADLINE_VARIABLE: &str = "GRAVEN_TEST_DEADLINE_S";
/// Longer than all tests together take on a slow machine with two cores.
const DEADLINE_S: u64 = 15 * 60;
/// The longest test with `GRAVEN_LONG=1` builds and runs every mutant.
const LONG_DEADLINE_S: u64 = 6 * 60 * 60;
/// The exit code of a test program in which a test failed.
const TEST_FAILED: i32 = 101;

/// Held from a missed deadline until the exit, so that tests neither start processes nor finish.
static FAILING: Mutex<()> = Mutex::new(());

thread_local! {
    /// The test harness runs each test in a thread of its own, which has the test's name.
    static WATCHDOG: Option<Watchdog> = thread::current().name().filter(|name| is_test(name)).map(Watchdog::start);
}

/// Starts the deadline of the calling test, unless it has started already.
pub fn watch() {
    WATCHDOG.with(|_| wait_if_failing());
}

/// A thread that fails the run unless this value is dropped in time.
struct Watchdog {
    _alive: mpsc::Sender<()>,
}

impl Watchdog {
    fn start(test: &str) -> Watchdog {
        let (test, deadline_s) = (test.to_owned(), deadline_s());
        let (alive, dropped) = mpsc::channel();
        thread::spawn(move || {
            // Counts seconds instead of reading a clock, so that a suspended run loses no time.
            for _ in 0..deadline_s {
                if dropped.recv_timeout(Duration::from_secs(1)) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
            fail(&test, deadline_s);
        });
        Watchdog { _alive: alive }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        wait_if_failing();
    }
}

/// Excludes the main thread of a benchmark, and tokio's threads, whose names contain dashes.
fn is_test(thread_name: &str) -> bool {
    thread_name != "main" && !thread_name.contains('-')
}

fn deadline_s() -> u64 {
    match env::var(DEADLINE_VARIABLE) {
        Ok(seconds) => seconds.parse().unwrap_or_else(|error| panic!("{DEADLINE_VARIABLE}={seconds}: {error}")),
        Err(_) if crate::is_long() => LONG_DEADLINE_S,
        Err(_) => DEADLINE_S,
    }
}

fn wait_if_failing() {
    drop(FAILING.lock().unwrap_or_else(PoisonError::into_inner));
}

fn fail(test: &str, deadline_s: u64) -> ! {
    let _failing = FAILING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut report = format!("\ntest {test} did not end within {deadline_s} s ({DEADLINE_VARIABLE})\n");
    for pid in stop_descendants(getpid()) {
        let id = pid.as_raw_nonzero();
        let words = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        if kill_process(pid, Signal::KILL).is_ok() {
            report += &format!("killed {id}: {:.200}\n", String::from_utf8_lossy(&words).replace(['\0', '\n'], " "));
        }
    }
    // The test harness would capture `eprintln!`, and never print the text.
    let _ = io::stderr().write_all(report.as_bytes());
    process::exit(TEST_FAILED)
}

/// Suspends and returns all descendants of a process. Each is suspended before its children are
/// listed, so that it cannot start another one.
fn stop_descendants(parent: Pid) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let children: Vec<Pid> = all.filter(|pid| parent_of(*pid) == Some(parent)).collect();
    let mut descendants = Vec::new();
    for child in children {
        let _ = kill_process(child, Signal::STOP);
        // Children come first: when a parent dies, the kernel may resume its suspended children.
        descendants.extend(stop_descendants(child));
        descendants.push(child);
    }
    descendants
}

fn parent_of(pid: Pid) -> Option<Pid> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    Pid::from_raw(status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?)
}
