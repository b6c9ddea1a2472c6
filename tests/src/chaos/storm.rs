//! Fault injection: network cuts, kills and stops, drawn from a seed.
//!
//! Faults come in rounds. A round starts one to three faults, which overlap, and ends when all of
//! them are healed. Their kinds are drawn from a shuffled deck that holds each kind once, so every
//! kind occurs before one occurs twice.
//!
//! Two liveness rules are checked:
//!
//! - after a round, an append that is called from then on must be acknowledged within [`PROGRESS`];
//! - during a round, acknowledgements may stop for [`STALL`] at most while some node could lead:
//!   the node runs, clients reach it, and it and enough other nodes for a majority reach each
//!   other.
//!
//! The seed decides kinds, nodes, pauses and lengths, not the timing of processes: a second run
//! gets the same faults in the same order, but does not repeat the first one step by step.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::Links;
use super::clients::Watch;
use super::history::Journal;
use super::nodes::Nodes;
use super::wires::CLIENTS;
use crate::check::Violation;
use crate::rng::Rng;

/// Deadline for an acknowledgement after the faults end. An election takes half a second,
/// connections that were cut are noticed in five; the rest is for a machine with fewer cores than
/// there are processes.
pub const PROGRESS: Duration = Duration::from_secs(30);
/// How long acknowledgements may stop while some node could lead. Some faults last longer, see
/// `long`.
pub const STALL: Duration = Duration::from_secs(12);
/// On distant links both deadlines are this many times as long: an election takes up to 7 s there,
/// and the largest appends as long again.
const DISTANT_FACTOR: u32 = 4;
/// How long the successor of a killed leader is observed.
const LASTING: Duration = Duration::from_secs(15);
/// Shorter runs draw no long faults, so that they have time for every kind.
const LONG_FROM: Duration = Duration::from_secs(60);
/// Polling interval for faults that are due to end.
const TICK: Duration = Duration::from_millis(5);
/// How long a fault that needs a leader waits for one.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Two halves that cannot reach each other.
    Partition,
    /// Messages are lost in one direction only.
    OneWay,
    /// The leader is cut off from all other nodes.
    Isolated,
    /// Two halves that cannot reach each other, and one node that reaches both.
    Bridge,
    /// One or two processes are killed and restarted.
    Kill,
    /// One or two processes are suspended for a while (SIGSTOP).
    Stop,
    /// All processes are killed at once.
    KillAll,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 7] =
        [Kind::Partition, Kind::OneWay, Kind::Isolated, Kind::Bridge, Kind::Kill, Kind::Stop, Kind::KillAll];

    /// Whether this fault needs links that can be cut.
    #[must_use]
    pub fn cuts(self) -> bool {
        matches!(self, Kind::Partition | Kind::OneWay | Kind::Isolated | Kind::Bridge)
    }
}

/// Number of faults by kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Tally {
    /// [`Kind::Partition`].
    pub partitions: u64,
    /// [`Kind::OneWay`].
    pub one_way: u64,
    /// [`Kind::Isolated`].
    pub isolated: u64,
    /// [`Kind::Bridge`].
    pub bridges: u64,
    /// Processes killed.
    pub kills: u64,
    /// Processes stopped.
    pub stops: u64,
    /// [`Kind::KillAll`].
    pub kill_alls: u64,
}

impl Tally {
    /// Number of faults of this kind.
    #[must_use]
    pub fn of(&self, kind: Kind) -> u64 {
        match kind {
            Kind::Partition => self.partitions,
            Kind::OneWay => self.one_way,
            Kind::Isolated => self.isolated,
            Kind::Bridge => self.bridges,
            Kind::Kill => self.kills,
            Kind::Stop => self.stops,
            Kind::KillAll => self.kill_alls,
        }
    }

    fn add(&mut self, plan: &Plan) {
        match plan.kind {
            Kind::Partition => self.partitions += 1,
            Kind::OneWay => self.one_way += 1,
            Kind::Isolated => self.isolated += 1,
            Kind::Bridge => self.bridges += 1,
            Kind::Kill => self.kills += plan.nodes.len() as u64,
            Kind::Stop => self.stops += plan.nodes.len() as u64,
            Kind::KillAll => self.kill_alls += 1,
        }
    }
}

/// State of the cluster at the start of a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scene {
    /// Nodes of the cluster, numbered from 1.
    pub nodes: u64,
    /// Nodes that run.
    pub up: Vec<u64>,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// Whether faults may last long.
    pub long: bool,
}

