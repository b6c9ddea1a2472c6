//! The features' local state on one node, which is not replicated.

use graven_raft::Index;

use crate::config::ReplicaConfig;
use crate::disk::restored::Restored;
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
    /// The due time and id of the next stream to check for compaction, among the streams in which
    /// scheduled records wait. The leader checks a limited number at a time, and resumes here.
    pub(crate) schedule_check: (u64, u64),
}

impl FeatureState {
    /// Creates the state at startup. `start` is the entry after which the replay of the log begins.
    pub(crate) fn new(config: &ReplicaConfig, restored: &Restored, start: Mark) -> FeatureState {
        FeatureState {
            leases: LeaseTimers::default(),
            idle_time: IdleTime::default(),
            deadlines: Deadlines::default(),
            retention: RetentionMarks::new(config.retention, &restored.waypoints, start),
            snapshot_files: SnapshotFiles::new(restored.snapshots.iter().copied(), restored.states),
            schedule_watermark: None,
            schedule_check: (0, 0),
        }
    }

    /// Accounts for the newly committed entries up to the index `readable` in the retention state.
    /// Call this method before `LogView::advance_readable`, while their frames are still in memory.
    #[inline]
    pub(crate) fn pass(&mut self, log: &LogView, readable: Index) {
        RetentionMarks::passes(self.retention.as_mut(), log, readable);
    }
}
