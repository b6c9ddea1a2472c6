//! One client that a whole service shares, tested through its public API against real nodes.

#![cfg(feature = "all-tests")]

#[allow(dead_code, reason = "the tests of processes use the rest of this fixture")]
#[path = "../common/mod.rs"]
mod common;

mod busy;
mod extremes;
mod findings;
mod limits;
mod sessions;
mod workers;
