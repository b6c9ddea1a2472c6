//! Files and memory maps, and workarounds for XFS and btrfs.

pub(crate) mod borrow;
#[cfg(target_os = "linux")]
pub(crate) mod btrfs;
mod direct;
pub(crate) mod disk;
pub(crate) mod file;
pub(crate) mod inode;
pub(crate) mod map;
#[doc(hidden)]
pub mod owner;
#[doc(hidden)]
pub mod raw;
pub(crate) mod space_wait;
pub(crate) mod sync_watch;
#[cfg(target_os = "linux")]
pub(crate) mod xfs;
