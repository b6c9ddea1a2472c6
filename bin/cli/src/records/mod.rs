//! The commands that write and read records.

pub(crate) mod append;
pub(crate) mod cursors;
pub(crate) mod read;
pub(crate) mod streams;
pub(crate) mod transact;
pub(crate) mod work;
