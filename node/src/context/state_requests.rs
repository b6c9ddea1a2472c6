//! Requests for the state of a machine with its own store, which has no snapshot until a peer or a
//! backup needs one.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_replica::LogOffset;
use tokio::sync::Notify;

/// How long requests get the error of a failed write, before the write is tried again.
const FAILURE_KEPT: Duration = Duration::from_secs(30);
/// How long the log is kept for a backup that has stopped reading.
const BACKUP_IDLE_MAX: Duration = Duration::from_secs(30);
/// The number of backups for which the log is kept: twice as many as a node serves at once.
const BACKUPS_MAX: usize = 4;

/// Shared by the machine's thread and those who ask it for a snapshot.
#[derive(Debug, Default)]
pub(crate) struct StateRequests {
    state: Mutex<State>,
    /// Wakes the machine's thread.
    pub(crate) wanted: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The offset up to which the store is durable; `None` if the machine has periodic snapshots.
    synced: Option<LogOffset>,
    phase: Phase,
    /// The most recent backups, oldest first.
    backups: VecDeque<Backup>,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Wanted,
    /// No client has been given the new snapshot yet.
    Written,
    Failed {
        cause: String,
        at: Instant,
    },
}

/// The position of a backup in this node's log.
#[derive(Debug)]
struct Backup {
    next_offset: LogOffset,
    active_at: Instant,
}

/// The answer to [`StateRequests::request`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Requested {
    NoStore,
    /// The store does not reach the offset yet.
    Behind,
    Writing,
    Failed(String),
}

impl StateRequests {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The offset up to which the store is durable; `None` if the machine has periodic snapshots.
    pub(crate) fn synced(&self) -> Option<LogOffset> {
        self.state().synced
    }

    pub(crate) fn set_synced(&self, synced: Option<LogOffset>) {
        self.state().synced = synced;
    }

    /// Asks for a snapshot at `min_offset` or later. The caller looks for the file again later.
    pub(crate) fn request(&self, min_offset: LogOffset) -> Requested {
        let mut state = self.state();
        let Some(synced) = state.synced else { return Requested::NoStore };
        if synced < min_offset.max(LogOffset(1)) {
            return Requested::Behind;
        }
        if let Phase::Failed { cause, at } = &state.phase
            && at.elapsed() < FAILURE_KEPT
        {
            return Requested::Failed(cause.clone());
        }

        state.phase = Phase::Wanted;
        self.wanted.notify_one();
        Requested::Writing
    }

    pub(crate) fn is_wanted(&self) -> bool {
        matches!(self.state().phase, Phase::Wanted)
    }

    pub(crate) fn on_written(&self, result: Result<(), String>) {
        self.state().phase = match result {
            Ok(()) => Phase::Written,
            Err(cause) => Phase::Failed { cause, at: Instant::now() },
        };
    }

    /// Returns `true` once for each new snapshot. Writing may take so long that the log is trimmed
    /// beyond the snapshot, which is still new enough for the backup that asked for it.
    pub(crate) fn take_written(&self) -> bool {
        let mut state = self.state();
        let is_written = matches!(state.phase, Phase::Written);
        if is_written {
            state.phase = Phase::Idle;
        }
        is_written
    }

    /// Records that a backup has read the log at `offsets`.
    pub(crate) fn on_backup_read(&self, offsets: Range<LogOffset>) {
        let backups = &mut self.state().backups;
        if let Some(same) = backups.iter().rposition(|backup| backup.next_offset == offsets.start) {
            backups.remove(same);
        } else if backups.len() == BACKUPS_MAX {
            backups.pop_front();
        }
        backups.push_back(Backup { next_offset: offsets.end, active_at: Instant::now() });
    }

    /// Records that some backup is waiting for the state, or is reading it.
    pub(crate) fn on_backup_active(&self) {
        for backup in self.state().backups.iter_mut().filter(|backup| backup.is_running()) {
            backup.active_at = Instant::now();
        }
    }

    /// The offset from which running backups need the log, to connect their copies to the state.
    pub(crate) fn needed_by_backup(&self) -> Option<LogOffset> {
        self.state().backups.iter().filter(|backup| backup.is_running()).map(|backup| backup.next_offset).min()
    }
}

impl Backup {
    fn is_running(&self) -> bool {
        self.active_at.elapsed() < BACKUP_IDLE_MAX
    }
}
