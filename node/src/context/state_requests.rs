//! Requests for a snapshot of a state machine that has its own durable store. Such a machine writes
//! a snapshot only when a peer or a backup needs one.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use graven_net::lock::lock;
use graven_replica::LogOffset;
use tokio::sync::Notify;

/// After writing a snapshot has failed, requests get that error for this long. A later request
/// retries the write.
const FAILURE_KEPT: Duration = Duration::from_secs(30);
/// How long the log is kept for a backup that has stopped reading.
const BACKUP_IDLE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of backups for which the node retains its log. A backup still counts for a while
/// after it has stopped reading. The limit is twice the number that a node serves at once.
const BACKUPS_MAX: usize = 4;

/// The pending request for a snapshot, shared by the state machine's thread and the requesters.
#[derive(Debug, Default)]
pub(crate) struct StateRequests {
    state: Mutex<State>,
    /// Wakes the state machine's thread when a snapshot is requested.
    pub(crate) wanted: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The offset up to which the state machine's store is durable; `None` if the machine writes
    /// periodic snapshots instead.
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
    /// The requested snapshot is written, but no client has been given it yet.
    Written,
    Failed {
        cause: String,
        at: Instant,
    },
}

/// How far a backup has read this node's log.
#[derive(Debug)]
struct Backup {
    next_offset: LogOffset,
    active_at: Instant,
}

/// The answer to [`StateRequests::request`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Requested {
    NoStore,
    /// The state machine's store is not yet synced up to the requested offset.
    Behind,
    Writing,
    Failed(String),
}

impl StateRequests {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The offset up to which the state machine's store is durable; `None` if the machine writes
    /// periodic snapshots instead.
    pub(crate) fn synced(&self) -> Option<LogOffset> {
        self.state().synced
    }

    pub(crate) fn set_synced(&self, synced: Option<LogOffset>) {
        self.state().synced = synced;
    }

    /// Asks for a snapshot whose offset is at least `min_offset`. Does not wait: the caller polls
    /// for the snapshot's file.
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

    /// Ends the request. `problem` says why the snapshot was not written.
    pub(crate) fn on_written(&self, problem: Option<String>) {
        self.state().phase = match problem {
            None => Phase::Written,
            Some(cause) => Phase::Failed { cause, at: Instant::now() },
        };
    }

    /// Returns `true` once for each newly written snapshot, so that the backup that requested it
    /// accepts it. Other backups request a new snapshot if the log was trimmed past this one, which
    /// can happen during a slow write.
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

    /// Called when a backup waits for a snapshot or reads one. Restarts the idle timeout after
    /// which the node stops retaining the log for a backup. It is unknown which backup is active,
    /// so this applies to all running backups.
    pub(crate) fn on_backup_active(&self) {
        for backup in self.state().backups.iter_mut().filter(|backup| backup.is_running()) {
            backup.active_at = Instant::now();
        }
    }

    /// The lowest offset from which a running backup still needs the log. A backup must copy the
    /// log without a gap up to the state machine's snapshot.
    pub(crate) fn needed_by_backup(&self) -> Option<LogOffset> {
        self.state().backups.iter().filter(|backup| backup.is_running()).map(|backup| backup.next_offset).min()
    }
}

impl Backup {
    fn is_running(&self) -> bool {
        self.active_at.elapsed() < BACKUP_IDLE_MAX
    }
}
