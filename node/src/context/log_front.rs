//! How far the leader has searched for the oldest log record that is still needed.

use std::ops::Range;

use graven_replica::{LogOffset, StreamOffset};

/// Progress of the search for the oldest log record that is still needed. Nothing before `offset`
/// is needed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Front {
    pub(crate) offset: LogOffset,
    /// The append at `offset`, if the last search stopped there because its records are still
    /// needed. The log cannot be trimmed past it.
    pub(crate) append: Option<Append>,
    /// The offset after the last record before `offset` that readers of the log can get. Those
    /// between the two offsets belong to dropped streams.
    pub(crate) visible_end: LogOffset,
}

#[derive(Debug, Clone)]
pub(crate) struct Append {
    pub(crate) offset: LogOffset,
    pub(crate) timestamp_ms: u64,
    /// The id of the stream that the append wrote to, and the stream offsets of the appended
    /// records. `None` for a plain append to the log.
    pub(crate) stream: Option<(u64, Range<StreamOffset>)>,
}
