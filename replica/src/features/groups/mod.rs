//! Kafka's consumer groups. Their committed offsets are stored as [stream
//! cursors](crate::features::work).
//!
//! # Where the code is
//!
//! - **Groups**: `table.rs`; their commands are checked in `commands.rs`.
//! - **Topics and groups as a whole, for operators**: `members.rs` (members by topic), `stored.rs`
//!   (the members' encoding). Elsewhere: `node/src/service/topics/info/`; over HTTP
//!   `node/http/src/topics.rs`.

pub mod commands;
pub mod members;
pub mod stored;
mod subscriptions;
pub mod table;
