//! Ordered work queues, on the command line and over HTTP.

use std::collections::{BTreeMap, VecDeque};
use std::process::Stdio;
use std::time::Duration;

use graven_test_support::is_long;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{curl, has_curl};
use crate::backup::restored;
use crate::common::{Dev, wait_for};
use crate::work::Running;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The state of the cursor `billing`; `null` while it is missing. Panics if a partition has two
/// holds.
fn checked_info(dev: &Dev) -> Value {
    let told = dev.run(&words("cursor info billing --topic orders --json"));
    let info: Value = serde_json::from_slice(&told.stdout).unwrap_or_default();
    let mut holds = BTreeMap::new();
    for record in info["unfinished"].as_array().into_iter().flatten().filter(|it| it["state"] == "held") {
        let hold = (&record["holder"], &record["since"]);
        assert_eq!(*holds.entry(record["partition"].as_u64()).or_insert(hold), hold, "{info}");
    }
    info
}

/// Kills a worker and pauses another one twice a second, for up to 60 rounds. A pause lasts
/// longer than a lease.
fn disturb(dev: &Dev, workers: &mut VecDeque<Running>, start: impl Fn() -> Running) {
    let mut paused = VecDeque::new();
    for _ in 0..60 {
        if checked_info(dev)["lag"] == 0 {
            break;
        }
        drop(workers.pop_front());
        paused.extend(workers.pop_front().inspect(|worker| worker.signal(Signal::STOP)));
        workers.push_back(start());
        if paused.len() > 12 {
            workers.extend(paused.pop_front().inspect(|worker| worker.signal(Signal::CONT)));
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    workers.extend(paused.into_iter().inspect(|worker| worker.signal(Signal::CONT)));
}

#[test]
fn the_records_of_each_key_are_finished_in_order_while_workers_are_killed_and_paused() {
    let (partitions, count, keys, each, lease) = if is_long() { (256, 32, 512, 6, "5s") } else { (6, 3, 12, 5, "2s") };
    let (dev, dir) = (Dev::start(1, &[]), tempfile::tempdir().expect("a directory"));
    dev.run(&words(&format!("stream create orders --partitions {partitions}"))).expect(0);
    let lines: String = (0..keys * each).map(|at| format!("[\"key{}\",{}]\n", at % keys, at / keys)).collect();
    dev.run_with(&words("append --topic orders --key-from /0"), lines.as_bytes()).expect(0);

    // Commands stall at offset 2 until the file `go` exists, and offset 4 fails once.
    let script = "touch started; while [ $GRAVEN_OFFSET -ge 2 ] && [ ! -e go ] && [ -e started ]; do sleep 0.1; done; \
                  [ $GRAVEN_OFFSET/$GRAVEN_ATTEMPT != 4/1 ] && cat";
    let options = words("work --topic orders --cursor billing --ordered --to done --batch 2 --retry 10ms");
    let start = || {
        let mut command = dev.command(&[&options[..], &["--lease", lease, "--", "sh", "-c", script]].concat());
        Running(command.current_dir(dir.path()).stdin(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts"))
    };
    let mut workers: VecDeque<_> = (0..count).map(|_| start()).collect();
    let go = || std::fs::write(dir.path().join("go"), "").expect("a file");
    if is_long() {
        go();
        disturb(&dev, &mut workers, start);
    } else {
        let is_stalled = |record: &&Value| record["state"] == "held" && record["offset"] == 2;
        wait_for("all workers to stall", || {
            (checked_info(&dev)["unfinished"].as_array()?.iter().filter(is_stalled).count() == count).then_some(())
        });
        drop(workers.pop_front());
        workers[0].signal(Signal::STOP);
        go();
    }
    let info = wait_for("an empty queue", || Some(checked_info(&dev)).filter(|info| info["lag"] == 0));

    // Each output is in the entry of its acknowledgement, so `done` has the order of those.
    let mut done = BTreeMap::<String, Vec<usize>>::new();
    for line in dev.run(&words("read --stream done --linearizable")).expect(0).text().lines() {
        let (key, number) = serde_json::from_str(line).expect("a record");
        done.entry(key).or_default().push(number);
    }
    assert_eq!((done.len(), &info["failed"]), (keys, &json!(0)));
    assert_eq!(done.iter().find(|(_, numbers)| **numbers != Vec::from_iter(0..each)), None);
}

#[test]
fn an_ordered_cursor_passes_a_dead_letter_and_refuses_other_takes_also_after_a_restore() {
    if !has_curl() {
        return;
    }
    let (dev, dir) = (Dev::start(1, &[]), tempfile::tempdir().expect("a directory"));
    dev.run_with(&words("append --stream orders"), b"a\nb\nc\n").expect(0);
    let post = |path: &str, query: &str, body: &str| {
        curl(&[&dev.url(1, &format!("/v1/work/{path}?stream=orders&{query}")), "-d", body])
    };
    post("billing", "ordered=yes", "").expect(400);
    let first = post("billing", "ordered=true&attempts=1&lease=1h", "").expect(200).json();
    post("billing", "ordered=true", "").expect(204);
    let error = post("billing", "", "").expect(409).json();
    assert_eq!((&error["error"]["code"], &error["error"]["details"]), (&json!("conflict"), &json!({"ordered": 1})));
    post("billing/fail", &format!("hold={}", first["hold"]), "").expect(204);
    let second = post("billing", "ordered=true&lease=1h", "").expect(200).json();
    assert_eq!(dev.run(&words("read --stream orders/failed")).expect(0).text(), "a\n");
    assert_eq!(second["text"], "b");
    let again = dev.run(&words("work orders --cursor billing --failed -- cat"));
    assert_eq!(again.expect(0).text(), "a\n");
    post("billing/release", &format!("hold={}", second["hold"]), "").expect(204);
    post("mail", "ordered=false", "").expect(200);
    dev.run(&words("stream close orders")).expect(0);
    let backup = dir.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    drop(dev);

    let (bare, _) = restored(&backup, 1);
    let work = |options: &str| bare.run(&words(&format!("work orders --cursor {options} -- cat")), b"");
    assert!(work("billing").expect(4).stderr.contains("is ordered"));
    assert!(work("mail --ordered").expect(4).stderr.contains("is not ordered"));
    assert_eq!(work("billing --ordered --at-once 2").expect(0).text(), "b\nc\n");
}
