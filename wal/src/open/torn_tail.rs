//! Saves a copy of each torn write before recovery truncates it from the end of the log.
//!
//! There is no evidence that a torn write was ever acknowledged, but its bytes are kept for
//! inspection. The first [`CUT_FILES`] torn writes get a file each. Later torn writes, and any that
//! are found while the disk is full, are appended to the shared file [`CUT_AREA`]. That file is
//! preallocated, so that a full disk does not keep a node from starting. If a torn write does not
//! fit even there, a journal gives up spare segments for it. Otherwise the log does not open.
//!
//! The copies also tell a later recovery which bytes an earlier one has tried to erase.

use std::io;
use std::ops::Range;

use crate::error::{OpenError, SegmentId};
use crate::format::segment_name;
use crate::open::io_at;
use crate::storage::borrow::Sealed;
use crate::storage::disk::{Disk, DiskFile, WriteMode, is_full};
use crate::types::RecoveryReport;
use crate::writer::pool::FoundPrepared;

/// Name of the preallocated file that collects copies of torn writes.
///
/// Each copy consists of a header and the torn bytes, both padded to a multiple of 512 bytes. The
/// header holds `GRVC`, the CRC of the bytes, segment id, position and length (8 bytes each), and a
/// CRC of the header itself. The content ends at the first block without a header.
pub(crate) const CUT_AREA: &str = "cut";
/// Name prefix of the files that each hold a copy of one torn write.
pub(crate) const CUT_PREFIX: &str = "cut-";
/// Maximum number of torn writes that are saved in a file of their own. The operator may delete
/// these files to make room for new copies.
pub(crate) const CUT_FILES: usize = 32;
/// Free space kept preallocated for saving torn writes: several times what a busy node writes
/// between two syncs.
pub(crate) const CUT_AREA_BYTES: u64 = 1 << 20;
/// Chunk size for copying and comparing torn writes.
const STEP_BYTES: u64 = 256 << 10;

/// Creates the file that collects torn writes, if necessary, and preallocates its free space. The
/// file's directory entry is durable after the next sync of the directory. Returns the number of
/// the file's bytes that lack blocks.
pub(crate) fn reserve<D: Disk>(disk: &D) -> io::Result<u64> {
    let area = match disk.open(CUT_AREA, Some(WriteMode::Buffered)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(CUT_AREA, WriteMode::Buffered)?,
        opened => opened?,
    };
    let len = area.len()?;
    let wanted = used(&area)? + CUT_AREA_BYTES;
    if len < wanted {
        area.allocate(wanted)?;
        // Sync the allocation, or the file could survive a power failure without its space.
        area.sync_data()?;
    }
    area.allocate_holes()
}

/// Frees the preallocated space of the file that collects torn writes, until the next [`reserve`].
pub(crate) fn free_reserve<D: Disk>(disk: &D) -> io::Result<()> {
    let area = disk.open(CUT_AREA, Some(WriteMode::Buffered))?;
    area.shorten_reserve(used(&area)?, Sealed)
}

/// Durably removes the file that collects torn writes, unless it holds one.
pub(crate) fn remove_if_unused<D: Disk>(disk: &D) -> io::Result<()> {
    match disk.open(CUT_AREA, None) {
        Ok(area) if used(&area)? == 0 => disk.remove_unfinished(CUT_AREA),
        _ => Ok(()),
    }
}

/// Durably saves a copy of the torn write at `from..to` of a segment, before recovery truncates
/// those bytes.
pub(crate) fn save<D: Disk>(
    disk: &D,
    file: &D::File,
    id: u64,
    from: u64,
    to: u64,
    report: &mut RecoveryReport,
) -> Result<(), OpenError> {
    report.torn_bytes += to - from;
    let read = |cause| io_at("read", id, from)(cause);
    let file_count = disk.list().map_err(read)?.iter().filter(|name| name.starts_with(CUT_PREFIX)).count();

    let mut name = format!("{CUT_PREFIX}{id:016x}-{from:x}");
    let mut number = 1;
    let saved = loop {
        match is_copy_of(disk, &name, file, from, to).map_err(read)? {
            // A copy of this torn write already exists: an earlier recovery saved the copy, and
            // ended before truncating the log, perhaps even before syncing the copy.
            Some(true) => break sync_copy(disk, &name),
            None if file_count >= CUT_FILES => break Err(io::ErrorKind::StorageFull.into()),
            None => break write(disk, &name, file, from, to),
            Some(false) => number += 1,
        }
        name = format!("{CUT_PREFIX}{id:016x}-{from:x}-{number}");
    };

    // After a failed sync, the copy would look complete to the next recovery although the device
    // lacks it. The log still has the bytes.
    if saved.is_err() {
        let _ = disk.remove(&name);
    }

    let saved = match saved {
        Err(cause) if is_full(&cause) => {
            name = CUT_AREA.to_owned();
            append(disk, file, id, from, to).and_then(|()| disk.sync_dir())
        }
        saved => saved,
    };

    match saved {
        Ok(()) => report.saved_as = Some(name),
        Err(cause) if is_full(&cause) => {
            return Err(OpenError::NoRoomForCut { segment: SegmentId(id), at: from, bytes: to - from });
        }
        Err(cause) => return Err(io_at("keep the cut bytes of", id, from)(cause)),
    }
    Ok(())
}

