//! Recovery after the loss of a majority: the survivor becomes the first node of a new cluster,
//! with the commands that `graven recover` prints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::protocol::append::{Ack, Rejection, decode_answer, encode_prefix};
use graven_net::protocol::{ErrorCode, Outcome, Request, Response, StreamKind};
use graven_net::tls::Role;
use graven_net::wire;

use crate::attacker::exchange;
use crate::common::{Dev, Done, run, wait_for};
use crate::load::is_whole;
use crate::member::{new_node, voters};
use crate::raw_client::connect_raw;

/// Number of records in the large log.
const LINES: u64 = 200_000;
const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn recover(dev: &Dev, args: &[&str]) -> Done {
    let config = dev.config("n1");
    run(["recover", "--config", config.to_str().expect("UTF-8")].iter().chain(args))
}

/// The contents of every file below a directory, by path.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(tree(&path));
        } else {
            found.insert(path.clone(), std::fs::read(&path).expect("readable"));
        }
    }
    found
}

/// A cluster with `lines` numbered records, whose nodes are all down.
fn fallen(lines: u64, settings: &[&str]) -> Dev {
    let dev = Dev::start(3, settings);
    let input: String = (0..lines).map(|line| format!("{line}\n")).collect();
    dev.run_with(&["append"], input.as_bytes()).expect(0);
    is_whole(&dev, "n1", lines);
    fall(&dev);
    dev
}

fn fall(dev: &Dev) {
    NODES.iter().for_each(|name| dev.kill(name));
    // The last thread of a process releases the lock, a moment after the process seems to have
    // ended.
    let data = dev.dir.join("n1/data");
    wait_for("the lock to be free", || (run(["wal", "verify", data.to_str()?]).code() == 0).then_some(()));
}

#[test]
fn a_recovery_voids_all_tokens_unless_told_to_keep_them() {
    for (flags, tokens) in [(&["--accept-data-loss"][..], 0), (&["--accept-data-loss", "--keep-tokens"], 1)] {
        let mut dev = Dev::start(3, &[]);
        dev.run(&["certs", "token", "loader", "--role", "append"]).expect(0);
        dev.run_with(&["append"], b"0\n").expect(0);
        is_whole(&dev, "n1", 1);
        fall(&dev);
        recover(&dev, flags).expect(0);
        dev.start_node("n1");
        dev.client = dev.dir.join("n1/recovered-1/client.toml");
        assert_eq!(dev.run(&["certs", "token", "list"]).expect(0).text().lines().count(), tokens, "{flags:?}");
    }
}

/// The line of the output that begins like this.
fn line<'a>(text: &'a str, start: &str) -> &'a str {
    text.lines().find(|line| line.starts_with(start)).unwrap_or_else(|| panic!("no {start:?} in {text}"))
}

