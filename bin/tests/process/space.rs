//! The account of disk space under real nodes: what goes on while appends are refused, and what
//! operators are told. `tests/space` fills disks with each kind of dead bytes.

use std::path::PathBuf;

use graven_test_support::{is_long, isolated, skipped};
use serde_json::Value;

use crate::bare_cluster::{Bare, SMALL_SEGMENTS, lines};
use crate::common::{Dev, Done, client_command, finish, wait_for};
use crate::http::has_curl;

/// One node with about 15 MiB of room. `None` if the test cannot mount a disk.
fn small_node(settings: &[&str]) -> Option<Bare> {
    let mut bare = Bare::made(1, &[&[SMALL_SEGMENTS], settings].concat());
    if let Err(why) = bare.mount(&[44]) {
        skipped(&why);
        return None;
    }
    bare.start_all();
    Some(bare)
}

fn roomy_node(settings: &[&str]) -> Bare {
    let mut bare = Bare::made(1, &[&["wal.segment_bytes=256K"], settings].concat());
    bare.start_all();
    bare
}

/// A client file with other credentials than the admin's.
struct Caller(PathBuf);

impl Caller {
    fn new(bare: &Bare, name: &str, rights: &[&str]) -> Caller {
        let dir = bare.dir.display().to_string();
        bare.run(&[&["certs", "client", name, "--dir", &dir], rights].concat(), b"").expect(0);
        Caller(bare.dir.join(format!("client-{name}/client.toml")))
    }

    fn run(&self, args: &[&str], input: &[u8]) -> Done {
        finish(&mut client_command(&self.0, args), input)
    }
}

/// Bytes that the archive cannot compress.
fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    rand::fill(&mut noise[..]);
    noise
}

fn has_checkpoint_after(bare: &Bare, index: u64) -> bool {
    let files = std::fs::read_dir(bare.dir.join("n1/data")).expect("the data directory");
    let names = files.map(|file| file.expect("an entry").file_name().into_string().expect("UTF-8"));
    let mut indexes = names.filter_map(|name| u64::from_str_radix(name.strip_prefix("checkpoint-")?, 16).ok());
    indexes.any(|found| found > index)
}

fn json(done: &Done) -> Value {
    serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{done:?}"))
}

#[test]
fn a_queue_that_has_filled_the_disk_is_named_and_drains_without_an_operator() {
    let Some(bare) = small_node(&["archive.after=never"]) else { return };
    let other = Caller::new(&bare, "other", &["--role", "append", "--only", "other"]);
    other.run(&["stream", "create", "other"], b"").expect(0);
    bare.run(&["stream", "create", "jobs", "--keep", "until-read"], b"").expect(0);
    bare.run(&["cursor", "set", "billing", "0", "--stream", "jobs"], b"").expect(0);

    let append = ["append", "--stream", "jobs", "--chunk", "50000", "--batch", "1"];
    let said = bare.run(&append, &noise(30 << 20)).expect(4).stderr;
    assert!(said.contains("billing of jobs") && said.contains("let its consumer catch up"), "{said}");
    let said = other.run(&["append", "--stream", "other", "--whole"], &noise(900_000)).expect(4).stderr;
    assert!(said.contains("let its consumer catch up") && !said.contains("jobs"), "{said}");

    let space = json(&bare.run(&["space", "--json"], b"").expect(0));
    assert!(space["holds"][0]["kind"] == "cursor" && space["holds"][0]["bytes"].as_u64() > Some(10 << 20), "{space}");
    assert!(space["nodes"][0]["room_bytes"].as_u64() < space["nodes"][0]["owed_bytes"].as_u64(), "{space}");
    let said = bare.run(&["space"], b"").expect(0).text();
    assert!(said.contains("\n  graven cursor set billing end --topic jobs"), "{said}");
    let doctor = || bare.run(&["doctor", "--json"], b"").text();
    wait_for("the finding", || {
        (bare.run(&append, &noise(1 << 20)).code() == 4 && doctor().contains("no_room")).then_some(())
    });
    let said = doctor();
    assert!(said.contains("other programs' files") && said.contains("billing of jobs"), "{said}");
    assert!(bare.says(1, "state") == "ok");

    bare.run(&["lock", "billing", "--", "true"], b"").expect(0);
    bare.run(&["read", "--stream", "jobs", "--cursor", "billing"], b"").expect(0);
    wait_for("appends to resume", || (bare.run(&append, &noise(1 << 20)).code() == 0).then_some(()));
    wait_for("the finding to go", || (!doctor().contains("no_room")).then_some(()));
}

