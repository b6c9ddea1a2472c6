//! Kafka's consumer groups. Their offsets are cursors of [work queues](crate::work).

pub mod commands;
pub mod members;
mod subscriptions;
pub mod table;
