//! The processes of a development cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use graven_net::client::{Client, ClientConfig};
use graven_net::task;
use graven_node::internals::STDERR_FILE;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;

use super::home::{Home, node_name};
use super::log::{self, RotatingLog};
use crate::Global;
use crate::error::{CliResult, ErrorCode, Failure};

pub(crate) struct Cluster {
    home: Home,
    nodes: Vec<NodeProcess>,
    events: mpsc::Receiver<(u16, Event)>,
    events_in: mpsc::Sender<(u16, Event)>,
}

struct NodeProcess {
    index: u16,
    /// The node's process id; `None` if the node has exited or was not started by this process.
    pid: Option<Pid>,
    ready: bool,
    /// The pipe to the node's stdin. The node stops when the pipe closes, so the node never
    /// outlives this process.
    stdin: Option<ChildStdin>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// The node has completed recovery and is listening on its ports.
    Ready,
    Exited(ExitStatus),
}

/// Timeout for a node's startup. Recovery is fast because it reads little more than the active
/// segment, so most of this timeout is a margin for slow machines.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Timeout for finding a leader. An election takes a fraction of a second, so most of this timeout
/// is a margin for slow machines.
const LEADER_WITHIN: Duration = Duration::from_secs(30);
/// How long to wait for a node to stop: the node's own shutdown limit of 10 s, plus a margin for
/// slow machines.
const STOPPED_WITHIN: Duration = Duration::from_secs(12);
/// Capacity of the event channel. At most seven nodes send two events each, so senders never block.
const EVENTS: usize = 32;

impl Cluster {
    /// Starts all nodes that do not run yet.
    pub(crate) async fn start(home: Home) -> CliResult<Cluster> {
        let (events_in, events) = mpsc::channel(EVENTS);
        let mut cluster = Cluster { home, nodes: Vec::new(), events, events_in };
        cluster.wait_for_earlier().await;

        let running: Vec<bool> =
            (0..cluster.home.record.nodes).map(|index| cluster.home.running(index).is_some()).collect();
        let tcp =
            |index| [cluster.home.http_port(index), cluster.home.kafka_port(index)].into_iter().flatten().collect();
        cluster.home.record.check_ports(|index| !running[usize::from(index)], tcp)?;

        for index in 0..cluster.home.record.nodes {
            let node = if running[usize::from(index)] { NodeProcess::foreign(index) } else { cluster.spawn(index)? };
            cluster.nodes.push(node);
        }
        cluster.note_started()?;
        Ok(cluster)
    }

    /// Starts the cluster, runs `work` once the cluster has a leader, and then stops the cluster.
    pub(crate) async fn run<T>(
        home: Home,
        global: &Global,
        work: impl AsyncFnOnce(ClientConfig, &mut Cluster) -> CliResult<T>,
    ) -> CliResult<T> {
        let mut config = ClientConfig::load(home.client_file()).map_err(Failure::config)?;
        config.timeout = global.timeout;
        let mut cluster = Cluster::start(home).await?;
        let result = async {
            cluster.wait_ready().await?;
            cluster.leader().await?;
            work(config, &mut cluster).await
        }
        .await;
        cluster.terminate();
        cluster.stopped().await;
        result
    }

    /// Waits until a node has ended, starts it again and waits until it is ready.
    pub(crate) async fn restart(&mut self, name: &str) -> CliResult {
        let Some(place) = self.nodes.iter().position(|node| node_name(node.index) == name) else {
            return Err(Failure::internal(format!("there is no node {name}")));
        };
        while self.nodes[place].pid.is_some() {
            self.event().await;
        }

        let index = self.nodes[place].index;
        self.nodes[place] = self.spawn(index)?;
        self.note_started()?;
        match self.settled().await?.into_iter().find(|(ended, _)| *ended == index) {
            Some((_, status)) => Err(self.ended_early(index, status)),
            None => Ok(()),
        }
    }

