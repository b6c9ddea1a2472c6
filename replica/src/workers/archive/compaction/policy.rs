//! The rules by which each stream is compacted, from the settings of its topic.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::topics::{HAS_GROWN, split_partition};

use crate::features::archive::holders::PlanInput;
use crate::features::retention::pause::{Rule, is_suspended};
use crate::features::streams::table::Stream;
use crate::id_map::IdMap;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::plan::DAY_MS;

/// The compaction settings of one stream.
#[derive(Debug)]
pub(super) struct Policy<'a> {
    pub(super) stream: &'a Arc<Stream>,
    /// Minimum compaction lag: a younger record does not replace older records of its key.
    pub(super) min_lag_ms: u64,
    /// Maximum compaction lag: an uncompacted record older than this forces a pass.
    pub(super) max_lag_ms: Option<u64>,
    /// How long a tombstone is kept after compaction has removed the older records of its key.
    pub(super) tombstone_ms: u64,
    /// The offset of the stream's slowest cursor. All cursors have passed the records before it.
    pub(super) slowest: StreamOffset,
}

impl Policy<'_> {
    /// Whether a record appended at `appended_ms` has reached the minimum compaction lag at
    /// `time_ms`.
    pub(super) fn is_old_enough(&self, appended_ms: u64, time_ms: u64) -> bool {
        appended_ms.saturating_add(self.min_lag_ms) <= time_ms
    }
}

/// The policies of all compacted streams, by id.
#[derive(Debug)]
pub(crate) struct Policies<'a> {
    pub(super) by_stream: IdMap<Policy<'a>>,
}

impl<'a> Policies<'a> {
    pub(in crate::workers::archive) fn of(input: &'a PlanInput) -> Policies<'a> {
        let compacted = || input.streams.iter().filter(|stream| stream.is_compacted() && !stream.info.is_dropped);
        let topics: HashMap<&str, &Stream> = compacted()
            .filter(|stream| stream.partitions() > 1)
            .map(|topic| (topic.info.name.as_str(), &**topic))
            .collect();

        let policy = |stream: &'a Arc<Stream>| {
            let (name, partition) = split_partition(&stream.info.name);
            let topic = topics.get(name).copied().filter(|topic| partition < topic.partitions()).unwrap_or(stream);
            let setting = |name: &str| topic.settings().get(name)?.trim().parse::<u64>().ok();
            let is_paused = is_suspended(input.pause.as_ref(), stream.info.id, Rule::Age);
            let policy = Policy {
                stream,
                min_lag_ms: setting("min.compaction.lag.ms").unwrap_or(0),
                max_lag_ms: setting("max.compaction.lag.ms").filter(|ms| *ms < i64::MAX as u64),
                // Keep tombstones forever once partitions were added to the topic. A key may then
                // have moved to another partition, and its tombstone cannot remove the old values
                // in the previous one.
                tombstone_ms: if topic.settings().contains_key(HAS_GROWN) || is_paused {
                    u64::MAX
                } else {
                    setting("delete.retention.ms").unwrap_or(DAY_MS)
                },
                slowest: input.slowest.get(&stream.info.id).copied().unwrap_or(StreamOffset::MAX),
            };
            (stream.info.id, policy)
        };
        Policies { by_stream: compacted().map(policy).collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_stream.is_empty()
    }

    /// The smallest `max.compaction.lag.ms` among the compacted streams that have records at or
    /// after the log offset `from`.
    pub(crate) fn lag_ms_max(&self, from: LogOffset) -> u64 {
        let waiting = self.by_stream.values().filter(|policy| policy.stream.newest() >= LogPosition::of(from));
        waiting.filter_map(|policy| policy.max_lag_ms).min().unwrap_or(u64::MAX)
    }

    /// The log offset from which no compacted stream has records in the main archive files. Once
    /// compaction is enabled for a stream, its later appends are archived in separate files, of
    /// `FileClass::Compacted`.
    pub(super) fn main_class_end(&self) -> LogOffset {
        let last_append = self.by_stream.values().filter_map(|policy| policy.stream.compacted_since().offset()).max();
        last_append.map_or(LogOffset::ZERO, LogOffset::next)
    }
}
