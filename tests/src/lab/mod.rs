//! The Raft labs of MIT 6.5840, with the real replica and log in the simulator's cluster and under
//! all of its checkers.
//!
//! A lab disconnects, crashes and restarts servers, sends commands to leaders, and compares the
//! commands that each server has applied.
//!
//! | in the labs | here |
//! |---|---|
//! | a command | an append of one record without a session |
//! | its index, from 1 | the record's offset, from 0; control entries take none |
//! | applied by a server | delivered to its subscribers: committed, and synced on its disk |
//! | a crashed server | half of the crashes lose power, and with it unsynced sectors |
//!
//! See [`traffic`] for the network and its counters.
//!
//! Time is simulated. Pauses and limits are those of the labs, which allow elections of up to a
//! second. Elections take 150 to 300 ms here, so some tests have tighter limits.
//!
//! `GRAVEN_LAB_SEED=N cargo test -p graven-tests --test labs NAME` runs one seed alone, and
//! `GRAVEN_LAB_TRACE=1` prints its trace. `GRAVEN_LONG=1` runs many more seeds.

mod applied;
pub mod task;
pub mod traffic;

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_replica::{Answer, Rejection, View};
use graven_test_support::is_long;

use crate::check::{Checked, Violation, violated};
use crate::cluster::{Cluster, Event};
use crate::profile::Profile;
use crate::rng::Rng;
use crate::trace::{Trace, TraceTo};
use applied::Applied;
use task::Task;
use traffic::Traffic;

/// One millisecond, in simulated microseconds.
pub const MS: u64 = 1_000;
/// The labs' limit for an election. Elections here take a third of it.
pub const ELECTION_US: u64 = 1_000 * MS;
/// The limit for a whole test.
pub const LIMIT_US: u64 = 120_000 * MS;
/// Deadline for all servers to have the same log at the end.
const SETTLE_US: u64 = 10_000 * MS;
/// Longest time until a node learns that a lane is cut: the labs' "long delays".
const LANE_NEWS_US: u64 = 7_000 * MS;

/// The cluster of a lab.
pub struct Lab {
    cluster: Cluster,
    servers: u64,
    rng: Rng,
    applied: Vec<Applied>,
    tasks: Vec<Task>,
    next_command: u64,
}

/// The timeouts of the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// The defaults: heartbeats every 50 ms, elections after 150 to 300 ms.
    Default,
    /// The defaults, with append and window sizes that are drawn for each process and mostly tiny.
    /// Entries are sent one by one, so that a leader can crash with any part of its log on a
    /// majority.
    TinyWindows,
    /// Those of the labs: ten heartbeats a second, and elections after less than two seconds.
    /// Needed for replies that take up to 2.2 s: shorter timeouts end most elections and
    /// leaderships there.
    OfTheLabs,
}

impl Pace {
    fn configure(self) -> Option<fn(&mut graven_raft::Config)> {
        match self {
            Pace::Default => Some(|_| {}),
            Pace::TinyWindows => None,
            Pace::OfTheLabs => Some(|raft| (raft.heartbeat_us, raft.election_us) = (100 * MS, 800 * MS)),
        }
    }
}

/// An accepted command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// The term of the leader that accepted it.
    pub term: u64,
    request: u64,
}

impl Lab {
    /// Starts and connects the servers of `setting`.
    ///
    /// # Errors
    /// The violated property.
    pub fn new(seed: u64, setting: Setting, trace: TraceTo) -> Result<Lab, Violation> {
        let Setting { servers, reliable, pace, states, .. } = setting;
        let mut rng = Rng::new(seed);
        let profile = Profile { states, ..Profile::CALM };
        let mut cluster = Cluster::idle(rng.draw(), servers, profile, Trace::new(trace));
        let mut traffic = Traffic::new(rng.fork());
        traffic.set_reliable(reliable);
        cluster.network.traffic = Some(traffic);
        // Segments and ring are small in every setting.
        cluster.nodes.iter_mut().for_each(|node| node.configure = pace.configure());
        let applied = (0..=servers).map(|_| Applied::default()).collect();
        let mut lab = Lab { cluster, servers, rng, applied, tasks: Vec::new(), next_command: 0 };
        lab.sleep(MS)?;
        Ok(lab)
    }

    /// The number of servers. Their ids start at 1.
    #[must_use]
    pub fn servers(&self) -> u64 {
        self.servers
    }