    /// Starts all nodes that have ended, without waiting until they are ready.
    pub(crate) fn restart_ended(&mut self) -> CliResult {
        for place in 0..self.nodes.len() {
            if self.nodes[place].pid.is_none() {
                self.nodes[place] = self.spawn(self.nodes[place].index)?;
            }
        }
        self.note_started()
    }

    fn note_started(&mut self) -> CliResult {
        let started = |node: &NodeProcess| Some((node_name(node.index), node.pid?.as_raw_nonzero().get()));
        let started: BTreeMap<_, _> = self.nodes.iter().filter_map(started).collect();
        self.home.note_started(&started)
    }

    /// Waits until the nodes of an earlier, killed `graven dev` have exited. Those nodes stop by
    /// themselves, because their stdin has closed.
    async fn wait_for_earlier(&self) {
        let deadline = Instant::now() + STOPPED_WITHIN;
        let draining = |index: u16| {
            let pid = self.home.running(index);
            pid.is_some() && pid == self.home.earlier.get(&node_name(index)).copied()
        };
        while Instant::now() < deadline && (0..self.home.record.nodes).any(draining) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn spawn(&self, index: u16) -> CliResult<NodeProcess> {
        let name = node_name(index);
        let failed = |error: std::io::Error| Failure::internal(format!("cannot start node {name}: {error}"));
        let program = std::env::current_exe().map_err(failed)?;
        let mut command = Command::new(program);
        command.arg("start").arg("--config").arg(self.home.config_file(index)).arg("--exit-with-stdin");
        // Gives the node its own process group, so that Ctrl-C reaches only this process, which
        // then stops the nodes.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        command.env(STDERR_FILE, self.log_file(index));

        let mut child = command.spawn().map_err(failed)?;
        let log = RotatingLog::open(&self.log_file(index)).map_err(failed)?;
        if let Some(stderr) = child.stderr.take() {
            task::spawn(log::pump(stderr, log));
        }

        let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let stdin = child.stdin.take();
        task::spawn(watch(index, child, self.events_in.clone()));
        Ok(NodeProcess { index, pid, ready: false, stdin })
    }

    fn log_file(&self, index: u16) -> PathBuf {
        self.home.dir.join(node_name(index)).join("graven.log")
    }

    /// Waits until every node is ready or has ended. Fails if fewer than a majority run.
    pub(crate) async fn wait_ready(&mut self) -> CliResult {
        let ended = self.settled().await?;
        let majority = usize::from(self.home.record.nodes) / 2 + 1;
        match ended.first() {
            Some((index, status)) if self.alive() < majority => Err(self.ended_early(*index, *status)),
            _ => Ok(()),
        }
    }

    /// Waits until every node is ready or has ended. Returns the nodes that have ended.
    async fn settled(&mut self) -> CliResult<Vec<(u16, ExitStatus)>> {
        let deadline = Instant::now() + READY_WITHIN;
        let mut ended = Vec::new();
        while self.nodes.iter().any(|node| node.pid.is_some() && !node.ready) {
            let event = tokio::time::timeout_at(deadline.into(), self.events.recv()).await;
            let Ok(Some((index, event))) = event else {
                let late =
                    self.nodes.iter().find(|node| node.pid.is_some() && !node.ready).map_or(0, |node| node.index);
                let message = format!(
                    "{} is not ready after {READY_WITHIN:?}; see {}",
                    node_name(late),
                    self.log_file(late).display()
                );
                return Err(Failure::new(ErrorCode::Timeout, message));
            };
            self.note(index, event);
            if let Event::Exited(status) = event {
                ended.push((index, status));
            }
        }
        Ok(ended)
    }

    /// The number of running nodes, including nodes that the user started manually.
    pub(crate) fn alive(&self) -> usize {
        let ours = self.nodes.iter().filter(|node| node.pid.is_some()).count();
        ours + self.nodes.iter().filter(|node| node.pid.is_none() && self.home.running(node.index).is_some()).count()
    }

    fn ended_early(&self, index: u16, status: ExitStatus) -> Failure {
        let code = match status.code() {
            Some(2) => ErrorCode::Config,
            Some(6) => ErrorCode::Damaged,
            _ => ErrorCode::Internal,
        };
        let log = self.log_file(index);
        let cause = log::last_line(&log).map(|line| format!(": {line}")).unwrap_or_default();
        Failure::new(
            code,
            format!("node {} ended before it was ready ({status}){cause}; see {}", node_name(index), log.display()),
        )
    }

    pub(crate) async fn event(&mut self) -> (u16, Event) {
        // This struct holds a sender, so the channel never closes.
        let Some((index, event)) = self.events.recv().await else { return std::future::pending().await };
        self.note(index, event);
        (index, event)
    }

    fn note(&mut self, index: u16, event: Event) {
        if let Some(node) = self.nodes.get_mut(usize::from(index)) {
            match event {
                Event::Ready => node.ready = true,
                Event::Exited(_) => node.pid = None,
            }
        }
    }

    /// Waits until the cluster has a leader, and returns its name.
    pub(crate) async fn leader(&self) -> CliResult<String> {
        let config = ClientConfig::load(self.home.client_file()).map_err(Failure::config)?;
        let deadline = Instant::now() + LEADER_WITHIN;
        let client = Client::connect(config).await?;
        let leader = loop {
            if let Some(leader) = client.status().await.leader {
                break leader;
            }
            if Instant::now() > deadline {
                let message =
                    format!("no leader after {LEADER_WITHIN:?}; see the logs under {}", self.home.dir.display());
                return Err(Failure::new(ErrorCode::Unavailable, message));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        client.close().await;
        Ok(leader)
    }

    pub(crate) fn home(&self) -> &Home {
        &self.home
    }

    /// Stops every node that this process started, by closing its stdin.
    ///
    /// No signal is sent, because a service manager may already have sent a signal to all
    /// processes, and a second signal makes a node exit without a clean shutdown.
    pub(crate) fn terminate(&mut self) {
        for node in &mut self.nodes {
            node.stdin = None;
        }
    }

    /// Ends every node that this process started, without a clean shutdown. Sends two signals,
    /// because a node exits immediately when it receives a second signal.
    pub(crate) fn terminate_at_once(&mut self) {
        self.signal(Signal::TERM);
        self.signal(Signal::INT);
    }

    /// Waits until every node that this process started has ended. Kills nodes that do not stop in
    /// time.
    pub(crate) async fn stopped(&mut self) {
        let deadline = Instant::now() + STOPPED_WITHIN;
        while self.nodes.iter().any(|node| node.pid.is_some()) {
            if tokio::time::timeout_at(deadline.into(), self.event()).await.is_err() {
                self.signal(Signal::KILL);
                let _ = tokio::time::timeout(Duration::from_secs(1), self.event()).await;
                return;
            }
        }
    }

    /// Kills a node that this process started, which simulates a crash.
    pub(crate) fn kill(&self, name: &str) {
        for pid in self.nodes.iter().filter(|node| node_name(node.index) == name).filter_map(|node| node.pid) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    fn signal(&mut self, signal: Signal) {
        while let Ok((index, event)) = self.events.try_recv() {
            self.note(index, event);
        }
        for pid in self.nodes.iter().filter_map(|node| node.pid) {
            // The process id cannot be reused before the child is waited for, so the signal cannot
            // reach another process.
            let _ = kill_process(pid, signal);
        }
    }
}

impl NodeProcess {
    /// Represents a node that the user started manually. This process never stops such a node.
    fn foreign(index: u16) -> NodeProcess {
        NodeProcess { index, pid: None, ready: true, stdin: None }
    }
}

/// Sends `Ready` when the node prints `ready` on its stdout, and `Exited` when its process ends.
async fn watch(index: u16, mut child: Child, events: mpsc::Sender<(u16, Event)>) {
    if let Some(stdout) = child.stdout.take() {
        let events = events.clone();
        task::spawn(async move {
            let mut lines = BufReader::new(stdout).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.trim_end() == "ready" {
                    let _ = events.send((index, Event::Ready)).await;
                }
            }
        });
    }
    if let Ok(status) = child.wait().await {
        let _ = events.send((index, Event::Exited(status))).await;
    }
}
