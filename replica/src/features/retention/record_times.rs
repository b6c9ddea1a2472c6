//! Samples of the records' timestamps, which give a trim by retention the time of its last record.
//!
//! The leader proposes such a trim without reading the log. Timestamps never decrease, so a sample
//! is a lower bound for all later records. It is exact if the trim ends where a sample was taken.

use std::collections::VecDeque;

use crate::offsets::LogOffset;

/// Two samples for each waypoint of the log's retention.
const SAMPLES_MAX: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct RecordTimes {
    /// Ascending by offset.
    samples: VecDeque<Sample>,
    /// The first record of the newest entry that has records.
    newest: Option<Sample>,
}

/// No record from `offset` on is older than `timestamp_ms`.
#[derive(Debug, Clone, Copy)]
struct Sample {
    offset: LogOffset,
    timestamp_ms: u64,
}

impl RecordTimes {
    /// Notes a committed entry whose records begin at `offset`.
    pub(super) fn on_records(&mut self, offset: LogOffset, timestamp_ms: u64) {
        self.newest = Some(Sample { offset, timestamp_ms });
    }

    /// Takes samples on both sides of a waypoint, at which the log may be trimmed.
    pub(super) fn on_waypoint(&mut self, next_offset: LogOffset, timestamp_ms: u64) {
        for sample in self.newest.take().into_iter().chain([Sample { offset: next_offset, timestamp_ms }]) {
            if self.samples.back().is_some_and(|last| last.offset == sample.offset) {
                self.samples.pop_back();
            }
            self.samples.push_back(sample);
        }

        if self.samples.len() > SAMPLES_MAX {
            let mut nth = 0;
            self.samples.retain(|_| {
                nth += 1;
                nth > SAMPLES_MAX / 2 || nth % 2 == 0
            });
        }
    }

    /// Forgets the samples that say nothing about the records from `first_offset` on.
    pub(super) fn forget_before(&mut self, first_offset: LogOffset) {
        while self.samples.get(1).is_some_and(|second| second.offset <= first_offset) {
            self.samples.pop_front();
        }
    }

    /// A lower bound of the timestamp of the record just before the offset `before`.
    pub(super) fn last_before(&self, before: LogOffset) -> Option<u64> {
        let earlier = self.samples.iter().chain(&self.newest).rfind(|sample| sample.offset < before);
        earlier.map(|sample| sample.timestamp_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_entry_without_records_does_not_count_as_the_last_record() {
        let mut times = RecordTimes::default();
        times.on_records(LogOffset(0), 100);
        times.on_waypoint(LogOffset(10), 500);
        times.on_records(LogOffset(10), 600);
        times.on_records(LogOffset(20), 700);

        let found = [0, 1, 10, 15, 21].map(|before| times.last_before(LogOffset(before)));
        assert_eq!(found, [None, Some(100), Some(100), Some(500), Some(700)]);
    }
}
