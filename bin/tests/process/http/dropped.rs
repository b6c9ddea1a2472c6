//! A drop hides the stream's records from the readers of the whole log.

use graven::{Item, Start, SubscribeOptions};
use serde_json::{Value, json};

use super::{Follower, curl, has_curl};
use crate::common::{Dev, connect, wait_for};

/// Appends each word of `records` as a record, all in one append.
fn append(dev: &Dev, stream: &str, records: &str) {
    let lines = records.replace(' ', "\n") + "\n";
    dev.run_with(&["append", "--stream", stream], lines.as_bytes()).expect(0);
}

/// The texts in the JSON of a read, which must report no loss.
fn texts(lines: &str) -> String {
    let text = |line| {
        let record: Value = serde_json::from_str(line).expect("JSON");
        record["text"].as_str().unwrap_or_else(|| panic!("no record: {line}")).to_owned()
    };
    lines.lines().map(text).collect::<Vec<_>>().join(" ")
}

/// Reads the log with one option, through the command and HTTP, which must agree.
#[track_caller]
fn read(dev: &Dev, option: &str) -> String {
    let done = dev.run(&["read", "--format=json", &format!("--{option}")]).expect(0);
    let lines = curl(&[&dev.url(1, &format!("/v1/log?{option}"))]).expect(200).body;
    assert_eq!((&done.text(), done.stderr.as_str()), (&lines, ""));
    texts(&lines)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reader_of_the_log_gets_a_dropped_record_or_is_told_of_a_loss() {
    if !has_curl() {
        return;
    }
    let mut dev = Dev::start(1, &[]);
    append(&dev, "kept", "a");
    append(&dev, "ann", "x x");
    dev.run(&["stream", "create", "trimmed"]).expect(0);
    let appends = [("kept", "b"), ("ann", "x"), ("trimmed", "c")];
    let lines = appends.map(|(stream, text)| json!({"stream": stream, "text": text}).to_string());
    dev.run_with(&["transact"], lines.join("\n").as_bytes()).expect(0);
    let last_id = curl(&[&dev.url(1, "/v1/log?from=2&count=1")]).json()["id"].as_str().expect("an id").to_owned();
    append(&dev, "ann", "x");
    dev.put_snapshot("state", "1", b"state");
    dev.run(&["cursor", "set", "late", "6"]).expect(0);
    dev.run(&["stream", "trim", "trimmed", "--before", "1"]).expect(0);
    dev.run(&["stream", "drop", "ann"]).expect(0);

    assert_eq!(read(&dev, "from=start"), "a b c");
    assert_eq!(read(&dev, "from=2"), "b c");
    assert_eq!(read(&dev, "from=6"), "");
    assert_eq!(read(&dev, "from=-2"), "b c");
    assert_eq!(read(&dev, "count=2"), "a b");
    assert_eq!(read(&dev, "until=2"), "a");
    assert_eq!(read(&dev, &format!("after={last_id}")), "b c");
    dev.run(&["cursor", "info", "late"]).expect(0);

    let client = connect(&dev.client).await;
    let mut options = SubscribeOptions::new(Start::Snapshot("state".to_owned()));
    options.until = Some(7);
    let mut items = client.subscribe_with(options).await.expect("subscribed");
    let mut offsets = Vec::new();
    while let Some(item) = items.next().await {
        match item.expect("no error") {
            Item::Records(records) => offsets.extend(records.iter().map(|record| record.offset)),
            item => assert!(!matches!(item, Item::Trimmed { .. }), "{item:?}"),
        }
    }
    assert_eq!(offsets, [3, 5]);

    append(&dev, "ann", "new");
    dev.kill("n1");
    dev.start_node("n1");
    assert_eq!(read(&dev, "from=1"), "b c new");

    let events = Follower::start(&[&dev.url(1, "/v1/log?live=sse&from=1&until=8")]);
    let ids: Vec<u64> = std::iter::from_fn(|| events.event()).map(|(id, _)| id).collect();
    assert_eq!(ids, [3, 5, 7]);
}

#[test]
fn inherited_records_stay_for_as_long_as_a_fork_has_them() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    append(&dev, "kept", "first");
    append(&dev, "source", "a b c d");
    dev.run(&["stream", "trim", "source", "--before", "1"]).expect(0);
    let fork = |name: &str, source: &str| {
        let from = format!("stream-forked-from: /v1/stream/{source}");
        curl(&["-X", "PUT", &dev.url(1, &format!("/v1/stream/{name}")), "-H", &from]).expect(201);
    };
    fork("child", "source");
    append(&dev, "source", "e");
    append(&dev, "child", "f");
    fork("grandchild", "child");

    for name in ["source", "child"] {
        dev.run(&["stream", "drop", name]).expect(0);
    }
    assert_eq!(read(&dev, "from=start"), "first b c d f");
    let inherited = curl(&[&dev.url(1, "/v1/log?from=1&count=1")]).json();
    assert_eq!((&inherited["offset"], &inherited["stream"]), (&2.into(), &"source".into()));

    dev.run(&["stream", "trim", "grandchild", "--before", "3"]).expect(0);
    assert_eq!(read(&dev, "from=start"), "first d f");
    dev.run(&["stream", "drop", "grandchild"]).expect(0);
    assert_eq!(read(&dev, "from=start"), "first");
}

#[test]
fn an_expired_stream_is_hidden_too() {
    let dev = Dev::start(1, &[]);
    append(&dev, "kept", "a");
    append(&dev, "chat", "x");
    dev.run(&["stream", "set", "chat", "--ttl", "1s"]).expect(0);
    wait_for("the expiry", || (dev.run(&["stream", "info", "chat"]).code() == 4).then_some(()));
    assert_eq!(dev.run(&["read"]).expect(0).text(), "a\n");
}
