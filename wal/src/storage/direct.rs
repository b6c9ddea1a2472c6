//! Finds out whether a file system supports direct I/O.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::io::Errno;

/// Whether this error from `open` means that the file system does not support `O_DIRECT`.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    [Errno::INVAL, Errno::OPNOTSUPP].iter().any(|known| error.raw_os_error() == Some(known.raw_os_error()))
}

pub(super) fn no_direct() -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "this file system does not support direct I/O (O_DIRECT) in blocks of 4 KiB",
    )
}

/// Whether the file system of `dir` supports direct I/O. False for tmpfs and ramfs, which may
/// accept `O_DIRECT` but ignore it.
#[cfg(target_os = "linux")]
pub(super) fn knows_direct(dir: &Path) -> io::Result<bool> {
    const TMPFS: i64 = 0x0102_1994;
    const RAMFS: i64 = 0x8584_58f6;
    #[allow(clippy::useless_conversion, reason = "its type differs by architecture")]
    let kind = i64::from(rustix::fs::statfs(dir)?.f_type) & 0xffff_ffff;
    Ok(kind != TMPFS && kind != RAMFS)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn knows_direct(_: &Path) -> io::Result<bool> {
    Ok(false)
}

/// The alignment in bytes that direct I/O on `file` needs; 0 if the kernel does not report it. A
/// kernel that is too old to report it does not support sectors larger than a page.
#[cfg(target_os = "linux")]
pub(super) fn direct_alignment(file: &File) -> u64 {
    use rustix::fs::{AtFlags, StatxFlags, statx};

    let found = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    let found = found.filter(|found| found.stx_mask & StatxFlags::DIOALIGN.bits() != 0);
    found.map_or(0, |found| found.stx_dio_offset_align.max(found.stx_dio_mem_align).into())
}

#[cfg(not(target_os = "linux"))]
pub(super) fn direct_alignment(_: &File) -> u64 {
    0
}
