//! The node's directory: blocking calls, the pace of background I/O, and the health of its files.

pub(crate) mod background_io;
pub(crate) mod calls;
pub(crate) mod damage;
pub(crate) mod dir_entries;
pub(crate) mod file_checks;
#[doc(hidden)]
pub mod health;
pub(crate) mod leftovers;
pub(crate) mod machine_files;
pub(crate) mod newest_segment;
pub(crate) mod replace_file;
pub(crate) mod scrub_pace;
pub(crate) mod users_file;
pub(crate) mod volume;
