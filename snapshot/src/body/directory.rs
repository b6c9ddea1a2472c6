//! The snapshot files of a data directory: listing, removal and clean-up after a crash.

use std::io;

use graven_wal::{Disk, DiskFile};

use super::error::{BodyError, failed};
use super::format::{Info, OWN_UNFINISHED, PARTIAL, SNAPSHOT_PREFIX, STATE_PREFIX, UNFINISHED};
use super::read::{info, info_of};
use crate::aside::rename_damaged;

/// One snapshot file in the listing that [`stored`] returns.
#[derive(Debug)]
pub struct Stored {
    /// The file name, without a directory: `snapshot-<id>` or `state-<offset>`.
    pub file: String,
    /// The file's header and footer, or the error that makes them unusable. The snapshot's data is
    /// not verified.
    pub info: Result<Info, BodyError>,
}

/// Lists the snapshot files, sorted by file name. Includes both the applications' named snapshots
/// and the snapshots of the node's embedded state machine.
///
/// # Errors
/// [`BodyError::Io`]: the directory cannot be read. Errors of a single file are in its
/// [`Stored::info`].
pub fn stored<D: Disk>(disk: &D) -> Result<Vec<Stored>, BodyError> {
    let mut files: Vec<String> = names(disk)?.into_iter().filter(|name| is_body(name)).collect();
    files.sort_unstable();
    let found = files.into_iter().map(|file| Stored { info: info(disk, &file), file });
    // Leave out files that were removed since the directory was listed.
    Ok(found.filter(|stored| !stored.info.as_ref().is_err_and(BodyError::is_missing)).collect())
}

/// Removes a snapshot durably. Does nothing if no file has this name.
///
/// # Errors
/// [`BodyError::InvalidArgument`] if the name is not that of a snapshot's file; [`BodyError::Io`].
pub fn remove<D: Disk>(disk: &D, file_name: &str) -> Result<(), BodyError> {
    check_name(file_name)?;
    remove_if_there(disk, file_name)?;
    disk.sync_dir().map_err(failed("sync the directory of", file_name))
}

/// Removes a snapshot like [`remove`], but frees its space in steps, and calls `pause` after each
/// step.
///
/// Freeing gigabytes at once would delay all syncs on the disk. A file that a reader still has open
/// is unlinked but not shrunk.
///
/// # Errors
/// As [`remove`].
pub fn remove_in_steps<D: Disk>(disk: &D, file_name: &str, mut pause: impl FnMut()) -> Result<(), BodyError> {
    check_name(file_name)?;

    // The open file is truncated gradually after its removal. If it cannot be opened, the removal
    // frees all its space at once.
    let file = disk.open_for_deletion(file_name).ok();
    remove(disk, file_name)?;

    let Some(file) = file else { return Ok(()) };
    let mut len = file.len().unwrap_or(0);
    while len > TRUNCATE_STEP_BYTES {
        len -= TRUNCATE_STEP_BYTES;
        if !file.give_back(len) {
            break;
        }
        pause();
    }
    Ok(())
}

/// Bytes freed per step when a large file is deleted. A step is small enough to delay a concurrent
/// sync no more than a small write does, assuming that the disk discards a gigabyte in 0.1 s.
const TRUNCATE_STEP_BYTES: u64 = 16 << 20;

/// Renames a damaged snapshot, so that it is not used but can be inspected. Returns the new name.
///
/// Keeps up to [`super::ASIDE_MAX`] damaged copies of one file; any further copy replaces the last.
///
/// # Errors
/// [`BodyError::InvalidArgument`] if the name is not that of a snapshot's file; [`BodyError::Io`].
pub fn set_aside<D: Disk>(disk: &D, file_name: &str) -> Result<String, BodyError> {
    check_name(file_name)?;
    let aside = rename_damaged(disk, file_name).map_err(failed("rename", file_name))?;
    disk.sync_dir().map_err(failed("sync the directory of", file_name))?;
    Ok(aside)
}

