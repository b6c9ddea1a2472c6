//! Shared by tests that start the binary: commands with a deadline, clusters in a temporary
//! directory, polling of conditions.

mod ports;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig};
use graven_test_support::{is_long, isolated, watch};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

pub(crate) use self::ports::free_base_port;

/// Deadline for any command of a test, on a busy machine with one slow core.
pub(crate) const PATIENCE: Duration = Duration::from_secs(150);

/// Deadline for a script or a nested test run, which consists of many commands.
pub(crate) const SCRIPT_PATIENCE: Duration = Duration::from_secs(600);

/// Timeout of clients. It covers several elections, which a busy machine may cause.
const CLIENT_PATIENCE: Duration = Duration::from_secs(60);

/// An election timeout that outlasts the pauses of a busy machine. With the default, a request that
/// a test sends only once can meet an election.
pub(crate) const STEADY_LEADER: &str = "raft.election_ms=1000";

/// At the default interval, heartbeats take much of the processor time of a cluster that waits.
const FEW_HEARTBEATS: &str = "raft.heartbeat_ms=150";

/// Segments of 1 MiB, so that little data fills many. A node then takes 20 MB instead of 200.
pub(crate) const SMALL_SEGMENTS: &str = "wal.segment_bytes=1M";

/// Segments that few tests fill. Each start reads the spares, which is slow at the default size.
const MEDIUM_SEGMENTS: &str = "wal.segment_bytes=8M";

/// Exit status and output of a command.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl Done {
    pub(crate) fn code(&self) -> i32 {
        self.status.code().unwrap_or(-1)
    }

    /// The id of the only record that `graven read --format json` has printed.
    pub(crate) fn record_id(&self) -> String {
        let record: Value = serde_json::from_slice(&self.stdout).expect("one record in JSON");
        record["id"].as_str().expect("an id").to_owned()
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.stdout.clone()).expect("stdout is UTF-8")
    }

    /// Checks the exit code. Panics with the whole output if it differs.
    #[track_caller]
    pub(crate) fn expect(self, code: i32) -> Done {
        let stdout = String::from_utf8_lossy(&self.stdout);
        assert_eq!(self.code(), code, "stdout: {stdout}\nstderr: {}", self.stderr);
        self
    }

    /// The error object on stderr.
    #[track_caller]
    pub(crate) fn error(&self) -> Value {
        // Lines of a node's log may follow.
        let line = self.stderr.lines().rfind(|line| line.starts_with('{')).unwrap_or_default();
        let value: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {}", self.stderr));
        value["error"].clone()
    }
}

/// The binary under test, isolated from the clusters of this machine.
pub(crate) fn graven() -> Command {
    let mut command = isolated(env!("CARGO_BIN_EXE_graven"));
    for name in ["XDG_CONFIG_HOME", "HOME"] {
        command.env_remove(name);
    }
    command
}

/// A client command with a longer default timeout than for users.
pub(crate) fn client_command(client: &Path, args: &[&str]) -> Command {
    let mut command = graven();
    command.arg("--client").arg(client);
    if !args.contains(&"--timeout") {
        command.args(["--timeout", &format!("{}s", CLIENT_PATIENCE.as_secs())]);
    }
    command.args(args);
    command
}

/// A client with this configuration file and the timeout of [`client_command`].
pub(crate) async fn connect(file: &Path) -> Client {
    let mut config = ClientConfig::load(file).expect("a client's file");
    config.timeout = CLIENT_PATIENCE;
    Client::connect(config).await.expect("connected")
}

pub(crate) fn run(args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Done {
    finish(graven().args(args), b"")
}

/// Runs a command with this input. Panics after [`PATIENCE`].
pub(crate) fn finish(command: &mut Command, input: &[u8]) -> Done {
    finish_within(command, input, PATIENCE)
}

/// Runs a command with this input. After the deadline, kills it and panics with its output.
pub(crate) fn finish_within(command: &mut Command, input: &[u8], within: Duration) -> Done {
    watch();
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("graven starts");
    let mut stdin = child.stdin.take().expect("piped");
    let input = input.to_vec();
    thread::spawn(move || stdin.write_all(&input));
    let stdout = collect(child.stdout.take().expect("piped"));
    let stderr = collect(child.stderr.take().expect("piped"));

    let Some(status) = exit_or_kill(&mut child, within) else {
        panic!("{command:?} still runs after {within:?}\nstdout: {}\nstderr: {}", tail(&stdout), tail(&stderr));
    };
    let stderr = String::from_utf8_lossy(&collected(&stderr)).into_owned();
    Done { status, stdout: collected(&stdout), stderr }
}

fn collect(mut from: impl Read + Send + 'static) -> mpsc::Receiver<Vec<u8>> {
    let (done, bytes) = mpsc::channel();
    thread::spawn(move || {
        let mut all = Vec::new();
        let _ = from.read_to_end(&mut all);
        let _ = done.send(all);
    });
    bytes
}

/// The output of a process that has ended. Panics if a descendant keeps the pipe open.
fn collected(output: &mpsc::Receiver<Vec<u8>>) -> Vec<u8> {
    output.recv_timeout(PATIENCE).expect("the pipe is closed after the process has ended")
}

/// The end of a killed process's output. It is empty if a descendant keeps the pipe open.
fn tail(output: &mpsc::Receiver<Vec<u8>>) -> String {
    let bytes = output.recv_timeout(Duration::from_secs(10)).unwrap_or_default();
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(4096)..]).into_owned()
}

