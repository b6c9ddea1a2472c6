//! Requests for the state of a machine with its own store, which has no snapshot until a peer or a
//! backup needs one.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// How long requests get the error of a failed write, before the write is tried again.
const FAILURE_KEPT: Duration = Duration::from_secs(30);
/// How long the log is kept for a backup that has stopped reading.
const BACKUP_IDLE_MAX: Duration = Duration::from_secs(30);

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
    synced: Option<u64>,
    phase: Phase,
    backup: Option<Backup>,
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

/// The position of the last backup in this node's log.
#[derive(Debug)]
struct Backup {
    next_offset: u64,
    active_at: Instant,
}

/// The answer to [`StateRequests::request`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Requested {
    /// This node has no store that reaches the offset.
    NoStore,
    Writing,
    Failed(String),
}

impl StateRequests {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The offset up to which the store is durable; `None` if the machine has periodic snapshots.
    pub(crate) fn synced(&self) -> Option<u64> {
        self.state().synced
    }

    pub(crate) fn set_synced(&self, synced: Option<u64>) {
        self.state().synced = synced;
    }

    /// Asks for a snapshot at `min_offset` or later. The caller looks for the file again later.
    pub(crate) fn request(&self, min_offset: u64) -> Requested {
        let mut state = self.state();
        if state.synced.is_none_or(|synced| synced < min_offset.max(1)) {
            return Requested::NoStore;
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

    /// Records that a backup has read the log up to `next_offset`.
    pub(crate) fn on_backup_read(&self, next_offset: u64) {
        self.state().backup = Some(Backup { next_offset, active_at: Instant::now() });
    }

    /// Records that a backup is waiting for the state, or is reading it.
    pub(crate) fn on_backup_active(&self) {
        if let Some(backup) = self.state().backup.as_mut().filter(|backup| backup.is_running()) {
            backup.active_at = Instant::now();
        }
    }

    /// The offset from which a running backup needs the log, to connect its copy to the state.
    pub(crate) fn needed_by_backup(&self) -> Option<u64> {
        self.state().backup.as_ref().filter(|backup| backup.is_running()).map(|backup| backup.next_offset)
    }
}

impl Backup {
    fn is_running(&self) -> bool {
        self.active_at.elapsed() < BACKUP_IDLE_MAX
    }
}
