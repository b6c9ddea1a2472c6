//! `graven doctor` on real nodes: finds each provoked fault, and reports its code and exit status.

use std::os::unix::fs::{FileExt, PermissionsExt};

use serde_json::Value;

use crate::common::{Dev, Done, finish, graven, run, wait_for};
use crate::member::new_node;
use crate::repair::{checkpoints, cluster, data, flip};

/// Findings that depend on the machine of the test.
const OF_THE_MACHINE: [&str; 11] = [
    "socket_buffers",
    "slow_sync",
    "disk_space",
    "memory_disk",
    "network_disk",
    "open_files",
    "disk_stalled",
    "lag",
    "elections",
    "clock",
    "no_health",
];

/// The findings as level, code and node. Checks that each has advice.
fn findings(done: &Done) -> Vec<(String, String, Option<String>)> {
    let value: Value = serde_json::from_slice(&done.stdout).unwrap_or_else(|error| panic!("{error}: {done:?}"));
    assert!(!value["checked"].as_array().expect("a list").is_empty());
    let found = value["findings"].as_array().expect("a list").iter().map(|finding| {
        let text = |key: &str| finding[key].as_str().map(str::to_owned);
        assert!(text("what").is_some() && text("do").is_some_and(|advice| !advice.is_empty()), "{finding}");
        (text("level").expect("a level"), text("code").expect("a code"), text("node"))
    });
    found.filter(|(_, code, _)| !OF_THE_MACHINE.contains(&code.as_str())).collect()
}

fn finding(level: &str, code: &str, node: Option<&str>) -> (String, String, Option<String>) {
    (level.to_owned(), code.to_owned(), node.map(str::to_owned))
}

#[test]
fn a_cluster_is_well_until_nodes_are_missing() {
    let mut dev = Dev::start(3, &[]);
    dev.run_with(&["append"], b"record\n").expect(0);
    let doctor = |dev: &Dev| dev.run(&["doctor", "--json"]);
    wait_for("the nodes to reach each other", || findings(&doctor(&dev)).is_empty().then_some(()));
    let words = dev.run(&["doctor"]).text();
    assert!(words.contains("checked leader, client certificate, members, n1 ("), "{words}");

    dev.kill("n2");
    wait_for("a leader", || (dev.run(&["status"]).code() == 0).then_some(()));
    let done = doctor(&dev).expect(3);
    assert_eq!(findings(&done), [finding("error", "unreachable", Some("n2"))]);
    dev.kill("n3");
    let nobody = wait_for("the leader to give up", || {
        let done = doctor(&dev);
        (findings(&done).len() == 3).then_some(done)
    });
    let without = finding("error", "no_leader", None);
    assert_eq!(
        findings(&nobody),
        [without, finding("error", "unreachable", Some("n2")), finding("error", "unreachable", Some("n3"))]
    );
    assert_eq!(nobody.code(), 3);
    // No finding remains once both nodes are back.
    dev.start_node("n2");
    dev.start_node("n3");
    wait_for("the cluster to be well again", || findings(&doctor(&dev)).is_empty().then_some(()));
}

#[test]
fn a_client_that_is_refused_is_told_why() {
    let dev = Dev::start(1, &[]);
    let other = dev.dir.join("other");
    let dir = other.to_str().expect("UTF-8");
    run(["init", "--dir", dir, "--node", &format!("n1=127.0.0.1:{}", dev.base_port)]).expect(0);
    let done =
        finish(graven().arg("--client").arg(other.join("client.toml")).args(["doctor", "--json"]), b"").expect(5);
    assert!(findings(&done).contains(&finding("error", "certificate_refused", None)));
    // The cluster has one voter, which is the only finding.
    assert_eq!(findings(&dev.run(&["doctor", "--json"])), [finding("warning", "few_voters", None)]);
}

