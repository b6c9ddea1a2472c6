//! The network between nodes: one Linux network namespace for each node, or plain loopback.
//!
//! The program runs in a network namespace of its own (`unshare --net`, with a user namespace where
//! it is not root). There it makes one namespace for a router and one for each node. The namespaces
//! have no names; each is held by a process that ends with the program. So a run cannot collide
//! with the machine's network or with another run, and the kernel removes everything when the last
//! process has ended, also after a kill.
//!
//! Each node has a link to the router and reaches the other nodes through it. A cut is a rule of
//! the router that drops packets from one node to another (`ip rule iif .. to .. blackhole`). It
//! works in one direction, and neither side gets an error. Clients run in the program's own
//! namespace, behind the router, as node 0.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// The node number of the clients in cuts.
pub const CLIENTS: u64 = 0;
/// Deadline for a datagram through two links of one busy machine.
const ARRIVAL: Duration = Duration::from_secs(10);
/// The port of the processes that hold namespaces.
const HOLDER_PORT: u16 = 9;
/// Directories of system commands, which `PATH` may lack.
const SYSTEM_PATHS: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin";

/// Arguments of `unshare` that make a network namespace, in the order in which they are tried. Root
/// gets a mount namespace too, which the disks of power cuts need.
const ENTRANCES: [&[&str]; 2] = [&["--net", "--mount"], &["--user", "--map-root-user", "--net"]];

/// The network between nodes.
#[derive(Debug)]
pub enum Wires {
    /// One namespace for each node; each direction between two nodes can be cut.
    Spaces(Spaces),
    /// The loopback interface: nothing can be cut.
    Loopback {
        /// The first port of node 1; each node has ten.
        base_port: u16,
    },
}

impl Wires {
    /// Loopback, on ports that are free at this moment.
    ///
    /// # Errors
    /// No such ports are found.
    pub fn loopback(nodes: u64, mut random: impl FnMut() -> u64) -> Result<Wires, String> {
        /// See "Ports" in `tests/README.md`.
        const PORTS: std::ops::Range<u64> = 26_000..29_500;
        for _ in 0..100 {
            let base = PORTS.start + random() % (PORTS.end - PORTS.start);
            let mut ports = (0..nodes).flat_map(|node| [0, 1].map(|port| base + 10 * node + port));
            if ports.all(|port| UdpSocket::bind(format!("127.0.0.1:{port}")).is_ok()) {
                return u16::try_from(base)
                    .map(|base_port| Wires::Loopback { base_port })
                    .map_err(|cause| cause.to_string());
            }
        }
        Err("no free ports on 127.0.0.1 after 100 tries".to_owned())
    }

    /// Peer address of `node`, `HOST:PORT`; clients use the next port.
    #[must_use]
    pub fn address(&self, node: u64) -> String {
        match self {
            Wires::Spaces(_) => format!("{}:5470", host(node)),
            Wires::Loopback { base_port } => format!("127.0.0.1:{}", u64::from(*base_port) + 10 * (node - 1)),
        }
    }

    /// A command that runs this program in the namespace of `node`.
    ///
    /// # Errors
    /// There is no such node.
    pub fn program_at(&self, node: u64) -> Result<Command, String> {
        match self {
            Wires::Spaces(spaces) => spaces.holder(node).map(|holder| holder.inside(program())),
            Wires::Loopback { .. } => Ok(Command::new(program())),
        }
    }

    /// Whether links can be cut.
    #[must_use]
    pub fn can_be_cut(&self) -> bool {
        matches!(self, Wires::Spaces(_))
    }

    /// Whether packets `from` one node `to` another are dropped.
    #[must_use]
    pub fn is_cut(&self, from: u64, to: u64) -> bool {
        matches!(self, Wires::Spaces(spaces) if spaces.cuts.contains_key(&(from, to)))
    }

    /// Drops packets `from` one node `to` another, not those of the other direction. Cuts are
    /// counted: each needs its own [`Wires::mend`].
    ///
    /// # Errors
    /// A system call fails.
    pub fn cut(&mut self, from: u64, to: u64) -> Result<(), String> {
        match self {
            Wires::Spaces(spaces) => spaces.cut(from, to),
            Wires::Loopback { .. } => Err("loopback cannot be cut".to_owned()),
        }
    }

    /// Reverts one [`Wires::cut`] of this direction.
    ///
    /// # Errors
    /// A system call fails.
    pub fn mend(&mut self, from: u64, to: u64) -> Result<(), String> {
        match self {
            Wires::Spaces(spaces) => spaces.mend(from, to),
            Wires::Loopback { .. } => Ok(()),
        }
    }
}

/// A router and the nodes behind it, each in a namespace.
#[derive(Debug)]
pub struct Spaces {
    router: Holder,
    nodes: Vec<Holder>,
    /// Number of faults that cut each direction.
    cuts: BTreeMap<(u64, u64), u32>,
}

