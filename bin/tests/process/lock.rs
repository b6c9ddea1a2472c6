//! Locks and elections on real processes: holders that are killed, stopped or disconnected, and
//! their commands.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use graven::{AppendOptions, ErrorCode, If, LockKind};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{Dev, PATIENCE, connect, run, signal, wait_for, wait_for_exit};

/// A command under a lock whose output is read line by line.
struct Holder {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Holder {
    fn start(dev: &Dev, args: &[&str]) -> Holder {
        let mut command: Command = dev.command(args);
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("starts");
        let lines = BufReader::new(child.stdout.take().expect("piped"));
        Holder { child, lines }
    }

    /// The next line. Empty when the command and all processes that it started have ended.
    fn line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).expect("stdout is read");
        line.trim_end().to_owned()
    }

    fn signal(&self, of: Signal) {
        signal(i32::try_from(self.child.id()).expect("a process id"), of);
    }

    fn exit(&mut self) -> i32 {
        wait_for_exit(&mut self.child, PATIENCE).code().unwrap_or(-1)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The guard then ends the command.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn one_command_runs_and_the_next_one_waits() {
    let dev = Dev::start(3, &[]);
    let mut first = Holder::start(&dev, &["lock", "backup", "--", "sh", "-c", "echo $GRAVEN_FENCE; read line; exit 7"]);
    // The command ends at once because its stdin is empty. `graven lock` returns its exit status.
    let fence: u64 = first.line().parse().expect("a fence");
    assert_eq!(first.exit(), 7);
    let held = "echo held; while :; do sleep 0.05; done";
    let mut second = Holder::start(&dev, &["lock", "backup", "--", "sh", "-c", held]);
    assert_eq!(second.line(), "held");
    let late = dev.run(&["--json", "lock", "backup", "--wait", "200ms", "--", "true"]).expect(3);
    assert_eq!(late.error()["code"], "timeout");
    let mut third = Holder::start(&dev, &["lock", "backup", "--", "sh", "-c", "echo $GRAVEN_FENCE"]);
    let list =
        || serde_json::from_slice::<Value>(&dev.run(&["lock", "list", "--json"]).expect(0).stdout).expect("JSON");
    let locks = wait_for("the third to wait", || {
        let locks = list()["locks"].clone();
        (locks[0]["waiting"] == 1).then_some(locks)
    });
    assert_eq!((&locks[0]["name"], &locks[0]["holder"]), (&json!("backup"), &json!("admin")));
    second.signal(Signal::TERM);
    assert_eq!(second.exit(), 128 + 15, "the command gets the signal");
    assert!(third.line().parse::<u64>().expect("a fence") > locks[0]["fence"].as_u64().expect("a number"));
    assert!(locks[0]["fence"].as_u64() > Some(fence));
    assert_eq!(third.exit(), 0);
    assert_eq!(list(), json!({"locks": []}));
    assert_eq!(dev.run(&["lock", "backup", "--", "/no/such/command"]).expect(2).code(), 2);
    dev.run(&["lock", "backup"]).expect(2);
}

/// `graven lock` is killed or stopped. Its guard ends all processes of the command before the next
/// holder gets the lock.
#[test]
fn a_command_does_not_outlive_its_lock() {
    let dev = Dev::start(3, &[]);
    let mark = dev.dir.display().to_string();
    let family = format!(": {mark}; sh -c ': {mark}; while :; do sleep 0.05; done' & echo begins; wait");
    for end in [Signal::KILL, Signal::STOP] {
        let mut first = Holder::start(&dev, &["lock", "job", "--ttl", "2s", "--", "sh", "-c", &family]);
        assert_eq!(first.line(), "begins");
        wait_for("both shells", || (shells(&mark) == 2).then_some(()));
        let mut second = Holder::start(&dev, &["lock", "job", "--", "sh", "-c", "echo begins"]);
        first.signal(end);
        assert_eq!((second.line().as_str(), shells(&mark)), ("begins", 0), "after {end:?}");
        if end == Signal::STOP {
            first.signal(Signal::CONT);
            assert_eq!(first.exit(), 3, "the lock was lost");
        }
    }
}

/// The number of shells with this mark in their arguments.
fn shells(mark: &str) -> usize {
    let all = std::fs::read_dir("/proc").expect("procfs").flatten().map(|entry| entry.path());
    let is_shell = |path: &std::path::PathBuf| {
        std::fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim_end() == "sh")
            && std::fs::read_to_string(path.join("cmdline")).is_ok_and(|line| line.contains(mark))
    };
    all.filter(is_shell).count()
}

/// A worker that was paused for longer than its session's time to live resumes. The cluster refuses
/// its appends.
#[test]
fn appends_of_a_former_holder_are_refused() {
    let dev = Dev::start(3, &[]);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = connect(&dev.client).await;
        let session = client.session(Duration::from_secs(10)).await.expect("begun");
        let first = session.lock("writer").await.expect("free");
        let options = AppendOptions::held(&first);
        client.append_with(["one"], options).await.expect("held");
        let (waiting, leader) = (session.lock("writer"), dev.leader());
        let next = if leader == "n1" { "n2" } else { "n1" };
        tokio::join!(async { client.transfer(next).await.expect("handed over") }, async {
            let release = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                first.release().await;
            };
            let (second, ()) = tokio::join!(waiting, release);
            let second = second.expect("released");
            let refused = client.append_with(["two"], options).await.expect_err("not held any more");
            assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Fenced, graven::Outcome::Refused));
            client.append_with(["two"], AppendOptions::held(&second)).await.expect("held");
            client.append(["three"]).await.expect("others go on");
        });
        session.end().await;
        assert!(client.locks(LockKind::Lock).await.expect("listed").is_empty());
    });
    assert_eq!(dev.run(&["read"]).expect(0).text(), "one\ntwo\nthree\n");
    dev.run_with(&["append", "--lock", "1"], b"four\n").expect(4);
}

