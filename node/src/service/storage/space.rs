//! Reports the use of disk space, and limits the space that callers take by other means than
//! appends.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use graven_frame::Group;
use graven_net::server::{Caller, ErrorCode, Failure, Role};
use graven_net::task;
use graven_protocol::space::{DescribeSpace, Hold, SpaceUse};
use graven_protocol::topics::Settings;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::retention::stop::RetentionStop;
use graven_replica::features::snapshots::table::NAMES_MAX;
use graven_replica::features::streams::table::stream_of;
use graven_replica::features::streams::tombstones::has_only_tombstones;
use graven_replica::features::transactions::Step;
use graven_replica::shares::Capacity;
use graven_replica::space::Balance;
use graven_replica::{LogOffset, Rejection, Replica};

use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};
use crate::disk::calls::{Waiter, free_bytes, with_permit};
use crate::handle::NodeHandle;
use crate::requests::ask::{inspect, report};
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;

impl Execute for DescribeSpace {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<SpaceUse, Refused> {
        let after = context.local.config.archive.after.unwrap_or_default();
        let find_hurried = move |tables: &TableView| {
            let compacted = tables.streams().list("", "").filter(|topic| topic.is_compacted());
            let hurried = compacted.filter(|topic| compaction_lag(topic.settings()).is_some_and(|lag| lag < after));
            hurried.take(NAMED_TOPICS_MAX).map(|topic| topic.info.name.clone()).collect()
        };
        let mut holds = survey_holds(&context.log, &context.storage, local_bytes(context)).await?;
        holds.extend(unused_ends(context));
        Ok(SpaceUse { holds, hurried_topics: report(&context.log, find_hurried).await? })
    }
}

/// Measures the holds, that is, whatever keeps old data on the disk. Publishes the largest hold, so
/// that the error of a refused append can name it. Fails unless this node is the leader.
async fn survey_holds(log: &ReplicatedLog, storage: &Storage, local_bytes: u64) -> Result<Vec<Hold>, Refused> {
    let survey = inspect(log, |replica| replica.leads().then(|| replica.deferred_hold_survey())).await?;
    let survey = survey.ok_or(Rejection::NotLeader { leader: None })?;

    let records = storage.records.clone();
    let measure = move || Waiter::Hurried.run(|| survey().with_local_bytes(local_bytes).run(&records));
    let holds = with_permit(&storage.disk_reads.old, measure).await?;
    storage.space.publish_largest_hold(holds.first().cloned());
    Ok(holds)
}

/// The space at the ends of sealed segments, where the next entry did not fit. `None` unless that
/// is more than a node's reserve of 20 MiB and a twentieth of its log.
fn unused_ends(context: &NodeContext) -> Option<Hold> {
    let log = context.storage.reader.stats();
    let sealed_bytes = log.segments.saturating_sub(1) * context.local.config.wal.segment_bytes;
    let bytes = sealed_bytes.saturating_sub(log.bytes);
    (bytes > (log.bytes / 20).max(20 << 20)).then(|| Hold {
        kind: "segments".to_owned(),
        name: "unused ends".to_owned(),
        bytes,
        remedy: "raise wal.segment_bytes, or append in smaller batches".to_owned(),
    })
}

/// The size of the newest archive files that stay on the disk after their upload.
fn local_bytes(context: &NodeContext) -> u64 {
    context.local.config.archive.local_bytes.unwrap_or(u64::MAX)
}

/// Starts the task that measures what keeps the most old data on the disk. The task measures only
/// while this node is the leader and is short of disk space.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_surveying(Arc::downgrade(&context.log), Arc::downgrade(&context.storage), local_bytes(context)));
}

async fn keep_surveying(log: Weak<ReplicatedLog>, storage: Weak<Storage>, local_bytes: u64) {
    loop {
        let Some(space) = storage.upgrade().map(|storage| Arc::clone(&storage.space)) else { return };
        if tokio::time::timeout(SURVEY_PAUSE_MIN, space.is_short.notified()).await.is_err() {
            space.publish_largest_hold(None);
            continue;
        }

        let began = Instant::now();
        let (Some(log), Some(storage)) = (log.upgrade(), storage.upgrade()) else { return };
        if survey_holds(&log, &storage, local_bytes).await.is_err() {
            space.publish_largest_hold(None);
        }
        drop((log, storage));
        tokio::time::sleep((began.elapsed() * SURVEY_REST).clamp(SURVEY_PAUSE_MIN, SURVEY_PAUSE_MAX)).await;
    }
}

impl NodeHandle {
    /// A summary of this node's disk space; `None` if its file system does not report free space.
    pub fn balance(&self) -> Option<Balance> {
        self.context.storage.space.balance()
    }

    /// The topic or snapshot that keeps retention from trimming the log, if any. Always `None`
    /// unless this node is the leader.
    pub fn retention_stop(&self) -> Option<RetentionStop> {
        self.context.storage.space.retention_stop()
    }

    /// The first offset that a read of the whole log can return.
    pub fn log_first_offset(&self) -> LogOffset {
        LogOffset(self.context.storage.space.unexpired(*self.context.log.view.borrow()).first_offset)
    }
}

