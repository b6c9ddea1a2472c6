//! Builds a packed file in memory. Each stream's appends arrive in order, but streams may
//! alternate.

use std::collections::BTreeMap;

use graven_frame::Chain;

use super::numbers::{Extent, put_numbers};
use super::piece::{PLAIN, Piece};
use super::row::Row;
use super::{Entry, HEAD, Located, Root};
use crate::archive::table::{ArchiveFile, FileId, Lane, Packed};
use crate::codec::put_varint;

/// Target size of a block before compression. Blocks four times as large would compress only 5 %
/// better.
const BLOCK_BYTES: u64 = 64 << 10;
/// A stream whose data fills less than 1/`SHARED_PARTS` of a block shares a block with other
/// streams. Shared blocks are filled to half the target size.
const SHARED_PARTS: usize = 8;
/// Generous estimates of the encoded size of an index row and of a log entry's metadata.
const ROW_BYTES: u64 = 64;
const ENTRY_BYTES: u64 = 16;

/// A packed file that is being built.
#[derive(Debug)]
pub(crate) struct Builder {
    block_bytes: usize,
    streams: BTreeMap<u64, Section>,
    entries: BTreeMap<u64, Entry>,
    /// Estimated file size so far, with unsealed blocks counted uncompressed.
    size_bound: u64,
    raw_bytes: u64,
}

/// One stream's part of the file.
#[derive(Debug, Default)]
struct Section {
    /// The compressed blocks, each with its index rows.
    sealed: Vec<(Extent, Vec<u8>, Vec<Row>)>,
    /// The block being filled: its encoded appends, their count, and their index rows.
    open: Vec<u8>,
    count: u64,
    rows: Vec<Row>,
    base: [u64; 5],
    /// Log index of the last append that was added to this section.
    index: u64,
}

impl Section {
    /// Moves the buffered appends to the end of `block`, and returns their index rows.
    fn close_into(&mut self, stream: u64, block: &mut Vec<u8>) -> Vec<Row> {
        put_varint(block, stream);
        put_varint(block, std::mem::take(&mut self.count));
        block.append(&mut std::mem::take(&mut self.open));
        self.base = [0; 5];
        std::mem::take(&mut self.rows)
    }

    /// Compresses the buffered appends into a block of their own. Returns the compressed size.
    fn seal(&mut self, stream: u64) -> u64 {
        let mut block = Vec::new();
        let rows = self.close_into(stream, &mut block);
        let (extent, bytes) = Extent::compress(&block);
        self.sealed.push((extent, bytes, rows));
        extent.len
    }
}

impl Builder {
    /// Creates a builder for a file of up to about `file_bytes`. A small limit reduces the block
    /// size, so that the file still has several blocks.
    pub(crate) fn new(file_bytes: u64) -> Builder {
        let block_bytes = BLOCK_BYTES.min(file_bytes / 4) as usize;
        Builder { block_bytes, streams: BTreeMap::new(), entries: BTreeMap::new(), size_bound: 0, raw_bytes: 0 }
    }

    /// Estimated size of the file, with unsealed blocks counted uncompressed.
    pub(crate) fn size_bound(&self) -> u64 {
        self.size_bound
    }

    /// Uncompressed size of the appends added so far.
    pub(crate) fn raw_bytes(&self) -> u64 {
        self.raw_bytes
    }

    /// Adds a stream's next index row with the row's appends. `chain_of` returns the hash chain
    /// value of the log entry with a given index.
    pub(crate) fn add(&mut self, row: Row, pieces: &[Piece], chain_of: &dyn Fn(u64) -> Chain) {
        let row = row.summing(pieces);
        let section = self.streams.entry(row.stream).or_default();
        // Never split a stream's appends from one log entry across rows: forks created by older
        // releases link only to the first of these appends.
        if section.count > 0
            && section.open.len() + row.stored_bytes as usize > self.block_bytes
            && pieces.first().is_some_and(|piece| piece.index != section.index)
        {
            self.size_bound -= section.open.len() as u64;
            self.size_bound += section.seal(row.stream);
        }
        let (open, entries) = (section.open.len(), self.entries.len());
        for piece in pieces {
            piece.encode(&mut section.base, &mut section.open);
            (section.count, section.index) = (section.count + 1, piece.index);
            let Piece { index, log_offset, timestamp_ms, .. } = *piece;
            let new = || Entry { index, log_offset, timestamp_ms, chain: chain_of(index) };
            let entry = self.entries.entry(index).or_insert_with(new);
            entry.log_offset = entry.log_offset.min(log_offset);
        }
        self.size_bound += (section.open.len() - open) as u64 + (self.entries.len() - entries) as u64 * ENTRY_BYTES;
        self.raw_bytes += row.stored_bytes;
        if !section.rows.last_mut().is_some_and(|last| last.maybe_merge(&row)) {
            section.rows.push(row);
            self.size_bound += ROW_BYTES;
        }
    }

