//! The commands that free disk space.

pub(crate) mod archive;
pub(crate) mod snapshots;
pub(crate) mod trim;
