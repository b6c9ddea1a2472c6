//! Faults for a program that embeds nodes: the key-value service of the example `kv`.
//!
//! Its store is the only copy of old records, because the log keeps just a short tail. Each cluster
//! goes through a few rounds. A round has kills, a replaced member and a power cut, under clients
//! that put and get at random nodes. Then every member must answer, and the history of all calls
//! must be linearizable.

mod clients;
mod history;
#[path = "../../../../bin/examples/kv/service.rs"]
mod service;
#[path = "../../../../bin/examples/kv/store.rs"]
mod store;

use std::path::Path;
use std::process::Command;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use graven::init::Setting;
use serde::Serialize;

use self::clients::{Clients, Connection, KEYS};
use self::history::{Call, CallResult};
use super::device::Moment;
use super::events::Events;
use super::nodes::{self, Nodes, name};
use super::storm::Stop;
use super::virtual_disks::{FileSystem, VirtualDisks};
use super::wires::{self, Wires};
use super::{Settings, scratch, skip, start_watchdog, words, wrong};
use crate::rng::Rng;

const VOTERS: u64 = 3;
/// Rounds of one cluster. Each needs a spare node, whose disk is made in advance.
const ROUNDS: u64 = 3;
const CLIENTS: usize = 6;
const KILLS_PER_ROUND: usize = 3;
/// Puts between two faults. The most of them fill several times the tail that the log keeps.
const PUTS: std::ops::Range<u64> = 20..600;
const NODE_SETTINGS: [&str; 3] = ["wal.segment_bytes=128K", "snapshot.keep_bytes=128K", "limits.direct_appends=false"];
/// How long any step may take on a slow machine.
const PATIENCE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);

/// The result of a run, printed as one line of JSON.
#[derive(Debug, Clone, Default, Serialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Report {
    pub seed: u64,
    pub kills: u64,
    pub power_cuts: u64,
    pub replaced_members: u64,
    /// Stores that were replaced by the state of another node.
    pub restored_states: u64,
    pub puts_ok: u64,
    pub puts_unknown: u64,
    pub gets: u64,
    pub violations: Vec<String>,
}

/// Runs rounds until the time is up, and at least one. Returns `None` if `asked` ended the run.
///
/// # Errors
/// The run could not begin; why, in a sentence.
pub fn run(settings: &Settings, asked: &AtomicBool) -> Result<Option<Report>, String> {
    let home = scratch::Home::open(settings.dir.as_deref())?;
    let _watchdog = start_watchdog(settings, home.path());
    let events = Events::open(home.path())?;
    events.tell(&format!("seed {}, in {}", settings.seed, home.path().display()));

    let mut run = Run {
        events: &events,
        asked,
        rng: Rng::new(settings.seed),
        end: Instant::now() + settings.time,
        has_namespaces: settings.namespaces,
        report: Report { seed: settings.seed, ..Report::default() },
    };
    let ended = run.clusters(&home.path().join("cluster"));

    let mut report = run.report;
    if let Err(Stop::Violation(violation)) = &ended {
        report.violations.push(words(violation));
        eprintln!("the last events:\n{}\neverything is kept in {}", events.last(), home.path().display());
        home.keep();
        return Ok(Some(report));
    }

    home.remove();
    match ended {
        Err(Stop::Unable(why)) => Err(why),
        ended => Ok(ended.ok().map(|()| report)),
    }
}

/// The main function of a node's process.
///
/// # Errors
/// The node did not start, or had to stop; why, in a sentence.
pub fn serve(config: &Path, parent: u32) -> Result<(), String> {
    let config = nodes::prepare_process(config, parent)?;
    let runtime = tokio::runtime::Runtime::new().map_err(|cause| cause.to_string())?;
    runtime.block_on(service::run(config, std::future::pending())).map_err(|cause| cause.to_string())
}

struct Run<'a> {
    events: &'a Events,
    asked: &'a AtomicBool,
    rng: Rng,
    end: Instant,
    has_namespaces: bool,
    report: Report,
}

struct Cluster {
    /// Is dropped before `disks`, which no process may use then.
    nodes: Nodes,
    /// `None` if this machine has no virtual disks.
    disks: Option<VirtualDisks>,
    members: Vec<u64>,
}

impl Cluster {
    fn port(&self, node: u64) -> u16 {
        let address = self.nodes.wires.address(node);
        address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).map_or(0, |port| port + 3)
    }

    fn ask(&self, node: u64, request: &str) -> Option<String> {
        let answer = Connection::open(self.port(node)).ok()?.ask(request).ok()?;
        answer.strip_prefix("ok").map(|answer| answer.trim().to_owned())
    }
}