#[test]
fn a_node_with_a_wrong_certificate_and_a_removed_one_are_told_from_a_dead_one() {
    // A long timeout prevents elections on a busy machine.
    let mut dev = Dev::start(3, &["raft.election_ms=1000"]);
    dev.run_with(&["append"], b"record\n").expect(0);
    dev.kill("n2");
    // A node of another cluster at the same address.
    let (dir, node) = (dev.dir.join("other"), format!("n2=127.0.0.1:{}", dev.base_port + 10));
    run(["init", "--dir", dir.to_str().expect("UTF-8"), "--node", &node]).expect(0);
    dev.start_node("other/n2");
    wait_for("a leader", || (dev.run(&["status"]).code() == 0).then_some(()));
    let done = dev.run(&["doctor", "--json"]).expect(5);
    assert_eq!(findings(&done), [finding("error", "certificate_refused", Some("n2"))]);
    let status = dev.run(&["status"]).expect(0).text();
    assert!(status.lines().any(|line| line.starts_with("node n2 at") && line.contains("certificate")), "{status}");

    dev.kill("other/n2");
    let n4 = new_node(&mut dev, "n4");
    // The file of another client, which the command does not rewrite.
    let outdated = std::fs::read(&dev.client).expect("a client's file");
    dev.run(&["member", "replace", "n2", "n4", "--address", &n4]).expect(0);
    std::fs::write(&dev.client, outdated).expect("written");
    let replaced = wait_for("the new member to be reached by all", || {
        let done = dev.run(&["doctor", "--json"]);
        (findings(&done) == [finding("note", "no_member", Some("n2"))]).then_some(done)
    });
    assert_eq!(replaced.code(), 0);
    let status = dev.run(&["status"]).expect(0).text();
    assert!(status.contains("no member") && !status.contains("unreachable"), "{status}");
    let members: Vec<Value> =
        dev.status()["nodes"].as_array().expect("a list").iter().map(|node| node["member"].clone()).collect();
    assert_eq!(members, [true, false, true, true]);
}

#[test]
fn a_nodes_files_are_looked_at_whether_it_runs_or_not() {
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--chunk", "64K"], &vec![7; 1 << 20]).expect(0);
    // Only a later write proves that the bytes before it were synced: damage to the last write
    // looks like an unfinished one.
    dev.run_with(&["append"], b"more\n").expect(0);
    let config = dev.config("n1");
    let doctor = || run(["doctor", "--json", "--config", config.to_str().expect("UTF-8")]);
    assert_eq!(findings(&doctor()), []);
    dev.kill("n1");
    let gone = [finding("note", "not_running", Some("n1"))];
    // The process ends a moment after the signal.
    wait_for("a node that is gone", || (findings(&doctor()) == gone).then_some(()));

    let key = dev.dir.join("n1/node.key");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).expect("set");
    assert!(findings(&doctor()).contains(&finding("warning", "readable_keys", Some("n1"))));
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).expect("set");

    let segment = dev.dir.join("n1/data/0000000000000001.seg");
    let file = std::fs::OpenOptions::new().read(true).write(true).open(&segment).expect("a segment");
    let mut byte = [0];
    file.read_exact_at(&mut byte, 300_000).expect("read");
    file.write_all_at(&[!byte[0]], 300_000).expect("written");
    let damaged = doctor().expect(6);
    assert_eq!(findings(&damaged), [finding("error", "damaged", Some("n1"))]);
    assert!(String::from_utf8_lossy(&damaged.stdout).contains("segment 0000000000000001 bytes"), "{damaged:?}");

    std::fs::remove_dir_all(dev.dir.join("n1/data")).expect("wiped");
    assert_eq!(findings(&doctor().expect(2)), [finding("error", "data_directory", Some("n1"))]);
    let left: Vec<_> =
        std::fs::read_dir(dev.dir.join("n1")).expect("there").flatten().map(|entry| entry.file_name()).collect();
    assert!(!left.iter().any(|name| name.to_string_lossy().contains("doctor")), "{left:?}");
}

