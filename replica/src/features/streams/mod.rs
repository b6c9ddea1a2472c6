//! Streams: named, independently numbered sequences of records within the log.
//!
//! # Where the code is
//!
//! - **Streams**: `table.rs`, `table/append.rs` and `row.rs` (appends and their conditions),
//!   `entry.rs` (bytes of commands), `partitions.rs`, `schedule.rs`. Requests are checked in
//!   `commands.rs`, and records are read in `workers/streams`. Elsewhere:
//!   `node/src/service/streams/feed.rs`, `node/src/context/stream_followers.rs`; over HTTP
//!   `node/http/src/streams/mod.rs`, `stream_reads.rs`.
//! - **Retention of streams, and their space**: `front.rs` (when a trim is due), `trim.rs` and
//!   `workers/streams/plan_trims.rs` (how far), `reserve.rs` (on a full disk), `work/slowest.rs`
//!   (the slowest consumer). Elsewhere: `node/src/service/streams/retention.rs`, which also trims
//!   the log up to the first needed record.

pub mod commands;
pub(crate) mod entry;
pub mod first_append;
pub(crate) mod front;
pub(crate) mod new_streams;
pub(crate) mod partitions;
pub mod removals;
pub(crate) mod reserve;
pub(crate) mod row;
pub mod schedule;
pub mod stamps;
pub mod table;
pub mod tombstones;
pub mod trim;
