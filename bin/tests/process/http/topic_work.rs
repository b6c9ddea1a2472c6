//! Cursors and work queues of whole topics, on the command line and over HTTP.

use std::process::Stdio;

use graven_net::protocol::topics::ChangeTopic;
use serde_json::{Value, json};

use super::{curl, has_curl};
use crate::common::{Dev, PATIENCE, client_command, connect, finish, wait_for, wait_for_exit};
use crate::work::Running;

/// A node with the topic `shop.orders`. Its three partitions have, in the order of the log, the
/// records `a b`, `c`, `d e`, and then partition 0 has `f`.
fn cluster() -> Dev {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "shop.orders", "--partitions", "3"]).expect(0);
    for (suffix, lines) in [("", "a\nb\n"), ("/1", "c\n"), ("/2", "d\ne\n"), ("", "f\n")] {
        dev.run_with(&["append", "--stream", &format!("shop.orders{suffix}")], lines.as_bytes()).expect(0);
    }
    dev
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn offsets(cursor: &Value) -> Value {
    cursor["partitions"].as_array().expect("partitions").iter().map(|it| it["offset"].clone()).collect()
}

#[test]
fn a_worker_with_a_wildcard_serves_all_partitions_and_their_dead_letters() {
    let (dev, dir) = (cluster(), tempfile::tempdir().expect("a directory"));
    let issue = words("certs client shop --role append --only shop.* --dir");
    dev.run(&[&issue[..], &[dev.dir.to_str().expect("UTF-8")]].concat()).expect(0);
    let file = dev.dir.join("client-shop/client.toml");
    let shop = |line: &str, script: &str| {
        let mut command = client_command(&file, &[&words(line)[..], &["--", "sh", "-c", script]].concat());
        command.current_dir(dir.path()).stdin(Stdio::null());
        command
    };
    let handle = "echo $GRAVEN_PARTITION $GRAVEN_STREAM $(cat) >> done";
    let done = || std::fs::read_to_string(dir.path().join("done")).unwrap_or_default();
    let picky = format!("[ $GRAVEN_PARTITION$GRAVEN_OFFSET != 21 ] && {handle}");
    let mut worker = shop("work --topic shop.orders --cursor billing --attempts 1", &picky);
    let mut worker = Running(worker.spawn().expect("it starts"));
    wait_for("five records", || (done().lines().count() == 5).then_some(()));
    let in_turn = "0 shop.orders a\n1 shop.orders/1 c\n2 shop.orders/2 d\n0 shop.orders b\n0 shop.orders f\n";
    assert_eq!(done(), in_turn);

    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = connect(&dev.client).await;
        let id = client.stream("shop.orders").info().await.expect("an answer").expect("a stream").id;
        client.run(&ChangeTopic { id, partitions: Some(300), ..ChangeTopic::default() }).await.expect("grown");
        client.stream("shop.orders/299").append(["g"]).await.expect("appended");
        client.stream("shop.orders").close().await.expect("closed");
    });
    assert!(wait_for_exit(&mut worker.0, PATIENCE).success());
    let info = dev.run(&words("cursor info billing --topic shop.orders")).expect(0).text();
    assert!(info.ends_with("dead letters are in shop.orders/2/failed\n"), "{info}");
    finish(&mut shop("work --topic shop.orders --cursor billing --failed", "false"), b"").expect(4);
    finish(&mut shop("work --topic shop.orders --cursor billing --failed", handle), b"").expect(0);
    assert_eq!(done(), format!("{in_turn}299 shop.orders/299 g\n2 shop.orders/2 e\n"));

    let first = finish(&mut shop("work --topic shop.orders --partition 0 --cursor first", "cat"), b"").expect(0);
    assert_eq!(first.text(), "a\nb\nf\n");
    let one = finish(&mut shop("work --topic shop.orders --partition 1 --cursor one --format json", "cat"), b"");
    assert!(one.expect(0).text().ends_with(",\"partition\":1}\n"));
    dev.run_with(&["append", "--stream", "shopping"], b"x\n").expect(0);
    finish(&mut shop("work --topic shopping --cursor billing", "cat"), b"").expect(5);
    let listed = finish(&mut client_command(&file, &["stream", "list"]), b"").expect(0).text();
    assert!(listed.contains("shop.orders") && !listed.contains("shopping"), "{listed}");
}

