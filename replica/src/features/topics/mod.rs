//! The leader's side of streams and topics. A topic is a stream with partitions, so both share one
//! queue of commands.
//!
//! # Where the code is
//!
//! - **Requests**: `streams/commands.rs` (the queue), `commands.rs` (all partitions at once),
//!   `first_append.rs` (creation by an append), `stamps.rs` (who has created a stream, and when),
//!   `new_streams.rs` (undoing a creation), `compaction.rs` (on and off).
//! - **Kafka's producers and groups**: `features/producers.rs`, `features/groups`. Elsewhere:
//!   `node/kafka/src/`; rebalances in `groups.rs`.

pub mod commands;
pub(crate) mod compaction;
