//! The commands for keys, locks, elections and fencing.

pub(crate) mod fence;
pub(crate) mod keys;
pub(crate) mod locks;
