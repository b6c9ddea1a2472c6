//! Streams: named, independently numbered sequences of records within the log.

mod archived;
pub mod commands;
pub mod directory;
pub(crate) mod entry;
pub(crate) mod front;
pub mod merge;
pub mod part;
pub mod reader;
pub mod removals;
pub(crate) mod row;
pub mod set;
pub(crate) mod stored;
pub mod table;
pub mod time_search;
pub mod trim;
pub mod usage;
