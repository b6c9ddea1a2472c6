//! Fault injection into clusters of real processes, with a history of all client calls.
//!
//! Nodes are child processes that run graven's daemon (`nodes`). A run has two parts:
//!
//! - Power cuts (`power`): all nodes of a cluster on virtual disks (`virtual_disks`) lose power at
//!   the same moment, and with it a part of the disks' write caches (`device`).
//! - Network cuts, kills and stops (`storm`), with each node in a network namespace of its own
//!   (`wires`).
//!
//! Meanwhile clients append, read and subscribe (`clients`), and in the second part hold locks
//! (`locks`). Afterwards the log is read from every node and from every node's files, and compared
//! with the history (`history`, `files`).
//!
//! A program that embeds nodes has a run of its own (`embedded`).

pub mod clients;
pub mod device;
mod distance;
pub mod embedded;
pub mod events;
pub mod files;
pub mod history;
#[cfg(test)]
mod history_tests;
mod journal_cuts;
mod locks;
pub mod nodes;
pub mod payload;
pub mod power;
pub mod scratch;
pub mod session;
pub mod storm;
pub mod virtual_disks;
pub mod wires;
pub mod witness;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde::Serialize;

use self::clients::{ClientContext, Watch};
use self::distance::Distance;
use self::events::Events;
use self::nodes::Nodes;
use self::power::{PowerCuts, Subject};
use self::session::Session;
use self::storm::{Stop, Storm, Tally};
use self::virtual_disks::Flaw;
use self::wires::{Spaces, Wires};
use crate::check::Violation;
use crate::rng::Rng;

/// Extra time for a run in which some kind of fault has not occurred yet.
const OVERTIME: Duration = Duration::from_secs(120);
/// Time allowed for the start and the final checks of a run, on a slow machine.
const SPARE_TIME: Duration = Duration::from_secs(20 * 60);
/// Time allowed for one power cut with its recovery, on a slow machine.
const POWER_CUT_TIME: Duration = Duration::from_secs(5 * 60);
/// Combined with the seed for power cuts, so that their number does not change the other faults.
const POWER: u64 = 0x0070_6f77_6572;

/// Settings of a run.
#[derive(Debug, Clone)]
pub struct Settings {
    /// How long faults are injected, without the power cuts.
    pub time: Duration,
    /// Decides the faults.
    pub seed: u64,
    /// Number of nodes; `None`: the seed decides between 3 and 5.
    pub nodes: Option<u64>,
    /// A new directory for all files, which stays. `None`: a temporary directory, which stays only
    /// after a violation.
    pub dir: Option<PathBuf>,
    /// Whether this process runs in its own namespaces.
    pub namespaces: bool,
    /// Whether a client trims the log, so that nodes that were away need checkpoints.
    pub trims: bool,
    /// Number of power cuts, which come before the other faults.
    pub power_cuts: u64,
    /// Whether power cuts are the only faults.
    pub only_power_cuts: bool,
    /// The program whose power is cut.
    pub subject: Subject,
    /// A defect of the disks whose power is cut.
    pub flaw: Option<Flaw>,
}

/// The result of a run, printed as one line of JSON.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Configured duration of the faults, without the power cuts.
    pub minutes: f64,
    /// Number of nodes.
    pub nodes: u64,
    /// Whether each node had its own network namespace.
    pub namespaces: bool,
    /// Faults by kind.
    #[serde(flatten)]
    pub tally: Tally,
    /// Power cuts; each hits all nodes of a cluster at the same moment.
    pub power_cuts: u64,
    /// The results of `graven bench cut`, by file system and sync method.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub results: BTreeMap<String, witness::Results>,
    /// Acknowledged append calls.
    pub appends_ok: u64,
    /// Refused append calls.
    pub appends_refused: u64,
    /// Append calls of unknown outcome.
    pub appends_unknown: u64,
    /// Answered linearizable reads, and refusals that name the log's length.
    pub reads: u64,
    /// Records that subscriptions delivered.
    pub subscription_records: u64,
    /// Locks granted.
    pub holds: u64,
    /// Acknowledged trims.
    pub trims: u64,
    /// Terms with a leader, without the first one.
    pub leader_changes: u64,
    /// The longest time without an acknowledgement.
    pub longest_append_gap_ms: u64,
    /// The longest time without an acknowledgement while some node could lead.
    pub longest_gap_with_quorum_ms: u64,
    /// Violations of properties, one sentence each.
    pub violations: Vec<String>,
}

/// How a run ended.
#[derive(Debug)]
pub enum Ended {
    /// It ran to its end, with or without violations.
    Done(Report),
    /// A signal ended it.
    Asked,
}

/// Runs power cuts, then the other faults. A run ends early when `asked` is set. A run that hangs
/// ends the process with exit code 1.
///
/// # Errors
/// A part of the run could not begin; why, in a sentence.
pub fn run(settings: &Settings, asked: &AtomicBool) -> Result<Ended, String> {
    run_on(Links::Near, settings, asked)
}

/// The links between the nodes of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// Without delay or loss.
    Near,
    /// Each with a round trip of up to 600 ms, a bandwidth and losses. Needs namespaces.
    Distant,
}

