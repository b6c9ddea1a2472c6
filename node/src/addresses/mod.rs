//! The addresses of members that have moved.

pub(crate) mod moved_members;
pub(crate) mod peers_file;
