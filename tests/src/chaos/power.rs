//! Power cuts: all nodes of a cluster lose at the same moment everything that is not on their
//! disks.
//!
//! The cluster runs on [virtual disks](super::virtual_disks), under the usual clients. A power cut
//! has these steps:
//!
//! 1. The disks lose power while nodes and clients work, and answer no request for a moment.
//! 2. The journal marks that moment. Appends acknowledged before the mark, and records read before
//!    it, must survive. The journal treats appends that are acknowledged later as unknown.
//! 3. The nodes are killed, the clients end, and the disks are mounted with what they have stored.
//! 4. The nodes start. An append must be acknowledged, every node must return the whole log, with
//!    the same bytes as before the cut, and the history of all calls since the cluster was made
//!    must hold.
//!
//! A cluster gets `CUTS` such cuts, each on the disks that the last one left, and each with the
//! next `wal.sync`. Then its nodes end, and their files are compared.
//!
//! Instead of clusters, a run can cut the power of journals (`journal_cuts`) or of `graven bench
//! cut` (`witness`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::clients::ClientContext;
use super::device::Moment;
use super::events::Events;
use super::history::{self, Journal, Mark};
use super::nodes::Nodes;
use super::session::Session;
use super::storm::{PROGRESS, Stop};
use super::virtual_disks::{FileSystem, Flaw, SYNC_METHODS, VirtualDisks};
use super::wires::{self, Wires};
use super::witness::{self, Results};
use super::{files, wrong};
use crate::rng::Rng;

/// Nodes of a cluster. More nodes would only be slower, because all share one real disk.
const NODES: u64 = 3;
/// Power cuts of one set of disks, one for each sync method. With more, a cluster's log, which is
/// read after each cut, would grow long.
const CUTS: u64 = 3;
/// Time of load before a cut, in milliseconds: long enough to fill some segments.
const LOAD_MS: std::ops::Range<u64> = 100..2_500;
/// Time between the start of the nodes and a cut during recovery, in milliseconds.
const RECOVERY_MS: std::ops::Range<u64> = 0..700;
/// Out of a thousand cuts, this many are followed by another one during recovery.
const RECOVERY_CUTS: u64 = 300;
/// Polling interval for the nodes' processes.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// The program whose power is cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// Clusters of nodes.
    Nodes,
    /// Journals of `graven-wal`.
    Journal,
    /// `bench cut` of this `graven`.
    Benchmark(PathBuf),
}

/// Cuts the power of new disks.
pub struct PowerCuts<'a> {
    /// The directory for the files of one set of disks.
    directory: PathBuf,
    pub(super) flaw: Option<Flaw>,
    pub(super) events: &'a Events,
    /// Whether the run is to end early.
    asked: &'a dyn Fn() -> bool,
    /// Power cuts so far, with those during recovery.
    pub done: u64,
    /// The results of `bench cut`, by file system and sync method.
    pub results: BTreeMap<String, Results>,
}

