//! Named cursors, which store positions in the whole log. Cursors within a single stream are in
//! [`crate::features::work`].

pub mod commands;
pub mod table;
