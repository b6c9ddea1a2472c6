//! Full disks under real nodes, each with its own small file system.

use std::time::Instant;

use graven_test_support::{is_long, skipped, skipped_as_long};
use serde_json::Value;

use crate::bare_cluster::{Bare, SMALL_SEGMENTS, lines};
use crate::common::{Done, PATIENCE, client_command, finish, until_taken, wait_for};
use crate::http::{Follower, has_curl};

/// Size in MiB of a file system that these tests fill. A node needs 19 MiB before the first record.
const SMALL: u32 = 70;
/// Size in MiB of a file system that these tests do not fill.
const LARGE: u32 = 600;
/// Records of 200 bytes: 42 MB, which do not fit on a small file system with [`BALLAST`].
const TOO_MANY: usize = 210_000;
/// Used space on a small file system before a node starts.
const BALLAST: u64 = 32 << 20;

/// A running cluster led by n1, whose small nodes have little free space. Returns `None`, and
/// prints the reason, if that is impossible.
fn cluster(sizes: &[u32]) -> Option<Bare> {
    cluster_with(sizes, &[])
}

fn cluster_with(sizes: &[u32], more_settings: &[&str]) -> Option<Bare> {
    // Otherwise the archive would make room by compressing the records.
    let mut settings = [&[SMALL_SEGMENTS, "archive.after=never"], more_settings].concat();
    if sizes.len() > 1 {
        // These tests depend on which node leads, so a busy machine must not cause elections.
        settings.push("raft.election_ms=3000");
    }

    let mut bare = Bare::made(sizes.len() as u16, &settings);
    if let Err(why) = bare.mount(sizes) {
        skipped(&why);
        return None;
    }
    for node in small(sizes) {
        bare.fill(node, BALLAST);
    }
    bare.start_all();
    Some(bare)
}

fn small(sizes: &[u32]) -> impl Iterator<Item = u16> {
    (1..).zip(sizes).filter(|(_, size)| **size == SMALL).map(|(node, _)| node)
}

fn pids(bare: &Bare, nodes: u16) -> Vec<Option<i32>> {
    (1..=nodes).map(|node| bare.pid(node)).collect()
}

fn is_full(bare: &Bare, node: u16) -> bool {
    bare.says(node, "state") == "disk_full"
}

fn is_tight(bare: &Bare, node: u16) -> bool {
    bare.says(node, "disk_room_bytes") == 0
}

/// Checks that the append was refused because of full disks. Returns the number of acknowledged
/// records.
#[track_caller]
fn refused_as_full(done: Done) -> u64 {
    let error = done.expect(4).error();
    assert_eq!((&error["code"], &error["outcome"]), (&Value::from("disk_full"), &Value::from("refused")), "{error}");
    error["details"]["acknowledged"]["records"].as_u64().unwrap_or(0)
}

/// Checks that an append of many batches ended at full disks, and returns the number of records
/// that were acknowledged. More may be stored: if the client had to send a batch again, for example
/// after an election, then the outcome is rightly unknown.
#[track_caller]
fn ended_as_full(done: Done) -> u64 {
    let error = done.expect(4).error();
    assert_eq!(error["code"], "disk_full", "{error}");
    error["details"]["acknowledged"]["records"].as_u64().unwrap_or(0)
}

