//! Named positions in the whole log. The cursors of streams are in [`crate::work`].

pub mod commands;
pub mod table;