#[test]
fn forks_hold_the_inherited_records_that_their_source_has_deleted() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["archive.after=never"]);
    let append = ["append", "--stream", "source", "--chunk", "10000", "--batch", "1"];
    dev.run_with(&append, &noise(1_000_000)).expect(0);

    let url = format!("localhost:{}/v1/stream/fork", dev.base_port + 2);
    let fork = ["-fs", "-X", "PUT", &url, "-H", "stream-forked-from: /v1/stream/source"];
    finish(isolated("curl").args(fork), b"").expect(0);
    dev.run_with(&append, &noise(2_000_000)).expect(0);

    let held = || {
        let space = json(&dev.run(&["space", "--json"]).expect(0));
        space["holds"].as_array()?.iter().find(|hold| hold["name"] == "forks of source, such as fork")?["bytes"]
            .as_u64()
    };
    assert_eq!(held(), None);

    dev.run(&["stream", "trim", "source", "--before", "50"]).expect(0);
    wait_for("half of the inherited records", || held().filter(|bytes| bytes.abs_diff(500_000) < 100_000));
    dev.run(&["stream", "drop", "source"]).expect(0);
    wait_for("all inherited records", || held().filter(|bytes| bytes.abs_diff(1_000_000) < 100_000));
    dev.run(&["stream", "drop", "fork"]).expect(0);
    assert_eq!(held(), None);
}

#[test]
fn a_trim_of_the_log_lowers_a_share() {
    let Some(bare) = small_node(&["archive.after=never"]) else { return };
    let app = Caller::new(&bare, "app", &["--role", "append", "--only", "app"]);
    app.run(&["append", "--stream", "app", "--batch", "100"], &lines(0, 20_000)).expect(0);
    bare.run(&["trim", "--before", "19900"], b"").expect(0);

    let late = Caller::new(&bare, "late", &["--role", "append", "--only", "late"]);
    let append = ["append", "--stream", "late", "--batch", "100"];
    late.run(&append, &lines(0, 10_000)).expect(0);
    wait_for("shares to apply", || {
        if bare.says(1, "disk_room_bytes").as_u64() > Some(2 << 20) {
            bare.run(&["append", "--batch", "100"], &lines(0, 4000)).expect(0);
        }
        late.run(&append, b"more\n").stderr.contains("used up its share").then_some(())
    });
    app.run(&["append", "--stream", "app"], b"more\n").expect(0);
}

#[test]
fn retention_passes_a_record_that_an_application_keeps_forever() {
    let mut bare = roomy_node(&["retention.bytes=1M"]);
    let app = Caller::new(&bare, "app", &["--role", "append", "--only", "app"]);
    app.run(&["stream", "create", "app", "--keep", "forever"], b"").expect(0);
    app.run(&["append", "--stream", "app"], b"kept\n").expect(0);

    let append = ["append", "--chunk", "10000", "--batch", "5"];
    bare.run(&[&append[..], &["--stream", "events"]].concat(), &noise(5_000_000)).expect(0);

    // The log is freed only up to a checkpoint, and a busy disk would leave megabytes between two.
    for _ in 0..10 {
        let before = bare.says(1, "commit_index").as_u64().expect("an index");
        bare.run(&append, &noise(500_000)).expect(0);
        wait_for("a checkpoint", || has_checkpoint_after(&bare, before).then_some(()));
    }
    bare.run(&["append", "--stream", "events"], b"new\n").expect(0);
    let size = |field| bare.says(1, field).as_u64().expect("a size");
    wait_for("the space", || (size("bytes") + size("archive_bytes") < 3 << 20).then_some(()));

    bare.kill(1);
    bare.start_all();
    assert_eq!(bare.run(&["read", "--stream", "app", "--linearizable"], b"").expect(0).text(), "kept\n");
    assert_eq!(bare.run(&["read", "--stream", "events"], b"").expect(0).text(), "new\n");
    assert_eq!(bare.run(&["read", "--from", "600", "--json"], b"").expect(4).error()["code"], "trimmed");
    assert_eq!(bare.run(&["read", "--from", "922", "--format", "none"], b"").expect(0).text().trim(), "80");
}

#[test]
fn a_reader_cannot_make_a_stream_delete_records() {
    let bare = roomy_node(&[]);
    let reader = Caller::new(&bare, "reader", &["--role", "read"]);
    let consumer = Caller::new(&bare, "consumer", &["--role", "read", "--read", "jobs", "--cursor", "billing"]);
    bare.run(&["stream", "create", "jobs", "--keep", "until-read"], b"").expect(0);
    bare.run(&["append", "--stream", "jobs"], b"one\ntwo\n").expect(0);
    let advance = |by: &Caller, name, to| by.run(&["cursor", "advance", name, to, "--stream", "jobs"], b"");
    let first = bare.run(&["read", "--stream", "jobs", "--count", "1", "--format", "json"], b"").record_id();

    advance(&reader, "own", first.as_str()).expect(5);
    advance(&consumer, "billing", &first).expect(0);
    advance(&reader, "billing", "2").expect(5);
    advance(&reader, "own", &first).expect(0);
    advance(&reader, "own", "2").expect(0);
}