/// Whether `caller` may append `group` although its disk quota is used up. This is allowed for
/// tombstones, because they are the only way to delete single keys of a compacted stream. A
/// tombstone might free no space, so tombstones are charged to a separate quota.
pub(crate) async fn waives_share(context: &NodeContext, caller: &Caller, group: &Group) -> bool {
    let Some(id) = stream_of(group.header().fence).filter(|_| has_only_tombstones(group)) else { return false };
    let is_compacted = move |replica: &Replica| replica.streams().get(id).is_some_and(|stream| stream.is_compacted());
    inspect(&context.log, is_compacted).await.unwrap_or(false)
        && context.storage.space.try_charge_tombstones(&caller.name, group.body().len() as u64)
}

/// Whether `caller` may commit a transaction although its disk quota is used up. The transaction
/// may append only tombstones that [`waives_share`] allows. It may not schedule records, because
/// they take disk space too.
pub(crate) async fn waives_share_for_steps(context: &NodeContext, caller: &Caller, steps: &[(u32, Step)]) -> bool {
    for (_, step) in steps {
        let is_waived = match step {
            Step::Append(group) => waives_share(context, caller, group).await,
            step => !matches!(step, Step::Schedule(_)),
        };
        if !is_waived {
            return false;
        }
    }
    true
}

/// Whether `caller` may stage `batches` in a Kafka transaction although its disk quota is used up.
/// Each batch must pass [`waives_share`].
pub(crate) async fn waives_share_for_batches(context: &NodeContext, caller: &Caller, batches: &[Group]) -> bool {
    for batch in batches {
        if !waives_share(context, caller, batch).await {
            return false;
        }
    }
    true
}

/// Fails if a restricted caller changes `max.compaction.lag.ms` to a value below
/// `archive.compaction_floor`.
pub(crate) fn check_compaction_lag(
    local: &LocalNode,
    caller: &Caller,
    old: &Settings,
    new: &Settings,
) -> Result<(), Failure> {
    let Some(min_lag) = local.config.archive.compaction_floor.filter(|_| caller.scope.is_some()) else { return Ok(()) };
    let lag = compaction_lag(new);
    if lag == compaction_lag(old) || lag.is_none_or(|lag| lag >= min_lag) {
        return Ok(());
    }

    let message = format!(
        "{MAX_LAG} must be at least {} for restricted callers (archive.compaction_floor), because it limits how far \
        back the whole cluster can be restored",
        min_lag.as_millis()
    );
    Err(Failure::refused(ErrorCode::Forbidden, message))
}

fn compaction_lag(settings: &Settings) -> Option<Duration> {
    settings.get(MAX_LAG)?.trim().parse().ok().map(Duration::from_millis)
}

/// The number of bytes that must remain free on the disk after `caller` uploads the snapshot
/// `name`. This number enforces the disk quota for snapshots. All callers except admins share that
/// quota, because a snapshot does not record who stored it.
///
/// # Errors
/// `name` is new, and the table of snapshot names is three quarters full. The rest of the table is
/// reserved for admins.
pub(crate) async fn free_after_snapshot(context: &NodeContext, caller: &Caller, name: &str) -> Result<u64, Failure> {
    let Some(balance) = context.storage.space.balance().filter(|_| caller.role != Role::Admin) else { return Ok(0) };
    let names = Arc::clone(&context.snapshots.names.borrow());
    if names.get(name).is_none() {
        let count = names.iter().count() + 1;
        Capacity { limit: NAMES_MAX, of: "names of snapshots" }.check(&caller.name, count, count)?;
    }

    // Always allow a snapshot to be replaced by one of the same size, because the newer snapshot
    // lets the log be trimmed.
    let replaced = names.get(name).and_then(|named| named.current).map_or(0, |snapshot| snapshot.bytes);
    let stored: u64 = names.iter().filter_map(|(_, named)| named.current).map(|snapshot| snapshot.bytes).sum();
    let capacity = balance.capacity_bytes + stored;
    let share_left = (capacity / 16).saturating_sub(stored) + replaced + SNAPSHOT_OVERHEAD_BYTES;

    let for_others = balance.owed_bytes + capacity / 4;
    let dir = context.local.config.data_dir.clone();
    let free = with_permit(&context.storage.disk_reads.recent, move || free_bytes(&dir)).await?;
    Ok(free.map_or(for_others, |free| for_others.min(free.saturating_sub(share_left))))
}

/// The pause after measuring what keeps old data on the disk, as a multiple of the measurement's
/// duration. It is clamped between `SURVEY_PAUSE_MIN` and `SURVEY_PAUSE_MAX`.
const SURVEY_REST: u32 = 20;
const SURVEY_PAUSE_MIN: Duration = Duration::from_secs(1);
const SURVEY_PAUSE_MAX: Duration = Duration::from_secs(30);
const MAX_LAG: &str = "max.compaction.lag.ms";
const NAMED_TOPICS_MAX: usize = 8;
/// Margin added to the disk quota for snapshots. It covers a snapshot's header and checksums, and
/// the log's growth during a short upload.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 64 << 10;
