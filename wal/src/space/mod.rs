//! Disk space: how much the log takes, and how far it can still grow.

pub(crate) mod free_space;
pub(crate) mod overhead;
pub(crate) mod quota;
pub(crate) mod room;
