//! Backups of running clusters, and clusters restored from them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use graven::{Item, Start};
use graven_test_support::{is_long, isolated, skipped, skipped_as_long};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;

use crate::bare_cluster::{Bare, can_trace, lines, works};
use crate::common::{Dev, Done, connect, finish, free_base_port, graven, now_ms, run, until_taken, wait_for};
use crate::load::Load;

/// Makes a hundred segments from a few megabytes.
pub(crate) const TINY_SEGMENTS: &str = "wal.segment_bytes=64K";

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn json(done: Done) -> Value {
    serde_json::from_slice(&done.stdout).unwrap_or_else(|error| panic!("{error}: {done:?}"))
}

/// `graven restore` into `dir`, with nodes n1 to nN on free ports.
pub(crate) fn restore_command(backup: &Path, dir: &Path, nodes: u16) -> Command {
    let base = free_base_port(nodes);
    let mut command = graven();
    command.args(["--json", "restore"]).arg(backup).arg("--dir").arg(dir).args(["--set", TINY_SEGMENTS]);
    for node in 1..=nodes {
        command.arg("--node").arg(format!("n{node}=127.0.0.1:{}", base + 10 * (node - 1)));
    }
    command
}

pub(crate) fn restored(backup: &Path, nodes: u16) -> (Bare, Value) {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let dir = temp.path().join("restored");
    let told = json(finish(&mut restore_command(backup, &dir, nodes), b"").expect(0));
    let mut bare = Bare::over(dir, nodes, temp);
    bare.start_all();
    (bare, told)
}

/// All records of a node below `until`, with offsets and timestamps.
fn records(run: impl Fn(&[&str]) -> Done, until: u64) -> Vec<u8> {
    let until = until.to_string();
    run(&["read", "--format", "json", "--until", &until]).expect(0).stdout
}

/// A cluster of one node with a small log and a snapshot, and a backup of it.
fn small() -> (Dev, TempDir, PathBuf) {
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    for piece in 0..4 {
        dev.run_with(&["append"], format!("a record\nanother one of piece {piece}\n").as_bytes()).expect(0);
    }
    dev.put_snapshot("orders", "3", &b"some orders\n".repeat(500));
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", text(&backup)]).expect(0);
    (dev, temp, backup)
}

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8")).collect()
}

#[test]
fn a_backup_under_load_is_a_prefix_and_becomes_clusters_with_every_record_at_its_place() {
    let dev = Dev::start(3, &[TINY_SEGMENTS]);
    let load = Load::start(&dev);
    let committed = || dev.status()["nodes"][0]["next_offset"].as_u64().filter(|next| *next > 2_000);
    let before = wait_for("some thousand records", committed);
    dev.run(&["cursor", "set", "billing", "1234"]).expect(0);
    dev.run(&["key", "put", "db/url", "X"]).expect(0);
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("made/backup");
    let told = json(dev.run(&["--json", "backup", text(&backup)]).expect(0));
    let appended = load.end();
    let next = told["next_offset"].as_u64().expect("an offset");
    assert!((before..=appended).contains(&next), "what was committed before it began is in it: {told}");
    assert_eq!((told["first_offset"].as_u64(), told["records"].as_u64()), (Some(0), Some(next)));
    let checked = json(run(["--json", "backup", "--verify", text(&backup)]).expect(0));
    assert_eq!(checked, told);
    let original = records(|args| dev.run(args), next);
    assert_eq!(original.iter().filter(|byte| **byte == b'\n').count() as u64, next);

    for nodes in [1, 3] {
        let (mut bare, told) = restored(&backup, nodes);
        assert_ne!(told["cluster_id"], told["backup"]["cluster_id"]);
        for node in 1..=nodes {
            let name = format!("n{node}");
            let here = records(|args| bare.run(&[args, &["--node", &name]].concat(), b""), next);
            assert!(here == original, "{nodes} nodes, {name}: a record, an offset or a time differs");
        }
        let cursor = json(bare.run(&["--json", "cursor", "get", "billing"], b"").expect(0));
        assert_eq!(cursor["offset"], 1234);
        assert_eq!(bare.run(&["key", "get", "db/url"], b"").expect(0).text(), "X\n");
        // Changes after the backup are lost, and their revisions are not reused.
        let put = json(bare.run(&["--json", "key", "put", "db/url", "Y", "--if", "1"], b"").expect(0));
        assert!(put["revision"].as_u64().is_some_and(|revision| revision > 1 << 50), "{put}");
        let acked = json(bare.run(&["append", "--json"], b"after\n").expect(0));
        assert_eq!(acked["first"].as_u64(), Some(next), "appends go on where the backup ends");
        // The new cluster refuses certificates of the old one, and does not know its nodes.
        let endpoints = std::fs::read_to_string(bare.dir.join("client.toml")).expect("a file");
        let endpoints = endpoints.lines().find(|line| line.starts_with("endpoints")).expect("endpoints").to_owned();
        let old = std::fs::read_to_string(&dev.client).expect("a file");
        let mixed: String = old
            .lines()
            .map(|line| if line.starts_with("endpoints") { endpoints.clone() } else { line.to_owned() } + "\n")
            .collect();
        let file = dev.dir.join(format!("mixed-{nodes}.toml"));
        std::fs::write(&file, mixed).expect("written");
        run(["read", "--client", text(&file), "--timeout", "60s"]).expect(5);
        let list = json(bare.run(&["member", "list", "--json"], b"").expect(0));
        let ids: Vec<u64> =
            list["members"].as_array().expect("members").iter().filter_map(|member| member["id"].as_u64()).collect();
        assert_eq!(ids, (4..4 + u64::from(nodes)).collect::<Vec<_>>(), "no id of the old cluster is given again");
        // The new cluster is independent of the backup: it survives a restart.
        for node in 1..=nodes {
            bare.kill(node);
        }
        bare.start_all();
        assert!(records(|args| bare.run(args, b""), next) == original);
    }
}

