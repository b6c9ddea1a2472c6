//! Topics, which are streams with partitions, and Kafka's idempotent producers.
//!
//! # Where the code is
//!
//! - **Topics, Kafka's producers and groups**: `commands.rs`, `producers.rs`, `groups/table.rs`.
//!   Elsewhere: `node/kafka/src/`; rebalances in `groups.rs`.

pub mod commands;
pub(crate) mod compaction;
pub mod producers;