/// Like [`run`], on the given kind of links.
///
/// # Errors
/// A part of the run could not begin; why, in a sentence.
pub fn run_on(links: Links, settings: &Settings, asked: &AtomicBool) -> Result<Ended, String> {
    let home = scratch::Home::open(settings.dir.as_deref())?;
    let _watchdog = start_watchdog(settings, home.path());
    let events = Events::open(home.path())?;
    events.tell(&format!("seed {}, in {}", settings.seed, home.path().display()));
    let minutes = settings.time.as_secs_f64() / 60.0;
    let mut report = Report { seed: settings.seed, minutes, namespaces: settings.namespaces, ..Report::default() };
    let asked = || asked.load(Ordering::Relaxed);
    let mut ended = cut_power(settings, home.path(), &events, &asked, &mut report);
    if ended.is_ok() && !settings.only_power_cuts {
        ended = storm(links, settings, home.path(), &events, &asked, &mut report);
    }
    match ended {
        Ok(()) => {}
        Err(Stop::Violation(violation)) => report.violations.push(words(&violation)),
        Err(Stop::Asked) => {
            home.remove();
            return Ok(Ended::Asked);
        }
        Err(Stop::Unable(why)) => {
            home.remove();
            return Err(why);
        }
    }
    if report.violations.is_empty() {
        home.remove();
    } else {
        eprintln!("the last events:\n{}", events.last());
        report.violations.iter().for_each(|what| events.tell(&format!("VIOLATION {what}")));
        eprintln!("seed {}; everything is kept in {}", settings.seed, home.path().display());
        home.keep();
    }
    Ok(Ended::Done(report))
}

/// Bounds all waits of a run: exits unless the returned sender is dropped in time. The nodes end
/// with this process.
fn start_watchdog(settings: &Settings, home: &Path) -> mpsc::Sender<()> {
    let cuts = u32::try_from(settings.power_cuts).unwrap_or(u32::MAX);
    // The final checks read the whole log, which grows with the duration of the faults.
    let limit = SPARE_TIME + 3 * settings.time + cuts * POWER_CUT_TIME;
    let (seed, home) = (settings.seed, home.to_owned());
    let (alive, dropped) = mpsc::channel();
    std::thread::spawn(move || {
        if dropped.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            eprintln!("the run did not end within {limit:?}; seed {seed}, in {}", home.display());
            std::process::exit(1);
        }
    });
    alive
}

/// Prints that a part of the run is skipped.
///
/// # Errors
/// `GRAVEN_NO_SKIP=1` forbids skips.
pub fn skip(what: &str, why: &str) -> Result<(), String> {
    eprintln!("SKIPPED {what}: {why}");
    if graven_test_support::is_strict() { Err("GRAVEN_NO_SKIP=1 makes that a failure".to_owned()) } else { Ok(()) }
}

/// Runs the power cuts, or skips them if this machine does not support them.
fn cut_power(
    settings: &Settings,
    home: &Path,
    events: &Events,
    asked: &dyn Fn() -> bool,
    report: &mut Report,
) -> Result<(), Stop> {
    let mut power = PowerCuts::new(&home.join("power"), settings.flaw, events, asked);
    let ended = power.run(&settings.subject, settings.power_cuts, &mut Rng::new(settings.seed ^ POWER));
    report.power_cuts = power.done;
    report.results = power.results;
    match ended {
        Err(Stop::Unable(why)) => skip("power cuts", &why).map_err(Stop::Unable),
        other => other,
    }
}

/// Injects network cuts, kills and stops into a new cluster.
fn storm(
    links: Links,
    settings: &Settings,
    home: &Path,
    events: &Events,
    asked: &dyn Fn() -> bool,
    report: &mut Report,
) -> Result<(), Stop> {
    let mut rng = Rng::new(settings.seed);
    let count = settings.nodes.unwrap_or(if rng.chance(500) { 3 } else { 5 });
    let wires = match settings.namespaces {
        true => Wires::Spaces(Spaces::open(count).map_err(Stop::Unable)?),
        false => Wires::loopback(count, || rng.draw()).map_err(Stop::Unable)?,
    };

    let distance = match (&wires, links) {
        (_, Links::Near) => None,
        (Wires::Spaces(spaces), _) => Some(Distance::start(spaces, count, &mut rng).map_err(Stop::Unable)?),
        (Wires::Loopback { .. }, _) => return Err(Stop::Unable("distant links need network namespaces".to_owned())),
    };
    if let Some(distance) = &distance {
        distance.links.iter().for_each(|link| events.tell(link));
    }

    let nodes = Nodes::create(&home.join("cluster"), count, wires).map_err(Stop::Unable)?;
    let context = ClientContext::new(&nodes, settings.trims).map_err(Stop::Unable)?;
    let watch = Watch::default();
    let mut storm = Storm::new(nodes, settings.time, watch.clone(), context.journal.clone(), rng.fork());
    storm.links = links;
    let session = Session::new(context, events).map_err(Stop::Unable)?;
    let mut run = Run { settings, session, storm, leader_changes: 0, longest_gap_ms: 0 };
    events.tell(&format!("{count} nodes"));
    let journal = run.session.context.journal.clone();
    match run.all(watch, &mut rng, asked) {
        Err(Stop::Violation(violation)) => journal.violated(violation),
        other => other?,
    }
    run.fill_in(report);
    if !report.violations.is_empty() {
        journal.write_calls(home);
    }
    Ok(())
}

