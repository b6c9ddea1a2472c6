//! `graven archive now` and compaction, through the commands and HTTP.

use std::collections::HashSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, ChildStdout, Stdio};

use graven_test_support::{is_long, isolated, skipped_as_long};
use serde_json::{Value, json};

use crate::backup::{TINY_SEGMENTS, restored};
use crate::bare_cluster::lines;
use crate::common::{Dev, Done, client_command, finish, run};
use crate::http::has_curl;

/// Input of `append --format json`: a record for each key, with that key and `version` as its text.
fn keyed(keys: impl Iterator<Item = usize>, version: usize) -> Vec<u8> {
    keys.flat_map(|key| {
        format!("{}\n", json!({"key": key.to_string(), "text": format!("{key}.{version}")})).into_bytes()
    })
    .collect()
}

fn offsets(done: Done) -> Vec<u64> {
    let offset = |line| serde_json::from_str::<Value>(line).expect("JSON")["offset"].as_u64().expect("a record");
    done.expect(0).text().lines().map(offset).collect()
}

#[test]
fn every_node_and_a_backup_have_the_last_values_after_archive_now() {
    let dev = Dev::start(3, &[TINY_SEGMENTS]);
    let append = ["append", "--stream", "users", "--format", "json"];
    dev.run(&["stream", "create", "users", "--compact", "--type", "text/plain"]).expect(0);
    let receipt = |input: &[u8]| dev.run_with(&[&append[..], &["--receipt"]].concat(), input).expect(0).text();
    let (thinned, kept) = (receipt(&keyed(0..4, 0)), receipt(&keyed(4..5, 0)));
    dev.run_with(&["append", "--stream", "events", "--batch", "100"], &lines(0, 2000)).expect(0);
    dev.run_with(&append, &keyed([0, 2].into_iter(), 1)).expect(0);
    let done: Value = serde_json::from_slice(&dev.run(&["archive", "now", "--json"]).expect(0).stdout).expect("JSON");
    assert_eq!(done["front"], 2007);
    assert!(done["bytes"].as_u64() < done["raw_bytes"].as_u64().map(|raw| raw / 5), "{done}");

    let read = ["read", "--format", "json", "--stream", "users"];
    assert_eq!(offsets(dev.run(&[&read[..], &["--node", "n3"]].concat())), [1, 3, 4, 5, 6]);
    let from_gap = dev.run(&[&read[..], &["--from", "2"]].concat());
    assert!(from_gap.stderr.contains("compacted"), "{}", from_gap.stderr);
    assert_eq!(offsets(from_gap), [3, 4, 5, 6]);
    assert_eq!(offsets(dev.run(&["read", "--format", "json", "--topic", "users", "--from", "-4"])), [3, 4, 5, 6]);
    if has_curl() {
        let url = format!("localhost:{}/v1/stream/users", dev.base_port + 2);
        let answer = finish(isolated("curl").args(["-is", &url]), b"").text();
        assert!(answer.contains("graven-compacted: true") && answer.ends_with("\r\n1.03.04.00.12.1"), "{answer}");
        let url = format!("localhost:{}/v1/log?stream=users&from=0", dev.base_port + 2);
        assert_eq!(offsets(finish(isolated("curl").args(["-s", &url]), b"")), [1, 3, 4, 5, 6], "no trimmed lines");
    }
    assert_eq!([&thinned, &kept].map(|receipt| dev.run(&["verify", receipt]).code()), [4, 0]);
    dev.run(&["work", "users", "--cursor", "mail", "--", "cat"]).expect(2);

    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    let backup_text = backup.to_str().expect("UTF-8");
    crate::common::wait_for("a backup with the archive", || {
        let _ = std::fs::remove_dir_all(&backup);
        let made = dev.run(&["backup", backup_text, "--json"]).expect(0);
        serde_json::from_slice::<Value>(&made.stdout).ok()?["archive_bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
    drop(dev);
    assert_eq!([&thinned, &kept].map(|receipt| run(["verify", receipt, "--backup", backup_text]).code()), [4, 0]);
    let (bare, _) = restored(&backup, 1);
    bare.run(&append, &keyed(3..4, 2)).expect(0);
    bare.run(&["archive", "now"], b"").expect(0);
    assert_eq!(offsets(bare.run(&read, b"")), [1, 4, 5, 6, 7]);
    assert!(bare.run(&["read", "--stream", "events"], b"").expect(0).stdout == lines(0, 2000));
}

/// Creates `users` as a restricted caller, who may compact only its own streams.
fn check_rights(dev: &Dev) {
    let dir = dev.dir.to_str().expect("UTF-8");
    run(["certs", "client", "shop", "--role=append", "--only=users", "--read=prices", "--dir", dir]).expect(0);
    dev.run(&["stream", "create", "prices"]).expect(0);
    for (command, code) in [
        ("stream create users --compact", 0),
        ("stream set users --no-compact", 0),
        ("stream set users --compact", 0),
        ("stream create other --compact", 5),
        ("stream set prices --compact --keep forever", 5),
        ("archive now", 5),
    ] {
        let args: Vec<&str> = command.split(' ').collect();
        finish(&mut client_command(&dev.dir.join("client-shop/client.toml"), &args), b"").expect(code);
    }
}

#[test]
fn a_named_snapshot_keeps_every_later_record_in_the_archive() {
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    check_rights(&dev);
    for version in 0..3 {
        dev.run_with(&["append", "--stream", "users", "--format", "json"], &keyed(0..1, version)).expect(0);
    }
    dev.run_with(&["append", "--stream", "trimmed"], &lines(0, 2000)).expect(0);
    dev.put_snapshot("state", "2", b"state");
    dev.run(&["stream", "trim", "trimmed", "--before", "2000"]).expect(0);
    dev.run(&["archive", "now"]).expect(0);
    assert_eq!(offsets(dev.run(&["read", "--format", "json", "--stream", "users"])), [1, 2]);
    assert_eq!(offsets(dev.run(&["read", "--format", "json", "--from", "2"])), Vec::from_iter(2..2003));
    dev.run_with(&["append", "--stream", "prices"], b"1\n").expect(0);
    dev.run_with(&["append"], b"plain\n").expect(0);
    assert_eq!(dev.run(&["read", "--topic", "prices"]).expect(0).stderr, "", "other records in the log are no gaps");
    // The archive is whole from the offset 1 on.
    dev.put_snapshot("earlier", "1", b"state");
    assert!(dev.run(&["status"]).expect(0).text().contains("archive up to offset 2003"));
}

#[test]
fn a_replay_that_compaction_overtakes_has_every_key() {
    overtake_replays(&["stream", "create", "users", "--compact"]);
}

#[test]
fn a_replay_has_every_key_if_compaction_is_turned_on_meanwhile() {
    overtake_replays(&["stream", "create", "users"]);
}

fn overtake_replays(create: &[&str]) {
    let dev = with_many_keys(1, create);
    let replays = PausedReplay::of_stream_and_topic(&dev, &[]);
    replace_an_unread_value(&dev);

    for replay in replays {
        replay.expect_every_key();
    }
}

#[test]
fn a_replay_needs_no_leader_to_notice_that_compaction_was_turned_on() {
    if !is_long() {
        return skipped_as_long();
    }

    let mut dev = with_many_keys(2, &["stream", "create", "users"]);
    let begun_with_leader = PausedReplay::of_stream_and_topic(&dev, &["--node", "n2"]);
    dev.kill("n1");
    let begun_without_leader = PausedReplay::of_stream_and_topic(&dev, &["--node", "n2"]);

    dev.start_node("n1");
    replace_an_unread_value(&dev);
    dev.kill("n1");

    for replay in begun_with_leader.into_iter().chain(begun_without_leader) {
        replay.expect_every_key();
    }
}

#[test]
fn a_plain_read_succeeds_without_a_leader_even_if_it_lost_its_node() {
    let mut dev = with_many_keys(2, &["stream", "create", "users"]);
    let interrupted = PausedReplay::begin(&dev, "--stream", &["--node", "n2"]);
    dev.kill("n2");
    dev.start_node("n2");
    dev.run(&["read", "--stream", "users", "--node", "n2", "--from", "-1", "--linearizable"]).expect(0);
    let undisturbed = PausedReplay::begin(&dev, "--stream", &["--node", "n2"]);
    dev.kill("n1");

    undisturbed.expect_every_key();
    interrupted.expect_every_key();
}

fn with_many_keys(nodes: u16, create: &[&str]) -> Dev {
    let dev = Dev::start(nodes, &["wal.segment_bytes=4M"]);
    let text = "x".repeat(50_000);
    let records = Vec::from_iter((0..KEYS).map(|key| format!(r#"{{"key":"{key}","text":"{text}"}}"#)));
    dev.run(create).expect(0);
    append_and_archive(&dev, records.join("\n").as_bytes());
    dev
}

fn replace_an_unread_value(dev: &Dev) {
    dev.run(&["stream", "set", "users", "--compact", "--keep", "forever", "--timeout", "60s"]).expect(0);
    append_and_archive(dev, &keyed(KEYS - 2..KEYS - 1, 1));
}

fn append_and_archive(dev: &Dev, records: &[u8]) {
    dev.run_with(&["append", "--topic", "users", "--format", "json", "--timeout", "60s"], records).expect(0);
    dev.run(&["archive", "now", "--timeout", "60s"]).expect(0);
}

/// A `graven read` of `users` that has begun, and waits for its output to be read.
struct PausedReplay {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl PausedReplay {
    fn of_stream_and_topic(dev: &Dev, options: &[&str]) -> [PausedReplay; 2] {
        ["--stream", "--topic"].map(|source| PausedReplay::begin(dev, source, options))
    }

    fn begin(dev: &Dev, source: &str, options: &[&str]) -> PausedReplay {
        let mut command = dev.command(&["read", source, "users", "--format", "json", "--timeout", "60s"]);
        let mut child = command.args(options).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        let mut output = BufReader::new(child.stdout.take().expect("piped"));
        output.fill_buf().expect("the read has begun");
        PausedReplay { child, output }
    }

    /// Reads to the end.
    fn expect_every_key(self) {
        let PausedReplay { child, output } = self;
        let records = output.lines().map(|line| serde_json::from_str::<Value>(&line.expect("text")).expect("JSON"));
        let keys: HashSet<String> = records.filter_map(|record| Some(record["key"].as_str()?.to_owned())).collect();

        let ended = child.wait_with_output().expect("ends");
        let notes = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert!(ended.status.success(), "{notes}");
        assert_eq!(keys.len(), KEYS, "{notes}");
    }
}

/// Their values have more bytes than the buffers between a node and the test hold.
const KEYS: usize = 1200;
