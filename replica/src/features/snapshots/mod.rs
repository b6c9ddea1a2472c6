//! Named snapshots, and the snapshots of embedded state machines.

pub mod files;
pub mod table;
