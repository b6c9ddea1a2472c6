//! Keeps preallocated space writable on XFS, where a copy shares the blocks of its original.

use std::fs::File;

use rustix::fs::FallocateFlags;

const MAGIC: i64 = 0x5846_5342;

/// Whether `file` lies on XFS.
#[allow(clippy::useless_conversion, reason = "the type of `f_type` differs by architecture")]
pub(crate) fn holds(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| i64::from(stat.f_type) == MAGIC)
}

/// Gives `file` blocks of its own, because a write to a shared block needs free space. Best effort:
/// the disk may be full already.
pub(crate) fn unshare(file: &File) {
    if holds(file)
        && let Ok(metadata) = file.metadata()
    {
        let _ =
            rustix::fs::fallocate(file, FallocateFlags::UNSHARE_RANGE | FallocateFlags::KEEP_SIZE, 0, metadata.len());
    }
}
