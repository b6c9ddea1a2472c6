//! Packed files, the archive's format 2: appends sorted by stream, in compressed blocks.
//!
//! A file has blocks of appends (each a *batch*, see [`ArchivedBatch`]), blocks with the chain
//! values of their entries, the pages of an index of [`Row`]s, and a root. The file list stores the
//! root's checksum, the root stores each page's checksum, and a row stores its block's checksum. So
//! any part can be verified alone.
//!
//! Format: `snapshot/FORMAT.md`.

mod batch;
mod builder;
mod cache;
pub(crate) mod numbers;
mod row;
#[cfg(test)]
mod tests;
pub(crate) mod window;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::Chain;
use graven_raft::Index;
use graven_wal::{Disk, DiskFile};

pub(crate) use self::batch::{ArchivedBatch, CLEAN, DIRTY, PLAIN, Record, plain_offset};
pub(crate) use self::builder::Builder;
pub(crate) use self::cache::Cache;
use self::numbers::{Extent, put_numbers, read_numbers};
pub(crate) use self::row::Row;
use super::remote::RemoteObject;
use crate::codec::{Fields, put_varint};
use crate::features::archive::table::{ArchiveFile, FileId};
use crate::offsets::{LogOffset, LogPosition};

const HEAD: &[u8; 16] = b"GRVNARCH\x02\0\0\0\0\0\0\0";

/// A packed file that is open for reading. Its methods return `None` if the file is damaged.
pub(crate) struct PackedFile {
    pub(crate) id: FileId,
    pub(crate) first_offset: LogOffset,
    bytes: u64,
    read: Box<Read>,
    /// Set if the file is read from the bucket.
    pub(super) object: Option<RemoteObject>,
    root: Root,
}

/// Reads a range of a file's bytes, which should have the given checksum.
type Read = dyn Fn(Range<u64>, u32) -> Option<Bytes> + Send + Sync;

/// The footer of a packed file, which stores the locations and checksums of the file's other parts.
#[derive(Debug, Default)]
struct Root {
    entries: Vec<EntryBlock>,
    pages: Vec<Page>,
    /// CRC-32 of each chunk of the file, not including the footer (`Root`).
    checksums: Vec<u32>,
}

/// The location of a block of log entry metadata.
#[derive(Debug, Clone, Copy)]
struct EntryBlock {
    first_index: Index,
    last_ms: u64,
    extent: Extent,
}

/// The location of an index page, with the stream id and log position of its first row.
#[derive(Debug, Clone, Copy)]
struct Page {
    stream: u64,
    first_place: LogPosition,
    extent: Extent,
}

/// Metadata of a log entry that has appends in this file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) index: Index,
    /// Log offset of the entry's first append in this file.
    log_offset: LogOffset,
    timestamp_ms: u64,
    pub(crate) chain: Chain,
}

impl Root {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.entries.len() as u64);
        for block in &self.entries {
            put_numbers(&mut out, [block.first_index.0, block.last_ms], [0; 2]);
            put_numbers(&mut out, block.extent.numbers(), [0; 4]);
        }

        put_varint(&mut out, self.pages.len() as u64);
        for page in &self.pages {
            put_numbers(&mut out, [page.stream, page.first_place.0], [0; 2]);
            put_numbers(&mut out, page.extent.numbers(), [0; 4]);
        }

        put_varint(&mut out, self.checksums.len() as u64);
        out.extend(self.checksums.iter().flat_map(|crc| crc.to_le_bytes()));
        out.extend((out.len() as u32).to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Root> {
        let from = &mut Fields::new(bytes);
        let mut entries = Vec::new();
        for _ in 0..from.varint_u64()? {
            let [first_index, last_ms] = read_numbers(from, [0; 2])?;
            let extent = Extent::of(read_numbers(from, [0; 4])?);
            entries.push(EntryBlock { first_index: Index(first_index), last_ms, extent });
        }

        let mut pages = Vec::new();
        for _ in 0..from.varint_u64()? {
            let [stream, first_place] = read_numbers(from, [0; 2])?;
            let extent = Extent::of(read_numbers(from, [0; 4])?);
            pages.push(Page { stream, first_place: LogPosition(first_place), extent });
        }

        let checksums = (0..from.varint_u64()?).map(|_| from.u32()).collect::<Option<_>>()?;
        Some(Root { entries, pages, checksums })
    }
}

/// Extracts the checksums of a file's chunks from `root`, the file's verified footer.
pub(super) fn checksums_in(root: &[u8]) -> Option<Vec<u32>> {
    Some(Root::decode(root)?.checksums)
}

impl std::fmt::Debug for PackedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.id.name())
    }
}

