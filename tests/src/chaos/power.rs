//! Power cuts: all nodes of a cluster lose at the same moment everything that is not on their
//! disks.
//!
//! The cluster runs on [virtual disks](super::virtual_disks), under the usual clients. A power cut
//! has these steps:
//!
//! 1. The journal marks the moment. Appends acknowledged before the mark, and records read before
//!    it, must survive.
//! 2. The disks are copied while nodes and clients work. Appends acknowledged after the mark may be
//!    lost, so the journal treats them as unknown.
//! 3. The nodes are killed, the clients end, and the copy replaces the disks.
//! 4. The nodes start. An append must be acknowledged, every node must return the whole log, with
//!    the same bytes as before the cut, and the history of all calls since the cluster was made
//!    must hold.
//!
//! A cluster gets `CUTS` such cuts, each on the disks that the last one left. Then its nodes end,
//! and their files are compared.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::clients::ClientContext;
use super::events::Events;
use super::history;
use super::nodes::Nodes;
use super::session::Session;
use super::storm::{PROGRESS, Stop};
use super::virtual_disks::{FileSystem, VirtualDisks};
use super::wires::{self, Wires};
use super::{files, wrong};
use crate::rng::Rng;

/// Nodes of a cluster. More nodes would only be slower, because all share one real disk.
const NODES: u64 = 3;
/// Power cuts of one cluster. With more, the log that is read after each cut would grow long.
const CUTS: u64 = 3;
/// Time of load before a cut, in milliseconds: long enough to fill some segments.
const LOAD_MS: std::ops::Range<u64> = 100..2_500;
/// Time between the start of the nodes and a cut during recovery, in milliseconds.
const RECOVERY_MS: std::ops::Range<u64> = 0..700;
/// Out of a thousand cuts, this many are followed by another one during recovery.
const RECOVERY_CUTS: u64 = 300;
/// Polling interval for the nodes' processes.
const TICK: Duration = Duration::from_millis(5);

const NO_MKFS: &str = "there is neither mkfs.ext4 nor mkfs.xfs";

/// Cuts the power of new clusters.
pub struct PowerCuts<'a> {
    /// The directory for the files of a cluster.
    directory: PathBuf,
    events: &'a Events,
    /// Whether the run is to end early.
    asked: &'a dyn Fn() -> bool,
    /// Power cuts so far, with those during recovery.
    pub done: u64,
}

