//! Behaviour of the log, one module per subject. All are in one binary, so that the log is compiled
//! only once.

#![cfg_attr(not(feature = "all-tests"), allow(dead_code, reason = "slow tests need the feature"))]

#[path = "../common/mod.rs"]
mod common;

mod apart;
mod bad_sectors;
mod damage;
mod find;
mod overhead;
mod recycle;
mod repair;
mod running;
mod salvage;
mod standalone;
mod torn_tail;
