//! Builds and reads archive files of format 1, which hold frames as the log has them, and a sparse
//! index. Format: `snapshot/FORMAT.md`.

use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{FEATURE_COMMANDS, Frame, Group, HEADER_BYTES, Header, decode_header};
use graven_wal::{Disk, DiskFile, DiskMap};

use super::live::LiveRecords;
use crate::features::archive::table::{ArchiveFile, FileId};
use crate::offsets::LogOffset;

const HEAD: &[u8; 16] = b"GRVNARCH\x01\0\0\0\0\0\0\0";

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

/// The frames collected for a new archive file of format 1.
#[derive(Debug, Default)]
pub(super) struct Frames {
    bytes: Vec<u8>,
    /// Whether any record belongs to no stream.
    pub(super) has_plain: bool,
}

impl Frames {
    pub(super) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub(super) fn append(&mut self, later: &Frames) {
        self.bytes.extend_from_slice(&later.bytes);
        self.has_plain |= later.has_plain;
    }

    /// Collects the live appends of a verified log entry. Each run of adjacent appends becomes one
    /// frame.
    pub(super) fn of(entry: &Frame, live: &LiveRecords) -> Frames {
        let mut frames = Frames::default();
        let appends = live.appends(entry);
        frames.has_plain = appends.iter().any(|(_, group)| live.place_in_stream(group).is_none());
        for run in appends.chunk_by(|(offset, group), (next, _)| *offset + u64::from(group.header().count) == *next) {
            frames.push(entry.header(), run);
        }
        frames
    }

    fn push(&mut self, entry: &Header, run: &[(LogOffset, Group)]) {
        let (first_offset, _) = run[0];
        let at = self.bytes.len();
        self.bytes.resize(at + HEADER_BYTES, 0);
        for chunk in run.iter().flat_map(|(_, group)| group.body().chunks()) {
            self.bytes.extend_from_slice(chunk);
        }

        let (head, body) = self.bytes[at..].split_at_mut(HEADER_BYTES);
        // Keep the original entry's index, term, timestamp and running hash of the log. A client's
        // receipt, which proves that its append was acknowledged, refers to them.
        let header = Header {
            required_features: entry.required_features & !FEATURE_COMMANDS,
            base_offset: first_offset.0,
            count: run.iter().map(|(_, group)| group.header().count).sum(),
            body_len: body.len() as u32,
            body_crc: crc32fast::hash(body),
            ..*entry
        };
        head.copy_from_slice(&header.encode());
    }

    /// Builds the archive file, and returns its metadata and contents; `None` if there are no
    /// frames.
    pub(super) fn into_file(self, serial: u64) -> Option<(ArchiveFile, Vec<u8>)> {
        let first = decode_header(&self.bytes).ok()?;
        let mut bytes = self.bytes;
        let mut index = Vec::new();
        bytes.splice(..0, *HEAD);

        let mut position = HEAD.len();
        let mut next_point = 0;
        let mut last = first;
        while let Ok(header) = decode_header(&bytes[position..]) {
            if position as u64 >= next_point {
                index.extend([header.base_offset, header.timestamp_ms, position as u64].map(u64::to_le_bytes).concat());
                next_point = position as u64 + POINT_SPACING;
            }
            position += header.frame_len();
            last = header;
        }
        index.extend(((index.len() / POINT_BYTES) as u32).to_le_bytes());
        index.extend(crc32fast::hash(&index).to_le_bytes());
        bytes.extend(index);

        let chunks = ArchiveFile::chunks(bytes.len() as u64);
        let file = ArchiveFile {
            id: FileId { serial, crc: crc32fast::hash(&bytes) },
            first_offset: first.base_offset,
            next_offset: last.next_offset(),
            last_ms: last.timestamp_ms,
            bytes: bytes.len() as u64,
            checksums: chunks.map(|chunk| crc32fast::hash(&bytes[chunk.start as usize..chunk.end as usize])).collect(),
            packed: None,
        };
        Some((file, bytes))
    }
}

/// Iterates over the frames of a format 1 file. `bytes` is the whole file, already verified.
pub fn frames_in(bytes: Vec<u8>) -> impl Iterator<Item = Frame> {
    let bytes = Bytes::from(bytes);
    let end = bytes.last_chunk().and_then(|trailer| index_position(bytes.len() as u64, trailer)).unwrap_or(0);
    let mut at = HEAD.len();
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

#[cfg(test)]
mod tests {
    use graven_frame::{Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};

    use super::*;

    #[test]
    fn a_file_has_the_documented_bytes() {
        let mut builder = GroupBuilder::new();
        builder.push(b"meta", b"payload").expect("small");
        let body = builder.finish(GroupHeaderSpec::default()).body().clone();
        let spec = HeaderSpec { kind: Kind::Records, term: 2, index: 9, base_offset: 5, count: 1, timestamp_ms: 77 };
        let entry = Frame::seal(spec, Chain::START, body.clone(), body.crc());
        let live = LiveRecords::new(&[], 0, LogOffset::ZERO);
        let (file, bytes) = Frames::of(&entry, &live).into_file(3).expect("a live record");

        let index = [&[5, 77, 16].map(u64::to_le_bytes).concat()[..], &1_u32.to_le_bytes()].concat();
        let crc = crc32fast::hash(&index).to_le_bytes();
        let parts = [&b"GRVNARCH"[..], &1_u64.to_le_bytes(), &entry.header().encode(), &body.concat(), &index, &crc];
        assert_eq!(bytes, parts.concat());
        assert_eq!(file.id.name(), format!("archive-0000000000000003-{:08x}", crc32fast::hash(&bytes)));
        assert_eq!(frames_in(bytes).collect::<Vec<_>>(), [entry]);
    }
}
