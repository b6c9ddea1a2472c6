//! Hanging disks: a tracer blocks a system call of a running node's log thread, as a disk that does
//! not respond would.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, ChildStderr, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use graven_test_support::{is_long, isolated, skipped, skipped_as_long};
use rustix::process::Signal;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::bare_cluster::{Bare, SMALL_SEGMENTS, lines};
use crate::common::{PATIENCE, signal, wait_for, wait_for_exit};

/// Beside fast followers, a leader hands over after `disk_stall_ms`, which is 1 s. The transfer may
/// take twice as long again.
const MOVES_WITHIN: Duration = Duration::from_secs(3);
/// Number of attempts, because the machine may stall in the critical moment. A machine that does so
/// every time cannot run this test.
const ATTEMPTS: usize = 4;

/// A tracer that blocks the next call of this name in a node's log thread. Dropping it ends the
/// tracer.
struct Hang {
    tracer: Child,
    /// Held open, because the tracer writes a line for each new thread, and ends if it cannot.
    _words: BufReader<ChildStderr>,
}

impl Hang {
    /// `Err` explains why system calls cannot be blocked on this machine.
    fn of(pid: i32, call: &str, hangs: Duration) -> Result<Hang, String> {
        Hang::of_thread(pid, "graven-log", call, hangs)
    }

    /// As [`Hang::of`], for another thread.
    fn of_thread(pid: i32, name: &str, calls: &str, hangs: Duration) -> Result<Hang, String> {
        let thread = thread(pid, name).to_string();
        Hang::traced(&["-p", &thread, "-e", &format!("trace={calls}")], calls, hangs)
    }

    /// As [`Hang::of`], for the removal of this file by any thread of the node. Threads that are
    /// already blocked stay blocked.
    fn of_removal(pid: i32, path: &Path, hangs: Duration) -> Result<Hang, String> {
        let (pid, path) = (pid.to_string(), path.to_str().expect("UTF-8"));
        // Some architectures have only one of the two.
        let calls = "?unlink,?unlinkat";
        Hang::traced(&["-f", "-p", &pid, "-P", path, "-e", &format!("trace={calls}")], calls, hangs)
    }

    fn traced(what: &[&str], calls: &str, hangs: Duration) -> Result<Hang, String> {
        let inject = format!("inject={calls}:delay_enter={}:when=1", hangs.as_micros());
        let mut command = isolated("strace");
        command.args(what).args(["-o", "/dev/null", "-e", &inject]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut tracer = child.map_err(|error| format!("strace, which holds up the call, is missing: {error}"))?;
        let mut words = BufReader::new(tracer.stderr.take().expect("piped"));
        let mut said = String::new();
        let _ = words.read_line(&mut said);
        if !said.contains("attached") {
            let _ = tracer.kill();
            let _ = tracer.wait();
            return Err(format!("strace cannot attach to a process here: {}", said.trim()));
        }
        Ok(Hang { tracer, _words: words })
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        let _ = self.tracer.kill();
        let _ = self.tracer.wait();
    }
}

/// Waits until a node has ended, except for threads in a blocked system call, which the kernel
/// cannot end.
fn wait_until_only_held_up(pid: i32) {
    wait_for("the node to end", || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        (status.is_empty() || status.contains("State:\tZ")).then_some(())
    });
}

/// The id of the node's thread with this name.
fn thread(pid: i32, name: &str) -> i32 {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs");
    let named = |task: &Path| std::fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim() == name);
    let task = tasks.flatten().map(|task| task.path()).find(|task| named(task)).expect("it has such a thread");
    task.file_name().and_then(|name| name.to_str()?.parse().ok()).expect("a number")
}

/// A `graven append` that receives a line every few milliseconds, in one session.
struct Feeding {
    child: Child,
    stop: Arc<AtomicBool>,
    fed: JoinHandle<usize>,
    acks: JoinHandle<String>,
}

