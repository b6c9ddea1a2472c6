//! Appends to the log, and reads from it.

pub mod append;
pub mod feed;
pub mod group_header;
pub mod positions;
pub mod receipts;
pub mod window;
