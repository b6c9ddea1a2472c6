//! Clusters whose nodes a test starts itself, for example on small disks or under a tracer.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use graven_test_support::{is_long, isolated};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

pub(crate) use crate::common::SMALL_SEGMENTS;
use crate::common::{self, Done, finish, graven, is_running, signal, wait_for, wait_for_exit};

/// Overhead of ext4 in MiB, including 4 for the journal.
const EXT4_MIB: u32 = 6;

/// Nodes started one by one. Dropping it kills the running ones.
pub(crate) struct Bare {
    pub(crate) dir: PathBuf,
    nodes: Vec<Option<Child>>,
    /// Holds the mount namespace in which the nodes' directories are small file systems.
    mounts: Option<Child>,
    _temp: TempDir,
}

impl Bare {
    /// Creates a cluster of nodes n1, n2 and so on with these settings. No node is started.
    pub(crate) fn made(nodes: u16, settings: &[&str]) -> Bare {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = temp.path().join("cluster");
        let base = common::free_base_port(nodes);
        let mut init = graven();
        init.arg("init").arg("--dir").arg(&dir);
        for node in 1..=nodes {
            init.arg("--node").arg(format!("n{node}=127.0.0.1:{}", base + 10 * (node - 1)));
        }
        for setting in settings {
            init.args(["--set", setting]);
        }
        finish(&mut init, b"").expect(0);
        Bare { dir, nodes: (0..nodes).map(|_| None).collect(), mounts: None, _temp: temp }
    }

    /// The nodes of an existing cluster below `temp`. No node is started.
    pub(crate) fn over(dir: PathBuf, nodes: u16, temp: TempDir) -> Bare {
        Bare { dir, nodes: (0..nodes).map(|_| None).collect(), mounts: None, _temp: temp }
    }

    /// Adds a node whose files exist.
    pub(crate) fn grow(&mut self) {
        self.nodes.push(None);
    }

    /// Puts each node's directory on its own file system of this size, in a mount namespace of the
    /// test. `Err` explains why that is impossible. With GRAVEN_LONG=1 the file systems are ext4,
    /// with a journal and delayed allocation, otherwise tmpfs.
    pub(crate) fn mount(&mut self, mebibytes: &[u32]) -> Result<(), String> {
        let mounts = (1..).zip(mebibytes).map(|(node, size)| {
            let mount = if is_long() {
                let size = size + EXT4_MIB;
                format!(
                    "truncate -s {size}M n{node}.ext4 && mkfs.ext4 -q -b 4096 -m 0 -N 1024 -J size=4 n{node}.ext4 && mount -o loop n{node}.ext4 n{node}"
                )
            } else {
                format!("mount -t tmpfs -o size={size}m none n{node}")
            };
            format!("cp -a n{node} n{node}.made && {mount} && cp -a n{node}.made/. n{node}/ && rm -r n{node}.made")
        });
        self.mount_by(&mounts.collect::<Vec<_>>())
    }

