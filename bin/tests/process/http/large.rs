//! Large appends and wide topics, which must not hold the port's thread or the protocol thread.

use serde_json::Value;

use super::{Follower, curl, has_curl};
use crate::common::Dev;
use crate::costs::{assert_spares, thread_time};

const RECORDS: usize = 40_000;
const JSON: &str = "content-type: application/json";

/// Posts `body` from a file, because it is too large for an argument.
fn post(dev: &Dev, path: &str, content_type: &str, body: &str) {
    let file = dev.dir.join("body");
    std::fs::write(&file, body).expect("written");
    let reply = curl(&[&dev.url(1, path), "-H", content_type, "--data-binary", &format!("@{}", file.display())]);
    assert!((200..300).contains(&reply.status), "{reply:?}");
}

/// The body of a response, and the size of its largest chunk.
fn read_chunks(url: &str) -> (String, usize) {
    let raw = curl(&["--raw", url]).expect(200).body;
    let mut rest = &raw[..];
    let mut chunks = Vec::new();
    while let Some((size, after)) = rest.split_once("\r\n").filter(|(size, _)| *size != "0") {
        let (chunk, after) = after.split_at(usize::from_str_radix(size, 16).expect("a chunk's size"));
        chunks.push(chunk);
        rest = &after["\r\n".len()..];
    }
    (chunks.concat(), chunks.iter().map(|chunk| chunk.len()).max().unwrap_or(0))
}

#[test]
fn a_large_append_is_read_in_small_chunks_in_every_format() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    curl(&[&dev.url(1, "/v1/stream/clicks"), "-X", "PUT", "-H", JSON]).expect(201);
    let values = Vec::from_iter((0..RECORDS).map(|number| format!("\"{number:040}\"")));
    let array = format!("[{}]", values.join(","));
    let follower = Follower::start(&[&dev.url(1, "/v1/log?stream=clicks&live=sse")]);
    post(&dev, "/v1/stream/clicks", JSON, &array);

    for (query, first) in [("stream=clicks", 0), ("topic=clicks", 0), ("from=30000", 30_000)] {
        let (body, largest) = read_chunks(&dev.url(1, &format!("/v1/log?{query}")));
        assert!(largest < 512 << 10, "{query}: {largest} bytes");
        assert_eq!(body.lines().count(), RECORDS - first, "{query}");
        for (offset, line) in (first..).zip(body.lines()).step_by(97) {
            let record: Value = serde_json::from_str(line).expect("JSON");
            assert_eq!((&record["offset"], &record["text"]), (&offset.into(), &values[offset].as_str().into()));
        }
    }
    let one = curl(&[&dev.url(1, "/v1/log?stream=clicks&from=20000&count=1")]).expect(200).json();
    assert_eq!(one["text"], values[20_000].as_str());
    for offset in 0..RECORDS as u64 {
        assert_eq!(follower.event().expect("an event").0, offset);
    }

    let (body, largest) = read_chunks(&dev.url(1, "/v1/stream/clicks"));
    assert!(body == array && largest < 512 << 10, "{largest} bytes");

    let mut polled = Vec::new();
    let mut offset = "-1".to_owned();
    while polled.len() < RECORDS {
        let reply = curl(&[&dev.url(1, &format!("/v1/stream/clicks?live=long-poll&offset={offset}"))]).expect(200);
        polled.extend(reply.json().as_array().expect("an array").iter().map(Value::to_string));
        assert_eq!(reply.head.contains("stream-up-to-date"), polled.len() == RECORDS);
        offset =
            reply.head.lines().find_map(|line| line.strip_prefix("stream-next-offset: ")).expect("sent").to_owned();
    }
    assert!(polled == values);
}

#[test]
fn large_bodies_are_parsed_beside_the_thread_of_the_port() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["limits.port_threads=1"]);
    curl(&[&dev.url(1, "/v1/stream/clicks"), "-X", "PUT", "-H", JSON]).expect(201);

    let lines = "{\"key\":\"k\",\"text\":\"1\"}\n".repeat(2 * RECORDS);
    let requests = [
        ("/v1/log?format=json", lines.clone()),
        ("/v1/log?format=json&topic=clicks&in=1h", lines),
        ("/v1/stream/clicks", format!("[{}1]", "1,".repeat(10 * RECORDS))),
        ("/v1/transactions", "{\"stream\":\"clicks\",\"text\":\"1\"}\n".repeat(RECORDS)),
    ];
    for (path, body) in requests {
        println!("{path}");
        assert_spares(&dev, "http", || post(&dev, path, JSON, &body));
    }
}

#[test]
fn the_width_of_a_topic_does_not_slow_the_protocol_thread() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let urls = ["8", "1024"].map(|partitions| {
        let topic = format!("of-{partitions}");
        dev.run(&["stream", "create", &topic, "--partitions", partitions]).expect(0);
        dev.url(1, &format!("/v1/log?topic={topic}&key=[1-64]"))
    });
    let cost = |url: &String| {
        let before = thread_time(&dev, "protocol");
        curl(&["--parallel", "--parallel-immediate", "--no-progress-meter", "--fail", url, "-d", "x"]).expect(200);
        thread_time(&dev, "protocol") - before
    };

    // Requests that happen to share entries cost less, so the majority of alternating runs decides.
    let runs = Vec::from_iter((0..5).map(|_| urls.each_ref().map(cost)));
    assert!(runs.iter().filter(|[narrow, wide]| *wide < 3 * *narrow).count() >= 3, "{runs:?}");
}
