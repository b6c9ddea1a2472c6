//! Works around the ways in which btrfs fails writes into space that is already allocated.

use std::fs::File;
use std::io;
use std::time::Duration;

use rustix::fs::{FallocateFlags, IFlags};

const MAGIC: i64 = 0x9123_683e;
/// Space that must stay free after an allocation: several times the metadata that btrfs reserves
/// for a write and its sync.
const SLACK_BYTES: u64 = 256 << 10;
const BLOCK_BYTES_MAX: u64 = 64 << 10;
/// How often a change that a quota has refused is repeated.
const QUOTA_RETRIES: u32 = 10;
const QUOTA_PAUSE: Duration = Duration::from_millis(20);

/// Whether `file` lies on btrfs.
#[allow(clippy::useless_conversion, reason = "the type of `f_type` differs by architecture")]
pub(crate) fn holds(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| i64::from(stat.f_type) & 0xffff_ffff == MAGIC)
}

/// Turns off copy-on-write for a new file on btrfs (`chattr +C`).
///
/// With copy-on-write, writes into preallocated space can still fail on a full disk. The flag also
/// disables btrfs checksums, but all files of a data directory have their own checksums.
pub(crate) fn overwrite_in_place(file: &File) {
    if holds(file)
        && let Ok(flags) = rustix::fs::ioctl_getflags(file)
    {
        // Best effort: without the no-copy-on-write flag the file still works, but writes may fail
        // on a full disk.
        let _ = rustix::fs::ioctl_setflags(file, flags | IFlags::NOCOW);
    }
}

/// Extends the file to `len` allocated bytes. Fails if that would leave almost no free space.
///
/// Some space must stay free, because btrfs counts metadata against a quota even for a write in
/// place. After an allocation that just fits, the next write to the log would fail.
pub(crate) fn allocate_with_slack(file: &File, len: u64) -> io::Result<()> {
    // The slack must share no block with the file's content, because btrfs frees an extent only
    // when none of its blocks is in use.
    let slack_at = len.next_multiple_of(BLOCK_BYTES_MAX);
    let allocated = rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, slack_at, SLACK_BYTES)
        .and_then(|()| rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len));

    // Truncating a file to its own length frees the space beyond its end.
    file.set_len(file.metadata()?.len())?;
    Ok(allocated?)
}

/// Calls `change`, and repeats it a few times if a quota refuses it.
///
/// btrfs also counts pending writes and other threads' slack against a quota, so it may refuse a
/// change that fits a moment later. `change` must not sync, because a failed sync is never
/// repeated.
pub(crate) fn outlast_quota<T>(change: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..QUOTA_RETRIES {
        match change() {
            Err(error) if is_quota(&error) => std::thread::sleep(QUOTA_PAUSE),
            result => return result,
        }
    }
    change()
}

pub(crate) fn is_quota(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::QuotaExceeded
}