#[test]
fn a_cursor_of_a_topic_is_one_thing_on_the_command_line_and_over_http() {
    if !has_curl() {
        return;
    }
    let dev = cluster();
    let run = |line: &str| dev.run(&words(&format!("cursor {line} --topic shop.orders --json")));
    let cursor = |line: &str| serde_json::from_slice::<Value>(&run(line).expect(0).stdout).expect("JSON");
    run("info billing").expect(4);
    run("set billing 0 --partition 3").expect(4);
    run("advance billing 1").expect(2);
    cursor("set billing 1 --partition 2");
    let info = cursor("info billing");
    assert_eq!((offsets(&info), &info["lag"]), (json!([null, null, 1]), &json!(5)));
    assert_eq!(offsets(&cursor("set billing 4")), json!([2, 1, 1]), "4 is an offset of the log");
    assert_eq!(offsets(&cursor("drop billing")), json!([2, 1, 1]));

    let url = |path: &str, query: &str| dev.url(1, &format!("/v1/{path}?topic=shop.orders&{query}"));
    let post = |action: &str, query: &str, body: &str| curl(&[&url(&format!("work/mail{action}"), query), "-d", body]);
    let take = || post("", "from=-4&retry=0", "").expect(200).json();
    let taken = [take(), take(), take(), take()];
    let seen: Value = taken.iter().map(|it| json!([it["partition"], it["text"]])).collect();
    assert_eq!(seen, json!([[0, "f"], [1, "c"], [2, "d"], [2, "e"]]));
    post("", "wait=100ms", "").expect(204);
    let hold = |at: usize| format!("hold={}", taken[at]["hold"]);
    post("/ack", &format!("{}&partition=1", hold(1)), "[0]").expect(204);
    post("/ack", &hold(2), "[0]").expect(204);
    post("/ack", &hold(2), "[0]").expect(204);
    post("/fail", &format!("{}&error=bad", hold(3)), "").expect(204);
    assert_eq!(take()["attempt"], 2);
    post("/ack", &hold(3), "[1]").expect(409);
    let info = curl(&[&url("cursors/mail", "")]).expect(200).json();
    assert_eq!((&info["lag"], &info["unfinished"][1]["partition"]), (&json!(2), &json!(2)));
    assert_eq!(offsets(&curl(&[&url("cursors", "")]).expect(200).json()), json!([2, 1, 1]));

    let set = |query: &str| curl(&[&url("cursors/mail", query), "-X", "PUT", "-d", "end"]);
    set("").expect(400);
    assert_eq!(offsets(&set("set=true").expect(200).json()), json!([3, 1, 2]));
    std::thread::scope(|scope| {
        let waiting =
            [(); 2].map(|()| scope.spawn(|| post("", "wait=50s", "").expect(200).json()["partition"].clone()));
        dev.run_with(&["append", "--stream", "shop.orders/2"], b"g\nh\n").expect(0);
        assert_eq!(waiting.map(|take| take.join().expect("a take")), [2, 2]);
    });
    curl(&[&url("cursors/mail", ""), "-X", "DELETE"]).expect(204);
    assert_eq!(cursor("list"), json!({"cursors": []}));
}

#[test]
fn a_reader_of_a_dropped_topic_moves_no_cursor_of_its_successor() {
    if !has_curl() {
        return;
    }
    let dev = cluster();
    let url = dev.url(1, "/v1/cursors/report?topic=shop.orders");
    let create = || {
        let head = curl(&["-X", "POST", &url]).expect(200).head;
        head.lines().find_map(|line| line.strip_prefix("graven-stream-id: ")).expect("an id").to_owned()
    };
    let advance = |id: &str| curl(&["-X", "PUT", &format!("{url}&partition=1&stream_id={id}"), "-d", "1"]);
    let old_id = create();

    dev.run(&words("stream drop shop.orders")).expect(0);
    dev.run(&words("stream create shop.orders --partitions 2")).expect(0);
    dev.run_with(&words("append --stream shop.orders/1"), b"unread\n").expect(0);
    let new_id = create();

    advance(&old_id).expect(404);
    assert_eq!(offsets(&curl(&[&url]).json()), json!([0, 0]));
    advance(&new_id).expect(200);
    assert_eq!(offsets(&curl(&[&url]).json()), json!([0, 1]));
}
