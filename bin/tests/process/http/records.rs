//! Keys and headers on the command line, over HTTP and from Rust; appends to topics.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::Stdio;

use graven::{ErrorCode, Item, NewRecord, Start};
use graven_protocol::topics::{ChangeTopic, partition_name};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{Reply, curl, has_curl};
use crate::common::{Dev, PATIENCE, connect, finish, wait_for, wait_for_exit};

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

impl Dev {
    fn post(&self, query: &str, body: &str, options: &[&str]) -> Reply {
        curl(&[&[&self.url(1, &format!("/v1/log?{query}")), "--data-binary", body], options].concat())
    }

    /// The records of a stream, with only these fields.
    fn fields(&self, stream: &str, names: &[&str]) -> Vec<Value> {
        let mut records = lines(&curl(&[&self.url(1, &format!("/v1/log?stream={stream}"))]).body);
        for fields in records.iter_mut().filter_map(Value::as_object_mut) {
            fields.retain(|name, _| names.contains(&name.as_str()));
        }
        records
    }
}

const OWN: [&str; 6] = ["text", "base64", "key", "key_base64", "headers", "null"];

#[test]
fn keys_and_headers_are_the_same_on_all_ports_and_in_dead_letters() {
    if !has_curl() {
        return;
    }
    let (dev, runtime) = (Dev::start(1, &["limits.max_record_bytes=200K"]), Runtime::new().expect("a runtime"));
    let (client, large) = (runtime.block_on(connect(&dev.client)), "x".repeat(150_000));
    let mut append = dev.command(&["append", "--stream", "a", "--header", "h=1=2", "--header", "h=", "--key"]);
    finish(append.arg(OsStr::from_bytes(b"\xff")), b"cli\n").expect(0);
    assert_eq!(dev.post("stream=a&key=%00%ff+", "http", &[]).expect(200).json(), json!({"first": 1, "last": 1}));
    let tombstone = json!({"text": "", "key": "", "headers": [[{"base64": "/w=="}, null]], "null": true});
    dev.post("stream=a&format=json", &format!("{tombstone}\n\n{{\"text\":\"plain\"}}"), &[]).expect(200);
    let record = NewRecord::new("rust").key("alice").header("trace", &large).null_header("flag");
    runtime.block_on(client.stream("a").append([&record])).expect("within the limit");
    let refused = runtime.block_on(client.stream("a").append(record.header("more", &large))).expect_err("too large");
    assert_eq!(refused.code(), ErrorCode::TooLarge);
    let expected = [
        json!({"text": "cli", "key_base64": "/w==", "headers": [["h", "1=2"], ["h", ""]]}),
        json!({"text": "http", "key_base64": "AP8g"}),
        tombstone,
        json!({"text": "plain"}),
        json!({"text": "rust", "key": "alice", "headers": [["trace", large], ["flag", null]]}),
    ];
    assert!(dev.fields("a", &OWN) == expected);

    let printed = dev.run(&["read", "--stream", "a", "--format", "json"]).expect(0).stdout;
    dev.run_with(&["append", "--stream", "b", "--format", "json"], &printed).expect(0);
    assert!(dev.fields("b", &["meta", "text"]) == dev.fields("a", &["meta", "text"]));
    let input = b"{\"text\":\"good\"}\n\n{\"txet\":\"\"}\n";
    let error = dev.run_with(&["append", "--stream", "b", "--format", "json", "--json"], input).expect(2).error();
    assert_eq!((&error["details"]["line"], &error["details"]["acknowledged"]["last"]), (&json!(3), &json!(5)));
    dev.post("stream=new&format=json", "{\"text\":\"good\"}\n{}", &[]).expect(400);
    curl(&[&dev.url(1, "/v1/streams/new")]).expect(404);

    dev.run(&["stream", "close", "a"]).expect(0);
    let fail = ["work", "a", "--cursor", "c", "--attempts", "1", "--", "sh", "-c", "echo ${GRAVEN_KEY-none}; false"];
    let keys = finish(dev.command(&fail).env("GRAVEN_KEY", "inherited"), b"").stdout;
    assert_eq!(keys, b"\xff\nnone\n\nnone\nalice\n");
    wait_for("the dead letters", || (dev.fields("a/failed", &OWN) == expected).then_some(()));
    let letter = runtime.block_on(async {
        let mut letters = client.stream("a/failed").subscribe(Start::Offset(4)).await.expect("a subscription");
        let Some(Ok(Item::Records(records))) = letters.next().await else { panic!("no records") };
        records.iter().next().expect("a record")
    });
    assert_eq!(letter.key(), Some("alice".into()));
    assert!(letter.headers().eq([("trace".into(), Some(large.into())), ("flag".into(), None)]));
    let again = dev.run(&["work", "a", "--cursor", "c", "--failed", "--format", "json", "--", "cat"]).expect(0);
    assert!(lines(&again.text()).iter().map(|line| &line["headers"]).eq(expected.iter().map(|line| &line["headers"])));
}

/// Keys, with the partitions that Kafka's Java client picks of 7.
const KEYS: [(&str, u32); 5] = [("foobar", 0), ("", 2), ("21", 3), ("abc", 4), ("a", 5)];

