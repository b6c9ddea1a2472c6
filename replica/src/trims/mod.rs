//! Trims of the log.
//!
//! `table.rs` defines the table that stores the log's first offset, and `losses.rs` the one that
//! tells what readers have lost. `disk/checkpoint.rs` deletes the trimmed segments once a
//! checkpoint covers them. What to trim is decided in `features/retention`.

pub(crate) mod losses;
pub(crate) mod table;