/// Like [`save`], but on a full disk deletes `spares` from the last one on, until the copy fits.
/// Returns how many it has deleted. A later [`save`] of the same bytes finds the copy.
pub(crate) fn save_in_place_of_spares<D: Disk>(
    disk: &D,
    id: u64,
    torn: Range<u64>,
    spares: &[FoundPrepared],
) -> Result<usize, OpenError> {
    let file = disk.open(&segment_name(id), None).map_err(io_at("open", id, 0))?;
    let mut left = spares;

    loop {
        let refusal = match save(disk, &file, id, torn.start, torn.end, &mut RecoveryReport::default()) {
            Err(refusal @ OpenError::NoRoomForCut { .. }) => refusal,
            saved => return saved.map(|()| spares.len() - left.len()),
        };

        let within_reach = CUT_AREA_BYTES + left.iter().map(|spare| spare.len).sum::<u64>();
        let Some((last, rest)) = left.split_last() else { return Err(refusal) };
        if torn.end - torn.start > within_reach {
            return Err(refusal);
        }

        // Sync each removal, so that a power failure leaves no gap in the ids of the spare files.
        let removed = disk.remove(&segment_name(last.id)).and_then(|()| disk.sync_dir());
        removed.map_err(io_at("remove", last.id, 0))?;
        left = rest;
    }
}

fn write<D: Disk>(disk: &D, name: &str, file: &D::File, from: u64, to: u64) -> io::Result<()> {
    let kept = disk.create(name, WriteMode::Buffered)?;
    kept.allocate(to - from)?;
    copy(file, &kept, from, to, 0)?;
    kept.sync_data()?;
    // A power failure before this sync is harmless: the log is not truncated yet, so the next
    // recovery saves the same bytes again.
    disk.sync_dir()
}

fn sync_copy<D: Disk>(disk: &D, name: &str) -> io::Result<()> {
    disk.open(name, None)?.sync_data()?;
    disk.sync_dir()
}

/// Appends a torn write to the shared file [`CUT_AREA`], which grows if the disk has space.
fn append<D: Disk>(disk: &D, file: &D::File, id: u64, from: u64, to: u64) -> io::Result<()> {
    let reserved = reserve(disk);
    let area = disk.open(CUT_AREA, Some(WriteMode::Buffered))?;

    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(b"GRVC");
    header[4..8].copy_from_slice(&crc_of(file, from, to)?.to_le_bytes());
    for (slot, number) in header[8..32].chunks_exact_mut(8).zip([id, from, to - from]) {
        slot.copy_from_slice(&number.to_le_bytes());
    }
    let crc = crc32fast::hash(&header[..32]);
    header[32..].copy_from_slice(&crc.to_le_bytes());

    let mut at = 0;
    while let Some((stored, end)) = kept_at(&area, at)? {
        if stored == header {
            // A copy of this torn write already exists: an earlier recovery saved the copy, and
            // ended before truncating the log. Rewrite the header, in case its sync has failed.
            return match area.write_at(at, &header) {
                Err(cause) if !is_full(&cause) => Err(cause),
                _ => area.sync_data(),
            };
        }
        at = end;
    }

    let end = at + BLOCK_BYTES + (to - from).next_multiple_of(BLOCK_BYTES);
    if end > area.len()? {
        reserved?;
        area.allocate(end)?;
        area.sync_data()?;
    }

    // Write and sync the data before its header, so that a valid header implies complete data.
    copy(file, &area, from, to, at + BLOCK_BYTES)?;
    area.sync_data()?;
    area.write_at(at, &header)?;
    area.sync_data()
}

/// The position in the segment `id` at which the furthest of its saved torn writes ends; 0 if there
/// is none. Skips the files that it cannot find, because the operator may delete them.
pub(crate) fn saved_to<D: Disk>(disk: &D, id: u64) -> io::Result<u64> {
    let mut end = 0;
    for name in disk.list()? {
        if name == CUT_AREA {
            end = end.max(saved_in_area_to(&disk.open(CUT_AREA, None)?, id)?);
        } else if let Some(from) = start_of_copy(&name, id)
            && let Ok(len) = disk.file_len(&name)
        {
            end = end.max(from.saturating_add(len));
        }
    }
    Ok(end)
}

