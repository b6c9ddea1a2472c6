//! `[retention]` on real nodes: the log stays small and readable, and old records are deleted.

use std::time::{Duration, Instant};

use graven_test_support::is_long;
use serde_json::Value;

use crate::common::{Dev, wait_for};

/// Makes a hundred segments from a few megabytes.
const TINY_SEGMENTS: &str = "wal.segment_bytes=64K";

fn says(dev: &Dev, node: u16, key: &str) -> Option<u64> {
    let status: Value = dev.status();
    let name = format!("n{node}");
    status["nodes"].as_array()?.iter().find(|it| it["name"] == *name)?[key].as_u64()
}

/// Records of 1,000 bytes, numbered from `from` on.
fn records(from: u64, count: u64) -> Vec<u8> {
    let record = |number: u64| format!("{number:08} {}\n", "x".repeat(991));
    (from..from + count).flat_map(|number| record(number).into_bytes()).collect()
}

/// On a busy machine, all records of a command can form one entry, and so one segment. Small
/// commands keep those segments within what the tests allow for.
fn append(dev: &Dev, from: u64, count: u64) {
    let end = from + count;
    for from in (from..end).step_by(125) {
        dev.run_with(&["append", "--batch", "20"], &records(from, 125.min(end - from))).expect(0);
    }
}

#[test]
fn the_disk_is_bounded_by_bytes_and_every_kept_record_can_be_read() {
    let total = if is_long() { 12_000 } else { 6_000 };
    let mut dev = Dev::start(3, &[TINY_SEGMENTS, "retention.bytes=1M"]);
    append(&dev, 0, total / 2);
    // The trim position survives a restart.
    for name in ["n1", "n2", "n3"] {
        dev.kill(name);
        dev.start_node(name);
    }
    append(&dev, total / 2, total / 2);
    for node in 1..=3 {
        wait_for("all records", || (says(&dev, node, "next_offset") == Some(total)).then_some(()));
        wait_for("equal first offsets", || {
            (says(&dev, node, "first_offset") == says(&dev, 1, "first_offset")).then_some(())
        });
        // The limit, its tolerance, the four segments before a checkpoint, and the active segment.
        // An entry of 256 KiB needs its own segment, and seals the one before it.
        wait_for("a small log", || says(&dev, node, "bytes").filter(|bytes| *bytes < (1 << 20) + (1280 << 10)));
    }
    let kept = |first: u64| (total - first) * 1_000;
    let first = wait_for("no more than is to be kept", || {
        // A trim ends at an entry boundary, and an entry contains up to 256 KiB of appends.
        says(&dev, 1, "first_offset").filter(|first| kept(*first) <= (1 << 20) + (64 << 10) + (256 << 10))
    });
    // The leader trims every second, also between these reads. The first offset therefore never
    // decreases.
    let read = dev.run(&["read"]).expect(0).stdout;
    let begins: u64 = str::from_utf8(&read[..8]).expect("a number").parse().expect("a number");
    assert!(begins >= first, "{begins}, and {first} was the first one before");
    assert_eq!(read, records(begins, total - begins));
    let below = dev.run(&["--json", "read", "--from", "0"]).expect(4).error();
    assert_eq!(below["code"], "trimmed");
    let last_told = below["details"]["first_offset"].as_u64().expect("the first offset");
    assert!(last_told >= begins, "{last_told}, and {begins} could be read before");
    assert!(kept(last_told) >= (1 << 20) - (64 << 10), "{last_told}: less than 1 MiB is kept");
}

#[test]
fn freed_values_of_keys_do_not_make_retention_delete_records() {
    let dev = Dev::start(1, &[TINY_SEGMENTS, "retention.bytes=2M"]);
    append(&dev, 0, 500);

    // Write 4 MB of values in rounds. Archiving frees each round, so the log stays below 2 MiB.
    let value = "v".repeat(20_000);
    for _ in 0..8 {
        dev.run(&["archive", "now"]).expect(0);
        wait_for("a small log", || says(&dev, 1, "bytes").filter(|bytes| *bytes < 1 << 20));
        for _ in 0..25 {
            dev.run(&["key", "put", "setting", &value]).expect(0);
        }
    }

    assert_eq!(says(&dev, 1, "first_offset"), Some(0));
}

#[test]
fn records_go_when_they_are_old_and_nobody_appends() {
    let dev = Dev::start(3, &[TINY_SEGMENTS, "retention.age=3s", "retention.share=0.5"]);
    append(&dev, 0, 500);
    for node in 1..=3 {
        // A follower may receive the last records after their client has the acknowledgement.
        wait_for("all records", || (says(&dev, node, "next_offset") == Some(500)).then_some(()));
        wait_for("an empty log", || (says(&dev, node, "first_offset") == Some(500)).then_some(()));
    }

    // On a busy machine, new records can reach their age before they are read.
    let mut first = 500;
    let read = wait_for("a read of records that are not old yet", || {
        let began = Instant::now();
        append(&dev, first, 100);
        let read = dev.run(&["read"]);
        if began.elapsed() < Duration::from_secs(3) {
            return Some(read);
        }

        first += 100;
        for node in 1..=3 {
            wait_for("an empty log", || (says(&dev, node, "first_offset") == Some(first)).then_some(()));
        }
        None
    });
    assert_eq!(read.expect(0).stdout, records(first, 100));
}
