//! Machines in a cluster that has streams from its time with daemons.

use graven::MemberChange;
use graven::node::Server;
use rand::RngExt;

use super::calls::eventually;
use super::copies::{command, joining, trim_beyond};
use super::*;
use crate::common::{client_command, finish, seeded};

fn append(dir: &Path, stream: &str, lines: &str) {
    finish(&mut client_command(&dir.join("client.toml"), &["append", "--stream", stream]), lines.as_bytes()).expect(0);
}

#[test]
fn a_machine_trims_only_once_no_stream_has_records() {
    let mut random = seeded();
    for creation in [&["stream", "create", "s", "--keep", "forever"][..], &["stream", "create", "s"]] {
        runtime().block_on(async {
            let temp = tempfile::tempdir().expect("a directory");
            let dir = temp.path();
            let file = &cluster(dir, 1)[0];
            let daemon = Server::start(NodeConfig::load(file).expect("made by init")).await.expect("starts");
            command(dir, creation).expect(0);
            let mut lines = "first\n".to_owned();
            append(dir, "s", &lines);
            daemon.shutdown().await.expect("it runs");

            let node = start(file).await;
            for step in 0..24 {
                node.submit(vec![1; random.random_range(20_000..40_000)]).await.expect("applied");
                node.snapshot().await.expect("saved");
                if random.random_ratio(1, 4) {
                    let line = format!("{step}\n");
                    append(dir, "s", &line);
                    lines += &line;
                }
            }
            assert_eq!(command(dir, &["read", "--stream", "s"]).expect(0).text(), lines);

            let end = lines.lines().count().to_string();
            let removal: &[&str] =
                if random.random() { &["stream", "drop", "s"] } else { &["stream", "trim", "s", "--before", &end] };
            command(dir, removal).expect(0);
            trim_beyond(&node, dir, 1).await;
        });
    }
}

#[test]
fn a_learner_with_a_machine_leaves_the_streams_of_daemons_alone() {
    runtime().block_on(async {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let config = NodeConfig::load(&cluster(dir, 1)[0]).expect("made by init");
        let _daemon = Server::start(config).await.expect("starts");
        append(dir, "orders", "first\n");

        let learner = Node::start(joining(dir, "view"), Ledger::default()).await.expect("starts");
        let client = connect(&dir.join("client.toml")).await;
        eventually(async || client.change_members(&MemberChange::Add(learner.as_member())).await).await;
        until("the leader knows of the machine", || command(dir, &["member", "forget-machine"]).code() == 4).await;

        append(dir, "orders", "second\n");
        append(dir, "new", "third\n");
        assert_eq!(ledger(&learner).await.records, 3);
    });
}
