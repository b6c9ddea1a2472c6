//! Cursors and work queues over HTTP.

use serde_json::{Value, json};

use super::{curl, has_curl};
use crate::common::{Dev, wait_for};

#[test]
fn workers_take_extend_and_acknowledge_at_any_node() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    dev.run_with(&["append", "--stream", "orders"], b"a\nb\nc\n").expect(0);
    let post = |node: u16, path: &str, query: &str, body: &str| {
        curl(&[&dev.url(node, &format!("/v1/work/billing{path}?stream=orders&{query}")), "-d", body])
    };
    let take = |node, query: &str| -> Vec<Value> {
        post(node, "", query, "")
            .expect(200)
            .body
            .lines()
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect()
    };
    let first = take(1, "max=3&worker=w&take=1");
    assert_eq!((first.len(), &first[1]["text"], &first[1]["attempt"]), (3, &json!("b"), &json!(1)));
    assert_eq!(take(2, "max=3&worker=w&take=1"), first, "a repeated take");
    post(3, "", "wait=100ms", "").expect(204);
    post(3, "", "max=1001", "").expect(400);
    let hold = format!("hold={}", first[0]["hold"]);
    for node in 1..=2 {
        post(node, "/ack", &hold, "[0]").expect(204);
    }
    post(2, "/release", &hold, "[1]").expect(204);
    assert_eq!(post(3, "/extend", &format!("{hold}&lease=1m"), "").expect(200).body.trim(), "[2]");
    assert_eq!(take(3, "wait=20s")[0]["offset"], 1);
    let stale = post(1, "/ack", &hold, "[1,2]").expect(409).body;
    assert!(stale.contains(r#""offsets":[1]"#), "{stale}");

    let cursor = dev.url(2, "/v1/cursors/billing?stream=orders");
    let info: Value = serde_json::from_str(&curl(&[&cursor]).expect(200).body).expect("JSON");
    assert_eq!((&info["offset"], &info["lag"], &info["workers"]), (&json!(1), &json!(1), &json!(1)));
    let metrics: String = (1..=3).map(|node| curl(&[&dev.url(node, "/metrics")]).expect(200).body).collect();
    assert!(metrics.contains(r#"graven_cursor_lag_records{stream="orders",cursor="billing"} 1"#), "{metrics}");
    let put = |url: &str| curl(&[url, "-X", "PUT", "-d", "0"]).expect(200).body;
    assert!(put(&cursor).contains(r#""offset":1"#) && put(&format!("{cursor}&set=true")).contains(r#""offset":0"#));
    assert_eq!(curl(&[&dev.url(1, "/v1/cursors?stream=orders")]).expect(200).body.lines().count(), 1);
    curl(&[&cursor, "-X", "DELETE"]).expect(204);
    curl(&[&cursor]).expect(404);

    let after = |id: &str| curl(&[&dev.url(1, &format!("/v1/log?stream=orders&after={id}"))]);
    assert_eq!(after(first[0]["id"].as_str().expect("an id")).expect(200).body.lines().count(), 2);
    after("0-1").expect(409);
}

#[test]
fn a_full_queue_says_so_and_a_foreign_producer_costs_no_dead_letter() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--stream", "orders"], "order\n".repeat(4100).as_bytes()).expect(0);
    let take = || curl(&[&dev.url(1, "/v1/work/billing?stream=orders&max=1000&lease=1h"), "-d", ""]);
    (0..5).for_each(|_| drop(take().expect(200)));
    assert!(take().expect(204).head.contains("graven-queue: full"));

    let letters = dev.url(1, "/v1/stream/orders/failed");
    curl(&[&letters, "-X", "PUT", "-H", "content-type: text/plain"]).expect(201);
    let headers = [
        "content-type: text/plain",
        "producer-id: cursor billing",
        "producer-epoch: 9000000000000000",
        "producer-seq: 0",
    ];
    let headers = headers.into_iter().flat_map(|header| ["-H", header]);
    curl(&Vec::from_iter(headers.chain([&letters, "-d", "foreign"]))).expect(200);
    dev.run(&["cursor", "skip", "billing", "0", "1", "--stream", "orders"]).expect(0);
    wait_for("the move", || {
        (dev.run(&["cursor", "get", "billing", "--stream", "orders"]).text() == "2\n").then_some(())
    });
    assert_eq!(dev.run(&["read", "--stream", "orders/failed"]).expect(0).text(), "foreign\norder\norder\n");
}
