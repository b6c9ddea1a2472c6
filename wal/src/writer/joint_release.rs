//! Deletes several segments at the start of the log as one atomic step.
//!
//! If a segment overwrites entries of its predecessor, the log cannot begin with that segment. So a
//! crash must never leave it without its predecessor. The deletion therefore starts by renaming the
//! oldest segment to a marker file, whose name holds the id of the first segment to keep. While the
//! marker exists, all segments with lower ids are ignored, and opening the log finishes their
//! deletion.

use std::io;
use std::ops::Range;

use crate::format::{segment_name, segment_of};
use crate::open::torn_tail;
use crate::storage::disk::{Disk, WriteMode, is_full, remove_if_there};
use crate::storage::space_wait::SpaceWait;

/// Marks the segments `ids`, which must be the oldest of the log, for deletion by
/// [`remove_marked`].
///
/// A full file system may be unable to enlarge the directory for the marker's name. The space that
/// is reserved for torn writes is then freed. Returns whether the caller must reserve it again.
pub(crate) fn begin<D: Disk>(disk: &D, ids: Range<u64>, wait: &SpaceWait) -> io::Result<bool> {
    let marker = marker_name(ids.end);
    let rename = || disk.rename(&segment_name(ids.start), &marker);

    let mut has_freed_reserve = false;
    let renamed = wait.repeat(|| match rename() {
        Err(cause) if is_full(&cause) && !has_freed_reserve => {
            torn_tail::free_reserve(disk).map_err(|_| cause)?;
            has_freed_reserve = true;
            rename()
        }
        renamed => renamed,
    });

    match renamed {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => drop(disk.create(&marker, WriteMode::Buffered)?),
        renamed => renamed?,
    }
    Ok(has_freed_reserve)
}

/// If a marker file exists, deletes the segments before the one that it names, and then the marker.
pub(crate) fn finish<D: Disk>(disk: &D) -> io::Result<()> {
    let names = disk.list()?;
    let Some(kept) = first_kept(&names) else { return Ok(()) };
    remove_marked(disk, names.iter().filter_map(|name| segment_of(name)).filter(|id| *id < kept), kept)
}

/// Deletes the segments `ids`, and then the marker that names the segment `kept`. Opens no file.
pub(crate) fn remove_marked<D: Disk>(disk: &D, ids: impl Iterator<Item = u64>, kept: u64) -> io::Result<()> {
    // The marker file must be durable before the first segment is deleted. It may be removed only
    // after all deletions are durable.
    disk.sync_dir()?;
    for id in ids {
        remove_if_there(disk, &segment_name(id))?;
    }
    disk.sync_dir()?;

    remove_if_there(disk, &marker_name(kept))?;
    disk.sync_dir()
}

/// The id of the first segment to keep, if the directory listing `names` has the marker file of an
/// unfinished deletion.
pub(crate) fn first_kept(names: &[String]) -> Option<u64> {
    names.iter().filter_map(|name| u64::from_str_radix(name.strip_prefix(MARKER_PREFIX)?, 16).ok()).max()
}

fn marker_name(first_kept: u64) -> String {
    format!("{MARKER_PREFIX}{first_kept:016x}")
}

const MARKER_PREFIX: &str = "deleting-before-";
