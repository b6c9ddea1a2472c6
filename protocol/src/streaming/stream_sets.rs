//! Sets of streams that are read together, in the order of the log.

use serde::{Deserialize, Serialize};

use super::topics::split_partition;

/// The set of streams that a subscription reads. Matching streams that are created later are added
/// to the set.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StreamSet {
    /// All partitions of a topic.
    Topic {
        /// The topic's name, which is also the stream name of partition 0.
        name: String,
        /// The stream id of partition 0. It distinguishes the topic from deleted topics of the same
        /// name.
        id: u64,
        /// The start offset for each partition. Partitions beyond the end of this list are read
        /// from 0.
        offsets: Vec<u64>,
    },
    /// All streams whose names have this prefix and that the caller may read. For a forked stream,
    /// the records inherited from its source stream are left out.
    Prefix(String),
}

/// The partition number of a stream that belongs to `topic`. `name` is the stream's name.
#[must_use]
pub fn partition_of(topic: &str, name: &str) -> u32 {
    if name == topic { 0 } else { split_partition(name).1 }
}
