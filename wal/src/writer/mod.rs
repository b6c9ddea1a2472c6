//! The [`Wal`](crate::Wal), which appends and syncs, and creates, rotates and deletes segments.

pub(crate) mod create;
pub(crate) mod deletion;
pub(crate) mod joint_release;
pub(crate) mod log;
pub(crate) mod pool;
pub(crate) mod rotate;
pub(crate) mod segment_fill;
pub(crate) mod standalone;
