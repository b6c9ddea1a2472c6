//! A trimmed log without the machine's state is no copy: neither as a backup nor on a voter.

use std::cell::Cell;
use std::time::Instant;

use graven::init::join::JoiningNode;
use graven::node::{Server, StartError};
use graven::testing::Cluster;
use graven::{If, MemberChange};

use super::backup::restore;
use super::calls::eventually;
use super::*;
use crate::common::Done;

pub(super) const SETTINGS: [&str; 3] = ["wal.segment_bytes=64K", "snapshot.bytes=64K", "snapshot.keep_bytes=64K"];

/// Submits records until `node`, of the cluster in `dir`, has deleted its first segment and the
/// `more` segments after that one.
pub(super) async fn trim_beyond<M: StateMachine>(node: &Node<M>, dir: &Path, more: u64) {
    let data = dir.join(node.name()).join("data");
    let submitting = async {
        while (1..=1 + more).any(|id| data.join(format!("{id:016x}.seg")).exists()) {
            assert_eq!(node.submit(vec![1; 25_000]).await.err(), None);
            node.snapshot().await.expect("saved");
        }
    };
    tokio::time::timeout(PATIENCE, submitting).await.expect("the log is trimmed");
}

async fn trimmed_node() -> Cluster<Ledger> {
    let cluster = Cluster::start_with(1, &SETTINGS, |_| Ledger::default()).await.expect("starts");
    trim_beyond(&cluster.nodes()[0], cluster.dir(), 2).await;
    cluster
}

pub(super) fn joining(dir: &Path, name: &str) -> NodeConfig {
    let node = NewNode::parse(&format!("{name}=127.0.0.1:{}", free_base_port(1))).expect("good");
    let settings = Vec::from_iter(SETTINGS.map(|text| Setting::parse(text).expect("good")));
    let files = JoiningNode { dir: dir.to_owned(), node, settings }.create().expect("made");
    NodeConfig::load(files.node_file).expect("made")
}

/// Runs a command on the cluster in `dir`.
pub(super) fn command(dir: &Path, args: &[&str]) -> Done {
    let client = path_in(dir, "client.toml");
    run(["--client", client.as_str()].iter().chain(args))
}

fn path_in(dir: &Path, name: &str) -> String {
    dir.join(name).to_str().expect("UTF-8").to_owned()
}

/// Starts a plain daemon as the learner `daemon`, and waits until it has the log.
async fn add_daemon(cluster: &Cluster<Ledger>) -> Server {
    let config = joining(cluster.dir(), "daemon");
    let node = Node::start(config.clone(), Ledger::default()).await.expect("starts");
    let member = node.as_member();
    node.shutdown().await.expect("it runs");

    let server = Server::start(config).await.expect("starts");
    let n1 = &cluster.nodes()[0];
    let admin = n1.admin().await.expect("connects");
    admin.change_members(&MemberChange::Add(member)).await.expect("added");
    eventually(async || {
        let nodes = admin.status().await.nodes;
        let next_offset = nodes.iter().find(|node| node.name == "daemon").and_then(|node| node.next_offset);
        if next_offset == Some(n1.status().next_offset) { Ok(()) } else { Err(nodes) }
    })
    .await;
    server
}

/// Restores the backup `dir/backup` as one node, and starts a machine there.
async fn start_restored(dir: &Path) -> Result<Node<Ledger>, StartError> {
    restore(&dir.join("backup"), &dir.join("restored"), 1).expect(0);
    Node::start(NodeConfig::load(dir.join("restored/n1/graven.toml")).expect("restored"), Ledger::default()).await
}

async fn assert_restores_the_state(cluster: &Cluster<Ledger>) {
    let restored = start_restored(cluster.dir()).await.expect("starts");
    assert_eq!(ledger(&restored).await.sum, ledger(&cluster.nodes()[0]).await.sum);
    restored.shutdown().await.expect("it runs");
}