impl<'a> PowerCuts<'a> {
    /// Disks are made in `directory`, which must not exist.
    #[must_use]
    pub fn new(directory: &Path, flaw: Option<Flaw>, events: &'a Events, asked: &'a dyn Fn() -> bool) -> PowerCuts<'a> {
        PowerCuts { directory: directory.to_owned(), flaw, events, asked, done: 0, results: BTreeMap::new() }
    }

    /// Cuts the power `cuts` times, and a few times more during recovery. The file systems take
    /// turns.
    ///
    /// # Errors
    /// [`Stop::Unable`]: this machine does not support power cuts.
    pub fn run(&mut self, subject: &Subject, cuts: u64, rng: &mut Rng) -> Result<(), Stop> {
        if cuts == 0 {
            return Ok(());
        }
        let systems = FileSystem::available(self.flaw, rng).map_err(Stop::Unable)?;

        for (before, system) in (0..cuts).step_by(CUTS as usize).zip(systems.into_iter().cycle()) {
            let cuts = CUTS.min(cuts - before);
            self.events.tell(&format!("{cuts} power cuts, on {}", system.name()));
            match subject {
                Subject::Nodes => self.cut_cluster(system, cuts, rng)?,
                Subject::Journal => self.cut_journal(system, cuts, rng)?,
                Subject::Benchmark(program) => self.cut_benchmark(program, system, cuts, rng)?,
            }
            self.clear()?;
        }
        if self.flaw.is_some() { witness::check_found(&self.results) } else { Ok(()) }
    }

    pub(super) fn make_disks(&self, count: u64, system: FileSystem, rng: &mut Rng) -> Result<VirtualDisks, Stop> {
        let disks = VirtualDisks::create(&self.directory.join("disks"), count as usize, system, self.flaw, rng.fork());
        disks.map_err(Stop::Unable)
    }

    /// Removes the files of the last disks, which must be unmounted.
    pub(super) fn clear(&self) -> Result<(), Stop> {
        std::fs::remove_dir_all(&self.directory).map_err(|cause| broken(cause.to_string()))
    }

    pub(super) fn check_not_asked(&self) -> Result<(), Stop> {
        if (self.asked)() { Err(Stop::Asked) } else { Ok(()) }
    }

    fn cut_cluster(&mut self, system: FileSystem, cuts: u64, rng: &mut Rng) -> Result<(), Stop> {
        let mut disks = self.make_disks(NODES, system, rng)?;
        let nodes = self.make_nodes(rng).map_err(Stop::Unable)?;
        disks.take_over(&nodes.data_dirs()).map_err(broken)?;

        let context = ClientContext::new(&nodes, false).map_err(Stop::Unable)?;
        let ended = self.live(nodes, &mut disks, &context, cuts, rng);
        if matches!(ended, Err(Stop::Violation(_))) {
            context.journal.write_calls(&self.directory);
        }
        ended
    }

    fn make_nodes(&self, rng: &mut Rng) -> Result<Nodes, String> {
        wires::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        Nodes::create(&self.directory.join("cluster"), NODES, Wires::loopback(NODES, || rng.draw())?)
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
        for sync in SYNC_METHODS.into_iter().cycle().skip(rng.below(3) as usize).take(cuts as usize) {
            self.events.tell(&format!("wal.sync is {sync}"));
            nodes.set_sync(sync).map_err(broken)?;
            self.start(&mut nodes)?;
            self.check_log(context)?;
            self.cut_under_load(&mut nodes, disks, context, rng)?;
            if rng.chance(RECOVERY_CUTS) {
                self.start(&mut nodes)?;
                self.wait(&mut nodes, Duration::from_millis(rng.between(RECOVERY_MS.start, RECOVERY_MS.end)))?;
                self.events.tell("power cut during recovery");
                self.cut(&mut nodes, disks, &context.journal)?;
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
        let acknowledged = journal.counts()[0];
        let mark = self.cut(nodes, disks, journal)?;
        // End all clients first: no answer from before the cut may reach the journal afterwards.
        drop((clients, session));
        journal.power_lost(mark);
        self.events.tell(&format!("power cut after {acknowledged} acknowledged appends"));
        Ok(())
    }

    /// Returns the journal's mark of the moment at which the power was cut.
    fn cut(&mut self, nodes: &mut Nodes, disks: &mut VirtualDisks, journal: &Journal) -> Result<Mark, Stop> {
        let mark = disks.cut_power(Moment::Now, || journal.mark()).map_err(broken)?;
        (1..=NODES).try_for_each(|node| nodes.kill(node)).map_err(broken)?;
        disks.restart().map_err(broken)?;
        self.done += 1;
        Ok(mark)
    }

    /// Waits for `time`, and checks that all nodes run.
    fn wait(&self, nodes: &mut Nodes, time: Duration) -> Result<(), Stop> {
        let until = Instant::now() + time;
        loop {
            nodes.check().map_err(broken)?;
            self.check_not_asked()?;
            let Some(left) = until.checked_duration_since(Instant::now()) else { return Ok(()) };
            std::thread::sleep(TICK.min(left));
        }
    }
}

pub(super) fn broken(detail: String) -> Stop {
    wrong("process", detail)
}