/// One fault, as drawn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Its kind.
    pub kind: Kind,
    /// Directions that are cut: from, to.
    pub cuts: Vec<(u64, u64)>,
    /// Nodes that are killed or stopped, each with the time until it resumes.
    pub nodes: Vec<(u64, Duration)>,
    /// How long the cuts last.
    pub lasts: Duration,
}

impl Plan {
    /// Draws a fault of this kind; `None` if no node is suitable.
    #[must_use]
    pub fn draw(kind: Kind, scene: &Scene, rng: &mut Rng) -> Option<Plan> {
        let mut all: Vec<u64> = (1..=scene.nodes).collect();
        shuffle(&mut all, rng);
        let leader = scene.leader.filter(|_| rng.chance(500));
        let lasts = if scene.long && rng.chance(120) { long } else { rest };
        let mut cuts = Vec::new();
        let mut nodes = Vec::new();
        match kind {
            Kind::Partition => {
                let minority = 1 + rng.below(scene.nodes / 2) as usize;
                // Half of the time, the leader is on the smaller side.
                all.sort_by_key(|node| Some(*node) != leader);
                let (few, many) = all.split_at(minority);
                both_ways(&mut cuts, few, many);
                if rng.chance(250) {
                    both_ways(&mut cuts, few, &[CLIENTS]);
                }
            }
            Kind::OneWay => {
                let one = leader.unwrap_or(all[0]);
                all.retain(|node| *node != one);
                if rng.chance(300) {
                    all.truncate(1);
                }
                let hears = rng.chance(500);
                cuts.extend(all.iter().map(|other| if hears { (one, *other) } else { (*other, one) }));
            }
            Kind::Isolated => {
                let leader = scene.leader?;
                all.retain(|node| *node != leader);
                both_ways(&mut cuts, &[leader], &all);
                if rng.chance(300) {
                    both_ways(&mut cuts, &[leader], &[CLIENTS]);
                }
            }
            Kind::Bridge => {
                let halves = &all[1..];
                let (left, right) = halves.split_at(halves.len() / 2);
                both_ways(&mut cuts, left, right);
            }
            Kind::Kill | Kind::Stop => {
                let mut victims = all;
                victims.sort_by_key(|node| Some(*node) != leader);
                victims.retain(|node| scene.up.contains(node));
                victims.truncate(1 + rng.below(2) as usize);
                nodes.extend(victims.into_iter().map(|node| (node, lasts(kind, rng))));
            }
            Kind::KillAll => nodes.extend(scene.up.iter().map(|node| (*node, lasts(kind, rng)))),
        }
        let plan = Plan { kind, cuts, nodes, lasts: lasts(kind, rng) };
        (!plan.cuts.is_empty() || !plan.nodes.is_empty()).then_some(plan)
    }

    fn words(&self) -> String {
        let ms = |lasts: &Duration| lasts.as_millis();
        if self.nodes.is_empty() {
            return format!("{:?} for {} ms: cut {:?}", self.kind, ms(&self.lasts), self.cuts);
        }
        let nodes: Vec<_> = self.nodes.iter().map(|(node, lasts)| format!("n{node} for {} ms", ms(lasts))).collect();
        format!("{:?} {}", self.kind, nodes.join(", "))
    }
}

/// Draws the length of a fault: a few election timeouts.
fn rest(kind: Kind, rng: &mut Rng) -> Duration {
    Duration::from_millis(match kind {
        Kind::Stop => rng.between(50, 1_500),
        Kind::Kill | Kind::KillAll => rng.between(0, 2_000),
        _ => rng.between(300, 3_000),
    })
}

/// Draws the length of a fault that outlasts the idle timeout of connections and the timeouts of
/// clients.
fn long(kind: Kind, rng: &mut Rng) -> Duration {
    Duration::from_millis(match kind {
        Kind::KillAll => rng.between(0, 2_000),
        Kind::Stop | Kind::Kill => rng.between(3_000, 9_000),
        _ => rng.between(4_000, 20_000),
    })
}

fn both_ways(cuts: &mut Vec<(u64, u64)>, left: &[u64], right: &[u64]) {
    for a in left {
        cuts.extend(right.iter().flat_map(|b| [(*a, *b), (*b, *a)]));
    }
}

fn shuffle<T>(items: &mut [T], rng: &mut Rng) {
    for at in (1..items.len()).rev() {
        items.swap(at, rng.below(at as u64 + 1) as usize);
    }
}

/// The step that ends a fault.
#[derive(Debug, Clone, Copy)]
enum Cure {
    Mend(u64, u64),
    Start(u64),
    GoOn(u64),
}

