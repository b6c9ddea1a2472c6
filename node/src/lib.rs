//! A running node: threads and sockets around a [replica](graven_replica), its configuration, and
//! the creation, backup and restore of its directory.
//!
//! Programs use the crate `graven`, which re-exports the stable parts of this one.
//!
//! | layer, from the top | modules |
//! |---|---|
//! | for the crates above | [`handle`] (ports), [`start`], [`embedded`], [`daemon`] |
//! | requests | `service` |
//! | threads, and transfers between nodes | `threads`, `transfer` |
//! | requests to the replica | `ask`, `refused` |
//! | shared state | `context` |

#![cfg_attr(all(test, not(feature = "all-tests")), allow(dead_code, reason = "slow tests need the feature"))]
#![cfg_attr(not(feature = "s3"), allow(dead_code, reason = "only the bucket's thread uses some of the shared state"))]

mod append_unit;
mod ask;
mod background_io;
pub mod backup;
#[cfg(feature = "s3")]
#[doc(hidden)]
pub mod bucket;
mod budget;
#[doc(hidden)]
pub mod certificate;
pub mod config;
mod context;
pub mod daemon;
mod damage;
mod dir_entries;
mod disk_calls;
pub mod embedded;
mod errors;
pub mod handle;
#[doc(hidden)]
pub mod health;
pub mod init;
mod input;
#[doc(hidden)]
pub mod internals;
mod last_answer;
mod log_place;
mod machine_files;
mod metrics;
mod moved_members;
mod open;
mod peers_file;
#[doc(hidden)]
pub mod range;
#[doc(hidden)]
pub mod receipts;
mod refused;
#[doc(hidden)]
pub mod render;
mod replace_file;
mod replica_requests;
mod roll_calls;
mod scrub_pace;
mod service;
pub mod start;
mod threads;
mod transfer;

pub use errors::{Fatal, StartError};
pub use metrics::{Counter, Stat};
