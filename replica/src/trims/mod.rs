//! Trims of the log.
//!
//! `table.rs` has the log's first offset, and `disk/checkpoint.rs` releases the log after a
//! checkpoint. What to trim is decided in `features/retention`.

pub(crate) mod table;

// Re-exports that keep released paths working.
pub use crate::features::retention::marks as retention;
