//! Streams: named, independently numbered sequences of records within the log.
//!
//! # Where the code is
//!
//! - **Streams**: `table.rs`, `table/append.rs` and `row.rs` (appends and their conditions),
//!   `entry.rs` (bytes of commands), `commands.rs` (requests), `first_append.rs` (creation by an
//!   append), `reader.rs` (lookup of records), `time_search.rs` (by their timestamps). Elsewhere:
//!   `node/src/service/streams/feed.rs`,
//!   `node/src/context/stream_followers.rs`; over HTTP `node/http/src/streams.rs`,
//!   `stream_reads.rs`.
//! - **Reading a topic or a prefix, Kafka's fetches**: `directory.rs` (the cache of verified
//!   entries), `merge.rs` (cursors in the order of the log), `set.rs` (position and losses).
//!   Elsewhere: `node/src/service/positions.rs`,
//!   `node/src/service/streams/set_feed.rs`, `node/src/context/stream_changes.rs`;
//!   `node/kafka/src/fetch.rs`, `fill.rs`.
//! - **Retention of streams, and their space**: `front.rs` (when a trim is due), `trim.rs` (how
//!   far), `work/slowest.rs` (the slowest consumer). Elsewhere:
//!   `node/src/service/streams/retention.rs`, which also trims the log up to the first needed
//!   record.

pub mod commands;
pub(crate) mod entry;
pub mod first_append;
pub(crate) mod front;
pub mod removals;
pub(crate) mod reserve;
pub(crate) mod row;
pub mod table;
pub(crate) mod tombstones;
pub mod trim;
