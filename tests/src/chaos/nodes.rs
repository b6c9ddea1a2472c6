//! Nodes as child processes, each of which runs graven's daemon or a program that embeds a node.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use graven::config::NodeConfig;
use graven::init::join::JoiningNode;
use graven::init::{Created, NewCluster, NewNode, Setting};
use graven::node::daemon;
use rustix::process::{Pid, Signal, kill_process};

use super::wires::Wires;

/// How long a node may take to end after SIGTERM: the daemon itself gives up after ten seconds.
const END_MAX: Duration = Duration::from_secs(20);
/// Small segments, so that a short run fills many.
const SEGMENT_BYTES: &str = "1M";
/// Number of log lines printed when a node exits by itself.
const LAST_WORDS: usize = 5;

/// The nodes of a cluster and the network between them. Dropping this kills all nodes.
#[derive(Debug)]
pub struct Nodes {
    /// The network between them.
    pub wires: Wires,
    home: PathBuf,
    files: Vec<PathBuf>,
    /// The configuration for clients.
    pub client_file: PathBuf,
    lives: Vec<Life>,
    /// The subcommand of this program that runs a node.
    pub(super) subcommand: &'static str,
    /// An embedded node that is being replaced, and so may exit because of its removal.
    pub(super) leaving: Option<u64>,
}

#[derive(Debug)]
enum Life {
    Down,
    Up(Child),
    Stopped(Child),
}

/// The name of a node.
#[must_use]
pub fn name(node: u64) -> String {
    format!("n{node}")
}

impl Nodes {
    /// Creates the files of a cluster of `count` nodes in `home`.
    ///
    /// # Errors
    /// A file could not be created.
    pub fn create(home: &Path, count: u64, wires: Wires) -> Result<Nodes, String> {
        let settings = [&format!("wal.segment_bytes={SEGMENT_BYTES}"), "wal.sync=fdatasync"];
        Nodes::create_with(home, count, wires, settings.into_iter().map(Setting::parse).collect::<Result<_, _>>()?)
    }

    pub(super) fn create_with(
        home: &Path,
        count: u64,
        wires: Wires,
        mut settings: Vec<Setting>,
    ) -> Result<Nodes, String> {
        // The threads of a server with many processors.
        settings.extend([Setting::parse("limits.sender_threads=4")?, Setting::parse("limits.port_threads=3")?]);

        let nodes = (1..=count).map(|node| NewNode::at(&name(node), &wires.address(node))).collect::<Result<_, _>>()?;
        let cluster = NewCluster { dir: home.to_owned(), nodes, settings };
        let Created { client_file, node_files, .. } = cluster.create().map_err(|cause| cause.to_string())?;
        let lives = (0..count).map(|_| Life::Down).collect();
        Ok(Nodes {
            wires,
            home: home.to_owned(),
            files: node_files,
            client_file,
            lives,
            subcommand: "node",
            leaving: None,
        })
    }

    /// Creates the files of one more node, which is not a member yet.
    pub(super) fn add_spare(&mut self) -> Result<(), String> {
        let number = self.count() + 1;
        let node = NewNode::at(&name(number), &self.wires.address(number))?;
        let joining = JoiningNode { dir: self.home.clone(), node, settings: Vec::new() };
        self.files.push(joining.create().map_err(|cause| cause.to_string())?.node_file);
        self.lives.push(Life::Down);
        Ok(())
    }

    /// Sets `wal.sync` for the next start of each node.
    pub(super) fn set_sync(&self, method: &str) -> Result<(), String> {
        for file in &self.files {
            let failed = |cause: std::io::Error| format!("cannot change {}: {cause}", file.display());
            let text = std::fs::read_to_string(file).map_err(failed)?;
            let old = text.lines().find(|line| line.starts_with("sync = ")).ok_or("a node's file has no wal.sync")?;
            std::fs::write(file, text.replace(old, &format!("sync = \"{method}\""))).map_err(failed)?;
        }
        Ok(())
    }

