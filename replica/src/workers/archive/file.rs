//! Stores and verifies archive files of any format. Format: `snapshot/FORMAT.md`.

use std::io;
use std::ops::Range;

use graven_frame::Frame;
use graven_snapshot::body::Pace;
use graven_wal::{Disk, DiskFile, WriteMode};

use super::format_1::frames_in;
pub use super::packed::window::FEATURE_COMPACTED;
use super::packed::{Cache, PackedFile, checksums_in, window};
use crate::features::archive::table::{ArchiveFile, CHUNK_BYTES_MAX, FileId, PACKED_BYTES_MAX};
use crate::offsets::LogOffset;

/// Temporary name of an archive file while it is being written.
pub(super) const UNFINISHED: &str = "archive.new";
/// Maximum size of one write, so that a sync of the log is not delayed for long.
const WRITE_BYTES: usize = 1 << 20;
/// Maximum size of one [`read_range`]: the size of the largest chunk of an archive file.
pub const READ_BYTES_MAX: u64 = CHUNK_BYTES_MAX;

impl FileId {
    /// The file's name in a data directory or a backup.
    #[must_use]
    pub fn name(self) -> String {
        format!("archive-{:016x}-{:08x}", self.serial, self.crc)
    }

    /// Parses the output of [`FileId::name`].
    #[must_use]
    pub fn of_name(name: &str) -> Option<FileId> {
        let (serial, crc) = name.strip_prefix("archive-")?.split_once('-')?;
        let id = FileId { serial: u64::from_str_radix(serial, 16).ok()?, crc: u32::from_str_radix(crc, 16).ok()? };
        (id.name() == name).then_some(id)
    }
}

/// Writes a file durably, replacing any file of that name. The write is cancelled if the rate
/// limiter `pace` grants 0 bytes.
///
/// # Errors
/// A disk error. The file must not be counted as durable then.
pub fn store<D: Disk>(disk: &D, id: FileId, bytes: &[u8], pace: &mut dyn Pace) -> io::Result<()> {
    store_as(disk, &id.name(), bytes, pace)
}

pub(super) fn store_as<D: Disk>(disk: &D, name: &str, bytes: &[u8], pace: &mut dyn Pace) -> io::Result<()> {
    disk.remove_unfinished(UNFINISHED)?;
    let mut write = || {
        let file = disk.create(UNFINISHED, WriteMode::Buffered)?;
        file.allocate(bytes.len() as u64)?;
        let mut at = 0;
        while at < bytes.len() {
            let len = pace.admit(WRITE_BYTES).min(bytes.len() - at);
            if len == 0 {
                return Err(io::ErrorKind::Interrupted.into());
            }
            file.write_at(at as u64, &bytes[at..at + len])?;
            file.write_back(at as u64, len as u64);
            pace.written();
            at += len;
        }
        file.sync_data()
    };
    if let Err(cause) = write() {
        // Best effort: writing the next file also removes the temporary file.
        let _ = disk.remove_unfinished(UNFINISHED);
        return Err(cause);
    }

    disk.rename(UNFINISHED, name)?;
    disk.sync_dir()
}

/// Reads a range of an archive file, at most [`READ_BYTES_MAX`] bytes, without verifying it; `None`
/// if the read fails.
pub fn read_range<D: Disk>(disk: &D, id: FileId, range: Range<u64>) -> Option<Vec<u8>> {
    let len =
        range.end.checked_sub(range.start).filter(|len| *len <= READ_BYTES_MAX && range.end <= PACKED_BYTES_MAX)?;
    let mut bytes = vec![0; len as usize];
    disk.open(&id.name(), None).ok()?.read_exact_at(range.start, &mut bytes).ok()?;
    Some(bytes)
}

/// Reads a whole file chunk by chunk, and verifies each chunk. A chunk that is missing or damaged
/// on `disk` is requested from the callback `elsewhere`, by its range and checksum.
///
/// # Errors
/// The range of the first chunk that was found nowhere.
pub fn assemble<D: Disk>(
    disk: &D,
    file: &ArchiveFile,
    mut elsewhere: impl FnMut(Range<u64>, u32) -> Option<Vec<u8>>,
) -> Result<Vec<u8>, Range<u64>> {
    let mut verified = |range: Range<u64>, crc: u32| {
        let is_intact =
            |chunk: &Vec<u8>| chunk.len() as u64 == range.end - range.start && crc32fast::hash(chunk) == crc;
        let own = read_range(disk, file.id, range.clone()).filter(is_intact);
        own.or_else(|| elsewhere(range.clone(), crc).filter(is_intact)).ok_or(range)
    };

    let root = file.root().map(|(range, crc)| verified(range, crc)).transpose()?.unwrap_or_default();
    let mut bytes = Vec::with_capacity(file.bytes as usize);
    for (range, crc) in checked_chunks(file, &root).ok_or(0..file.bytes)? {
        bytes.extend(verified(range, crc)?);
    }
    bytes.extend(root);
    Ok(bytes)
}

/// The byte range and checksum of each chunk of a file. For a packed file, `root` must be the
/// verified bytes of [`ArchiveFile::root`]. Returns `None` if `root` does not match the file.
#[must_use]
pub fn checked_chunks(file: &ArchiveFile, root: &[u8]) -> Option<Vec<(Range<u64>, u32)>> {
    let checksums = if file.packed.is_some() { checksums_in(root)? } else { file.checksums.clone() };
    let chunks: Vec<Range<u64>> = ArchiveFile::chunks(file.bytes.checked_sub(root.len() as u64)?).collect();
    (chunks.len() == checksums.len()).then(|| chunks.into_iter().zip(checksums).collect())
}

/// Whether a file matches the checksum in its name. The check does not need the archive's file
/// list.
pub fn is_intact<D: Disk>(disk: &D, id: FileId) -> bool {
    let read = || {
        let len = disk.open(&id.name(), None).and_then(|file| file.len()).ok()?;
        let mut crc = crc32fast::Hasher::new();
        for range in ArchiveFile::chunks(len) {
            crc.update(&read_range(disk, id, range)?);
        }
        Some(crc.finalize())
    };
    read() == Some(id.crc)
}

/// Looks up the frame that contains each of the ascending log `offsets`. `bytes` is the whole file,
/// already verified.
pub fn frames_at(file: &ArchiveFile, bytes: Vec<u8>, offsets: &[LogOffset]) -> Vec<(LogOffset, Frame)> {
    if file.packed.is_none() {
        let wanted = |frame: Frame| {
            let from = offsets.partition_point(|offset| *offset < LogOffset(frame.header().base_offset));
            let to = offsets.partition_point(|offset| *offset < LogOffset(frame.next_offset()));
            offsets[from..to].iter().map(move |offset| (*offset, frame.clone()))
        };
        return frames_in(bytes).flat_map(wanted).collect();
    }

    let file = PackedFile::in_memory(file, bytes);
    let cache = Cache::default();
    let windows = window::Windows::default();
    let find = |&offset: &LogOffset| {
        let window = window::read(&[file.as_ref()?], &cache, &windows, offset..offset.next(), 0).ok()?;
        let frame = window.frames.into_iter().next().filter(|frame| LogOffset(frame.header().base_offset) <= offset)?;
        Some((offset, frame))
    };
    offsets.iter().filter_map(find).collect()
}
