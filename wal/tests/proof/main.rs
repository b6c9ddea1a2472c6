//! Exhaustive tests of the log: every crash, every failing call, every damaged byte.
//!
//! Sizes are small by default, and complete with `GRAVEN_LONG=1`. A test that cannot run on a
//! machine prints `SKIPPED` and the reason; with `GRAVEN_NO_SKIP=1` it fails instead.

#[path = "../common/mod.rs"]
mod common;

#[cfg(feature = "fuzzing")]
mod arbitrary;
mod change_identity;
mod crashes;
mod damage;
mod faults;
#[cfg(feature = "all-tests")]
mod full_disk;
mod injector;
#[cfg(feature = "all-tests")]
mod lives;
#[cfg(feature = "all-tests")]
mod read_log;
mod repair;
#[cfg(feature = "all-tests")]
mod restarts;
mod rows;
mod script;
mod stale;
