//! Append sessions, repeatable claims of locks, topics in transactions, and the usage of tables.

use serde_json::{Value, json};

use super::{Reply, curl, has_curl};
use crate::common::{Dev, wait_for};

/// Repeats the request while the cluster has no leader, as a caller would.
fn post(dev: &Dev, node: u16, path: &str, body: &str) -> Reply {
    let send = || curl(&[&dev.url(node, path), "--data-binary", body]);
    wait_for("a leader's answer", || Some(send()).filter(|reply| reply.status != 503))
}

fn open_session(dev: &Dev) -> String {
    post(dev, 1, "/v1/append-sessions", "").expect(200).json()["session"].as_str().expect("a name").to_owned()
}

#[test]
fn a_write_in_a_session_is_stored_once_through_any_node_and_takes_no_key() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    dev.run(&["stream", "create", "t", "--partitions", "4"]).expect(0);
    let session = open_session(&dev);
    let writes = [
        ("/v1/log?", "a", 200),
        ("/v1/log?stream=s&", "b", 200),
        ("/v1/log?topic=t&format=json&", "{\"text\":\"c\",\"key\":\"c\"}\n{\"text\":\"c\"}", 200),
        ("/v1/transactions?", r#"{"stream":"s","text":"d"}"#, 200),
        ("/v1/log?stream=later&in=1h&", "e", 202),
    ];

    for (sequence, (path, body, status)) in (1..).zip(writes) {
        let refused = format!("/v1/log?expect=99&session={session}&sequence={sequence}");
        assert_eq!(post(&dev, 1, &refused, "never").expect(409).code(), "conflict");

        let path = format!("{path}session={session}&sequence={sequence}");
        let answers = [1, 2, 3].map(|node| post(&dev, node, &path, body).expect(status).json());
        assert!(answers[0] == answers[1] && answers[1] == answers[2], "{answers:?}");
    }

    // None of these writes can have caused the result that its sequence number has.
    let reuses = [
        ("/v1/log?stream=s&", "never", 3..=5),
        ("/v1/log?topic=t&", "never", 1..=5),
        ("/v1/log?stream=later&in=1h&", "never", 1..=4),
        ("/v1/transactions?", r#"{"stream":"s","text":"never"}"#, 1..=3),
        ("/v1/transactions?", r#"{"key":"k","value":"never"}"#, 1..=5),
        ("/v1/log?stream=s&format=json&", "{\"text\":\"never\"}\n{\"text\":\"never\"}", 1..=5),
        ("/v1/log?stream=s&in=1h&", "never", 1..=5),
        ("/v1/log?topic=absent&", "never", 1..=5),
        ("/v1/log?stream=absent&", "never", 1..=5),
    ];
    for (path, body, sequences) in reuses {
        for sequence in sequences {
            let path = format!("{path}session={session}&sequence={sequence}");
            assert_eq!(post(&dev, 2, &path, body).expect(409).code(), "conflict", "{path}");
        }
    }
    post(&dev, 2, "/v1/log?stream=absent&expect=5", "never").expect(409);
    curl(&[&dev.url(2, "/v1/streams/absent")]).expect(404);

    assert_eq!(dev.run(&["read", "--stream", "s"]).expect(0).text(), "b\nd\n");
    assert_eq!(dev.run(&["read", "--topic", "t"]).expect(0).text(), "c\nc\n");
    assert_eq!(curl(&[&dev.url(1, "/v1/streams/later")]).expect(200).json()["scheduled"], 1);
    wait_for("the metrics of tables", || {
        let metrics = curl(&[&dev.url(1, "/metrics")]).body;
        metrics.contains("graven_table_used{table=\"idempotency_keys\"} 0").then_some(())
    });
}

#[test]
fn a_retry_is_told_from_another_write_after_a_trim_and_a_drop() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "t", "--partitions", "4"]).expect(0);
    let session = open_session(&dev);
    let send = |target: &str, sequence: u64| {
        post(&dev, 1, &format!("/v1/log?{target}&key=a&session={session}&sequence={sequence}"), "x")
    };
    let targets = ["stream=s", "topic=t", "topic=chat/1", "topic=chat/2"];
    for (sequence, target) in (1..).zip(targets) {
        send(target, sequence).expect(200);
    }

    dev.run(&["trim", "--before", "4"]).expect(0);
    dev.run(&["stream", "set", "t", "--partitions", "7"]).expect(0);
    curl(&["-X", "DELETE", &dev.url(1, "/v1/stream/s")]).expect(204);

    for (own, target) in (1..).zip(targets) {
        for sequence in 1..=4 {
            assert_eq!(send(target, sequence).status, if sequence == own { 200 } else { 409 }, "{target} {sequence}");
        }
    }
    curl(&[&dev.url(1, "/v1/streams/s")]).expect(404);
}

#[test]
fn a_retry_gets_its_answer_from_a_node_that_refuses_new_appends() {
    if !has_curl() {
        return;
    }
    let mut dev = Dev::start(1, &["limits.direct_appends=true"]);
    let path = format!("/v1/log?format=json&session={}&sequence=1", open_session(&dev));
    let line = "{\"text\":\"x\"}\n";
    let first = post(&dev, 1, &path, &line.repeat(3)).expect(200).json();

    dev.stop();
    let config = std::fs::read_to_string(dev.config("n1")).expect("a configuration");
    let config = config.replace("direct_appends = true", "direct_appends = false");
    std::fs::write(dev.config("n1"), config).expect("writable");
    dev.resume(&[]).expect("started");
    post(&dev, 1, "/v1/log", "new").expect(403);

    assert_eq!(post(&dev, 1, &path, &line.repeat(3)).expect(200).json(), first);
    post(&dev, 1, &path, line).expect(409);
}

