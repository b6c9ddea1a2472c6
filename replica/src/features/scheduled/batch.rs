//! A scheduled batch: the scheduled records of one request. Until it is due, a batch is stored as
//! one append to a *hidden stream*, an internal stream that clients cannot look up. The encoding is
//! in `wal/FORMAT.md`.
//!
//! A reader of the whole log still sees that append. So its payloads are empty and the batch is in
//! its metadata, where the reader does not mistake it for delivered records.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::group_header::Fence;
use graven_protocol::partitioner::partition_for_key;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::scheduled::Placement;
use graven_protocol::streams::{StreamHead, StreamHeadRef};
use graven_protocol::transactions::PackedRecords;

use crate::codec::Fields;
use crate::features::streams::schedule::Key;
use crate::features::streams::survey::survey;
use crate::features::streams::table::Stream;

const VERSION: u8 = 1;
/// Size of a batch's header: the version, whether the records are partitioned by key, the due time,
/// the serial number and `bytes_before`.
const HEADER_BYTES: usize = 26;
/// Maximum number of a batch's bytes that are stored in one record. With headers, such a record
/// stays below 64 KiB.
const CHUNK_BYTES: usize = 60 << 10;
/// Allowance for the headers that the log adds to an append.
pub(crate) const OVERHEAD_BYTES: u64 = 256;

#[derive(Debug, Clone)]
pub(crate) struct ScheduledBatch {
    pub(crate) key: Key,
    pub(crate) placement: Placement,
    /// The total size of all earlier records in the internal stream that stores this batch.
    /// Trimming that stream up to this batch requires this value.
    pub(crate) bytes_before: u64,
    pub(crate) records: PackedRecords,
}

impl ScheduledBatch {
    /// The bytes that the batch adds to the internal stream that stores it.
    pub(crate) fn len_bytes(&self) -> u64 {
        (HEADER_BYTES + self.records.len_bytes()) as u64
    }

    /// The batch's approximate size on disk.
    pub(crate) fn cost(&self) -> u64 {
        self.len_bytes() + OVERHEAD_BYTES
    }

    /// Encodes the batch as an append to `hidden`.
    pub(crate) fn encode(&self, hidden: &Stream) -> Group {
        let mut meta = head_of(hidden);
        meta.extend([VERSION, u8::from(self.placement == Placement::ByKey)]);
        meta.extend([self.key.due_ms, self.key.serial, self.bytes_before].into_iter().flat_map(u64::to_le_bytes));

        let mut builder = GroupBuilder::new();
        let mut chunks = self.records.as_bytes().chunks(CHUNK_BYTES);
        meta.extend(chunks.next().unwrap_or_default());
        for meta in std::iter::once(&meta[..]).chain(chunks) {
            // Cannot fail: a request is far smaller than the largest group.
            let _ = builder.push(meta, &[]);
        }
        finish(builder, hidden)
    }

    /// Decodes only the key of the batch in `group`, without copying its records.
    pub(crate) fn key_of(group: &Group) -> Option<Key> {
        decode_header(&group.first_record().borrowed_meta()).map(|(header, _)| header.key)
    }

    /// Decodes a batch from the append that stores it; `None` if the append is malformed.
    pub(crate) fn decode(group: &Group) -> Option<ScheduledBatch> {
        let meta = group.first_record().borrowed_meta();
        let (header, first) = decode_header(&meta)?;
        let mut packed = first.to_vec();
        for record in group.records().skip(1) {
            packed.extend_from_slice(&record.borrowed_meta());
        }
        Some(ScheduledBatch { records: PackedRecords::from_bytes(packed), ..header })
    }
}

/// Decodes a batch's header from the first record's metadata. Returns the batch without its
/// records, and the remaining bytes.
fn decode_header(meta: &[u8]) -> Option<(ScheduledBatch, &[u8])> {
    let (header, rest) = meta.get(StreamHeadRef::decode(meta)?.len..)?.split_at_checked(HEADER_BYTES)?;
    let mut from = Fields::new(header);
    let placement = match from.bytes(2)? {
        [VERSION, 0] => Placement::Stream,
        [VERSION, 1] => Placement::ByKey,
        _ => return None,
    };
    let key = Key { due_ms: from.u64()?, serial: from.u64()? };
    Some((ScheduledBatch { key, placement, bytes_before: from.u64()?, records: PackedRecords::default() }, rest))
}

/// Collects the records of due batches into one append for each partition of the target topic.
pub(crate) struct Deliveries<'a> {
    /// The target stream, followed by the other partitions of its topic.
    partitions: &'a [Arc<Stream>],
    appends: BTreeMap<usize, GroupBuilder>,
}

impl<'a> Deliveries<'a> {
    pub(crate) fn new(partitions: &'a [Arc<Stream>]) -> Deliveries<'a> {
        Deliveries { partitions, appends: BTreeMap::new() }
    }

    /// Adds the records of `batch`, and returns their number.
    pub(crate) fn add(&mut self, batch: &ScheduledBatch) -> u64 {
        let count = if batch.placement == Placement::ByKey { self.partitions.len() as u32 } else { 1 };
        let keyless = partition_for_key(&batch.key.serial.to_le_bytes(), count);

        let mut added = 0;
        for (meta, payload) in batch.records.iter().flatten() {
            let key = if count > 1 { RecordFields::of(meta).key } else { None };
            let partition = key.map_or(keyless, |key| partition_for_key(&key, count)) as usize;
            let builder = self.appends.entry(partition).or_default();
            // Cannot fail: the records were checked when they were scheduled, and one delivery is
            // far below the size limit of an append.
            let pushed = match builder.count() {
                0 => builder.push(&[&head_of(&self.partitions[partition]), meta].concat(), payload),
                _ => builder.push(meta, payload),
            };
            debug_assert!(pushed.is_ok(), "a scheduled record does not fit into its delivery: {pushed:?}");
            added += 1;
        }
        added
    }

    pub(crate) fn finish(self) -> Vec<Group> {
        let groups = self.appends.into_iter().map(|(partition, builder)| finish(builder, &self.partitions[partition]));
        groups.inspect(|group| _ = survey(group)).collect()
    }
}

fn head_of(stream: &Stream) -> Vec<u8> {
    StreamHead { name: stream.info.name.clone(), ..StreamHead::default() }.encode()
}

fn finish(mut builder: GroupBuilder, stream: &Stream) -> Group {
    builder.finish(GroupHeaderSpec { fence: Fence::Stream(stream.info.id).encode(), ..GroupHeaderSpec::default() })
}
