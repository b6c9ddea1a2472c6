//! Access tokens.

mod requests;
pub mod table;
