//! The audit log.

pub mod commands;
pub mod table;
