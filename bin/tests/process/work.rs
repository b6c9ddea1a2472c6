//! Cursors of streams and work queues, on real processes.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use graven_test_support::skipped;
use rustix::net::sockopt::set_socket_linger;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::backup::restored;
use crate::common::{Dev, PATIENCE, connect, is_running, now_ms, run, signal, wait_for, wait_for_exit};

/// A process that is killed when the test ends.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    pub(crate) fn signal(&self, which: Signal) {
        signal(self.0.id() as i32, which);
    }
}

fn cluster(nodes: u16, records: u64) -> Dev {
    let dev = Dev::start(nodes, &[]);
    let lines: String = (0..records).map(|number| format!("{number}\n")).collect();
    dev.run_with(&["append", "--stream", "orders"], lines.as_bytes()).expect(0);
    dev
}

fn work<'a>(options: &[&'a str], script: &'a str) -> Vec<&'a str> {
    [&["work", "orders", "--cursor", "billing"], options, &["--", "sh", "-c", script]].concat()
}

/// Starts a worker whose shell script runs in `dir`.
fn worker(dev: &Dev, dir: &Path, options: &[&str], script: &str) -> Running {
    Running(dev.command(&work(options, script)).current_dir(dir).stdin(Stdio::null()).spawn().expect("it starts"))
}

/// The state of the cursor; `null` while it is missing or there is no leader.
fn info(dev: &Dev) -> Value {
    serde_json::from_slice(&dev.run(&["cursor", "info", "billing", "--stream", "orders", "--json"]).stdout)
        .unwrap_or_default()
}

fn wait_for_offset(dev: &Dev, offset: u64) {
    wait_for(&format!("the cursor at {offset}"), || (info(dev)["offset"] == offset).then_some(()));
}

fn handled(dir: &Path) -> Vec<u64> {
    std::fs::read_to_string(dir.join("done")).unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect()
}

fn dead_letters(dev: &Dev) -> Vec<(String, Value)> {
    let text = dev.run(&["read", "--stream", "orders/failed", "--format", "json"]).expect(0).text();
    let letter = |line: &str| {
        let record: Value = serde_json::from_str(line).ok()?;
        Some((record["text"].as_str()?.to_owned(), serde_json::from_str(record["meta"].as_str()?).ok()?))
    };
    text.lines().map(|line| letter(line).expect("a dead letter")).collect()
}

#[test]
fn every_record_is_handled_while_workers_and_the_leader_are_killed() {
    let (dev, dir) = (cluster(3, 300), tempfile::tempdir().expect("a directory"));
    // The commands stall after 100 records, until the faults have happened.
    let script = "while [ $GRAVEN_OFFSET -ge 100 ] && [ ! -e go ] && [ -e done ]; do sleep 0.05; done; cat >> done";
    let start = || worker(&dev, dir.path(), &["--lease", "3s", "--retry", "10ms", "--batch", "5"], script);
    let (killed, stopped, _survivor) = (start(), start(), start());
    wait_for("three busy workers", || Some(info(&dev)).filter(|it| it["workers"] == 3 && it["offset"] == 100));
    drop(killed);
    stopped.signal(Signal::STOP);
    dev.kill(&dev.leader());
    std::fs::write(dir.path().join("go"), "").expect("a file");
    wait_for_offset(&dev, 300);
    stopped.signal(Signal::CONT);
    let done = handled(dir.path());
    assert_eq!(BTreeSet::from_iter(done.iter().copied()), (0..300).collect());
    assert_eq!(done.iter().filter(|number| **number < 100).count(), 100, "no needless redelivery");
    assert_eq!(info(&dev)["failed"], 0);
}

#[test]
fn leader_changes_take_no_record_from_its_worker_and_do_not_save_a_dead_one() {
    let (mut dev, dir) = (cluster(3, 2), tempfile::tempdir().expect("a directory"));
    let script = "touch has$GRAVEN_OFFSET; while [ ! -e go ] && [ -e has0 ]; do sleep 0.05; done; cat >> done";
    let start = |offset: u64| {
        let running = worker(&dev, dir.path(), &["--lease", "15s", "--retry", "10ms"], script);
        wait_for("a busy worker", || dir.path().join(format!("has{offset}")).exists().then_some(running.0.id()));
        running
    };
    let (_survivor, stopped) = (start(0), start(1));
    stopped.signal(Signal::STOP);
    // Each leader lives for less than a lease.
    wait_for("the lease of the stopped worker to end", || {
        let leader = dev.leader();
        dev.kill(&leader);
        dev.start_node(&leader);
        dev.run(&["key", "put", "progress", "1"]).expect(0);
        std::thread::sleep(Duration::from_secs(3));
        (info(&dev)["workers"] == 1).then_some(())
    });
    let first = &info(&dev)["unfinished"][0];
    assert_eq!((&first["offset"], &first["attempt"]), (&json!(0), &json!(1)), "{first}");
    std::fs::write(dir.path().join("go"), "").expect("a file");
    wait_for_offset(&dev, 2);
}

