//! Counts the messages with which the followers of a running cluster ask for commit notices.
//!
//! A leader sends notices at once only within a second after such a message; the core's tests count
//! those notices on a simulated clock.

use std::net::UdpSocket;
use std::sync::Mutex;
use std::time::Duration;

use graven_net::lock::lock;
use graven_raft::{Message, NodeId};

use crate::config::NodeConfig;
use crate::init::{NewCluster, NewNode, Setting};
use crate::start::NodeThreads;

/// The sender of each request for commit notices.
static REQUESTS: Mutex<Vec<u64>> = Mutex::new(Vec::new());

pub(super) fn on_send(from: NodeId, message: &Message) {
    if matches!(message, Message::ReadIndex { .. }) {
        lock(&REQUESTS).push(from.0);
    }
}

fn requests_of(node: &NodeThreads) -> usize {
    lock(&REQUESTS).iter().filter(|from| **from == node.context.local.identity.node).count()
}

/// A node with a free port for its peers. Its other ports are never opened.
fn new_node(number: u16) -> NewNode {
    let is_free = |port: &u16| UdpSocket::bind(("127.0.0.1", *port)).is_ok();
    let mut ports = std::iter::repeat_with(|| 10 * rand::random_range(1000..3000) + 3 * number);
    NewNode { name: format!("n{number}"), host: "127.0.0.1".to_owned(), port: ports.find(is_free).expect("a port") }
}

#[tokio::test]
async fn only_a_follower_with_readers_asks_for_commit_notices() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings = vec![Setting::parse("wal.segment_bytes=1M").expect("valid")];
    let cluster = NewCluster { dir: dir.path().join("cluster"), nodes: (0..3).map(new_node).collect(), settings };
    let mut nodes = Vec::new();
    for file in cluster.create().expect("created").node_files {
        let config = NodeConfig::load(file).expect("valid");
        nodes.push(NodeThreads::start(config, false, Box::new(|| ())).await.expect("starts"));
    }

    let counted = async {
        let mut leader = nodes[0].context.log.leader.clone();
        let leader = leader.wait_for(|view| view.leader.is_some()).await.expect("runs").leader.clone();
        let follows = |node: &&NodeThreads| Some(&node.context.local.config.name) != leader.as_ref();
        let without_readers = nodes.iter().find(follows).expect("a follower");

        // Both other nodes get a reader, so that one of them follows even after another election.
        let others = || nodes.iter().filter(|node| !std::ptr::eq(*node, without_readers));
        let _readers: Vec<_> = others().map(|node| node.handle().wait()).collect();
        while others().map(requests_of).sum::<usize>() < 8 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        requests_of(without_readers)
    };
    assert_eq!(tokio::time::timeout(Duration::from_secs(120), counted).await, Ok(0));

    for node in nodes {
        node.stop().await;
    }
}
