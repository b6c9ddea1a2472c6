//! Builds a packed file in memory. Each stream's appends arrive in order, but streams may
//! alternate.

use std::collections::BTreeMap;

use graven_frame::Chain;
use graven_raft::Index;

use super::batch::{ArchivedBatch, PLAIN};
use super::numbers::{Extent, put_numbers};
use super::row::Row;
use super::{Entry, EntryBlock, HEAD, Page, Root};
use crate::codec::put_varint;
use crate::features::archive::table::{ArchiveFile, FileClass, FileId, Packed};

/// Target size of a block before compression. Blocks four times as large would compress only 5 %
/// better.
const BLOCK_BYTES: u64 = 64 << 10;
/// A stream whose data fills less than 1/`SHARED_PARTS` of a block shares a block with other
/// streams. Shared blocks are filled to half the target size.
const SHARED_PARTS: usize = 8;
/// A generous estimate of the encoded size of one row in the file's index.
const ROW_BYTES: u64 = 64;
/// A generous estimate of the encoded size of one log entry's metadata.
const ENTRY_BYTES: u64 = 16;

/// A packed file that is being built.
#[derive(Debug)]
pub(crate) struct Builder {
    block_bytes: usize,
    streams: BTreeMap<u64, Section>,
    entries: BTreeMap<Index, Entry>,
    /// Estimated file size so far, with unsealed blocks counted uncompressed.
    size_bound: u64,
    raw_bytes: u64,
}

/// One stream's part of the file.
#[derive(Debug, Default)]
struct Section {
    sealed: Vec<SealedBlock>,
    /// The encoded appends of the block that is being filled.
    open: Vec<u8>,
    /// The number of appends in `open`.
    count: u64,
    /// The rows of the file's index that describe the appends in `open`.
    rows: Vec<Row>,
    /// The baseline for delta-encoding the next append.
    base: [u64; 5],
    /// Log index of the last append that was added to this section.
    index: Index,
}

/// A compressed block with its index rows.
#[derive(Debug)]
struct SealedBlock {
    extent: Extent,
    bytes: Vec<u8>,
    rows: Vec<Row>,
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
        self.sealed.push(SealedBlock { extent, bytes, rows });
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
    pub(crate) fn add(&mut self, row: Row, batches: &[ArchivedBatch], chain_of: &dyn Fn(Index) -> Chain) {
        let row = row.summing(batches);
        let section = self.streams.entry(row.stream).or_default();

        // Start a new block only between log entries. A fork created by an older release points
        // only to its source stream's first append in an entry, so the stream's other appends from
        // that entry must stay in the same index row.
        if section.count > 0
            && section.open.len() + row.stored_bytes as usize > self.block_bytes
            && batches.first().is_some_and(|batch| batch.index != section.index)
        {
            self.size_bound -= section.open.len() as u64;
            self.size_bound += section.seal(row.stream);
        }

        let bytes_before = section.open.len();
        let entries_before = self.entries.len();
        for batch in batches {
            batch.encode(&mut section.base, &mut section.open);
            section.count += 1;
            section.index = batch.index;

            let ArchivedBatch { index, log_offset, timestamp_ms, .. } = *batch;
            let new = || Entry { index, log_offset, timestamp_ms, chain: chain_of(index) };
            let entry = self.entries.entry(index).or_insert_with(new);
            entry.log_offset = entry.log_offset.min(log_offset);
        }

        self.size_bound += (section.open.len() - bytes_before) as u64;
        self.size_bound += (self.entries.len() - entries_before) as u64 * ENTRY_BYTES;
        self.raw_bytes += row.stored_bytes;

        let is_merged = match section.rows.last_mut() {
            Some(last) => last.maybe_merge(&row),
            None => false,
        };
        if !is_merged {
            section.rows.push(row);
            self.size_bound += ROW_BYTES;
        }
    }

