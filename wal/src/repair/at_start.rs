//! The flag file `mend-at-start` in the data directory. The file is empty, and requests a repair at
//! the node's next start, while the log is still closed.
//!
//! While the log is open, a repair can replace only a single segment. That is not enough if a later
//! leader overwrote the damaged segment's last entries. No other node has those entries, so the
//! repaired segment ends with a different entry. The next segment's header still names the old one
//! as its predecessor. So that segment must be replaced too, which needs a closed log.
//!
//! Losing the flag file is harmless, because the damage is found again.

use std::io;

use crate::storage::disk::{Disk, WriteMode, remove_if_there};

pub(crate) const REQUEST: &str = "mend-at-start";

/// Asks for a repair of the log at the node's next start, by durably creating a flag file.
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

/// Whether the flag file exists that asks for a repair of the log at startup.
#[must_use]
pub fn is_requested<D: Disk>(disk: &D) -> bool {
    disk.open(REQUEST, None).is_ok()
}

/// Durably removes the flag file that asks for a repair of the log at startup.
///
/// # Errors
/// Disk errors; the request may still exist.
pub fn withdraw_request<D: Disk>(disk: &D) -> io::Result<()> {
    remove_if_there(disk, REQUEST)?;
    disk.sync_dir()
}
