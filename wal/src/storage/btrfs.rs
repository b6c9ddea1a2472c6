//! Works around the ways in which btrfs refuses changes that need no new space for data: writes
//! into allocated space, and renames. Also avoids a bug in its direct writes.

use std::fs::File;
use std::io;
use std::time::Duration;

use rustix::fs::{FallocateFlags, IFlags, OFlags};

const MAGIC: i64 = 0x9123_683e;
/// The slack: how much of a quota must stay free after an allocation. It is several times the
/// metadata that btrfs reserves for a write and its sync.
const SLACK_BYTES: u64 = 256 << 10;
/// The largest block size of btrfs.
const BLOCK_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of retries of a write, rename or truncation that fails with `EDQUOT`.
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

/// Turns off `O_DIRECT` for a file on btrfs.
///
/// The kernel may split a direct write into preallocated space. A sync then records the first part
/// as an extent of its own, inside the preallocated one. After a power cut, the file system refuses
/// to replay that record, and no longer mounts. This was seen with Linux 7.3.
pub(crate) fn write_through_cache(file: &File) -> io::Result<()> {
    if holds(file) {
        let flags = rustix::fs::fcntl_getfl(file)?;
        rustix::fs::fcntl_setfl(file, flags - OFlags::DIRECT)?;
    }
    Ok(())
}

/// Calls `allocate`, which extends `file` to `len` bytes, while some more space is held. So an
/// allocation fails if it would leave almost nothing of a quota.
///
/// btrfs counts metadata against a quota even for a write in place. After an allocation that just
/// fits, the next write to the log would fail.
pub(crate) fn with_slack(file: &File, len: u64, allocate: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    // The slack must share no block with the file's content, because btrfs frees an extent only
    // when none of its blocks is in use.
    let slack_at = len.next_multiple_of(BLOCK_BYTES_MAX);
    // A small file needs less slack, so that a checkpoint still fits into a nearly full quota.
    let slack = len.min(SLACK_BYTES);
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, slack_at, slack).map_err(io::Error::from) {
        Ok(()) => {}
        Err(error) if is_quota(&error) => return Err(error),
        // Only a quota needs slack. A full file system has a reserve of its own for metadata.
        Err(_) => return allocate(),
    }

    let allocated = allocate();
    // Truncating a file to its own length frees the space beyond its end.
    let freed = retry_on_quota(|| file.set_len(file.metadata()?.len()));
    allocated.and(freed)
}

/// Calls `change`, and repeats it a few times if a quota refuses it.
///
/// btrfs also counts pending writes and other threads' slack against a quota, so it may refuse a
/// change that fits a moment later. `change` must not sync, because a failed sync is never
/// repeated.
pub(crate) fn retry_on_quota<T>(change: impl Fn() -> io::Result<T>) -> io::Result<T> {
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
