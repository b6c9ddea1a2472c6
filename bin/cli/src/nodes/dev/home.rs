//! The directory of a development cluster.
//!
//! `dev.json` contains the options with which the cluster was created, and whether its creation
//! finished. The running `graven dev` locks `dev.lock` and lists its node processes there. The next
//! `graven dev` can thus distinguish a node that is still stopping from a node that the user
//! started manually.
//!
//! Only a valid `dev.json` proves that a directory is a development cluster's. Even then it may
//! hold the user's files, so a clean-up removes only what the creation has made.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use graven_net::text_file;
use graven_node::config::NodeConfig;
use graven_node::init::{NewCluster, NewNode, Setting, restore_client_files};
use graven_node::internals::{ProcessStat, create_dirs, names_in, replace_file};
use graven_wal::owner;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use super::super::init;
use super::owner_only;
use crate::error::{CliResult, Failure};

/// The options of `graven dev`. An option that is `None` takes the value of the existing cluster,
/// or the default for a new cluster.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) dir: PathBuf,
    pub(crate) nodes: Option<u16>,
    pub(crate) base_port: Option<u16>,
    pub(crate) settings: Vec<Setting>,
}

/// The locked directory of a `graven dev` cluster.
pub(crate) struct Home {
    /// Absolute path of the development cluster's directory.
    pub(crate) dir: PathBuf,
    pub(crate) record: Record,
    lock: File,
    /// The process ids of the nodes that the previous `graven dev` started, by node name.
    pub(crate) earlier: BTreeMap<String, i32>,
    /// Whether missing client files had to be recreated when the directory was opened.
    pub(crate) restored: bool,
}

/// The contents of `dev.json`: the options with which the cluster was created, and whether its
/// creation finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    version: u32,
    pub(crate) nodes: u16,
    pub(crate) base_port: u16,
    complete: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Holder {
    pid: u32,
    nodes: BTreeMap<String, i32>,
}

const RECORD_FILE: &str = "dev.json";
const LOCK_FILE: &str = "dev.lock";
const IGNORE_FILE: &str = ".gitignore";
const DEFAULT_NODES: u16 = 3;
const DEFAULT_BASE_PORT: u16 = 5470;
/// Distance between the base ports of consecutive nodes: n1 uses 5470, n2 5480, and so on.
const PORT_STEP: u16 = 10;

impl Home {
    /// Creates the cluster, or opens an existing one.
    pub(crate) fn open(request: &Request) -> CliResult<Home> {
        let dir = std::path::absolute(&request.dir).map_err(|error| cannot("use", &request.dir, &error))?;
        let Some(record) = Record::read(&dir)? else {
            // Checks ports first, so that a port in use leaves no files behind.
            let record = Record::wanted(request)?;
            let is_new = !dir.exists();
            create_dirs(&dir).map_err(|error| cannot("make", &dir, &error))?;

            let made = Home::lock(dir.clone(), record)?.make(request);
            if made.is_err() && is_new {
                let _ = fs::remove_dir(&dir);
            }
            return made;
        };

        let mut home = Home::lock(dir, record)?;
        if !home.record.complete {
            // An earlier `graven dev` was interrupted while it created the cluster. It makes the
            // client's file last, and starts no node before that.
            if !home.client_file().exists() {
                let record = Record::wanted(request)?;
                home.new_cluster(request)?.discard_interrupted().map_err(init::failure)?;
                return Home { record, ..home }.make(request);
            }
            home.complete()?;
        }

        home.check_request(request)?;
        home.restored = restore_client_files(&home.dir, &home.record.new_nodes()?).map_err(init::failure)?;
        Ok(home)
    }

    /// Opens `dir` as a development cluster. The directory holds a one-node cluster that was
    /// restored from a backup.
    pub(crate) fn of_one_node(dir: &Path, base_port: u16) -> CliResult<Home> {
        Record { version: 1, nodes: 1, base_port, complete: true }.write(dir)?;
        Home::open(&Request { dir: dir.to_owned(), nodes: None, base_port: None, settings: Vec::new() })
    }

