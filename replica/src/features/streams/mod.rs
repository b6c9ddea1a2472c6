//! Streams: named, independently numbered sequences of records within the log.
//!
//! `workers/streams` reads the records and plans the streams' trims. The task in
//! `node/src/service/streams/retention.rs` requests those trims, and also trims the log up to the
//! first needed record.

pub mod commands;
pub mod derived;
pub(crate) mod entry;
pub mod first_append;
pub(crate) mod front;
pub(crate) mod new_streams;
pub(crate) mod partitions;
pub mod recent_drops;
pub mod removals;
pub(crate) mod reserve;
pub(crate) mod row;
pub mod schedule;
pub mod stamps;
pub mod survey;
pub mod table;
pub mod tombstones;
pub mod trim;
mod ttl;
