//! Sets of streams that are read together, in the order of the log.

use serde::{Deserialize, Serialize};

use super::topics::split_partition;

/// The lowest feature level at which a node serves subscriptions to sets of streams.
pub const STREAM_SETS_LEVEL: u32 = 9;

/// The streams of a subscription. Streams that are created later join it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamSet {
    /// All partitions of a topic.
    Topic {
        /// The name of partition 0.
        name: String,
        /// The stream id of partition 0. It distinguishes the topic from deleted topics of the same
        /// name.
        id: u64,
        /// The start offset for each partition. Partitions beyond the end of this list are read
        /// from 0.
        offsets: Vec<u64>,
    },
    /// All streams with this name prefix that the caller may read. For a fork, the records
    /// inherited from its source are left out.
    Prefix(String),
}

/// The partition number of the stream `name` within `topic`.
#[must_use]
pub fn partition_of(topic: &str, name: &str) -> u32 {
    if name == topic { 0 } else { split_partition(name).1 }
}
