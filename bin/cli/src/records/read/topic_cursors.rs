//! The cursors of `graven read --topic --cursor`: one cursor in each partition, as for a Kafka
//! consumer group.
//!
//! Delivery is tracked by log offset, as for any read. This module translates the log offset to an
//! offset in each partition.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_protocol::stream_sets::partition_of;

use crate::records::read::delivered::Delivered;

/// Each time this many more records have been printed, those that the reader of stdout has consumed
/// are removed from `State::printed`, even if no cursor commit is due.
const PRINTED_BETWEEN_CHECKS: usize = 4096;

#[derive(Debug)]
pub(super) struct TopicCursors {
    topic: String,
    delivered: Arc<Delivered>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The printed records that the reader of stdout may not have consumed yet.
    printed: VecDeque<Printed>,
    /// The offset after the consumed records, in each partition that has some.
    consumed: BTreeMap<u32, u64>,
}

/// The position after a printed record, in the log and in the record's partition.
#[derive(Debug, Clone, Copy)]
struct Printed {
    log_offset: u64,
    partition: u32,
    offset: u64,
}

impl TopicCursors {
    pub(super) fn new(topic: &str, delivered: Arc<Delivered>) -> Self {
        let state = Mutex::new(State { printed: VecDeque::new(), consumed: BTreeMap::new() });
        TopicCursors { topic: topic.to_owned(), delivered, state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Queues a cursor advance for the partition whose stream is named `stream`. The cursor may
    /// move to the partition offset `offset` once the reader of stdout has consumed all output up
    /// to `log_offset`. Advances take effect in the order of the calls.
    pub(super) fn note(&self, log_offset: u64, stream: &str, offset: u64) {
        let mut state = self.state();
        state.printed.push_back(Printed { log_offset, partition: partition_of(&self.topic, stream), offset });
        if state.printed.len().is_multiple_of(PRINTED_BETWEEN_CHECKS) {
            state.deliver(self.delivered.offset());
        }
    }

    /// The offset after the records that the reader of stdout has consumed, by partition.
    pub(super) fn consumed(&self) -> BTreeMap<u32, u64> {
        let mut state = self.state();
        state.deliver(self.delivered.offset());
        state.consumed.clone()
    }
}

impl State {
    fn deliver(&mut self, log_offset: u64) {
        while let Some(&printed) = self.printed.front()
            && printed.log_offset <= log_offset
        {
            self.printed.pop_front();
            let consumed = self.consumed.entry(printed.partition).or_default();
            *consumed = printed.offset.max(*consumed);
        }
    }
}