#[test]
fn a_log_without_any_entry_is_backed_up() {
    runtime().block_on(async {
        let cluster = trimmed_node().await;
        let admin = cluster.nodes()[0].admin().await.expect("connects");
        // The first backup of a cluster writes an entry.
        graven::backup::create(&admin, cluster.dir().join("first")).await.expect("complete");

        // No record keeps the entries of keys, so a checkpoint after the last one frees them all.
        let data = graven_wal::RealDisk::open(cluster.dir().join("n1/data"));
        let written = Cell::new(Instant::now());
        eventually(async || {
            let last = admin.node_report("n1").await.expect("answered").status.last_index.expect("reported");
            let checkpoints = graven_snapshot::stored(&data).expect("listed");
            if checkpoints == [last] {
                return Ok(());
            }

            // A checkpoint at the log's end gets some time to become the only one.
            if !checkpoints.contains(&last) || written.get().elapsed() > Duration::from_secs(2) {
                admin.put("key", vec![1; 8000], If::Any).await.expect("stored");
                written.set(Instant::now());
            }
            Err(checkpoints)
        })
        .await;

        graven::backup::create(&admin, cluster.dir().join("backup")).await.expect("complete");
        assert_restores_the_state(&cluster).await;
    });
}

#[test]
fn a_daemon_votes_only_beside_a_majority_with_the_state() {
    runtime().block_on(async {
        let cluster = trimmed_node().await;
        let daemon = add_daemon(&cluster).await;
        let admin = cluster.nodes()[0].admin().await.expect("connects");

        let promote = MemberChange::Promote { name: "daemon".to_owned() };
        for change in [&MemberChange::Replace { old: "n1".to_owned(), new: "daemon".to_owned() }, &promote] {
            eventually(async || {
                let error = admin.change_members(change).await.expect_err("too few have the state").to_string();
                if error.contains("daemon runs no state machine") { Ok(()) } else { Err(error) }
            })
            .await;
        }

        let n3 = Node::start(joining(cluster.dir(), "n3"), Ledger::default()).await.expect("starts");
        for change in [MemberChange::Add(n3.as_member()), MemberChange::Promote { name: "n3".to_owned() }, promote] {
            eventually(async || admin.change_members(&change).await).await;
        }

        command(cluster.dir(), &["member", "remove", "n3", "--allow-loss"]).expect(0);
        daemon.shutdown().await.expect("it runs");
    });
}

#[test]
fn a_backup_from_a_daemon_gets_the_state_from_another_member() {
    runtime().block_on(async {
        let cluster = trimmed_node().await;
        let daemon = add_daemon(&cluster).await;

        let mut config = graven::ClientConfig::load(cluster.dir().join("client.toml")).expect("made by init");
        let address = NodeConfig::load(cluster.dir().join("daemon/graven.toml")).expect("made").advertise.client;
        config.endpoints = [("daemon".to_owned(), address)].into();
        let client = graven::Client::connect(config).await.expect("connects");
        graven::backup::create(&client, cluster.dir().join("backup")).await.expect("complete");

        assert_restores_the_state(&cluster).await;
        daemon.shutdown().await.expect("it runs");
    });
}

#[test]
fn a_backup_fails_on_a_node_that_still_waits_for_the_state() {
    runtime().block_on(async {
        let cluster = trimmed_node().await;
        let added = add_daemon(&cluster).await;
        added.shutdown().await.expect("it runs");

        // The leader goes on without a machine and a state, so the other node can fetch none.
        let n1 = cluster.dir().join("n1/graven.toml");
        cluster.stop("n1").await.expect("a node");
        for state in states_in(&n1) {
            std::fs::remove_file(state).expect("removed");
        }
        let leader = Server::start(NodeConfig::load(n1).expect("made by init")).await.expect("starts");
        let waiting = start(&cluster.dir().join("daemon/graven.toml")).await;

        let backup = cluster.dir().join("backup");
        for client in [waiting.admin().await.expect("connects"), connect(&cluster.dir().join("client.toml")).await] {
            eventually(async || {
                let error = graven::backup::create(&client, &backup).await.expect_err("no state").to_string();
                if error.contains("has a state of its machine") { Ok(()) } else { Err(error) }
            })
            .await;
            assert!(!backup.exists());
        }
        leader.shutdown().await.expect("it runs");
    });
}