    /// Runs these commands in the cluster's directory, to mount file systems in a mount namespace
    /// of the test. `Err` explains why that is impossible.
    pub(crate) fn mount_by(&mut self, commands: &[String]) -> Result<(), String> {
        let mut script = String::from("mount --make-rprivate / || exit 1\n");
        commands.iter().for_each(|command| script += &format!("{command} || exit 1\n"));
        script += "echo mounted\nexec cat\n";
        let mut command = isolated("unshare");
        command.args(["-m", "sh", "-c", &script]).current_dir(&self.dir);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = child.map_err(|error| format!("unshare: {error}"))?;
        let mut line = String::new();
        let _ = BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line);
        if line != "mounted\n" {
            let _ = child.kill();
            let _ = child.wait();
            return Err("mounting small file systems in a mount namespace of its own is not allowed here".to_owned());
        }
        self.mounts = Some(child);
        Ok(())
    }

    /// Runs a command in the mount namespace of [`Bare::mount_by`].
    #[track_caller]
    pub(crate) fn remount(&self, command: &str) {
        let mounts = self.mounts.as_ref().expect("mounted").id();
        let script = format!("cd {} && {command}", self.dir.display());
        assert!(works("nsenter", &[&format!("--mount=/proc/{mounts}/ns/mnt"), "--", "sh", "-c", &script]), "{command}");
    }

    /// The path of a node's file from outside of the mount namespace.
    pub(crate) fn path(&self, node: u16, file: &str) -> PathBuf {
        let path = self.dir.join(format!("n{node}")).join(file);
        match &self.mounts {
            Some(child) => PathBuf::from(format!("/proc/{}/root{}", child.id(), path.display())),
            None => path,
        }
    }

    /// Uses up `bytes` of a node's disk, or all free space if there is less.
    pub(crate) fn fill(&self, node: u16, bytes: u64) {
        self.fill_with(node, "ballast", bytes);
    }

    /// Uses up the remaining space of a node's disk.
    pub(crate) fn fill_more(&self, node: u16, name: &str) {
        self.fill_with(node, name, u64::MAX);
    }

    fn fill_with(&self, node: u16, name: &str, bytes: u64) {
        use std::os::unix::fs::FileExt;
        let file = File::create(self.path(node, name)).expect("room for a name");
        let page = [7; 4096];
        for at in (0..bytes).step_by(page.len()) {
            if file.write_all_at(&page, at).is_err() {
                return;
            }
        }
    }

    /// Frees the space that [`Bare::fill`] took.
    pub(crate) fn free(&self, node: u16) {
        std::fs::remove_file(self.path(node, "ballast")).expect("space is freed");
    }

    /// Starts a node and waits until it is ready. `wrapper` is a command that executes or traces
    /// the node.
    pub(crate) fn start(&mut self, node: u16, wrapper: &[&str]) {
        let line = self.try_start(node, wrapper);
        assert_eq!(line, "ready\n", "n{node}: {}", self.words(node));
    }

    /// Starts a node. Returns its first line on stdout, which is empty if the node ends.
    pub(crate) fn try_start(&mut self, node: u16, wrapper: &[&str]) -> String {
        let mut words: Vec<String> = match &self.mounts {
            Some(child) => vec!["nsenter".into(), format!("--mount=/proc/{}/ns/mnt", child.id()), "--".into()],
            None => Vec::new(),
        };
        words.extend(wrapper.iter().map(|word| (*word).to_owned()));
        words.push(env!("CARGO_BIN_EXE_graven").into());
        let mut command = isolated(&words[0]);
        let config = self.dir.join(format!("n{node}/graven.toml"));
        command.args(&words[1..]).arg("start").arg("--config").arg(config);
        let log = File::create(self.log(node)).expect("a log");
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn();
        let mut child = child.expect("starts");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("stdout is read");
        self.nodes[usize::from(node) - 1] = Some(child);
        line
    }

    fn log(&self, node: u16) -> PathBuf {
        self.dir.join(format!("n{node}.log"))
    }

    /// The node's stderr since its last start.
    pub(crate) fn words(&self, node: u16) -> String {
        std::fs::read_to_string(self.log(node)).unwrap_or_default()
    }

    /// The node's messages for users, without its log.
    pub(crate) fn complaints(&self, node: u16) -> Vec<String> {
        self.words(node).lines().filter(|line| line.starts_with("graven:")).map(str::to_owned).collect()
    }

    /// The process id of a node, even under a tracer.
    pub(crate) fn pid(&self, node: u16) -> Option<i32> {
        let text = std::fs::read_to_string(self.path(node, "graven.pid")).ok()?;
        text.trim().parse().ok().filter(|pid| is_running(*pid))
    }

    /// Kills a node and waits until the process is gone.
    pub(crate) fn kill(&mut self, node: u16) {
        signal(self.pid(node).expect("it runs"), Signal::KILL);
        self.wait(node, common::PATIENCE);
    }

    /// Waits until a node's process has ended.
    pub(crate) fn wait(&mut self, node: u16, within: Duration) -> ExitStatus {
        let mut child = self.nodes[usize::from(node) - 1].take().expect("it was started");
        wait_for_exit(&mut child, within)
    }

    /// Whether the started process has ended.
    pub(crate) fn has_ended(&mut self, node: u16) -> bool {
        let child = self.nodes[usize::from(node) - 1].as_mut().expect("it was started");
        child.try_wait().expect("wait").is_some()
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        common::client_command(&self.dir.join("client.toml"), args)
    }

    pub(crate) fn run(&self, args: &[&str], input: &[u8]) -> Done {
        finish(&mut self.command(args), input)
    }

    pub(crate) fn status(&self) -> Value {
        let done = self.run(&["status", "--json"], b"");
        serde_json::from_slice(&done.stdout).expect("JSON")
    }

    /// A field of a node's status.
    pub(crate) fn says(&self, node: u16, key: &str) -> Value {
        let name = format!("n{node}");
        let status = self.status();
        let nodes = status["nodes"].as_array().expect("nodes");
        nodes.iter().find(|entry| entry["name"] == name.as_str()).map_or(Value::Null, |entry| entry[key].clone())
    }

    /// The number of the node that leads.
    pub(crate) fn leader(&self) -> Option<u16> {
        self.status()["leader"].as_str()?.strip_prefix('n')?.parse().ok()
    }

    /// Starts all nodes, and makes n1 the leader.
    pub(crate) fn start_all(&mut self) {
        for node in 1..=self.nodes.len() as u16 {
            self.start(node, &[]);
        }
        self.lead(1);
    }

    /// Transfers the leadership to this node.
    pub(crate) fn lead(&self, node: u16) {
        wait_for("a leader", || self.leader());
        let name = format!("n{node}");
        wait_for("the leadership to move", || (self.run(&["transfer", &name], b"").code() == 0).then_some(()));
    }

    /// Waits until all running nodes report the same end of the log, and returns it.
    pub(crate) fn wait_for_equal_offsets(&self) -> u64 {
        wait_for("equal offsets on all nodes", || {
            let status = self.status();
            let nodes = status["nodes"].as_array().expect("nodes").clone();
            let mut offsets = nodes.iter().map(|node| node["next_offset"].as_u64());
            let first = offsets.next().flatten()?;
            offsets.all(|offset| offset == Some(first)).then_some(first)
        })
    }
}