#[test]
fn a_survivor_becomes_a_cluster_that_grows_back_to_three() {
    // More than fits into one message: for a while, a new node has only a part of the log, with the
    // old members. The last check expects an unchanged term, on a busy machine too.
    let mut dev = fallen(LINES, &["wal.segment_bytes=1M", "raft.election_ms=1000"]);
    let home = dev.dir.clone();
    let old_client = dev.client.clone();
    let old_files =
        ["ca.crt", "node.crt", "node.key"].map(|name| std::fs::read(home.join("n1").join(name)).expect("there"));

    // Without consent, the command only prints its plan.
    let before = tree(&home.join("n1"));
    let told = recover(&dev, &[]).expect(2);
    let after = tree(&home.join("n1"));
    let changed: Vec<_> = before.keys().chain(after.keys()).filter(|it| before.get(*it) != after.get(*it)).collect();
    assert!(changed.is_empty(), "{changed:?}");
    for word in ["next offset 200000", "graven wal inspect", "may lose", "highest term", "session_expired"] {
        assert!(told.text().contains(word), "{word}: {}", told.text());
    }
    assert!(
        told.stderr.contains("nothing was changed") && told.stderr.contains("--accept-data-loss"),
        "{}",
        told.stderr
    );
    let json = recover(&dev, &["--json"]).expect(2).error();
    assert_eq!(json["details"]["plan"]["next_offset"], LINES);

    let done = recover(&dev, &["--accept-data-loss"]).expect(0).text();
    let dir = home.join("n1/recovered-1");
    assert!(done.contains(dir.to_str().expect("UTF-8")), "{done}");
    for (name, bytes) in ["ca.crt", "node.crt", "node.key"].iter().zip(&old_files) {
        assert_eq!(&std::fs::read(dir.join("certificates.before").join(name)).expect("kept"), bytes, "{name}");
        assert_ne!(&std::fs::read(home.join("n1").join(name)).expect("new"), bytes, "{name}");
    }
    assert!(line(&done, "graven start").contains("n1/graven.toml"));
    assert!(line(&done, "graven init --join").contains("recovered-1"));

    // The survivor leads alone and has all its records.
    dev.start_node("n1");
    (dev.dir, dev.client) = (dir.clone(), dir.join("client.toml"));
    assert_eq!(dev.leader(), "n1");
    is_whole(&dev, "n1", LINES);
    dev.run_with(&["append"], format!("{LINES}\n").as_bytes()).expect(0);
    assert_eq!(voters(&dev), ["n1"]);
    // A second recovery is refused, because the node runs.
    let running = run(["recover", "--config", home.join("n1/graven.toml").to_str().expect("UTF-8")]).expect(2);
    let pid = running.stderr.split("process ").nth(1).and_then(|rest| rest.split(';').next()).map(str::to_owned);
    assert!(pid.is_some_and(|pid| pid.parse::<u32>().is_ok()), "{}", running.stderr);

    // Clients of the old cluster are refused.
    let old_client = old_client.to_str().expect("UTF-8");
    run(["read", "--client", old_client, "--timeout", "60s"]).expect(5);

    // The new authority issues certificates.
    let at = dir.to_str().expect("UTF-8");
    run(["certs", "client", "loader", "--role", "append", "--dir", at]).expect(0);
    let loader = dir.join("client-loader/client.toml");
    run(["read", "--client", loader.to_str().expect("UTF-8")]).expect(0);
    run(["certs", "node", "n1", "--address", "127.0.0.1", "--dir", at]).expect(0);
    run(["certs", "check", home.join("n1/node.crt").to_str().expect("UTF-8")]).expect(0);

    // Grows the cluster to three nodes.
    for name in ["n4", "n5"] {
        let address = new_node(&mut dev, name);
        let config = std::fs::read_to_string(dev.config(name)).expect("a configuration");
        assert!(config.contains("segment_bytes = \"1M\""), "settings are those of the survivor: {config}");
        dev.run(&["member", "add", name, "--address", &address]).expect(0);
        dev.run(&["member", "promote", name]).expect(0);
    }
    assert_eq!(voters(&dev), ["n1", "n4", "n5"]);
    is_whole(&dev, "n4", LINES + 1);
    let ids: Vec<u64> =
        dev.status()["nodes"].as_array().expect("nodes").iter().filter_map(|n| n["id"].as_u64()).collect();
    assert!(ids == [1, 4, 5], "an id is never given again: {ids:?}");

    // A member of the old cluster starts again. The new cluster refuses it.
    let before = dev.status();
    dev.dir.clone_from(&home);
    dev.start_node("n2");
    dev.dir = dir;
    let log = home.join("n2/by-hand.log");
    wait_for("the old member to be told why", || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.lines().any(|line| line.contains("another cluster") || line.contains("certificate")).then_some(())
    });
    dev.run_with(&["append"], format!("{}\n", LINES + 1).as_bytes()).expect(0);
    is_whole(&dev, "n5", LINES + 2);
    let after = dev.status();
    assert_eq!((&after["leader"], &after["nodes"][0]["term"]), (&before["leader"], &before["nodes"][0]["term"]));
    // The new cluster continues without the survivor.
    let pid = dev.status()["nodes"][0]["pid"].as_i64().expect("a process");
    crate::common::signal(i32::try_from(pid).expect("a pid"), rustix::process::Signal::KILL);
    dev.run_with(&["append"], b"5\n").expect(0);
}

#[test]
fn a_node_that_runs_or_is_damaged_or_needs_nobody_is_refused() {
    let dev = fallen(50, &[]);
    // Damages the middle of the first segment's records.
    let segment = dev.dir.join("n1/data/0000000000000001.seg");
    let whole = std::fs::read(&segment).expect("a segment");
    let mut bytes = whole.clone();
    bytes[4096 + 80] ^= 1;
    std::fs::write(&segment, &bytes).expect("written");
    for args in [&["--accept-data-loss"][..], &[]] {
        let refused = recover(&dev, args).expect(6);
        assert!(refused.stderr.contains("graven wal verify"), "{}", refused.stderr);
    }
    assert_eq!(std::fs::read(&segment).expect("a segment"), bytes, "nothing was changed");
    std::fs::write(&segment, &whole).expect("written");
    recover(&dev, &["--accept-data-loss"]).expect(0);
    let again = recover(&dev, &["--accept-data-loss"]).expect(2);
    assert!(again.stderr.contains("only voter"), "{}", again.stderr);
    run(["recover", "--config", "/nonexistent/graven.toml", "--accept-data-loss"]).expect(2);
}