/// A marker for a lost tail and a possibly lost vote, as repair leaves it: 64 bytes that end with a
/// checksum.
fn vote_in_doubt() -> Vec<u8> {
    let mut bytes = b"GRVNMRK\0\x01\0\0\0".to_vec();
    bytes.resize(60, 0);
    // CRC-32, bit by bit.
    let sum = bytes.iter().fold(u32::MAX, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ if sum & 1 == 1 { 0xEDB8_8320 } else { 0 })
    });
    bytes.extend((!sum).to_le_bytes());
    bytes
}

/// Covers the damage that `graven wal verify` reports, and that which `graven start` refuses.
#[test]
fn damage_is_found_in_every_file_of_a_stopped_node() {
    let (mut dev, _) = cluster(1);
    assert!(dev.stop().success());
    let (dir, config) = (data(&dev, "n1"), dev.config("n1"));
    let with_config =
        |command: &[&str]| run(command.iter().chain(&["--json", "--config", config.to_str().expect("UTF-8")]));
    let well =
        || assert_eq!(findings(&with_config(&["doctor"]).expect(0)), [finding("note", "not_running", Some("n1"))]);
    let found = |code: &str, words: &str| {
        let done = with_config(&["doctor"]).expect(6);
        let all = findings(&done);
        assert!(!all.is_empty() && all.iter().all(|it| *it == finding("error", code, Some("n1"))), "{all:?}");
        assert!(done.text().contains(words), "{words}: {}", done.text());
    };
    well();

    let (first, aside) = (dir.join("0000000000000001.seg"), dev.dir.join("aside"));
    std::fs::rename(&first, &aside).expect("moved away");
    found("damaged", "segment 0000000000000001, the whole file");
    std::fs::rename(&aside, &first).expect("moved back");
    well();

    let checkpoint = checkpoints(&dir).into_iter().max().expect("a checkpoint");
    for path in [checkpoint, dir.join("released")] {
        flip(&path, 40);
        found("damaged", &path.file_name().expect("a name").to_string_lossy());
        flip(&path, 40);
        well();
    }

    // An undamaged file that belongs to another log.
    let disk = graven_wal::RealDisk::open(&dir);
    let newest = graven_snapshot::stored(&disk).expect("a list").pop().expect("a checkpoint");
    let mut other = graven_snapshot::load(&disk, newest).expect("whole");
    other.base.index = 1 << 40;
    other.base.timestamp_ms += 3_600_000;
    for (cluster, words) in [(other.cluster, "its end was lost"), (!other.cluster, "another cluster")] {
        other.cluster = cluster;
        graven_snapshot::save(&disk, &other).expect("room");
        found("damaged", words);
        let start = with_config(&["start"]).expect(6);
        assert!(start.stderr.contains(words), "a start says the same: {}", start.stderr);
        std::fs::remove_file(dir.join(graven_snapshot::name_of(other.base.index))).expect("removed");
        well();
    }

    let of_the_log = b"the log differs from that of node 2 at entry 7".to_vec();
    for (file, bytes, code, words) in [
        ("diverged", of_the_log, "diverged", "at entry 7"),
        ("recovering", vote_in_doubt(), "vote_in_doubt", "could vote twice"),
        ("recovering", b"rot".to_vec(), "vote_in_doubt", "must not vote"),
    ] {
        std::fs::write(dir.join(file), bytes).expect("written");
        found(code, words);
        let start = with_config(&["start"]).expect(6);
        assert!(start.stderr.contains(words), "a start says the same: {}", start.stderr);
        std::fs::remove_file(dir.join(file)).expect("removed");
        well();
    }
}

#[test]
fn a_setting_that_differs_is_reported_until_the_members_agree() {
    let mut dev = Dev::start(3, &["retention.bytes=1G"]);
    let config = std::fs::read_to_string(dev.config("n2")).expect("a configuration");

    for (value, differs) in [("2G", true), ("1024M", false)] {
        dev.kill("n2");
        std::fs::write(dev.config("n2"), config.replace("1G", value)).expect("written");
        dev.start_node("n2");
        wait_for("the doctor's verdict", || {
            (dev.run(&["doctor"]).text().contains("retention.bytes differs") == differs).then_some(())
        });
    }
}