impl Spaces {
    /// Makes the namespaces and links of `nodes` nodes. The program must be in a namespace of its
    /// own.
    ///
    /// # Errors
    /// A namespace or link cannot be created.
    pub fn open(nodes: u64) -> Result<Spaces, String> {
        let router = Holder::start()?;
        let nodes = (1..=nodes).map(|_| Holder::start()).collect::<Result<Vec<_>, _>>()?;
        let spaces = Spaces { router, nodes, cuts: BTreeMap::new() };
        // This setting belongs to the namespace of the process that writes it.
        spaces.router.run("sh", &["-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])?;
        run(Command::new("ip").args(["link", "add", "up0", "type", "veth", "peer", "name", "h0"]))?;
        run(Command::new("ip").args(["link", "set", "h0", "netns", &spaces.router.pid()]))?;
        for (node, holder) in (1..).zip(&spaces.nodes) {
            let (ours, theirs) = (format!("h{node}"), format!("up{node}"));
            spaces.router.run("ip", &["link", "add", &ours, "type", "veth", "peer", "name", &theirs])?;
            spaces.router.run("ip", &["link", "set", &theirs, "netns", &holder.pid()])?;
        }
        for node in 0..=spaces.nodes.len() as u64 {
            let (ours, theirs) = (format!("h{node}"), format!("up{node}"));
            spaces.router.run("ip", &["address", "add", &format!("{}/24", gateway(node)), "dev", &ours])?;
            spaces.router.run("ip", &["link", "set", &ours, "up"])?;
            spaces.at(node, &["link", "set", "lo", "up"])?;
            spaces.at(node, &["address", "add", &format!("{}/24", host(node)), "dev", &theirs])?;
            spaces.at(node, &["link", "set", &theirs, "up"])?;
            spaces.at(node, &["route", "add", "default", "via", &gateway(node)])?;
        }
        Ok(spaces)
    }

    /// Proves with datagrams that a cut drops packets of one direction and no other, and that it
    /// can be reverted.
    ///
    /// # Errors
    /// A datagram did not arrive, or arrived in spite of a cut.
    pub fn prove(&mut self) -> Result<(), String> {
        let [one, two, three] = [1, 2, 3];
        self.say(one, two, "open")?;
        self.hears(two, "open")?;
        self.cut(one, two)?;
        self.say(one, two, "lost")?;
        self.say(two, one, "back")?;
        self.hears(one, "back")?;
        self.say(three, two, "around")?;
        self.hears(two, "around")?;
        self.say(one, three, "elsewhere")?;
        self.hears(three, "elsewhere")?;
        self.mend(one, two)?;
        // Datagrams of one link stay in order: had the cut only delayed the lost one, it would
        // arrive first.
        self.say(one, two, "healed")?;
        self.hears(two, "healed")
    }

    /// A command that runs this program in the router's namespace.
    pub(super) fn program_at_router(&self) -> Command {
        self.router.inside(program())
    }

    fn cut(&mut self, from: u64, to: u64) -> Result<(), String> {
        let count = self.cuts.entry((from, to)).or_insert(0);
        *count += 1;
        if *count == 1 { self.rule("add", from, to) } else { Ok(()) }
    }

    fn mend(&mut self, from: u64, to: u64) -> Result<(), String> {
        match self.cuts.get_mut(&(from, to)) {
            Some(1) => {
                self.cuts.remove(&(from, to));
                self.rule("del", from, to)
            }
            Some(count) => {
                *count -= 1;
                Ok(())
            }
            None => Err(format!("the link from {from} to {to} is not blocked")),
        }
    }

    fn rule(&self, what: &str, from: u64, to: u64) -> Result<(), String> {
        self.router.run("ip", &["rule", what, "iif", &format!("h{from}"), "to", &host(to), "blackhole"])
    }

    fn at(&self, node: u64, arguments: &[&str]) -> Result<(), String> {
        if node == CLIENTS {
            return run(Command::new("ip").args(arguments));
        }
        self.holder(node)?.run("ip", arguments)
    }

    fn holder(&self, node: u64) -> Result<&Holder, String> {
        let at = usize::try_from(node).ok().and_then(|node| node.checked_sub(1));
        at.and_then(|at| self.nodes.get(at)).ok_or_else(|| format!("there is no node {node}"))
    }

    fn say(&mut self, from: u64, to: u64, word: &str) -> Result<(), String> {
        let line = format!("{} {word}\n", host(to));
        let at = usize::try_from(from).unwrap_or(0).saturating_sub(1);
        let told = self.nodes[at].stdin.write_all(line.as_bytes());
        told.map_err(|cause| format!("the namespace process of node {from} has exited: {cause}"))
    }

    fn hears(&self, node: u64, word: &str) -> Result<(), String> {
        match self.holder(node)?.lines.recv_timeout(ARRIVAL) {
            Ok(heard) if heard == word => Ok(()),
            Ok(heard) => Err(format!("node {node} should receive {word:?}, but received {heard:?}")),
            Err(_) => Err(format!("node {node} should receive {word:?}, but received nothing")),
        }
    }
}

/// A process that keeps a namespace alive, and sends and receives datagrams there.
#[derive(Debug)]
struct Holder {
    child: Child,
    stdin: ChildStdin,
    lines: mpsc::Receiver<String>,
}

impl Holder {
    fn start() -> Result<Holder, String> {
        let mut command = Command::new("unshare");
        command.arg("--net").arg(program()).args(["hold", "--parent", &std::process::id().to_string()]);
        command.env("PATH", path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|cause| format!("cannot run unshare: {cause}"))?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("a holder without pipes".to_owned());
        };
        let (told, lines) = mpsc::channel();
        std::thread::spawn(move || BufReader::new(stdout).lines().map_while(Result::ok).try_for_each(|l| told.send(l)));
        let holder = Holder { child, stdin, lines };
        match holder.lines.recv_timeout(ARRIVAL) {
            Ok(line) if line == "holding" => Ok(holder),
            other => Err(format!("cannot create a network namespace: {other:?}")),
        }
    }

    fn pid(&self) -> String {
        self.child.id().to_string()
    }

    /// A command that runs `program` in the namespace, as the process that this starts.
    fn inside(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.env("PATH", path()).arg(format!("--net=/proc/{}/ns/net", self.pid())).arg("--").arg(program);
        command
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<(), String> {
        run(self.inside(program).args(arguments))
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The process has no state, so it may be killed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The main function of a `Holder`: prints datagrams that arrive, sends those that it reads from
/// stdin, and ends with the program.
///
/// # Errors
/// No socket, or the program is gone already.
pub fn hold(parent: u32) -> Result<(), String> {
    super::nodes::end_with(parent)?;
    let socket = UdpSocket::bind(("0.0.0.0", HOLDER_PORT)).map_err(|cause| format!("no socket: {cause}"))?;
    let ears = socket.try_clone().map_err(|cause| cause.to_string())?;
    println!("holding");
    std::thread::spawn(move || {
        let mut datagram = [0; 64];
        while let Ok(len) = ears.recv(&mut datagram) {
            println!("{}", String::from_utf8_lossy(&datagram[..len]));
        }
    });
    for line in std::io::stdin().lines().map_while(Result::ok) {
        if let Some((host, word)) = line.split_once(' ') {
            // An error needs no report here: the program notices that the datagram does not arrive.
            let _ = socket.send_to(word.as_bytes(), (host, HOLDER_PORT));
        }
    }
    Ok(())
}

/// Finds a command that enters a namespace in which links can be created and cut. Returns its
/// words, to put before the program's command line.
///
/// # Errors
/// No command works; the sentence says why.
pub fn entrance() -> Result<Vec<&'static str>, String> {
    // Not the link in `/proc`: a process in a new user namespace may not read links of processes
    // outside of it.
    let program = std::env::current_exe().map_err(|cause| format!("cannot find the path of this program: {cause}"))?;
    let mut reasons = Vec::new();
    for entrance in ENTRANCES {
        let mut command = Command::new("unshare");
        command.env("PATH", path()).args(entrance).arg(&program).arg("probe").stdin(Stdio::null());
        match command.output() {
            Ok(output) if output.status.success() => return Ok([&["unshare"], entrance].concat()),
            Ok(output) => {
                let told = String::from_utf8_lossy(&output.stderr);
                let line = told.lines().next().unwrap_or("no reason was given");
                reasons.push(format!("unshare {}: {line}", entrance.join(" ")));
            }
            Err(cause) => reasons.push(format!("unshare: {cause}")),
        }
    }
    Err(format!("no network namespaces here: {}", reasons.join("; ")))
}

/// Creates namespaces, and verifies that links between them can be cut.
///
/// # Errors
/// The step that failed.
pub fn probe() -> Result<(), String> {
    Spaces::open(3)?.prove()
}

/// The path of this program. The link in `/proc` stays valid when a newer build replaces the file
/// during the run.
pub(super) fn program() -> PathBuf {
    let link = PathBuf::from(format!("/proc/{}/exe", std::process::id()));
    if link.exists() { link } else { std::env::current_exe().unwrap_or(link) }
}

/// The `PATH` for system commands.
#[must_use]
pub fn path() -> String {
    let path = std::env::var("PATH").unwrap_or_default();
    if path.is_empty() { SYSTEM_PATHS.to_owned() } else { format!("{path}:{SYSTEM_PATHS}") }
}

pub(super) fn host(node: u64) -> String {
    format!("10.0.{node}.2")
}

fn gateway(node: u64) -> String {
    format!("10.0.{node}.1")
}

/// Runs a system command and waits for it.
///
/// # Errors
/// The command and its error output.
pub fn run(command: &mut Command) -> Result<(), String> {
    let words = |command: &Command| {
        let program = Path::new(command.get_program()).display().to_string();
        let arguments = command.get_args().map(|word| word.to_string_lossy().into_owned());
        std::iter::once(program).chain(arguments).collect::<Vec<_>>().join(" ")
    };
    let output = command.env("PATH", path()).stdin(Stdio::null()).output();
    match output {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{}: {}", words(command), String::from_utf8_lossy(&output.stderr).trim())),
        Err(cause) => Err(format!("{}: {cause}", words(command))),
    }
}
