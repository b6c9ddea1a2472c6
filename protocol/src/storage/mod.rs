//! The files beside the log, their copies, and disk space.

pub mod archive;
pub mod backup;
pub mod bucket;
pub mod inventory;
pub mod snapshots;
pub mod space;
