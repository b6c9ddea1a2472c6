//! Requests about the archive, backups, snapshots and disk space.

pub(crate) mod archive;
pub(crate) mod backup;
#[cfg(feature = "s3")]
pub(crate) mod backup_objects;
pub(crate) mod bucket;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod trim_times;
pub(crate) mod trims;