#[test]
fn one_full_follower_stops_nobody_and_catches_up_when_it_has_room() {
    let Some(mut bare) = cluster(&[LARGE, LARGE, SMALL]) else { return };
    let before = pids(&bare, 3);
    let term = bare.says(1, "term");
    let text = lines(0, TOO_MANY);
    bare.run(&["append", "--batch", "500"], &text).expect(0);
    wait_for("the full node to say so", || is_full(&bare, 3).then_some(()));
    assert_eq!((bare.says(1, "state"), bare.says(2, "state")), ("ok".into(), "ok".into()));
    assert!(bare.says(3, "next_offset").as_u64() < Some(TOO_MANY as u64), "it has no room for all of it");
    assert_eq!((bare.leader(), bare.says(1, "term")), (Some(1), term), "a full follower is no reason for an election");

    // Two voters are left, and the full one lacks entries. The missing majority is reported at
    // once, not after a timeout. A first append may have been accepted before the leader noticed.
    bare.kill(2);
    wait_for("the full node to be what is missing", || {
        let done = bare.run(&["append", "--json", "--timeout", "3s"], b"more\n");
        (done.code() == 4).then(|| refused_as_full(done))
    });
    let began = Instant::now();
    refused_as_full(bare.run(&["append", "--json", "--timeout", "60s"], b"more\n"));
    assert!(began.elapsed() < PATIENCE / 4, "refused after {:?}", began.elapsed());
    let read = bare.run(&["read", "--linearizable", "--from", "0", "--count", "1"], b"").expect(0).stdout;
    assert!(read == text[..200], "reads go on");
    bare.start(2, &[]);
    wait_for("appends to go on", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));

    bare.free(3);
    bare.wait_for_equal_offsets();
    wait_for("the node to have room", || (!is_full(&bare, 3)).then_some(()));
    let after = pids(&bare, 3);
    assert_eq!((after[0], after[2]), (before[0], before[2]), "without a restart");
    let here = bare.run(&["read", "--node", "n3"], b"").expect(0).stdout;
    assert!(here.starts_with(&text), "every byte is there");
}

/// Continuous appends must not prevent the node from checking its free space.
#[test]
fn a_full_follower_sees_that_it_has_room_while_small_appends_go_on() {
    if !is_long() {
        return skipped_as_long();
    }

    let Some(bare) = cluster_with(&[LARGE, LARGE, SMALL], &["http.plain=true"]) else { return };
    let address = bare.says(3, "http_address");
    let address = address.as_str().expect("an address");
    let reader = has_curl().then(|| Follower::start(&[&format!("http://{address}/v1/log?live=sse")]));
    bare.fill_more(3, "rest");
    let append = || bare.run(&["append"], b"small\n").expect(0);
    wait_for("the node to be full", || {
        bare.run(&["append", "--batch", "100"], &lines(0, 200)).expect(0);
        is_full(&bare, 3).then_some(())
    });
    append();
    if let Some(reader) = reader {
        // More than the node's prepared segments hold. Its stream then ends, and the reader
        // continues at another node.
        bare.run(&["append", "--batch", "500"], &lines(0, TOO_MANY)).expect(0);
        while reader.event().is_some() {}
    }

    // The node catches up at once, which can fill its disk again between two looks at its state.
    let times_with_room = || bare.words(3).matches("has room again").count();
    let before = times_with_room();
    bare.free(3);
    let began = Instant::now();
    while is_full(&bare, 3) && times_with_room() == before {
        append();
        assert!(began.elapsed() < PATIENCE / 4, "it still takes its disk for full");
    }
}

/// A leader without free space must not stop nodes that have some.
#[test]
fn a_full_leader_hands_over_to_a_node_with_room() {
    let Some(bare) = cluster(&[SMALL, LARGE, LARGE]) else { return };
    let before = pids(&bare, 3);
    let text = lines(0, TOO_MANY);
    bare.run(&["append", "--batch", "500"], &text).expect(0);
    let leader = wait_for("a leader with room", || bare.leader());
    assert_ne!(leader, 1);
    assert!(is_full(&bare, 1));
    bare.free(1);
    assert_eq!(bare.wait_for_equal_offsets(), TOO_MANY as u64);
    let here = bare.run(&["read", "--node", "n1"], b"").expect(0).stdout;
    assert!(here == text, "it caught up, byte for byte");
    assert_eq!(pids(&bare, 3), before, "without a restart");
}

#[test]
fn a_full_majority_refuses_appends_reads_on_and_resumes_without_a_restart() {
    let Some(bare) = cluster(&[LARGE, SMALL, SMALL]) else { return };
    let before = pids(&bare, 3);
    let text = lines(0, TOO_MANY);

    // The leader estimates its followers' room, and their next measurement may find a little more.
    let mut acknowledged = 0;
    wait_for("the nodes to be tight", || {
        let rest = &text[acknowledged as usize * 200..];
        acknowledged += refused_as_full(bare.run(&["append", "--json", "--batch", "500"], rest));
        (is_tight(&bare, 2) && is_tight(&bare, 3)).then_some(())
    });
    assert!(acknowledged > 0, "some found room");

    let began = Instant::now();
    refused_as_full(bare.run(&["append", "--json", "--timeout", "60s"], b"no room\n"));
    assert!(began.elapsed() < PATIENCE / 4, "refused after {:?}, not after a timeout", began.elapsed());
    assert!(!is_full(&bare, 2) && !is_full(&bare, 3) && !is_tight(&bare, 1));
    let read = bare.run(&["read", "--linearizable"], b"").expect(0).stdout;
    assert!(read == text[..acknowledged as usize * 200], "what was refused is not in the log, what was not is");
    bare.free(2);
    wait_for("appends to resume", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));
    bare.free(3);
    bare.wait_for_equal_offsets();
    assert_eq!(pids(&bare, 3), before, "without a restart");
}

