//! Topics, which are streams with partitions. Their commands share the queue of `streams`.
//!
//! Kafka's producers and groups are in `features/producers.rs` and `features/groups`, and its
//! protocol is in `node/kafka/src/`.

pub mod commands;
pub(crate) mod compaction;
