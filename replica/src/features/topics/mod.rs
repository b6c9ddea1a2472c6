//! Topics, which are streams with partitions, and Kafka's idempotent producers.

pub mod commands;
pub(crate) mod compaction;
pub mod producers;