    fn lock(dir: PathBuf, record: Record) -> CliResult<Home> {
        let path = dir.join(LOCK_FILE);
        let open = owner::open_or_create(&path, File::options().read(true).write(true).mode(0o644));
        let mut lock = open.map_err(|error| cannot("open", &path, &error))?;
        let taken = flock(&lock, FlockOperation::NonBlockingLockExclusive);
        let mut text = String::new();
        lock.read_to_string(&mut text).map_err(|error| cannot("read", &path, &error))?;
        let holder: Holder = serde_json::from_str(&text).unwrap_or_default();
        if taken.is_err() {
            let message = format!(
                "another `graven dev` (pid {}) runs on {}; stop it or choose another --dir",
                holder.pid,
                dir.display()
            );
            return Err(Failure::usage(message).with("pid", holder.pid));
        }

        let dir = fs::canonicalize(&dir).map_err(|error| cannot("use", &dir, &error))?;
        let mut home = Home { dir, record, lock, earlier: holder.nodes, restored: false };
        home.note_started(&BTreeMap::new())?;
        Ok(home)
    }

    /// Writes the process ids of the started nodes to the lock file, for the next `graven dev`.
    pub(crate) fn note_started(&mut self, nodes: &BTreeMap<String, i32>) -> CliResult {
        let holder = Holder { pid: std::process::id(), nodes: nodes.clone() };
        let text = serde_json::to_string(&holder).map_err(|error| Failure::internal(error.to_string()))?;
        let mut write = || -> io::Result<()> {
            self.lock.rewind()?;
            self.lock.set_len(0)?;
            self.lock.write_all(text.as_bytes())
        };
        write().map_err(|error| cannot("write", &self.dir.join(LOCK_FILE), &error))
    }

    fn make(mut self, request: &Request) -> CliResult<Home> {
        let cluster = self.new_cluster(request)?;
        if let Err(failure) = self.record.write(&self.dir).and_then(|()| cluster.create().map_err(init::failure)) {
            // Leave no files if the cluster cannot be created, for example because of an invalid
            // --set.
            let _ = cluster.discard_interrupted();
            for name in [RECORD_FILE, LOCK_FILE] {
                let _ = fs::remove_file(self.dir.join(name));
            }
            return Err(failure);
        }

        self.complete()?;
        Ok(self)
    }

    fn new_cluster(&self, request: &Request) -> CliResult<NewCluster> {
        // Turns off TLS on the HTTP port, so that a newcomer's requests need no certificate. The
        // user's --set values come later, and so override these defaults.
        let mut settings = vec![Setting { key: "http.plain".to_owned(), value: true.into() }];
        settings.extend(owner_only::setting());
        settings.extend(request.settings.iter().cloned());
        Ok(NewCluster { dir: self.dir.clone(), nodes: self.record.new_nodes()?, settings })
    }

    /// Hides the cluster's files from git, unless the user has rules there, and records that they
    /// are complete.
    fn complete(&mut self) -> CliResult {
        let path = self.dir.join(IGNORE_FILE);
        let created = owner::create_new(&path, File::options().write(true).mode(0o644));
        match created.and_then(|mut file| file.write_all(b"*\n")) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(cannot("write", &path, &error)),
            _ => {}
        }

