//! A cluster in one process, for the tests of a program that embeds nodes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use graven_net::lock::lock;
use tempfile::TempDir;

use crate::config::{ConfigError, NodeConfig};
use crate::init::{InitError, NewCluster, NewNode, Setting};
use crate::node::{Node, NodeError, StartError, StateMachine};

/// The range from which the nodes' ports are chosen. It lies below the ephemeral ports that
/// operating systems assign to outgoing connections.
const PORTS: std::ops::Range<u16> = 10_000..30_000;
/// An embedded node has a port for peers, one for clients and one for HTTP.
const PORTS_PER_NODE: u16 = 3;
/// Maximum number of attempts to start the cluster. An attempt fails if another process takes a
/// port that was just found to be free.
const START_ATTEMPTS: usize = 3;
/// A node allocates a few segments in advance, which take 190 MB at the default size.
const SMALL_SEGMENTS: &str = "wal.segment_bytes=1M";
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a call of a [`Cluster`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum ClusterError {
    #[error("cannot set up a test cluster: {0}")]
    Setup(String),
    #[error("the cluster has no node {0:?}; its nodes are called n1, n2 and so on")]
    UnknownNode(String),
    #[error("the running nodes have elected no leader within {} s", LEADER_TIMEOUT.as_secs())]
    NoLeader,
    #[error(transparent)]
    Init(#[from] InitError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// Real nodes, called `n1`, `n2` and so on, in a temporary directory and on free loopback ports.
///
/// Segments have 1 MiB unless a setting says otherwise, so that a new cluster needs little disk.
/// Dropping the cluster stops its nodes and deletes their files.
#[derive(Debug)]
pub struct Cluster<M: StateMachine> {
    /// All nodes by name; `None` while a node is stopped.
    nodes: Mutex<BTreeMap<String, Option<Node<M>>>>,
    dir: TempDir,
}

impl<M: StateMachine> Cluster<M> {
    /// Starts `count` nodes, and returns when there is a leader. The closure `machine` is called
    /// with each node's name to create that node's state machine.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub async fn start(count: usize, machine: impl FnMut(&str) -> M) -> Result<Cluster<M>, ClusterError> {
        Cluster::start_with(count, &[], machine).await
    }

    /// Like [`Cluster::start`], with `settings` for every node, such as `"snapshot.bytes=64K"`.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub async fn start_with(
        count: usize,
        settings: &[&str],
        mut machine: impl FnMut(&str) -> M,
    ) -> Result<Cluster<M>, ClusterError> {
        let mut attempts_left = START_ATTEMPTS;
        loop {
            attempts_left -= 1;
            let cluster = Cluster::create(count, settings)?;
            match cluster.start_all(&mut machine).await {
                Ok(()) => return Ok(cluster),
                Err(ClusterError::Start(cause)) if attempts_left > 0 && is_port_taken(&cause) => {
                    cluster.shutdown().await;
                }
                Err(cause) => return Err(cause),
            }
        }
    }

    fn create(count: usize, settings: &[&str]) -> Result<Cluster<M>, ClusterError> {
        let dir =
            tempfile::tempdir().map_err(|cause| ClusterError::Setup(format!("no temporary directory: {cause}")))?;
        let settings =
            [SMALL_SEGMENTS].iter().chain(settings).map(|text| Setting::parse(text)).collect::<Result<_, _>>();
        let settings = settings.map_err(ClusterError::Setup)?;

        let mut nodes: Vec<NewNode> = Vec::new();
        for number in 1..=count {
            let port = free_port(&nodes).ok_or_else(|| ClusterError::Setup("no free ports on loopback".to_owned()))?;
            nodes.push(NewNode { name: format!("n{number}"), host: Ipv4Addr::LOCALHOST.to_string(), port });
        }

        let stopped = nodes.iter().map(|node| (node.name.clone(), None)).collect();
        NewCluster { dir: dir.path().to_owned(), nodes, settings }.create()?;
        Ok(Cluster { nodes: Mutex::new(stopped), dir })
    }

    async fn start_all(&self, machine: &mut impl FnMut(&str) -> M) -> Result<(), ClusterError> {
        let names = Vec::from_iter(self.lock().keys().cloned());
        for name in names {
            let machine = machine(&name);
            self.restart(&name, machine).await?;
        }
        self.leader().await.map(drop)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Option<Node<M>>>> {
        lock(&self.nodes)
    }

    /// The running nodes, in the order of their names.
    #[must_use]
    pub fn nodes(&self) -> Vec<Node<M>> {
        self.lock().values().flatten().cloned().collect()
    }

    /// The cluster's directory, as `graven init` makes it. It has a `client.toml` for an admin.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits until all running nodes follow the same running leader, and returns that node.
    ///
    /// # Errors
    /// [`ClusterError::NoLeader`] after a minute.
    pub async fn leader(&self) -> Result<Node<M>, ClusterError> {
        let agreed = async {
            loop {
                let nodes = self.nodes();
                let is_followed = |leader: &&Node<M>| {
                    leader.leads() && nodes.iter().all(|node| node.leader().as_deref() == Some(leader.name()))
                };
                if let Some(leader) = nodes.iter().find(is_followed) {
                    return leader.clone();
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, agreed).await.map_err(|_| ClusterError::NoLeader)
    }

    /// Stops a node gracefully, as [`Node::shutdown`] does. Does nothing if it does not run.
    ///
    /// # Errors
    /// There is no such node.
    pub async fn stop(&self, name: impl AsRef<str>) -> Result<(), ClusterError> {
        if let Some(node) = self.replace(name.as_ref(), None)? {
            // Ignore the error, which only means that the node had already failed or been shut
            // down.
            let _ = node.shutdown().await;
        }
        Ok(())
    }

    /// Like [`Cluster::stop`], but simulates a crash: a leader does not transfer its leadership,
    /// and sends no further responses.
    ///
    /// # Errors
    /// There is no such node.
    pub async fn kill(&self, name: impl AsRef<str>) -> Result<(), ClusterError> {
        if let Some(Some(node)) = self.lock().get(name.as_ref()) {
            node.crash();
        }
        self.stop(name).await
    }

    /// Starts a node again from its files, with a new `machine`. Stops the node first if it runs.
    ///
    /// # Errors
    /// There is no such node, or it does not start.
    pub async fn restart(&self, name: impl AsRef<str>, machine: M) -> Result<Node<M>, ClusterError> {
        let name = name.as_ref().to_owned();
        self.stop(&name).await?;

        let config = NodeConfig::load(self.dir().join(&name).join("graven.toml"))?;
        let node = Node::start(config, machine).await?;
        self.replace(&name, Some(node.clone()))?;
        Ok(node)
    }

    /// Stops all nodes, waits until they have closed their files, and deletes the files.
    pub async fn shutdown(self) {
        for node in self.nodes() {
            node.crash();
            let _ = node.shutdown().await;
        }
    }

    fn replace(&self, name: &str, node: Option<Node<M>>) -> Result<Option<Node<M>>, ClusterError> {
        let mut nodes = self.lock();
        let slot = nodes.get_mut(name).ok_or_else(|| ClusterError::UnknownNode(name.to_owned()))?;
        Ok(std::mem::replace(slot, node))
    }
}

impl<M: StateMachine> Drop for Cluster<M> {
    fn drop(&mut self) {
        self.nodes().iter().for_each(Node::crash);
    }
}

/// Finds `PORTS_PER_NODE` consecutive free ports that no node in `others` uses, and returns the
/// first.
fn free_port(others: &[NewNode]) -> Option<u16> {
    let is_free = |port: u16| {
        let address = (Ipv4Addr::LOCALHOST, port);
        UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok()
    };
    let fits = |first: &u16| {
        let is_apart = others.iter().all(|other| other.port.abs_diff(*first) >= PORTS_PER_NODE);
        is_apart && (*first..first + PORTS_PER_NODE).all(is_free)
    };
    std::iter::repeat_with(|| rand::random_range(PORTS)).take(1000).find(fits)
}

fn is_port_taken(cause: &StartError) -> bool {
    cause.bind_error().is_some_and(|cause| cause.kind() == ErrorKind::AddrInUse)
}
