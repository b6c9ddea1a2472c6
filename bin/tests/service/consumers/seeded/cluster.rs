//! Three nodes on small disks, behind a [`Relay`].

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use graven_test_support::{isolated, skipped};

use super::relay::{Addresses, Relay};
use crate::bare_cluster::Bare;
use crate::common::finish;

pub(super) const NODES: [u16; 3] = [1, 2, 3];

const SETTINGS: [&str; 4] = [
    // Small segments, so that trims delete files, and a full disk soon has no spare left.
    "wal.segment_bytes=64K",
    "raft.election_ms=300",
    "raft.heartbeat_ms=100",
    // The relay knows a sender by the address on which it listens.
    "limits.sender_threads=0",
];
const DISK_MIB: u32 = 48;
/// The distance from a node's advertised port to an unused one in its reserved block.
const LISTEN_PORT_SHIFT: u16 = 5;

pub(super) struct Cluster {
    pub(super) nodes: Bare,
    pub(super) relay: Relay,
    /// Whether each node has a file system of its own, which the test may fill.
    pub(super) has_small_disks: bool,
}

impl Cluster {
    pub(super) fn start() -> Cluster {
        let mut nodes = Bare::made(3, &SETTINGS);
        let relay = Relay::start(NODES.map(|node| move_peer_port(&nodes, node)).into());
        let mounted = nodes.mount(&[DISK_MIB; 3]).inspect_err(|why| skipped(&format!("full disks: {why}")));

        let mut cluster = Cluster { nodes, relay, has_small_disks: mounted.is_ok() };
        cluster.start_all();
        cluster
    }

    pub(super) fn client_file(&self) -> PathBuf {
        self.nodes.dir.join("client.toml")
    }

    pub(super) fn start_all(&mut self) {
        for node in NODES {
            self.nodes.start(node, &[]);
        }
    }

    pub(super) fn kill_all(&mut self) {
        for node in NODES {
            self.nodes.kill(node);
        }
    }

    /// Copies the data of all nodes, which must be stopped.
    pub(super) fn make_cold_copy(&self) {
        for node in NODES {
            self.shell(&format!("rm -rf n{node}.copy && cp -a n{node}/data n{node}.copy"));
        }
    }

    /// Puts the cold copy back as the manual says. The nodes must be stopped.
    pub(super) fn put_cold_copy_back(&self) {
        let graven = env!("CARGO_BIN_EXE_graven");
        for node in NODES {
            self.shell(&format!("rm -r n{node}/data && cp -a n{node}.copy n{node}/data"));
            self.shell(&format!("'{graven}' recover --config n{node}/graven.toml --cold-copy"));
        }
    }

    /// Runs a command in the cluster's directory, with the nodes' view of the file systems.
    fn shell(&self, command: &str) {
        if self.has_small_disks {
            self.nodes.remount(command);
        } else {
            finish(isolated("sh").args(["-c", command]).current_dir(&self.nodes.dir), b"").expect(0);
        }
    }
}

/// Lets a node listen for its peers on another port than it advertises.
fn move_peer_port(nodes: &Bare, node: u16) -> Addresses {
    let file = nodes.path(node, "graven.toml");
    let mut config: toml::Table = fs::read_to_string(&file).expect("a configuration").parse().expect("TOML");

    let advertised: SocketAddr = config["advertise"]["peer"].as_str().expect("text").parse().expect("an address");
    let listen = SocketAddr::new(advertised.ip(), advertised.port() + LISTEN_PORT_SHIFT);
    config["listen"]["peer"] = listen.to_string().into();

    fs::write(file, config.to_string()).expect("written");
    Addresses { advertised, listen }
}