#[test]
fn a_trimmed_log_begins_where_it_began_and_new_nodes_get_all_of_it() {
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    let lines = |from: u64, to: u64| (from..to).map(|line| format!("{line:060}\n")).collect::<String>();
    for from in (0..6_000).step_by(500) {
        dev.run_with(&["append", "--batch", "20"], lines(from, from + 500).as_bytes()).expect(0);
    }
    dev.run(&["trim", "--before", "5000"]).expect(0);
    let first = dev.dir.join("n1/data/0000000000000001.seg");
    wait_for("the log to be let go of", || (!first.exists()).then_some(()));
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    let told = json(dev.run(&["--json", "backup", text(&backup)]).expect(0));
    assert_eq!((told["first_offset"].as_u64(), told["next_offset"].as_u64()), (Some(5_000), Some(6_000)));
    assert!(told["first_index"].as_u64() > Some(1) && backup.join("checkpoint").exists(), "{told}");
    let original = records(|args| dev.run(args), 6_000);

    let (mut bare, _) = restored(&backup, 1);
    assert!(records(|args| bare.run(args, b""), 6_000) == original);
    let below = bare.run(&["--json", "read", "--from", "4999"], b"").expect(4).error();
    assert_eq!((below["code"].as_str(), below["details"]["first_offset"].as_u64()), (Some("trimmed"), Some(5_000)));

    // A new node replays every membership of the old cluster before those of its own.
    let address = format!("127.0.0.1:{}", free_base_port(1));
    run(["init", "--join", &format!("n2={address}"), "--dir", text(&bare.dir)]).expect(0);
    bare.grow();
    bare.start(2, &[]);
    bare.run(&["member", "add", "n2", "--address", &address], b"").expect(0);
    bare.run(&["member", "promote", "n2"], b"").expect(0);
    bare.run(&["append"], b"after\n").expect(0);
    bare.wait_for_equal_offsets();
    assert!(records(|args| bare.run(&[args, &["--node", "n2"]].concat(), b""), 6_000) == original);
    // The cluster has two voters and needs both, so each must have the whole log.
    bare.lead(2);
    bare.run(&["trim", "--before", "6001"], b"").expect(0);

    // A restored cluster can be backed up.
    let again = temp.path().join("again");
    let told = json(bare.run(&["--json", "backup", text(&again)], b"").expect(0));
    assert_eq!((told["first_offset"].as_u64(), told["next_offset"].as_u64()), (Some(6_001), Some(6_001)));
    let (bare, _) = restored(&again, 1);
    let acked = json(bare.run(&["append", "--json"], b"x\n").expect(0));
    assert_eq!(acked["first"], 6_001);
}