struct Run<'a> {
    settings: &'a Settings,
    session: Session<'a>,
    storm: Storm,
    leader_changes: u64,
    longest_gap_ms: u64,
}

impl Run<'_> {
    /// Runs the cluster, from its start to the final checks. Violations that do not end the run go
    /// to the journal.
    fn all(&mut self, watch: Watch, rng: &mut Rng, asked: &dyn Fn() -> bool) -> Result<(), Stop> {
        let (context, events) = (self.session.context.clone(), self.session.events);
        let journal = &context.journal;
        for node in 1..=context.nodes {
            self.storm.nodes.start(node).map_err(|detail| wrong("process", detail))?;
        }
        self.session.append_one()?;
        events.tell("the first append is acknowledged");
        journal.begin_gaps();
        let watching = self.session.runtime.spawn(watch.run(context.clone()));
        let (mut writers, followers) = self.session.start_clients(rng);
        {
            let _guard = self.session.runtime.enter();
            locks::start(&context, rng, &mut writers);
        }
        let outcome = self.weather(asked);
        self.longest_gap_ms = journal.longest_gap_ms();
        watching.abort();
        // A round without an error leaves all links open and all nodes running.
        outcome?;
        let until = self.session.settle(writers, followers)?;
        let gap = self.longest_gap_ms;
        events.tell(&format!("all nodes have all records; the longest time without an acknowledgement was {gap} ms"));
        self.session.read_everywhere(until)?;
        let log = journal.log();
        self.storm.nodes.end().map_err(|detail| wrong("process", detail))?;
        events.tell("all nodes have ended; reading their files");
        let mut terms = journal.terms();
        match files::compare(&self.storm.nodes.data_dirs(), log.len() as u64) {
            Ok(more) => terms.extend(more),
            Err(violation) => journal.violated(violation),
        }
        self.leader_changes = (terms.len() as u64).saturating_sub(1);
        let (appends, reads) = journal.calls();
        events.tell(&format!("checking {} appends and {} reads", appends.len(), reads.len()));
        history::check(&appends, &reads, &log).into_iter().for_each(|violation| journal.violated(violation));
        Ok(())
    }

    /// Injects rounds of faults until the time is up and every kind has occurred.
    fn weather(&mut self, asked: &dyn Fn() -> bool) -> Result<(), Stop> {
        let (journal, events) = (self.session.context.journal.clone(), self.session.events);
        let end = Instant::now() + self.settings.time;
        while Instant::now() < end || (!self.storm.missing().is_empty() && Instant::now() < end + OVERTIME) {
            self.storm.round(asked, &|what| events.tell(what))?;
            if !journal.violations().is_empty() {
                // Further faults would hide the cause. The checks at the end still run.
                return Ok(());
            }
        }

        if self.storm.links == Links::Distant {
            events.tell("the leader is killed, and its successor must last");
            self.storm.outlast_leader(asked)?;
        }
        Ok(())
    }

    fn fill_in(&self, report: &mut Report) {
        let journal = &self.session.context.journal;
        report.nodes = self.session.context.nodes;
        report.tally = self.storm.tally;
        [report.appends_ok, report.appends_refused, report.appends_unknown, report.reads] = journal.counts();
        report.subscription_records = journal.subscription_records.load(Ordering::Relaxed);
        report.holds = journal.holds.load(Ordering::Relaxed);
        report.trims = journal.trims().1;
        report.leader_changes = self.leader_changes;
        report.longest_append_gap_ms = self.longest_gap_ms;
        report.longest_gap_with_quorum_ms = self.storm.longest_stall_ms();
        report.violations = journal.violations().iter().map(words).collect();
        if report.violations.is_empty() {
            report.violations = self.broken_promises(report);
        }
    }

    /// Violations for counts that are zero: such a run has not tested the feature.
    fn broken_promises(&self, report: &Report) -> Vec<String> {
        let promised = [
            ("appends_ok", report.appends_ok),
            ("appends_refused", report.appends_refused),
            ("appends_unknown", report.appends_unknown),
            ("reads", report.reads),
            ("subscription_records", report.subscription_records),
            ("leader_changes", report.leader_changes),
            ("holds", report.holds),
            ("trims", if self.settings.trims { report.trims } else { 1 }),
        ];
        let zeros = promised.iter().filter(|(_, count)| *count == 0).map(|(name, _)| (*name).to_owned());
        let zeros = zeros.chain(self.storm.missing().into_iter().map(|kind| format!("{kind:?}")));
        zeros.map(|name| format!("guarantee: {name} is zero, but should not be")).collect()
    }
}

fn wrong(property: &'static str, detail: String) -> Stop {
    Stop::Violation(Violation { property, detail })
}

fn words(violation: &Violation) -> String {
    format!("{}: {}", violation.property, violation.detail)
}