/// Waits for a process. Kills it and panics after the deadline.
pub(crate) fn wait_for_exit(child: &mut Child, within: Duration) -> ExitStatus {
    exit_or_kill(child, within).unwrap_or_else(|| panic!("process {} still runs after {within:?}", child.id()))
}

/// Waits for a process. Kills it and returns `None` after the deadline.
fn exit_or_kill(child: &mut Child, within: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + within;
    loop {
        if let Some(status) = child.try_wait().expect("wait") {
            return Some(status);
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// Polls `condition` until it returns a value. Panics with `what` after the deadline.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(begun.elapsed() < PATIENCE, "waited {PATIENCE:?} in vain for {what}");
        pause(begun);
    }
}

/// Repeats an upload of a snapshot until the cluster accepts it. On a busy machine the leader may
/// change, which ends the upload with exit status 3 and the advice to retry.
#[track_caller]
pub(crate) fn until_taken(mut upload: impl FnMut() -> Done) -> Done {
    let ended = wait_for("a leader that takes the snapshot", || Some(upload()).filter(|done| done.code() != 3));
    ended.expect(0)
}

pub(crate) fn now_ms() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    u64::try_from(now.as_millis()).expect("a small number")
}

/// Sleeps before the next poll of a condition that a test has waited for since `begun`.
///
/// Most polls start a command, which takes CPU time from the nodes. The pauses grow with the
/// waiting time.
pub(crate) fn pause(begun: Instant) {
    thread::sleep((begun.elapsed() / 4).clamp(Duration::from_millis(20), Duration::from_millis(250)));
}

pub(crate) fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).expect("a process id"), signal).expect("the process is there");
}

/// Fields of /proc/PID/stat between the state and the number of threads.
const THREADS_AFTER_STATE: usize = 16;

pub(crate) fn is_running(pid: i32) -> bool {
    // The first thread may have ended while another one, in a sync, still holds the lock of the
    // directory. Threads are counted and not listed, because a listing ends early if a listed
    // thread ends meanwhile.
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { return false };
    let Some((_, rest)) = stat.rsplit_once(") ") else { return false };
    let mut fields = rest.split(' ');
    let is_gone = fields.next().is_some_and(|state| ["Z", "X"].contains(&state));
    let threads: u32 = fields.nth(THREADS_AFTER_STATE).and_then(|count| count.parse().ok()).unwrap_or(0);
    !is_gone || threads > 1
}

/// A cluster run by `graven dev`. Dropping it stops or kills the processes.
pub(crate) struct Dev {
    pub(crate) dir: PathBuf,
    pub(crate) client: PathBuf,
    pub(crate) base_port: u16,
    pub(crate) nodes: u16,
    child: Option<Child>,
    by_hand: Vec<Child>,
    _temp: TempDir,
}

impl Dev {
    /// Starts a new cluster and waits for its `ready` line. Several nodes get [`STEADY_LEADER`]
    /// and [`FEW_HEARTBEATS`], unless `settings` has an election timeout.
    ///
    /// A plain `cargo test` must fit into a small temporary directory, so its nodes get
    /// [`SMALL_SEGMENTS`]. With the feature `all-tests` they get [`MEDIUM_SEGMENTS`], and keep the
    /// default size only in a long run or a benchmark.
    pub(crate) fn start(nodes: u16, settings: &[&str]) -> Dev {
        let mut settings = settings.to_vec();
        if nodes > 1 && !settings.iter().any(|setting| setting.starts_with("raft.election_ms")) {
            settings.extend([STEADY_LEADER, FEW_HEARTBEATS]);
        }
        if !settings.iter().any(|setting| setting.starts_with("wal.segment_bytes")) {
            if !cfg!(feature = "all-tests") {
                settings.push(SMALL_SEGMENTS);
            } else if !is_long() && !std::env::args().any(|argument| argument == "--bench") {
                settings.push(MEDIUM_SEGMENTS);
            }
        }

        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = temp.path().join("cluster");
        let client = dir.join("client.toml");
        let mut dev = Dev { dir, client, base_port: 0, nodes, child: None, by_hand: Vec::new(), _temp: temp };
        wait_for("a cluster on free ports", || {
            dev.base_port = free_base_port(nodes);
            dev.resume(&settings)
                .err()
                .filter(|line| !line.contains("is not free"))
                .map_or_else(|| dev.child.is_some().then_some(()), |line| panic!("graven dev failed: {line}"))
        });
        dev
    }