        self.record.complete = true;
        self.record.write(&self.dir)
    }

    fn check_request(&self, request: &Request) -> CliResult {
        let differs = |flag: &str, asked: u16, has: u16| {
            let dir = self.dir.display();
            Err(Failure::usage(format!(
                "{dir} was made with {flag} {has}, not {asked}; leave the flag out or choose another --dir"
            )))
        };
        match (request.nodes, request.base_port) {
            (Some(nodes), _) if nodes != self.record.nodes => return differs("--nodes", nodes, self.record.nodes),
            (_, Some(port)) if port != self.record.base_port => {
                return differs("--base-port", port, self.record.base_port);
            }
            _ => {}
        }

        Setting::check_zones(&request.settings, &self.record.new_nodes()?).map_err(init::failure)?;
        for index in 0..self.record.nodes {
            self.check_settings(&node_name(index), &self.config_file(index), &request.settings)?;
        }
        Ok(())
    }

    fn check_settings(&self, node: &str, file: &Path, settings: &[Setting]) -> CliResult {
        if settings.is_empty() {
            return Ok(());
        }
        let text = fs::read_to_string(file).map_err(|error| cannot("read", file, &error))?;
        let table: toml::Table = text_file::parse_toml(&text)
            .map_err(|(line, why)| Failure::config(format!("{}: line {line}: {why}", file.display())))?;

        for setting in settings {
            let Some(key) = setting.key_for(node) else { continue };
            let mut parts = key.split('.');
            let first = parts.next().and_then(|part| table.get(part));
            let found = parts.fold(first, |value, part| value.and_then(|value| value.get(part)));
            if found != Some(&setting.value) {
                let has = found.map_or_else(|| "not set".to_owned(), ToString::to_string);
                let option = if key == setting.key { format!("--set {key}") } else { format!("--zone {node}") };
                let message = format!(
                    "{option}={} contradicts {} ({has}); edit that file, or choose another --dir",
                    setting.value,
                    file.display()
                );
                return Err(Failure::usage(message));
            }
        }
        Ok(())
    }

    pub(crate) fn config_file(&self, index: u16) -> PathBuf {
        self.dir.join(node_name(index)).join("graven.toml")
    }

    /// A node's Kafka port. `None` if its configuration has no such port or cannot be read.
    pub(crate) fn kafka_port(&self, index: u16) -> Option<u16> {
        Some(NodeConfig::load(self.config_file(index)).ok()?.kafka.listen?.port())
    }

    /// A node's HTTP port. `None` if its configuration has no such port or cannot be read.
    pub(crate) fn http_port(&self, index: u16) -> Option<u16> {
        Some(NodeConfig::load(self.config_file(index)).ok()?.http.listen?.port())
    }

    pub(crate) fn client_file(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    /// The process id of the node, if it runs.
    pub(crate) fn running(&self, index: u16) -> Option<i32> {
        let config = NodeConfig::load(self.config_file(index)).ok()?;
        running_pid(&config.pid_file())
    }
}

/// The process id in a pid file, if that process is a running graven node.
fn running_pid(file: &Path) -> Option<i32> {
    let number: i32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    let alive = Pid::from_raw(number).is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH));
    // Check the process's command line, because after a reboot another program may have this
    // process id.
    let named = fs::read_to_string(format!("/proc/{number}/cmdline")).map_or(true, |line| line.contains("start"));
    (alive && named && !is_zombie(number)).then_some(number)
}

fn is_zombie(pid: i32) -> bool {
    ProcessStat::read(pid).is_some_and(|stat| stat.has_ended)
}

impl Record {
    /// The settings of a new cluster, with defaults filled in. Fails unless its ports are free.
    fn wanted(request: &Request) -> CliResult<Record> {
        Record::on_free_ports(request.nodes.unwrap_or(DEFAULT_NODES), request.base_port.unwrap_or(DEFAULT_BASE_PORT))
    }

    fn on_free_ports(nodes: u16, base_port: u16) -> CliResult<Record> {
        let last = u32::from(base_port) + u32::from(PORT_STEP) * u32::from(nodes.saturating_sub(1)) + 3;
        if base_port == 0 || last > u32::from(u16::MAX) {
            let message = format!("--base-port {base_port} leaves no room for the ports of {nodes} nodes");
            return Err(Failure::usage(message));
        }

        let record = Record { version: 1, nodes, base_port, complete: false };
        record.check_ports(|_| true, |index| vec![record.port(index) + 2, record.port(index) + 3])?;
        Ok(record)
    }

