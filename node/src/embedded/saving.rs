//! Decides when to save the embedded state machine, and tells the replica up to which offset the
//! machine's state is durable.
//!
//! A state machine that lives in memory is saved by periodic snapshots. A machine with its own
//! durable store syncs that store instead, and writes a snapshot only for a peer or a backup.

use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_frame::Frame;
use graven_net::server::{ErrorCode, Failure};
use graven_replica::{LogOffset, StatesKept};
use graven_wal::RealDisk;
use tokio::time::{Interval, MissedTickBehavior};
use tracing::warn;

use super::machine_context::MachineContext;
use super::machine_snapshots::{SaveError, Saver};
use super::state_machine::{Saved, StateMachine};
use super::store::{Mark, StoreError, check_synced, has_store, warn_of_lag};
use crate::config::SnapshotSection;
use crate::disk::machine_files::{self, LogSpan};
use crate::requests::input::Input;

/// Maximum interval between two syncs of a state machine's store that has unsynced changes.
const TICK: Duration = Duration::from_secs(1);
/// How often the snapshot files are listed, to notice a file that was deleted or set aside.
const LIST_EVERY: Duration = Duration::from_secs(5);
/// A state machine's store is also synced after every `snapshot.keep_bytes / SYNCS_PER_TAIL` bytes
/// of applied log. Frequent syncs keep the log short.
const SYNCS_PER_TAIL: u64 = 8;
const SYNC_BYTES_MIN: u64 = 64 << 10;

pub(super) struct Saving<M: StateMachine> {
    context: Arc<MachineContext>,
    saver: Saver<M::Snapshot>,
    ticks: Interval,
    since: SinceSnapshot,
    /// The offset of the last snapshot that was begun, whether or not it was written.
    attempted: LogOffset,
    /// Whether `snapshot.bytes` of log without any record follow the newest snapshot. No later
    /// snapshot can then replace the older one, which would keep a growing log for ever.
    outgrows_older: bool,
    /// Timestamp of the last applied record.
    timestamp_ms: u64,
    store: Option<Store>,
    /// The snapshots on disk, as of `listed_at`.
    files: StatesKept,
    listed_at: Instant,
    writing: Option<Writing>,
    /// Calls of `Node::snapshot` that wait for the next save.
    requests: Vec<Saved>,
    /// Whether the newest snapshot was lost, and all remaining snapshots end before the log's first
    /// record.
    lacks_snapshot: bool,
    /// Whether the offsets up to which the log may be trimmed must be reported to the replica
    /// again.
    has_news: bool,
}

/// Tracks how far a state machine has synced its own database to disk.
#[derive(Default)]
struct Store {
    /// The offset up to which the store was last synced; 0 until the first sync since startup.
    synced: LogOffset,
    /// The offset at which the store would resume after a crash. It is below `synced` if the
    /// machine stores no offset for the records that it ignores.
    resumes_at: LogOffset,
    has_warned_of_lag: bool,
    unsynced_bytes: u64,
    is_due: bool,
}

struct Writing {
    offset: LogOffset,
    requests: Vec<Saved>,
}

/// How much the state machine has applied since its last snapshot. These amounts decide when the
/// next snapshot is due.
struct SinceSnapshot {
    bytes: u64,
    entries: u64,
    at: Instant,
}

impl SinceSnapshot {
    fn nothing() -> SinceSnapshot {
        SinceSnapshot { bytes: 0, entries: 0, at: Instant::now() }
    }

    fn is_due(&self, when: &SnapshotSection, now: Instant) -> bool {
        self.bytes >= when.bytes
            || when.entries.is_some_and(|entries| self.entries >= entries)
            || when.age.is_some_and(|age| self.entries > 0 && now.saturating_duration_since(self.at) >= age)
    }
}