#[test]
fn a_lease_survives_a_restore() {
    let (dev, dir) = (cluster(1, 3), tempfile::tempdir().expect("a directory"));
    let holder = worker(&dev, dir.path(), &["--lease", "30m"], "touch busy; while [ -e busy ]; do sleep 0.05; done");
    wait_for("a busy worker", || dir.path().join("busy").exists().then_some(()));
    let backup = dir.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    drop((holder, dev));

    let (bare, _) = restored(&backup, 1);
    let mut second = bare.command(&work(&[], "cat >> done"));
    let _second = Running(second.current_dir(dir.path()).stdin(Stdio::null()).spawn().expect("it starts"));
    wait_for("the other records to be handled", || (handled(dir.path()).len() >= 2).then_some(()));
    assert_eq!(handled(dir.path()), [1, 2]);
    let told = bare.run(&["cursor", "info", "billing", "--stream", "orders", "--json"], b"").expect(0);
    let first = &serde_json::from_slice::<Value>(&told.stdout).expect("JSON")["unfinished"][0];
    assert_eq!((&first["offset"], &first["state"]), (&json!(0), &json!("held")), "{first}");
}

#[test]
fn a_lease_that_ends_before_a_restore_or_a_recovery_counts_no_attempt() {
    let (mut dev, dir) = (cluster(2, 1), tempfile::tempdir().expect("a directory"));
    dev.run(&["stream", "close", "orders"]).expect(0);
    let holder = worker(&dev, dir.path(), &["--lease", "5s", "--retry", "1ms"], "echo $$ > pid; exec sleep 600");
    command_pid(dir.path());
    let backup = dir.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    ["n1", "n2"].iter().for_each(|node| dev.kill(node));
    drop(holder);
    let end_ms = now_ms() + 5000;
    wait_for("the lease to end", || (now_ms() > end_ms).then_some(()));

    let attempt = work(&[], "echo $GRAVEN_ATTEMPT");
    assert_eq!(restored(&backup, 1).0.run(&attempt, b"").expect(0).text(), "1\n");
    run(["recover", "--config", dev.config("n1").to_str().expect("UTF-8"), "--accept-data-loss"]).expect(0);
    dev.start_node("n1");
    dev.client = dev.dir.join("n1/recovered-1/client.toml");
    assert_eq!(dev.run(&attempt).expect(0).text(), "1\n");
}

/// Waits for a command to write a process id to the file `pid`, and deletes the file.
fn command_pid(dir: &Path) -> i32 {
    let pid = wait_for("a command", || std::fs::read_to_string(dir.join("pid")).ok()?.trim().parse().ok());
    std::fs::remove_file(dir.join("pid")).expect("is deleted");
    pid
}

