//! Implements the traits through which a feature queries a feature in a higher layer, on which it
//! may not depend directly.

use graven_frame::Frame;

use super::Tables;
use crate::features::groups::table::GroupBatch;
use crate::features::idle_time::CursorOutages;
use crate::features::locks::leases::LeasedKeys;
use crate::features::snapshots::files::ArchiveGaps;
use crate::features::work::group_commands::StagedOffsets;
use crate::features::work::table::outage_ms;
use crate::offsets::LogOffset;

impl CursorOutages for Tables {
    #[inline]
    fn cursor_outage_ms(frame: &Frame) -> Option<u64> {
        outage_ms(frame)
    }
}

impl LeasedKeys for Tables {
    fn next_lease(&self, first: u64) -> Option<u64> {
        self.keys.latest().next_lease(first)
    }

    fn has_leased(&self, lease: u64) -> bool {
        self.keys.latest().has_leased(lease)
    }
}

impl ArchiveGaps for Tables {
    fn complete_from(&self) -> LogOffset {
        self.archive.latest().next_complete_from()
    }
}

impl StagedOffsets for Tables {
    fn has_staged_offsets(&self, group: &str) -> bool {
        !self.transactional_ids.latest().unstable_offsets(group).is_empty()
    }

    fn overtake_staged(&self, batch: &GroupBatch) -> Option<Vec<u8>> {
        self.transactional_ids.latest().overtake(batch)
    }
}
