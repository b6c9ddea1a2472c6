//! Streams on real processes: several applications in one cluster, and clients whose leader is
//! killed.

use std::num::NonZeroU64;

use graven::{AppendOptions, ErrorCode, Item, Outcome, Start};
use graven_protocol::stream_retention::{CreateStream, StreamRetention};
use graven_protocol::streams::StreamAttributes;
use graven_protocol::topics::{CreateOnce, CreateTopic, Settings};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{Dev, connect, signal, wait_for};

#[test]
fn applications_share_a_cluster_and_see_nothing_of_each_other() {
    let dev = Dev::start(3, &[]);
    let append = |args: &[&str], input: &str| dev.run_with(&[&["append"], args].concat(), input.as_bytes());
    assert_eq!(append(&["--stream", "orders"], "a\nb\n").expect(0).text(), "0..1\n");
    assert_eq!(append(&["--stream", "chat/1"], "x\n").expect(0).text(), "0..0\n");
    assert_eq!(append(&[], "plain\n").expect(0).text(), "3..3\n");
    assert_eq!(append(&["--stream", "orders", "--expect", "2"], "c\n").expect(0).text(), "2..2\n");
    append(&["--stream", "orders", "--expect", "2"], "d\n").expect(4);
    assert_eq!(dev.run(&["read", "--stream", "orders"]).expect(0).text(), "a\nb\nc\n");
    assert_eq!(dev.run(&["read", "--stream", "orders", "--from", "-1"]).expect(0).text(), "c\n");
    assert_eq!(dev.run(&["read"]).expect(0).text(), "a\nb\nx\nplain\nc\n");
    let lines = dev.run(&["read", "--format", "json"]).expect(0).text();
    let names: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")["stream"].clone()).collect();
    assert_eq!(names, [json!("orders"), json!("orders"), json!("chat/1"), json!(null), json!("orders")]);

    dev.run(&["stream", "close", "orders"]).expect(0);
    assert_eq!(append(&["--stream", "orders", "--json"], "d\n").expect(4).error()["code"], "closed");
    assert_eq!(dev.run(&["read", "--stream", "orders", "--follow"]).expect(0).text(), "a\nb\nc\n", "it ends");
    let list: Value = serde_json::from_slice(&dev.run(&["stream", "list", "--json"]).expect(0).stdout).expect("JSON");
    let orders = json!({"name": "orders", "next_offset": 3, "bytes": 3, "closed": true});
    assert_eq!(list["streams"][1], orders, "{list}");
    dev.run(&["stream", "drop", "orders"]).expect(0);
    assert_eq!(dev.run(&["--json", "read", "--stream", "orders"]).expect(4).error()["code"], "not_found");
    assert_eq!(append(&["--stream", "orders"], "new\n").expect(0).text(), "0..0\n");
    dev.run(&["stream", "create", "a//b"]).expect(2);
}

#[test]
fn a_stream_of_json_takes_nothing_else_whichever_way_it_comes() {
    let dev = Dev::start(3, &[]);
    let append = |stream: &str, input: &str| dev.run_with(&["append", "--json", "--stream", stream], input.as_bytes());
    let refuses = |input: &str| {
        let error = append("orders", input).expect(4).error();
        assert_eq!((&error["code"], &error["outcome"]), (&json!("conflict"), &json!("refused")), "{error}");
        error["message"].as_str().expect("a sentence").to_owned()
    };
    dev.run(&["stream", "create", "orders", "--type", "application/json"]).expect(0);
    let message = refuses("{\"id\":0}\nnot json\n");
    assert!(message.contains("record 1 ") && message.contains("\"not json\""), "{message}");
    assert!(message.contains("application/json"), "{message}");
    // As editors save it.
    append("orders", "\u{feff}{\"id\":1}\n \r\n[2]\n\n").expect(0);
    assert!(refuses("{\0}\0").contains("UTF-16"));
    ["1 2\n", "{\n"].into_iter().for_each(|input| drop(refuses(input)));
    refuses(&format!("\"{}\"\n{{\n", "x".repeat(100_000)));
    append("notes", "not json\n").expect(0);

    // The next leader has not received an append to the stream yet.
    dev.kill(&dev.leader());
    refuses("not json\n");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = connect(&dev.client).await;
        let (orders, notes) = (client.stream("orders"), client.stream("notes"));
        // The appends share a session, which the refused one ends.
        let (refused, stored, also) = tokio::join!(orders.append(["text"]), notes.append(["a"]), orders.append(["3"]));
        let refused = refused.expect_err("no JSON");
        assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Conflict, Outcome::Refused), "{refused}");
        stored.expect("another stream");
        also.expect("JSON");
    });
    assert_eq!(dev.run(&["read", "--stream", "orders"]).expect(0).text(), "{\"id\":1}\n[2]\n3\n");
}

