//! Reads archive files of format 1, which hold frames as the log has them, and a sparse index. New
//! files are always packed. Format: `snapshot/FORMAT.md`.

use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{Frame, HEADER_BYTES, Header, decode_header};
use graven_wal::{Disk, DiskFile, DiskMap};

use crate::features::archive::table::ArchiveFile;
use crate::offsets::LogOffset;

/// Size of the magic number and the version, which precede the frames.
const HEAD_BYTES: usize = 16;

const TRAILER_BYTES: usize = 8;

const POINT_BYTES: usize = 24;

/// Bytes between two entries of a file's sparse index. A lookup scans at most about this many
/// bytes.
const POINT_SPACING: u64 = 8 << 10;

/// An entry of a file's sparse index.
#[derive(Debug, Clone, Copy)]
pub(super) struct Point {
    pub(super) offset: LogOffset,
    pub(super) timestamp_ms: u64,
    pub(super) position: u64,
}

/// Iterates over the frames of a format 1 file. `bytes` is the whole file, already verified.
pub(super) fn frames_in(bytes: Vec<u8>) -> impl Iterator<Item = Frame> {
    let bytes = Bytes::from(bytes);
    let end = bytes.last_chunk().and_then(|trailer| index_position(bytes.len() as u64, trailer)).unwrap_or(0);
    let mut at = HEAD_BYTES;
    std::iter::from_fn(move || {
        if at >= end as usize {
            return None;
        }
        let (frame, len) = Frame::parse(bytes.slice(at..)).ok()?;
        at += len;
        Some(frame)
    })
}

/// The position of the index in a file of `len` bytes that ends with `trailer`.
fn index_position(len: u64, trailer: &[u8; TRAILER_BYTES]) -> Option<u64> {
    let count = u32::from_le_bytes(*trailer.first_chunk()?);
    len.checked_sub(u64::from(count) * POINT_BYTES as u64 + TRAILER_BYTES as u64)
}

/// An archive file of format 1 that is open for reading. Its methods return `None` if the file is
/// damaged.
pub(super) struct MappedFile {
    map: Arc<dyn DiskMap>,
    len: u64,
    /// The byte position after the last frame.
    frames_end: u64,
    points: Vec<Point>,
}

impl MappedFile {
    pub(super) fn open<D: Disk>(disk: &D, file: &ArchiveFile) -> Option<MappedFile> {
        let opened =
            disk.open(&file.id.name(), None).ok().filter(|opened| opened.len().is_ok_and(|len| len == file.bytes))?;
        let mut trailer = [0; TRAILER_BYTES];
        opened.read_exact_at(file.bytes.checked_sub(TRAILER_BYTES as u64)?, &mut trailer).ok()?;
        let frames_end = index_position(file.bytes, &trailer)?;

        let mut index = vec![0; (file.bytes - frames_end) as usize - 4];
        opened.read_exact_at(frames_end, &mut index).ok()?;
        if crc32fast::hash(&index).to_le_bytes() != trailer[4..] {
            return None;
        }

        let number = |bytes: &[u8]| bytes.first_chunk().copied().map_or(0, u64::from_le_bytes);
        let point = |bytes: &[u8]| Point {
            offset: LogOffset(number(bytes)),
            timestamp_ms: number(&bytes[8..]),
            position: number(&bytes[16..]),
        };
        let points = index.chunks_exact(POINT_BYTES).map(point).collect();
        Some(MappedFile { map: opened.map(file.bytes).ok()?, len: file.bytes, frames_end, points })
    }

    /// Reads and verifies about `max_bytes` of frames, at least one, starting at the first frame
    /// that satisfies `is_wanted`. The scan starts at the last index point that satisfies
    /// `is_before`.
    pub(super) fn frames(
        &self,
        is_before: impl Fn(&Point) -> bool,
        is_wanted: impl Fn(&Header, u64) -> bool,
        max_bytes: usize,
    ) -> Option<Vec<Frame>> {
        let mut at = self.points.get(self.points.partition_point(is_before).saturating_sub(1))?.position;
        let mut frames = Vec::new();
        let mut bytes = 0;
        let mut loaded = 0;
        // Load each page before use: touching an unreadable page of a memory map kills the process.
        let mut load = |from: u64, to: u64| {
            if to > loaded {
                loaded = to.max(from + 2 * POINT_SPACING).min(self.frames_end);
                self.map.load(from, loaded).ok()?;
            }
            (to <= self.frames_end).then_some(())
        };

        while at < self.frames_end && (frames.is_empty() || bytes < max_bytes) {
            let mut head = [0; HEADER_BYTES];
            load(at, at + HEADER_BYTES as u64)?;
            self.map.copy(at, &mut head, self.len);
            let header = decode_header(&head).ok()?;
            let end = at + header.frame_len() as u64;
            if is_wanted(&header, end) {
                load(at, end)?;
                let (frame, len) = Frame::parse(self.map.slice(at, end, self.len)).ok()?;
                frame.verify(None).ok()?;
                frames.push(frame);
                bytes += len;
            }
            at = end;
        }
        (!frames.is_empty()).then_some(frames)
    }
}
