//! The commands that back up, restore and repair.

pub(crate) mod backup;
pub(crate) mod bucket;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod wal;