/// Injects faults into a cluster, and checks that it makes progress.
#[derive(Debug)]
pub struct Storm {
    /// The nodes.
    pub nodes: Nodes,
    /// Faults so far.
    pub tally: Tally,
    pub(super) links: Links,
    rng: Rng,
    kinds: Vec<Kind>,
    deck: Vec<Kind>,
    cures: Vec<(Instant, Cure)>,
    watch: Watch,
    journal: Arc<Journal>,
    /// Time since which some node could lead.
    possible: Option<u64>,
    /// The longest time without an acknowledgement while some node could lead, in nanoseconds.
    longest_stall: u64,
    long: bool,
}

/// Why a run ends early.
#[derive(Debug)]
pub enum Stop {
    /// A property does not hold.
    Violation(Violation),
    /// The user wants it to end.
    Asked,
    /// The run could not begin; the sentence says why.
    Unable(String),
}

impl Storm {
    /// Faults for these nodes, over `time`; `watch` knows the leader, `journal` the
    /// acknowledgements.
    #[must_use]
    pub fn new(nodes: Nodes, time: Duration, watch: Watch, journal: Arc<Journal>, rng: Rng) -> Storm {
        let cuttable = nodes.wires.can_be_cut();
        let kinds = Kind::ALL.into_iter().filter(|kind| cuttable || !kind.cuts()).collect();
        Storm {
            nodes,
            tally: Tally::default(),
            links: Links::Near,
            rng,
            kinds,
            deck: Vec::new(),
            cures: Vec::new(),
            watch,
            journal,
            possible: None,
            longest_stall: 0,
            long: time >= LONG_FROM,
        }
    }

    /// The longest time without an acknowledgement while some node could lead, in milliseconds.
    #[must_use]
    pub fn longest_stall_ms(&self) -> u64 {
        self.longest_stall / 1_000_000
    }

    /// The leader, if one is known and runs.
    fn leader(&self) -> Option<u64> {
        self.watch.leader().filter(|leader| self.nodes.up().contains(leader))
    }

    /// Whether some node could lead: it runs, and reaches clients and a majority both ways.
    fn can_have_leader(&self) -> bool {
        let up = self.nodes.up();
        let open = |a: u64, b: u64| a == b || !(self.nodes.wires.is_cut(a, b) || self.nodes.wires.is_cut(b, a));
        let majority = self.nodes.count() as usize / 2 + 1;
        up.iter().any(|node| open(*node, CLIENTS) && up.iter().filter(|other| open(*node, **other)).count() >= majority)
    }

    /// Checks that acknowledgements have not stopped for longer than [`STALL`].
    fn check_progress(&mut self) -> Result<(), Stop> {
        if !self.can_have_leader() {
            self.possible = None;
            return Ok(());
        }
        let now = self.journal.now();
        let since = *self.possible.get_or_insert(now);
        let stall = now.saturating_sub(since.max(self.journal.last_ack()));
        self.longest_stall = self.longest_stall.max(stall);
        let limit = self.scaled(STALL);
        if u128::from(stall) <= limit.as_nanos() {
            return Ok(());
        }
        let detail = format!("no append is acknowledged within {} s, though some node could lead", limit.as_secs());
        Err(Stop::Violation(Violation { property: "liveness", detail }))
    }

    /// Kinds of faults that have not come yet.
    #[must_use]
    pub fn missing(&self) -> Vec<Kind> {
        self.kinds.iter().copied().filter(|kind| self.tally.of(*kind) == 0).collect()
    }

    /// Runs one round: faults, healing, a check of progress, a pause.
    ///
    /// # Errors
    /// A node exited by itself, the cluster made no progress, or `asked` returned true.
    pub fn round(&mut self, asked: &dyn Fn() -> bool, tell: &dyn Fn(&str)) -> Result<(), Stop> {
        for _ in 0..self.rng.between(1, 4) {
            self.begin(asked, tell)?;
            let pause = Duration::from_millis(self.rng.below(1_200));
            self.wait(asked, |_| pause)?;
        }
        while let Some(last) = self.cures.iter().map(|(due, _)| *due).max() {
            self.wait(asked, |now| last.saturating_duration_since(now))?;
        }
        let journal = self.journal.clone();
        let healed = journal.now();
        tell("healed");
        self.await_progress(asked)?;
        tell(&format!("progress {} ms after healing", (journal.now() - healed) / 1_000_000));
        let pause = Duration::from_millis(self.rng.between(100, 1_000));
        self.wait(asked, |_| pause)
    }

