//! Keeps TCP connections from using the file descriptors that the log and the peers need.
//!
//! A new descriptor gets the lowest free number. So a listener closes every accepted connection
//! whose descriptor number is high. That reserves the high numbers for the rest of the process,
//! without any counting.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, getrlimit};

/// This process's limit of open files.
#[must_use]
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The number of file descriptors that client connections may use. The others are reserved for
/// segments, archive files, snapshots, the bucket and health checks.
fn callers_max(limit: u64) -> u64 {
    limit - RESERVED.min(limit / 2)
}

/// The number of file descriptors that HTTP connections may use: three quarters of those for client
/// connections. The rest is left to the node's other listeners.
#[must_use]
pub fn http_max(limit: u64) -> u64 {
    callers_max(limit) / 4 * 3
}

/// Whether a connection that was just accepted has a file descriptor in the range reserved for the
/// node's own use. The listener should close such a connection.
#[must_use]
pub fn is_reserved(connection: &impl AsRawFd) -> bool {
    u64::try_from(connection.as_raw_fd()).is_ok_and(|number| number >= callers_max(limit()))
}

/// Number of reserved descriptors: up to 64 archive files, 128 requests to the bucket, 64 health
/// checks, and a wide margin.
const RESERVED: u64 = 512;
