//! Bulk transfers between nodes, outside of replication: log entries, checkpoints and snapshot
//! files.

pub(crate) mod bulk;
pub(crate) mod checkpoints;
pub(crate) mod divergence;
pub(crate) mod fetch_entries;
pub(crate) mod fetch_snapshot;
mod repair_service;
pub(crate) mod snapshot_files;
pub(crate) mod snapshot_source;
pub(crate) mod startup_repair;
