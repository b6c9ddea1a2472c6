//! Work queues: the cursors of streams, with their leases, retries and dead letters.
//!
//! # Where the code is
//!
//! - **Cursors of streams, work queues**: `queue.rs` (leases and retries of one cursor), `table.rs`
//!   (the table), `commands.rs` (requests, budget), `topic.rs` (all partitions as one queue),
//!   `order.rs` (ordered queues). Elsewhere: `node/src/service/work/mod.rs`, `take.rs`, `topic.rs`,
//!   `dead_letters.rs`, `info.rs`; over HTTP `node/http/src/work/mod.rs`; the client extends leases
//!   in `net/src/client/work.rs`; `bin/cli/src/records/work/mod.rs` runs commands, `delivered.rs`
//!   commits for `read --cursor`.

pub mod commands;
pub mod order;
pub mod queue;
pub(crate) mod slowest;
pub mod table;
#[cfg(test)]
mod tests;
pub mod topic;
pub(crate) mod transaction;
