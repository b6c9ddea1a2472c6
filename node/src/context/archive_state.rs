//! State that the [archive thread](crate::threads::archive) shares with the rest of the node.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_replica::LogOffset;
use graven_replica::features::archive::timing::Demand;
use tokio::sync::{Notify, watch};

/// For this long after a backup's last read, the node does not delete archived log segments or
/// replaced archive files.
const BACKUP_PIN_TTL: Duration = Duration::from_secs(5);
/// A request to archive immediately (a `Demand`) expires this long after its caller last repeated
/// it.
const DEMAND_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct ArchiveState {
    /// The archive's state after the archive thread's last round.
    pub(crate) summary: watch::Sender<ArchiveSummary>,
    /// A progress counter that grows while the archive thread reads, writes or compacts.
    work: AtomicU64,
    /// The time of the most recent read by a backup from this node.
    backed_up: Mutex<Option<Instant>>,
    /// The pending requests to archive immediately, merged into one `Demand`, and the time of the
    /// latest request.
    demand: Mutex<Option<(Demand, Instant)>>,
    /// Wakes the archive thread when a caller requests immediate archiving.
    pub(crate) demanded: Notify,
}

/// The state of a node's archive.
#[derive(Debug, Clone, Default)]
pub struct ArchiveSummary {
    /// Total size of the archive files.
    pub bytes: u64,
    /// Total uncompressed size of the appends in the archive files.
    pub raw_bytes: u64,
    /// Number of archive files that are missing or damaged on this node.
    pub missing_files: u64,
    /// The offset before which the records are archived.
    pub front: LogOffset,
    /// Serial number of the newest archive file that this node reads from.
    pub step: u64,
    /// The number of archive files, as a percentage of the maximum number.
    pub used_percent: u64,
    /// Whether a compaction pass is running on this node.
    pub is_compacting: bool,
    /// The earliest moment to which a new backup can be restored; `None` without an archive.
    pub(crate) restore_earliest_ms: Option<u64>,
    /// The last request to archive now (`graven archive now`) that this node has completed.
    pub(crate) served: Option<Demand>,
    /// The error of the archive thread's last round, if that round failed.
    pub(crate) problem: Option<String>,
}

impl ArchiveState {
    pub(crate) fn summary(&self) -> ArchiveSummary {
        self.summary.borrow().clone()
    }

    pub(crate) fn note_work(&self) {
        self.work.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn work(&self) -> u64 {
        self.work.load(Ordering::Relaxed)
    }

    pub(crate) fn note_backup(&self) {
        *lock(&self.backed_up) = Some(Instant::now());
    }

    pub(crate) fn is_backed_up(&self) -> bool {
        lock(&self.backed_up).is_some_and(|at| at.elapsed() < BACKUP_PIN_TTL)
    }

    /// Registers or renews a caller's request to archive immediately.
    pub(crate) fn add_demand(&self, new: Demand) {
        let mut demand = lock(&self.demand);
        let old = demand.map_or(new, |(old, _)| old);
        *demand = Some((
            Demand { until: old.until.max(new.until), since_ms: old.since_ms.max(new.since_ms) },
            Instant::now(),
        ));
        self.demanded.notify_one();
    }

    /// The pending request to archive immediately, merged from the requests of all callers.
    pub(crate) fn demand(&self) -> Option<Demand> {
        let (demand, _) = lock(&self.demand).filter(|(_, at)| at.elapsed() < DEMAND_TTL)?;
        (self.summary.borrow().served != Some(demand)).then_some(demand)
    }
}
