//! Latency and throughput between zones, in simulated time.
//!
//! Three nodes with default settings run without faults, on equal links of 1 Gbit/s and with syncs
//! that take a stated time. The clients are on the leader's host.

use std::collections::BTreeMap;

use graven_test_support::is_long;

use crate::check::{Checked, Violation, violated};
use crate::cluster::{Cluster, Event};
use crate::disk_pauses::PAUSE_MAX_US;
use crate::distant::links::Links;
use crate::distant::records;
use crate::profile::Profile;
use crate::trace::{Trace, TraceTo};
use crate::workload::Request;

/// A cluster in three zones, with a leader.
struct Zones {
    cluster: Cluster,
    leader: u64,
    /// The requests that are not answered yet, by their numbers.
    waiting: BTreeMap<u64, Sent>,
}

/// The distance between the zones, and the speed of their disks.
#[derive(Debug, Clone, Copy)]
struct Site {
    round_trip_us: u64,
    sync_us: u64,
}

/// The requests of one client.
#[derive(Debug, Clone, Copy)]
struct Load {
    operation: Operation,
    pace: Pace,
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Append { bytes: u64 },
    LinearizableRead,
}

#[derive(Debug, Clone, Copy)]
enum Pace {
    /// Sends the next request as soon as fewer than this many are unanswered.
    InFlight(usize),
    /// Sends at random times, this often in a second on average.
    PerSecond(u64),
}

struct Sent {
    client: usize,
    at_us: u64,
}

/// The latencies of one client's requests that were answered in the measured time.
#[derive(Debug, Clone, Default)]
struct Answers(Vec<u64>);

impl Zones {
    fn start(seed: u64, site: Site) -> Result<Zones, Violation> {
        let mut cluster = Cluster::idle(seed, NODES, Profile::CALM, Trace::new(TraceTo::Nothing));
        cluster.network.links = Some(Links::equal(cluster.rng.fork(), NODES, site.round_trip_us, MEGABITS));
        for node in &mut cluster.nodes {
            node.configure = Some(|_defaults| {});
            node.slow_sync_us = site.sync_us;
        }
        cluster.schedule(0, Event::MeasureLinks);

        cluster.run_for(ELECTION_US)?;
        let leader = cluster.leader().ok_or(Violation { property: "liveness", detail: "no leader".into() })?;
        Ok(Zones { cluster, leader, waiting: BTreeMap::new() })
    }

    /// Runs each load as a client of its own, and measures `length_us` after a warm-up.
    fn measure(&mut self, loads: &[Load], length_us: u64) -> Result<Vec<Answers>, Violation> {
        let begin_us = self.cluster.now_us + WARM_UP_US;
        let mut due_us = vec![self.cluster.now_us; loads.len()];
        let mut answers = vec![Answers::default(); loads.len()];

        while self.cluster.now_us < begin_us + length_us {
            for (client, load) in loads.iter().enumerate() {
                self.send_due(client, *load, &mut due_us[client])?;
            }
            self.cluster.step()?;

            let now_us = self.cluster.now_us;
            for (request, answer) in std::mem::take(&mut self.cluster.answered) {
                if let Err(rejection) = answer {
                    return Err(Violation { property: "liveness", detail: format!("refused: {rejection:?}") });
                }
                if let Some(sent) = self.waiting.remove(&request).filter(|_| now_us >= begin_us) {
                    answers[sent.client].0.push(now_us - sent.at_us);
                }
            }
        }
        Ok(answers)
    }

    fn send_due(&mut self, client: usize, load: Load, due_us: &mut u64) -> Checked {
        match load.pace {
            Pace::InFlight(limit) => {
                let in_flight = self.waiting.values().filter(|sent| sent.client == client).count();
                (in_flight..limit).try_for_each(|_| self.send(client, load.operation))
            }
            Pace::PerSecond(rate) if self.cluster.now_us >= *due_us => {
                // The pauses are distributed geometrically, which approximates Poisson arrivals.
                *due_us += STEP_US;
                while self.cluster.rng.below(1_000_000) >= rate * STEP_US {
                    *due_us += STEP_US;
                }
                self.cluster.schedule(*due_us, Event::Wake);
                self.send(client, load.operation)
            }
            Pace::PerSecond(_) => Ok(()),
        }
    }

    fn send(&mut self, client: usize, operation: Operation) -> Checked {
        let cluster = &mut self.cluster;
        let request = match operation {
            Operation::Append { bytes } => cluster.append_as(client as u64 + 1, self.leader, records(1, bytes))?,
            Operation::LinearizableRead => {
                cluster.next_request += 1;
                cluster.requests.push(Request::OutsideRead);
                cluster.on_request(self.leader, cluster.next_request)?;
                cluster.next_request
            }
        };

        self.waiting.insert(request, Sent { client, at_us: cluster.now_us });
        Ok(())
    }
}

