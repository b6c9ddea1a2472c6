//! Leases, locks and elections.

pub mod commands;
pub(crate) mod leases;
pub mod table;
