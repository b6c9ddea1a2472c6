//! Keeps TCP connections from using the file descriptors that the log and the peers need.
//!
//! A new descriptor gets the lowest free number. So a port that closes every connection with a high
//! number leaves the high numbers to the rest of the process, without any counting.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, getrlimit};

/// The number of descriptors that callers may use. The others are reserved for segments, archive
/// files, snapshots, the bucket and health checks.
#[must_use]
pub fn callers_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    limit - RESERVED.min(limit / 2)
}

/// Whether a connection that was just accepted has one of the reserved descriptors.
#[must_use]
pub fn is_reserved(connection: &impl AsRawFd) -> bool {
    usize::try_from(connection.as_raw_fd()).is_ok_and(|number| number >= callers_max())
}

/// Up to 64 archive files, 128 requests to the bucket, 64 health checks, and a wide margin.
const RESERVED: usize = 512;
