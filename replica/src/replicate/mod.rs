//! Replication between the leader and its followers: entries, checkpoints, status reports, and
//! detection of diverged logs.

pub mod divergence;
pub mod follower_lag;
pub(crate) mod follower_report;
pub(crate) mod install_checkpoint;
pub(crate) mod log_pins;
pub(crate) mod send_entries;
pub(crate) mod validate_entries;