impl Answers {
    fn count(&self) -> f64 {
        self.0.len() as f64
    }

    #[cfg(feature = "all-tests")]
    fn longest_us(&self) -> f64 {
        self.0.iter().max().map_or(f64::INFINITY, |longest| *longest as f64)
    }

    fn median_us(&self) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        sorted[sorted.len() / 2] as f64
    }
}

/// The answers of `loads` in a new cluster.
fn run(seed: u64, site: Site, loads: &[Load], length_us: u64) -> Result<Vec<Answers>, Violation> {
    Zones::start(seed, site)?.measure(loads, length_us)
}

/// Checks that the median latency at 500 requests a second is at most `limit` times that of a
/// single caller.
fn check_steady_load(seed: u64, site: Site, operation: Operation, limit: f64) -> Checked {
    let single = run(seed, site, &[Load { operation, pace: Pace::InFlight(1) }], 300_000)?;
    let steady = run(seed, site, &[Load { operation, pace: Pace::PerSecond(500) }], 1_000_000)?;

    at_most("p50 of a steady load, to one caller's", steady[0].median_us() / single[0].median_us(), limit)
}

fn at_most(figure: &str, value: f64, limit: f64) -> Checked {
    println!("{figure}: {value:.2}");
    if value <= limit { Ok(()) } else { violated("pipelining", format!("{figure} is {value:.2}, above {limit}")) }
}

fn at_least(figure: &str, value: f64, limit: f64) -> Checked {
    println!("{figure}: {value:.2}");
    if value >= limit { Ok(()) } else { violated("pipelining", format!("{figure} is {value:.2}, below {limit}")) }
}

/// Runs `test` with the first `seeds` seeds, or twenty times as many under `GRAVEN_LONG=1`.
fn for_seeds(seeds: u64, test: impl Fn(u64) -> Checked) {
    for seed in 0..if is_long() { 20 * seeds } else { seeds } {
        if let Err(violation) = test(seed) {
            panic!("seed {seed}: {violation:?}");
        }
    }
}

const NODES: u64 = 3;
const MEGABITS: u64 = 1000;
/// Longer than an election.
const ELECTION_US: u64 = 1_000_000;
const WARM_UP_US: u64 = 200_000;
/// The resolution of random arrival times.
const STEP_US: u64 = 10;

const SMALL_APPEND: Operation = Operation::Append { bytes: 256 };
/// A client with 4 MB in flight.
const BULK: Load = Load { operation: Operation::Append { bytes: 64_000 }, pace: Pace::InFlight(64) };
const LIGHT: Load = Load { operation: SMALL_APPEND, pace: Pace::PerSecond(50) };

const NEAR: Site = Site { round_trip_us: 2_000, sync_us: 1_000 };
const FAR: Site = Site { round_trip_us: 8_000, sync_us: 0 };
const FAST_DISKS: Site = Site { round_trip_us: 200, sync_us: 0 };

#[test]
fn a_steady_read_does_not_wait_for_the_previous_round_trip() {
    for_seeds(3, |seed| check_steady_load(seed, FAR, Operation::LinearizableRead, 1.1));
}

#[test]
fn a_leader_runs_four_mebibytes_ahead_of_its_disk() {
    for_seeds(1, |seed| {
        let mut zones = Zones::start(seed, FAST_DISKS)?;
        zones.cluster.hang_disk(zones.leader, PAUSE_MAX_US);
        zones.measure(&[BULK], 0)?;

        let leader = zones.cluster.replica(zones.leader).expect("no faults");
        let tail_mib = leader.footprint().tail_bytes as f64 / f64::from(1 << 20);
        at_least("the tail, MiB", tail_mib, 4.0)?;
        at_most("the tail, MiB", tail_mib, 4.3)
    });
}

#[test]
fn a_leader_stays_if_its_disk_only_pauses_now_and_then() {
    for_seeds(1, |seed| {
        let mut zones = Zones::start(seed, NEAR)?;
        (0..10).try_for_each(|_| {
            zones.cluster.hang_disk(zones.leader, 200_000);
            zones.measure(&[LIGHT], 800_000).map(drop)
        })
    });
}

