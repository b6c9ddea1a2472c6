//! Named snapshots, and the snapshots of embedded state machines.
//!
//! Nodes fetch the files from each other in `node/src/transfer/snapshot_files.rs`.

pub mod files;
mod requests;
pub mod table;