    /// How often `words` occur in the logs of all nodes.
    pub(super) fn count_logged(&self, words: &str) -> u64 {
        let logs = (1..=self.count()).filter_map(|node| std::fs::read_to_string(self.log_file(node)).ok());
        logs.map(|log| log.matches(words).count() as u64).sum()
    }

    /// Number of nodes.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.lives.len() as u64
    }

    /// Running nodes.
    #[must_use]
    pub fn up(&self) -> Vec<u64> {
        (1..).zip(&self.lives).filter(|(_, life)| matches!(life, Life::Up(_))).map(|(node, _)| node).collect()
    }

    fn data_dir(&self, node: u64) -> PathBuf {
        self.home.join(name(node)).join("data")
    }

    /// The data directories of all nodes.
    #[must_use]
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        (1..=self.count()).map(|node| self.data_dir(node)).collect()
    }

    /// Starts a node that is down.
    ///
    /// # Errors
    /// A system call fails, or the node runs.
    pub fn start(&mut self, node: u64) -> Result<(), String> {
        let at = self.at(node)?;
        if !matches!(self.lives[at], Life::Down) {
            return Err(format!("n{node} runs already"));
        }
        let failed = |cause: std::io::Error| format!("cannot start n{node}: {cause}");
        let log = OpenOptions::new().create(true).append(true).open(self.log_file(node)).map_err(failed)?;
        let mut command = self.wires.program_at(node)?;
        command.args([self.subcommand, "--parent", &std::process::id().to_string(), "--config"]).arg(&self.files[at]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.lives[at] = Life::Up(command.spawn().map_err(failed)?);
        Ok(())
    }

    /// Kills a node with SIGKILL and waits until the process is gone.
    ///
    /// # Errors
    /// The node had ended by itself, or a system call fails.
    pub fn kill(&mut self, node: u64) -> Result<(), String> {
        let at = self.at(node)?;
        match std::mem::replace(&mut self.lives[at], Life::Down) {
            Life::Down => Err(format!("n{node} does not run")),
            Life::Up(mut child) | Life::Stopped(mut child) => {
                if let Some(surprise) = self.surprise(node, &mut child) {
                    return Err(surprise);
                }
                child.kill().and_then(|()| child.wait()).map_err(|cause| format!("n{node}: {cause}"))?;
                Ok(())
            }
        }
    }

    /// Stops a running node with SIGSTOP.
    ///
    /// # Errors
    /// It does not run.
    pub fn stop(&mut self, node: u64) -> Result<(), String> {
        let at = self.at(node)?;
        match std::mem::replace(&mut self.lives[at], Life::Down) {
            Life::Up(child) => {
                let stopped = signal(&child, Signal::STOP);
                self.lives[at] = Life::Stopped(child);
                stopped
            }
            other => {
                self.lives[at] = other;
                Err(format!("n{node} does not run"))
            }
        }
    }

    /// Resumes a stopped node with SIGCONT. Does nothing if the node was killed since.
    ///
    /// # Errors
    /// A system call fails.
    pub fn go_on(&mut self, node: u64) -> Result<(), String> {
        let at = self.at(node)?;
        match std::mem::replace(&mut self.lives[at], Life::Down) {
            Life::Stopped(child) => {
                let gone_on = signal(&child, Signal::CONT);
                self.lives[at] = Life::Up(child);
                gone_on
            }
            other => {
                self.lives[at] = other;
                Ok(())
            }
        }
    }

    /// Checks that no node has exited by itself.
    ///
    /// # Errors
    /// A node has exited: its status and the end of its log.
    pub fn check(&mut self) -> Result<(), String> {
        let mut lives = std::mem::take(&mut self.lives);
        let mut found = Ok(());
        for (node, life) in (1..).zip(&mut lives) {
            if let Life::Up(child) | Life::Stopped(child) = life
                && let Some(surprise) = self.surprise(node, child)
            {
                found = Err(surprise);
                *life = Life::Down;
            }
        }
        self.lives = lives;
        found
    }

    /// Sends SIGTERM to all nodes and waits for them.
    ///
    /// # Errors
    /// A node did not end in time, or ended with an error.
    pub fn end(&mut self) -> Result<(), String> {
        let mut failed = Vec::new();
        for life in &self.lives {
            if let Life::Up(child) | Life::Stopped(child) = life {
                signal(child, Signal::TERM)?;
                signal(child, Signal::CONT)?;
            }
        }
        for at in 0..self.lives.len() {
            let mut child = match std::mem::replace(&mut self.lives[at], Life::Down) {
                Life::Up(child) | Life::Stopped(child) => child,
                Life::Down => continue,
            };
            let node = at as u64 + 1;
            match wait(&mut child, END_MAX) {
                Some(status) if status.success() => {}
                Some(status) => failed.push(format!("n{node} exited with {status}: {}", self.last_words(node))),
                None => failed.push(format!("n{node} still runs {} s after SIGTERM", END_MAX.as_secs())),
            }
        }
        if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }
    }

    fn surprise(&self, node: u64, child: &mut Child) -> Option<String> {
        match child.try_wait() {
            Ok(None) => None,
            Ok(Some(_)) if self.leaving == Some(node) && self.log_of(node).contains("removed from its cluster") => None,
            Ok(Some(status)) => Some(format!("n{node} exited unexpectedly with {status}: {}", self.last_words(node))),
            Err(cause) => Some(format!("cannot wait for n{node}: {cause}")),
        }
    }

    fn log_of(&self, node: u64) -> String {
        std::fs::read_to_string(self.log_file(node)).unwrap_or_default()
    }

    fn last_words(&self, node: u64) -> String {
        let text = self.log_of(node);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LAST_WORDS)..].join(" | ")
    }

    fn log_file(&self, node: u64) -> PathBuf {
        self.home.join(name(node)).join("node.log")
    }

    fn at(&self, node: u64) -> Result<usize, String> {
        let at = usize::try_from(node).ok().and_then(|node| node.checked_sub(1));
        at.filter(|at| *at < self.lives.len()).ok_or_else(|| format!("there is no node {node}"))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for life in &mut self.lives {
            if let Life::Up(child) | Life::Stopped(child) = life {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

fn signal(child: &Child, signal: Signal) -> Result<(), String> {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).ok_or("a process without an id")?;
    kill_process(pid, signal).map_err(|cause| format!("process {}: {cause}", child.id()))
}

/// Waits for a process. `None`: the process took too long and was killed.
fn wait(child: &mut Child, within: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + within;
    while Instant::now() < deadline {
        if let Ok(Some(status)) = child.try_wait() {
            return Some(status);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let _ = child.kill();
    let _ = child.wait();
    None
}

/// The main function of a node's process: `graven start`, through the library.
///
/// # Errors
/// The node did not start, or had to stop; why, in a sentence.
pub fn serve(config: &Path, parent: u32) -> Result<(), String> {
    daemon::run(prepare_process(config, parent)?, daemon::Options::default()).map_err(|cause| cause.to_string())
}

/// Ties a node's process to `parent`, loads its configuration, and logs to stderr.
pub(super) fn prepare_process(config: &Path, parent: u32) -> Result<NodeConfig, String> {
    end_with(parent)?;
    let config = NodeConfig::load(config).map_err(|cause| cause.to_string())?;
    let level = config.log.level.parse().unwrap_or(tracing_subscriber::filter::LevelFilter::INFO);
    let log = tracing_subscriber::fmt().with_max_level(level).with_ansi(false).with_writer(std::io::stderr);
    log.try_init().map_err(|cause| cause.to_string())?;
    Ok(config)
}

/// Makes the kernel kill this process when `parent` ends, even while this process is stopped.
///
/// # Errors
/// `parent` has ended already.
pub fn end_with(parent: u32) -> Result<(), String> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(|cause| cause.to_string())?;
    let is = rustix::process::getppid().and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok());
    if is == Some(parent) { Ok(()) } else { Err(format!("the parent process {parent} has exited")) }
}

/// Opens a file to append lines to.
///
/// # Errors
/// A system call fails.
pub fn notes(path: &Path) -> Result<File, String> {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.map_err(|cause| format!("cannot write {}: {cause}", path.display()))
}
