//! The archive: space is freed behind old live records, and none of them is lost.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use graven::{Item, Start};
use graven_test_support::{is_long, isolated, skipped, skipped_as_long};
use serde_json::Value;

use crate::backup::{TINY_SEGMENTS, restore_command, restored, rfc3339};
use crate::bare_cluster::{Bare, SMALL_SEGMENTS, lines};
use crate::common::{Dev, Done, connect, finish, run, wait_for};
use crate::http::has_curl;
use crate::member::new_node;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The streams that stay live.
const LIVE: [&str; 2] = ["orders", "settings"];
/// The manual allows a node this many segments besides its live records. How many it really keeps
/// depends on how appends were batched into entries.
const SPARE_SEGMENTS: u64 = 10;
/// The size of a log with tiny segments after its dead records are gone: a few entries, each of up
/// to 200 KB.
const SMALL: u64 = 700_000;

/// Runs a client command of some cluster, with this input.
type Run<'a> = &'a dyn Fn(&[&str], &[u8]) -> Done;

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Lines of 200 bytes for a stream that will be dropped.
fn junk_lines(count: usize) -> Vec<u8> {
    format!("{:199}\n", "junk").repeat(count).into_bytes()
}

/// Like [`lines`], but they shrink only by a fifth in the archive.
pub(crate) fn noise(first: usize, count: usize) -> Vec<u8> {
    let line = |number: usize| {
        let mut state = number as u64;
        let letters = std::iter::repeat_with(move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            b'#' + (state >> 40) as u8 % 90
        });
        format!("{number:08} ").into_bytes().into_iter().chain(letters.take(190)).chain([b'\n'])
    };
    (first..first + count).flat_map(line).collect()
}

/// Appends `rounds` times to the live streams and to the plain log, with 200 KB for `junk` between.
fn mix(run: Run<'_>, junk: &str, rounds: usize) {
    for round in 0..rounds {
        run(&["append", "--stream", "orders", "--batch", "5"], &lines(round * 20, 20)).expect(0);
        run(&["append", "--stream", junk, "--batch", "50"], &junk_lines(1000)).expect(0);
        run(&["append", "--stream", "settings"], format!("{junk} = {round}\n").as_bytes()).expect(0);
        run(&["append"], format!("heartbeat {round}\n").as_bytes()).expect(0);
    }
}

/// The records of the live streams and of the whole log on `node`, with offsets and timestamps.
/// `None` if the node cannot give all of them yet.
fn try_records(run: Run<'_>, node: &str) -> Option<Vec<String>> {
    let read = |more: &[&str]| {
        let done = run(&[&["read", "--format", "json", "--linearizable", "--node", node], more].concat(), b"");
        (done.code() == 0).then(|| done.text())
    };
    LIVE.iter().map(|stream| read(&["--stream", stream])).chain([read(&[])]).collect()
}

#[track_caller]
fn records(run: Run<'_>, node: &str) -> Vec<String> {
    wait_for("a node to give all records", || try_records(run, node))
}

fn files(data: &Path, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(data).expect("a directory").map(|entry| entry.expect("an entry"));
    entries.filter(|entry| entry.file_name().to_str().is_some_and(&is_wanted)).map(|entry| entry.path()).collect()
}

fn archive_files(data: &Path) -> BTreeSet<PathBuf> {
    files(data, |name| name.starts_with("archive-"))
}

fn data(dev: &Dev, node: &str) -> PathBuf {
    dev.dir.join(node).join("data")
}

/// Waits until `node` has its whole archive, and a log of at most `bytes`.
fn wait_for_space(run: Run<'_>, node: &str, bytes: u64) {
    wait_for("the segments to be deleted", || {
        let status: Value = serde_json::from_slice(&run(&["status", "--json"], b"").stdout).ok()?;
        let found = status["nodes"].as_array()?.iter().find(|found| found["name"] == node)?;
        let has_archive = found["archive_bytes"].as_u64()? > 0 && found["archive_missing_files"] == 0;
        (has_archive && found["bytes"].as_u64()? <= bytes).then_some(())
    });
}

