//! The readers of [streams](crate::features::streams), which find their records in the log and the
//! archive.
//!
//! # Where the code is
//!
//! - **One stream**: `reader.rs` (lookup of records), `time_search.rs` (by their timestamps).
//! - **Reading a topic or a prefix, Kafka's fetches**: `directory.rs` (the cache of verified
//!   entries), `merge.rs` (cursors in the order of the log), `set.rs` (position and losses).
//!   Elsewhere: `node/src/service/read/positions.rs`, `node/src/service/streams/set_feed.rs`,
//!   `node/src/context/stream_changes.rs`; `node/kafka/src/fetch/mod.rs`, `fill.rs`.

mod archived;
pub mod directory;
pub mod merge;
pub mod part;
mod plan_trims;
pub mod reader;
pub mod set;
pub(crate) mod stored;
pub mod time_search;
pub mod trim_time;
pub mod usage;