#[test]
fn snapshots_of_applications_leave_a_quarter_of_the_disk() {
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    if let Err(why) = bare.mount(&[144]) {
        return skipped(&why);
    }
    bare.start_all();

    let app = Caller::new(&bare, "app", &["--role", "append"]);
    let state = vec![7; 47 << 20];
    app.run(&["snapshot", "put", "a", "--offset", "0"], &state).expect(0);
    app.run(&["snapshot", "put", "b", "--offset", "0"], &state).expect(4);
    bare.run(&["snapshot", "put", "b", "--offset", "0"], &state).expect(0);
}

#[test]
fn a_backup_is_updated_past_the_archive_and_status_tells_how_far_back_it_reaches() {
    let bare = roomy_node(&[]);
    let backup = bare.dir.join("backup").display().to_string();
    bare.run(&["append"], b"first\n").expect(0);
    bare.run(&["backup", &backup], b"").expect(0);
    bare.run(&["append", "--batch", "100"], &lines(0, 5000)).expect(0);
    assert_eq!(bare.says(1, "restore_earliest_ms"), Value::Null);

    let last = json(&bare.run(&["read", "--from", "-1", "--format", "json"], b"").expect(0));
    bare.run(&["archive", "now"], b"").expect(0);
    wait_for("the old log to go", || (!bare.path(1, "data/0000000000000001.seg").exists()).then_some(()));
    let expected = last["timestamp"].as_u64().map(|ms| ms + 1);
    wait_for("the reach", || (bare.says(1, "restore_earliest_ms").as_u64() == expected).then_some(()));
    bare.run(&["backup", "--update", &backup], b"").expect(0);
}

#[test]
fn a_snapshot_fits_on_a_disk_with_little_room() {
    let Some(bare) = small_node(&["archive.after=never"]) else { return };
    bare.run(&["append", "--chunk", "50000", "--batch", "1"], &noise(10 << 20)).expect(0);
    bare.run(&["snapshot", "put", "state", "--offset", "1"], b"state").expect(0);
}

