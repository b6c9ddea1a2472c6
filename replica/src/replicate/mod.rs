//! Replication between the leader and its followers: entries, checkpoints, status reports, and
//! detection of diverged logs.
//!
//! # Where the code is
//!
//! - **Checkpoint for a follower that needs deleted entries**: `install_checkpoint.rs`. Elsewhere:
//!   `node/src/transfer/checkpoints.rs`.
//! - **A follower with a full disk**: `full_followers.rs`.
//! - **Divergence**: `divergence.rs`. Elsewhere: `node/src/transfer/divergence.rs`.

pub mod divergence;
pub mod follower_lag;
pub(crate) mod follower_report;
pub(crate) mod full_followers;
pub(crate) mod install_checkpoint;
pub(crate) mod log_pins;
pub(crate) mod send_entries;
pub(crate) mod validate_entries;