#[test]
fn no_process_of_a_command_outlives_its_limit_or_its_worker() {
    let (dev, dir) = (cluster(1, 3), tempfile::tempdir().expect("a directory"));
    // The shell ends at SIGTERM, and its child does not.
    let script = "read line; (trap '' TERM; exec sh -c 'echo $$ > pid; exec sleep 600') & wait";
    for (option, fault) in [("--lease", Some(Signal::KILL)), ("--lease", Some(Signal::STOP)), ("--limit", None)] {
        let running = worker(&dev, dir.path(), &[option, "2s", "--retry", "1h"], script);
        let pid = command_pid(dir.path());
        fault.inspect(|fault| running.signal(*fault));
        wait_for("the end of the command's child", || (!is_running(pid)).then_some(()));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_worker_replaces_its_killed_guard() {
    let dev = cluster(1, 1);
    let dir = tempfile::tempdir().expect("a directory");
    let notes = dir.path().join("notes");
    let mut command = dev.command(&work(&["--lease", "20s"], "echo $$ > pid; exec sleep 600"));
    command.current_dir(&dir).stderr(std::fs::File::create(&notes).expect("a file"));
    let running = Running(command.spawn().expect("it starts"));
    let pid = command_pid(dir.path());

    let is_guard = |id: &i32| {
        let read = |file| std::fs::read_to_string(format!("/proc/{id}/{file}")).unwrap_or_default();
        read("status").contains(&format!("PPid:\t{}\n", running.0.id())) && read("cmdline").contains("work-guard")
    };
    let processes = std::fs::read_dir("/proc").expect("readable");
    let guard = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).find(is_guard);
    signal(guard.expect("a guard"), Signal::KILL);
    wait_for("a new guard", || std::fs::read_to_string(&notes).ok().filter(|text| text.contains("started another")));

    running.signal(Signal::KILL);
    wait_for("the end of the command", || (!is_running(pid)).then_some(()));
}

#[test]
fn an_oversized_record_is_named_by_its_worker_and_fails_every_run_of_its_dead_letters() {
    let dev = Dev::start(1, &["limits.max_record_bytes=4M"]);
    dev.run_with(&["append", "--stream", "orders"], &vec![b'x'; 2 << 20]).expect(0);
    dev.run(&["stream", "close", "orders"]).expect(0);

    let said = dev.run(&work(&["--quiet"], "true")).expect(0).stderr;
    assert!(said.contains("record 0") && said.contains("too large"), "{said}");
    assert_eq!(dead_letters(&dev)[0].1["error"], "too large for a work queue");

    for _ in 0..2 {
        let said = dev.run(&work(&["--failed"], "true")).expect(4).stderr;
        assert!(said.contains("too large") && said.contains("stream drop orders/failed/failed"), "{said}");
    }

    // Another queue passes the same dead letter, but has lost nothing.
    dev.run(&["cursor", "set", "audit", "1", "--stream", "orders"]).expect(0);
    dev.run(&["work", "orders", "--cursor", "audit", "--failed", "--", "true"]).expect(0);

    dev.run(&["stream", "drop", "orders/failed/failed"]).expect(0);
    dev.run(&work(&["--failed"], "true")).expect(0);
}

#[test]
fn metadata_that_a_dead_letter_lacks_comes_from_the_source_or_the_record_stays() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "jobs", "--partitions", "2"]).expect(0);
    // A take has no room for this header both as a field of the dead letter and in its `meta`.
    let line = json!({"text": "x", "headers": [["h", "a".repeat(1_000_000)]]});

    for (source, stream) in [(&["orders"][..], "orders"), (&["--topic", "jobs", "--partition", "1"], "jobs/1")] {
        let work = |rest: &[&str]| dev.run(&[&["work", "--cursor", "billing"], source, rest].concat());
        let lines = format!("{line}\n{line}\n");
        dev.run_with(&["append", "--format", "json", "--stream", stream], lines.as_bytes()).expect(0);
        dev.run(&["stream", "close", stream.trim_end_matches("/1")]).expect(0);
        work(&["--attempts", "1", "--", "false"]).expect(0);
        dev.run(&["stream", "trim", stream, "--before", "1"]).expect(0);

        let as_json = work(&["--failed", "--format", "json", "--", "cat"]).expect(4);
        let record: Value = serde_json::from_slice(&as_json.stdout).expect("one record");
        let stored = dev.run(&["read", "--stream", stream, "--from", "1", "--format", "json"]).expect(0);
        let stored: Value = serde_json::from_slice(&stored.stdout).expect("one record");
        assert!(record["offset"] == 1 && record["meta"] == stored["meta"], "{source:?}: the record differs");
        assert!(as_json.stderr.contains("lacks its metadata"), "{}", as_json.stderr);
        assert_eq!(work(&["--failed", "--", "cat"]).expect(0).stdout, b"x\n");
    }
}

#[test]
fn a_worker_of_a_topic_names_the_records_that_were_trimmed_before_it_got_them() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "orders", "--partitions", "2"]).expect(0);
    dev.run(&["cursor", "set", "billing", "start", "--topic", "orders"]).expect(0);
    dev.run_with(&["append", "--stream", "orders/1"], b"a\nb\nc\n").expect(0);
    dev.run(&["stream", "trim", "orders/1", "--before", "2"]).expect(0);
    dev.run(&["stream", "close", "orders"]).expect(0);

    let done = dev.run(&["work", "--topic", "orders", "--cursor", "billing", "--", "cat"]).expect(0);
    assert_eq!(done.text(), "c\n");
    assert!(done.stderr.contains("2 records from offset 0 of partition 1"), "{}", done.stderr);
}

