//! Work queues: the cursors of streams, with their leases, retries and dead letters.

pub mod commands;
pub mod deliveries;
pub(crate) mod growth;
pub mod lost_holds;
pub mod order;
pub mod queue;
pub(crate) mod slowest;
pub mod table;
#[cfg(test)]
mod tests;
pub mod topic;
pub(crate) mod transaction;