/// The files that [`sweep`], the clean-up at startup, removed and kept.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// Names of the half-written and partly received files that were removed.
    pub removed: Vec<String>,
    /// Partly received snapshots that were kept; [`super::Partial::open`] resumes them.
    pub partial: Vec<Info>,
}

/// The partly received snapshots, which [`super::Partial::open`] can resume. Files without a valid
/// header and footer are left out.
///
/// # Errors
/// [`BodyError::Io`]: the directory cannot be read.
pub fn partials<D: Disk>(disk: &D) -> Result<Vec<Info>, BodyError> {
    let mut names = names(disk)?;
    names.retain(|name| name.strip_suffix(PARTIAL).is_some_and(is_body));
    names.sort_unstable();
    let info = |name: &String| info_of(&disk.open(name, None).ok()?, name).ok();
    Ok(names.iter().filter_map(|name| info(name).filter(|info| info.header.partial_name() == *name)).collect())
}

/// Removes the partly received snapshots for which `is_over` returns true, and returns their
/// descriptions. A [`super::Partial`] that has one of those files open fails at its next write.
///
/// # Errors
/// [`BodyError::Io`].
pub fn forget_partials<D: Disk>(disk: &D, mut is_over: impl FnMut(&Info) -> bool) -> Result<Vec<Info>, BodyError> {
    let mut over = partials(disk)?;
    over.retain(|info| is_over(info));
    // The directory is not synced: if a removed file reappears after a power failure, the next call
    // removes it again.
    over.iter().try_for_each(|info| remove_if_there(disk, &info.header.partial_name()))?;
    Ok(over)
}

/// Cleans up at a node's startup. Removes half-written snapshots, and partly received snapshots for
/// which `keep` returns false. Touches no other file.
///
/// # Errors
/// [`BodyError::Io`].
pub fn sweep<D: Disk>(disk: &D, mut keep: impl FnMut(&Info) -> bool) -> Result<Swept, BodyError> {
    let mut swept = Swept::default();
    let mut names = names(disk)?;
    names.sort_unstable();

    for name in names {
        let unfinished = name.strip_suffix(UNFINISHED).is_some_and(|stem| stem == OWN_UNFINISHED || is_body(stem));
        let partial = name.strip_suffix(PARTIAL).filter(|stem| is_body(stem));
        if let Some(stem) = partial {
            match disk.open(&name, None).map_err(failed("open", &name)).and_then(|file| info_of(&file, &name)) {
                Ok(info) if info.header.file_name() == stem && keep(&info) => {
                    swept.partial.push(info);
                    continue;
                }
                Ok(_) | Err(BodyError::Flawed { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if unfinished || partial.is_some() {
            remove_if_there(disk, &name)?;
            swept.removed.push(name);
        }
    }

    if !swept.removed.is_empty() {
        disk.sync_dir().map_err(failed("sync the directory of", SNAPSHOT_PREFIX))?;
    }
    Ok(swept)
}

pub(super) fn remove_if_there<D: Disk>(disk: &D, name: &str) -> Result<(), BodyError> {
    match disk.remove(name) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(failed("remove", name)(cause)),
        _ => Ok(()),
    }
}

fn names<D: Disk>(disk: &D) -> Result<Vec<String>, BodyError> {
    disk.list().map_err(failed("list the directory of", SNAPSHOT_PREFIX))
}

fn check_name(name: &str) -> Result<(), BodyError> {
    if is_body(name) {
        return Ok(());
    }
    Err(BodyError::InvalidArgument { reason: format!("{name:?} is no snapshot's file; use `Header::file_name`") })
}

/// Whether `name` is the file name of a complete snapshot, without a temporary suffix.
fn is_body(name: &str) -> bool {
    let number = name.strip_prefix(SNAPSHOT_PREFIX).or_else(|| name.strip_prefix(STATE_PREFIX));
    let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    number.is_some_and(|number| number.len() == 16 && number.bytes().all(is_digit))
}