#[test]
fn dead_letters_are_stored_under_a_long_name_and_a_killed_run_leaves_them_unhandled() {
    let (dev, dir) = (Dev::start(1, &[]), tempfile::tempdir().expect("a directory"));
    let stream = "é".repeat(255);
    dev.run_with(&["append", "--stream", &stream], b"bad\n").expect(0);
    dev.run(&["cursor", "set", "billing", "0", "--stream", &stream]).expect(0);
    dev.run(&["cursor", "skip", "billing", "0", "--stream", &stream]).expect(0);
    wait_for("the move", || {
        (dev.run(&["cursor", "get", "billing", "--stream", &stream]).text() == "1\n").then_some(())
    });
    let redrive =
        |script| ["work", &stream, "--cursor", "billing", "--failed", "--lease", "1h", "--", "sh", "-c", script];
    let mut first = dev.command(&redrive("read line; echo $$ > pid; exec sleep 600"));
    let first = Running(first.current_dir(dir.path()).stdin(Stdio::null()).spawn().expect("it starts"));
    command_pid(dir.path());
    drop(first);
    assert!(dev.run(&redrive("cat")).expect(4).stderr.contains("another run has taken them"));
}

#[test]
fn a_record_that_always_fails_leaves_its_batch_and_can_be_handled_later() {
    let (dev, dir) = (cluster(1, 10), tempfile::tempdir().expect("a directory"));
    dev.run(&["stream", "close", "orders"]).expect(0);
    let script =
        "all=$(cat); if echo \"$all\" | grep -qx 7; then echo no customer >&2; exit 1; fi; echo \"$all\" >> done";
    let mut running = worker(&dev, dir.path(), &["--batch", "4", "--attempts", "2", "--retry", "10ms"], script);
    assert!(wait_for_exit(&mut running.0, PATIENCE).success(), "a closed stream ends its workers");
    assert_eq!(BTreeSet::from_iter(handled(dir.path())), (0..10).filter(|number| *number != 7).collect());
    let [(text, meta)] = &dead_letters(&dev)[..] else { panic!("not one dead letter") };
    assert_eq!((text.as_str(), &meta["offset"], &meta["attempts"]), ("7", &json!(7), &json!(2)));
    assert_eq!((&meta["cursor"], &meta["error"]), (&json!("billing"), &json!("no customer")));

    dev.run(&work(&["--failed"], "exit 1")).expect(4);
    dev.run(&["work", "orders", "--cursor", "other", "--failed", "--", "cat"]).expect(4);
    dev.run(&["cursor", "set", "other", "0", "--stream", "orders"]).expect(0);
    assert_eq!(dev.run(&["work", "orders", "--cursor", "other", "--failed", "--", "cat"]).expect(0).text(), "");
    assert_eq!(dev.run(&work(&["--failed"], "echo $GRAVEN_OFFSET; cat")).expect(0).text(), "7\n7\n");
    assert_eq!(dev.run(&work(&["--failed"], "cat")).expect(0).text(), "");
}

#[test]
fn an_operator_finds_skips_replays_and_removes() {
    let (dev, dir) = (cluster(1, 3), tempfile::tempdir().expect("a directory"));
    let script = "if [ $GRAVEN_OFFSET = 1 ] && [ ! -e fixed ]; then echo stuck >&2; exit 1; fi; cat >> done";
    let mut running = worker(&dev, dir.path(), &["--retry", "1h"], script);
    let found = wait_for("a blocked cursor", || {
        Some(info(&dev)).filter(|it| it["lag"] == 1 && it["unfinished"][0]["error"] == "stuck")
    });
    assert_eq!((&found["offset"], &found["unfinished"][0]["state"]), (&json!(1), &json!("waiting")));
    assert!(dev.run(&["status"]).expect(0).text().contains("billing"));
    let cursor = |args: &[&str]| dev.run(&[&["cursor"], args, &["--stream", "orders"]].concat());
    cursor(&["retry", "billing"]).expect(0);
    wait_for("a second failure", || (info(&dev)["unfinished"][0]["attempt"] == 3).then_some(()));
    cursor(&["skip", "billing", "3"]).expect(4);
    cursor(&["skip", "billing", "1"]).expect(0);
    wait_for_offset(&dev, 3);
    assert_eq!(dead_letters(&dev).len(), 1);

    std::fs::write(dir.path().join("fixed"), "").expect("a file");
    cursor(&["set", "billing", "@-1h"]).expect(0);
    wait_for("the replay", || (handled(dir.path()) == [0, 2, 0, 1, 2]).then_some(()));
    cursor(&["drop", "billing"]).expect(0);
    assert_eq!(wait_for_exit(&mut running.0, PATIENCE).code(), Some(4));
}

