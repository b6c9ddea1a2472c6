//! Trims of the log, and the retention that makes them.

pub mod retention;
pub(crate) mod table;