#[test]
fn records_of_dropped_streams_make_room_up_to_the_first_one_that_is_wanted() {
    let dev = Dev::start(3, &[]);
    for (stream, lines) in [("old", "a\nb\n"), ("live", "c\n"), ("old", "d\n")] {
        dev.run_with(&["append", "--stream", stream], lines.as_bytes()).expect(0);
    }
    dev.run_with(&["append"], b"plain\n").expect(0);
    let wait_for_first = |first: u64| {
        let is_there = || dev.status()["nodes"][0]["first_offset"] == first;
        wait_for(&format!("the log to begin at {first}"), || is_there().then_some(()));
    };
    dev.run(&["stream", "drop", "old"]).expect(0);
    wait_for_first(2);
    assert_eq!(dev.run(&["read", "--stream", "live"]).expect(0).text(), "c\n");
    dev.run(&["stream", "drop", "live"]).expect(0);
    wait_for_first(4);
    assert_eq!(dev.run(&["read", "--skip-trimmed"]).expect(0).text(), "plain\n");
}

#[test]
fn a_stream_goes_on_when_the_leader_is_killed() {
    const RECORDS: u64 = 400;
    let dev = Dev::start(3, &[]);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let client = connect(&dev.client).await;
        let (stream, other) = (client.stream("numbers"), client.stream("others"));
        stream.append(["0"]).await.expect("appended");
        let mut items = stream.subscribe(Start::Beginning).await.expect("there is one");
        for number in 1..RECORDS {
            if number == RECORDS / 2 {
                dev.kill(&dev.leader());
            }
            let options = AppendOptions { expect: Some(number), ..AppendOptions::default() };
            let ack = stream.append_with([number.to_string()], options).await.expect("appended");
            assert_eq!((ack.first, ack.last), (number, number));
            other.append(["x"]).await.expect("appended");
        }
        stream.close().await.expect("closed");
        let refused = stream.append(["late"]).await.expect_err("closed");
        assert_eq!(refused.code(), ErrorCode::Closed);
        let mut next = 0;
        while let Some(item) = items.next().await {
            if let Item::Records(records) = item.expect("readable") {
                for record in &records {
                    assert_eq!((record.offset, &record.payload[..]), (next, next.to_string().as_bytes()));
                    next += 1;
                }
            }
        }
        assert_eq!(next, RECORDS, "each record came once, and the stream ended");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_leader_tells_the_retry_of_a_creation_from_an_equal_request() {
    let dev = Dev::start(3, &[]);
    let client = connect(&dev.client).await;
    let create = async |partitions: u32, nonce: NonZeroU64| {
        let stream = CreateStream {
            name: format!("jobs-{partitions}"),
            attributes: StreamAttributes::default(),
            is_closed: false,
            source: None,
            retention: StreamRetention::default(),
        };
        let topic = CreateTopic { stream, partitions, settings: Settings::new() };
        client.run(&CreateOnce { topic, is_compacted: false, nonce }).await.expect("answered")
    };
    let race =
        async |partitions| tokio::join!(create(partitions, NonZeroU64::MIN), create(partitions, NonZeroU64::MAX));

    let first = [race(1).await, race(3).await];
    assert!(first.iter().all(|(one, other)| one != other), "{first:?}");

    dev.kill(&dev.leader());
    assert_eq!([race(1).await, race(3).await], first);
}

#[test]
fn one_of_several_creations_succeeds_although_the_leader_steps_down() {
    let dev = &Dev::start(3, &["raft.election_ms=1500"]);
    let leader = dev.leader();
    let followers = ["n1", "n2", "n3"].into_iter().filter(|name| *name != leader);
    let followers: Vec<i32> = followers.map(|name| dev.node_pid(name).expect("running")).collect();
    let signal_followers = |which| {
        for pid in &followers {
            signal(*pid, which);
        }
    };

    signal_followers(Signal::STOP);
    let mut codes = std::thread::scope(|scope| {
        let creators = ["1h", "1h", "forever", "forever"]
            .map(|keep| scope.spawn(move || dev.run(&["stream", "create", "jobs", "--keep", keep]).code()));
        wait_for("the leader to step down", || (dev.run(&["status", "--timeout", "1s"]).code() != 0).then_some(()));
        signal_followers(Signal::CONT);
        creators.map(|creator| creator.join().expect("no panic"))
    });

    codes.sort_unstable();
    assert_eq!(codes, [0, 4, 4, 4]);
}

#[test]
fn notes_say_what_trims_and_compaction_may_have_taken() {
    let dev = Dev::start(1, &[]);
    let notes = |args: &[&str]| dev.run(args).expect(0).stderr;
    let read = ["read", "--stream", "users", "--from", "@-1h"];
    let info = ["stream", "info", "users"];
    dev.run_with(&["append", "--stream", "users", "--key", "ann"], b"a\nb\n").expect(0);
    assert!(!notes(&read).contains("trimmed") && !notes(&info).contains("compaction"));

    dev.run(&["stream", "trim", "users", "--before", "1"]).expect(0);
    assert!(dev.run(&read).expect(4).stderr.contains("begins at offset 1"));
    dev.run(&["stream", "set", "users", "--compact", "--keep", "log"]).expect(0);
    assert!(notes(&info).contains("compaction has removed"));
}
