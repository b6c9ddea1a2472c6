//! Scheduled records through the route, the command and the library.

use std::time::{Duration, SystemTime};

use graven::{NewRecord, Transaction};
use serde_json::{Value, json};

use super::{curl, has_curl};
use crate::backup::restore_command;
use crate::bare_cluster::Bare;
use crate::common::{Dev, client_command, connect, finish, now_ms, run, wait_for};

fn info(dev: &Dev, stream: &str) -> Value {
    serde_json::from_slice(&dev.run(&["stream", "info", stream, "--json"]).expect(0).stdout).expect("JSON")
}

#[test]
fn scheduled_records_are_appended_once_after_a_change_of_leader_and_after_a_restore() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    dev.run(&["stream", "create", "jobs", "--partitions", "2"]).expect(0);
    let post = |node, query: &str, key: &str| {
        let (url, key) = (dev.url(node, &format!("/v1/log?{query}")), format!("idempotency-key: {key}"));
        curl(&[&url, "-H", &key, "-H", "content-type: application/x-ndjson", "--data-binary", "a\nb"])
    };
    for wrong in ["in=1s", "topic=jobs&in=1s&at=@-1s", "topic=jobs&at=noon", "stream=jobs&in=1s&expect=0"] {
        assert_eq!(post(1, wrong, "k").expect(400).code(), "usage", "{wrong}");
    }
    assert_eq!(post(1, "topic=jobs&in=1s&lock=9", "k").expect(409).code(), "fenced");
    for node in 1..=3 {
        let reply = post(node, "topic=jobs&partition=1&at=@2099-01-01T00:00:00Z", "distant");
        assert_eq!(reply.expect(202).json(), json!({"scheduled": 2}));
    }
    assert_eq!(post(1, "topic=jobs&partition=1&in=1s", "distant").expect(409).code(), "conflict");
    let described = curl(&[&dev.url(2, "/v1/streams/jobs")]).expect(200).json();
    assert_eq!((&described["scheduled"], &described["next_due_ms"]), (&json!(2), &json!(4_070_908_800_000u64)));
    dev.run(&["stream", "close", "jobs"]).expect(4);
    dev.run(&["trim", "--before", "1"]).expect(4);
    dev.run_with(&["append", "--in", "1s"], b"c\n").expect(2);

    let (asked_ms, temp) = (now_ms(), tempfile::tempdir().expect("a temporary directory"));
    let soon = ["append", "--topic", "jobs", "--key", "k", "--in", "1500ms"];
    assert_eq!(dev.run_with(&soon, b"c\nd\n").expect(0).text(), "2\n");
    let backup = temp.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    dev.kill(&dev.leader());
    finish(&mut restore_command(&backup, &temp.path().join("restored"), 1), b"").expect(0);
    let mut bare = Bare::over(temp.path().join("restored"), 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    wait_for("the move", || (info(&dev, "jobs")["scheduled"] == 2).then_some(()));
    let read = ["read", "--topic", "jobs", "--linearizable"];
    assert_eq!(dev.run(&read).expect(0).text(), "c\nd\n");
    let first = dev.run(&[&read[..], &["--format", "json", "--count", "1"]].concat()).expect(0).stdout;
    let first: Value = serde_json::from_slice(&first).expect("JSON");
    assert!(first["key"] == "k" && first["timestamp"].as_u64() >= Some(asked_ms + 1500), "{first}");
    wait_for("the move after the restore", || (bare.run(&read, b"").text() == "c\nd\n").then_some(()));

    dev.run(&["stream", "drop", "jobs"]).expect(0);
    dev.run(&["stream", "create", "jobs"]).expect(0);
    assert_eq!((&info(&dev, "jobs")["scheduled"], &info(&dev, "jobs")["next_due_ms"]), (&json!(0), &Value::Null));
    dev.run(&["trim", "--before", "1"]).expect(0);
}

#[test]
fn the_library_and_restricted_callers_schedule_records() {
    let dev = Dev::start(1, &[]);
    let dir = dev.dir.to_str().expect("UTF-8");
    run(["certs", "client", "clerk", "--role", "append", "--only", "mail", "--read", "jobs", "--dir", dir]).expect(0);
    dev.run(&["stream", "create", "jobs", "--type", "application/json"]).expect(0);
    for (stream, code) in [("mail", 0), ("jobs", 5)] {
        let arguments = ["append", "--stream", stream, "--at", "@-1h"];
        finish(&mut client_command(&dev.dir.join("client-clerk/client.toml"), &arguments), b"1\n").expect(code);
    }
    dev.run_with(&["append", "--stream", "jobs", "--in", "1s"], b"no JSON\n").expect(4);
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let (client, day) = (connect(&dev.client).await, Duration::from_secs(86_400));
        assert_eq!(client.stream("new").schedule(day, ["a", "b"]).await, Ok(2));
        assert_eq!(client.stream("new").scheduled().await.map(|it| it.records), Ok(2));

        // A due time is rounded up to a millisecond, so "now" could come after the next request's.
        let past = SystemTime::now() - Duration::from_secs(1);
        let keyed = [NewRecord::new("2").key("k")];
        assert_eq!(client.topic_writer("mail").schedule(past, keyed).await, Ok(1));
        let both = Transaction::new().append("jobs", ["1"]).schedule("mail", Duration::ZERO, ["3"]);
        assert_eq!(client.transact(both).await.map(|it| it.streams.len()), Ok(1));
    });
    wait_for("the moves", || (dev.run(&["read", "--stream", "mail"]).text() == "1\n2\n3\n").then_some(()));
}
