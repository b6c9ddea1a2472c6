//! Kafka's consumer groups. Their committed offsets are stored as [stream cursors](crate::work).

pub mod commands;
pub mod members;
mod subscriptions;
pub mod table;
