//! Exhaustive tests of the log: every crash, every failing call, every damaged byte.
//!
//! Sizes are small by default, and complete with `GRAVEN_LONG=1`. A test that cannot run on a
//! machine prints `SKIPPED` and the reason; with `GRAVEN_NO_SKIP=1` it fails instead.

#![cfg_attr(not(feature = "all-tests"), allow(dead_code, reason = "slow tests need the feature"))]

#[path = "../common/mod.rs"]
mod common;

#[cfg(feature = "fuzzing")]
mod arbitrary;
mod change_identity;
mod crashes;
mod damage;
mod faults;
mod full_disk;
mod injector;
mod lives;
mod read_log;
mod repair;
mod rows;
mod script;
mod stale;