    /// Starts `graven dev` in the directory. Returns its `ready` line, or its stderr if it ends
    /// instead.
    pub(crate) fn resume(&mut self, settings: &[&str]) -> Result<String, String> {
        let mut command = graven();
        command.arg("dev").arg("--dir").arg(&self.dir);
        command.args(["--nodes", &self.nodes.to_string(), "--base-port", &self.base_port.to_string()]);
        settings.iter().for_each(|setting| {
            command.args(["--set", setting]);
        });
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starts");
        let stderr = collect(child.stderr.take().expect("piped"));
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        let mut line = String::new();
        stdout.read_line(&mut line).expect("stdout is read");
        if line.starts_with("ready: ") {
            self.child = Some(child);
            return Ok(line.trim_end().to_owned());
        }
        wait_for_exit(&mut child, PATIENCE);
        Err(String::from_utf8_lossy(&collected(&stderr)).into_owned())
    }

    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.child.as_ref().expect("runs").id()).expect("a process id")
    }

    pub(crate) fn stop(&mut self) -> ExitStatus {
        signal(self.pid(), Signal::TERM);
        let mut child = self.child.take().expect("runs");
        wait_for_exit(&mut child, PATIENCE)
    }

    pub(crate) fn kill_dev(&mut self) {
        signal(self.pid(), Signal::KILL);
        let mut child = self.child.take().expect("runs");
        wait_for_exit(&mut child, PATIENCE);
    }

    pub(crate) fn config(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("graven.toml")
    }

    pub(crate) fn node_pid(&self, name: &str) -> Option<i32> {
        let text = std::fs::read_to_string(self.dir.join(name).join("graven.pid")).ok()?;
        text.trim().parse().ok().filter(|pid| is_running(*pid))
    }

    /// Kills a node and waits until the process is gone.
    pub(crate) fn kill(&self, name: &str) {
        let pid = self.node_pid(name).expect("the node runs");
        signal(pid, Signal::KILL);
        wait_for("the node to be gone", || (!is_running(pid)).then_some(()));
    }

    /// Starts a node with `graven start` and waits until it is ready.
    pub(crate) fn start_node(&mut self, name: &str) {
        let mut command = graven();
        command.arg("start").arg("--config").arg(self.config(name));
        let log = std::fs::File::create(self.dir.join(name).join("by-hand.log")).expect("a log");
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn().expect("starts");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("stdout is read");
        self.by_hand.push(child);
        let said = std::fs::read_to_string(self.dir.join(name).join("by-hand.log")).unwrap_or_default();
        assert_eq!(line, "ready\n", "{said}");
    }

    /// A client command of this cluster.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        client_command(&self.client, args)
    }

    pub(crate) fn run(&self, args: &[&str]) -> Done {
        finish(&mut self.command(args), b"")
    }

    pub(crate) fn run_with(&self, args: &[&str], input: &[u8]) -> Done {
        finish(&mut self.command(args), input)
    }

    #[track_caller]
    pub(crate) fn put_snapshot(&self, name: &str, offset: &str, state: &[u8]) {
        until_taken(|| self.run_with(&["snapshot", "put", name, "--offset", offset], state));
    }

    pub(crate) fn status(&self) -> Value {
        let done = self.run(&["status", "--json"]);
        serde_json::from_slice(&done.stdout).unwrap_or_else(|error| panic!("{error}: {done:?}"))
    }

    pub(crate) fn leader(&self) -> String {
        wait_for("a leader", || self.status()["leader"].as_str().map(str::to_owned))
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        for child in self.by_hand.iter_mut().chain(self.child.as_mut()) {
            if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        for mut child in self.by_hand.drain(..).chain(self.child.take()) {
            let deadline = Instant::now() + Duration::from_secs(15);
            while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
                thread::sleep(Duration::from_millis(10));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            for node in 1..=self.nodes {
                show_tail(&self.dir.join(format!("n{node}/graven.log")));
                show_tail(&self.dir.join(format!("n{node}/by-hand.log")));
            }
        }
    }
}

/// Prints the end of a log, for a failed test.
fn show_tail(path: &Path) {
    let Ok(text) = std::fs::read_to_string(path) else { return };
    let lines: Vec<_> = text.lines().collect();
    eprintln!("--- {}", path.display());
    lines.iter().skip(lines.len().saturating_sub(30)).for_each(|line| eprintln!("{line}"));
}

/// A new seed, or that of `GRAVEN_SEED`. Prints it.
pub(crate) fn seed() -> u64 {
    let seed = std::env::var("GRAVEN_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().expect("a number"));
    println!("GRAVEN_SEED={seed}");
    seed
}

/// A random generator with a [`seed`].
pub(crate) fn seeded() -> rand::rngs::StdRng {
    rand::SeedableRng::seed_from_u64(seed())
}
