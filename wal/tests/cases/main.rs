//! Behaviour of the log, one module per subject. All are in one binary, so that the log is compiled
//! only once.

#[path = "../common/mod.rs"]
mod common;

mod apart;
mod bad_sectors;
#[cfg(target_os = "linux")]
mod copied_journals;
#[cfg(target_os = "linux")]
mod copies;
mod damage;
#[cfg(feature = "all-tests")]
mod find;
#[cfg(target_os = "linux")]
mod open_flags;
mod overhead;
mod recycle;
mod repair;
mod room;
mod running;
mod salvage;
mod standalone;
mod torn_tail;
