//! The simulator: one run of a cluster, its faults, its workloads and its checkers.

pub(crate) mod archive;
pub(crate) mod bank;
pub(crate) mod bucket;
pub mod check;
pub mod client;
pub mod clock;
pub mod cluster;
pub(crate) mod cold_copy;
pub(crate) mod cursors;
pub(crate) mod deletions;
pub(crate) mod disk_pauses;
pub(crate) mod disks;
pub(crate) mod distant;
pub(crate) mod faults;
pub(crate) mod hand_overs;
pub(crate) mod keys;
pub(crate) mod lasting;
pub(crate) mod locks;
pub(crate) mod log_thread;
#[cfg(all(test, feature = "node", feature = "all-tests"))]
mod lost_majority;
#[cfg(all(test, feature = "all-tests"))]
mod member_changes;
pub mod network;
pub mod node;
pub(crate) mod phases;
pub mod profile;
pub mod report;
pub(crate) mod rot;
pub(crate) mod scheduled;
pub(crate) mod scrub;
pub(crate) mod slow_deletions;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod stream_sets;
pub(crate) mod streams;
pub(crate) mod tellers;
pub mod trace;
pub(crate) mod upgrade;
pub(crate) mod work;
pub(crate) mod workload;
#[cfg(test)]
mod zones;

use std::panic::{AssertUnwindSafe, catch_unwind};

use check::Violation;
use cluster::Cluster;
use profile::Profile;
use report::Stats;
use trace::{Trace, TraceTo};

/// How to run a seed. The seed determines every field that is `None`.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Number of events with faults.
    pub steps: u64,
    /// Number of nodes.
    pub nodes: Option<u64>,
    /// The profile.
    pub profile: Option<Profile>,
    /// Destination of the trace.
    pub trace: TraceTo,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { steps: 6_000, nodes: None, profile: None, trace: TraceTo::Nothing }
    }
}

/// Result of one seed.
#[derive(Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The profile of the run.
    pub profile: Profile,
    /// Number of nodes.
    pub nodes: u64,
    /// Counters.
    pub stats: Stats,
    /// The violated property, if any.
    pub violation: Option<Violation>,
    /// Hash of the trace. With [`TraceTo::Nothing`], the hash of an empty one.
    pub trace_hash: u64,
    /// The trace, if it was kept.
    pub trace: Option<String>,
}

impl Outcome {
    /// The violated property, the step, and the command that runs the seed alone.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        let Violation { property, detail } = self.violation.as_ref()?;
        let Outcome { seed, nodes, .. } = self;
        Some(format!(
            "seed {seed}: {property} does not hold at step {}: {detail}\n\
             run it alone: cargo run --release -p graven-tests --bin sim -- --seed {seed} --nodes {nodes} --profile {} --trace",
            self.stats.steps, self.profile.name
        ))
    }
}

/// Runs one seed to its end, or to the first violation.
#[must_use]
pub fn run(seed: u64, settings: &Settings) -> Outcome {
    let profile = settings.profile.unwrap_or_else(|| Profile::of_seed(seed));
    let nodes = settings.nodes.unwrap_or(match seed / 12 % 10 {
        0..6 => 3,
        6..9 => 5,
        _ => 7,
    });
    let mut cluster = Cluster::new(seed, nodes, upgrade::maybe_old(seed, profile), Trace::new(settings.trace));
    let ended = catch_unwind(AssertUnwindSafe(|| {
        if profile.has_cold_copy() {
            let lost = Cluster::new(seed, nodes, profile, Trace::new(TraceTo::Nothing));
            return cluster.run_with_cold_copy(settings.steps, lost);
        }
        cluster.run(settings.steps)
    }));
    let violation = match ended {
        Ok(checked) => checked.err(),
        Err(panic) => Some(Violation { property: "invariant", detail: words_of(panic.as_ref()) }),
    };
    let mut stats = cluster.stats;
    stats.seeds = 1;
    stats.reads_checked = cluster.checkers.reads_checked();
    stats.membership_changes = cluster.checkers.membership_changes;
    stats.retries = cluster.retries();
    (stats.lost, stats.doubled, stats.reordered) =
        (cluster.network.lost, cluster.network.doubled, cluster.network.reordered);
    stats.trims_by_age = cluster.retention.by_age;
    stats.violations = u64::from(violation.is_some());
    let trace_hash = cluster.trace.hash();
    Outcome { seed, profile, nodes, stats, violation, trace_hash, trace: cluster.trace.into_text() }
}

pub(crate) fn words_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without words").to_owned()
}