    /// The record of the cluster in `dir`, or `None` if a new cluster may be created there. Fails
    /// if the directory has other files.
    fn read(dir: &Path) -> CliResult<Option<Record>> {
        let foreign = |why: &str| {
            let dir = dir.display();
            Failure::usage(format!(
                "{dir} is not empty and was not made by `graven dev`{why}; choose another with --dir"
            ))
        };
        let names = entries(dir)?;
        if !names.iter().any(|name| name == RECORD_FILE) {
            let is_unused = names.iter().all(|name| name == IGNORE_FILE || (name == LOCK_FILE && has_own_lock(dir)));
            return if is_unused { Ok(None) } else { Err(foreign("")) };
        }

        let path = dir.join(RECORD_FILE);
        let bytes = fs::read(&path).map_err(|error| cannot("read", &path, &error))?;
        let record: Record =
            serde_json::from_slice(&bytes).map_err(|error| foreign(&format!(" ({RECORD_FILE}: {error})")))?;
        if record.version != 1 {
            let why = format!("made by a graven with version {} of this file", record.version);
            return Err(Failure::config(format!("{}: {why}; choose another --dir", path.display())));
        }
        Ok(Some(record))
    }

    fn write(&self, dir: &Path) -> CliResult {
        let path = dir.join(RECORD_FILE);
        let text = serde_json::to_string(self).map_err(|error| Failure::internal(error.to_string()))?;
        replace_file(&path, text.as_bytes(), 0o644).map_err(|error| cannot("write", &path, &error))
    }

    fn new_nodes(&self) -> CliResult<Vec<NewNode>> {
        let node = |index| NewNode::at(&node_name(index), &format!("127.0.0.1:{}", self.port(index)));
        (0..self.nodes).map(node).collect::<Result<_, _>>().map_err(Failure::usage)
    }

    /// The port on which a node listens for other nodes. The next three ports are for clients,
    /// HTTP and Kafka.
    pub(crate) fn port(&self, index: u16) -> u16 {
        self.base_port + PORT_STEP * index
    }

    /// Fails if a node that is about to start needs a port that is in use. `starts` selects those
    /// nodes by index, and `tcp` returns a node's ports for HTTP and Kafka.
    pub(crate) fn check_ports(&self, starts: impl Fn(u16) -> bool, tcp: impl Fn(u16) -> Vec<u16>) -> CliResult {
        let taken = |index, port: u16, protocol: &str, error: io::Error| {
            let node = node_name(index);
            let message =
                format!("port {port} ({protocol}, for {node}) is not free: {error}; choose others with --base-port");
            Failure::usage(message).with("port", port)
        };
        for index in (0..self.nodes).filter(|index| starts(*index)) {
            for port in [self.port(index), self.port(index) + 1] {
                UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| taken(index, port, "UDP", error))?;
            }
            for port in tcp(index) {
                TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| taken(index, port, "TCP", error))?;
            }
        }
        Ok(())
    }
}

/// Picks a random base port for a temporary cluster. All ports of its nodes are free at the time of
/// the call, but are not reserved.
pub(crate) fn free_base_port(nodes: u16) -> CliResult<u16> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let base_port = 20_000 + rand::random::<u16>() % 10_000;
        match Record::on_free_ports(nodes, base_port) {
            Err(_) if attempts < PORT_ATTEMPTS => {}
            checked => return checked.map(|_| base_port),
        }
    }
}

/// How many random base ports are tried. The first attempt nearly always works.
const PORT_ATTEMPTS: u32 = 20;

/// The name of the node with this zero-based index: `n1` for 0.
pub(crate) fn node_name(index: u16) -> String {
    format!("n{}", index + 1)
}

/// Whether the lock file in `dir` is that of a `graven dev` that had only just begun.
fn has_own_lock(dir: &Path) -> bool {
    let path = dir.join(LOCK_FILE);
    let is_own = |bytes: Vec<u8>| bytes.is_empty() || serde_json::from_slice::<Holder>(&bytes).is_ok();
    fs::symlink_metadata(&path).is_ok_and(|found| found.is_file()) && fs::read(&path).is_ok_and(is_own)
}

fn entries(dir: &Path) -> CliResult<Vec<String>> {
    match names_in(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|error| cannot("use", dir, &error)),
    }
}

fn cannot(what: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot {what} {}: {error}", path.display()))
}
