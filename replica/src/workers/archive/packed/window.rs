//! Reads packed files in the order of the log: decodes the blocks that overlap a range of offsets,
//! and sorts their appends.
//!
//! Such a range is a *window*. A block that straddles two windows is decoded twice, and each active
//! stream has such a block. So windows should grow with the number of active streams.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use graven_frame::{
    Body, Chain, Frame, GROUP_HEADER_BYTES, Header, HeaderSpec, Kind, MAX_BODY_BYTES, RECORD_HEADER_BYTES,
};
use graven_raft::Index;

use super::numbers::Extent;
use super::{ArchivedBatch, Cache, PackedFile};
use crate::offsets::LogOffset;
use crate::workers::archive::remote::RemoteObject;

/// A bit in a frame header's `optional_features`. It says that the frame holds only part of an
/// append, because compaction has removed other records of that append.
pub const FEATURE_COMPACTED: u32 = 1;
/// Maximum size of one window: the archived records that a reader decodes and sorts at once.
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// Maximum size of all readers' windows together. Once it is reached, further readers get small
/// windows.
const WINDOWS_BYTES_MAX: usize = 128 << 20;
/// A file in the bucket is prefetched in aligned parts of this size, so that the blocks of many
/// streams share a request.
const PART_BYTES: u64 = 2 << 20;

/// Total memory reserved by the read windows on this node.
#[derive(Debug, Default)]
pub(crate) struct Windows(Arc<AtomicUsize>);

/// The memory reserved for one read window; released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    reserved: Arc<AtomicUsize>,
    bytes: usize,
}

impl Windows {
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let before = self.0.fetch_add(bytes, Ordering::Relaxed);
        let room = Reservation { reserved: Arc::clone(&self.0), bytes };
        (before + bytes <= WINDOWS_BYTES_MAX).then_some(room)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The archived records from a requested offset up to `end`, in log order. The first frame may
/// begin before the requested offset.
pub(crate) struct Window {
    pub(crate) frames: Vec<Frame>,
    pub(crate) end: LogOffset,
    pub(crate) room: Option<Reservation>,
}

/// A block of a packed file, and the range of log offsets of its records.
struct Span {
    block: Extent,
    offsets: Range<LogOffset>,
}

/// Reads the archived records at the start of the range `offsets`, stopping after roughly
/// `max_bytes` or at the end of the range. An error identifies the damaged file.
pub(crate) fn read<'a>(
    files: &[&'a PackedFile],
    cache: &Cache,
    windows: &Windows,
    offsets: Range<LogOffset>,
    max_bytes: usize,
) -> Result<Window, &'a PackedFile> {
    let Range { start, mut end } = offsets;
    let mut blocks = Vec::new();
    for &file in files {
        let spans = cached_spans(file, cache).ok_or(file)?;
        let overlapping = spans.iter().filter(|span| span.offsets.end > start && span.offsets.start < end);
        blocks.extend(overlapping.map(|span| (span.offsets.start, span.block, file)));
    }
    blocks.sort_by_key(|(first, ..)| *first);

    let straddling: u64 = blocks.iter().filter(|(first, ..)| *first < start).map(|(_, block, _)| block.raw_bytes).sum();
    let wanted = (2 * straddling as usize).min(WINDOW_BYTES_MAX);
    let is_single = end - start == 1;
    let room = if wanted > max_bytes && !is_single { windows.reserve(wanted) } else { None };
    let target = room.as_ref().map_or(max_bytes, |room| room.bytes);

    let mut batches = Vec::new();
    let mut bytes = 0;
    let mut limit = target;
    for (first, block, file) in blocks {
        if first >= end || (is_single && !batches.is_empty()) {
            break;
        }
        for batch in file.block(cache, &block).ok_or(file)?.iter() {
            if batch.log_end() > start && batch.log_offset < end {
                bytes += cost(batch);
                batches.push((batch.detached(), file));
            }
        }
        if bytes > limit {
            bytes = shorten(&mut batches, &mut end, target);
            limit = bytes.max(target) * 3 / 2;
        }
    }
    shorten(&mut batches, &mut end, target);

    let mut frames = frames_of(&batches, cache)?;
    frames.retain(|frame| LogOffset(frame.next_offset()) > start);
    Ok(Window { frames, end, room })
}

/// Prefetches about `max_bytes` of the blocks that a reader of the log needs from `start` on, if
/// `file` is in the bucket. Returns the size of those blocks; `None` if the file is damaged.
pub(crate) fn prefetch(file: &PackedFile, cache: &Cache, start: LogOffset, max_bytes: u64) -> Option<u64> {
    let mut bytes = 0;
    let mut parts = BTreeSet::new();
    let spans = cached_spans(file, cache)?;
    let records = spans.iter().filter(|span| span.offsets.end > start).map(|span| &span.block);
    // Every frame needs its entry's chain value, and those are stored after the records.
    for block in file.root.entries.first().map(|entries| &entries.extent).into_iter().chain(records) {
        if bytes >= max_bytes {
            break;
        }
        bytes = bytes.saturating_add(block.len);

        let Some(RemoteObject { objects, key }) = &file.object else { continue };
        for part in block.at / PART_BYTES..block.range().end.min(file.bytes).div_ceil(PART_BYTES) {
            if parts.insert(part) {
                objects.prefetch(key, part * PART_BYTES..file.bytes.min((part + 1) * PART_BYTES));
            }
        }
    }
    Some(bytes)
}