    /// Completes the packed file, and returns its metadata and contents; `None` if nothing was
    /// added.
    pub(crate) fn finish(mut self, serial: u64, class: FileClass) -> Option<(ArchiveFile, Vec<u8>)> {
        let mut out = HEAD.to_vec();
        let rows = self.write_blocks(&mut out);
        let first_offset = rows.iter().map(|row| row.first.offset_or_zero()).min()?;
        let entries = self.write_entries(&mut out);

        let index_at = out.len();
        let pages = self.write_index(&rows, &mut out);
        let chunks = ArchiveFile::chunks(out.len() as u64);
        let checksums = chunks.map(|chunk| crc32fast::hash(&out[chunk.start as usize..chunk.end as usize])).collect();
        let root = Root { entries, pages, checksums }.encode();
        out.extend_from_slice(&root);

        let packed = Packed {
            lane: class,
            has_plain: rows[0].stream == PLAIN,
            raw_bytes: self.raw_bytes,
            index_bytes: (out.len() - index_at) as u64,
            root_bytes: root.len() as u64,
            root_crc: crc32fast::hash(&root),
            prefix: 0,
        };
        let file = ArchiveFile {
            id: FileId { serial, crc: crc32fast::hash(&out) },
            first_offset: first_offset.0,
            next_offset: rows.iter().map(|row| row.log_end).max()?.0,
            last_ms: rows.iter().map(|row| row.last_ms).max()?,
            bytes: out.len() as u64,
            checksums: Vec::new(),
            packed: Some(packed),
        };
        Some((file, out))
    }

    /// Writes the blocks of all streams. Returns their index rows, sorted as in the file's index.
    fn write_blocks(&mut self, out: &mut Vec<u8>) -> Vec<Row> {
        let mut all = Vec::new();
        let mut shared_block = Vec::new();
        let mut shared_rows = Vec::new();
        let mut streams = std::mem::take(&mut self.streams).into_iter().peekable();
        while let Some((stream, mut section)) = streams.next() {
            if section.sealed.is_empty() && section.open.len() < self.block_bytes / SHARED_PARTS {
                shared_rows.extend(section.close_into(stream, &mut shared_block));
            } else {
                section.seal(stream);
            }

            for SealedBlock { extent, bytes, rows } in section.sealed {
                let block = Extent { at: out.len() as u64, ..extent };
                out.extend(bytes);
                all.extend(rows.into_iter().map(|row| Row { block, ..row }));
            }
            if !shared_rows.is_empty() && (shared_block.len() >= self.block_bytes / 2 || streams.peek().is_none()) {
                let block = write(&std::mem::take(&mut shared_block), out);
                all.extend(shared_rows.drain(..).map(|row| Row { block, ..row }));
            }
        }

        all.sort_by_key(|row| (row.stream, row.first));
        all
    }

    /// Writes the metadata of the log entries.
    fn write_entries(&mut self, out: &mut Vec<u8>) -> Vec<EntryBlock> {
        let entries: Vec<Entry> = std::mem::take(&mut self.entries).into_values().collect();
        let mut blocks = Vec::new();
        for entries in entries.chunks((self.block_bytes / 16).max(1)) {
            let mut raw = Vec::new();
            let mut base = [0; 3];
            for entry in entries {
                let numbers = [entry.index.0, entry.log_offset.0, entry.timestamp_ms];
                put_numbers(&mut raw, numbers, base);
                raw.extend(entry.chain.0.to_le_bytes());
                base = numbers;
            }

            let [_, _, last_ms] = base;
            blocks.push(EntryBlock { first_index: entries[0].index, last_ms, extent: write(&raw, out) });
        }
        blocks
    }

    fn write_index(&self, rows: &[Row], out: &mut Vec<u8>) -> Vec<Page> {
        let mut pages = Vec::new();
        for rows in rows.chunks((self.block_bytes / 512).max(1)) {
            let mut raw = Vec::new();
            let mut before = &Row::default();
            for row in rows {
                row.encode(before, &mut raw);
                before = row;
            }
            pages.push(Page { stream: rows[0].stream, first_place: rows[0].first, extent: write(&raw, out) });
        }
        pages
    }
}

/// Compresses `raw` and appends it to `out`.
fn write(raw: &[u8], out: &mut Vec<u8>) -> Extent {
    let (extent, bytes) = Extent::compress(raw);
    let at = out.len() as u64;
    out.extend(bytes);
    Extent { at, ..extent }
}