#[test]
fn a_backup_that_has_lost_its_state_is_damaged() {
    runtime().block_on(async {
        let cluster = trimmed_node().await;
        let backup = path_in(cluster.dir(), "backup");
        let admin = cluster.nodes()[0].admin().await.expect("connects");
        let mut manifest = graven::backup::create(&admin, &backup).await.expect("complete");
        assert!(!run(["backup", "--verify", &backup]).expect(0).stderr.contains("cannot restore an embedded"));

        let node = format!("n1=127.0.0.1:{}", free_base_port(1));
        let told = run(["restore", &backup, "--dir", &path_in(cluster.dir(), "whole"), "--node", &node]).expect(0);
        assert!(told.stderr.contains("start the embedding program"), "{told:?}");

        manifest.bytes -= manifest.state.take().expect("a state").bytes;
        std::fs::write(Path::new(&backup).join("manifest.toml"), manifest.encode().expect("valid")).expect("written");
        let verified = run(["backup", "--verify", &backup]).expect(6);
        assert!(verified.stderr.contains("lists no state of the machine"), "{verified:?}");
        restore(Path::new(&backup), &cluster.dir().join("restored"), 1).expect(6);
    });
}

#[test]
fn daemons_need_the_state_until_it_is_given_up_and_their_backup_starts_no_machine() {
    runtime().block_on(async {
        let cluster = trimmed_node().await;
        let dir = cluster.dir();
        let _learner = add_daemon(&cluster).await;
        let refused = command(dir, &["member", "forget-machine"]).expect(4);
        assert!(refused.stderr.contains("n1 runs a state machine"), "{refused:?}");

        let n1 = dir.join("n1/graven.toml");
        cluster.stop("n1").await.expect("a node");
        for state in states_in(&n1) {
            std::fs::remove_file(state).expect("removed");
        }
        let _leader = Server::start(NodeConfig::load(n1).expect("made by init")).await.expect("starts");

        let client = connect(&dir.join("client.toml")).await;
        let promote = MemberChange::Promote { name: "daemon".to_owned() };
        eventually(async || {
            let error = client.change_members(&promote).await.expect_err("nobody has the state").to_string();
            if error.contains("the state of the embedded machine") { Ok(()) } else { Err(error) }
        })
        .await;
        until("doctor misses the state", || command(dir, &["doctor"]).code() == 6).await;
        let backup = path_in(dir, "backup");
        assert!(command(dir, &["backup", &backup]).expect(3).stderr.contains("forget-machine"));
        let end = client.status().await.nodes.iter().find_map(|node| node.next_offset).expect("reported").to_string();
        for shortening in [&["archive", "now"][..], &["trim", "--before", &end]] {
            assert!(command(dir, shortening).expect(4).stderr.contains("forget-machine"));
        }
        for creation in [&["stream", "create", "s"][..], &["stream", "create", "t", "--partitions", "2"]] {
            assert!(command(dir, creation).stderr.contains("has no streams"));
        }

        command(dir, &["member", "forget-machine"]).expect(0);
        command(dir, &["backup", &backup]).expect(0);
        eventually(async || client.change_members(&promote).await).await;
        assert!(run(["backup", "--verify", &backup]).expect(0).stderr.contains("cannot restore an embedded"));

        for nodes in [1, 3] {
            let restored = dir.join(format!("restored-{nodes}"));
            restore(Path::new(&backup), &restored, nodes).expect(0);
            let config = NodeConfig::load(restored.join("n1/graven.toml")).expect("restored");
            let error = Node::start(config, Ledger::default()).await.expect_err("no state").to_string();
            assert!(error.contains("restore a backup that has a state"), "{error}");
        }
    });
}

#[test]
fn a_backup_is_updated_after_the_machine_has_trimmed_beyond_its_end() {
    runtime().block_on(async {
        let cluster = Cluster::start_with(1, &SETTINGS, |_| Ledger::default()).await.expect("starts");
        let backup = path_in(cluster.dir(), "backup");
        command(cluster.dir(), &["backup", &backup]).expect(0);

        // The first update replaces a backup without a state, and the second a backup with one.
        let node = &cluster.nodes()[0];
        for _ in 0..2 {
            // A segment holds at least one record, so this passes the end of the backup.
            trim_beyond(node, cluster.dir(), node.status().next_offset + 2).await;
            let updated = command(cluster.dir(), &["backup", "--update", &backup]).expect(0);
            assert!(updated.stderr.contains("begins anew"), "{updated:?}");
        }
        assert_restores_the_state(&cluster).await;
    });
}
