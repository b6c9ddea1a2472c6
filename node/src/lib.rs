//! A running node: threads and sockets around a [replica](graven_replica), its configuration, and
//! the creation, backup and restore of its directory.
//!
//! Programs use the crate `graven`, which re-exports the stable parts of this one.
//!
//! | layer, from the top | modules |
//! |---|---|
//! | for the crates above | [`handle`] (ports), [`start`], [`embedded`] |
//! | requests | `service` |
//! | threads, and transfers between nodes | `threads`, `transfer` |
//! | requests to the replica | `requests` |
//! | shared state | `context` |

#![cfg_attr(not(feature = "s3"), allow(dead_code, reason = "only the bucket's thread uses some of the shared state"))]

mod addresses;
pub mod backup;
#[cfg(feature = "s3")]
#[doc(hidden)]
pub mod bucket;
#[doc(hidden)]
pub mod certificate;
pub mod config;
mod context;
mod disk;
pub mod embedded;
mod errors;
pub mod handle;
pub mod init;
#[doc(hidden)]
pub mod internals;
mod metrics;
mod process;
#[doc(hidden)]
pub mod receipts;
#[doc(hidden)]
pub mod render;
mod requests;
mod service;
pub mod start;
mod threads;
mod transfer;

#[doc(hidden)]
pub use disk::health;
pub use errors::{Fatal, StartError};
pub use metrics::{Counter, Stat};
