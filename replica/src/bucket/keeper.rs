//! The state that the leader's two lanes share: one uploads the [log](super::log), the other
//! everything else, so that large files do not delay the recovery point.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeSet;

use bytes::Bytes;
use graven_wal::{Disk, LogReader};

use super::listing::{Listing, Runs};
use super::names::{LogName, Name};
use super::objects::Base;
use super::store::BucketError;
use super::task::BucketTask;

/// When the keeper uploads and deletes.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The interval between two log objects.
    pub every_ms: u64,
    /// How far back a restore reaches.
    pub keep_ms: u64,
    /// The longest interval between two bases.
    pub base_ms: u64,
    /// A base is due when the checkpoint has advanced by about this size of entries.
    pub log_bytes: u64,
    /// The interval between two sweeps. A sweep keeps the first and last base of each interval.
    pub sweep_ms: u64,
    /// An object is deleted when it was unneeded in all sweeps for this long.
    pub grace_ms: u64,
}

/// The clocks at the start of a round, read before its task.
#[derive(Debug, Clone, Copy)]
pub struct Time {
    /// Milliseconds since 1970.
    pub wall_ms: u64,
    /// Milliseconds of a monotonic clock.
    pub steady_ms: u64,
}

/// The state of a leader's uploads.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// A restore has everything that was committed up to this time; `None` if that is unknown.
    pub recovery_point_ms: Option<u64>,
    /// The earliest moment that a restore reaches.
    pub earliest_ms: Option<u64>,
    /// The last entry of the log that needs no upload; `None` before the first listing.
    pub uploaded: Option<u64>,
    /// The size of the entries that are not uploaded, without compression.
    pub waiting_log_bytes: u64,
    /// The size of the archive files and snapshots that are not in this cluster's folder.
    pub waiting_file_bytes: u64,
    /// Number of listed files that are only in another cluster's folder.
    pub inherited_files: u64,
    /// The error of the log lane's last round.
    pub log_problem: Option<BucketError>,
    /// The error of the lane that uploads files.
    pub files_problem: Option<BucketError>,
}

/// Uploads a leader's data. Its rounds block on the disk, so the daemon gives it a thread.
#[derive(Debug)]
pub struct BucketKeeper<D> {
    pub(super) disk: D,
    pub(super) log: LogReader,
    pub(super) settings: Settings,
    shared: RefCell<Shared>,
}

/// Never borrowed across a request.
#[derive(Debug, Default)]
pub(super) struct Shared {
    term: u64,
    /// `None` until the names in the bucket were found to fit the log. Nothing is written then.
    pub(super) ledger: Option<Ledger>,
    pub(super) progress: Progress,
    /// The log object that is being uploaded. It is repeated unchanged, which replaces a bad copy.
    pub(super) sending: Option<(LogName, Bytes)>,
    pub(super) next_log_ms: u64,
    /// Number of rounds of the log's lane that have failed in a row.
    pub(super) failures: u32,
}

/// The objects that this leader relies on.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) objects: Listing,
    pub(super) runs: Runs,
    /// The objects that were added since the last listing began.
    pub(super) fresh: BTreeSet<Name>,
    /// The newest base that can be read, and whose entries are uploaded.
    pub(super) newest: Option<Base>,
    /// Whether that base lacks an object.
    pub(super) is_spoiled: bool,
    /// The log objects that have vanished in this term, while a base needed them.
    pub(super) lost: BTreeSet<LogName>,
    /// The ids of the named snapshots whose parts were all listed after the election.
    pub(super) found_snapshots: BTreeSet<u64>,
}

impl Ledger {
    pub(super) fn add(&mut self, name: Name, bytes: u64) {
        self.objects.0.insert(name, bytes);
        self.fresh.insert(name);
        if let Name::Log(log) = name {
            self.runs.add(log);
        }
    }

    /// A lost log object whose last entry was not uploaded again.
    pub(super) fn hole(&self) -> Option<Name> {
        self.lost.iter().find(|log| self.runs.end(log.last - 1) < log.last).copied().map(Name::Log)
    }

    /// The newest base, unless `log` has lost entries that must follow it in the bucket.
    pub(super) fn continued(&self, log: &LogReader) -> Option<&Base> {
        self.newest.as_ref().filter(|base| self.runs.end(base.name.checkpoint) >= log.base().index)
    }

    /// The checkpoint after which the bucket needs the log; 0 for all of it.
    pub(super) fn anchor(&self, log: &LogReader, task: &BucketTask) -> u64 {
        match (self.continued(log), log.base().index) {
            (Some(base), _) => base.name.checkpoint,
            (None, 0) => 0,
            (None, begins) => task.checkpoint.unwrap_or(begins),
        }
    }
}

impl<D: Disk> BucketKeeper<D> {
    /// A keeper of the files on `disk`, and of `log`.
    pub fn new(disk: D, log: LogReader, settings: Settings) -> BucketKeeper<D> {
        BucketKeeper { disk, log, settings, shared: RefCell::default() }
    }

    /// The state of the uploads in `term`.
    pub fn progress(&self, term: u64) -> Progress {
        let shared = self.shared.borrow();
        if shared.term == term { shared.progress.clone() } else { Progress::default() }
    }

    /// The shared state of the task's term; `None` if a later term has begun.
    pub(super) fn shared(&self, task: &BucketTask) -> Option<RefMut<'_, Shared>> {
        let mut shared = self.shared.borrow_mut();
        if shared.term < task.term() {
            *shared = Shared { term: task.term(), ..Shared::default() };
        }
        Some(shared).filter(|shared| shared.term == task.term())
    }

    pub(super) fn ledger(&self, task: &BucketTask) -> Option<RefMut<'_, Ledger>> {
        RefMut::filter_map(self.shared(task)?, |shared| shared.ledger.as_mut()).ok()
    }

    /// Notes an object that was read back.
    pub(super) fn note(&self, task: &BucketTask, name: Name, bytes: u64) {
        if let Some(mut ledger) = self.ledger(task) {
            ledger.add(name, bytes);
        }
    }
}