#[test]
fn a_key_reaches_its_partition_through_all_ports_also_after_the_topic_has_grown() {
    if !has_curl() {
        return;
    }
    let (dev, runtime) = (Dev::start(1, &[]), Runtime::new().expect("a runtime"));
    let client = runtime.block_on(connect(&dev.client));
    let input = KEYS.map(|(key, _)| format!("{}\n", json!({"text": "", "key": key}))).concat();
    let once = |key: &str, query: &str| dev.post(query, &input, &["-H", &format!("idempotency-key: {key}")]);
    assert_eq!(once("early", "topic=t&format=json").expect(200).json()["last"], 4, "it creates the topic");

    let mut running = dev.command(&["append", "--topic", "t", "--key-from", "/id", "--acks"]);
    let mut running = running.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
    let (mut stdin, mut acks) =
        (running.stdin.take().expect("piped"), BufReader::new(running.stdout.take().expect("piped")).lines());
    let mut ack = move || {
        stdin.write_all(b"{\"id\":\"key1\"}\n").expect("it reads");
        acks.next().expect("a line").expect("text")
    };
    assert_eq!(ack(), "partition 0: 5..5");
    let id = runtime.block_on(client.stream("t").info()).expect("an answer").expect("created").id;
    runtime.block_on(client.run(&ChangeTopic { id, partitions: Some(7), ..Default::default() })).expect("grown");
    wait_for("the new partition", || (ack() == "partition 5: 0..0").then_some(()));
    drop(ack);
    assert!(wait_for_exit(&mut running, PATIENCE).success());
    assert_eq!(once("early", "topic=t&format=json").expect(200).json()["last"], 4, "the first answer");
    once("early", "topic=t").expect(409);

    let partitions = |answer: &Value| -> Vec<_> {
        answer["partitions"].as_array().expect("a list").iter().map(|it| it["partition"].clone()).collect()
    };
    let answer = once("late", "topic=t&format=json").expect(200).json();
    assert_eq!(partitions(&answer), KEYS.map(|(_, partition)| partition));
    assert_eq!(once("late", "topic=t&format=json").expect(200).json(), answer);
    let done = dev.run_with(&["append", "--topic", "t", "--format", "json", "--json"], input.as_bytes()).expect(0);
    assert_eq!(partitions(&lines(&done.text())[0]), partitions(&answer));
    let writer = client.topic_writer("t");
    let acks = runtime.block_on(writer.append(KEYS.map(|(key, _)| NewRecord::new("").key(key)))).expect("stored");
    assert!(acks.iter().map(|(partition, _)| *partition).eq(KEYS.map(|(_, partition)| partition)));
    for (key, partition) in &KEYS[1..4] {
        assert_eq!(dev.fields(&partition_name("t", *partition), &["key"]), vec![json!({"key": key}); 3]);
    }

    assert_eq!(dev.run_with(&["append", "--topic", "t", "--partition", "6", "--key", "a"], b"x\n").text(), "0..0\n");
    assert_eq!(once("own", "topic=t&partition=6&key=a&expect=1").expect(200).json()["first"], 1);
    once("own", "topic=t&partition=6&key=b").expect(409);
    assert_eq!(once("any", "topic=t").expect(200).json(), once("any", "topic=t").expect(200).json());
    dev.post("topic=t&partition=7", "x", &[]).expect(404);
    dev.run_with(&["append", "--topic", "t", "--partition", "7"], b"x\n").expect(4);
    dev.run_with(&["append", "--topic", "t", "--expect", "0"], b"x\n").expect(2);
    for query in ["topic=t&expect=0", "topic=t&stream=t", "stream=t&partition=1", "key=a&key=b", "key=a&format=json"] {
        dev.post(query, "{\"text\":\"\"}", &[]).expect(400);
    }
    assert!(dev.run_with(&["append", "--stream", "t"], b"x\n").expect(0).stderr.contains("--topic"));

    dev.run(&["stream", "drop", "t"]).expect(0);
    dev.post("stream=t", "anew", &[]).expect(200);
    let refused = runtime.block_on(writer.append(["old"])).expect_err("the topic was dropped");
    assert_eq!(refused.code(), ErrorCode::NotFound);
}

#[test]
fn the_leader_refuses_other_records_than_json_in_a_json_stream() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    curl(&["-X", "PUT", "-H", "content-type: application/json", &dev.url(1, "/v1/stream/events")]).expect(201);

    for target in ["stream=events", "topic=events", "topic=events&partition=0"] {
        let url = dev.url(1, &format!("/v1/log?{target}"));
        curl(&[&url, "-d", "{"]).expect(409);
        curl(&[&url, "-d", "{}"]).expect(200);
    }
    assert_eq!(curl(&[&dev.url(1, "/v1/stream/events")]).body, "[{},{},{}]");

    let tombstones = b"{\"key\":\"ann\",\"null\":true}\n".repeat(2);
    dev.run_with(&["append", "--stream", "events", "--format", "json"], &tombstones).expect(0);
}
