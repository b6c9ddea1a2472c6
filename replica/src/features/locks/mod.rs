//! Leases, locks and elections.
//!
//! # Where the code is
//!
//! - **Locks**: `table.rs` (queues and fences), `commands.rs` (requests), `leases.rs` (expiry).
//!   Elsewhere: `node/src/service/locks.rs`; the client renews in `net/src/client/locks/lease.rs`;
//!   `bin/cli/src/guard/mod.rs` kills a command whose lock is lost.

pub mod commands;
pub(crate) mod leases;
pub mod table;