#[test]
fn an_interrupted_recovery_is_gone_on_with_and_nothing_starts_meanwhile() {
    let mut dev = fallen(20, &[]);
    let old_key = std::fs::read(dev.dir.join("n1/node.key")).expect("a key");
    // This directory makes the replacement of the certificates fail, after the log has its new
    // identity.
    let obstacle = dev.dir.join("n1/node.csr");
    std::fs::create_dir(&obstacle).expect("made");
    let failed = recover(&dev, &["--accept-data-loss"]).expect(1);
    assert!(failed.stderr.contains("run the same command again"), "{}", failed.stderr);
    let config = dev.config("n1");
    let config = config.to_str().expect("UTF-8");
    let start = run(["start", "--config", config]).expect(2);
    assert!(start.stderr.contains("graven recover --config"), "{}", start.stderr);
    let data = dev.dir.join("n1/data");
    let verify = run(["wal", "verify", data.to_str().expect("UTF-8")]).expect(2);
    assert!(verify.stderr.contains("graven recover"), "{}", verify.stderr);
    let asked = recover(&dev, &[]).expect(2);
    assert!(asked.stderr.contains("interrupted"), "{}", asked.stderr);
    std::fs::remove_dir(&obstacle).expect("removed");
    recover(&dev, &["--accept-data-loss"]).expect(0);
    let dir = dev.dir.join("n1/recovered-1");
    assert_eq!(
        std::fs::read(dir.join("certificates.before/node.key")).expect("kept"),
        old_key,
        "the first run kept it"
    );
    assert!(!dev.dir.join("n1/recovered-2").exists());
    dev.start_node("n1");
    (dev.dir, dev.client) = (dir.clone(), dir.join("client.toml"));
    is_whole(&dev, "n1", 20);
    dev.run_with(&["append"], b"20\n").expect(0);
}

#[test]
fn a_trimmed_log_keeps_its_checkpoints_and_snapshots_and_gives_them_to_new_nodes() {
    let mut dev = Dev::start(3, &["wal.segment_bytes=64K"]);
    let text = |from: u64| (from..6000).map(|line| format!("{line:060}\n")).collect::<String>();
    // One command's records may be committed at once, which leaves no checkpoint before the trim.
    for lines in text(0).as_bytes().chunks(61 * 1000) {
        dev.run_with(&["append"], lines).expect(0);
    }
    dev.run(&["trim", "--before", "5000"]).expect(0);
    let first = dev.dir.join("n1/data/0000000000000001.seg");
    wait_for("the log to be let go of", || (!first.exists()).then_some(()));
    dev.put_snapshot("orders", "5500", text(0).as_bytes());
    let snapshots = |dir: &Path| {
        let names = std::fs::read_dir(dir.join("data")).expect("a directory");
        let names = names.filter_map(|entry| entry.expect("an entry").file_name().into_string().ok());
        names.filter(|name| name.starts_with("snapshot-") && !name.contains('.')).collect::<Vec<_>>()
    };
    wait_for("the snapshot on n1", || (snapshots(&dev.dir.join("n1")).len() == 1).then_some(()));
    fall(&dev);
    let told = recover(&dev, &[]).expect(2).text();
    assert!(!told.contains("entries 1.."), "{told}");
    recover(&dev, &["--accept-data-loss"]).expect(0);
    dev.start_node("n1");
    let dir = dev.dir.join("n1/recovered-1");
    (dev.dir, dev.client) = (dir.clone(), dir.join("client.toml"));
    dev.leader();
    assert_eq!(dev.run(&["read", "--from", "5000"]).expect(0).text(), text(5000));
    assert_eq!(dev.run(&["snapshot", "get", "orders"]).expect(0).text(), text(0));
    // The new node begins with a checkpoint, because all nodes have trimmed the entries before it.
    let address = new_node(&mut dev, "n4");
    dev.run(&["member", "add", "n4", "--address", &address]).expect(0);
    dev.run(&["member", "promote", "n4"]).expect(0);
    let read = wait_for("the new node to answer", || {
        let read = dev.run(&["read", "--from", "5000", "--until", "6000", "--node", "n4"]);
        (read.code() == 0).then_some(read)
    });
    assert_eq!(read.text(), text(5000));
    wait_for("the snapshot on the new node", || (snapshots(&dev.dir.join("n4")).len() == 1).then_some(()));
}

async fn open_session(connection: &quinn::Connection) -> u64 {
    let request = wire::encode::<64>(&Request::OpenSession).expect("encodes");
    let reply = exchange(connection, &[&[StreamKind::Unary as u8][..], &request].concat()).await;
    match wire::decode::<4096, Response>(&reply) {
        Ok(Response::SessionOpened { session }) => session,
        other => panic!("{other:?}"),
    }
}

