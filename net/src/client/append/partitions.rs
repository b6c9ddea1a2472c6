//! The partitions of a topic, and which of them gets a record.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::partitioner::partition_for_key;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::{ErrorCode, Failure};

use super::batch::Batch;
use crate::client::streams::StreamMark;

/// A topic's partitions as one call sees them.
#[derive(Debug)]
pub(super) struct Partitions {
    pub(super) marks: Arc<[StreamMark]>,
    /// Picks the partition for the records without a key.
    pub(super) turn: u32,
}

impl Partitions {
    /// The partition of all keys in `batch`.
    pub(super) fn only_one(&self, batch: &Batch) -> Result<(u32, StreamMark), Failure> {
        let mut numbers = batch.records().filter_map(|(meta, _)| self.by_key(meta));
        let number = numbers.next().unwrap_or_else(|| self.in_turn());

        if let Some(other) = numbers.find(|other| *other != number) {
            let message = format!(
                "the keys of this send belong to the partitions {number} and {other}, but a send is atomic; send the \
                 records of each key separately"
            );
            return Err(Failure::refused(ErrorCode::Usage, message));
        }
        Ok((number, self.mark(number)))
    }

    /// Each partition that gets records of `batch`, in ascending order, with those records.
    pub(super) fn divide(&self, batch: Batch) -> Vec<(u32, StreamMark, Batch)> {
        let number_of = |meta: &[u8]| self.by_key(meta).unwrap_or_else(|| self.in_turn());
        if self.marks.len() == 1 || batch.len() == 1 {
            let number = batch.records().next().map_or(0, |(meta, _)| number_of(meta));
            return vec![(number, self.mark(number), batch)];
        }

        let mut parts = BTreeMap::<u32, Batch>::new();
        for (meta, payload) in batch.records() {
            parts.entry(number_of(meta)).or_default().push_deferring_error(meta, payload);
        }
        parts.into_iter().map(|(number, part)| (number, self.mark(number), part)).collect()
    }

    fn by_key(&self, meta: &[u8]) -> Option<u32> {
        RecordFields::of(meta).key.map(|key| partition_for_key(&key, self.marks.len() as u32))
    }

    fn in_turn(&self) -> u32 {
        self.turn % self.marks.len() as u32
    }

    fn mark(&self, number: u32) -> StreamMark {
        self.marks[number as usize].clone()
    }
}