#[test]
fn names_go_on_meaning_their_snapshots_though_they_change_while_the_log_is_copied() {
    if !is_long() {
        return skipped_as_long();
    }

    if !can_trace() {
        return skipped("strace, which stops the command at a chosen call, is missing or not allowed here");
    }
    let dev = Dev::start(3, &[TINY_SEGMENTS]);
    dev.run_with(&["append"], &lines(0, 100)).expect(0);
    let put = |name: &str, offset: &str, state: &[u8]| {
        dev.put_snapshot(name, offset, state);
    };
    let state: Vec<u8> = (0..3_000_000_u32).flat_map(|number| (number ^ 0x5eed).to_le_bytes()).collect();
    put("a", "40", b"an old one");
    put("b", "60", &state);
    put("gone", "10", b"dropped");
    let temp = tempfile::tempdir().expect("a temporary directory");
    let (copying, backup) = stopped_backup(&dev.client, temp.path());
    until_taken(|| dev.run(&["snapshot", "put", "a", "--offset", "80", "--allow-empty"]));
    dev.run(&["snapshot", "drop", "gone"]).expect(0);
    dev.run_with(&["append"], b"later\n").expect(0);
    assert!(!backup.exists(), "it stands still");
    resume_backup(&backup);
    let told = json(copying.join().expect("it ends").expect(0));
    let has = |at: usize| (told["snapshots"][at]["name"].as_str(), told["snapshots"][at]["offset"].as_u64());
    assert_eq!((has(0), has(1), has(2)), ((Some("a"), Some(80)), (Some("b"), Some(60)), (None, None)), "{told}");
    assert_eq!(json(run(["--json", "backup", "--verify", text(&backup)]).expect(0)), told);

    let (mut bare, _) = restored(&backup, 3);
    let files = |bare: &Bare, node: u16| {
        let mut files = names(&bare.path(node, "data"));
        files.retain(|name| name.starts_with("snapshot-"));
        files.sort_unstable();
        files
    };
    let every = files(&bare, 1);
    assert_eq!(every.len(), 2);
    assert!((2..=3).all(|node| files(&bare, node) == every));
    let check = |bare: &Bare| {
        let list = json(bare.run(&["--json", "snapshot", "list"], b"").expect(0));
        let is = |at: usize| {
            let line = &list["snapshots"][at];
            (line["name"].as_str(), line["offset"].as_u64(), line["state"].as_str())
        };
        assert_eq!(
            (is(0), is(1)),
            ((Some("a"), Some(80), Some("committed")), (Some("b"), Some(60), Some("committed")))
        );
        assert_eq!(list["snapshots"].as_array().map(Vec::len), Some(2), "{list}");
        assert!(bare.run(&["snapshot", "get", "a"], b"").expect(0).stdout.is_empty());
        assert!(bare.run(&["snapshot", "get", "b"], b"").expect(0).stdout == state);
    };
    check(&bare);
    assert_eq!(begin_with_snapshot(&bare.dir.join("client.toml"), "b"), (60, state.clone(), 60));
    let refused = bare.run(&["--json", "trim", "--before", "61"], b"").expect(4).error();
    assert_eq!(refused["details"]["snapshot_offset"], 60, "{refused}");

    // A node that lost its file fetches it from the others, like any file of the new cluster.
    for node in 1..=3 {
        bare.kill(node);
    }
    std::fs::remove_file(bare.path(2, "data").join(&every[0])).expect("removed");
    std::fs::remove_file(bare.path(2, "data").join(&every[1])).expect("removed");
    bare.start_all();
    wait_for("the snapshots on the node that lost them", || (files(&bare, 2) == every).then_some(()));
    check(&bare);
}

#[test]
fn a_copy_that_a_trim_outran_is_begun_anew() {
    if !can_trace() {
        return skipped("strace, which stops the command at a chosen call, is missing or not allowed here");
    }
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    dev.run_with(&["append"], &lines(0, 10)).expect(0);
    dev.put_snapshot("a", "5", b"an old one");
    let temp = tempfile::tempdir().expect("a temporary directory");
    let (copying, backup) = stopped_backup(&dev.client, temp.path());
    // Trims the last entry of the copy, and replaces the snapshot that it names.
    for from in (10..6_000).step_by(599) {
        dev.run_with(&["append", "--batch", "20"], &lines(from, 599)).expect(0);
    }
    dev.put_snapshot("a", "5000", b"a new one");
    dev.run(&["trim", "--before", "5000"]).expect(0);
    let first = dev.dir.join("n1/data/0000000000000001.seg");
    wait_for("the log to be let go of", || (!first.exists()).then_some(()));
    resume_backup(&backup);
    let told = json(copying.join().expect("it ends").expect(0));
    assert_eq!((told["first_offset"].as_u64(), told["next_offset"].as_u64()), (Some(5_000), Some(6_000)), "{told}");
    assert_eq!(told["snapshots"][0]["offset"].as_u64(), Some(5_000), "{told}");
    assert_eq!(json(run(["--json", "backup", "--verify", text(&backup)]).expect(0)), told);
}