    /// The server `steps` after `server`; the first one follows the last.
    #[must_use]
    pub fn after(&self, server: u64, steps: u64) -> u64 {
        (server - 1 + steps) % self.servers + 1
    }

    /// The random number generator of the test.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// A random server.
    pub fn any(&mut self) -> u64 {
        self.rng.between(1, self.servers + 1)
    }

    /// A new, unique command.
    pub fn command(&mut self) -> Bytes {
        self.next_command += 1;
        format!("{}.{:016x}", self.next_command, self.rng.draw()).into()
    }

    /// A new command of `len` bytes.
    pub fn long_command(&mut self, len: usize) -> Bytes {
        let mut bytes = self.command().to_vec();
        while bytes.len() < len {
            bytes.push(b'a' + self.rng.below(26) as u8);
        }
        bytes.into()
    }

    /// Simulated time since the start, in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.cluster.now_us
    }

    /// The network of the lab.
    ///
    /// # Panics
    /// Never: a lab always has one.
    pub fn traffic(&mut self) -> &mut Traffic {
        let Some(traffic) = &mut self.cluster.network.traffic else { unreachable!("a lab has its own network") };
        traffic
    }

    /// Advances the simulated time by `us`, and runs background tasks meanwhile.
    ///
    /// # Errors
    /// The violated property.
    pub fn sleep(&mut self, us: u64) -> Checked {
        let until = self.now_us() + us;
        loop {
            let wake = self.tasks.iter().map(Task::wakes_at).min().unwrap_or(until).min(until);
            self.run_until(wake)?;
            let now = self.now_us();
            for mut task in std::mem::take(&mut self.tasks) {
                if task.wakes_at() > now || !task.go_on(self)? {
                    self.tasks.push(task);
                }
            }
            if now >= until {
                return Ok(());
            }
        }
    }

    fn run_until(&mut self, at: u64) -> Checked {
        self.cluster.schedule(at, Event::Wake);
        while self.now_us() < at {
            self.cluster.step()?;
        }
        Ok(())
    }

    /// Starts a background task.
    pub fn spawn(&mut self, task: Task) {
        self.tasks.push(task);
    }

    /// Waits for all background tasks.
    ///
    /// # Errors
    /// The violated property.
    pub fn join(&mut self) -> Checked {
        while !self.tasks.is_empty() {
            self.sleep(20 * MS)?;
        }
        Ok(())
    }

    /// Whether the process of `server` is up.
    #[must_use]
    pub fn is_up(&self, server: u64) -> bool {
        self.cluster.replica(server).is_some()
    }

    /// Whether `server` is up and connected.
    pub fn is_live(&mut self, server: u64) -> bool {
        self.is_up(server) && self.traffic().is_connected(server)
    }

    /// The view of `server`, while it is up.
    #[must_use]
    pub fn view(&self, server: u64) -> Option<View> {
        Some(self.cluster.replica(server)?.view())
    }

    /// Whether `server` is up and believes that it leads.
    #[must_use]
    pub fn leads(&self, server: u64) -> bool {
        self.cluster.replica(server).is_some_and(graven_replica::Replica::leads)
    }

    /// Cuts `server` off from all others. Some of them learn of the cut lane, soon or much later.
    pub fn disconnect(&mut self, server: u64) {
        self.traffic().set_connected(server, false);
        self.tell_lanes(server, false);
    }

    /// Connects `server` to all connected servers.
    pub fn connect(&mut self, server: u64) {
        self.traffic().set_connected(server, true);
        self.tell_lanes(server, true);
    }

    /// Reports damage in the log of `server` to it. Nothing repairs the damage.
    ///
    /// # Errors
    /// The violated property.
    pub fn damage(&mut self, server: u64) -> Checked {
        let life = self.cluster.node(server).life;
        self.cluster.input_of(server, life, |replica, now| replica.note_damage(now, true))
    }

    /// Delays all messages to the current process of `server` by `lag_us`.
    pub fn slow_down(&mut self, server: u64, lag_us: u64) {
        if let Some(process) = &mut self.cluster.node_mut(server).process {
            process.lag_us = Some(lag_us);
        }
    }

    fn tell_lanes(&mut self, server: u64, stands: bool) {
        for other in (1..=self.servers).filter(|other| *other != server) {
            for (node, peer) in [(server, other), (other, server)] {
                if self.rng.chance(500) {
                    let at = self.now_us() + if stands { 0 } else { self.rng.below(LANE_NEWS_US) };
                    let life = self.cluster.node(node).life;
                    self.cluster.schedule(at, Event::Lane { node, life, peer, stands });
                }
            }
        }
    }

    /// Crashes `server`; half of the time its disk loses power too.
    pub fn shut_down(&mut self, server: u64) {
        let power = self.rng.chance(500);
        self.cluster.stop(server, power);
        self.traffic().set_connected(server, false);
    }

    /// Starts `server` on its disk and connects it.
    ///
    /// # Errors
    /// The violated property, for example if its log does not open.
    pub fn restart(&mut self, server: u64) -> Checked {
        self.cluster.schedule(self.cluster.now_us, Event::Start { node: server });
        self.run_until(self.now_us() + 10)?;
        self.traffic().set_connected(server, true);
        Ok(())
    }

    /// Sends `command` to `server`, connected or not. `None` if it is down or does not lead.
    ///
    /// # Errors
    /// The violated property.
    pub fn start(&mut self, server: u64, command: &Bytes) -> Result<Option<Started>, Violation> {
        let Some(view) = self.view(server) else { return Ok(None) };
        let mut builder = GroupBuilder::new();
        if let Err(error) = builder.push(&[], command) {
            return Err(Violation { property: "lab", detail: format!("invalid command: {error}") });
        }
        let request = self.cluster.append_from_outside(server, builder.finish(GroupHeaderSpec::default()))?;
        if let Some(Err(Rejection::NotLeader { .. })) = self.cluster.answered.get(&request) {
            return Ok(None);
        }
        Ok(Some(Started { term: view.term.0, request }))
    }

    /// The answer to `started`, if it has arrived.
    #[must_use]
    pub fn answer(&self, started: Started) -> Option<Result<Answer, Rejection>> {
        self.cluster.answered.get(&started.request).cloned()
    }

    /// Waits for a leader among the live servers: ten checks in about five seconds.
    ///
    /// # Errors
    /// There is no leader, or a term has two.
    pub fn check_one_leader(&mut self) -> Result<u64, Violation> {
        for _ in 0..10 {
            let pause = self.rng.between(450, 550) * MS;
            self.sleep(pause)?;
            let mut leaders: Vec<(u64, u64)> = Vec::new();
            for server in (1..=self.servers).filter(|server| self.leads(*server)).collect::<Vec<_>>() {
                if self.is_live(server)
                    && let Some(view) = self.view(server)
                {
                    leaders.push((view.term.0, server));
                }
            }
            leaders.sort_unstable();
            if let Some(pair) = leaders.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                let detail = format!("term {} is led by {} and {}", pair[0].0, pair[0].1, pair[1].1);
                return Err(Violation { property: "one leader", detail });
            }
            if let Some((_, leader)) = leaders.last() {
                return Ok(*leader);
            }
        }
        Err(Violation { property: "one leader", detail: "there is none".into() })
    }

    /// Checks that no live server leads.
    ///
    /// # Errors
    /// One leads.
    pub fn check_no_leader(&mut self) -> Checked {
        for server in 1..=self.servers {
            if self.is_live(server) && self.leads(server) {
                return violated("no leader", format!("server {server} leads"));
            }
        }
        Ok(())
    }

    /// The common term of all live servers.
    ///
    /// # Errors
    /// Their terms differ.
    pub fn check_terms(&mut self) -> Result<u64, Violation> {
        let live: Vec<u64> = (1..=self.servers).filter(|server| self.is_live(*server)).collect();
        let terms: Vec<u64> = live.iter().filter_map(|server| Some(self.view(*server)?.term.0)).collect();
        match terms.first() {
            Some(first) if terms.iter().all(|term| term == first) => Ok(*first),
            _ => Err(Violation { property: "terms", detail: format!("servers {live:?} are in terms {terms:?}") }),
        }
    }

    /// The command at `offset`, and the number of running servers that have applied it.
    ///
    /// # Errors
    /// They applied different commands.
    pub fn committed_at(&mut self, offset: u64) -> Result<(u64, Option<Bytes>), Violation> {
        let (mut count, mut found) = (0, None::<Bytes>);
        for server in 1..=self.servers {
            let Some(process) = &self.cluster.node(server).process else { continue };
            let node = self.cluster.node(server);
            let state = (node.states.newest.0, self.cluster.checkers_log());
            let applied = &mut self.applied[server as usize];
            applied.catch_up(server, node.life, process, state)?;
            let Some(command) = applied.at(offset) else { continue };
            if found.as_ref().is_some_and(|found| found != command) {
                let detail = format!("server {server} applied another command at {offset} than other servers");
                return Err(Violation { property: "agreement", detail });
            }
            count += 1;
            found = Some(command.clone());
        }
        Ok((count, found))
    }

    /// The offset of `command`, and the number of running servers that have applied it.
    ///
    /// # Errors
    /// Servers applied different commands at that offset.
    pub fn find(&mut self, command: &Bytes) -> Result<Option<(u64, u64)>, Violation> {
        for server in 1..=self.servers {
            let Some(process) = &self.cluster.node(server).process else { continue };
            let node = self.cluster.node(server);
            let state = (node.states.newest.0, self.cluster.checkers_log());
            let applied = &mut self.applied[server as usize];
            applied.catch_up(server, node.life, process, state)?;
            if let Some(offset) = applied.offset_of(command) {
                return Ok(Some((offset, self.committed_at(offset)?.0)));
            }
        }
        Ok(None)
    }

    /// The offset of `command` in the durable log of `server`, committed or not.
    #[must_use]
    pub fn written(&self, server: u64, command: &Bytes) -> Option<u64> {
        let process = self.cluster.node(server).process.as_ref()?;
        let view = process.replica.view();
        (1..=view.last_index).rev().find_map(|index| {
            let frame = process.reader.frame(index).ok()?;
            let mut records = frame.records().filter_map(Result::ok);
            records.find(|(_, record)| record.payload() == *command).map(|(offset, _)| offset)
        })
    }

    /// Sends `command` to the leader, and waits until `expected` servers have applied it, for at
    /// most ten seconds. With `retry` the command is repeated after two seconds. Returns its
    /// offset.
    ///
    /// # Errors
    /// There was no agreement in time, or a property is violated.
    pub fn one(&mut self, command: &Bytes, expected: u64, retry: bool) -> Result<u64, Violation> {
        let mut agreement = task::Agreement::new(self, command.clone(), expected, retry);
        loop {
            if let Some(offset) = agreement.go_on(self)? {
                return Ok(offset);
            }
            self.sleep(agreement.wakes_at() - self.now_us())?;
        }
    }

    /// [`Lab::one`] with a new command.
    ///
    /// # Errors
    /// See [`Lab::one`].
    pub fn agree(&mut self, expected: u64, retry: bool) -> Result<u64, Violation> {
        let command = self.command();
        self.one(&command, expected, retry)
    }

    /// Waits until `expected` servers have applied a command at `offset`, and returns it. `None` if
    /// a server first reaches a higher term than `term`.
    ///
    /// # Errors
    /// It takes more than 25 s.
    pub fn wait(&mut self, offset: u64, expected: u64, term: Option<u64>) -> Result<Option<Bytes>, Violation> {
        let began = self.now_us();
        let mut pause = 10 * MS;
        loop {
            let (count, found) = self.committed_at(offset)?;
            if count >= expected {
                return Ok(found);
            }
            if self.now_us() - began > 25_000 * MS {
                let detail = format!("{count} servers applied a command at {offset}, {expected} should");
                return Err(Violation { property: "agreement", detail });
            }
            self.sleep(pause)?;
            pause = (pause * 2).min(1_000 * MS);
            let past = |server| self.view(server).is_some_and(|view| Some(view.term.0) > term);
            if term.is_some() && (1..=self.servers).any(past) {
                return Ok(None);
            }
        }
    }

    /// Number of saved snapshots, of trims after a snapshot, and of installed checkpoints.
    #[must_use]
    pub fn snapshots(&self) -> (u64, u64, u64) {
        let stats = &self.cluster.stats;
        (stats.states, stats.releases, stats.installs)
    }

    /// Number of restarted checkpoint transfers.
    #[must_use]
    pub fn started_over(&self) -> u64 {
        self.cluster.stats.started_over
    }

    /// Checks that no server has applied a command at `offset`.
    ///
    /// # Errors
    /// One has.
    pub fn check_no_agreement(&mut self, offset: u64) -> Checked {
        match self.committed_at(offset)? {
            (0, _) => Ok(()),
            (count, _) => violated("no agreement", format!("{count} servers applied a command at {offset}")),
        }
    }

    /// Checks that `found` is `wanted`.
    ///
    /// # Errors
    /// It differs.
    pub fn check_equal<T: PartialEq + std::fmt::Debug>(what: &'static str, found: T, wanted: T) -> Checked {
        if found == wanted { Ok(()) } else { violated(what, format!("found {found:?}, wanted {wanted:?}")) }
    }

    /// Ends a test. Checks its time limit, and that all servers have the same log, also in their
    /// files, once they are up and connected.
    fn finish(&mut self) -> Checked {
        if self.now_us() > LIMIT_US {
            return violated("limit", format!("took {} ms, the limit is {} ms", self.now_us() / MS, LIMIT_US / MS));
        }
        self.join()?;
        self.traffic().set_reliable(true);
        self.traffic().set_long_reordering(false);
        for server in 1..=self.servers {
            if !self.is_up(server) {
                self.restart(server)?;
            }
            self.connect(server);
        }
        let command = self.command();
        let offset = self.one(&command, self.servers, true)?;
        let began = self.now_us();
        while (1..=self.servers).any(|server| self.view(server).is_none_or(|view| view.next_offset <= offset)) {
            if self.now_us() - began > SETTLE_US {
                return violated("liveness", "not all servers show the last record".into());
            }
            self.sleep(20 * MS)?;
        }
        self.cluster.read_back()
    }
}