#[test]
fn a_session_that_is_malformed_unknown_or_of_another_cluster_is_refused() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let session = open_session(&dev);
    let (cluster, id) = session.split_once('-').expect("two parts");
    let refusals = [
        (format!("session={session}"), "usage"),
        (format!("session={session}&sequence=0"), "usage"),
        (format!("session={cluster}-8000000000000001&sequence=1"), "usage"),
        (format!("session={session}&sequence=2"), "conflict"),
        (format!("session={cluster}-ffff&sequence=1"), "session_expired"),
        (format!("session=1-{id}&sequence=1"), "session_expired"),
    ];

    for (query, code) in refusals {
        for route in ["/v1/log", "/v1/transactions"] {
            let reply = post(&dev, 1, &format!("{route}?{query}"), r#"{"key":"k","value":"v"}"#);
            assert_eq!(reply.code(), code, "{route}?{query}");
            assert_eq!(reply.json()["error"]["outcome"], "refused", "{route}?{query}");
        }
    }
}

#[test]
fn a_repeated_claim_keeps_its_lock_and_its_place_in_the_queue() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let begin = |()| post(&dev, 1, "/v1/sessions?ttl=1h", "").expect(200).json()["session"].clone();
    let [holder, first, second] = [(); 3].map(begin);
    let claim = |name: &str, session: &Value| post(&dev, 1, &format!("/v1/locks/{name}?session={session}"), "");

    assert_eq!(claim("a", &holder).expect(200).json(), claim("a", &holder).expect(200).json());
    assert_eq!(claim("b", &holder).expect(400).code(), "usage");
    for waiter in [&first, &second, &first] {
        claim("a", waiter).expect(202);
    }

    curl(&["-X", "DELETE", &dev.url(1, &format!("/v1/sessions/{holder}"))]).expect(200);
    claim("a", &first).expect(200);
    assert_eq!(claim("a", &holder).expect(409).code(), "session_expired");
}

#[test]
fn a_transaction_places_records_by_key_and_warns_of_a_topic_named_as_a_stream() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "t", "--partitions", "4"]).expect(0);
    let partition = post(&dev, 1, "/v1/log?topic=t&key=c", "first").expect(200).json()["partition"].clone();
    let lines = r#"{"topic":"t","record_key":"c","text":"later","in":"1h"}
{"topic":"t","record_key":"c","null":true}
{"topic":"t","text":"later too","in":"1h"}"#;

    let answer = post(&dev, 1, "/v1/transactions", lines).expect(200).json();
    assert_eq!(answer["streams"], json!({format!("t/{partition}"): {"first": 1, "last": 1}}));
    dev.run_with(&["transact"], lines.as_bytes()).expect(0);
    let last = curl(&[&dev.url(1, &format!("/v1/log?topic=t&partition={partition}&from=2"))]).expect(200);
    assert_eq!(last.json()["null"], true);
    assert_eq!(curl(&[&dev.url(1, "/v1/streams/t")]).expect(200).json()["scheduled"], 4);

    let misplaced = post(&dev, 1, "/v1/transactions", r#"{"stream":"t","record_key":"c","text":""}"#).expect(200);
    assert!(misplaced.head.contains("only partition 0 of 4"), "{}", misplaced.head);
}

#[test]
fn doctor_reports_a_table_that_is_three_quarters_full() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let is_reported = || dev.run(&["doctor"]).text().contains("table_full: the table key_bytes");
    let value = "v".repeat(60_000);
    assert!(!is_reported());

    for batch in 0..27 {
        let line = |key| format!("{{\"key\":\"{batch}/{key}\",\"value\":\"{value}\"}}\n");
        dev.run_with(&["transact"], (0..16).map(line).collect::<String>().as_bytes()).expect(0);
    }
    assert!(is_reported());
}

#[test]
fn a_refused_first_append_creates_no_stream() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["limits.max_record_bytes=1024"]);
    let session = open_session(&dev);
    post(&dev, 1, &format!("/v1/transactions?session={session}&sequence=1"), r#"{"key":"k","value":"v"}"#).expect(200);
    let (cluster, _) = session.split_once('-').expect("two parts");

    let requests = [
        ("stream=new&lock=77".to_owned(), "fenced"),
        ("topic=new&in=1h&lock=77".to_owned(), "fenced"),
        ("stream=new&in=3000000d".to_owned(), "usage"),
        (format!("stream=new&session={session}&sequence=1"), "conflict"),
        (format!("topic=new&session={session}&sequence=3"), "conflict"),
        (format!("stream=new&session={cluster}-fffff&sequence=1"), "session_expired"),
    ];
    for (node, (query, code)) in [1, 2, 3].into_iter().cycle().zip(requests) {
        assert_eq!(post(&dev, node, &format!("/v1/log?{query}"), "never").code(), code, "{query}");
        curl(&[&dev.url(node, "/v1/streams/new")]).expect(404);
    }
    curl(&["-X", "PUT", &dev.url(1, "/v1/stream/new"), "--data-binary", &"x".repeat(2000)]).expect(413);

    // A file whose lines are not JSON.
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let commands: [&[&str]; 4] = [
        &["--stream=new", "--expect=5"],
        &["--topic=new", "--partition=0", "--expect=5"],
        &["--topic=new", "--format=json"],
        &["--stream=new", "--in=3000000d"],
    ];
    for flags in commands {
        let refused = dev.run(&[&["append", "--json", file], flags].concat());
        assert_eq!(refused.error()["outcome"], "refused", "{flags:?}");
        curl(&[&dev.url(1, "/v1/streams/new")]).expect(404);
    }

    dev.run(&["append", "--stream=new", "/dev/null"]).expect(0);
    curl(&[&dev.url(1, "/v1/streams/new")]).expect(200);
}