/// The position at which a torn write began, if `name` is its copy and it was in the segment `id`.
fn start_of_copy(name: &str, id: u64) -> Option<u64> {
    let mut numbers = name.strip_prefix(CUT_PREFIX)?.split('-').map(|number| u64::from_str_radix(number, 16).ok());
    if numbers.next()? == Some(id) { numbers.next()? } else { None }
}

/// Like [`saved_to`], for the copies in the file [`CUT_AREA`].
fn saved_in_area_to<F: DiskFile>(area: &F, id: u64) -> io::Result<u64> {
    let mut end = 0;
    let mut at = 0;
    while let Some((header, next)) = kept_at(area, at)? {
        if number_in(&header, SEGMENT_AT) == id {
            end = end.max(number_in(&header, FROM_AT).saturating_add(number_in(&header, LEN_AT)));
        }
        at = next;
    }
    Ok(end)
}

/// The position after the last torn write saved in the file [`CUT_AREA`].
fn used<F: DiskFile>(area: &F) -> io::Result<u64> {
    let mut at = 0;
    while let Some((_, end)) = kept_at(area, at)? {
        at = end;
    }
    Ok(at)
}

/// Reads the header of the saved torn write at `at`. Returns the header and the position of the
/// next saved write; `None` if there is no valid header.
fn kept_at<F: DiskFile>(area: &F, at: u64) -> io::Result<Option<([u8; HEADER_BYTES], u64)>> {
    let len = area.len()?;
    if at + BLOCK_BYTES > len {
        return Ok(None);
    }

    let mut stored = [0; HEADER_BYTES];
    area.read_exact_at(at, &mut stored)?;
    if !stored.starts_with(b"GRVC") || crc32fast::hash(&stored[..32]).to_le_bytes() != stored[32..] {
        return Ok(None);
    }

    let end = at + BLOCK_BYTES + number_in(&stored, LEN_AT).min(len).next_multiple_of(BLOCK_BYTES);
    Ok(Some((stored, end)))
}

fn number_in(header: &[u8; HEADER_BYTES], at: usize) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&header[at..at + 8]);
    u64::from_le_bytes(bytes)
}

/// Size of the header that precedes each saved copy of a torn write in the file [`CUT_AREA`].
const HEADER_BYTES: usize = 36;
/// Positions in that header of the torn write's segment id, start and length.
const SEGMENT_AT: usize = 8;
const FROM_AT: usize = 16;
const LEN_AT: usize = 24;
/// Alignment of headers and data in the file [`CUT_AREA`].
const BLOCK_BYTES: u64 = 512;

fn crc_of<F: DiskFile>(file: &F, from: u64, to: u64) -> io::Result<u32> {
    let mut hasher = crc32fast::Hasher::new();
    pieces(file, from, to, |_, piece| {
        hasher.update(piece);
        Ok(())
    })?;
    Ok(hasher.finalize())
}

fn copy<F: DiskFile>(file: &F, kept: &F, from: u64, to: u64, at: u64) -> io::Result<()> {
    pieces(file, from, to, |next, piece| kept.write_at(at + (next - from), piece))
}

/// Reads the bytes `from..to` in chunks, and passes each chunk to `take` with its file position.
fn pieces<F: DiskFile>(
    file: &F,
    from: u64,
    to: u64,
    mut take: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; STEP_BYTES.min(to - from) as usize];
    let mut next = from;
    while next < to {
        let len = buffer.len().min((to - next) as usize);
        file.read_exact_at(next, &mut buffer[..len])?;
        take(next, &buffer[..len])?;
        next += len as u64;
    }
    Ok(())
}

/// Whether the file `name` equals the bytes `from..to` of `file`; `None` if `name` does not exist.
fn is_copy_of<D: Disk>(disk: &D, name: &str, file: &D::File, from: u64, to: u64) -> io::Result<Option<bool>> {
    let kept = match disk.open(name, None) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    if kept.len()? != to - from {
        return Ok(Some(false));
    }

    let mut same = true;
    let mut stored = vec![0; STEP_BYTES.min(to - from) as usize];
    pieces(file, from, to, |next, piece| {
        kept.read_exact_at(next - from, &mut stored[..piece.len()])?;
        same &= stored[..piece.len()] == *piece;
        Ok(())
    })?;
    Ok(Some(same))
}
