//! The features built on the replicated log. A feature may use the log and other features.
//!
//! Most features have a replicated table in `table.rs`, which changes only through log entries, and
//! the leader's validation of requests in `commands.rs`. The log calls the features only through
//! `list`.

pub mod archive;
pub mod audit;
pub mod bucket;
pub mod cursors;
pub mod groups;
pub(crate) mod idle_time;
pub mod keys;
pub(crate) mod list;
pub mod locks;
pub(crate) mod names;
pub mod producers;
pub mod replay;
pub mod reports;
pub mod retention;
pub mod scheduled;
pub mod snapshots;
pub mod staged;
pub mod streams;
pub mod tokens;
pub mod topics;
pub mod transactions;
pub mod work;
