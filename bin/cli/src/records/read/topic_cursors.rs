//! The cursors of `graven read --topic --cursor`: one cursor in each partition, as for a Kafka
//! consumer group.
//!
//! Delivery is tracked by log offset, as for any read. This module translates the log offset to an
//! offset in each partition.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::StreamExt as _;
use graven_net::lock::lock;
use graven_protocol::stream_sets::partition_of;

use super::pinned_cursor::PinnedCursor;
use crate::error::CliResult;
use crate::records::read::delivered::Delivered;

/// Number of partition cursors that are updated concurrently, so that the leader can batch the
/// updates into few log entries.
const COMMITS_AT_ONCE: usize = 32;
/// Each time this many more records have been printed, those that the reader of stdout has consumed
/// are removed from `State::printed`, even if no cursor commit is due.
const PRINTED_BETWEEN_CHECKS: usize = 4096;

#[derive(Debug)]
pub(crate) struct TopicCursors {
    cursor: PinnedCursor,
    delivered: Arc<Delivered>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The printed records that the reader of stdout may not have consumed yet.
    printed: VecDeque<Printed>,
    partitions: BTreeMap<u32, Partition>,
}

/// The position after a printed record, in the log and in the record's partition.
#[derive(Debug, Clone, Copy)]
struct Printed {
    log_offset: u64,
    partition: u32,
    offset: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Partition {
    /// The cursor's offset as stored in the cluster; `None` for a partition that was added during
    /// the read.
    committed: Option<u64>,
    /// The target offset of a cursor update whose outcome is unknown. That update must be retried
    /// before any other.
    unsure: Option<u64>,
    delivered: u64,
}

impl TopicCursors {
    pub(super) fn new(cursor: PinnedCursor, offsets: Vec<Option<u64>>, delivered: Arc<Delivered>) -> Self {
        let partitions =
            (0..).zip(offsets).map(|(number, committed)| (number, Partition { committed, ..Partition::default() }));
        let state = Mutex::new(State { printed: VecDeque::new(), partitions: partitions.collect() });
        TopicCursors { cursor, delivered, state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The start offset of the cursor in each partition. Call this method before any record is
    /// delivered.
    pub(super) fn offsets(&self) -> Vec<u64> {
        self.state().partitions.values().map(|partition| partition.committed.unwrap_or(0)).collect()
    }

    /// Queues a cursor advance for the partition whose stream is named `stream`. The cursor may
    /// move to the partition offset `offset` once the reader of stdout has consumed all output up
    /// to `log_offset`. Advances take effect in the order of the calls.
    pub(super) fn note(&self, log_offset: u64, stream: &str, offset: u64) {
        let mut state = self.state();
        state.printed.push_back(Printed { log_offset, partition: partition_of(&self.cursor.stream, stream), offset });
        if state.printed.len().is_multiple_of(PRINTED_BETWEEN_CHECKS) {
            state.deliver(self.delivered.offset());
        }
    }

    /// Moves the partitions' cursors past the records that the reader of stdout has consumed.
    pub(crate) async fn commit(&self) -> CliResult {
        self.state().deliver(self.delivered.offset());
        let due = self.state().due_partitions();
        let commits = futures_util::stream::iter(due).map(|number| self.commit_partition(number));
        commits.buffer_unordered(COMMITS_AT_ONCE).collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn commit_partition(&self, number: u32) -> CliResult {
        let Partition { committed, unsure, delivered } = self.state().partitions[&number];
        let mut committed = match committed {
            Some(committed) => committed,
            None => self.cursor.create(number).await?,
        };

        let note = |committed, unsure| {
            let mut state = self.state();
            let partition = state.partitions.entry(number).or_default();
            partition.committed = Some(committed);
            partition.unsure = unsure;
        };
        for target in unsure.into_iter().chain([delivered]) {
            if target > committed {
                note(committed, Some(target));
                self.cursor.advance(number, committed, target).await?;
                committed = target;
            }
        }
        note(committed, None);
        Ok(())
    }
}

impl State {
    fn deliver(&mut self, log_offset: u64) {
        while let Some(&printed) = self.printed.front()
            && printed.log_offset <= log_offset
        {
            self.printed.pop_front();
            let partition = self.partitions.entry(printed.partition).or_default();
            partition.delivered = partition.delivered.max(printed.offset);
        }
    }

    /// The partitions whose cursors lag behind what the reader of stdout has consumed.
    fn due_partitions(&self) -> Vec<u32> {
        self.partitions
            .iter()
            .filter(|(_, partition)| partition.delivered > partition.committed.unwrap_or(0))
            .map(|(number, _)| *number)
            .collect()
    }
}
