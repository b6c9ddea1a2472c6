//! The readers of [streams](crate::streams), which find their records in the log and the archive.

mod archived;
pub mod directory;
pub mod merge;
pub mod part;
mod plan_trims;
pub mod reader;
pub mod set;
pub(crate) mod stored;
pub mod time_search;
pub mod usage;
