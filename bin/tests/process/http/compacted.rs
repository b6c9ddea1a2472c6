//! Compacted topics and tombstones through HTTP, the commands and the library.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use graven::{ErrorCode, Item, NewRecord, SubscribeOptions, Transaction};
use graven_protocol::partitioner::partition_for_key;
use graven_protocol::topics::ChangeTopic;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::{curl, has_curl};
use crate::common::{Dev, Done, PATIENCE, connect, wait_for, wait_for_exit};
use crate::work::Running;

fn graven(dev: &Dev, command: &str, input: &str) -> Done {
    let words = Vec::from_iter(command.split(' '));
    dev.run_with(&words, input.as_bytes())
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn http_creates_and_lists_a_compacted_topic_that_refuses_workers() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let get = |path| curl(&[&dev.url(1, path)]).expect(200);
    let put = |name, compact, partitions| {
        let url = dev.url(1, &format!("/v1/stream/{name}"));
        curl(&["-XPUT", &url, &format!("-Hstream-compact: {compact}"), &format!("-Hstream-partitions: {partitions}")])
    };

    put("plain", "false", 1).expect(201);
    put("users", "true", 2).expect(201);
    put("users", "true", 2).expect(200);
    put("users", "true", 3).expect(409);
    put("plain", "true", 1).expect(409);
    put("other", "yes", 1).expect(400);
    put("other", "true", 0).expect(400);

    let compacted = |path| Vec::from_iter(json_lines(&get(path).body).iter().map(|row| row["compact"].clone()));
    assert_eq!(compacted("/v1/streams"), [false, true, true]);
    assert_eq!(compacted("/v1/topics"), [false, true]);
    assert_eq!(compacted("/v1/streams/users"), [true]);
    assert_eq!(get("/v1/streams/users").json()["keep"], "forever");

    graven(&dev, "work users --cursor a -- cat", "").expect(2);
    graven(&dev, "work --topic users --cursor b -- cat", "").expect(2);
    curl(&["-XPOST", &dev.url(1, "/v1/work/c?topic=users")]).expect(400);
    Runtime::new().expect("a runtime").block_on(async {
        let refused = connect(&dev.client).await.stream("users").work("d").await.err();
        assert_eq!(refused.map(|error| error.code()), Some(ErrorCode::Usage));
    });
    assert_eq!(get("/v1/cursors?topic=users").body, "");
}

