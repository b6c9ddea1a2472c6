//! Reports the use of disk space, and limits the space that callers take by other means than
//! appends.

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{Caller, ErrorCode, Failure, Role};
use graven_protocol::space::{DescribeSpace, SpaceUse};
use graven_protocol::topics::Settings;
use graven_replica::shares::Capacity;
use graven_replica::snapshots::table::NAMES_MAX;
use graven_replica::space::Balance;
use graven_replica::{Rejection, Replica};

use super::execute::Execute;
use crate::ask::look;
use crate::context::{LocalNode, NodeContext};
use crate::disk_calls::{free_bytes, with_permit};
use crate::handle::NodeHandle;
use crate::refused::Refused;

impl Execute for DescribeSpace {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<SpaceUse, Refused> {
        let after = context.local.config.archive.after.unwrap_or_default();
        let describe = move |replica: &Replica| {
            let compacted = replica.streams().list("", "").filter(|topic| topic.is_compacted());
            let hurried = compacted.filter(|topic| compaction_lag(topic.settings()).is_some_and(|lag| lag < after));
            let hurried_topics = hurried.take(NAMED_TOPICS_MAX).map(|topic| topic.info.name.clone()).collect();
            replica.leads().then(|| SpaceUse { holds: replica.holds(), hurried_topics })
        };
        Ok(look(&context.log, describe).await?.ok_or(Rejection::NotLeader { leader: None })?)
    }
}

impl NodeHandle {
    /// This node's account of disk space; `None` if its file system does not report free space.
    pub fn balance(&self) -> Option<Balance> {
        self.context.storage.space.balance()
    }

    /// The first offset that a read of the whole log can return.
    pub fn log_first_offset(&self) -> u64 {
        self.context.storage.space.unexpired(*self.context.log.view.borrow()).first_offset
    }
}

/// Refuses a restricted caller's new `max.compaction.lag.ms` below `archive.compaction_floor`.
pub(super) fn check_compaction_lag(
    local: &LocalNode,
    caller: &Caller,
    old: &Settings,
    new: &Settings,
) -> Result<(), Failure> {
    let Some(floor) = local.config.archive.compaction_floor.filter(|_| caller.scope.is_some()) else { return Ok(()) };
    let lag = compaction_lag(new);
    if lag == compaction_lag(old) || lag.is_none_or(|lag| lag >= floor) {
        return Ok(());
    }

    let message = format!(
        "{MAX_LAG} must be at least {} for restricted callers (archive.compaction_floor), because it limits how far \
        back the whole cluster can be restored",
        floor.as_millis()
    );
    Err(Failure::refused(ErrorCode::Forbidden, message))
}

fn compaction_lag(settings: &Settings) -> Option<Duration> {
    settings.get(MAX_LAG)?.trim().parse().ok().map(Duration::from_millis)
}

/// The free bytes that the upload of the snapshot `name` must leave to other callers. Snapshots do
/// not record who stored them, so all callers but admins have one share together.
///
/// # Errors
/// The name is new, and only the admins' quarter of the names is left.
pub(super) async fn free_after_snapshot(context: &NodeContext, caller: &Caller, name: &str) -> Result<u64, Failure> {
    let Some(balance) = context.storage.space.balance().filter(|_| caller.role != Role::Admin) else { return Ok(0) };
    let names = Arc::clone(&context.snapshots.names.borrow());
    if names.get(name).is_none() {
        let count = names.iter().count() + 1;
        Capacity { limit: NAMES_MAX, of: "names of snapshots" }.check(&caller.name, count, count)?;
    }

    // A snapshot may always be replaced by one of its size, which lets the log be trimmed.
    let replaced = names.get(name).and_then(|named| named.current).map_or(0, |snapshot| snapshot.bytes);
    let stored: u64 = names.iter().filter_map(|(_, named)| named.current).map(|snapshot| snapshot.bytes).sum();
    let capacity = balance.capacity_bytes + stored;
    let share_left = (capacity / 16).saturating_sub(stored) + replaced + SNAPSHOT_OVERHEAD_BYTES;

    let for_others = balance.owed_bytes + capacity / 4;
    let dir = context.local.config.data_dir.clone();
    let free = with_permit(&context.storage.disk_reads.recent, move || free_bytes(&dir)).await?;
    Ok(free.map_or(for_others, |free| for_others.min(free.saturating_sub(share_left))))
}

const MAX_LAG: &str = "max.compaction.lag.ms";
const NAMED_TOPICS_MAX: usize = 8;
/// Covers a snapshot's header and checksums, and the log's growth during a short upload.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 64 << 10;
