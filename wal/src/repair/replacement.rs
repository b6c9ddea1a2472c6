//! Writes the replacement of a damaged segment under a temporary name.
//!
//! The replacement has the segment's live entries in order, without overwritten entries, and a
//! footer if other segments follow. The file gets its final name only after a sync, so each record
//! may declare all preceding bytes as synced.

use std::io;

use graven_frame::{Header, Kind};

use crate::format::{
    BOUNDARY, Footer, OPENING_BYTES, Opening, POINT_SPACING, PREFIX_BYTES, Point, Prefix, RecordKind, SMALL_RECORD,
    TRAILER_BYTES, TWIN_BLOCK, encode_hard_state, encode_reset, encode_trailer, extent, segment_name, twin_of,
};
use crate::storage::disk::{Disk, DiskFile, WriteMode};
use crate::types::{HardState, LogBase, TermRun};
use crate::writer::log::head_crc;

/// Name prefix of the temporary files in which segments are rebuilt; the segment's id follows.
pub(crate) const REPLACEMENT_PREFIX: &str = "mended-";

pub(crate) fn replacement_name(id: u64) -> String {
    format!("{REPLACEMENT_PREFIX}{id:016x}.new")
}

const BUFFER_BYTES: usize = 1 << 20;
/// Free space to leave in a rebuilt active segment: enough for both copies of a hard state and a
/// few entries.
const MORE_ROOM: u64 = 4 * TWIN_BLOCK;

pub(crate) struct Replacement<F> {
    file: F,
    pub(crate) opening: Opening,
    /// File position of the next record, counting bytes that are still buffered.
    at: u64,
    buffer: Vec<u8>,
    allocated: u64,
    pub(crate) tail: LogBase,
    pub(crate) known_commit: u64,
    reset: Option<LogBase>,
    runs: Vec<TermRun>,
    memberships: Vec<u64>,
    points: Vec<Point>,
    /// The segment's final layout; `None` until the footer is written.
    pub(crate) closed: Option<Closed>,
}

/// The layout of a rebuilt segment after its footer was written, for updating the log's index.
#[derive(Debug, Clone)]
pub(crate) struct Closed {
    pub(crate) last: u64,
    pub(crate) points: Vec<Point>,
    pub(crate) points_at: u64,
    pub(crate) end: u64,
    pub(crate) capacity: u64,
}

impl<F: DiskFile> Replacement<F> {
    /// Creates the temporary file for rebuilding the segment with header block `opening`. The file
    /// may grow beyond `opening.capacity`.
    pub(crate) fn begin<D: Disk<File = F>>(disk: &D, opening: Opening) -> io::Result<Replacement<F>> {
        let name = replacement_name(opening.segment);
        disk.remove_unfinished(&name)?;
        let file = disk.create(&name, WriteMode::Buffered)?;
        file.allocate(opening.capacity)?;
        Ok(Replacement {
            file,
            opening,
            at: OPENING_BYTES,
            buffer: Vec::new(),
            allocated: opening.capacity,
            tail: opening.base,
            known_commit: opening.known_commit,
            reset: None,
            runs: Vec::new(),
            memberships: Vec::new(),
            points: Vec::new(),
            closed: None,
        })
    }

    /// Whether an entry of this length fits within the segment's current capacity.
    pub(crate) fn takes(&self, frame_len: usize) -> bool {
        let end = self.at + extent(frame_len) + TWIN_BLOCK + 2 * SMALL_RECORD;
        end + self.closing_bytes() <= self.opening.capacity
    }

    fn closing_bytes(&self) -> u64 {
        let footer_len = Footer::payload_len(self.runs.len() + 1, self.memberships.len() + 1, self.points.len() + 1);
        extent(footer_len) + TRAILER_BYTES + SMALL_RECORD
    }