impl PackedFile {
    pub(super) fn open<D: Disk>(disk: &D, file: &ArchiveFile) -> Option<PackedFile> {
        let opened = disk.open(&file.id.name(), None).ok()?;
        let read = move |range: Range<u64>, _| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            opened.read_exact_at(range.start, &mut bytes).ok().map(|()| bytes.into())
        };
        PackedFile::new(file, Box::new(read))
    }

    pub(super) fn in_memory(file: &ArchiveFile, bytes: Vec<u8>) -> Option<PackedFile> {
        let bytes = Bytes::from(bytes);
        let read = move |range: Range<u64>, _| {
            bytes.get(range.start as usize..range.end as usize).map(|part| bytes.slice_ref(part))
        };
        PackedFile::new(file, Box::new(read))
    }

    pub(super) fn new(file: &ArchiveFile, read: Box<Read>) -> Option<PackedFile> {
        let (range, crc) = file.root()?;
        let root = Root::decode(&read(range, crc).filter(|bytes| crc32fast::hash(bytes) == crc)?)?;
        Some(PackedFile { id: file.id, first_offset: file.first_offset(), bytes: file.bytes, read, object: None, root })
    }

    fn load(&self, extent: &Extent) -> Option<Bytes> {
        let range = Some(extent.range()).filter(|range| range.end <= self.bytes)?;
        extent.decompress(&(self.read)(range, extent.crc as u32)?)
    }

    fn page(&self, extent: &Extent) -> Option<Vec<Row>> {
        let raw = self.load(extent)?;
        let none = Row::default();
        let mut from = Fields::new(&raw);
        let mut rows = Vec::new();
        while !from.rest().is_empty() {
            rows.push(Row::decode(rows.last().unwrap_or(&none), &mut from)?);
        }
        Some(rows)
    }

    /// All rows of the file's index, sorted by stream id and log position.
    pub(crate) fn rows(&self) -> Option<Vec<Row>> {
        let pages = self.root.pages.iter().map(|page| self.page(&page.extent));
        Some(pages.collect::<Option<Vec<_>>>()?.concat())
    }

    /// The index row of `stream` that covers the log position `place`. Returns `Some(None)` if
    /// there is no such row, and `None` if the index cannot be read.
    pub(crate) fn row_at(&self, cache: &Cache, stream: u64, place: LogPosition) -> Option<Option<Row>> {
        Some(self.row_before(cache, stream, place)?.filter(|row| place <= row.last))
    }

    /// Starts a read-ahead of the stream's blocks, which are contiguous, from `row` on.
    pub(crate) fn read_ahead(&self, cache: &Cache, row: &Row) {
        if let Some(RemoteObject { objects, key }) = self.object.as_ref().filter(|_| row.records > 0)
            && let Some(Some(last)) = self.row_before(cache, row.stream, LogPosition::MAX)
        {
            objects.announce(key, row.block.at..last.block.range().end.min(self.bytes));
        }
    }

    /// The last index row of `stream` that begins at or before the log position `place`.
    fn row_before(&self, cache: &Cache, stream: u64, place: LogPosition) -> Option<Option<Row>> {
        let pages = &self.root.pages;
        let Some(page) =
            pages[..pages.partition_point(|page| (page.stream, page.first_place) <= (stream, place))].last()
        else {
            return Some(None);
        };
        let rows = cache.items((self.id, page.extent.at), 0, || self.page(&page.extent))?;
        let row = rows[..rows.partition_point(|row| (row.stream, row.first) <= (stream, place))].last();
        Some(row.filter(|row| row.stream == stream).cloned())
    }

    /// The appends in a block, sorted by stream and log position.
    pub(crate) fn block(&self, cache: &Cache, block: &Extent) -> Option<Arc<Vec<ArchivedBatch>>> {
        cache.items((self.id, block.at), block.raw_bytes, || batch::batches_in(&self.load(block)?))
    }

    /// The appends that an index row describes, without those that compaction has removed.
    pub(crate) fn batches(&self, cache: &Cache, row: &Row) -> Option<Vec<ArchivedBatch>> {
        if row.records == 0 {
            return Some(Vec::new());
        }
        let block = self.block(cache, &row.block)?;
        Some(block.get(row.within(&block))?.to_vec())
    }

    fn entries_in(&self, extent: &Extent) -> Option<Vec<Entry>> {
        let raw = self.load(extent)?;
        let mut from = Fields::new(&raw);
        let mut entries = Vec::new();
        let mut numbers = [0; 3];
        while !from.rest().is_empty() {
            numbers = read_numbers(&mut from, numbers)?;
            let [index, log_offset, timestamp_ms] = numbers;
            let chain = Chain(from.u64()?);
            entries.push(Entry { index: Index(index), log_offset: LogOffset(log_offset), timestamp_ms, chain });
        }
        Some(entries)
    }

    /// The metadata of all log entries in the file, in log order.
    pub(crate) fn entries(&self) -> Option<Vec<Entry>> {
        let blocks = self.root.entries.iter().map(|block| self.entries_in(&block.extent));
        Some(blocks.collect::<Option<Vec<_>>>()?.concat())
    }

    fn cached_entries(&self, cache: &Cache, block: &EntryBlock) -> Option<Arc<Vec<Entry>>> {
        cache.items((self.id, block.extent.at), 0, || self.entries_in(&block.extent))
    }

    fn chain_of(&self, cache: &Cache, index: Index) -> Option<Chain> {
        let blocks = &self.root.entries;
        let block = blocks[..blocks.partition_point(|block| block.first_index <= index)].last()?;
        let entries = self.cached_entries(cache, block)?;
        Some(entries[entries.binary_search_by_key(&index, |entry| entry.index).ok()?].chain)
    }

    /// The log offset of the first append with at least this timestamp, if there is one.
    pub(crate) fn offset_of_time(&self, cache: &Cache, ms: u64) -> Option<Option<LogOffset>> {
        let blocks = &self.root.entries;
        let Some(block) = blocks.get(blocks.partition_point(|block| block.last_ms < ms)) else { return Some(None) };
        let entries = self.cached_entries(cache, block)?;
        Some(entries.iter().find(|entry| entry.timestamp_ms >= ms).map(|entry| entry.log_offset))
    }
}