#[test]
fn handled_records_are_freed_and_trimmed_ones_are_reported() {
    let (dev, dir) = (cluster(1, 10), tempfile::tempdir().expect("a directory"));
    dev.run(&["stream", "set", "orders", "--keep", "until-read"]).expect(0);
    for (cursor, offset) in [("billing", "0"), ("slow", "8")] {
        dev.run(&["cursor", "set", cursor, offset, "--stream", "orders"]).expect(0);
    }
    dev.run(&["stream", "trim", "orders", "--before", "2"]).expect(0);
    dev.run(&["trim", "--force", "--before", "4"]).expect(0);
    let _running = worker(&dev, dir.path(), &[], "cat >> done");
    wait_for_offset(&dev, 10);
    assert_eq!(handled(dir.path()), [4, 5, 6, 7, 8, 9]);
    assert_eq!(info(&dev)["failed"], 4);
    assert_eq!(dead_letters(&dev)[0].1["trimmed"]["from"], 0);
    wait_for("a trim", || (dev.run(&["read", "--stream", "orders"]).text() == "8\n9\n").then_some(()));
}

#[test]
fn read_commits_only_what_has_left_the_pipe() {
    let dev = cluster(1, 10);
    let read = ["read", "--stream", "orders", "--cursor", "billing"];
    let follow = || {
        Running(dev.command(&[&read[..], &["--follow"]].concat()).stdout(Stdio::piped()).spawn().expect("it starts"))
    };
    let mut reader = follow();
    // Three records, and the fourth without its line feed.
    reader.0.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 7]).expect("records");
    wait_for_offset(&dev, 3);
    drop(reader.0.stdout.take());
    assert!(wait_for_exit(&mut reader.0, PATIENCE).success());
    assert_eq!(dev.run(&[&read[..], &["--count", "2"]].concat()).expect(0).text(), "3\n4\n");

    let mut reader = follow();
    reader.0.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 2]).expect("a record");
    wait_for_offset(&dev, 6);
    dev.run(&["cursor", "set", "billing", "start", "--stream", "orders"]).expect(0);
    reader.0.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 2]).expect("a record");
    assert_eq!(wait_for_exit(&mut reader.0, PATIENCE).code(), Some(4));

    assert_eq!(dev.run(&["read", "--cursor", "all", "--from", "-2"]).expect(0).text(), "8\n9\n");
    assert_eq!(dev.run(&["read", "--cursor", "all"]).expect(0).text(), "");
}

/// Node.js gives its children sockets as pipes.
#[test]
fn read_commits_only_what_has_left_a_socket() {
    const RECORDS: u64 = 50_000;
    let dev = cluster(1, RECORDS);

    // Reads `bytes` of the output of `count` records, and closes the socket. Returns the cursor.
    let consume = |count: u64, bytes: usize| {
        dev.run(&["cursor", "set", "billing", "0", "--stream", "orders"]).expect(0);
        let (mut socket, stdout) = UnixStream::pair().expect("sockets");
        let read = ["read", "--stream", "orders", "--cursor", "billing", "--count", &count.to_string()];
        let child = dev.command(&read).stdout(OwnedFd::from(stdout)).stderr(Stdio::piped()).spawn();
        let mut reader = Running(child.expect("it starts"));

        socket.read_exact(&mut vec![0; bytes]).expect("records");
        drop(socket);
        assert!(wait_for_exit(&mut reader.0, PATIENCE).success());
        let said = std::io::read_to_string(reader.0.stderr.take().expect("piped")).expect("text");
        (!said.contains("cannot tell")).then(|| info(&dev)["offset"].as_u64().expect("a cursor"))
    };

    let Some(offset) = consume(10, 20) else { return skipped("this kernel has no diagnostics of Unix sockets") };
    assert_eq!(offset, 10, "all records were read before the socket was closed");
    assert_eq!(consume(10, 1), Some(0), "the socket was closed with all records in it");
    assert_eq!(consume(RECORDS, 1), Some(0), "the socket was closed during the writes");
}