/// An entry waits for two syncs, which together are longer than `disk_stall_us`.
#[test]
fn a_leader_stays_if_all_disks_are_slow_but_not_stalled() {
    for_seeds(1, |seed| {
        let mut zones = Zones::start(seed, NEAR)?;
        zones.cluster.nodes.iter_mut().for_each(|node| node.slow_sync_us = 700_000);
        at_least("appends", zones.measure(&[LIGHT], 10_000_000)?[0].count(), 300.0)
    });
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    /// The measured time of bulk loads, which is short because each node keeps its log in memory.
    const BULK_US: u64 = 300_000;

    const STEADY: Load = Load { operation: SMALL_APPEND, pace: Pace::PerSecond(1_000) };

    const ONE_CALLER: Load = Load { operation: SMALL_APPEND, pace: Pace::InFlight(1) };

    const NETWORK_DISKS: Site = Site { sync_us: 3_000, ..FAST_DISKS };

    const SLOW_DISKS: Site = Site { sync_us: 10_000, ..FAST_DISKS };

    #[test]
    fn a_steady_append_does_not_wait_for_the_previous_commit() {
        for_seeds(3, |seed| {
            check_steady_load(seed, NEAR, SMALL_APPEND, 1.2)?;
            check_steady_load(seed, FAR, SMALL_APPEND, 1.1)
        });
    }

    #[test]
    fn clients_share_network_disks_without_losing_throughput() {
        for_seeds(1, |seed| {
            let alone = run(seed, NETWORK_DISKS, &[BULK], BULK_US)?[0].count();

            let beside = run(seed, NETWORK_DISKS, &[BULK, LIGHT], BULK_US)?;
            at_least("a load beside a light client, to the load alone", beside[0].count() / alone, 0.9)?;
            at_most("the light client's p50, in syncs", beside[1].median_us() / NETWORK_DISKS.sync_us as f64, 6.0)?;

            let both = run(seed, NETWORK_DISKS, &[BULK, BULK], BULK_US)?;
            at_least("two loads, to one", (both[0].count() + both[1].count()) / alone, 0.9)
        });
    }

    #[test]
    fn the_window_covers_slow_disks() {
        for_seeds(1, |seed| {
            let fast = run(seed, FAST_DISKS, &[BULK], BULK_US)?[0].count();
            let slow = run(seed, SLOW_DISKS, &[BULK], BULK_US)?[0].count();
            at_least("a load with slow disks, to one with fast disks", slow / fast, 0.8)
        });
    }

    #[test]
    fn the_window_widens_for_slow_disks_on_fast_links() {
        const FAST_MEGABITS: u64 = 2000;
        for_seeds(1, |seed| {
            let site = Site { sync_us: 15_000, ..FAST_DISKS };
            let mut zones = Zones::start(seed, site)?;
            let links = Links::equal(zones.cluster.rng.fork(), NODES, site.round_trip_us, FAST_MEGABITS);
            zones.cluster.network.links = Some(links);

            let appends = zones.measure(&[Load { pace: Pace::InFlight(192), ..BULK }], BULK_US)?[0].count();
            let megabits = appends * 64_000.0 * 8.0 / BULK_US as f64;
            at_least("the load, to the link", megabits / FAST_MEGABITS as f64, 0.8)
        });
    }

    #[test]
    fn no_append_waits_for_a_single_paused_disk() {
        // These loads make about a thousand entries during the pause, and 3 MB.
        let large = Load { operation: Operation::Append { bytes: 6_000 }, ..STEADY };
        for_seeds(1, |seed| {
            for (site, load) in [(FAST_DISKS, ONE_CALLER), (NEAR, large)] {
                for node in 1..=NODES {
                    let mut zones = Zones::start(seed, site)?;
                    zones.cluster.hang_disk(node, PAUSE_MAX_US);

                    let answers = zones.measure(&[load], PAUSE_MAX_US)?;
                    at_most("the longest append, to the pause", answers[0].longest_us() / PAUSE_MAX_US as f64, 0.03)?;
                }
            }
            Ok(())
        });
    }

    #[test]
    fn a_slow_leader_delays_no_append_and_then_hands_over() {
        for_seeds(1, |seed| {
            let mut zones = Zones::start(seed, NEAR)?;
            let calm = zones.measure(&[STEADY], 300_000)?;

            zones.cluster.node_mut(zones.leader).slow_sync_us = 100_000;
            let slow = zones.measure(&[STEADY], 1_000_000)?;
            at_most("p50 with a slow leader, to calm disks", slow[0].median_us() / calm[0].median_us(), 1.2)?;

            zones.measure(&[STEADY], 6_000_000).expect_err("the old leader refuses appends");
            zones.cluster.run_for(ELECTION_US)?;
            assert!(zones.cluster.leader().is_some_and(|leader| leader != zones.leader), "seed {seed}");
            Ok(())
        });
    }
}
