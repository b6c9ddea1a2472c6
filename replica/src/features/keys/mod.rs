//! The key-value store.

pub mod commands;
pub mod table;
