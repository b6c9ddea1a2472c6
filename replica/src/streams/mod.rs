//! Streams: named, independently numbered sequences of records within the log.

pub mod commands;
pub(crate) mod entry;
pub(crate) mod front;
pub(crate) mod full_disk;
pub mod reader;
pub(crate) mod row;
pub mod table;
pub mod trim;
pub mod usage;