impl Run<'_> {
    fn clusters(&mut self, dir: &Path) -> Result<(), Stop> {
        loop {
            let mut cluster = self.create(dir).map_err(Stop::Unable)?;
            let ended = self.rounds(&mut cluster);
            self.report.restored_states += cluster.nodes.count_logged("from another node's snapshot");
            drop(cluster);

            ended?;
            std::fs::remove_dir_all(dir).map_err(|cause| Stop::Unable(cause.to_string()))?;
            if Instant::now() >= self.end {
                return Ok(());
            }
        }
    }

    fn create(&mut self, dir: &Path) -> Result<Cluster, String> {
        std::fs::create_dir(dir).map_err(|cause| cause.to_string())?;
        if self.has_namespaces {
            wires::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        }

        let wires = Wires::loopback(VOTERS + ROUNDS, || self.rng.draw())?;
        let settings = NODE_SETTINGS.into_iter().map(Setting::parse).collect::<Result<_, _>>()?;
        let mut nodes = Nodes::create_with(&dir.join("nodes"), VOTERS, wires, settings)?;
        nodes.subcommand = "kv";
        (0..ROUNDS).try_for_each(|_| nodes.add_spare())?;

        let disks = match self.make_disks(dir) {
            Ok(mut disks) => disks.take_over(&nodes.data_dirs()).map(|()| Some(disks))?,
            Err(why) => skip("power cuts", &why).map(|()| None)?,
        };
        Ok(Cluster { nodes, disks, members: Vec::from_iter(1..=VOTERS) })
    }

    fn make_disks(&mut self, dir: &Path) -> Result<VirtualDisks, String> {
        if !self.has_namespaces {
            return Err("this run has no namespaces".to_owned());
        }
        VirtualDisks::create(&dir.join("disks"), (VOTERS + ROUNDS) as usize, FileSystem::Ext4, None, self.rng.fork())
    }

    fn rounds(&mut self, cluster: &mut Cluster) -> Result<(), Stop> {
        let clients = Clients::default();
        let mut calls = Vec::new();
        start_members(cluster)?;

        for spare in (VOTERS + 1..).take(ROUNDS as usize) {
            calls.extend(self.round(cluster, &clients, spare)?);
            start_members(cluster)?;
            calls.extend(self.read_everywhere(cluster, &clients)?);
            history::check(&calls).map_err(Stop::Violation)?;
            if Instant::now() >= self.end {
                break;
            }
        }

        for call in calls {
            match call.result {
                CallResult::Put { .. } => self.report.puts_ok += 1,
                CallResult::UnknownPut { .. } => self.report.puts_unknown += 1,
                CallResult::Get { .. } => self.report.gets += 1,
            }
        }
        Ok(())
    }

    /// Injects the faults of one round, which ends with all nodes down. Returns the clients' calls.
    fn round(&mut self, cluster: &mut Cluster, clients: &Clients, spare: u64) -> Result<Vec<Call>, Stop> {
        // Clients also ask the spare node before it is a member, and the node that it replaces.
        let ports = cluster.members.iter().chain([&spare]).map(|node| cluster.port(*node)).collect();
        *clients.ports.lock().unwrap_or_else(PoisonError::into_inner) = ports;
        clients.must_stop.store(false, Ordering::Relaxed);

        std::thread::scope(|scope| {
            let rngs = Vec::from_iter(std::iter::repeat_with(|| self.rng.fork()).take(CLIENTS));
            let threads = Vec::from_iter(rngs.into_iter().map(|rng| scope.spawn(|| clients.run(rng))));

            let faults = self.faults(cluster, clients, spare);
            let cut_at = clients.now();
            let cut = faults.and_then(|()| self.cut_power(cluster));
            clients.must_stop.store(true, Ordering::Relaxed);

            let calls = threads.into_iter().flat_map(|thread| thread.join().expect("a client does not panic"));
            let calls = calls.filter_map(|call| call.cut_at(cut_at)).collect();
            cut.map(|()| calls)
        })
    }

    fn faults(&mut self, cluster: &mut Cluster, clients: &Clients, spare: u64) -> Result<(), Stop> {
        for _ in 0..KILLS_PER_ROUND {
            self.load(cluster, clients)?;
            let node = self.any_member(cluster);
            self.kill(cluster, node)?;
            self.load(cluster, clients)?;
            cluster.nodes.start(node).map_err(broken)?;
        }
        self.replace_member(cluster, spare)?;
        self.load(cluster, clients)
    }

    fn replace_member(&mut self, cluster: &mut Cluster, new: u64) -> Result<(), Stop> {
        let old = self.any_member(cluster);
        cluster.members.retain(|node| *node != old);
        cluster.nodes.leaving = Some(old);
        let is_dead = self.rng.chance(500);
        if is_dead {
            self.kill(cluster, old)?;
        }

        cluster.nodes.start(new).map_err(broken)?;
        let member = self.wait(cluster, "the new node does not start", |cluster| cluster.ask(new, "member"))?;
        let request = format!("replace {} {member}", name(old));
        let asked = self.any_member(cluster);

        // The first request adds the new node, which is then killed while it may fetch the state.
        if cluster.ask(asked, &request).is_none() && self.rng.chance(500) {
            std::thread::sleep(Duration::from_millis(self.rng.below(1500)));
            self.kill(cluster, new)?;
            cluster.nodes.start(new).map_err(broken)?;
        }
        self.wait(cluster, "the member is not replaced", |cluster| cluster.ask(asked, &request))?;

        self.events.tell(&format!("n{new} has replaced n{old}"));
        self.report.replaced_members += 1;
        cluster.members.push(new);
        if is_dead { Ok(()) } else { self.kill(cluster, old) }
    }

    /// Without virtual disks, only kills all nodes.
    fn cut_power(&mut self, cluster: &mut Cluster) -> Result<(), Stop> {
        if let Some(disks) = &mut cluster.disks {
            disks.cut_power(Moment::Now, || ()).map_err(broken)?;
        }
        cluster.nodes.up().into_iter().try_for_each(|node| cluster.nodes.kill(node)).map_err(broken)?;

        if let Some(disks) = &mut cluster.disks {
            disks.restart().map_err(broken)?;
            self.events.tell("power cut");
            self.report.power_cuts += 1;
        }
        Ok(())
    }

    fn read_everywhere(&self, cluster: &mut Cluster, clients: &Clients) -> Result<Vec<Call>, Stop> {
        let mut calls = Vec::new();
        for node in cluster.members.clone() {
            let read = |cluster: &Cluster| {
                let mut connection = Connection::open(cluster.port(node)).ok()?;
                (0..KEYS).map(|key| clients.get(&mut connection, key)).collect::<Option<Vec<Call>>>()
            };
            calls.extend(self.wait(cluster, &format!("n{node} answers no read"), read)?);
        }
        Ok(calls)
    }

    fn kill(&mut self, cluster: &mut Cluster, node: u64) -> Result<(), Stop> {
        self.events.tell(&format!("n{node} is killed"));
        self.report.kills += 1;
        cluster.nodes.kill(node).map_err(broken)
    }

    fn any_member(&mut self, cluster: &Cluster) -> u64 {
        cluster.members[self.rng.below(cluster.members.len() as u64) as usize]
    }

    /// Waits until a random number of further puts is acknowledged.
    fn load(&mut self, cluster: &mut Cluster, clients: &Clients) -> Result<(), Stop> {
        let goal = clients.puts.load(Ordering::Relaxed) + self.rng.between(PUTS.start, PUTS.end);
        self.wait(cluster, "too few puts succeed", |_| (clients.puts.load(Ordering::Relaxed) >= goal).then_some(()))
    }

    /// Repeats `attempt` until it succeeds, and checks meanwhile that no node has exited.
    fn wait<T>(&self, cluster: &mut Cluster, late: &str, attempt: impl Fn(&Cluster) -> Option<T>) -> Result<T, Stop> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            cluster.nodes.check().map_err(broken)?;
            if self.asked.load(Ordering::Relaxed) {
                return Err(Stop::Asked);
            }
            if let Some(result) = attempt(cluster) {
                return Ok(result);
            }
            if Instant::now() > deadline {
                return Err(wrong("liveness", format!("{late} within {} s", PATIENCE.as_secs())));
            }
            std::thread::sleep(POLL);
        }
    }
}

fn start_members(cluster: &mut Cluster) -> Result<(), Stop> {
    cluster.members.iter().try_for_each(|node| cluster.nodes.start(*node)).map_err(broken)
}

fn broken(detail: String) -> Stop {
    wrong("process", detail)
}
