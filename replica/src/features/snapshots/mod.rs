//! Named snapshots, and the snapshots of embedded state machines.
//!
//! # Where the code is
//!
//! - **Named snapshots**: `table.rs`, `files.rs`. Elsewhere:
//!   `node/src/service/storage/snapshots.rs`, `node/src/transfer/snapshot_files.rs`.

pub mod files;
mod requests;
pub mod table;
