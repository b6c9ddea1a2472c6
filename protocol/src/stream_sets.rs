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
        /// The id of partition 0, which distinguishes the topic from earlier ones with its name.
        id: u64,
        /// The first wanted offset of each partition. Further partitions are read from 0.
        offsets: Vec<u64>,
    },
    /// The streams whose names begin with this text, as far as the caller may read them. A fork has
    /// only its own records.
    Prefix(String),
}

/// The number of the partition of `topic` that has the stream name `name`.
#[must_use]
pub fn partition_of(topic: &str, name: &str) -> u32 {
    if name == topic { 0 } else { split_partition(name).1 }
}