#[test]
fn retention_that_has_stopped_is_reported_with_its_cause() {
    let bare = roomy_node(&["retention.age=1s", "retention.share=1", "http.plain=true"]);
    bare.run(&["stream", "create", "settings", "--compact"], b"").expect(0);
    bare.run(&["append", "--stream", "settings", "--key", "flag"], b"on\n").expect(0);
    bare.run(&["append", "--stream", "clicks"], b"old\n").expect(0);

    let finding = || {
        let report = json(&bare.run(&["doctor", "--json"], b""));
        report["findings"].as_array()?.iter().find(|found| found["code"] == "retention_stopped").cloned()
    };
    assert!(wait_for("the finding", finding).to_string().contains("settings"));
    if has_curl() {
        let url = format!("{}/metrics", bare.says(1, "http_address").as_str().expect("an address"));
        let metrics = finish(isolated("curl").args(["-fs", &url]), b"").expect(0).text();
        assert!(metrics.contains(r#"graven_retention_stopped{cause="stream",name="settings"} 1"#), "{metrics}");
    }

    bare.run(&["stream", "drop", "settings"], b"").expect(0);
    wait_for("the finding to go", || finding().is_none().then_some(()));
    let kept_bytes =
        || json(&bare.run(&["stream", "info", "clicks", "--json"], b""))["partitions"][0]["kept_bytes"].clone();
    wait_for("the trim", || (kept_bytes() == 0).then_some(()));
    let listed = json(&bare.run(&["stream", "list", "--topics", "--json"], b"").expect(0));
    assert_eq!(listed["topics"][0]["kept_is_upper_bound"], true);
}

#[test]
fn a_quota_that_the_file_system_does_not_show_is_named_and_stops_no_consumer() {
    let seed = crate::common::seed();

    // btrfs has the least space for its metadata if the last segment just fits, with or without its
    // slack of 256 KiB. The long test goes on through all other remainders of a segment.
    let rounds = if is_long() { 16 } else { 1 };
    for round in 0..rounds {
        fill_quota_and_consume(40 * 1024 + seed % 448 + round * 64);
    }
}

fn fill_quota_and_consume(quota_kibibytes: u64) {
    let mut bare = Bare::made(1, &["wal.segment_bytes=1M"]);
    let commands = [
        "truncate -s 1G image && mkfs.btrfs -q image >/dev/null",
        "mv n1 made && mkdir n1 && mount -o loop image n1 && cp -a made/. n1/",
        "btrfs quota enable n1 && btrfs quota rescan -w n1 >/dev/null",
        &format!("btrfs qgroup limit {quota_kibibytes}K n1"),
    ];
    if let Err(why) = bare.mount_by(&commands.map(str::to_owned)) {
        return skipped(&format!("a quota needs btrfs: {why}"));
    }
    bare.start_all();
    bare.run(&["stream", "create", "jobs", "--keep", "until-read"], b"").expect(0);

    let append = ["append", "--stream", "jobs", "--chunk", "50000", "--batch", "4"];
    let is_accepted = || bare.run(&append, &noise(1 << 20)).code() == 0;
    wait_for("the quota", || (!is_accepted() && bare.says(1, "disk_quota_bytes").is_u64()).then_some(()));
    for _ in 0..5 {
        wait_for("the room to end", || (!is_accepted()).then_some(()));
    }
    assert!(bare.run(&["doctor", "--json"], b"").text().contains("disk_quota"));

    bare.run(&["cursor", "set", "worker", "end", "--stream", "jobs"], b"").expect(0);
    wait_for("appends to resume", || is_accepted().then_some(()));

    bare.remount("btrfs qgroup limit none n1");
    wait_for("the quota to go", || bare.says(1, "disk_quota_bytes").is_null().then_some(()));
}

const LARGE_KEYS: [&str; 3] = ["a", "b", "c"];

/// A cluster whose third node is full, and has failed to install a checkpoint with [`LARGE_KEYS`].
/// All 500 records are trimmed. `None` if the test cannot mount disks.
fn follower_without_space_for_a_checkpoint() -> Option<Bare> {
    let mut bare = Bare::made(3, &[SMALL_SEGMENTS, "archive.after=never", "raft.election_ms=1000"]);
    if let Err(why) = bare.mount(&[400, 400, 44]) {
        skipped(&why);
        return None;
    }
    bare.start_all();
    bare.lead(1);
    bare.fill_more(3, "ballast");

    for key in LARGE_KEYS {
        wait_for("the key", || (bare.run(&["key", "put", key, "-"], &vec![7; 900_000]).code() == 0).then_some(()));
    }
    // These records use up the follower's spare segments.
    bare.run(&["append", "--chunk", "50000", "--batch", "4"], &vec![7; 25_000_000]).expect(0);
    let is_used_up = || bare.says(3, "next_offset").as_u64() > Some(250);
    wait_for("the follower's last records", || is_used_up().then_some(()));

    bare.kill(3);
    wait_for("the trim", || (bare.run(&["trim", "--before", "500"], b"").code() == 0).then_some(()));
    let is_freed = |node| bare.says(node, "bytes").as_u64().is_some_and(|bytes| bytes < 20_000_000);
    wait_for("the old log to go", || (is_freed(1) && is_freed(2)).then_some(()));

    bare.start(3, &[]);
    wait_for("the failed install", || bare.words(3).contains("no space for the checkpoint").then_some(()));
    Some(bare)
}

#[test]
fn a_follower_without_room_for_a_checkpoint_downloads_it_once() {
    let Some(bare) = follower_without_space_for_a_checkpoint() else { return };

    bare.free(3);
    assert_eq!(bare.wait_for_equal_offsets(), 500);
    assert_eq!(bare.words(3).matches("fetched a checkpoint").count(), 1, "{}", bare.words(3));
}

#[test]
fn a_follower_without_room_for_a_checkpoint_catches_up_once_the_keys_are_deleted() {
    let Some(bare) = follower_without_space_for_a_checkpoint() else { return };

    for key in LARGE_KEYS {
        wait_for("the deletion", || (bare.run(&["key", "delete", key], b"").code() == 0).then_some(()));
    }
    assert_eq!(bare.wait_for_equal_offsets(), 500);
}

#[test]
fn a_caller_beyond_its_share_may_write_some_tombstones() {
    let Some(bare) = small_node(&[]) else { return };
    let app = Caller::new(&bare, "app", &["--role", "append", "--only", "app"]);
    app.run(&["stream", "create", "app", "--compact"], b"").expect(0);

    let mut keys = 0..;
    wait_for("the share to apply", || {
        let key = keys.next().expect("endless").to_string();
        let said = app.run(&["append", "--stream", "app", "--key", &key, "--whole"], &noise(500_000)).stderr;
        said.contains("used up its share").then_some(())
    });

    let tombstone = |target: &str, key: &str| {
        let line = format!(r#"{{"key":"{key}","null":true}}"#);
        app.run(&["append", target, "app", "--format", "json"], line.as_bytes())
    };
    tombstone("--stream", "0").expect(0);
    tombstone("--topic", "1").expect(0);

    let large = "k".repeat(200_000);
    wait_for("the tombstones' own share", || {
        tombstone("--stream", &large).stderr.contains("used up its share").then_some(())
    });
}
