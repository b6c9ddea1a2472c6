//! Kafka's consumer groups. Their offsets are cursors of [work queues](crate::work).

pub mod commands;
mod subscriptions;
pub mod table;
