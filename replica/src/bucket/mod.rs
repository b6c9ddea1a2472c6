//! The bucket.

mod names;
pub(crate) mod table;

pub use names::{BaseName, LogName, Name, folder};
pub use table::BucketCommand;