    /// Appends an entry whose encoded frame is the concatenation of `pieces`. `known_commit` is the
    /// commit index to store with it.
    pub(crate) fn push<'a>(
        &mut self,
        header: &Header,
        pieces: impl Iterator<Item = &'a [u8]> + Clone,
        known_commit: u64,
    ) -> io::Result<()> {
        let head: Vec<u8> = pieces.clone().flatten().take(graven_frame::HEADER_BYTES).copied().collect();
        if head.len() < graven_frame::HEADER_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }

        self.known_commit = self.known_commit.max(known_commit);
        let at = self.at;
        let len = header.frame_len();
        let mut prefix = self.prefix(RecordKind::Frame, at, len, header.body_crc);
        prefix.head_crc = head_crc(&head);
        self.put(&prefix.encode())?;
        for piece in pieces {
            self.put(piece)?;
        }
        self.pad(at + extent(len))?;
        self.index(header, at);
        Ok(())
    }

    fn index(&mut self, header: &Header, at: u64) {
        if self.points.last().is_none_or(|point| at - point.position >= POINT_SPACING) {
            self.points.push(Point::of(header, at));
        }
        if self.runs.last().is_none_or(|run| run.term != header.term) {
            self.runs.push(TermRun { term: header.term, first_index: header.index });
        }
        if header.kind == Kind::Membership {
            self.memberships.push(header.index);
        }
        self.tail = LogBase::after(header);
    }

    pub(crate) fn reset(&mut self, base: LogBase) -> io::Result<()> {
        self.small(RecordKind::Reset, &encode_reset(&base))?;
        self.tail = base;
        self.reset = Some(base);
        Ok(())
    }

    /// Finishes the file as a sealed segment: writes the footer and syncs. Writes `hard_state`
    /// before the footer, unless the header block already holds that hard state.
    pub(crate) fn close(&mut self, hard_state: HardState, known_commit: u64, log_base: LogBase) -> io::Result<()> {
        self.known_commit = self.known_commit.max(known_commit);
        self.write_hard_state(hard_state)?;

        let footer = Footer {
            reset: self.reset.is_some(),
            base: self.reset.unwrap_or(log_base),
            tail: self.tail,
            hard_state,
            known_commit: self.known_commit,
            // The repair does not know whether the next segment file was preallocated, so leave the
            // flag unset. Recovery does not need it when the next segment has entries.
            successor_ready: false,
            runs: self.runs.clone(),
            memberships: self.memberships.clone(),
            ..Footer::default()
        };

        let payload = footer.encode(&self.points);
        let at = self.at;
        let points_at = at + (PREFIX_BYTES + payload.len() - self.points.len() * crate::format::POINT_BYTES) as u64;
        let prefix = self.prefix(RecordKind::Footer, at, payload.len(), crc32fast::hash(&payload));
        self.put(&prefix.encode())?;
        self.put(&payload)?;
        let end = at + extent(payload.len());
        self.pad(end)?;

        let capacity = self.opening.capacity.max((end + TRAILER_BYTES).next_multiple_of(TWIN_BLOCK));
        let trailer = encode_trailer(at);
        let trailer_at = capacity - TRAILER_BYTES;
        let prefix = self.prefix(RecordKind::Trailer, trailer_at, trailer.len(), crc32fast::hash(&trailer));
        let trailer = [prefix.encode().as_slice(), &trailer].concat();

        self.settle(capacity, Some((trailer_at, trailer)))?;
        self.closed = Some(Closed { last: self.tail.index, points: self.points.clone(), points_at, end, capacity });
        Ok(())
    }

    /// Finishes the file as the active segment: writes the hard state and a sync-point record, but
    /// no footer, and syncs.
    pub(crate) fn leave_open(&mut self, hard_state: HardState, known_commit: u64) -> io::Result<()> {
        self.known_commit = self.known_commit.max(known_commit).min(self.tail.index);
        self.write_hard_state(hard_state)?;
        let prefix = self.prefix(RecordKind::SyncPoint, self.at, 0, crc32fast::hash(b""));
        self.put(&prefix.encode())?;
        let needed = self.at + MORE_ROOM + self.closing_bytes();
        self.settle(self.opening.capacity.max(needed.next_multiple_of(TWIN_BLOCK)), None)
    }

    /// Completes and syncs the file. The header block is written last, because it holds the final
    /// file size.
    fn settle(&mut self, capacity: u64, trailer: Option<(u64, Vec<u8>)>) -> io::Result<()> {
        self.flush()?;
        if capacity > self.allocated {
            self.file.allocate(capacity)?;
            self.allocated = capacity;
        }
        if let Some((at, bytes)) = trailer {
            self.file.write_at(at, &bytes)?;
        }
        self.opening.capacity = capacity;
        self.file.write_at(0, &self.opening.encode())?;
        self.file.sync_data()
    }

    fn write_hard_state(&mut self, hard_state: HardState) -> io::Result<()> {
        if hard_state == self.opening.hard_state {
            return Ok(());
        }
        let payload = encode_hard_state(hard_state);
        let mut prefix = self.prefix(RecordKind::HardState, self.at, payload.len(), crc32fast::hash(&payload));
        prefix.head_crc = (self.at / BOUNDARY) as u32;
        let (_, record) = prefix.both_copies(hard_state);
        debug_assert_eq!(self.at + record.len() as u64, twin_of(self.at) + SMALL_RECORD);
        self.put(&record)
    }

    fn small(&mut self, kind: RecordKind, payload: &[u8]) -> io::Result<()> {
        let prefix = self.prefix(kind, self.at, payload.len(), crc32fast::hash(payload));
        self.put(&prefix.encode())?;
        self.put(payload)
    }

    fn prefix(&self, kind: RecordKind, position: u64, payload_len: usize, body_crc: u32) -> Prefix {
        Prefix {
            kind,
            copy: 0,
            salt: self.opening.salt,
            segment: self.opening.segment,
            position,
            watermark: self.at,
            known_commit: self.known_commit,
            head_crc: 0,
            body_crc,
            payload_len: payload_len as u32,
        }
    }

    fn pad(&mut self, to: u64) -> io::Result<()> {
        let missing = (to - self.at) as usize;
        self.put(&[0; BOUNDARY as usize][..missing])
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        self.at += bytes.len() as u64;
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let from = self.at - self.buffer.len() as u64;
        if self.at > self.allocated {
            self.allocated = self.at.next_multiple_of(BUFFER_BYTES as u64);
            self.file.allocate(self.allocated)?;
        }
        self.file.write_at(from, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// Durably renames a rebuilt segment file over the damaged one.
pub(crate) fn put_in_place<D: Disk>(disk: &D, id: u64) -> io::Result<()> {
    disk.rename(&replacement_name(id), &segment_name(id))?;
    disk.sync_dir()
}

/// Removes the temporary files of an interrupted repair. Nothing is lost: the entries in those
/// files came from this log or from other nodes.
pub(crate) fn remove_unfinished<D: Disk>(disk: &D) -> io::Result<()> {
    let names = disk.list()?;
    names.iter().filter(|name| name.starts_with(REPLACEMENT_PREFIX)).try_for_each(|name| disk.remove_unfinished(name))
}
