//! Deletes several segments at the start of the log as one atomic step.
//!
//! A segment that supersedes entries of its predecessor cannot be the first of a log, so a crash
//! must never leave it without that predecessor. The oldest file is therefore renamed to a marker
//! that names the first segment to keep. While the marker exists, all segments before that one are
//! ignored, and opening the log finishes their deletion.

use std::io;
use std::ops::Range;

use crate::disk::{Disk, WriteMode};
use crate::format::{segment_name, segment_of};

/// Deletes the segments `ids`, which must be the oldest of the log.
pub(crate) fn remove<D: Disk>(disk: &D, ids: Range<u64>) -> io::Result<()> {
    let marker = marker_name(ids.end);
    match disk.rename(&segment_name(ids.start), &marker) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => drop(disk.create(&marker, WriteMode::Buffered)?),
        renamed => renamed?,
    }
    finish(disk)
}

/// Finishes the deletion that a marker announces, if there is one.
pub(crate) fn finish<D: Disk>(disk: &D) -> io::Result<()> {
    let names = disk.list()?;
    let Some(kept) = first_kept(&names) else { return Ok(()) };

    // The marker must be durable before the first deletion, and must outlast the last one.
    disk.sync_dir()?;
    for name in names.iter().filter(|name| segment_of(name).is_some_and(|id| id < kept)) {
        disk.remove(name)?;
    }
    disk.sync_dir()?;

    disk.remove(&marker_name(kept))?;
    disk.sync_dir()
}

/// The id of the log's first segment, if `names` includes a marker.
pub(crate) fn first_kept(names: &[String]) -> Option<u64> {
    names.iter().filter_map(|name| u64::from_str_radix(name.strip_prefix(MARKER_PREFIX)?, 16).ok()).max()
}

fn marker_name(first_kept: u64) -> String {
    format!("{MARKER_PREFIX}{first_kept:016x}")
}

const MARKER_PREFIX: &str = "deleting-before-";