async fn append_under(connection: &quinn::Connection, session: u64, sequence: u64) -> Result<Ack, Rejection> {
    let mut builder = GroupBuilder::new();
    builder.push(b"", format!("{sequence}").as_bytes()).expect("small");
    let (session, sequence) = (Some(session), Some(sequence));
    let group = builder.finish(GroupHeaderSpec { session, sequence, ..GroupHeaderSpec::default() });
    let prefix = encode_prefix(group.body().len(), group.crc());
    let said = exchange(connection, &[&[StreamKind::Append as u8][..], &prefix, &group.body().concat()].concat()).await;
    decode_answer(&mut BytesMut::from(&said[..])).expect("an answer").expect("a whole one").result
}

/// The surviving log may lack the first append. The retry must neither return the first answer nor
/// append again.
#[test]
fn an_append_under_a_session_of_before_is_refused_as_such() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut dev = Dev::start(3, &[]);
    let session = runtime.block_on(async {
        let connection = connect_raw(&dev, Role::Append).await;
        let session = open_session(&connection).await;
        let first = append_under(&connection, session, 1).await.expect("acknowledged");
        assert_eq!(append_under(&connection, session, 1).await, Ok(first), "sent again it finds its first answer");
        session
    });
    wait_for("n1 to have it", || (dev.run(&["read", "--node", "n1"]).text() == "1\n").then_some(()));
    fall(&dev);
    recover(&dev, &["--accept-data-loss"]).expect(0);
    dev.start_node("n1");
    dev.dir = dev.dir.join("n1/recovered-1");
    dev.client = dev.dir.join("client.toml");
    runtime.block_on(async {
        let connection = connect_raw(&dev, Role::Append).await;
        for sequence in [1, 2] {
            match append_under(&connection, session, sequence).await {
                Err(Rejection::Failed(failure)) => {
                    assert_eq!((failure.code, failure.outcome), (ErrorCode::SessionExpired, Outcome::Unknown));
                }
                other => panic!("{sequence}: {other:?}"),
            }
        }
        let session = open_session(&connection).await;
        append_under(&connection, session, 1).await.expect("under a new session");
    });
    assert_eq!(dev.run(&["read"]).expect(0).text(), "1\n1\n");
}

fn copy_tree(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("listed").map(|entry| entry.expect("listed")) {
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

/// Only one node is marked, so the test also covers a follower that passes its mark on.
#[test]
fn a_marked_cold_copy_gives_no_fence_again_and_voids_the_tokens() {
    const NODES: [&str; 3] = ["n1", "n2", "n3"];
    let mut dev = Dev::start(3, &["wal.segment_bytes=1M", "raft.election_ms=1000"]);
    let fence = |dev: &Dev| {
        let held = dev.run(&["lock", "writer", "--", "sh", "-c", "echo $GRAVEN_FENCE"]).expect(0);
        held.text().trim().parse::<u64>().expect("a fence")
    };
    dev.run(&["certs", "token", "leaked", "--role", "admin"]).expect(0);
    dev.run_with(&["append"], b"kept\n").expect(0);
    dev.stop();
    for node in NODES {
        copy_tree(&dev.dir.join(node).join("data"), &dev.dir.join(node).join("copy"));
    }

    dev.resume(&[]).expect("starts");
    let lost_fence = fence(&dev).max(fence(&dev));
    dev.stop();
    for node in NODES {
        let data = dev.dir.join(node).join("data");
        std::fs::remove_dir_all(&data).expect("removed");
        std::fs::rename(dev.dir.join(node).join("copy"), data).expect("put back");
    }
    run(["recover", "--cold-copy", "--config", dev.config("n2").to_str().expect("UTF-8")]).expect(0);

    dev.resume(&[]).expect("starts");
    wait_for("the token to be void", || {
        let tokens = dev.run(&["certs", "token", "list"]);
        (tokens.code() == 0 && !tokens.text().contains("leaked")).then_some(())
    });
    assert!(fence(&dev) > lost_fence);
    assert_eq!(dev.run(&["read", "--format", "raw"]).expect(0).text(), "kept\n");

    // The mark has no effect on later starts.
    dev.run(&["certs", "token", "fresh", "--role", "read"]).expect(0);
    dev.stop();
    dev.resume(&[]).expect("starts");
    dev.run(&["transfer", "n2"]).expect(0);
    dev.run_with(&["append"], b"more\n").expect(0);
    assert!(dev.run(&["certs", "token", "list"]).expect(0).text().contains("fresh"));
}