    /// Kills the leader, and checks that the other nodes commit and then hold at most one election.
    pub(super) fn outlast_leader(&mut self, asked: &dyn Fn() -> bool) -> Result<(), Stop> {
        let victim = self.leader().unwrap_or(1);
        self.nodes.kill(victim).map_err(broken)?;
        self.await_progress(asked)?;

        let term_before = self.newest_term();
        self.wait(asked, |_| LASTING)?;
        self.await_progress(asked)?;
        if let elections @ 2.. = self.newest_term() - term_before {
            let detail = format!("{elections} elections took place while only n{victim} was down");
            return Err(Stop::Violation(Violation { property: "stability", detail }));
        }

        self.nodes.start(victim).map_err(broken)
    }

    fn newest_term(&self) -> u64 {
        self.journal.terms().into_iter().max().unwrap_or(0)
    }

    /// Waits for the acknowledgement of an append that is called from now on.
    fn await_progress(&mut self, asked: &dyn Fn() -> bool) -> Result<(), Stop> {
        let since = self.journal.now();
        let limit = self.scaled(PROGRESS);
        let deadline = Instant::now() + limit;

        while !self.journal.acknowledged_since(since) {
            if Instant::now() > deadline {
                let detail = format!("no append is acknowledged within {} s after healing", limit.as_secs());
                return Err(Stop::Violation(Violation { property: "liveness", detail }));
            }
            self.wait(asked, |_| TICK)?;
        }
        Ok(())
    }

    fn scaled(&self, deadline: Duration) -> Duration {
        if self.links == Links::Distant { DISTANT_FACTOR * deadline } else { deadline }
    }

    /// Starts a fault of the next kind in the deck.
    fn begin(&mut self, asked: &dyn Fn() -> bool, tell: &dyn Fn(&str)) -> Result<(), Stop> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            shuffle(&mut self.deck, &mut self.rng);
        }
        let Some(kind) = self.deck.pop() else { return Ok(()) };
        if kind == Kind::Isolated {
            // Earlier faults may have deposed the leader: wait for the next one.
            let deadline = Instant::now() + LEADER_WAIT;
            while self.leader().is_none() && Instant::now() < deadline {
                self.wait(asked, |_| TICK)?;
            }
        }
        let scene = Scene { nodes: self.nodes.count(), up: self.nodes.up(), leader: self.leader(), long: self.long };
        let Some(plan) = Plan::draw(kind, &scene, &mut self.rng) else {
            tell(&format!("{kind:?} finds no node"));
            return Ok(());
        };
        tell(&plan.words());
        self.tally.add(&plan);
        self.carry_out(&plan).map_err(broken)
    }

    fn carry_out(&mut self, plan: &Plan) -> Result<(), String> {
        let now = Instant::now();
        for (from, to) in &plan.cuts {
            self.nodes.wires.cut(*from, *to)?;
            self.cures.push((now + plan.lasts, Cure::Mend(*from, *to)));
        }
        for (node, lasts) in &plan.nodes {
            let cure = if plan.kind == Kind::Stop {
                self.nodes.stop(*node)?;
                Cure::GoOn(*node)
            } else {
                self.nodes.kill(*node)?;
                Cure::Start(*node)
            };
            self.cures.push((now + *lasts, cure));
        }
        Ok(())
    }

    /// Waits, ends faults that are due, and checks nodes and progress.
    fn wait(&mut self, asked: &dyn Fn() -> bool, long: impl Fn(Instant) -> Duration) -> Result<(), Stop> {
        let until = Instant::now() + long(Instant::now());
        loop {
            let now = Instant::now();
            let (due, left) = std::mem::take(&mut self.cures).into_iter().partition(|(due, _)| *due <= now);
            self.cures = left;
            self.cure(due).map_err(broken)?;
            self.nodes.check().map_err(broken)?;
            self.check_progress()?;
            if asked() {
                return Err(Stop::Asked);
            }
            if now >= until {
                return Ok(());
            }
            std::thread::sleep(TICK.min(until - now));
        }
    }

    fn cure(&mut self, due: Vec<(Instant, Cure)>) -> Result<(), String> {
        for (_, cure) in due {
            match cure {
                Cure::Mend(from, to) => self.nodes.wires.mend(from, to)?,
                Cure::Start(node) => self.nodes.start(node)?,
                Cure::GoOn(node) => self.nodes.go_on(node)?,
            }
        }
        Ok(())
    }
}

