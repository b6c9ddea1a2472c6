//! `graven trim` on real nodes: errors of readers, deleted files, and followers that lack trimmed
//! entries.
//!
//! `GRAVEN_LONG=1`, with `--release`, writes 14 GiB and checks durations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use graven::Client;
use graven_test_support::is_long;

use crate::common::{Dev, Done, connect, wait_for};

/// Makes a hundred segments from a few megabytes.
const TINY_SEGMENTS: &str = "wal.segment_bytes=64K";

struct Cluster(Dev);

impl Cluster {
    fn start() -> Cluster {
        Cluster(Dev::start(3, &[TINY_SEGMENTS]))
    }

    fn run(&self, args: &[&str]) -> Done {
        self.0.run(args)
    }

    fn says(&self, node: u16, key: &str) -> Option<u64> {
        let status: serde_json::Value = serde_json::from_slice(&self.run(&["status", "--json"]).stdout).expect("JSON");
        let name = format!("n{node}");
        status["nodes"].as_array()?.iter().find(|it| it["name"] == *name)?[key].as_u64()
    }

    fn wait_for_equal_offsets(&self, next: u64) {
        let all = |node| self.says(node, "next_offset") == Some(next);
        wait_for("equal offsets on all nodes", || (1..=3).all(all).then_some(()));
    }

    fn kill(&self, node: u16) {
        self.0.kill(&format!("n{node}"));
    }

    fn start_node(&mut self, node: u16) {
        self.0.start_node(&format!("n{node}"));
    }

    fn lead(&self, node: u16) {
        let name = format!("n{node}");
        wait_for("the leadership to move", || (self.run(&["transfer", &name]).code() == 0).then_some(()));
    }
}

/// Records of 1,000 bytes, numbered from `from` on.
fn records(from: u64, count: u64) -> Vec<u8> {
    let record = |number: u64| format!("{number:08} {}\n", "x".repeat(991));
    (from..from + count).flat_map(|number| record(number).into_bytes()).collect()
}

/// Appends in several calls. Files are deleted only before a checkpoint, and a single call might
/// write megabytes between two checkpoints.
fn append(cluster: &Cluster, from: u64, count: u64) {
    for from in (from..from + count).step_by(500) {
        append_piece(cluster, from, 500.min(count));
    }
}

fn append_piece(cluster: &Cluster, from: u64, count: u64) {
    cluster.0.run_with(&["append", "--batch", "20"], &records(from, count)).expect(0);
}

fn first_number(cluster: &Cluster, args: &[&str]) -> u64 {
    let text = cluster.run(args).expect(0).text();
    text.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("{text:?}"))
}

#[test]
fn the_log_begins_at_the_trim_on_all_nodes_and_its_files_go() {
    let mut cluster = Cluster::start();
    append(&cluster, 0, 6_000);
    cluster.wait_for_equal_offsets(6_000);
    let before = cluster.says(1, "bytes").expect("a number");

    let beyond = cluster.run(&["--json", "trim", "--before", "6001"]).expect(4).error();
    assert_eq!(
        (beyond["code"].as_str(), beyond["details"]["next_offset"].as_u64()),
        (Some("out_of_range"), Some(6_000))
    );
    assert_eq!(cluster.run(&["--json", "trim", "--before", "5000"]).expect(0).text(), "{\"first_offset\":5000}\n");
    for node in 1..=3 {
        wait_for("the first offset", || (cluster.says(node, "first_offset") == Some(5_000)).then_some(()));
        wait_for("files that go", || cluster.says(node, "bytes").filter(|bytes| *bytes < before / 2));
    }
    // A trim before the first offset changes nothing.
    assert_eq!(cluster.run(&["--json", "trim", "--before", "7"]).expect(0).text(), "{\"first_offset\":5000}\n");

    let below = cluster.run(&["--json", "read", "--from", "4999"]).expect(4).error();
    assert_eq!((below["code"].as_str(), below["details"]["first_offset"].as_u64()), (Some("trimmed"), Some(5_000)));
    assert_eq!(first_number(&cluster, &["read", "--count", "1"]), 5_000);
    assert_eq!(first_number(&cluster, &["read", "--from", "10", "--skip-trimmed", "--count", "1"]), 5_000);

    // A restart begins with the newest checkpoint, and restores all sessions and records.
    for node in 1..=3 {
        cluster.kill(node);
        cluster.start_node(node);
    }
    append(&cluster, 6_000, 10);
    cluster.wait_for_equal_offsets(6_010);
    let all = cluster.run(&["read"]).expect(0).stdout;
    assert_eq!(all, records(5_000, 1_010));
}

