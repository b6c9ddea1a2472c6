//! What the host can ask about all features together.

mod accessors;
pub mod needed_files;
mod usage;
pub(crate) mod view;
