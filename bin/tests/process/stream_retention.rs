//! Retention and trims of single streams, on real processes.

use std::time::Duration;

use futures_util::StreamExt as _;
use graven::{Keep, StreamAttributes, StreamChanges, StreamRetention};
use graven_test_support::is_long;
use serde_json::{Value, json};

use crate::common::{Dev, connect, wait_for};

fn json_of(dev: &Dev, args: &[&str]) -> Value {
    serde_json::from_slice(&dev.run(&[args, &["--json"]].concat()).expect(0).stdout).expect("JSON")
}

fn wait_for_first(dev: &Dev, stream: &str, first: u64) {
    let is_there = || json_of(dev, &["stream", "info", stream])["first_offset"] == first;
    wait_for(&format!("{stream} to begin at {first}"), || is_there().then_some(()));
}

/// Lines of ten bytes with the numbers `from..to`.
fn numbers(from: u64, to: u64) -> String {
    (from..to).map(|number| format!("{number:010}\n")).collect()
}

#[test]
fn a_trim_of_the_log_takes_what_streams_keep_only_by_force() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "ledger", "--keep", "forever", "--partitions", "2"]).expect(0);
    dev.run(&["stream", "create", "jobs", "--keep", "until-read"]).expect(0);
    dev.run(&["cursor", "set", "worker", "0", "--stream", "jobs"]).expect(0);
    for (stream, count) in [("clicks", 10), ("jobs", 5), ("ledger/1", 5)] {
        dev.run_with(&["append", "--stream", stream], numbers(0, count).as_bytes()).expect(0);
    }
    let trim = |before: &str| dev.run(&["--json", "trim", "--before", before]);

    trim("10").expect(0);
    let refusal = trim("20").expect(4).error();
    let message = refusal["message"].as_str().expect("a message");
    assert!(message.contains(r#""jobs", "ledger""#) && message.contains("--force"), "{message}");
    assert_eq!(refusal["details"]["kept_offset"], 10);

    // Records that a stream's own rule has given up do not count, also within an append.
    dev.run(&["cursor", "set", "worker", "5", "--stream", "jobs"]).expect(0);
    dev.run(&["stream", "trim", "ledger/1", "--before", "2"]).expect(0);
    assert_eq!(trim("18").expect(4).error()["details"]["kept_offset"], 17);
    trim("17").expect(0);
    assert_eq!(dev.run(&["read", "--stream", "ledger/1"]).expect(0).text(), numbers(2, 5));

    dev.run(&["trim", "--force", "--before", "20"]).expect(0);
    assert_eq!(dev.run(&["read", "--stream", "ledger/1"]).expect(0).text(), "");
    assert_eq!(json_of(&dev, &["trim", "--before", "20"])["first_offset"], 20);
}

#[test]
fn a_trim_is_exact_and_survives_a_restart() {
    let mut dev = Dev::start(3, &[]);
    dev.run_with(&["append"], b"plain\n").expect(0);
    dev.run_with(&["append", "--stream", "orders"], numbers(0, 10).as_bytes()).expect(0);
    assert_eq!(json_of(&dev, &["stream", "trim", "orders", "--before", "7"])["first_offset"], 7);
    assert_eq!(json_of(&dev, &["stream", "trim", "orders", "--before", "2"])["first_offset"], 7);
    let beyond = dev.run(&["--json", "stream", "trim", "orders", "--before", "11"]).expect(4).error();
    assert_eq!((&beyond["code"], &beyond["details"]["next_offset"]), (&json!("out_of_range"), &json!(10)));
    dev.stop();
    dev.resume(&[]).expect("the cluster starts again");
    for node in ["n1", "n2", "n3"] {
        let read = ["read", "--stream", "orders", "--linearizable", "--node", node];
        assert_eq!(dev.run(&read).expect(0).text(), numbers(7, 10));
        let missing = dev.run(&[&read[..], &["--json", "--from", "6"]].concat()).expect(4).error();
        assert_eq!((&missing["code"], &missing["details"]["first_offset"]), (&json!("trimmed"), &json!(7)));
    }
    let front = wait_for("the doctor to name the front", || {
        Some(dev.run(&["doctor"]).text()).filter(|text| text.contains("the log is kept from offset 0"))
    });
    assert!(front.contains("outside of streams"), "{front}");
}

#[test]
fn each_stream_keeps_what_its_own_retention_says() {
    let dev = Dev::start(3, &[]);
    dev.run(&["stream", "create", "clicks", "--keep", "1s"]).expect(0);
    dev.run(&["stream", "create", "sized", "--keep-bytes", "95"]).expect(0);
    dev.run(&["stream", "create", "empty", "--keep-bytes", "0"]).expect(2);
    for stream in ["clicks", "sized", "orders"] {
        dev.run_with(&["append", "--stream", stream], numbers(0, 50).as_bytes()).expect(0);
    }
    wait_for_first(&dev, "clicks", 50);
    wait_for_first(&dev, "sized", 40);
    assert_eq!(dev.run(&["read", "--stream", "sized"]).expect(0).text(), numbers(40, 50));
    assert_eq!(dev.run(&["read", "--stream", "orders"]).expect(0).text(), numbers(0, 50));
    let log_first = || dev.status()["nodes"][0]["first_offset"].as_u64();
    wait_for("the log to lose the clicks", || (log_first() == Some(50)).then_some(()));

    // A new leader continues, also with a retention that is set later.
    dev.kill(&dev.leader());
    dev.run_with(&["append", "--stream", "sized"], numbers(50, 55).as_bytes()).expect(0);
    dev.run(&["stream", "set", "orders", "--keep", "365d", "--keep-bytes", "200"]).expect(0);
    wait_for_first(&dev, "sized", 45);
    wait_for_first(&dev, "orders", 30);
    let info = json_of(&dev, &["stream", "info", "orders"]);
    assert_eq!((&info["keep_ms"], &info["keep_bytes"]), (&json!(365 * 86_400_000u64), &json!(200)));
}

#[test]
fn the_retention_of_the_log_spares_a_stream_with_its_own() {
    let dev = Dev::start(1, &["retention.age=\"1s\""]);
    dev.run(&["stream", "create", "orders", "--keep", "forever"]).expect(0);
    dev.run_with(&["append"], b"before\n").expect(0);
    dev.run_with(&["append", "--stream", "orders"], b"kept\n").expect(0);
    dev.run_with(&["append"], b"after\n").expect(0);
    let wait_for_log = |first: u64| {
        wait_for("a trim of the log", || (dev.status()["nodes"][0]["first_offset"] == first).then_some(()));
    };
    wait_for_log(1);
    // This trim takes longer than the age of the log's retention.
    dev.run(&["stream", "create", "timer", "--keep", "3s"]).expect(0);
    dev.run_with(&["append", "--stream", "timer"], b"x\n").expect(0);
    wait_for_first(&dev, "timer", 1);
    assert_eq!(dev.run(&["read", "--stream", "orders"]).expect(0).text(), "kept\n");
    dev.run(&["stream", "set", "orders", "--keep", "log"]).expect(0);
    wait_for_log(4);
}

#[test]
fn many_streams_cost_no_entries_until_they_expire_and_then_few() {
    let count = if is_long() { 10_000 } else { 500 };
    let dev = Dev::start(1, &[]);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let client = runtime.block_on(connect(&dev.client));
    let streams = || futures_util::stream::iter(0..count).map(|number| client.stream(&format!("s/{number}")));
    runtime.block_on(streams().for_each_concurrent(32, async |stream| {
        let retention = StreamRetention { keep: Keep::For(Duration::from_secs(86_400)), keep_bytes: Some(1 << 20) };
        stream.create_with(StreamAttributes::default(), retention).await.expect("created");
        stream.append(["a", "b"]).await.expect("appended");
    }));
    let index = || dev.status()["nodes"][0]["last_index"].as_u64().expect("an index");
    // One stream's expiry shows that the leader has checked all of them.
    dev.run(&["stream", "create", "timer", "--keep", "3s"]).expect(0);
    let entries_until = |first| {
        let before = index();
        dev.run_with(&["append", "--stream", "timer"], b"x\n").expect(0);
        wait_for_first(&dev, "timer", first);
        index() - before
    };
    // A busy host can add an entry to one round. A cost of the idle streams would show in each.
    assert!((1..=3).any(|first| entries_until(first) == 3), "a session, the append and the trim");

    let (before, began) = (index(), std::time::Instant::now());
    runtime.block_on(streams().for_each_concurrent(32, async |stream| {
        stream.set(StreamChanges { keep_bytes: Some(Some(1)), ..StreamChanges::default() }).await.expect("set");
    }));
    let (set, set_at) = (index(), began.elapsed());
    runtime.block_on(streams().for_each_concurrent(32, async |stream| {
        while stream.details().await.expect("described").expect("it exists").first_offset < 1 {
            assert!(began.elapsed() < crate::common::PATIENCE * 4, "no trim");
        }
    }));
    let entries = index() - set;
    let seconds = (began.elapsed() - set_at).as_secs();
    assert!(set > before && entries <= seconds + 2, "{entries} entries in {seconds} s");
}

#[test]
fn partitions_are_created_changed_and_dropped_with_their_stream() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "taken/2"]).expect(0);
    dev.run(&["stream", "create", "taken", "--partitions", "3"]).expect(4);
    dev.run(&["stream", "info", "taken/1"]).expect(4);
    dev.run(&["stream", "create", "orders", "--partitions", "3"]).expect(0);
    dev.run(&["stream", "set", "orders", "--keep", "2d"]).expect(0);
    assert_eq!(json_of(&dev, &["stream", "info", "orders/2"])["keep"], "2d");
    dev.run(&["stream", "drop", "orders/1"]).expect(4);
    dev.run(&["stream", "close", "orders"]).expect(0);
    assert_eq!(json_of(&dev, &["stream", "info", "orders/1"])["closed"], true);
    dev.run(&["stream", "drop", "orders"]).expect(0);
    assert!(!dev.run(&["stream", "list"]).expect(0).text().contains("orders"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_leaves_records_to_the_retention_of_the_log_unless_it_says_so() {
    let dev = Dev::start(1, &["retention.age=1d"]);
    let set = |args: &[&str]| dev.run(&[&["stream", "set", "users"], args].concat());
    let refuses = |args: &[&str]| {
        let before = json_of(&dev, &["stream", "info", "users"]);
        assert!(set(args).expect(4).stderr.contains("`--keep forever`"));
        assert_eq!(json_of(&dev, &["stream", "info", "users"]), before);
    };

    dev.run(&["stream", "create", "users"]).expect(0);
    refuses(&["--compact", "--partitions", "2"]);
    let refused = connect(&dev.client).await.stream("users").set_compacted(true).await.expect_err("refused");
    assert_eq!(refused.code(), graven::ErrorCode::Conflict);

    set(&["--keep-bytes", "1G"]).expect(0);
    refuses(&["--keep-bytes", "all"]);
    set(&["--compact", "--keep", "log", "--keep-bytes", "all"]).expect(0);
    let info = json_of(&dev, &["stream", "info", "users"]);
    assert_eq!((&info["compact"], &info["keep"]), (&json!(true), &json!("log")));
}

#[test]
fn records_stay_for_a_time_after_they_were_read() {
    let dev = Dev::start(1, &[]);
    for (stream, time) in [("long", "1h"), ("short", "1s")] {
        dev.run(&["stream", "create", stream, "--keep-read", time]).expect(0);
        dev.run_with(&["append", "--stream", stream], numbers(0, 10).as_bytes()).expect(0);
        dev.run(&["cursor", "set", "billing", "6", "--stream", stream]).expect(0);
    }
    wait_for_first(&dev, "short", 6);
    let long = json_of(&dev, &["stream", "info", "long"]);
    assert_eq!((&long["first_offset"], &long["keep_read_ms"]), (&json!(0), &json!(3_600_000)));
}
