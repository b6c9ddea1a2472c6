//! Kafka's consumer groups. Their committed offsets are stored as [stream
//! cursors](crate::features::work).
//!
//! Rebalances are in `node/kafka/src/groups`, and reports in `node/src/service/topics/info`.

pub mod commands;
pub mod members;
pub mod stored;
mod subscriptions;
pub mod table;
