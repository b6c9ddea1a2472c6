//! Trims of the log, and the retention policy that triggers automatic trims.

pub(crate) mod expiry;
pub mod retention;
pub(crate) mod table;