/// Starts a backup and stops its process when it creates its first directory. By then the node has
/// reported the end of the copy and its snapshots.
pub(crate) fn stopped_backup(client: &Path, temp: &Path) -> (std::thread::JoinHandle<Done>, PathBuf) {
    let made = temp.join("made");
    let backup = made.join("backup");
    let mut traced = isolated("strace");
    traced.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=mkdir", "-e", "inject=mkdir:signal=STOP:when=1"]);
    traced.arg(env!("CARGO_BIN_EXE_graven")).arg("--client").arg(client).args(["--json", "backup", text(&backup)]);
    let copying = std::thread::spawn(move || finish(&mut traced, b""));
    wait_for("the backup to begin", || made.exists().then_some(()));
    (copying, backup)
}

/// Resumes a stopped backup. Repeats SIGCONT until the process ends, because SIGSTOP may arrive
/// after the first one.
pub(crate) fn resume_backup(backup: &Path) {
    wait_for("the backup to go on", || {
        // Without a process, the backup has ended.
        let process = process_on(backup).and_then(Pid::from_raw);
        let _ = process.map(|process| kill_process(process, Signal::CONT));
        backup.exists().then_some(())
    });
}

/// The process with `dir` on its command line, except for its tracer.
fn process_on(dir: &Path) -> Option<i32> {
    let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
    let mut ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    ids.find(|id| {
        let words = std::fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default();
        words.contains(text(dir)) && !words.starts_with("strace")
    })
}

/// Subscribes from this snapshot. Returns its offset, its state, and the offset of the first record
/// after it.
fn begin_with_snapshot(client: &Path, name: &str) -> (u64, Vec<u8>, u64) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = connect(client).await;
        let mut stream = client.subscribe(Start::Snapshot(name.to_owned())).await.expect("there");
        let (mut offset, mut state) = (0, Vec::new());
        while let Some(item) = stream.next().await {
            match item.expect("it goes on") {
                Item::Snapshot(snapshot) => {
                    offset = snapshot.offset;
                    snapshot.reader().read_to_end(&mut state).await.expect("whole");
                }
                Item::Records(batch) => return (offset, state, batch.iter().next().expect("a record").offset),
                _ => {}
            }
        }
        panic!("it ended")
    })
}

/// The log has one line per record, and the mistake lies within a call of ten lines.
#[test]
fn a_log_is_restored_to_the_record_or_the_minute_before_a_mistake() {
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    dev.run_with(&["append"], &lines(0, 10)).expect(0);
    dev.run_with(&["append", "--stream", "orders"], &lines(0, 10)).expect(0);
    dev.put_snapshot("early", "5", b"a state");
    let mistake = now_ms() + 1;
    wait_for("another millisecond", || (now_ms() > mistake).then_some(()));
    dev.run_with(&["append"], &lines(10, 10)).expect(0);
    dev.run(&["key", "put", "a", "wrong"]).expect(0);
    dev.put_snapshot("early", "25", b"another state");
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", text(&backup)]).expect(0);

    let until = |until: &str| {
        let dir = temp.path().join(until);
        let mut command = restore_command(&backup, &dir, 1);
        (finish(command.args(["--until", until]), b""), dir)
    };
    let started = |(told, dir): (Done, PathBuf)| {
        let told = json(told.expect(0));
        let mut bare = Bare::over(dir, 1, tempfile::tempdir().expect("a directory"));
        bare.start_all();
        (bare, told)
    };
    // Offsets within the last call: in the log, and in the stream.
    for (offset, of_stream) in [(24, 10), (13, 3)] {
        let (bare, told) = started(until(&offset.to_string()));
        assert_eq!((told["next_offset"].as_u64(), told["backup"]["next_offset"].as_u64()), (Some(offset), Some(30)));
        let whole = records(|args| dev.run(args), offset);
        assert!(records(|args| bare.run(args, b""), offset) == whole, "each record below {offset} at its place");
        let read = bare.run(&["read", "--stream", "orders"], b"").expect(0).stdout;
        assert!(read == lines(0, of_stream), "the stream ends where the log does");
        let next = format!("{of_stream}..{of_stream}\n");
        assert_eq!(bare.run(&["append", "--stream", "orders"], b"next\n").expect(0).text(), next);
    }
    let (bare, told) = started(until(&format!("@{}", rfc3339(mistake))));
    assert_eq!(told["next_offset"].as_u64(), Some(20));
    assert_eq!(told["missing_snapshots"], serde_json::json!(["early"]), "another one took its place later");
    bare.run(&["key", "get", "a"], b"").expect(4);
    // Refuses offsets and times that the backup does not cover.
    for wrong in ["31", "2999-01-01T00:00:00Z", "1999-01-01T00:00:00Z", "noon"] {
        let (told, dir) = until(wrong);
        told.expect(2);
        assert!(!dir.exists(), "{wrong}");
    }
}

