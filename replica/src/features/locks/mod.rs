//! Leases, locks and elections.
//!
//! The command kills a program whose lock is lost in `bin/cli/src/guard`.

pub mod commands;
pub(crate) mod leases;
pub mod table;