#[test]
fn read_warns_if_it_cannot_tell_what_has_been_received() {
    let dev = cluster(1, 3);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let stdout = TcpStream::connect(listener.local_addr().expect("bound")).expect("connected");

    let mut read = dev.command(&["read", "--quiet", "--stream", "orders", "--cursor", "billing"]);
    let done = read.stdout(OwnedFd::from(stdout)).stderr(Stdio::piped()).output().expect("it runs");
    assert!(done.status.success() && String::from_utf8_lossy(&done.stderr).contains("cannot tell"), "{done:?}");
    assert_eq!(info(&dev)["offset"], 3);
}

#[test]
fn a_command_fails_if_its_output_goes_to_a_tcp_connection_that_is_reset() {
    let dev = cluster(1, 3);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let stdout = TcpStream::connect(listener.local_addr().expect("bound")).expect("connected");

    // Without lingering, a close resets the connection.
    let (socket, _) = listener.accept().expect("a connection");
    set_socket_linger(&socket, Some(Duration::ZERO)).expect("set");
    drop(socket);
    wait_for("the reset", || stdout.peer_addr().err());

    let mut list = dev.command(&["stream", "list"]);
    let done = list.stdout(OwnedFd::from(stdout)).stderr(Stdio::piped()).output().expect("it runs");
    assert_eq!(done.status.code(), Some(1), "{done:?}");
    assert!(String::from_utf8_lossy(&done.stderr).contains("cannot write to stdout"), "{done:?}");
}

#[test]
fn a_slow_read_does_not_move_the_cursor_of_a_new_stream_of_the_same_name() {
    let dev = cluster(1, 3);
    let mut reader = dev.command(&["read", "--stream", "orders", "--cursor", "slow"]);
    let mut reader = Running(reader.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts"));
    let mut pipe = reader.0.stdout.take().expect("piped");
    // Takes less than a record, so that nothing is committed yet.
    pipe.read_exact(&mut [0]).expect("the read has begun");
    dev.run(&["stream", "drop", "orders"]).expect(0);
    dev.run_with(&["append", "--stream", "orders"], b"a\nb\nc\nd\n").expect(0);
    dev.run(&["cursor", "set", "slow", "0", "--stream", "orders"]).expect(0);
    pipe.read_to_end(&mut Vec::new()).expect("the rest");
    assert_eq!(reader.0.wait().expect("it ends").code(), Some(4));
    assert_eq!(dev.run(&["cursor", "get", "slow", "--stream", "orders"]).expect(0).text(), "0\n");
}

#[test]
fn a_read_continues_behind_an_id_only_if_that_record_is_still_there() {
    let dev = cluster(1, 3);
    let first = dev.run(&["read", "--stream", "orders", "--count", "1", "--format", "json"]).expect(0).stdout;
    let id = serde_json::from_slice::<Value>(&first).expect("JSON")["id"].as_str().expect("an id").to_owned();
    let after = || dev.run(&["read", "--stream", "orders", "--after", &id]);
    assert_eq!(after().expect(0).text(), "1\n2\n");
    dev.run(&["stream", "drop", "orders"]).expect(0);
    dev.run_with(&["append", "--stream", "orders"], b"a\nb\n").expect(0);
    assert_eq!(after().expect(4).text(), "");
}

#[test]
fn a_task_survives_a_restart_and_is_released_when_dropped() {
    let mut dev = cluster(3, 2);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let mut work =
        runtime.block_on(async { connect(&dev.client).await.stream("orders").work("billing").await }).expect("a queue");
    let task = runtime.block_on(work.next()).expect("a task").expect("taken");
    let held = info(&dev)["unfinished"].clone();
    dev.stop();
    dev.resume(&[]).expect("the cluster starts again");
    assert_eq!(wait_for("a leader", || info(&dev).get("unfinished").cloned())[0]["since"], held[0]["since"]);
    runtime.block_on(async {
        let second = work.next().await.expect("a task").expect("taken");
        assert_eq!((task.offset, second.offset), (0, 1));
        task.ack().await.expect("still held");
        drop(second);
        let again = work.next().await.expect("a task").expect("taken");
        assert_eq!((again.offset, again.attempt, &again.payload[..]), (1, 1, &b"1"[..]));
    });
}
