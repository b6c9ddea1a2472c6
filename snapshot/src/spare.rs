//! Keeps space for the next checkpoint on a disk that is filling up.
//!
//! Old log entries can be deleted only up to a checkpoint. If segments and archive files took the
//! last free bytes, a node could neither save nor install a checkpoint, and its disk would stay
//! full.

use graven_wal::{Disk, DiskFile, WriteMode};

use crate::store::{CheckpointError, failed, name_of, remove_if_there, stored};

/// The name of the reserve file, which only occupies disk space. It is deleted to make room when a
/// checkpoint does not fit.
pub(crate) const SPARE: &str = "checkpoint.reserve";

/// The reserve file is created only if the disk has fewer free bytes than this.
const SCARCE_BYTES: u64 = 1 << 30;

/// Preallocates a reserve file that is somewhat larger than the newest checkpoint, so that the next
/// checkpoint will fit. Does nothing if the disk has plenty of free space, or too little for the
/// file.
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

/// The size in bytes of the reserve file that [`keep_spare`] created; 0 if there is none.
pub fn spare_bytes<D: Disk>(disk: &D) -> u64 {
    size_of(disk, SPARE)
}

/// The size of a file; 0 if it cannot be opened.
fn size_of<D: Disk>(disk: &D, name: &str) -> u64 {
    disk.open(name, None).and_then(|file| file.len()).unwrap_or(0)
}
