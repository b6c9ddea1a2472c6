//! Reads of whole topics and of prefixes, on the command line and over HTTP.

use graven::{Client, Item, Start, SubscribeOptions, Subscription};
use graven_net::protocol::topics::ChangeTopic;
use serde_json::{Value, json};

use super::{Follower, curl, has_curl};
use crate::common::{Dev, PATIENCE, connect, wait_for};

/// The fields of each line, as an array.
fn fields(lines: &str, names: &[&str]) -> Vec<Value> {
    let pick =
        |line: Value| line.get("trimmed").cloned().unwrap_or_else(|| names.iter().map(|it| line[it].clone()).collect());
    lines.lines().map(|line| pick(serde_json::from_str(line).expect("JSON"))).collect()
}

/// The topic `t` with three partitions, between the records of other streams.
async fn topic(dev: &Dev) -> Client {
    dev.run(&["stream", "create", "t", "--partitions", "3"]).expect(0);
    let client = connect(&dev.client).await;
    for (stream, records) in [("t/2", &["a", "b"][..]), ("u", &["x"]), ("t", &["c"]), ("t/9", &["y"]), ("t/2", &["d"])]
    {
        client.stream(stream).append(records.to_vec()).await.expect("appended");
    }
    client.append(["plain"]).await.expect("appended");
    client
}

async fn grow(client: &Client, partitions: u32) {
    let id = client.stream("t").info().await.expect("answered").expect("created").id;
    client.run(&ChangeTopic { id, partitions: Some(partitions), ..ChangeTopic::default() }).await.expect("grown");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_and_http_read_a_topic_and_a_prefix_alike() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let client = topic(&dev).await;
    let read = |query: &str, names: &[&str]| {
        let flags: Vec<String> = query.split('&').map(|pair| format!("--{pair}")).collect();
        let args: Vec<&str> = ["read", "--format=json"].into_iter().chain(flags.iter().map(String::as_str)).collect();
        let lines = dev.run(&args).expect(0).text();
        assert_eq!(curl(&[&dev.url(1, &format!("/v1/log?{query}"))]).expect(200).body.trim(), lines.trim(), "{query}");
        fields(&lines, names)
    };
    let place = ["text", "partition", "offset", "log_offset"];
    let all = [json!(["a", 2, 0, 0]), json!(["b", 2, 1, 1]), json!(["c", 0, 0, 3]), json!(["d", 2, 2, 5])];
    assert_eq!(read("topic=t", &place), all);
    assert_eq!(read("topic=t&from=1&until=5", &place), all[1..3]);
    assert_eq!(read("topic=t&from=-3", &place), all[1..]);
    assert_eq!(read("topic=t&partition=2&from=2", &place), [json!(["d", 2, 2, null])]);
    assert_eq!(
        read("prefix=t/&from=2", &["stream", "offset", "log_offset"]),
        [json!(["t/9", 0, 4]), json!(["t/2", 2, 5])]
    );
    dev.run(&["read", "--topic", "t", "--partition", "9"]).expect(4);
    curl(&[&dev.url(1, "/v1/log?topic=t&partition=9")]).expect(404);
    curl(&[&dev.url(1, "/v1/log?topic=t&prefix=t")]).expect(400);
    assert!(dev.run(&["read", "--stream", "t"]).expect(2).stderr.contains("--topic"));

    let with_cursor = |more: &[&str]| dev.run(&[&["read", "--topic", "t", "--cursor", "c"], more].concat());
    assert_eq!(with_cursor(&["--count", "1"]).expect(0).text(), "a\n");
    client.stream("t/2").trim(2).await.expect("trimmed");
    assert_eq!(read("topic=t", &place), all[2..]);
    assert_eq!(read("topic=t&from=2", &place), all[2..]);
    dev.run(&["read", "--topic", "t", "--from", "1"]).expect(4);
    curl(&[&dev.url(1, "/v1/log?topic=t&from=1")]).expect(410);
    with_cursor(&[]).expect(4);
    let skipped = with_cursor(&["--skip-trimmed", "--format=json"]).expect(0).text();
    assert_eq!(fields(&skipped, &place), [json!({"partition": 2, "to": 2}), all[2].clone(), all[3].clone()]);
    grow(&client, 4).await;
    client.stream("t/3").append(["e"]).await.expect("appended");
    assert_eq!([(); 2].map(|()| with_cursor(&[]).expect(0).text()), ["e\n", ""]);
}

/// The position of each record of the topic `t`, for `--after`.
fn positions(dev: &Dev) -> Vec<String> {
    let lines = dev.run(&["read", "--topic=t", "--format=json"]).expect(0).text();
    fields(&lines, &["log_offset", "timestamp"]).iter().map(|parts| format!("{}-{}", parts[0], parts[1])).collect()
}

/// The texts of `t` after a position, or the code of the refusal. The command and HTTP must agree.
fn resume(dev: &Dev, position: &str) -> Result<String, String> {
    let response = curl(&[&dev.url(1, &format!("/v1/log?topic=t&after={position}"))]);
    let command = dev.run(&["--json", "read", "--topic=t", "--after", position]);
    if response.status != 200 {
        assert_eq!(command.expect(4).error()["code"], response.code());
        return Err(response.code());
    }

    assert_eq!(command.expect(0).text().trim(), response.body.trim());
    Ok(fields(&response.body, &["text"]).iter().filter_map(|text| text[0].as_str()).collect())
}

