//! A bounded search that runs the real [`graven_raft::Core`] through every order of messages,
//! syncs, timeouts and crashes. `tests/README.md` describes its model and its limits.
//!
//! | module | contents |
//! |---|---|
//! | `scenarios`, `script`, `bounds` | scripted prefixes, and the bounds of the search after each |
//! | `node`, `input` | one core with its driver, disk and clock; the events that it can get |
//! | `transitions` | a cache of each node's reaction to each input |
//! | `explore`, `network` | the breadth-first search over states of the cluster |
//! | `safety`, `liveness` | the properties |

mod bounds;
mod explore;
mod input;
mod liveness;
mod network;
mod node;
mod safety;
mod scenarios;
mod script;
mod transitions;

use std::io::{self, Write};
use std::time::{Duration, Instant};

use graven_test_support::{is_long, skipped_as_long};

use crate::bounds::Bounds;
use crate::explore::{Cap, End, Search};
use crate::scenarios::Scenario;

#[test]
fn elections() {
    search_small(&scenarios::elections());
}

#[test]
fn late_votes() {
    search_small(&scenarios::late_votes());
}

#[test]
fn first_commits() {
    search_small(&scenarios::first_commits());
}

#[test]
fn restarts() {
    search_small(&scenarios::restarts());
}

#[test]
fn deposed_leader() {
    search_small(&scenarios::deposed_leader());
}

#[test]
fn trimmed_log() {
    search_small(&scenarios::trimmed_log());
}

#[test]
fn figure_8() {
    search_small(&scenarios::figure_8());
}

#[test]
fn transfers() {
    search_small(&scenarios::transfers());
}

#[test]
fn removals() {
    search_small(&scenarios::removals());
}

#[test]
fn replacement() {
    search_small(&scenarios::replacement());
}

#[test]
fn checkpoints() {
    search_small(&scenarios::checkpoints());
}

/// One search after another, because each may use all of the memory.
#[test]
fn all_with_large_bounds() {
    if !is_long() {
        return skipped_as_long();
    }

    let all = [
        scenarios::elections(),
        scenarios::late_votes(),
        scenarios::first_commits(),
        scenarios::restarts(),
        scenarios::deposed_leader(),
        scenarios::trimmed_log(),
        scenarios::figure_8(),
        scenarios::transfers(),
        scenarios::removals(),
        scenarios::replacement(),
        scenarios::checkpoints(),
    ];
    let deadline = Instant::now() + LARGE_CAP.time;

    for (at, scenario) in all.iter().enumerate() {
        // The remaining searches share the remaining time.
        let time = deadline.saturating_duration_since(Instant::now()) / (all.len() - at) as u32;
        search(scenario, &scenario.large, Cap { time, ..LARGE_CAP });
    }
}

fn search_small(scenario: &Scenario) {
    let (search, end) = search(scenario, &scenario.small, SMALL_CAP);

    assert!(matches!(end, End::Complete { .. }), "the small bounds of {} no longer fit the gate", scenario.name);
    assert!(search.has_reached(scenario.goal), "the search {} does not reach its goal", scenario.name);
}

/// Runs a search, and prints its bounds and its result. Panics with a trace after a violation.
fn search(scenario: &Scenario, bounds: &Bounds, cap: Cap) -> (Search, End) {
    let name = scenario.name;
    let title = format!("search {name}: nodes {}, {bounds}", scenario.script.nodes.len());
    let began = Instant::now();

    let mut search = Search::new(scenario.script.clone(), bounds.clone());
    let end = search.run(cap).unwrap_or_else(|failure| panic!("{title}\nviolation: {}", search.describe(&failure)));

    // Unlike `println`, this is also shown for a test that passes.
    let report = format!("{title}\n    {end}\n    {}, {:.1?}\n", search.statistics(), began.elapsed());
    io::stderr().write_all(report.as_bytes()).expect("standard error is open");
    (search, end)
}

/// Several times the largest small search. It has no limit of time, because a machine may be busy.
const SMALL_CAP: Cap = Cap { states: 2_000_000, bytes: 1_000_000_000, time: Duration::MAX };
/// The time is for all searches together. The memory is an estimate, with a margin below 8 GB.
const LARGE_CAP: Cap = Cap { states: 50_000_000, bytes: 7_000_000_000, time: Duration::from_secs(30 * 60) };
