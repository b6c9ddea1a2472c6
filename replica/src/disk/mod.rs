//! Disk jobs, checkpoints, and recovery at startup.
//!
//! # Where the code is
//!
//! - **Damage**: `recovery_mode.rs` (no vote until the log is complete), `abstention.rs` (nor
//!   during a repair). Elsewhere: `wal/src/repair/mod.rs`; at start
//!   `node/src/transfer/startup_repair.rs`, while running `node/src/threads/scrub.rs`.
//! - **Deleted files**: `features/reports/needed_files.rs`. Elsewhere: the periodic check for
//!   missing files (file check) in `node/src/threads/scrub.rs`.

pub mod abstention;
pub(crate) mod checkpoint;
pub mod jobs;
pub mod proven_release;
pub(crate) mod queue;
pub(crate) mod recovery_mode;
pub mod restore;
pub mod restored;
pub(crate) mod upload_pin;
