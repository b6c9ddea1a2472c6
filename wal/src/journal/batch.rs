//! Encodes batches of items as log entries of about [`ENTRY_BYTES`].
//!
//! Small batches share an entry. A larger batch gets entries of its own, and all but its last have
//! the bit [`CONTINUED`]. A log that ends with that bit ends in an unfinished batch.

use std::ops::Range;
use std::path::Path;

use graven_frame::{
    Body, Frame, GROUP_HEADER_BYTES, Group, GroupBuilder, GroupHeaderSpec, Header, Kind, MAX_RECORD_BYTES,
    RECORD_HEADER_BYTES,
};

use super::JournalError;
use crate::error::ReadError;
use crate::reader::LogReader;
use crate::types::LogBase;

/// The items of one call, as the bodies of entries.
pub(super) struct Batch {
    parts: Vec<Group>,
    pub(super) count: u64,
    /// If set, the batch is appended only if its first item gets this number.
    pub(super) required_number: Option<u64>,
}

impl Batch {
    pub(super) fn encode(items: impl IntoIterator<Item: AsRef<[u8]>>, path: &Path) -> Result<Batch, JournalError> {
        let mut batch = Batch { parts: Vec::new(), count: 0, required_number: None };
        let mut builder = GroupBuilder::new();
        let mut payload_bytes = 0;
        for item in items {
            let item = item.as_ref();
            payload_bytes += item.len();
            if payload_bytes > BATCH_BYTES_MAX {
                return Err(JournalError::too_large(path, "the bytes of a batch", BATCH_BYTES_MAX as u64));
            }
            if batch.count == BATCH_ITEMS_MAX {
                return Err(JournalError::too_large(path, "the items of a batch", BATCH_ITEMS_MAX));
            }

            let record_bytes = RECORD_HEADER_BYTES + item.len();
            if batch.count == 0 {
                builder = GroupBuilder::with_capacity(GROUP_HEADER_BYTES + record_bytes);
            } else if builder.len_bytes() + record_bytes > ENTRY_BYTES {
                batch.parts.extend(finish(&mut builder));
                builder = GroupBuilder::with_capacity(ENTRY_BYTES.max(GROUP_HEADER_BYTES + record_bytes));
            }
            push(&mut builder, item);
            batch.count += 1;
        }

        batch.parts.extend(finish(&mut builder));
        Ok(batch)
    }

    pub(super) fn at(self, number: u64) -> Batch {
        Batch { required_number: Some(number), ..self }
    }

    /// The approximate memory that the batch takes in the queue.
    pub(super) fn queued_bytes(&self) -> usize {
        size_of::<Batch>() + self.parts.iter().map(|part| size_of::<Group>() + part.body().len()).sum::<usize>()
    }
}

/// Builds the entries that append `batches` to a log that ends with `tail`.
pub(super) fn entries(tail: LogBase, batches: &[Batch]) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    let mut add = |group: &Group, features| {
        let before = frames.last().map_or(tail, |last| LogBase::after(last.header()));
        frames.push(entry(before, Some(group), features));
    };

    let mut shared = GroupBuilder::new();
    for batch in batches {
        let Some((last, earlier)) = batch.parts.split_last() else { continue };
        let shares_entry = batches.len() > 1 && earlier.is_empty() && last.body().len() <= ENTRY_BYTES;
        let fits = shares_entry && shared.len_bytes() + last.body().len() - GROUP_HEADER_BYTES <= ENTRY_BYTES;
        if !fits && let Some(group) = finish(&mut shared) {
            add(&group, 0);
        }

        if shares_entry {
            for record in last.records() {
                push(&mut shared, &record.borrowed_payload());
            }
        } else {
            for part in earlier {
                add(part, CONTINUED);
            }
            add(last, 0);
        }
    }

    if let Some(group) = finish(&mut shared) {
        add(&group, 0);
    }
    frames
}

/// Builds an entry after `before` with the items of `original` that are in `numbers`, or a no-op.
/// The end of `numbers` ends a batch.
pub(super) fn copied(before: LogBase, original: &Frame, numbers: &Range<u64>) -> Frame {
    let mut kept = GroupBuilder::new();
    for (_, record) in original.records().flatten().filter(|(number, _)| numbers.contains(number)) {
        push(&mut kept, &record.borrowed_payload());
    }

    let features = if original.next_offset() < numbers.end { original.header().optional_features } else { 0 };
    entry(before, finish(&mut kept).as_ref(), features)
}

/// Whether the entry's batch continues in the next entry.
pub(super) fn is_continued(header: &Header) -> bool {
    header.optional_features & CONTINUED != 0
}

pub(super) fn no_op(before: LogBase) -> Frame {
    entry(before, None, 0)
}

/// The entries of an unfinished batch at the end of the log, the last one first.
pub(super) fn unfinished(log: &LogReader) -> Result<Vec<Header>, ReadError> {
    let mut headers = Vec::new();
    for index in (log.first_index()..=log.last_index()).rev() {
        let header = log.header(index)?;
        if !is_continued(&header) {
            break;
        }
        headers.push(header);
    }
    Ok(headers)
}

fn entry(before: LogBase, items: Option<&Group>, optional_features: u32) -> Frame {
    let body = items.map_or_else(Body::default, |group| group.body().clone());
    let mut header = Header {
        kind: if items.is_some() { Kind::Records } else { Kind::Noop },
        required_features: 0,
        optional_features,
        body_len: body.len() as u32,
        count: items.map_or(0, |group| group.header().count),
        term: before.term.max(1),
        index: before.index + 1,
        base_offset: before.next_offset,
        timestamp_ms: 0,
        body_crc: body.crc(),
        chain: before.chain,
    };
    header.chain = header.chain_after(before.chain);
    Frame::from_parts(&header.encode(), body).expect("the writer has checked the numbers")
}

fn push(builder: &mut GroupBuilder, item: &[u8]) {
    builder.push(&[], item).expect("an entry is small, or has one item of a legal size");
}

fn finish(builder: &mut GroupBuilder) -> Option<Group> {
    (builder.count() > 0).then(|| builder.finish(GroupHeaderSpec::default()))
}

/// The largest body of an entry with several items. A read of one item verifies its whole entry,
/// and each entry costs about 256 bytes of headers.
const ENTRY_BYTES: usize = 8 << 10;
/// An optional feature bit of a frame.
const CONTINUED: u32 = 1 << 1;
const BATCH_BYTES_MAX: usize = MAX_RECORD_BYTES;
/// Bounds a batch of empty items, whose headers then take as much as the largest payload.
const BATCH_ITEMS_MAX: u64 = (BATCH_BYTES_MAX / RECORD_HEADER_BYTES) as u64;