impl Feeding {
    fn start(bare: &Bare) -> Feeding {
        let mut command = bare.command(&["append", "--acks", "--timeout", "60s"]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        let mut stdin = child.stdin.take().expect("piped");
        let mut stdout = child.stdout.take().expect("piped");
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let fed = std::thread::spawn(move || {
            let mut count = 0;
            while !stopped.load(Ordering::Relaxed) && stdin.write_all(&lines(count, 1)).is_ok() {
                count += 1;
                std::thread::sleep(Duration::from_millis(3));
            }
            count
        });
        let acks = std::thread::spawn(move || {
            let mut text = String::new();
            let _ = stdout.read_to_string(&mut text);
            text
        });
        Feeding { child, stop, fed, acks }
    }

    /// Ends the input. Checks that all records were acknowledged, and returns their number.
    fn end(mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let count = self.fed.join().expect("no panic");
        let status = wait_for_exit(&mut self.child, PATIENCE);
        let mut stderr = String::new();
        let _ = self.child.stderr.take().expect("piped").read_to_string(&mut stderr);
        assert_eq!(status.code(), Some(0), "{stderr}");
        let acks = self.acks.join().expect("no panic");
        let last = acks.lines().last().and_then(|line| line.split_once("..")?.1.parse::<usize>().ok());
        assert_eq!(last.map(|last| last + 1), Some(count), "each line is one record");
        count
    }
}

fn cluster() -> Bare {
    let mut bare = Bare::made(3, &[SMALL_SEGMENTS]);
    bare.start_all();
    bare
}

fn leader_but(bare: &Bare, not: u16) -> Option<u16> {
    bare.leader().filter(|leader| *leader != not)
}

/// The time from `began` to the election of the present leader, according to its log. Polling would
/// be too slow on a busy machine.
fn moved_after(bare: &Bare, leader: u16, began: SystemTime) -> Duration {
    let words = bare.words(leader);
    let line = words.lines().rfind(|line| line.contains("this node leads")).expect("it says so");
    let at = line.split_whitespace().next().and_then(|at| OffsetDateTime::parse(at, &Rfc3339).ok()).expect("a time");
    SystemTime::from(at).duration_since(began).expect("after the disk began to hang")
}

/// The leader's disk hangs for some seconds. Another node becomes leader before the disk responds,
/// no record is lost or duplicated, and the old leader becomes a follower in the same process.
fn hangs_for(call: &str, hangs: Duration) {
    let bare = cluster();
    let before = bare.pid(1);
    let feeding = Feeding::start(&bare);
    wait_for("appends to flow", || bare.says(1, "next_offset").as_u64().filter(|next| *next > 50));
    let mut moved = Vec::new();
    while moved.last().is_none_or(|moved| *moved >= MOVES_WITHIN) {
        assert!(moved.len() < ATTEMPTS, "the leadership moved only after {moved:?}");
        if !moved.is_empty() {
            bare.lead(1);
        }
        let (began, began_at) = (Instant::now(), SystemTime::now());
        let _hang = match Hang::of(before.expect("it runs"), call, hangs) {
            Ok(hang) => hang,
            Err(why) => {
                feeding.end();
                return skipped(&why);
            }
        };
        let next = wait_for("another leader", || leader_but(&bare, 1));
        moved.push(moved_after(&bare, next, began_at));
        println!("{call} hangs for {hangs:?}: n{next} leads after {moved:?}");
        assert!(moved.last() < Some(&hangs), "the leadership moved only when the disk answered again, after {moved:?}");
        let waits = bare.says(1, "disk_stalled_ms").as_u64();
        assert!(began.elapsed() > hangs || waits >= Some(1000), "status tells that the disk hangs: {waits:?} ms");
        while began.elapsed() < hangs {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    let count = feeding.end();
    assert_eq!(bare.wait_for_equal_offsets(), count as u64);
    assert_eq!((bare.pid(1), bare.says(1, "state")), (before, "ok".into()), "it rejoins by itself");
    let told = format!("the disk of {} took ", bare.path(1, "data").display());
    wait_for("the node's log to say how long its disk hung", || bare.words(1).contains(&told).then_some(()));
    assert!(!bare.words(1).contains("Tick("), "no internal values");
    for node in ["n1", "n2", "n3"] {
        let read = bare.run(&["read", "--node", node], b"").expect(0).stdout;
        assert!(read == lines(0, count), "{node} has each record once, in order");
    }
}

#[test]
fn a_leader_whose_syncs_hang_hands_over_and_rejoins() {
    hangs_for("fdatasync", Duration::from_secs(5));
}

#[test]
fn a_leader_whose_writes_hang_hands_over_and_rejoins() {
    hangs_for("pwritev", Duration::from_secs(5));
}

/// A hang that is shorter than all timeouts only delays appends.
#[test]
fn a_disk_that_hangs_for_less_than_the_bound_loses_nothing() {
    let bare = cluster();
    let feeding = Feeding::start(&bare);
    wait_for("appends to flow", || bare.says(1, "next_offset").as_u64().filter(|next| *next > 50));
    let hang = match Hang::of(bare.pid(1).expect("it runs"), "fdatasync", Duration::from_secs(1)) {
        Ok(hang) => hang,
        Err(why) => {
            feeding.end();
            return skipped(&why);
        }
    };
    std::thread::sleep(Duration::from_millis(1500));
    let count = feeding.end();
    drop(hang);
    assert_eq!(bare.wait_for_equal_offsets(), count as u64);
    let read = bare.run(&["read", "--linearizable"], b"").expect(0).stdout;
    assert!(read == lines(0, count), "each record once, in order");
}

/// SIGTERM ends a node within its deadline even if its disk never responds.
#[test]
fn a_node_whose_disk_hangs_can_be_stopped() {
    let mut bare = cluster();
    let pid = bare.pid(1).expect("it runs");
    let hang = match Hang::of(pid, "fdatasync", Duration::from_secs(120)) {
        Ok(hang) => hang,
        Err(why) => return skipped(&why),
    };
    let feeding = Feeding::start(&bare);
    wait_for("its disk to hang", || bare.says(1, "disk_stalled_ms").as_u64().filter(|ms| *ms >= 500));
    // The node's pid file is on the same disk.
    let removal = Hang::of_removal(pid, &bare.path(1, "graven.pid"), Duration::from_secs(120)).expect("as before");
    let began = Instant::now();
    signal(pid, Signal::TERM);
    wait_until_only_held_up(pid);
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
    println!("stopped {:?} after the signal", began.elapsed());
    drop((hang, removal));
    bare.wait(1, PATIENCE);
    assert!(bare.path(1, "graven.pid").exists(), "its removal hung too");
    wait_for("another leader", || leader_but(&bare, 1));
    let count = feeding.end();
    bare.start(1, &[]);
    assert_eq!(bare.wait_for_equal_offsets(), count as u64);
}

/// The process ends after half a minute with one sentence. After a restart it catches up.
#[test]
fn a_node_whose_disk_hangs_for_a_minute_ends() {
    if !is_long() {
        return skipped_as_long();
    }
    let mut bare = cluster();
    let feeding = Feeding::start(&bare);
    wait_for("appends to flow", || bare.says(1, "next_offset").as_u64().filter(|next| *next > 50));
    let (began, began_at, pid) = (Instant::now(), SystemTime::now(), bare.pid(1).expect("it runs"));
    let hang = match Hang::of(pid, "fdatasync", Duration::from_secs(60)) {
        Ok(hang) => hang,
        Err(why) => {
            feeding.end();
            return skipped(&why);
        }
    };
    let next = wait_for("another leader", || leader_but(&bare, 1));
    println!("n{next} leads after {:?}", moved_after(&bare, next, began_at));
    let removal = Hang::of_removal(pid, &bare.path(1, "graven.pid"), Duration::from_secs(60)).expect("as before");
    wait_until_only_held_up(pid);
    println!("the process ended after {:?}", began.elapsed());
    drop((hang, removal));
    assert_eq!(bare.wait(1, PATIENCE).code(), Some(1));
    assert!(bare.path(1, "graven.pid").exists(), "its removal hung too");
    let complaints = bare.complaints(1);
    assert_eq!(complaints.len(), 1, "{complaints:?}");
    assert!(complaints[0].contains("pending for half a minute"), "{complaints:?}");
    let count = feeding.end();
    bare.start(1, &[]);
    assert_eq!(bare.wait_for_equal_offsets(), count as u64);
    for node in ["n1", "n2", "n3"] {
        let read = bare.run(&["read", "--node", node], b"").expect(0).stdout;
        assert!(read == lines(0, count), "{node} has each record once, in order");
    }
}

/// The notifications to systemd from a service of `Type=notify` with a watchdog.
#[test]
fn a_node_is_ready_gives_signs_of_life_while_its_protocol_thread_answers_and_says_that_it_stops() {
    let mut bare = Bare::made(1, &[]);
    let path = bare.dir.join("manager");
    let manager = UnixDatagram::bind(&path).expect("a socket");

    // The socket queues only about ten datagrams, so it is read from the start, as by systemd.
    let (sender, states) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = [0; 64];
        while let Ok(count) = manager.recv(&mut bytes) {
            let _test_ended = sender.send(String::from_utf8_lossy(&bytes[..count]).into_owned());
        }
    });
    let hears_of = |state: &str| wait_for(state, || states.try_iter().find(|heard| heard == state));

    bare.start(1, &["env", &format!("NOTIFY_SOCKET={}", path.display()), "WATCHDOG_USEC=300000"]);
    hears_of("READY=1");
    hears_of("WATCHDOG=1");
    let pid = bare.pid(1).expect("it runs");
    match Hang::of_thread(pid, "graven-protocol", "?epoll_wait,?epoll_pwait,?epoll_pwait2", Duration::from_secs(4)) {
        // A watchdog notification is due every 100 ms.
        Ok(_hang) => {
            wait_for("silence", || {
                states.try_iter().for_each(drop);
                states.recv_timeout(Duration::from_secs(1)).err()
            });
            hears_of("WATCHDOG=1");
        }
        Err(why) => skipped(&why),
    }
    signal(pid, Signal::TERM);
    hears_of("STOPPING=1");
    assert!(bare.wait(1, PATIENCE).success());
}
