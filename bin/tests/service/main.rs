//! One client that a whole service shares, tested through its public API against real nodes.

#![cfg(feature = "all-tests")]

#[allow(dead_code, unused_imports, reason = "the tests of processes use the rest of this fixture")]
#[path = "../process/bare_cluster.rs"]
mod bare_cluster;
#[allow(dead_code, reason = "the tests of processes use the rest of this fixture")]
#[path = "../common/mod.rs"]
mod common;

mod busy;
mod cold_copy;
mod consumers;
mod extremes;
mod findings;
mod limits;
mod loads;
mod order;
mod partition_zero;
mod sessions;
mod subscriptions;
mod workers;

/// How long the random tests go on with new seeds. With 0, each runs one short round.
fn service_seconds() -> u64 {
    let default = if graven_test_support::is_long() { 300 } else { 0 };
    std::env::var("GRAVEN_SERVICE_SECONDS").map_or(default, |text| text.parse().expect("a number"))
}
