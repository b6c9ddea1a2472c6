//! Streams on real processes: several applications in one cluster, and clients whose leader is
//! killed.

use graven::{AppendOptions, ErrorCode, Item, Outcome, Start};
use serde_json::{Value, json};

use crate::common::{Dev, connect, wait_for};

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
    let wait_for_log = |left: &str| {
        let read = || dev.run(&["read", "--skip-trimmed"]).expect(0).text();
        wait_for(&format!("a log of {left:?}"), || (read() == left).then_some(()));
    };
    dev.run(&["stream", "drop", "old"]).expect(0);
    wait_for_log("c\nd\nplain\n");
    assert_eq!(dev.run(&["read", "--stream", "live"]).expect(0).text(), "c\n");
    dev.run(&["stream", "drop", "live"]).expect(0);
    wait_for_log("plain\n");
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