/// If nothing else can be freed on full disks, trimming must work down to the last byte.
#[test]
fn a_trim_is_taken_by_full_disks_and_makes_room() {
    let Some(bare) = cluster(&[LARGE, SMALL, SMALL]) else { return };
    let before = pids(&bare, 3);
    let text = lines(0, TOO_MANY);
    let acknowledged = ended_as_full(bare.run(&["append", "--json", "--batch", "500"], &text));
    // Other files take the rest of the disk.
    bare.fill_more(2, "rest");
    bare.fill_more(3, "rest");
    let keep = acknowledged - 1000;
    bare.run(&["trim", "--before", &keep.to_string()], b"").expect(0);
    wait_for("appends to resume", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));
    bare.wait_for_equal_offsets();
    wait_for("room on all nodes", || (!is_full(&bare, 2) && !is_full(&bare, 3)).then_some(()));
    for node in 1..=3 {
        assert_eq!(bare.says(node, "first_offset"), keep);
    }
    let read = bare.run(&["read", "--count", "1000"], b"").expect(0).stdout;
    assert!(read == lines(keep as usize, 1000), "what was kept is there");
    let more = lines(0, 20_000);
    bare.run(&["append", "--batch", "500"], &more).expect(0);
    assert_eq!(pids(&bare, 3), before, "without a restart");
}

#[test]
fn trims_and_drops_of_streams_make_room_on_full_disks() {
    let Some(bare) = cluster(&[LARGE, SMALL, SMALL]) else { return };
    bare.run(&["append", "--stream", "old"], b"first\n").expect(0);
    let append = ["append", "--json", "--batch", "500", "--stream", "bulk"];
    let acknowledged = ended_as_full(bare.run(&append, &lines(0, TOO_MANY)));
    bare.fill_more(2, "rest");
    bare.fill_more(3, "rest");
    wait_for("the leader to notice", || (bare.run(&["stream", "create", "new"], b"").code() == 4).then_some(()));
    bare.run(&["stream", "drop", "old"], b"").expect(0);
    bare.run(&["stream", "trim", "bulk", "--before", "10"], b"").expect(0);
    bare.run(&["stream", "set", "bulk", "--keep-bytes", "199000"], b"").expect(0);
    wait_for("appends to resume", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));

    let read = |from| bare.run(&["read", "--stream", "bulk", "--linearizable", "--from", from], b"");
    let last: usize = read("-1").expect(0).text()[..8].parse().expect("a numbered line");
    assert!(last + 1 >= acknowledged as usize, "acknowledged records are stored");
    wait_for("only the newest records to be kept", || (read("-2000").stdout == lines(last - 999, 1000)).then_some(()));
}

/// The log cannot be trimmed past the older record, so the space comes back through the archive.
#[test]
fn a_stream_behind_an_older_record_makes_room_on_a_full_disk() {
    let Some(bare) = cluster(&[SMALL]) else { return };
    bare.run(&["stream", "create", "settings", "--keep", "forever"], b"").expect(0);
    bare.run(&["append", "--stream", "settings"], b"first\n").expect(0);
    bare.run(&["stream", "create", "bulk", "--keep", "7d"], b"").expect(0);
    ended_as_full(bare.run(&["append", "--json", "--batch", "500", "--stream", "bulk"], &lines(0, TOO_MANY)));
    bare.run(&["stream", "set", "bulk", "--keep-bytes", "199000"], b"").expect(0);
    wait_for("appends to resume", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));
    assert_eq!(bare.run(&["read", "--stream", "settings"], b"").expect(0).text(), "first\n");
}