/// Resource usage of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Spent {
    /// Simulated time, in milliseconds.
    pub ms: u64,
    /// Number of requests sent by servers.
    pub requests: u64,
    /// Number of bytes sent by servers.
    pub bytes: u64,
    /// Number of committed records.
    pub records: u64,
}

/// The cluster of a test, and its number of seeds.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Number of servers.
    pub servers: u64,
    /// Whether the network is reliable at first.
    pub reliable: bool,
    /// The timeouts of the servers.
    pub pace: Pace,
    /// Number of records between two snapshots of each server, which trim the log; 0 for none.
    pub states: u64,
    /// Number of seeds with the feature `all-tests`. Without it, one seed runs.
    pub seeds: u64,
}

/// Runs one lab test with the seeds of `setting`, twenty times as many under `GRAVEN_LONG=1`, or
/// the one in `GRAVEN_LAB_SEED`. Prints the maximum usage of each resource.
///
/// # Panics
/// If a property is violated. The message contains the seed and the command that runs it alone.
pub fn run(name: &str, setting: Setting, test: fn(&mut Lab) -> Checked) {
    let smoke = if cfg!(feature = "all-tests") { setting.seeds } else { 1 };
    let alone = std::env::var("GRAVEN_LAB_SEED").ok().and_then(|seed| seed.parse().ok());
    let times = if is_long() { 20 } else { 1 };
    let seeds = alone.map_or(0..smoke * times, |seed: u64| seed..seed + 1);
    let told = alone.is_some() && std::env::var_os("GRAVEN_LAB_TRACE").is_some();
    let trace = if told { TraceTo::Output } else { TraceTo::Nothing };
    let (mut most, count) = (Spent::default(), seeds.end - seeds.start);
    for seed in seeds {
        match run_seed(seed, setting, trace, test) {
            Ok(spent) => {
                most.ms = most.ms.max(spent.ms);
                most.requests = most.requests.max(spent.requests);
                most.bytes = most.bytes.max(spent.bytes);
                most.records = most.records.max(spent.records);
            }
            Err(Violation { property, detail }) => panic!(
                "{name}, seed {seed}: {property} does not hold: {detail}\n\
                 run it alone: GRAVEN_LAB_SEED={seed} GRAVEN_LAB_TRACE=1 cargo test -p graven-tests {name} -- --nocapture"
            ),
        }
    }
    println!("{name}: {count} seeds, at most {most:?}");
}

/// Runs one seed. A panic counts as a violation.
fn run_seed(seed: u64, setting: Setting, trace: TraceTo, test: fn(&mut Lab) -> Checked) -> Result<Spent, Violation> {
    let ended = catch_unwind(AssertUnwindSafe(|| run_lab(seed, setting, trace, test)));
    ended.unwrap_or_else(|panic| Err(Violation { property: "invariant", detail: crate::words_of(panic.as_ref()) }))
}

fn run_lab(seed: u64, setting: Setting, trace: TraceTo, test: fn(&mut Lab) -> Checked) -> Result<Spent, Violation> {
    let mut lab = Lab::new(seed, setting, trace)?;
    test(&mut lab)?;
    let spent = Spent {
        ms: lab.now_us() / MS,
        requests: lab.traffic().total_requests(),
        bytes: lab.traffic().total_bytes(),
        records: lab.cluster.committed_records(),
    };
    lab.finish()?;
    Ok(spent)
}
