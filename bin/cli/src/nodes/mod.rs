//! The commands that create and run nodes.

pub(crate) mod credentials;
pub(crate) mod dev;
pub(crate) mod init;
pub(crate) mod node_log;
pub(crate) mod permissions;
pub(crate) mod start;
