//! Streams that belong to another stream: partitions, and streams of dead letters.
//!
//! Any stream can have a name such as `T/1` or `S/failed`, so the table decides, and not the name.

use graven_protocol::topics::split_partition;
use graven_protocol::work::{DEAD_LETTER_PRODUCER, dead_letter_source};

use super::table::{Stream, Streams};
use crate::features::work::queue::WorkQueue;
use crate::shares::Submitter;

/// What a name denotes once a final `/failed` is removed from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaseName {
    /// Partition 1 or higher of a topic that has this partition.
    Partition,
    /// A stream of its own.
    Stream,
    /// No stream.
    Unused,
}

impl Streams {
    /// Whether `name` is partition 1 or higher of a topic, in the committed state. The answer holds
    /// for the life of that stream: a topic never shrinks, and never adopts an existing stream.
    #[must_use]
    pub fn is_partition(&self, name: &str) -> bool {
        let (topic, number) = split_partition(name);
        number > 0 && self.named(topic).is_some_and(|topic| !topic.info.is_dropped && number < topic.partitions())
    }

    /// Classifies `name`, or its source if it ends with `/failed`, in the committed state.
    #[must_use]
    pub fn base_name(&self, name: &str) -> BaseName {
        let base = dead_letter_source(name).unwrap_or(name);
        if self.is_partition(base) {
            BaseName::Partition
        } else if self.named(base).is_some() {
            BaseName::Stream
        } else {
            BaseName::Unused
        }
    }
}

impl Stream {
    /// Whether a work queue has stored a dead letter in this stream, or the stream is still unused.
    #[must_use]
    pub fn is_for_dead_letters(&self) -> bool {
        let is_unused = self.info.next_offset == 0 && self.partitions() == 1;
        is_unused || self.producer_ids().any(|id| id.starts_with(DEAD_LETTER_PRODUCER))
    }

    /// Whether `queue`, a work queue of `source`, may store its dead letters in this stream. A
    /// stream with other records takes them only from its creator's queues and streams.
    #[must_use]
    pub fn takes_dead_letters(&self, source: &Stream, queue: &WorkQueue) -> bool {
        self.is_for_dead_letters() || self.owner == queue.owner || (self.owner.is_some() && self.owner == source.owner)
    }

    /// Whether the client `by` has created this stream, or the source of its dead letters.
    #[must_use]
    pub fn is_owned_by(&self, by: &Submitter) -> bool {
        self.owner == by.owner
    }
}
