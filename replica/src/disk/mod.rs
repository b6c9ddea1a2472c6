//! Disk jobs, checkpoints, and recovery at startup.

pub(crate) mod checkpoint;
pub mod found;
pub mod jobs;
pub(crate) mod queue;
pub(crate) mod recovery_mode;
pub mod replay;
pub mod restore;
pub(crate) mod slow_leader;
