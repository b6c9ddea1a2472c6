//! Work queues: the cursors of streams, with their leases, retries and dead letters.

pub mod commands;
pub mod queue;
pub mod table;
