//! Stalled disks: a process waits for some seconds, and ends only if its disk hangs for longer.

use super::{Checked, violated};

/// Why a process ended by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The disk hung for too long.
    DiskStalled,
    /// A write or sync failed, which closes the log. Such a fault may have been injected long
    /// before.
    DiskFailed,
}

/// The shortest stall that may end a process. The core gives up after half a minute; clocks run up
/// to 5 % fast.
const ENDS_AFTER_US: u64 = 28_000_000;

/// Checks `ends`, the reasons for which processes of `node` ended while its disk hung for
/// `hung_us`.
///
/// # Errors
/// A short stall ended a process.
pub fn waits(node: u64, hung_us: u64, ends: &[End]) -> Checked {
    if hung_us < ENDS_AFTER_US && ends.contains(&End::DiskStalled) {
        return violated(
            "stalls",
            format!("the process of node {node} exited, although its disk hung for only {hung_us} us"),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_ends_because_of_a_short_stall_is_seen() {
        waits(1, 4_000_000, &[]).expect("no process ended");
        waits(1, 4_000_000, &[End::DiskStalled]).expect_err("short stall ended a process");
        waits(1, 4_000_000, &[End::DiskFailed, End::DiskStalled]).expect_err("short stall ended a process");
        waits(1, 33_000_000, &[End::DiskStalled]).expect("long stall");
    }

    /// The I/O error was injected before the faults ended, and affected the first sync after the
    /// stall.
    #[test]
    fn a_process_may_end_because_its_disk_fails_after_a_short_stall() {
        waits(1, 4_000_000, &[End::DiskFailed]).expect("disk error ended the process");
    }
}
