//! The features built on the replicated log. A feature may use the log and other features.
//!
//! Most features have a replicated table in `table.rs`, which changes only through log entries, and
//! the leader's validation of requests in `commands.rs`. The log calls the features only through
//! `list`.

pub(crate) mod archive;
pub mod audit;
pub(crate) mod bucket;
pub mod cursors;
pub(crate) mod deliveries;
pub(crate) mod expiry;
pub(crate) mod groups;
pub(crate) mod idle_time;
pub mod keys;
pub(crate) mod list;
pub mod locks;
pub(crate) mod names;
mod outages;
pub mod producers;
pub mod replay;
pub(crate) mod reports;
pub(crate) mod retention;
pub(crate) mod scheduled;
pub mod snapshots;
pub mod staged;
pub(crate) mod streams;
pub mod tokens;
pub(crate) mod topics;
pub mod transactions;
pub(crate) mod work;
