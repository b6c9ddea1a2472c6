//! Keeps space for the next checkpoint on a disk that is filling up.
//!
//! Old log entries can be deleted only up to a checkpoint. If segments and archive files took the
//! last free bytes, a node could neither save nor install a checkpoint, and its disk would stay
//! full.

use std::io;

use graven_wal::{Disk, DiskFile, WriteMode};

use crate::released;
use crate::store::{CheckpointError, failed, name_of, remove_if_there, stored};

/// The name of the reserve file, which only occupies disk space. It is deleted to make room when a
/// checkpoint does not fit.
pub(crate) const SPARE: &str = "checkpoint.reserve";

/// The reserve file is created only if the disk has fewer free bytes than this.
const SCARCE_BYTES: u64 = 1 << 30;

/// Preallocates a reserve file that is an eighth larger than the newest checkpoint, so that the
/// next checkpoint will fit. Does nothing if the disk has plenty of free space, or too little for
/// the file.
///
/// # Errors
/// [`CheckpointError::Io`], but not for a full disk.
pub fn keep_spare<D: Disk>(disk: &D) -> Result<(), CheckpointError> {
    let Some(needed) = needed_bytes(disk)? else { return Ok(()) };
    if spare_bytes(disk) > 2 * needed {
        remove_if_there(disk, SPARE)?;
    }
    grow_to_fit(disk, needed)
}

/// Like [`keep_spare`], but leaves a reserve file that is too large, because a deletion can be
/// slow.
#[doc(hidden)]
pub fn grow_spare<D: Disk>(disk: &D) -> Result<(), CheckpointError> {
    needed_bytes(disk)?.map_or(Ok(()), |needed| grow_to_fit(disk, needed))
}

/// The files of this crate whose space a full disk relies on, the most important one first.
#[doc(hidden)]
pub const RESERVED_FILES: [&str; 2] = [released::NAME, SPARE];

/// Gives those of the files `names` that exist blocks of their own, which a copy may lack. Returns
/// the number of bytes that are still holes. Best effort: a file that cannot be opened is skipped.
///
/// # Errors
/// An allocation fails for another reason than a lack of room.
#[doc(hidden)]
pub fn allocate_reserves<D: Disk>(disk: &D, names: &[&str]) -> io::Result<u64> {
    let mut unallocated_bytes = 0;
    for name in names {
        if let Ok(file) = disk.open(name, Some(WriteMode::Buffered)) {
            unallocated_bytes += file.allocate_holes()?;
        }
    }
    Ok(unallocated_bytes)
}

/// The size of the newest checkpoint; `None` if there is none, or the disk needs no reserve file.
fn needed_bytes<D: Disk>(disk: &D) -> Result<Option<u64>, CheckpointError> {
    let Ok(..SCARCE_BYTES) = disk.free_bytes() else { return Ok(None) };
    Ok(stored(disk)?.pop().map(|newest| size_of(disk, &name_of(newest))))
}

fn grow_to_fit<D: Disk>(disk: &D, needed: u64) -> Result<(), CheckpointError> {
    let wanted = needed + needed / 8;
    let kept = spare_bytes(disk);
    if kept >= needed + needed / 16 || disk.free_bytes().unwrap_or(0).saturating_add(kept) < wanted {
        return Ok(());
    }

    let file = match disk.create(SPARE, WriteMode::Buffered) {
        Err(cause) if cause.kind() == io::ErrorKind::AlreadyExists => disk.open(SPARE, Some(WriteMode::Buffered)),
        created => created,
    };
    match file.and_then(|file| file.allocate(wanted)) {
        // Another thread has just removed the file, and creates it again.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(cause) if graven_wal::is_full(&cause) => remove_if_there(disk, SPARE),
        made => made.map_err(failed("allocate", SPARE)),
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
