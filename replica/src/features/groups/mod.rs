//! Kafka's consumer groups. Their committed offsets are stored as [stream cursors](crate::work).

pub mod commands;
pub mod members;
pub mod stored;
mod subscriptions;
pub mod table;
