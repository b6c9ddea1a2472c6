//! Keeps space for the next checkpoint on a disk that is filling up.
//!
//! A log is deleted only up to a checkpoint. If segments and archive files took the last free
//! bytes, a node could neither save nor install a checkpoint, and would stay full.

use graven_wal::{Disk, DiskFile, WriteMode};

use crate::store::{CheckpointError, failed, name_of, remove_if_there, stored};

/// A file without content, which is deleted when a checkpoint does not fit.
pub(crate) const SPARE: &str = "checkpoint.reserve";

/// A disk with more free space needs no reserve file.
const SCARCE_BYTES: u64 = 1 << 30;

/// Sets aside somewhat more space than the newest checkpoint takes, if space is scarce and that
/// much is free.
///
/// # Errors
/// [`CheckpointError::Io`], but not for a full disk.
pub fn keep_spare<D: Disk>(disk: &D) -> Result<(), CheckpointError> {
    let Ok(free @ ..SCARCE_BYTES) = disk.free_bytes() else { return Ok(()) };
    let Some(newest) = stored(disk)?.pop() else { return Ok(()) };

    let needed = size_of(disk, &name_of(newest));
    let wanted = needed + needed / 8;
    let kept = size_of(disk, SPARE);
    if (needed + needed / 16..=2 * needed).contains(&kept) || free + kept < wanted {
        return Ok(());
    }

    remove_if_there(disk, SPARE)?;
    let made = disk.create(SPARE, WriteMode::Buffered).and_then(|file| file.allocate(wanted));
    match made.map_err(failed("allocate", SPARE)) {
        Err(error) if error.is_full() => remove_if_there(disk, SPARE),
        made => made,
    }
}

/// The bytes that [`keep_spare`] has set aside.
pub fn spare_bytes<D: Disk>(disk: &D) -> u64 {
    size_of(disk, SPARE)
}

/// The size of a file; 0 if it cannot be opened.
fn size_of<D: Disk>(disk: &D, name: &str) -> u64 {
    disk.open(name, None).and_then(|file| file.len()).unwrap_or(0)
}