impl Drop for Bare {
    fn drop(&mut self) {
        for node in 1..=self.nodes.len() as u16 {
            // A traced node is a separate process and outlives its tracer.
            if let Some(pid) = self.pid(node) {
                let pid = rustix::process::Pid::from_raw(pid);
                let _ = pid.map(|pid| rustix::process::kill_process(pid, Signal::KILL));
            }
        }
        for child in self.nodes.iter_mut().flatten().chain(self.mounts.as_mut()) {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            (1..=self.nodes.len() as u16).for_each(|node| show_tail(&self.log(node)));
        }
    }
}

fn show_tail(path: &Path) {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    eprintln!("--- {}", path.display());
    lines.iter().skip(lines.len().saturating_sub(30)).for_each(|line| eprintln!("{line}"));
}

/// Whether a command succeeds on this machine.
pub(crate) fn works(command: &str, args: &[&str]) -> bool {
    let mut command = isolated(command);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Whether strace can delay system calls and inject errors.
pub(crate) fn can_trace() -> bool {
    works("strace", &["-qq", "-f", "-o", "/dev/null", "-e", "inject=fdatasync:delay_enter=1", "true"])
}

/// Numbered lines of 200 bytes.
pub(crate) fn lines(first: usize, count: usize) -> Vec<u8> {
    (first..first + count).flat_map(|number| format!("{number:08} {}\n", "x".repeat(190)).into_bytes()).collect()
}
