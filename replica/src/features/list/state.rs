//! What the features keep on one node, outside the replicated tables.

use graven_raft::Index;

use crate::config::ReplicaConfig;
use crate::disk::found::Restored;
use crate::features::idle_time::IdleTime;
use crate::features::locks::leases::LeaseTimers;
use crate::features::retention::marks::RetentionMarks;
use crate::features::scheduled::leader::Watermark;
use crate::features::snapshots::files::SnapshotFiles;
use crate::features::staged::deadlines::Deadlines;
use crate::log_view::{LogView, Mark};

#[derive(Debug)]
pub(crate) struct FeatureState {
    pub(crate) leases: LeaseTimers,
    pub(crate) idle_time: IdleTime,
    pub(crate) deadlines: Deadlines,
    pub(crate) retention: Option<RetentionMarks>,
    pub(crate) snapshot_files: SnapshotFiles,
    /// The latest due time up to which this leader has decided to deliver scheduled records; `None`
    /// if it has made no such decision.
    pub(crate) schedule_watermark: Option<Watermark>,
    /// Due time and id of the next hidden stream that a round of deliveries checks for compaction.
    pub(crate) schedule_check: (u64, u64),
}

impl FeatureState {
    /// The state at startup, before the log after the entry `start` is replayed.
    pub(crate) fn found(config: &ReplicaConfig, restored: &Restored, start: Mark) -> FeatureState {
        FeatureState {
            leases: LeaseTimers::default(),
            idle_time: IdleTime::default(),
            deadlines: Deadlines::default(),
            retention: RetentionMarks::found(config.retention, &restored.waypoints, start),
            snapshot_files: SnapshotFiles::found(restored.snapshots.iter().copied(), restored.states),
            schedule_watermark: None,
            schedule_check: (0, 0),
        }
    }

    /// Looks at the entries up to `readable`. Call this method before `LogView::advance_readable`,
    /// while their frames are still in memory.
    #[inline]
    pub(crate) fn pass(&mut self, log: &LogView, readable: Index) {
        RetentionMarks::passes(self.retention.as_mut(), log, readable);
    }
}