impl<M: StateMachine> Saving<M> {
    /// Starts the thread that writes snapshots. Must be called within a Tokio runtime.
    pub(super) fn start(context: &Arc<MachineContext>, machine: &M) -> std::io::Result<Saving<M>> {
        let files = machine_files::kept(&RealDisk::open(&context.local.config.data_dir));
        // A snapshot is due after a certain amount of log was applied. A state machine with its own
        // database does not replay the log after a restart, so count here what it has applied since
        // its last snapshot.
        let applied = machine.applied().map(LogOffset);
        let resumed = applied.map(|next| machine_files::span(&context.storage.reader, files.newest, next));
        let LogSpan { bytes, entries } = resumed.unwrap_or_default();

        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Saving {
            context: Arc::clone(context),
            saver: Saver::start(context)?,
            ticks,
            since: SinceSnapshot { bytes, entries, ..SinceSnapshot::nothing() },
            attempted: LogOffset::ZERO,
            outgrows_older: false,
            timestamp_ms: 0,
            store: has_store(machine).then(Store::default),
            files,
            listed_at: Instant::now(),
            writing: None,
            requests: Vec::new(),
            lacks_snapshot: false,
            has_news: true,
        })
    }

    pub(super) fn has_store(&self) -> bool {
        self.store.is_some()
    }

    pub(super) fn request(&mut self, reply: Saved) {
        self.requests.retain(|earlier| !earlier.is_closed());
        self.requests.push(reply);
    }

    pub(super) fn on_applied(&mut self, frame: &Frame) {
        self.since.bytes += frame.encoded_len() as u64;
        self.since.entries += 1;
        self.timestamp_ms = frame.header().timestamp_ms;

        if let Some(store) = &mut self.store {
            store.unsynced_bytes += frame.encoded_len() as u64;
            let limit = self.context.local.config.keep_bytes() / SYNCS_PER_TAIL;
            store.is_due |= store.unsynced_bytes >= limit.max(SYNC_BYTES_MIN);
            // Sync the first records at once. The first sync writes this log's identity (`Mark`)
            // into the state machine's database. Until then, the database would be accepted with
            // any log.
            store.is_due |= store.synced == LogOffset::ZERO;
        }
    }

    pub(super) fn on_restored(&mut self, timestamp_ms: u64) {
        self.since = SinceSnapshot::nothing();
        self.timestamp_ms = timestamp_ms;
        if let Some(store) = &mut self.store {
            store.is_due = true;
        }
        self.list_files();
    }

    /// Resolves when [`Saving::maybe_save`] may have work, other than for new records. `next` is
    /// the first offset that is not applied. Cancel-safe.
    pub(super) async fn changed(&mut self, next: LogOffset) {
        tokio::select! {
            result = self.saver.written(), if self.writing.is_some() => self.on_written(result),
            () = self.context.state_requests.wanted.notified() => {}
            _ = self.ticks.tick() => self.on_tick(next),
        }
    }

    fn on_tick(&mut self, next: LogOffset) {
        if self.listed_at.elapsed() >= LIST_EVERY {
            self.list_files();
            self.lacks_snapshot = self.files.newest < LogOffset(self.context.storage.reader.base().next_offset);
        }
        if let Some(store) = &mut self.store {
            store.is_due = true;
        }

        // Keys, locks and cursors also make the log grow, but the machine never sees their entries.
        let grown = machine_files::span(&self.context.storage.reader, self.files.newest.max(self.attempted), next);
        self.since.bytes = self.since.bytes.max(grown.bytes);
        self.outgrows_older = self.files.newest == next && grown.bytes >= self.context.local.config.snapshot.bytes;
        self.has_news = true;
    }

    fn on_written(&mut self, result: Result<(), SaveError>) {
        let Some(Writing { offset, requests }) = self.writing.take() else { return };
        self.list_files();
        self.report_snapshot(result.as_ref().err());

        let result = result.map(|()| offset).map_err(|cause| {
            let message = format!("cannot write a snapshot of the state machine: {cause}");
            warn!("{message}; no record is trimmed for it");
            Failure::refused(ErrorCode::Internal, message).into()
        });
        for reply in requests {
            let _ = reply.send(result.clone());
        }
    }

    /// Publishes the end of a snapshot for `status`, and for the peers and backups that wait.
    fn report_snapshot(&self, error: Option<&SaveError>) {
        let problem = error.map(SaveError::to_string);
        self.context.health.note_snapshot(problem.clone());
        self.context.state_requests.on_written(problem);
    }

    /// Lists the snapshots on disk again, after a change.
    pub(super) fn list_files(&mut self) {
        self.files = machine_files::kept(&RealDisk::open(&self.context.local.config.data_dir));
        self.listed_at = Instant::now();
        self.has_news = true;
    }

    /// Syncs the machine's store if a sync is due, and starts a snapshot if a snapshot is due.
    /// `next` is the first offset that `machine` has not applied.
    ///
    /// # Errors
    /// The store cannot be synced.
    pub(super) fn maybe_save(&mut self, machine: &mut M, next: LogOffset) -> Result<(), StoreError> {
        let is_wanted = self.has_store() && self.writing.is_none() && self.context.state_requests.is_wanted();
        self.maybe_sync(machine, next, is_wanted || !self.requests.is_empty())?;

        let durable = self.synced().unwrap_or(self.files.newest);
        if durable == next {
            for reply in self.requests.drain(..) {
                let _ = reply.send(Ok(next));
            }
        }

        // No node could restore such a snapshot, so a backup must not get it.
        if is_wanted && let Err(cause) = check_synced(machine, next) {
            warn!("cannot write a snapshot of the state machine: {cause}");
            self.report_snapshot(Some(&cause.into()));
            return Ok(());
        }

        let is_due = if self.synced().is_some() { is_wanted } else { durable < next && self.is_snapshot_due() };
        if is_due && self.writing.is_none() {
            self.saver.save(next, self.timestamp_ms, machine.snapshot());
            self.writing = Some(Writing { offset: next, requests: std::mem::take(&mut self.requests) });
            self.since = SinceSnapshot::nothing();
            self.attempted = next;
            self.outgrows_older = false;
            self.lacks_snapshot = false;
        }
        self.maybe_report();
        Ok(())
    }

    fn is_snapshot_due(&self) -> bool {
        let is_periodic = || self.since.is_due(&self.context.local.config.snapshot, Instant::now());
        self.lacks_snapshot || !self.requests.is_empty() || is_periodic()
    }

    /// Syncs the machine's store, if it has one and a sync is due or urgent.
    fn maybe_sync(&mut self, machine: &mut M, next: LogOffset, is_urgent: bool) -> Result<(), StoreError> {
        let Some(store) = self.store.as_mut().filter(|store| store.is_due || is_urgent) else { return Ok(()) };
        store.is_due = false;
        if store.synced == next {
            return Ok(());
        }
        // `Mark::at` fails if the store is behind the log's first record. Such a store is about to
        // be replaced from a snapshot, so it needs no sync.
        let Some(mark) = Mark::at(&self.context.local, &self.context.storage.reader, next) else { return Ok(()) };

        machine.sync(&mark.encode()).map_err(StoreError::Sync)?;
        let resumes_at = machine.applied().map_or(next, LogOffset).min(next);
        if resumes_at < next && !store.has_warned_of_lag {
            store.has_warned_of_lag = true;
            warn_of_lag(resumes_at, next);
        }

        *store = Store { synced: next, resumes_at, unsynced_bytes: 0, ..*store };
        self.has_news = true;
        Ok(())
    }

    /// The offset up to which the machine's store is durable. `None` without a store.
    fn synced(&self) -> Option<LogOffset> {
        self.store.as_ref().map(|store| store.synced)
    }

    /// Tells the replica how far it may trim the log, if that has changed.
    pub(super) fn maybe_report(&mut self) {
        if !self.has_news {
            return;
        }
        let MachineContext { local, log, storage, state_requests, .. } = &*self.context;

        let synced = self.synced();
        let before = state_requests.synced().unwrap_or(LogOffset::ZERO);
        state_requests.set_synced(synced);
        if synced.is_some_and(|synced| (before.next()..=synced).contains(&self.files.newest)) {
            self.saver.tidy();
        }

        let states = match synced.and(self.store.as_ref()) {
            Some(&Store { resumes_at, .. }) => {
                StatesKept { newest: resumes_at, oldest: state_requests.needed_by_backup().unwrap_or(resumes_at) }
            }
            None if self.outgrows_older => StatesKept { oldest: self.files.newest, ..self.files },
            None => self.files,
        };
        let states = machine_files::with_tail(states, &storage.reader, local.config.keep_bytes());
        self.has_news = log.inputs.try_send(Input::StatesKept(states)).is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_ONLY: SnapshotSection = SnapshotSection { bytes: 1000, entries: None, age: None, transfer_rate: 0 };

    #[test]
    fn a_snapshot_is_due_after_so_many_entries() {
        let when = SnapshotSection { entries: Some(10), ..BYTES_ONLY };
        let applied = |entries, bytes| SinceSnapshot { entries, bytes, ..SinceSnapshot::nothing() };
        let is_due = |since: SinceSnapshot, when: &SnapshotSection| since.is_due(when, since.at);
        assert!(!is_due(applied(9, 999), &when));
        assert!(is_due(applied(10, 10), &when));
        assert!(is_due(applied(1, 1000), &when), "the bytes count all the same");
        assert!(!is_due(applied(10, 10), &BYTES_ONLY));
    }

    #[test]
    fn a_snapshot_is_due_after_so_long_if_there_was_an_entry() {
        let age = Duration::from_secs(60);
        let when = SnapshotSection { age: Some(age), ..BYTES_ONLY };
        let idle = SinceSnapshot::nothing();
        let used = SinceSnapshot { entries: 1, bytes: 1, ..SinceSnapshot::nothing() };
        assert!(!used.is_due(&when, used.at + age - Duration::from_nanos(1)));
        assert!(used.is_due(&when, used.at + age));
        assert!(!idle.is_due(&when, idle.at + age), "nothing has changed since the last one");
        assert!(!used.is_due(&BYTES_ONLY, used.at + age));
    }
}