#[test]
fn a_disk_that_changes_of_a_key_have_filled_takes_a_revocation_and_gets_room_again() {
    let Some(bare) = cluster(&[150]) else { return };
    bare.run(&["append", "--stream", "settings"], b"first\n").expect(0);
    bare.run(&["certs", "token", "leaked", "--role", "append"], b"").expect(0);
    // A named snapshot keeps the disk full for now.
    bare.run(&["snapshot", "put", "state", "--offset", "0", "-"], b"state").expect(0);
    let put = || bare.run(&["key", "put", "large", "-"], &vec![b'x'; 60_000]).code();
    (0..150).for_each(|_| assert_eq!(put(), 0));
    wait_for("the reserve", || bare.path(1, "data/archive.reserve-3").exists().then_some(()));
    bare.fill_more(1, "rest");
    wait_for("a full disk", || (put() == 4).then_some(()));
    bare.run(&["certs", "token", "revoke", "leaked"], b"").expect(0);
    bare.run(&["snapshot", "drop", "state"], b"").expect(0);
    wait_for("appends to resume", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));
    assert_eq!(bare.run(&["read", "--stream", "settings"], b"").expect(0).text(), "first\n");
}

/// The append is larger than a segment and than the free space, but not than the spare segments.
#[test]
fn a_large_last_append_does_not_block_the_log() {
    let Some(bare) = cluster_with(&[SMALL], &["limits.max_record_bytes=8M"]) else { return };
    bare.run(&["append"], b"first\n").expect(0);
    wait_for("the spare segments", || bare.path(1, "data/0000000000000013.seg").exists().then_some(()));
    bare.fill_more(1, "rest");
    let large = [vec![b'x'; 6 << 20], vec![b'\n']].concat();
    wait_for("the node to notice", || is_tight(&bare, 1).then_some(()));
    refused_as_full(bare.run(&["append", "--json"], &large));
    bare.run(&["trim", "--before", "1"], b"").expect(0);
    std::fs::remove_file(bare.path(1, "rest")).expect("is removed");
    wait_for("room for the append", || (bare.run(&["append"], &large).code() == 0).then_some(()));
}

#[test]
fn a_restricted_caller_cannot_take_the_last_quarter_of_the_disk() {
    let Some(bare) = cluster(&[150]) else { return };
    let dir = bare.dir.display().to_string();
    for name in ["greedy", "modest"] {
        bare.run(&["certs", "client", name, "--role", "append", "--only", name, "--dir", &dir], b"").expect(0);
    }
    let append = |name: &str, records: &[u8]| {
        let file = bare.dir.join(format!("client-{name}/client.toml"));
        finish(&mut client_command(&file, &["append", "--stream", name]), records)
    };
    let (five_megabytes, size) = (lines(0, 25_000), |key| bare.says(1, key).as_u64().expect("a size"));
    while size("bytes") < 13 * size("disk_room_bytes") / 4 && append("greedy", &five_megabytes).code() == 0 {}
    let refused = wait_for("a refusal", || Some(append("greedy", b"more\n")).filter(|done| done.code() != 0));
    assert!(refused.stderr.contains("greedy has used up its share"), "{}", refused.stderr);
    append("modest", b"small\n").expect(0);
}

/// A follower was full when the others trimmed entries that it lacks. It needs a checkpoint, for
/// which it has no space either.
#[test]
fn a_full_follower_makes_room_when_what_it_lacks_is_trimmed() {
    let Some(bare) = cluster(&[LARGE, LARGE, SMALL]) else { return };
    let before = pids(&bare, 3);
    bare.run(&["append", "--batch", "500"], &lines(0, TOO_MANY)).expect(0);
    wait_for("the node to be full", || is_full(&bare, 3).then_some(()));
    // Other files take the rest of the disk.
    bare.fill_more(3, "rest");
    let keep = TOO_MANY - 1000;
    bare.run(&["trim", "--before", &keep.to_string()], b"").expect(0);
    assert_eq!(bare.wait_for_equal_offsets(), TOO_MANY as u64);
    wait_for("the node to have room", || (!is_full(&bare, 3)).then_some(()));
    let here = bare.run(&["read", "--node", "n3", "--count", "1000"], b"").expect(0).stdout;
    assert!(here == lines(keep, 1000), "what was kept is there");
    assert_eq!(pids(&bare, 3), before, "without a restart");
}