/// Builds one frame for each run of consecutive records from the same log entry. `batches` must be
/// in log order. An error identifies the damaged file.
fn frames_of<'a>(batches: &[(ArchivedBatch, &'a PackedFile)], cache: &Cache) -> Result<Vec<Frame>, &'a PackedFile> {
    let adjoin = |one: &ArchivedBatch, next: &ArchivedBatch| {
        one.index == next.index && one.log_end() == next.log_offset && !one.is_partial() && !next.is_partial()
    };

    let mut frames = Vec::new();
    for run in batches.chunk_by(|(one, _), (next, _)| adjoin(one, next)) {
        let (ref first, file) = run[0];
        let chain = file.chain_of(cache, first.index).ok_or(file)?;
        if first.is_partial() {
            for (offsets, (_, group)) in first.runs().zip(first.groups()) {
                let offsets = offsets.start - first.number..offsets.end - first.number;
                frames.push(frame_of(first, chain, offsets, vec![group]).ok_or(file)?);
            }
        } else {
            let count = run.iter().map(|(batch, _)| batch.count).sum();
            let groups = run.iter().map(|(batch, _)| batch.bytes.clone()).collect();
            frames.push(frame_of(first, chain, 0..count, groups).ok_or(file)?);
        }
    }
    Ok(frames)
}

/// The blocks of a file, sorted by their first log offset.
fn cached_spans(file: &PackedFile, cache: &Cache) -> Option<Arc<Vec<Span>>> {
    cache.items((file.id, 0), 0, || spans_of(file))
}

fn spans_of(file: &PackedFile) -> Option<Vec<Span>> {
    let mut spans = BTreeMap::<Extent, Range<LogOffset>>::new();
    for row in file.rows()?.into_iter().filter(|row| row.records > 0) {
        let begins = row.first.offset_or_zero();
        let span = spans.entry(row.block).or_insert(begins..row.log_end);
        *span = span.start.min(begins)..span.end.max(row.log_end);
    }

    let mut spans = Vec::from_iter(spans.into_iter().map(|(block, offsets)| Span { block, offsets }));
    spans.sort_by_key(|span| span.offsets.start);
    Some(spans)
}

fn cost(batch: &ArchivedBatch) -> usize {
    batch.bytes.len() + size_of::<ArchivedBatch>()
}

/// Sorts `batches` by log offset and truncates them to about `target` bytes, keeping at least one
/// batch. Lowers the window's `end` offset to match, and returns the size of the remaining batches.
fn shorten(batches: &mut Vec<(ArchivedBatch, &PackedFile)>, end: &mut LogOffset, target: usize) -> usize {
    batches.sort_by_key(|(batch, _)| batch.log_offset);
    let mut kept = 0;
    let mut bytes = 0;
    while let Some((batch, _)) = batches.get(kept).filter(|_| kept == 0 || bytes < target) {
        kept += 1;
        bytes += cost(batch);
    }

    *end = batches.get(kept).map_or(*end, |(batch, _)| batch.log_offset);
    batches.truncate(kept);
    bytes
}

/// Builds a frame that holds `groups`. Its term, index and timestamp are those of the log entry
/// from which the append `first` came. `offsets` are the records' offsets, counted from the start
/// of `first`.
fn frame_of(first: &ArchivedBatch, chain: Chain, offsets: Range<u64>, groups: Vec<Bytes>) -> Option<Frame> {
    let &ArchivedBatch { term, index: Index(index), timestamp_ms, .. } = first;
    let body = Body::from_chunks(groups);
    let LogOffset(base_offset) = first.log_offset + offsets.start;
    let count = u32::try_from(offsets.end - offsets.start).ok()?;
    if !(GROUP_HEADER_BYTES + count as usize * RECORD_HEADER_BYTES..=MAX_BODY_BYTES).contains(&body.len()) {
        return None;
    }

    let spec = HeaderSpec { kind: Kind::Records, term, index, base_offset, count, timestamp_ms };
    let sealed = Frame::seal(spec, Chain::START, body.clone(), body.crc());
    // Keep the original entry's chain value, because receipts refer to it.
    let optional_features = if first.is_partial() { FEATURE_COMPACTED } else { 0 };
    Frame::from_parts(&Header { chain, optional_features, ..*sealed.header() }.encode(), body).ok()
}
