//! Names for files that are kept for inspection.

use std::io;

use graven_wal::Disk;

/// How many damaged copies of one checkpoint or snapshot file are kept for inspection. The limit
/// stops a failing disk from filling up with such copies.
pub const ASIDE_MAX: u32 = 4;

/// Renames a damaged file, and returns its new name.
pub(crate) fn rename_damaged<D: Disk>(disk: &D, name: &str) -> io::Result<String> {
    rename_numbered(disk, name, &format!("{name}.damaged"), ASIDE_MAX)
}

/// Renames `from` to the first unused name of `to`, `to.2`, `to.3` and so on, and returns that
/// name. Only the copy with the number `max_copies` is ever replaced.
pub(crate) fn rename_numbered<D: Disk>(disk: &D, from: &str, to: &str, max_copies: u32) -> io::Result<String> {
    let mut name = to.to_owned();
    for number in 2..=max_copies {
        if disk.open(&name, None).is_err_and(|cause| cause.kind() == io::ErrorKind::NotFound) {
            break;
        }
        name = format!("{to}.{number}");
    }

    disk.rename(from, &name)?;
    Ok(name)
}
