//! Access tokens.

pub mod table;