/// The trim follows records that do not fit on the follower. The leader still has those records, so
/// it offers no checkpoint.
#[test]
fn a_full_follower_makes_room_when_only_records_that_it_has_are_trimmed() {
    if !is_long() {
        return skipped_as_long();
    }

    let Some(bare) = cluster(&[LARGE, LARGE, SMALL]) else { return };
    bare.run(&["append", "--batch", "500"], &lines(0, TOO_MANY)).expect(0);
    let keep = TOO_MANY / 2;
    let stored = || bare.says(3, "next_offset").as_u64().unwrap_or(0) as usize;
    wait_for("the node to be full", || (is_full(&bare, 3) && stored() > keep).then_some(()));
    assert!(stored() < TOO_MANY);

    bare.run(&["trim", "--before", &keep.to_string()], b"").expect(0);

    assert_eq!(bare.wait_for_equal_offsets(), TOO_MANY as u64);
    let here = bare.run(&["read", "--node", "n3", "--from", &keep.to_string()], b"").expect(0).stdout;
    assert!(here == lines(keep, TOO_MANY - keep), "what was kept is there");
}

#[test]
fn a_node_on_a_disk_without_a_free_byte_starts_votes_and_reads() {
    let Some(mut bare) = cluster(&[SMALL]) else { return };
    let text = lines(0, TOO_MANY);
    let acknowledged = refused_as_full(bare.run(&["append", "--json", "--batch", "500"], &text));
    bare.kill(1);
    bare.free(1);
    bare.fill(1, u64::MAX);
    let term = bare.says(1, "term");
    bare.start(1, &[]);
    wait_for("it to lead", || bare.leader());
    assert_ne!(bare.says(1, "term"), term, "a new term was written");
    wait_for("it to say that it has no room", || is_tight(&bare, 1).then_some(()));
    let read = bare.run(&["read", "--linearizable"], b"").expect(0).stdout;
    assert!(read == text[..acknowledged as usize * 200], "nothing is lost and nothing more is there");
    refused_as_full(bare.run(&["append", "--json"], b"no room\n"));
    bare.free(1);
    wait_for("appends to resume", || (bare.run(&["append"], b"after\n").code() == 0).then_some(()));
}

/// The names of a node's files of snapshots.
fn snapshots(bare: &Bare, node: u16) -> Vec<String> {
    let names = std::fs::read_dir(bare.path(node, "data")).expect("the data directory");
    let names = names.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8"));
    names.filter(|name| name.starts_with("snapshot-")).collect()
}

#[test]
fn a_receiver_without_room_for_a_snapshot_stays_well_and_fetches_it_when_it_has_some() {
    let Some(mut bare) = cluster(&[LARGE, LARGE, SMALL]) else { return };
    bare.run(&["append"], b"record\n").expect(0);
    // Does not fit on the small disk. The node still takes part in the log.
    let body = vec![7; 28 << 20];
    until_taken(|| bare.run(&["snapshot", "put", "a", "--offset", "1"], &body));
    wait_for("the full node to say that it has no room", || bare.words(3).contains("snapshot").then_some(()));
    bare.run(&["append"], b"more\n").expect(0);
    bare.wait_for_equal_offsets();
    assert_eq!(bare.says(3, "state"), "ok", "the log's room is not taken");
    assert_eq!(snapshots(&bare, 3), [""; 0]);
    bare.kill(3);
    bare.start(3, &[]);
    assert_eq!(snapshots(&bare, 3), [""; 0], "nothing is left");
    // An upload to a leader without free space is refused with one sentence.
    bare.lead(3);
    let refused = bare.run(&["snapshot", "put", "b", "--offset", "1", "--json"], &body).expect(4);
    assert_eq!(refused.stderr.lines().count(), 1, "{}", refused.stderr);
    assert_eq!(refused.error()["code"], "disk_full");
    assert_eq!(snapshots(&bare, 3), [""; 0]);
    bare.free(3);
    wait_for("the snapshot to come", || {
        let files = snapshots(&bare, 3);
        (files.len() == 1 && !files[0].contains('.')).then_some(())
    });
}