/// Appends several segments to another stream, and drops it.
fn leave_dead_records(dev: &Dev) {
    let line = format!("{}\n", "x".repeat(100_000));
    for _ in 0..8 {
        dev.run_with(&["append", "--stream=other"], line.repeat(8).as_bytes()).expect(0);
    }
    dev.run(&["stream", "drop", "other"]).expect(0);
}

#[test]
fn a_topic_resumes_after_deleted_records_exactly_if_its_reader_has_read_them() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["wal.segment_bytes=1M"]);
    for batch in ["a\nb\nc\n", "d\ne\n"] {
        dev.run_with(&["append", "--stream=t", "--batch=3"], batch.as_bytes()).expect(0);
    }
    let positions = positions(&dev);
    leave_dead_records(&dev);

    dev.run(&["trim", "--before=69"]).expect(0);
    let first_segment = dev.dir.join("n1/data/0000000000000001.seg");
    wait_for("the deletion of the records", || (!first_segment.exists()).then_some(()));

    let trimmed = Err("trimmed".to_owned());
    assert_eq!([resume(&dev, &positions[3]), resume(&dev, &positions[4])], [trimmed.clone(), Ok(String::new())]);
    dev.run_with(&["append", "--stream=t"], b"f\n").expect(0);
    assert_eq!([resume(&dev, &positions[3]), resume(&dev, &positions[4])], [trimmed, Ok("f".to_owned())]);

    let skipped = curl(&[&dev.url(1, &format!("/v1/log?topic=t&skip_trimmed=true&after={}", positions[3]))]);
    assert_eq!(fields(&skipped.expect(200).body, &["text"]), [json!({"partition": 0, "to": 5}), json!(["f"])]);

    dev.run(&["stream", "drop", "t"]).expect(0);
    dev.run_with(&["append", "--stream=t"], b"new\n").expect(0);
    assert_eq!(resume(&dev, &positions[4]), Err("conflict".to_owned()));
}

#[test]
fn compaction_after_a_trim_is_no_loss_and_its_gaps_are_not_counted() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "t", "--compact"]).expect(0);
    let put = |key: &str, text: &str| dev.run_with(&["append", "--topic=t", "--key", key], text.as_bytes()).expect(0);
    let kept_bytes = || curl(&[&dev.url(1, "/v1/streams/t")]).expect(200).json()["kept_bytes"].clone();
    for (key, text) in [("x", "a"), ("y", "b"), ("z", "c"), ("w", "d"), ("z", "e"), ("z", "f")] {
        put(key, text);
    }
    let positions = positions(&dev);

    let untrimmed_bytes = kept_bytes();
    dev.run(&["stream", "trim", "t", "--before=2"]).expect(0);
    wait_for("the leader to read the trimmed records", || (kept_bytes() != untrimmed_bytes).then_some(()));
    dev.run(&["archive", "now"]).expect(0);

    assert_eq!(resume(&dev, &positions[0]), Err("trimmed".to_owned()));
    assert_eq!([resume(&dev, &positions[1]), resume(&dev, &positions[2])], [Ok("df".to_owned()), Ok("df".to_owned())]);
    assert_eq!(dev.run(&["read", "--topic=t", "--cursor=new", "--from=-2"]).expect(0).text(), "d\nf\n");
}

/// The next record with its stream, or the next error.
async fn next(items: &mut Subscription) -> Result<String, graven::ErrorCode> {
    loop {
        let item = tokio::time::timeout(PATIENCE, items.next()).await.expect("in time").expect("not ended");
        if let Item::Records(records) = item.map_err(|error| error.code())? {
            let mut records = records.iter();
            let payload = String::from_utf8(records.next().expect("a record").payload.to_vec()).expect("text");
            return Ok(format!("{} {payload}", records.stream().expect("of a stream")));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_get_later_streams_and_survive_each_node() {
    if !has_curl() {
        return;
    }
    let mut dev = Dev::start(3, &["raft.election_ms=1000"]);
    let client = topic(&dev).await;
    let mut of_topic = client.subscribe_topic("t", SubscribeOptions::new(Start::End)).await.expect("subscribed");
    let mut of_prefix = client.subscribe_prefix("t/", SubscribeOptions::new(Start::End)).await.expect("subscribed");
    let events = Follower::start(&[&dev.url(2, "/v1/log?topic=t&live=sse"), "-H", "last-event-id: 3"]);
    grow(&client, 4).await;
    client.stream("t/3").append(["e"]).await.expect("appended");
    assert_eq!(
        [(); 2].map(|()| events.event().map(|(id, record)| json!([id, record["text"]]))),
        [Some(json!([5, "d"])), Some(json!([7, "e"]))]
    );
    assert_eq!(
        [next(&mut of_topic).await, next(&mut of_prefix).await],
        [Ok("t/3 e".to_owned()), Ok("t/3 e".to_owned())]
    );
    for node in ["n1", "n2", "n3"] {
        dev.kill(node);
        for stream in [&format!("t/{node}"), "t/1"] {
            client.stream(stream).append([node]).await.expect("appended");
            assert_eq!(next(&mut of_prefix).await, Ok(format!("{stream} {node}")));
        }
        assert_eq!(next(&mut of_topic).await, Ok(format!("t/1 {node}")));
        dev.start_node(node);
    }
    client.stream("t").remove().await.expect("dropped");
    assert_eq!(next(&mut of_topic).await, Err(graven::ErrorCode::NotFound));
}