pub(crate) fn rfc3339(ms: u64) -> String {
    let time = time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000).expect("a time");
    time.format(&time::format_description::well_known::Rfc3339).expect("a text")
}

#[test]
fn a_backup_takes_in_what_is_new_and_stays_valid_when_that_fails() {
    let (dev, _temp, backup) = small();
    let old = names(&backup);
    dev.run_with(&["append"], &lines(8, 500)).expect(0);
    dev.put_snapshot("orders", "300", &b"more orders\n".repeat(500));
    let manifest = std::fs::read(backup.join("manifest.toml")).expect("a manifest");
    // Files of an interrupted update do not belong to the backup.
    for left in ["manifest.toml.new", "frames-00000000000fffff"] {
        std::fs::write(backup.join(left), "half of a f").expect("written");
    }
    // A concurrent update would write the same files.
    let other = std::fs::OpenOptions::new().write(true).open(backup.join("manifest.toml")).expect("a manifest");
    rustix::fs::flock(&other, rustix::fs::FlockOperation::NonBlockingLockExclusive).expect("free");
    let refused = dev.run(&["backup", "--update", text(&backup)]).expect(2);
    assert!(refused.stderr.contains("another update"), "{}", refused.stderr);
    drop(other);
    let told = json(dev.run(&["--json", "backup", "--update", text(&backup)]).expect(0));
    assert_eq!(told["next_offset"].as_u64(), Some(508));
    assert!(std::fs::read(backup.join("manifest.toml")).expect("a manifest") != manifest);
    let new = names(&backup);
    let frames = |names: &[String]| names.iter().filter(|name| name.starts_with("frames-")).count();
    assert_eq!((frames(&old), frames(&new)), (1, 2), "only what is new was copied: {new:?}");
    assert_eq!(old.len() + 1, new.len(), "the replaced snapshot is gone: {new:?}");
    // Without new records only the date changes.
    let again = json(dev.run(&["--json", "backup", "--update", text(&backup)]).expect(0));
    assert_eq!(
        (again["next_offset"].clone(), again["files"].clone()),
        (told["next_offset"].clone(), told["files"].clone())
    );
    let (bare, _) = restored(&backup, 1);
    assert!(records(|args| bare.run(args, b""), 508) == records(|args| dev.run(args), 508));
    // Refuses to add another cluster's log.
    let refused = bare.run(&["backup", "--update", text(&backup)], b"").expect(2);
    assert!(refused.stderr.contains("is a backup of cluster"), "{}", refused.stderr);
    run(["backup", "--verify", text(&backup)]).expect(0);
}