/// The lock ends before, between or after the creation of the stream and its first append.
#[test]
fn a_fenced_first_append_leaves_no_stream() {
    let dev = Dev::start(1, &[]);
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = connect(&dev.client).await;
        let session = client.session(Duration::from_secs(60)).await.expect("begun");

        for round in 0..40 {
            let held = session.lock("writer").await.expect("free");
            let options = AppendOptions::held(&held);
            let stream = client.stream(&format!("report-{round}"));
            let release = async {
                tokio::time::sleep(Duration::from_millis(round % 8)).await;
                held.release().await;
            };
            let (appended, ()) = tokio::join!(stream.append_with(["first"], options), release);

            let exists = stream.info().await.expect("answered").is_some();
            assert_eq!(exists, appended.is_ok(), "{appended:?}");
            assert_eq!(stream.append(["next"]).await.expect("the handle works").first, u64::from(exists));
        }
    });
}

#[test]
fn observers_see_each_leader_and_keys_go_with_their_session() {
    let dev = Dev::start(3, &[]);
    let mut observer = Holder::start(&dev, &["elect", "boss", "--observe"]);
    assert_eq!(observer.line(), "", "there is none");
    let mut first = Holder::start(&dev, &["elect", "boss", "host-1", "--", "sh", "-c", "echo leads; read line"]);
    assert_eq!((first.line().as_str(), observer.line().as_str()), ("leads", "host-1"));
    assert_eq!((first.exit(), observer.line().as_str()), (1, ""), "the command read the end of its input");
    let serve = "graven=$1; shift; \"$graven\" \"$@\" key list services/; echo done";
    let (client, program) = (dev.client.to_str().expect("a path"), env!("CARGO_BIN_EXE_graven"));
    let args = ["key", "put", "services/1", "h:80", "--", "sh", "-c", serve, "sh", program, "--client", client];
    let listed = dev.run(&args).expect(0);
    assert!(listed.text().contains("services/1"), "{}", listed.text());
    wait_for("the key to go", || (dev.run(&["key", "get", "services/1"]).code() == 4).then_some(()));
    let wrong = dev.run(&["elect", "boss", "--json"]).expect(2);
    assert_eq!(wrong.error()["code"], "usage");

    let without_value = dev.run(&["elect", "--json", "boss", "--", "true"]).expect(2).error();
    assert!(without_value.to_string().contains("the value or the command is missing"), "{without_value}");
}

/// The holder's client loses its connections silently. Others get the lock when its session
/// expires, and not before.
#[test]
fn a_session_that_is_not_renewed_ends_after_its_time() {
    let dev = Dev::start(3, &[]);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let (gone, client) = (connect(&dev.client).await, connect(&dev.client).await);
        let lost = gone.session(Duration::from_secs(2)).await.expect("begun");
        let held = lost.lock("job").await.expect("free");
        lost.put("services/1", "h:80", If::Any).await.expect("put");
        gone.close().await;
        let session = client.session(Duration::from_secs(2)).await.expect("begun");
        let next = session.lock("job").await.expect("free again");
        assert!(lost.deadline().borrow().is_zero() || *lost.deadline().borrow() < graven::since_boot(), "it is over");
        assert!(next.fence() > held.fence());
        let began = Instant::now();
        while client.get("services/1").await.expect("read").is_some() {
            assert!(began.elapsed() < PATIENCE, "a key outlives its session");
        }
    });
}

/// Only its owner can use a session, and the role read cannot take a lock.
#[test]
fn a_lock_is_released_by_its_owner_alone() {
    let dev = Dev::start(1, &[]);
    let dir = dev.dir.to_str().expect("a path");
    for (name, role) in [("other", "append"), ("reader", "read")] {
        run(["certs", "client", name, "--role", role, "--dir", dir]).expect(0);
    }
    let client = |name: &str| dev.dir.join(format!("client-{name}/client.toml"));
    let reader = client("reader");
    let reader = reader.to_str().expect("a path");
    run(["--client", reader, "lock", "list"]).expect(0);
    run(["--client", reader, "lock", "job", "--", "true"]).expect(5);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let (owner, other) = (connect(&dev.client).await, connect(&client("other")).await);
        let session = owner.session(Duration::from_secs(10)).await.expect("begun");
        let held = session.lock("job").await.expect("free");
        assert_eq!(owner.locks(LockKind::Lock).await.expect("listed")[0].owner, "admin");
        // Callers of the HTTP port pass the id of a session. That of another client's session is
        // refused there, too.
        let own = other.session(Duration::from_secs(10)).await.expect("begun");
        assert!(tokio::time::timeout(Duration::from_millis(300), own.lock("job")).await.is_err(), "it waits");
        held.release().await;
        own.lock("job").await.expect("free");
    });
}
