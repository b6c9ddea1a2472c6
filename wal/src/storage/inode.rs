//! Compares a path with an open file, cheaply enough to do so after every sync.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Whether `path` refers to `file`.
pub(crate) fn names_file(path: &Path, file: &File) -> io::Result<bool> {
    #[cfg(target_os = "linux")]
    if let Ok(is_same) = compare_without_timestamps(path, file) {
        return Ok(is_same);
    }

    let named = std::fs::metadata(path)?;
    let open = file.metadata()?;
    Ok(named.dev() == open.dev() && named.ino() == open.ino())
}

/// Once a file's timestamps were read, Linux gives its next write a new one. That dirties the
/// inode, which can cost the next sync another write. So this asks only for the inode's number.
#[cfg(target_os = "linux")]
fn compare_without_timestamps(path: &Path, file: &File) -> io::Result<bool> {
    use rustix::fs::{AtFlags, CWD, Statx, StatxFlags, statx};

    let id = |found: Statx| (found.stx_dev_major, found.stx_dev_minor, found.stx_ino);
    let named = statx(CWD, path, AtFlags::empty(), StatxFlags::INO)?;
    let open = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
    Ok(id(named) == id(open))
}