fn broken(detail: String) -> Stop {
    Stop::Violation(Violation { property: "process", detail })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn scenes() -> impl Iterator<Item = (u64, Scene)> {
        (0..600).map(|seed| {
            let nodes = if seed % 2 == 0 { 3 } else { 5 };
            let leader = (seed % 7 != 0).then_some(1 + seed % nodes);
            (
                seed,
                Scene {
                    nodes,
                    up: (1..=nodes).filter(|node| node + seed % 3 != 3).collect(),
                    leader,
                    long: seed % 5 == 0,
                },
            )
        })
    }

    fn cuts_of(kind: Kind) -> impl Iterator<Item = (Scene, BTreeSet<(u64, u64)>)> {
        scenes().filter_map(move |(seed, scene)| {
            let plan = Plan::draw(kind, &scene, &mut Rng::new(seed))?;
            assert!(plan.nodes.is_empty() && plan.lasts >= Duration::from_millis(300));
            assert!(plan.cuts.iter().all(|(from, to)| from != to));
            let cuts: BTreeSet<_> = plan.cuts.iter().copied().collect();
            assert_eq!(cuts.len(), plan.cuts.len(), "each way once: {plan:?}");
            Some((scene, cuts))
        })
    }

    fn between_nodes(cuts: &BTreeSet<(u64, u64)>) -> BTreeSet<(u64, u64)> {
        cuts.iter().copied().filter(|(from, to)| *from != CLIENTS && *to != CLIENTS).collect()
    }

    /// Nodes with a direct link to `node` in both directions.
    fn friends(scene: &Scene, cuts: &BTreeSet<(u64, u64)>, node: u64) -> BTreeSet<u64> {
        let open = |other: &u64| !cuts.contains(&(node, *other)) && !cuts.contains(&(*other, node));
        (1..=scene.nodes).filter(open).collect()
    }

    #[test]
    fn a_partition_has_two_halves_cut_both_ways_and_a_majority() {
        for (scene, cuts) in cuts_of(Kind::Partition) {
            assert!(cuts.iter().all(|(from, to)| cuts.contains(&(*to, *from))), "both ways: {cuts:?}");
            let halves: BTreeSet<_> = (1..=scene.nodes).map(|node| friends(&scene, &cuts, node)).collect();
            assert_eq!(halves.len(), 2, "{cuts:?}");
            assert_eq!(halves.iter().map(BTreeSet::len).sum::<usize>() as u64, scene.nodes, "{cuts:?}");
        }
    }

    #[test]
    fn a_one_way_cut_leaves_the_way_back() {
        for (_, cuts) in cuts_of(Kind::OneWay) {
            assert!(cuts.iter().all(|(from, to)| !cuts.contains(&(*to, *from))), "{cuts:?}");
            let (senders, hearers): (BTreeSet<_>, BTreeSet<_>) = cuts.iter().copied().unzip();
            assert!(senders.len() == 1 || hearers.len() == 1, "one node only sends, or only receives: {cuts:?}");
        }
    }

    #[test]
    fn an_isolated_leader_is_alone_and_the_others_are_not() {
        for (scene, cuts) in cuts_of(Kind::Isolated) {
            let leader = scene.leader.expect("this fault needs a leader");
            assert_eq!(friends(&scene, &cuts, leader), [leader].into());
            assert_eq!(between_nodes(&cuts).len() as u64, 2 * (scene.nodes - 1), "only the leader's links are cut");
        }
    }

    #[test]
    fn a_bridge_joins_two_halves_that_do_not_reach_each_other() {
        for (scene, cuts) in cuts_of(Kind::Bridge) {
            let sizes: Vec<_> = (1..=scene.nodes).map(|node| friends(&scene, &cuts, node).len() as u64).collect();
            assert_eq!(sizes.iter().filter(|size| **size == scene.nodes).count(), 1, "one node reaches all: {cuts:?}");
            assert_eq!(sizes.iter().filter(|size| **size == scene.nodes / 2 + 1).count() as u64, scene.nodes - 1);
        }
    }

    #[test]
    fn only_processes_that_run_are_killed_and_stopped() {
        for kind in [Kind::Kill, Kind::Stop, Kind::KillAll] {
            for (seed, scene) in scenes() {
                let plan = Plan::draw(kind, &scene, &mut Rng::new(seed)).expect("some nodes run");
                assert!(plan.cuts.is_empty() && plan.nodes.iter().all(|(node, _)| scene.up.contains(node)), "{plan:?}");
                assert!(kind != Kind::KillAll || plan.nodes.len() == scene.up.len());
            }
            let none_up = Scene { nodes: 3, up: Vec::new(), leader: None, long: false };
            assert_eq!(Plan::draw(kind, &none_up, &mut Rng::new(1)), None);
        }
    }

    #[test]
    fn the_same_seed_draws_the_same_faults() {
        for (seed, scene) in scenes() {
            let draw = || Kind::ALL.map(|kind| Plan::draw(kind, &scene, &mut Rng::new(seed)));
            assert_eq!(draw(), draw());
        }
    }
}