impl<'a> PowerCuts<'a> {
    /// Clusters are made in `directory`, which must not exist.
    #[must_use]
    pub fn new(directory: &Path, events: &'a Events, asked: &'a dyn Fn() -> bool) -> PowerCuts<'a> {
        PowerCuts { directory: directory.to_owned(), events, asked, done: 0 }
    }

    /// Cuts the power `cuts` times, and a few times more during recovery.
    ///
    /// # Errors
    /// [`Stop::Unable`]: this machine does not support power cuts.
    pub fn run(&mut self, cuts: u64, rng: &mut Rng) -> Result<(), Stop> {
        let mut left = cuts;
        let mut turn = rng.below(2) as usize;
        let systems = FileSystem::available();
        while left > 0 {
            let system = *systems.get(turn % systems.len().max(1)).ok_or_else(|| Stop::Unable(NO_MKFS.to_owned()))?;
            let cuts = left.min(CUTS);
            self.events.tell(&format!("{cuts} power cuts, on {}", system.name()));
            let (nodes, mut disks) = self.make_cluster(system, rng).map_err(Stop::Unable)?;
            let context = ClientContext::new(&nodes, false).map_err(Stop::Unable)?;
            let ended = self.live(nodes, &mut disks, &context, cuts, rng);
            if matches!(ended, Err(Stop::Violation(_))) {
                disks.keep();
                context.journal.write_calls(&self.directory);
            }
            drop(disks);
            ended?;
            std::fs::remove_dir_all(&self.directory).map_err(|cause| broken(cause.to_string()))?;
            (left, turn) = (left - cuts, turn + 1);
        }
        Ok(())
    }

    /// Makes a cluster whose data directories are on virtual disks.
    fn make_cluster(&self, system: FileSystem, rng: &mut Rng) -> Result<(Nodes, VirtualDisks), String> {
        std::fs::create_dir(&self.directory).map_err(|cause| cause.to_string())?;
        let mut disks = VirtualDisks::open(&self.directory, system)?;
        wires::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        let nodes = Nodes::create(&self.directory.join("cluster"), NODES, Wires::loopback(NODES, || rng.draw())?)?;
        disks.take_over(&nodes.data_dirs())?;
        Ok((nodes, disks))
    }

    /// Runs a cluster, and cuts its power `cuts` times. No process uses the disks when this
    /// returns.
    fn live(
        &mut self,
        mut nodes: Nodes,
        disks: &mut VirtualDisks,
        context: &ClientContext,
        cuts: u64,
        rng: &mut Rng,
    ) -> Result<(), Stop> {
        for _ in 0..cuts {
            self.start(&mut nodes)?;
            self.check_log(context)?;
            self.cut_under_load(&mut nodes, disks, context, rng)?;
            if rng.chance(RECOVERY_CUTS) {
                self.start(&mut nodes)?;
                self.wait(&mut nodes, Duration::from_millis(rng.between(RECOVERY_MS.start, RECOVERY_MS.end)))?;
                self.events.tell("power cut during recovery");
                self.cut(&mut nodes, disks)?;
            }
        }
        self.start(&mut nodes)?;
        let records = self.check_log(context)?;
        nodes.end().map_err(broken)?;
        files::compare(&nodes.data_dirs(), records).map(drop).map_err(Stop::Violation)
    }

    fn start(&self, nodes: &mut Nodes) -> Result<(), Stop> {
        (1..=NODES).try_for_each(|node| nodes.start(node)).map_err(broken)
    }

    /// Checks that the cluster takes appends, and that the log agrees with the history. Returns the
    /// log's length.
    fn check_log(&self, context: &ClientContext) -> Result<u64, Stop> {
        let session = Session::new(context.clone(), self.events).map_err(broken)?;
        let until = session.append_one()?;
        session.converge(until)?;
        session.read_everywhere(until)?;
        let (appends, reads) = context.journal.calls();
        let mut violations = context.journal.violations();
        violations.extend(history::check(&appends, &reads, &context.journal.log()));
        match violations.into_iter().next() {
            Some(violation) => Err(Stop::Violation(violation)),
            None => Ok(until),
        }
    }

    /// Cuts the power while clients work.
    fn cut_under_load(
        &mut self,
        nodes: &mut Nodes,
        disks: &mut VirtualDisks,
        context: &ClientContext,
        rng: &mut Rng,
    ) -> Result<(), Stop> {
        let journal = &context.journal;
        let session = Session::new(context.clone(), self.events).map_err(broken)?;
        let began = journal.now();
        let clients = session.start_clients(rng);
        let deadline = Instant::now() + PROGRESS;
        while !journal.acknowledged_since(began) {
            if Instant::now() > deadline {
                return Err(wrong("liveness", format!("no append is acknowledged within {} s", PROGRESS.as_secs())));
            }
            self.wait(nodes, TICK)?;
        }
        self.wait(nodes, Duration::from_millis(rng.between(LOAD_MS.start, LOAD_MS.end)))?;
        let mark = journal.mark();
        let acknowledged = journal.counts()[0];
        self.cut(nodes, disks)?;
        // End all clients first: no answer from before the cut may reach the journal afterwards.
        drop((clients, session));
        journal.power_lost(mark);
        self.events.tell(&format!("power cut after {acknowledged} acknowledged appends"));
        Ok(())
    }

    fn cut(&mut self, nodes: &mut Nodes, disks: &mut VirtualDisks) -> Result<(), Stop> {
        let copy = disks.copy().map_err(broken)?;
        (1..=NODES).try_for_each(|node| nodes.kill(node)).map_err(broken)?;
        disks.replace(copy).map_err(broken)?;
        self.done += 1;
        Ok(())
    }

    /// Waits for `time`, and checks that all nodes run.
    fn wait(&self, nodes: &mut Nodes, time: Duration) -> Result<(), Stop> {
        let until = Instant::now() + time;
        loop {
            nodes.check().map_err(broken)?;
            if (self.asked)() {
                return Err(Stop::Asked);
            }
            let Some(left) = until.checked_duration_since(Instant::now()) else { return Ok(()) };
            std::thread::sleep(TICK.min(left));
        }
    }
}

fn broken(detail: String) -> Stop {
    wrong("process", detail)
}
