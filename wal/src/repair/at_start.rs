//! Requests a repair of the closed log at the next start: an empty file `mend-at-start` in the data
//! directory.
//!
//! A segment of an open log can be repaired only if the later segments stay unchanged. That is
//! impossible if its last entries were superseded, because other nodes do not have them any more,
//! and the next opening block names one of them. Then the later segments must be replaced too,
//! which needs a closed log. If the file is lost, the damage is found again.

use std::io;

use crate::disk::{Disk, WriteMode, remove_if_there};

pub(crate) const REQUEST: &str = "mend-at-start";

/// Creates the request durably.
///
/// # Errors
/// Disk errors.
pub fn request_at_start<D: Disk>(disk: &D) -> io::Result<()> {
    if is_requested(disk) {
        return Ok(());
    }
    disk.create(REQUEST, WriteMode::Buffered)?;
    disk.sync_dir()
}

/// Whether there is a request.
#[must_use]
pub fn is_requested<D: Disk>(disk: &D) -> bool {
    disk.open(REQUEST, None).is_ok()
}

/// Removes the request durably.
///
/// # Errors
/// Disk errors; the request may still exist.
pub fn withdraw_request<D: Disk>(disk: &D) -> io::Result<()> {
    remove_if_there(disk, REQUEST)?;
    disk.sync_dir()
}
