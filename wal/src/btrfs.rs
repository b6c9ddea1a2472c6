//! Works around the ways in which btrfs fails writes into space that is already allocated.

use std::fs::File;
use std::time::Duration;

use rustix::fs::IFlags;
use rustix::io::Errno;

const MAGIC: i64 = 0x9123_683e;
/// How often a write that a quota has refused is repeated.
const QUOTA_RETRIES: u32 = 10;
const QUOTA_PAUSE: Duration = Duration::from_millis(20);

/// Whether `file` lies on btrfs.
#[allow(clippy::useless_conversion, reason = "the type of `f_type` differs by architecture")]
fn holds(file: &File) -> bool {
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

/// Calls `write`, and repeats it a few times if a quota of btrfs refuses it.
///
/// btrfs also counts pending writes and just deleted files against a quota, so it may refuse a
/// write that fits a moment later. `write` must not sync, because a failed sync is never repeated.
pub(crate) fn outlast_quota(file: &File, write: impl Fn() -> Result<usize, Errno>) -> Result<usize, Errno> {
    for _ in 0..QUOTA_RETRIES {
        match write() {
            Err(Errno::DQUOT) if holds(file) => std::thread::sleep(QUOTA_PAUSE),
            written => return written,
        }
    }
    write()
}