#[test]
fn every_way_of_writing_puts_a_tombstone_into_the_partition_of_its_key() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let post = |path, body| curl(&[&dev.url(1, path), "-d", body]);
    let tombstone = r#"{"key":"alice","null":true}"#;
    graven(&dev, "stream create users --partitions 8 --type application/json", "").expect(0);
    graven(&dev, "append --stream in", tombstone).expect(0);
    graven(&dev, "stream close in", "").expect(0);

    graven(&dev, "append --topic users --format json", tombstone).expect(0);
    graven(&dev, "append --topic users --format json --in 1ms", tombstone).expect(0);
    graven(&dev, "work in --cursor c --to-topic users --to-format json -- cat", "").expect(0);
    graven(&dev, "transact", r#"{"topic":"users","record_key":"alice","null":true}"#).expect(0);
    post("/v1/log?topic=users&format=json", tombstone).expect(200);
    post("/v1/log?topic=users&format=json&in=1ms", tombstone).expect(202);
    post("/v1/transactions", r#"{"topic":"users","record_key":"alice","null":true,"in":"1ms"}"#).expect(200);
    Runtime::new().expect("a runtime").block_on(async {
        let client = connect(&dev.client).await;
        let records = || [NewRecord::null().key("alice")];
        client.topic_writer("users").append(records()).await.expect("stored");

        let transaction = Transaction::new().append_topic("users", records());
        let transaction = transaction.schedule_topic("users", Duration::from_millis(1), records());
        client.transact(transaction).await.expect("committed");
    });

    let read = || json_lines(&graven(&dev, "read --topic users --format json", "").text());
    for record in wait_for("the scheduled records", || Some(read()).filter(|records| records.len() == 10)) {
        assert_eq!(record["partition"], partition_for_key(b"alice", 8));
        assert_eq!(record["null"], true);
    }
}

#[test]
fn readers_of_a_part_are_told_what_compaction_has_removed() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let runtime = Runtime::new().expect("a runtime");
    let client = runtime.block_on(connect(&dev.client));
    graven(&dev, "stream create users --compact", "").expect(0);
    runtime.block_on(async {
        let id = client.stream("users").info().await.expect("an answer").expect("created").id;
        let settings = [("cleanup.policy", "compact"), ("delete.retention.ms", "0")];
        let settings = Some(settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        client.run(&ChangeTopic { id, settings, ..ChangeTopic::default() }).await.expect("changed");

        let records =
            [NewRecord::new("Oslo").key("ann"), NewRecord::null().key("ann"), NewRecord::new("Rome").key("bob")];
        client.stream("users").append(records).await.expect("stored");
    });
    wait_for("the removal of the tombstone", || {
        graven(&dev, "archive now", "").expect(0);
        (graven(&dev, "read --stream users --strict", "").text() == "Rome\n").then_some(())
    });

    graven(&dev, "cursor set c 0 --stream users", "").expect(0);
    for (command, note) in [
        ("read --quiet --topic users --from 1 --skip-trimmed", "deletions may be missing"),
        ("read --quiet --stream users --until 1", "compaction has passed --until"),
        ("read --stream users --from -2", "counts the gaps"),
        ("cursor info c --stream users", "difference of offsets"),
    ] {
        let stderr = graven(&dev, command, "").expect(0).stderr;
        assert!(stderr.contains(note), "{command}: {stderr}");
    }
    graven(&dev, "read --topic users --from 1", "").expect(4);
    graven(&dev, "read --topic users --from 1 --skip-trimmed --strict", "").expect(4);

    let get = |query| curl(&[&dev.url(1, &format!("/v1/log?topic=users&{query}"))]);
    for query in ["from=1", "offsets=1", "from=1&skip_trimmed=true&strict=true", "live=sse&until=end&lastEventId=0"] {
        assert!(get(query).expect(409).json()["error"]["details"]["tombstones_end"].is_u64(), "{query}");
    }
    assert!(get("from=1&skip_trimmed=true").expect(200).head.contains("graven-tombstones-end: 2"));
    assert!(get("offsets=1&skip_trimmed=true").expect(200).head.contains("graven-warning"));
    for query in ["from=2", "from=-3", "from=@-1h", "strict=true"] {
        get(query).expect(200);
    }

    runtime.block_on(async {
        let mut replay = client.stream("users").subscribe_with(SubscribeOptions::replay()).await.expect("begun");
        let mut offsets = BTreeSet::new();
        while let Some(item) = replay.next().await {
            if let Item::Records(records) = item.expect("no error") {
                offsets.extend(records.first()..=records.last());
            }
        }
        assert_eq!(offsets, [2].into());
        assert_eq!(replay.tombstones_end(), Some(2));
    });
}

#[test]
fn a_trim_that_overtakes_a_reader_of_a_stream_fails_it() {
    let dev = Dev::start(1, &["wal.segment_bytes=4M"]);
    // More bytes than the buffers between the node and the test hold.
    graven(&dev, "append --stream clicks", &("x".repeat(50_000) + "\n").repeat(1200)).expect(0);

    let mut command = dev.command(&["read", "--stream", "clicks", "--follow", "--until", "1200"]);
    let mut reader = Running(command.stdout(Stdio::piped()).spawn().expect("starts"));
    let mut output = reader.0.stdout.take().expect("piped");
    output.read_exact(&mut [0]).expect("the read has begun");

    graven(&dev, "stream trim clicks --before 1199", "").expect(0);
    std::io::copy(&mut output, &mut std::io::sink()).expect("readable");
    assert_eq!(wait_for_exit(&mut reader.0, PATIENCE).code(), Some(4));
}