    /// Completes the packed file, and returns its metadata and contents; `None` if nothing was
    /// added.
    pub(crate) fn finish(mut self, serial: u64, lane: Lane) -> Option<(ArchiveFile, Vec<u8>)> {
        let mut out = HEAD.to_vec();
        let rows = self.write_blocks(&mut out);
        let first_offset = rows.iter().map(|row| row.first - 1).min()?;
        let mut root = Root::default();
        let entries: Vec<Entry> = self.entries.into_values().collect();
        for entries in entries.chunks((self.block_bytes / 16).max(1)) {
            let (mut raw, mut base) = (Vec::new(), [0; 3]);
            for entry in entries {
                let numbers = [entry.index, entry.log_offset, entry.timestamp_ms];
                put_numbers(&mut raw, numbers, std::mem::replace(&mut base, numbers));
                raw.extend(entry.chain.0.to_le_bytes());
            }
            root.entries.push(Located { key: (entries[0].index, base[2]), extent: write(&raw, &mut out) });
        }
        let index_at = out.len();
        for page in rows.chunks((self.block_bytes / 512).max(1)) {
            let (mut raw, none) = (Vec::new(), Row::default());
            page.iter().zip(std::iter::once(&none).chain(page)).for_each(|(row, before)| row.encode(before, &mut raw));
            root.pages.push(Located { key: (page[0].stream, page[0].first), extent: write(&raw, &mut out) });
        }
        let chunks = ArchiveFile::chunks(out.len() as u64);
        root.checksums = chunks.map(|chunk| crc32fast::hash(&out[chunk.start as usize..chunk.end as usize])).collect();
        let root = root.encode();
        out.extend_from_slice(&root);
        let packed = Packed {
            lane,
            has_plain: rows[0].stream == PLAIN,
            raw_bytes: self.raw_bytes,
            index_bytes: (out.len() - index_at) as u64,
            root_bytes: root.len() as u64,
            root_crc: crc32fast::hash(&root),
            prefix: 0,
        };
        let file = ArchiveFile {
            id: FileId { serial, crc: crc32fast::hash(&out) },
            first_offset,
            next_offset: rows.iter().map(|row| row.log_end).max()?,
            last_ms: rows.iter().map(|row| row.last_ms).max()?,
            bytes: out.len() as u64,
            checksums: Vec::new(),
            packed: Some(packed),
        };
        Some((file, out))
    }

    /// Writes the blocks of all streams. Returns their index rows, sorted as in the file's index.
    fn write_blocks(&mut self, out: &mut Vec<u8>) -> Vec<Row> {
        let (mut all, mut shared, mut sharing) = (Vec::new(), Vec::new(), Vec::new());
        let mut streams = std::mem::take(&mut self.streams).into_iter().peekable();
        while let Some((stream, mut section)) = streams.next() {
            if section.sealed.is_empty() && section.open.len() < self.block_bytes / SHARED_PARTS {
                sharing.extend(section.close_into(stream, &mut shared));
            } else {
                section.seal(stream);
            }
            for (extent, bytes, rows) in section.sealed {
                let block = Extent { at: out.len() as u64, ..extent };
                out.extend(bytes);
                all.extend(rows.into_iter().map(|row| Row { block, ..row }));
            }
            if !sharing.is_empty() && (shared.len() >= self.block_bytes / 2 || streams.peek().is_none()) {
                let block = write(&std::mem::take(&mut shared), out);
                all.extend(sharing.drain(..).map(|row| Row { block, ..row }));
            }
        }
        all.sort_by_key(|row| (row.stream, row.first));
        all
    }
}

/// Compresses `raw` and appends it to `out`.
fn write(raw: &[u8], out: &mut Vec<u8>) -> Extent {
    let (extent, bytes) = Extent::compress(raw);
    let at = out.len() as u64;
    out.extend(bytes);
    Extent { at, ..extent }
}