/// Drops `junk`. Returns the records that are left, once `nodes` have freed its space.
fn archived(dev: &Dev, junk: &str, nodes: &[&str]) -> Vec<String> {
    dev.run(&["stream", "drop", junk]).expect(0);
    let before = records(&|args, input| dev.run_with(args, input), nodes[0]);
    nodes.iter().for_each(|node| wait_for_space(&|args, input| dev.run_with(args, input), node, SMALL));
    before
}

/// Makes a new cluster of `node`, which is down.
fn recover(dev: &mut Dev, node: &str) {
    wait_for("the lock to be free", || (run(["wal", "verify", text(&data(dev, node))]).code() == 0).then_some(()));
    let told = run(["recover", "--config", text(&dev.config(node)), "--accept-data-loss"]).expect(0).text();
    assert!(!told.contains("lacks some"), "{told}");
    dev.start_node(node);
    dev.client = dev.dir.join(node).join("recovered-1/client.toml");
}

#[test]
fn old_records_stay_as_they_were_while_the_space_around_them_is_freed() {
    let mut dev = Dev::start(3, &[TINY_SEGMENTS]);
    let receipt = dev.run_with(&["append", "--stream", "orders", "--receipt"], b"first\n").expect(0).text();
    mix(&|args, input| dev.run_with(args, input), "traces", 5);
    dev.run_with(&["append", "--stream", "source"], b"inherited\n").expect(0);
    let has_fork = has_curl();
    if has_fork {
        let url = format!("localhost:{}/v1/stream/fork", dev.base_port + 2);
        let fork = ["-fs", "-X", "PUT", &url, "-H", "stream-forked-from: /v1/stream/source"];
        finish(isolated("curl").args(fork), b"").expect(0);
        dev.run_with(&["append", "--stream", "source"], &junk_lines(1)).expect(0);
        dev.run(&["stream", "drop", "source"]).expect(0);
    }
    mix(&|args, input| dev.run_with(args, input), "traces", 3);
    // This node misses the steps, and finds the leader's log without the entries that it needs.
    dev.kill("n3");
    mix(&|args, input| dev.run_with(args, input), "traces", 2);
    let before = archived(&dev, "traces", &NODES[..2]);
    assert_eq!((before[0].lines().count(), before[1].lines().count()), (201, 10));
    assert_eq!(before[2].matches("heartbeat").count(), 10);

    dev.start_node("n3");
    wait_for_space(&|args, input| dev.run_with(args, input), "n3", SMALL);
    NODES.iter().for_each(|node| dev.kill(node));
    NODES.iter().for_each(|node| dev.start_node(node));
    for node in NODES {
        assert!(records(&|args, input| dev.run_with(args, input), node) == before, "{node}");
        dev.run(&["verify", &receipt, "--node", node]).expect(0);
        if has_fork {
            assert_eq!(dev.run(&["read", "--stream", "fork", "--node", node]).expect(0).text(), "inherited\n");
        }
    }
    let second: Value = serde_json::from_str(before[1].lines().nth(1).expect("a line")).expect("JSON");
    let from = format!("@{}", rfc3339(second["timestamp"].as_u64().expect("a time")));
    let by_time = dev.run(&["read", "--stream", "settings", "--from", &from, "--count", "1"]).expect(0).text();
    assert_eq!(by_time, "traces = 1\n");

    // The files go when their records do.
    LIVE.iter().for_each(|stream| drop(dev.run(&["stream", "drop", stream]).expect(0)));
    let next = dev.status()["nodes"][0]["next_offset"].to_string();
    dev.run(&["trim", "--before", &next]).expect(0);
    wait_for("no archive", || NODES.iter().all(|node| archive_files(&data(&dev, node)).is_empty()).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_in_the_middle_notices_nothing() {
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    // More than the buffers between node and reader hold.
    let (rounds, count) = (12, 4_000);
    for round in 0..rounds {
        dev.run_with(&["append", "--stream", "orders", "--batch", "50"], &lines(round * count, count)).expect(0);
        dev.run_with(&["append", "--stream", "traces", "--batch", "100"], &junk_lines(2 * count)).expect(0);
    }
    let client = connect(&dev.client).await;
    let mut reader = client.stream("orders").subscribe(Start::Beginning).await.expect("subscribes");
    let mut next = 0;
    while next < (rounds * count) as u64 {
        let item = reader.next().await.expect("no end").expect("no error");
        assert!(!matches!(item, Item::Trimmed { .. }), "{item:?}");
        let Item::Records(records) = item else { continue };
        if next == 0 {
            dev.run(&["stream", "drop", "traces"]).expect(0);
            wait_for_space(&|args, input| dev.run_with(args, input), "n1", 8 << 20);
        }
        for record in records.iter() {
            assert_eq!((record.offset, &record.payload[..8]), (next, format!("{next:08}").as_bytes()));
            next += 1;
        }
    }
}

#[test]
fn two_copies_that_are_damaged_in_different_places_repair_each_other() {
    let mut dev = Dev::start(3, &[TINY_SEGMENTS]);
    mix(&|args, input| dev.run_with(args, input), "traces", 6);
    let before = archived(&dev, "traces", &NODES);
    let names = |dev: &Dev, node| {
        archive_files(&data(dev, node)).iter().map(|it| it.file_name().map(ToOwned::to_owned)).collect::<Vec<_>>()
    };
    let are_equal = |dev: &Dev| (names(dev, "n1") == names(dev, "n2")).then_some(());
    wait_for("no step between the check and the end of the nodes", || {
        wait_for("equal files", || are_equal(&dev));
        NODES.iter().for_each(|node| dev.kill(node));
        are_equal(&dev).or_else(|| {
            NODES.iter().for_each(|node| dev.start_node(node));
            None
        })
    });
    let verify = |node: &str| run(["wal", "verify", text(&data(&dev, node))]);
    wait_for("the lock to be free", || (verify("n3").code() == 0).then_some(()));
    archive_files(&data(&dev, "n3")).iter().for_each(|path| std::fs::remove_file(path).expect("removed"));
    assert!(verify("n3").expect(6).stderr.contains("is missing"));
    for (node, at) in [("n1", 100), ("n2", 2_000)] {
        for path in archive_files(&data(&dev, node)) {
            let file = std::fs::File::options().write(true).open(path).expect("opens");
            if at < file.metadata().expect("a size").len() {
                file.write_all_at(b"damage", at).expect("is written");
            }
        }
    }
    let damaged = wait_for("the lock to be free", || Some(verify("n1")).filter(|done| done.code() == 6));
    assert!((damaged.text() + &damaged.stderr).contains("archive-"), "{damaged:?}");
    ["n1", "n2"].iter().for_each(|node| dev.start_node(node));
    for node in ["n1", "n2"] {
        assert!(records(&|args, input| dev.run_with(args, input), node) == before, "{node}");
    }
}

#[test]
fn records_that_the_leader_cannot_read_go_back_to_their_queue() {
    if !has_curl() {
        return;
    }
    let mut dev = Dev::start(1, &[TINY_SEGMENTS]);
    mix(&|args, input| dev.run_with(args, input), "traces", 6);
    dev.run(&["stream", "close", "orders"]).expect(0);
    archived(&dev, "traces", &["n1"]);
    dev.kill("n1");
    let aside = |path: &PathBuf| dev.dir.join(path.file_name().expect("a name"));
    let files: Vec<_> = archive_files(&data(&dev, "n1")).into_iter().map(|path| (aside(&path), path)).collect();
    files.iter().for_each(|(aside, path)| std::fs::rename(path, aside).expect("is moved"));
    dev.start_node("n1");
    dev.run(&["cursor", "set", "billing", "0", "--stream", "orders"]).expect(0);
    let take = format!("localhost:{}/v1/work/billing?stream=orders&max=1000&lease=1h", dev.base_port + 2);
    let answer = finish(isolated("curl").args(["-s", "-X", "POST", &take]), b"").text();
    assert!(answer.contains(r#""outcome":"unknown""#), "{answer}");

    dev.kill("n1");
    files.iter().for_each(|(aside, path)| std::fs::rename(aside, path).expect("is moved"));
    dev.start_node("n1");
    let done = dev.run(&["work", "orders", "--cursor", "billing", "--batch", "1000", "--", "cat"]).expect(0);
    assert_eq!(done.text().lines().count(), 120);
}

#[test]
fn the_archive_survives_the_replacement_of_all_nodes_and_a_recovery() {
    let mut dev = Dev::start(3, &[TINY_SEGMENTS]);
    mix(&|args, input| dev.run_with(args, input), "traces", 6);
    let before = archived(&dev, "traces", &NODES);
    for (old, new) in NODES.into_iter().zip(["n4", "n5", "n6"]) {
        let address = new_node(&mut dev, new);
        dev.run(&["member", "replace", old, new, "--address", &address]).expect(0);
        assert!(!archive_files(&data(&dev, new)).is_empty(), "a new voter has the archive");
    }
    assert!(records(&|args, input| dev.run_with(args, input), "n6") == before);

    ["n4", "n5", "n6"].iter().for_each(|node| dev.kill(node));
    recover(&mut dev, "n4");
    assert!(records(&|args, input| dev.run_with(args, input), "n4") == before);
}

#[test]
fn a_survivor_that_has_not_fetched_the_newest_file_keeps_the_older_ones() {
    if !is_long() {
        return skipped_as_long();
    }

    let mut dev = Dev::start(3, &[TINY_SEGMENTS]);
    mix(&|args, input| dev.run_with(args, input), "traces", 6);
    archived(&dev, "traces", &NODES);
    // A directory of this name keeps the node from writing any archive file.
    let obstacle = data(&dev, "n3").join("archive.new");
    wait_for("n3 to finish its file", || std::fs::create_dir(&obstacle).ok());
    mix(&|args, input| dev.run_with(args, input), "more", 12);
    dev.run(&["stream", "drop", "more"]).expect(0);
    let before = records(&|args, input| dev.run_with(args, input), "n1");
    wait_for("n3 to learn of a step", || {
        if dev.leader() == "n3" {
            dev.run(&["transfer", "n1"]);
        }
        dev.status()["nodes"][2]["archive_missing_files"].as_u64().filter(|files| *files > 0)
    });
    assert!(records(&|args, input| dev.run_with(args, input), "n3") == before);

    NODES.iter().for_each(|node| dev.kill(node));
    std::fs::remove_dir(obstacle).expect("is removed");
    recover(&mut dev, "n3");
    assert!(records(&|args, input| dev.run_with(args, input), "n3") == before);
}

#[test]
fn a_full_disk_gets_room_again() {
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    if let Err(why) = bare.mount(&[48]) {
        return skipped(&why);
    }
    bare.start(1, &[]);
    let run = |args: &[&str], input: &[u8]| bare.run(args, input);
    mix(&run, "traces", 2);
    run(&["append", "--stream", "traces", "--batch", "500"], &junk_lines(80_000)).expect(0);
    mix(&run, "traces", 2);
    wait_for("the reserve", || bare.path(1, "data/archive.reserve-3").exists().then_some(()));
    bare.fill(1, u64::MAX);
    let refused = run(&["append", "--stream", "traces", "--batch", "500"], &junk_lines(80_000));
    assert!(refused.stderr.contains("no disk space"), "{refused:?}");
    bare.fill_more(1, "more");

    run(&["stream", "drop", "traces"], b"").expect(0);
    let before = records(&run, "n1");
    wait_for_space(&run, "n1", SPARE_SEGMENTS << 20);
    assert!(records(&run, "n1") == before);
    wait_for("appends to be accepted", || (run(&["append"], b"again\n").code() == 0).then_some(()));
}

#[test]
fn a_disk_that_is_full_of_archive_files_gets_room_again() {
    let mut bare = Bare::made(1, &["wal.segment_bytes=256K"]);
    if let Err(why) = bare.mount(&[36]) {
        return skipped(&why);
    }
    bare.start(1, &[]);
    let run = |args: &[&str], input: &[u8]| bare.run(args, input);
    for round in 0..20 {
        run(&["append", "--stream", "small"], &lines(round * 200, 200)).expect(0);
        run(&["append", "--stream", "large"], &noise(round * 400, 400)).expect(0);
        run(&["append", "--stream", "traces", "--batch", "50"], &junk_lines(1500)).expect(0);
    }
    run(&["stream", "drop", "traces"], b"").expect(0);
    wait_for_space(&run, "n1", SPARE_SEGMENTS * (256 << 10));
    // Automatic steps may leave a few segments. Without those, only archive files can make room,
    // and the log is too short for a reserve of its own.
    run(&["archive", "now"], b"").expect(0);
    wait_for_space(&run, "n1", 4 * (256 << 10));
    wait_for("the reserve", || bare.path(1, "data/archive.reserve-3").exists().then_some(()));
    bare.fill(1, u64::MAX);
    wait_for("a full disk", || (run(&["append"], &lines(0, 200)).code() == 4).then_some(()));
    bare.fill_more(1, "more");

    run(&["stream", "drop", "large"], b"").expect(0);
    wait_for("appends to be accepted", || (run(&["append"], b"again\n").code() == 0).then_some(()));
    assert!(run(&["read", "--stream", "small"], b"").expect(0).stdout == lines(0, 4000));
}

#[test]
fn a_lost_file_affects_only_its_streams_and_goes_with_them() {
    let mut dev = Dev::start(1, &[TINY_SEGMENTS]);
    // The fifth append begins a second file. The sixth will link to the fourth, across that file.
    for (first, count) in [(0, 50), (50, 50), (100, 50), (150, 50), (200, 200)] {
        dev.run_with(&["append", "--stream", "trimmed", "--batch", "200"], &noise(first, count)).expect(0);
    }
    dev.run_with(&["append", "--stream", "dropped"], &lines(0, 10)).expect(0);
    for stream in ["dropped", "trimmed"] {
        dev.run(&["cursor", "set", "billing", "1", "--stream", stream]).expect(0);
    }
    dev.run_with(&["append", "--stream", "traces", "--batch", "50"], &junk_lines(6000)).expect(0);
    dev.run(&["stream", "drop", "traces"]).expect(0);
    wait_for_space(&|args, input| dev.run_with(args, input), "n1", SMALL);
    dev.run_with(&["append", "--stream", "trimmed"], &lines(400, 10)).expect(0);
    dev.kill("n1");
    std::fs::remove_file(archive_files(&data(&dev, "n1")).last().expect("a file")).expect("is removed");
    dev.start_node("n1");

    let later = ["read", "--stream", "trimmed", "--from", "400"];
    assert!(dev.run(&later).expect(0).stdout == lines(400, 10));
    assert_eq!(dev.run(&["cursor", "list", "--all"]).expect(0).text().matches("billing").count(), 2);
    dev.run(&["stream", "drop", "dropped"]).expect(0);
    // The node has found out which stream still needs the file.
    let log = dev.dir.join("n1/by-hand.log");
    wait_for("the stream to be named", || {
        std::fs::read_to_string(&log).ok()?.contains("the stream \"trimmed\" needs archive-").then_some(())
    });
    dev.run(&["stream", "trim", "trimmed", "--before", "400"]).expect(0);
    wait_for("the file to be forgotten", || (dev.status()["nodes"][0]["archive_missing_files"] == 0).then_some(()));
    let temp = tempfile::tempdir().expect("a temporary directory");
    dev.run(&["backup", text(&temp.path().join("backup"))]).expect(0);
    assert!(dev.run(&later).expect(0).stdout == lines(400, 10));
    dev.run(&["stream", "set", "trimmed", "--keep-bytes", "199"]).expect(0);
    let is_trimmed = || dev.run(&["read", "--stream", "trimmed"]).stdout == lines(409, 1);
    wait_for("the retention to go on", || is_trimmed().then_some(()));
}

#[test]
fn a_restored_log_frees_the_space_before_its_last_record() {
    let (dev, temp) = (Dev::start(1, &[]), tempfile::tempdir().expect("a temporary directory"));
    let (backup, dir) = (temp.path().join("backup"), temp.path().join("restored"));
    (0..8).for_each(|_| drop(dev.run_with(&["append", "--stream", "traces"], &junk_lines(1000)).expect(0)));
    dev.run_with(&["append", "--stream", "orders"], b"last\n").expect(0);
    dev.run(&["backup", text(&backup)]).expect(0);
    finish(restore_command(&backup, &dir, 1).args(["--set", TINY_SEGMENTS]), b"").expect(0);
    let mut bare = Bare::over(dir, 1, temp);
    bare.start_all();
    bare.run(&["stream", "drop", "traces"], b"").expect(0);
    wait_for("the segments to be deleted", || bare.says(1, "bytes").as_u64().filter(|bytes| *bytes <= SMALL));
    bare.kill(1);
    bare.start_all();
    assert_eq!(bare.run(&["read", "--stream", "orders"], b"").expect(0).text(), "last\n");
}

#[test]
fn a_backup_follows_the_archive_and_restores_only_true_states() {
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    let here = |args: &[&str], input: &[u8]| dev.run_with(args, input);
    let next_offset = || dev.status()["nodes"][0]["next_offset"].to_string();
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    mix(&here, "traces", 2);
    dev.run(&["backup", text(&backup)]).expect(0);
    let first = records(&here, "n1");

    // The log moves beyond the end of the backup.
    mix(&here, "traces", 5);
    let with_traces = next_offset();
    dev.run_with(&["append"], b"the last record before the drop\n").expect(0);
    let second = archived(&dev, "traces", &["n1"]);
    dev.run_with(&["append"], b"the first record after the drop\n").expect(0);
    let (without_traces, third) = (next_offset(), records(&here, "n1"));
    assert_eq!(second[..2], third[..2]);
    // Keeps a further step from moving the front beyond that moment.
    dev.put_snapshot("moment", &without_traces, b"state");
    mix(&here, "more", 1);
    dev.run(&["backup", "--update", text(&backup)]).expect(0);
    dev.run(&["backup", "--update", text(&backup)]).expect(0);
    run(["backup", "--verify", text(&backup)]).expect(0);

    let (bare, _) = restored(&backup, 3);
    assert!(records(&|args, input| bare.run(args, input), "n3") == records(&here, "n1"));
    drop(bare);
    let earlier = files(&backup, |name| name.starts_with("earlier-"));
    let (bare, _) = restored(earlier.first().expect("the first backup is kept"), 1);
    assert!(records(&|args, input| bare.run(args, input), "n1") == first);

    let dir = temp.path().join("until");
    let until = |offset: &str| finish(restore_command(&backup, &dir, 1).args(["--until", offset]), b"");
    assert_ne!(until(&with_traces).code(), 0, "the dropped stream was there then, and is in no file");
    until(&without_traces).expect(0);
    let mut bare = Bare::over(dir, 1, temp);
    bare.start_all();
    assert!(records(&|args, input| bare.run(args, input), "n1") == third);
}