#[test]
fn a_node_that_was_away_too_long_is_given_a_checkpoint_and_holds_what_the_others_hold() {
    let mut cluster = Cluster::start();
    append(&cluster, 0, 100);
    cluster.wait_for_equal_offsets(100);
    cluster.kill(3);
    append(&cluster, 100, 6_000);
    cluster.run(&["trim", "--before", "5500"]).expect(0);
    for node in 1..=2 {
        wait_for("files that go", || cluster.says(node, "bytes").filter(|bytes| *bytes < 3 << 20));
    }
    cluster.start_node(3);
    cluster.wait_for_equal_offsets(6_100);
    wait_for("the first offset", || (cluster.says(3, "first_offset") == Some(5_500)).then_some(()));
    let held = cluster.run(&["read", "--node", "n3"]).expect(0).stdout;
    assert_eq!(held, records(5_500, 600));
    // The node votes and can be elected: without another node, it is needed.
    cluster.kill(1);
    append(&cluster, 6_100, 10);
    cluster.lead(3);
    append(&cluster, 6_110, 10);
    cluster.kill(3);
    cluster.start_node(3);
    cluster.start_node(1);
    cluster.wait_for_equal_offsets(6_120);
}

/// Appends records of this size as fast as possible.
async fn fill(client: &Client, records: u64, record_bytes: usize) {
    let appender = client.appender().await.expect("a session");
    let record = vec![7_u8; record_bytes];
    for _ in 0..records {
        appender.send([&record]).await.expect("sent");
    }
    appender.finish().await.expect("acknowledged");
}

#[test]
fn a_large_log_with_a_fresh_checkpoint_is_ready_in_a_moment() {
    let (records, record_bytes, segment) = if is_long() { (10 << 10, 1 << 20, "64M") } else { (1000, 4 << 10, "64K") };
    let mut dev = Dev::start(1, &[&format!("wal.segment_bytes={segment}")]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async { fill(&connect(&dev.client).await, records, record_bytes).await });
    dev.kill("n1");
    let began = Instant::now();
    dev.start_node("n1");
    let took = began.elapsed();
    println!("{} MiB: ready after {took:?}", (records * record_bytes as u64) >> 20);
    assert!(!is_long() || took < Duration::from_secs(1), "ready after {took:?}");
    wait_for("every record", || (dev.status()["nodes"][0]["next_offset"] == records).then_some(()));
}

/// Maximum latency of an append during a trim. It was a second when all files were deleted at once.
const HELD_UP_MAX: Duration = Duration::from_millis(250);

#[test]
fn a_trim_of_a_thousand_segments_is_answered_at_once_and_holds_up_no_append() {
    let segments = if is_long() { 1_000 } else { 20 };
    let dev = Dev::start(3, &["wal.segment_bytes=1M"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    // Sixteen records do not fit into a segment. Some segments remain, because the last checkpoint
    // before the trim is a few segments back.
    let client = runtime.block_on(async {
        let client = connect(&dev.client).await;
        fill(&client, (segments + 4) * 16, 64 << 10).await;
        client
    });
    let held = || -> Vec<u64> {
        dev.status()["nodes"].as_array().expect("nodes").iter().filter_map(|node| node["segments"].as_u64()).collect()
    };
    wait_for("the segments on all nodes", || {
        let held = held();
        (held.len() == 3 && held.iter().all(|held| *held > segments)).then_some(())
    });

    let done = Arc::new(AtomicBool::new(false));
    let (appender, stop) = (client.clone(), done.clone());
    let appending = runtime.spawn(async move {
        let mut longest = Duration::ZERO;
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            appender.append(["beside"]).await.expect("acknowledged");
            longest = longest.max(began.elapsed());
        }
        longest
    });
    let began = Instant::now();
    let first = runtime.block_on(client.trim(segments * 16)).expect("trimmed");
    let took = began.elapsed();
    assert_eq!(first, segments * 16);
    wait_for("the files to go", || held().iter().all(|held| *held < 20).then_some(()));
    done.store(true, Ordering::Relaxed);
    let longest = runtime.block_on(appending).expect("no append fails");
    println!("{segments} segments: trimmed after {took:?}, the longest append beside it took {longest:?}");
    assert!(!is_long() || took < Duration::from_millis(100), "trimmed after {took:?}");
    assert!(!is_long() || longest < HELD_UP_MAX, "an append took {longest:?}");
}