#[test]
fn a_backup_on_stdout_is_an_archive_of_its_files() {
    let (dev, temp, backup) = small();
    let archive = dev.run(&["backup", "-"]).expect(0).stdout;
    let dir = temp.path().join("from-archive");
    std::fs::create_dir(&dir).expect("made");
    finish(isolated("tar").arg("-xC").arg(&dir), &archive).expect(0);
    let sorted = |dir: &Path| {
        let mut names = names(dir);
        names.sort();
        names
    };
    assert_eq!(sorted(&dir), sorted(&backup));
    run(["backup", "--verify", text(&dir)]).expect(0);
    if Path::new("/dev/full").exists() {
        let mut to_full = isolated("sh");
        to_full.args(["-c", r#""$0" --client "$1" backup - >/dev/full"#, env!("CARGO_BIN_EXE_graven")]);
        let said = finish(to_full.arg(&dev.client), b"").expect(4).stderr;
        assert!(said.contains("stdout") && !said.contains("graven-backup-"), "{said}");
    }
}

#[test]
fn a_changed_byte_anywhere_is_found_and_nothing_is_made_of_it() {
    let (_dev, temp, backup) = small();
    let seed: u64 = rand::random();
    println!("seed {seed}");
    let mut files: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    for name in names(&backup) {
        files.insert(name.clone(), std::fs::read(backup.join(name)).expect("a file"));
    }
    assert!(files.contains_key("manifest.toml") && files.keys().any(|name| name.starts_with("frames-")));
    assert!(files.keys().any(|name| name.starts_with("snapshot-")));
    let target = temp.path().join("target");
    let mut random = seed;
    for round in 0..24 {
        // A Weyl sequence, mixed, selects any byte of any file.
        random = random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let draw = (random ^ (random >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 8;
        let (name, whole) = files.iter().nth(round % files.len()).expect("a file");
        let (at, bit) = ((draw >> 3) as usize % whole.len(), draw % 8);
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << bit;
        std::fs::write(backup.join(name), &bytes).expect("written");
        let done = run(["--json", "backup", "--verify", text(&backup)]);
        assert_eq!(done.code(), 6, "seed {seed}: bit {bit} of byte {at} of {name}: {done:?}");
        let error = done.error();
        let details = &error["details"];
        assert_eq!((error["code"].as_str(), details["file"].as_str()), (Some("damaged"), Some(name.as_str())));
        let range = details["from"].as_u64().expect("a byte")..details["to"].as_u64().expect("a byte");
        assert!(range.contains(&(at as u64)), "seed {seed}: byte {at} of {name} is not in {range:?}");
        if round < files.len() {
            finish(&mut restore_command(&backup, &target, 1), b"").expect(6);
            assert!(!target.exists(), "nothing is made of damage");
        }
        std::fs::write(backup.join(name), whole).expect("written");
    }
    run(["backup", "--verify", text(&backup)]).expect(0);
}

#[test]
fn what_is_in_the_way_or_was_not_finished_or_is_not_allowed_is_one_sentence() {
    let (dev, temp, backup) = small();
    let one = |done: Done, code: i32, words: &str| {
        let done = done.expect(code);
        let message = done.error()["message"].as_str().expect("a sentence").to_owned();
        assert!(message.contains(words) && !message.contains('\n'), "{message}");
    };
    let target = temp.path().join("target");
    let restore = |from: &Path| finish(&mut restore_command(from, &target, 1), b"");

    // Existing files are refused and left alone.
    one(dev.run(&["--json", "backup", text(&backup)]), 2, "is not empty");
    run(["backup", "--verify", text(&backup)]).expect(0);
    std::fs::create_dir(&target).expect("made");
    std::fs::write(target.join("mine"), b"mine").expect("written");
    one(restore(&backup), 2, "exists already");
    assert_eq!(names(&target), ["mine"]);
    std::fs::remove_dir_all(&target).expect("removed");

    // Roles below admin.
    for role in ["read", "append"] {
        run(["certs", "client", role, "--role", role, "--dir", text(&dev.dir)]).expect(0);
        let client = dev.dir.join(format!("client-{role}/client.toml"));
        let mut command = graven();
        command.args(["--json", "backup", text(&target), "--client", text(&client)]);
        one(finish(&mut command, b""), 5, "needs admin");
        assert!(!target.exists());
    }

    // Not a backup, and an unfinished one.
    one(restore(&dev.dir), 2, "no backup");
    let manifest = backup.join("manifest.toml");
    let whole = std::fs::read(&manifest).expect("a manifest");
    std::fs::rename(&manifest, backup.join("manifest.toml.new")).expect("renamed");
    one(restore(&backup), 2, "unfinished");
    one(run(["--json", "backup", "--verify", text(&backup)]), 2, "unfinished");
    assert!(!target.exists());
    std::fs::write(&manifest, whole).expect("written");

    // An unknown node, and nodes that cannot form a cluster.
    one(dev.run(&["--json", "backup", text(&target), "--node", "n9"]), 2, "n9");
    let twice = ["--json", "restore", text(&backup), "--dir", text(&target), "--node", "n1=127.0.0.1:7000"];
    one(run(twice.iter().chain(&["--node", "n1=127.0.0.1:7010"])), 2, "two nodes are called n1");
    assert!(!target.exists());
    // An empty directory is accepted like a missing one.
    std::fs::create_dir(&target).expect("made");
    finish(&mut restore_command(&backup, &target, 1), b"").expect(0);
}

#[test]
fn a_backup_that_is_killed_before_its_end_is_told_apart_and_one_that_is_stopped_leaves_nothing() {
    if !can_trace() {
        return skipped("strace, which ends the command at a chosen call, is missing or not allowed here");
    }
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    dev.run_with(&["append"], b"a record\n").expect(0);
    let temp = tempfile::tempdir().expect("a temporary directory");
    let made = |name: &str, signal: &str| {
        let backup = temp.path().join(name);
        let mut traced = isolated("strace");
        traced.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=rename"]);
        // The last step: the manifest is renamed to its final name.
        traced.arg("-e").arg(format!("inject=rename:error=EIO:signal={signal}:when=1"));
        traced.arg(env!("CARGO_BIN_EXE_graven")).arg("--client").arg(&dev.client).args(["backup", text(&backup)]);
        let done = finish(&mut traced, b"");
        assert_ne!(done.code(), 0, "{done:?}");
        backup
    };
    let killed = made("killed", "KILL");
    let left = names(&killed);
    assert!(left.iter().any(|name| name == "manifest.toml.new"), "{left:?}");
    let refused = run(["backup", "--verify", text(&killed)]).expect(2);
    assert!(refused.stderr.contains("unfinished"), "{}", refused.stderr);
    finish(&mut restore_command(&killed, &temp.path().join("target"), 1), b"").expect(2);
    assert!(!temp.path().join("target").exists());
    // A later backup does not remove the unfinished one. Only the user can decide that.
    dev.run(&["backup", text(&killed)]).expect(2);
    assert_eq!(names(&killed).len(), left.len());

    let failed = made("failed", "WINCH");
    assert!(!failed.exists(), "what failed leaves nothing");
}

#[test]
fn a_full_disk_is_one_sentence_and_leaves_no_backup_and_no_cluster() {
    if !works("unshare", &["-m", "sh", "-c", "mount --make-rprivate / && mount -t tmpfs none /mnt"]) {
        return skipped("mounting small file systems in a mount namespace of its own is not allowed here");
    }
    let dev = Dev::start(1, &[TINY_SEGMENTS]);
    dev.run_with(&["append", "--batch", "100"], &format!("{}\n", "x".repeat(999)).repeat(3_000).into_bytes()).expect(0);
    dev.put_snapshot("orders", "3000", &vec![7; 8 << 20]);
    let temp = tempfile::tempdir().expect("a temporary directory");
    // Runs a command whose last argument is a directory on a file system of this size, and prints
    // the files left there.
    let on_small_disk = |size: &str, words: Vec<String>| {
        let place = temp.path().join("small");
        std::fs::create_dir_all(&place).expect("made");
        let script = format!(
            "mount --make-rprivate / && mount -t tmpfs -o size={size} none {0} && \"$@\"; code=$?; ls -A {0}; exit $code",
            text(&place)
        );
        let mut command = isolated("unshare");
        command.args(["-m", "sh", "-c", &script, "sh", env!("CARGO_BIN_EXE_graven"), "--json"]).args(words);
        finish(&mut command, b"").expect(4)
    };
    let words = |list: &[&str]| list.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let place = temp.path().join("small/it");
    // The log fits into the second size, the snapshot does not.
    for size in ["1m", "6m"] {
        let done = on_small_disk(size, words(&["--client", text(&dev.client), "backup", text(&place)]));
        assert_eq!((done.error()["code"].as_str(), done.text().as_str()), (Some("disk_full"), ""), "{size}: {done:?}");
    }

    let backup = temp.path().join("backup");
    dev.run(&["backup", text(&backup)]).expect(0);
    let node = format!("n1=127.0.0.1:{}", free_base_port(1));
    let restore = ["restore", text(&backup), "--dir", text(&place), "--node", &node, "--set", TINY_SEGMENTS];
    for size in ["2m", "64k", "1m", "8m"] {
        let done = on_small_disk(size, words(&restore));
        assert_eq!((done.error()["code"].as_str(), done.text().as_str()), (Some("disk_full"), ""), "{size}: {done:?}");
    }
}
