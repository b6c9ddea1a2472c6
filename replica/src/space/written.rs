//! Counts the bytes of the log's entries, so that a measurement of free space can be brought up to
//! date: the size of all later entries is subtracted from it.

use std::collections::VecDeque;

use graven_raft::Index;

/// The disk space of all entries that this process has added to its log.
#[derive(Debug, Default)]
pub(super) struct Written {
    last: Sample,
    /// The total bytes written up to some recent log indexes, oldest first.
    samples: VecDeque<Sample>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    index: Index,
    total: i64,
}

impl Written {
    pub(super) fn total(&self) -> i64 {
        self.last.total
    }

    /// Adds the size of the entry `index` to the total. After a truncation of the log, `index` may
    /// have been counted before.
    pub(super) fn add(&mut self, index: Index, bytes: i64) {
        if index != self.last.index.next() {
            self.samples.clear();
            self.last.index = index.previous();
        }

        if self.samples.back().is_none_or(|sample| self.last.total - sample.total >= SAMPLE_EVERY_BYTES) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(self.last);
        }
        self.last = Sample { index, total: self.last.total + bytes };
    }

    /// Whether the entry `index` is so old that [`Written::at`] may overstate the bytes written up
    /// to that entry.
    pub(super) fn has_forgotten(&self, index: Index) -> bool {
        let oldest = self.samples.front().unwrap_or(&self.last);
        index < oldest.index || self.last.total - self.at(index) >= BACKLOG_BYTES_MAX
    }

    /// The approximate total of bytes written up to and including the entry `index`.
    ///
    /// The entries after `index` count as at most [`BACKLOG_BYTES_MAX`]. A follower that lags
    /// further may never receive them all, so they are not all charged to its disk.
    pub(super) fn at(&self, index: Index) -> i64 {
        if index >= self.last.index {
            return self.last.total;
        }

        let position = self.samples.partition_point(|sample| sample.index <= index).saturating_sub(1);
        let sample = self.samples.get(position).unwrap_or(&self.last);
        sample.total.max(self.last.total - BACKLOG_BYTES_MAX)
    }
}

/// The most that is subtracted from a lagging follower's free space for the entries that it has yet
/// to store. This is twice the size of the largest entry.
const BACKLOG_BYTES_MAX: i64 = 32 << 20;
const SAMPLE_EVERY_BYTES: i64 = 16 << 10;
const SAMPLES_MAX: usize = (BACKLOG_BYTES_MAX / SAMPLE_EVERY_BYTES) as usize;
