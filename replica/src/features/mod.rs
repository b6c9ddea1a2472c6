//! The features on the replicated log. The crate's root re-exports each of them.
//!
//! Most have a replicated table in `table.rs`, which changes only through log entries, and the
//! leader's checks of requests in `commands.rs`. [`crate::tables`] and [`crate::commands`] list
//! them for the log.

pub(crate) mod archive;
pub mod audit;
pub(crate) mod bucket;
pub mod cursors;
pub(crate) mod expiry;
pub mod groups;
pub(crate) mod idle_time;
pub mod keys;
pub(crate) mod list;
pub mod locks;
mod outages;
pub mod replay;
pub(crate) mod reports;
pub(crate) mod retention;
pub(crate) mod scheduled;
pub mod snapshots;
pub mod staged;
pub(crate) mod streams;
pub mod tokens;
pub mod topics;
pub mod transactions;
pub mod work;
