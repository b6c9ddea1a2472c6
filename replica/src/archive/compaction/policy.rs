//! The rules by which each stream is compacted, from the settings of its topic.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::topics::split_partition;

use crate::archive::holders::Survey;
use crate::archive::plan::DAY_MS;
use crate::id_map::IdMap;
use crate::streams::table::Stream;

/// A stream that asks for compaction.
#[derive(Debug)]
pub(super) struct Policy<'a> {
    pub(super) stream: &'a Arc<Stream>,
    /// Younger records replace no others.
    pub(super) min_lag_ms: u64,
    /// An older record is a reason for a pass.
    pub(super) max_lag_ms: Option<u64>,
    /// How long a tombstone outlives the last older record of its key.
    pub(super) tombstone_ms: u64,
    /// All cursors have passed the records before this offset.
    pub(super) slowest: u64,
}

impl Policy<'_> {
    /// Whether a record from `appended_ms` may replace others at `time_ms`.
    pub(super) fn is_old_enough(&self, appended_ms: u64, time_ms: u64) -> bool {
        appended_ms.saturating_add(self.min_lag_ms) <= time_ms
    }
}

/// The policies of all compacted streams, by id.
#[derive(Debug)]
pub(crate) struct Policies<'a>(pub(super) IdMap<Policy<'a>>);

impl<'a> Policies<'a> {
    pub(in crate::archive) fn of(survey: &'a Survey) -> Policies<'a> {
        let compacted = || survey.streams.iter().filter(|stream| stream.is_compacted() && !stream.info.is_dropped);
        let topics: HashMap<&str, &Stream> =
            compacted().filter(|it| it.partitions() > 1).map(|it| (it.info.name.as_str(), &**it)).collect();
        let policy = |stream: &'a Arc<Stream>| {
            let (name, partition) = split_partition(&stream.info.name);
            let topic = topics.get(name).copied().filter(|topic| partition < topic.partitions()).unwrap_or(stream);
            let setting = |name: &str| topic.settings().get(name)?.trim().parse::<u64>().ok();
            let policy = Policy {
                stream,
                min_lag_ms: setting("min.compaction.lag.ms").unwrap_or(0),
                max_lag_ms: setting("max.compaction.lag.ms").filter(|ms| *ms < i64::MAX as u64),
                tombstone_ms: setting("delete.retention.ms").unwrap_or(DAY_MS),
                slowest: survey.slowest.get(&stream.info.id).copied().unwrap_or(u64::MAX),
            };
            (stream.info.id, policy)
        };
        Policies(compacted().map(policy).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The lowest maximum lag of the streams that have records from the log offset `from` on.
    pub(crate) fn lag_ms_max(&self, from: u64) -> u64 {
        let waiting = self.0.values().filter(|policy| policy.stream.newest() > from);
        waiting.filter_map(|policy| policy.max_lag_ms).min().unwrap_or(u64::MAX)
    }

    /// The log offset from which the main lane has no records of these streams.
    pub(super) fn main_lane_end(&self) -> u64 {
        self.0.values().map(|policy| policy.stream.compacted_since()).max().unwrap_or(0)
    }
}
