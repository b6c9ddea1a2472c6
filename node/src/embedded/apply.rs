//! The state machine's thread: applies committed records, takes snapshots periodically, and
//! restores one at startup.
//!
//! A snapshot is taken between two batches. Another thread writes the snapshot while the state
//! machine's thread continues to apply records. The log is trimmed up to the snapshot, so a restart
//! applies only the records after the newest snapshot.
//!
//! The log may no longer hold the records that the machine needs, for example after a long absence
//! of the node. The machine then restores a snapshot that is recent enough for the log to continue
//! from. Local snapshots are tried first, then those of other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_net::client::Record;
use graven_net::server::{ErrorCode, Feed as _, FeedItem};
use graven_snapshot::body::{self, BodyReader};
use graven_wal::RealDisk;
use tokio::sync::{mpsc, oneshot};
use tracing::{error, info, warn};

use super::machine_context::MachineContext;
use super::machine_snapshots;
use super::machine_snapshots::Saver;
use super::state_machine::{Command, NodeError, Offset, Query, StateMachine};
use crate::config::SnapshotSection;
use crate::errors::Fatal;
use crate::input::Input;
use crate::machine_files;
use crate::service::subscriptions::NodeFeed;

/// Approximate number of bytes per `apply` call.
const APPLY_BYTES: usize = 256 << 10;
/// Pause before the state machine's thread tries again, after it has read a damaged log entry or
/// has found no snapshot to restore.
const RETRY: Duration = Duration::from_secs(1);

struct MachineThread<'a, M: StateMachine> {
    machine: M,
    context: &'a Arc<MachineContext>,
    feed: NodeFeed,
    next: Offset,
    expected: BTreeMap<Offset, oneshot::Sender<Result<M::Response, NodeError>>>,
    queries: BTreeMap<Offset, Vec<Query<M>>>,
    out: Vec<M::Response>,
    saver: Saver<M::Snapshot>,
    since: Since,
}

/// How much the state machine has applied since its last snapshot. These amounts decide when the
/// next snapshot is due.
struct Since {
    bytes: u64,
    entries: u64,
    at: Instant,
    /// Timestamp of the last applied record.
    timestamp_ms: u64,
}

impl Since {
    fn nothing(timestamp_ms: u64) -> Since {
        Since { bytes: 0, entries: 0, at: Instant::now(), timestamp_ms }
    }

    fn is_due(&self, when: &SnapshotSection, now: Instant) -> bool {
        self.bytes >= when.bytes
            || when.entries.is_some_and(|entries| self.entries >= entries)
            || when.age.is_some_and(|age| self.entries > 0 && now.saturating_duration_since(self.at) >= age)
    }
}

enum Stop {
    Node,
    Failed(String),
}

pub(crate) fn run<M: StateMachine>(
    machine: M,
    context: &Arc<MachineContext>,
    commands: mpsc::Receiver<Command<M>>,
    fatal: &mpsc::Sender<Fatal>,
) {
    let run = std::panic::AssertUnwindSafe(|| {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(cause) => return Err(Stop::Failed(cause.to_string())),
        };
        let saver = Saver::start(context).map_err(|cause| Stop::Failed(cause.to_string()))?;
        let next = machine.applied().unwrap_or(0);
        let feed = NodeFeed::of_machine(&context.log, &context.storage, next);
        let thread = MachineThread {
            machine,
            context,
            feed,
            next,
            expected: BTreeMap::new(),
            queries: BTreeMap::new(),
            out: Vec::new(),
            saver,
            since: Since::nothing(0),
        };

        let result = runtime.block_on(thread.run(commands));
        // Do not wait for the runtime's threads. One of them may be stuck reading a hung disk, and
        // waiting would delay the report of the state machine's failure.
        runtime.shutdown_background();
        result
    });

    let result = std::panic::catch_unwind(run).unwrap_or_else(|_| Err(Stop::Failed("it panicked".to_owned())));
    if let Err(Stop::Failed(cause)) = result {
        let _ = fatal.try_send(Fatal::Machine(cause));
        let _ = context.log.inputs.blocking_send(Input::Stop);
    }
}

impl<M: StateMachine> MachineThread<'_, M> {
    async fn run(mut self, mut commands: mpsc::Receiver<Command<M>>) -> Result<(), Stop> {
        if self.machine.applied().is_none() {
            self.restore_own_snapshot(0);
        }

        loop {
            let item = tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => {
                        self.on_command(command);
                        continue;
                    }
                    None => return Ok(()),
                },
                item = self.feed.next(APPLY_BYTES) => item,
            };

            // Handle all queued commands before applying records. A proposer must be registered
            // before its record is applied, or the proposer would miss the response.
            while let Ok(command) = commands.try_recv() {
                self.on_command(command);
            }

            match item {
                FeedItem::Frames(frames) => self.apply(&frames).map_err(Stop::Failed)?,
                FeedItem::CaughtUp { .. } | FeedItem::Progress { .. } => self.report(),
                FeedItem::Done => return Ok(()),
                FeedItem::End(failure) if failure.code == ErrorCode::Unavailable => return Ok(()),
                FeedItem::Trimmed { .. } => self.restore_later_snapshot().await?,
                FeedItem::End(failure) if failure.code == ErrorCode::Trimmed => self.restore_later_snapshot().await?,
                // The scrubber knows of the damage and fetches the entry from another node. The
                // state machine lags until the entry is repaired.
                FeedItem::End(failure) if failure.code == ErrorCode::Damaged => {
                    error!("the state machine cannot continue yet: {failure}");
                    tokio::time::sleep(RETRY).await;
                    self.feed = NodeFeed::of_machine(&self.context.log, &self.context.storage, self.next);
                }
                FeedItem::End(failure) => return Err(Stop::Failed(failure.message)),
            }
            self.maybe_save();
        }
    }

    fn on_command(&mut self, command: Command<M>) {
        match command {
            // The state machine has restored a snapshot that includes this record, so it never
            // applies the record and has no response for the proposer.
            Command::Expect(offset, response) if offset < self.next => drop(response.send(Err(NodeError::Skipped))),
            Command::Expect(offset, response) => {
                self.expected.insert(offset, response);
            }
            Command::Query(from, run) if from <= self.next => run(&self.machine),
            Command::Query(from, run) => self.queries.entry(from).or_default().push(run),
        }
    }

    fn apply(&mut self, frames: &[graven_frame::Frame]) -> Result<(), String> {
        for frame in frames {
            let mut batch = Vec::with_capacity(frame.header().count as usize);
            for record in frame.records() {
                let (offset, record) = record.map_err(|cause| cause.to_string())?;
                if offset >= self.next {
                    let timestamp = frame.header().timestamp_ms;
                    batch.push(Record { offset, timestamp, meta: record.meta(), payload: record.payload() });
                }
            }

            self.machine.apply(&batch, &mut self.out).map_err(|cause| cause.0)?;
            if self.out.len() != batch.len() {
                return Err(format!("{} records were applied, {} responses returned", batch.len(), self.out.len()));
            }
            for (record, response) in batch.iter().zip(self.out.drain(..)) {
                if let Some(waiting) = self.expected.remove(&record.offset) {
                    // The send fails if the proposer has dropped its `Proposal`.
                    let _ = waiting.send(Ok(response));
                }
            }

            self.next = self.next.max(frame.next_offset());
            self.since.bytes += frame.encoded_len() as u64;
            self.since.entries += 1;
            self.since.timestamp_ms = frame.header().timestamp_ms;
        }

        self.answer_queries();
        self.report();
        Ok(())
    }

    fn answer_queries(&mut self) {
        while let Some(entry) = self.queries.first_entry()
            && *entry.key() <= self.next
        {
            for run in entry.remove() {
                run(&self.machine);
            }
        }
    }

    /// Tells the replica how far the state machine has applied the log. Best effort: if the
    /// protocol thread's queue is full, this report is discarded and the next report replaces it.
    fn report(&self) {
        let _ = self.context.log.inputs.try_send(Input::Applied(self.feed.passed()));
    }

    /// Takes a snapshot of the state machine if a snapshot is due and no earlier snapshot is still
    /// being written.
    fn maybe_save(&mut self) {
        if self.since.is_due(&self.context.local.config.snapshot, Instant::now()) && self.saver.is_free() {
            let snapshot = self.machine.snapshot();
            self.saver.save(self.next, self.since.timestamp_ms, snapshot);
            self.since = Since::nothing(self.since.timestamp_ms);
        }
    }

    /// Restores this node's newest readable snapshot whose offset is at least `min_offset`. Returns
    /// whether a snapshot was restored.
    fn restore_own_snapshot(&mut self, min_offset: Offset) -> bool {
        let disk = RealDisk::open(&self.context.local.config.data_dir);
        machine_snapshots::set_damaged_aside(&disk);
        for (offset, file) in machine_files::stored(&disk).into_iter().rev().filter(|(offset, _)| *offset >= min_offset)
        {
            match self.restore(&disk, &file, offset) {
                Ok(()) => {
                    info!(offset, "restored the state machine from its own snapshot");
                    return true;
                }
                Err(cause) => warn!("cannot restore a snapshot of the state machine: {cause}"),
            }
        }
        false
    }

    fn restore(&mut self, disk: &RealDisk, file: &str, offset: Offset) -> Result<(), String> {
        let read = || {
            let mut reader = BodyReader::open(disk, file)?;
            let timestamp_ms = reader.info().header.timestamp_ms;
            let machine = self.machine.restored(&mut reader)?;
            // Read the snapshot file to its end, because only a complete read verifies the file. A
            // state machine that stops reading early would not notice a truncated file.
            std::io::copy(&mut reader, &mut std::io::sink())?;
            std::io::Result::Ok((machine, timestamp_ms))
        };

        match read() {
            Ok((machine, timestamp_ms)) => {
                self.machine = machine;
                self.skip_to(offset, timestamp_ms);
                Ok(())
            }
            Err(cause) => {
                // Set the snapshot file aside only if it is damaged. If the file is intact, the
                // restore failed because of the state machine's decoding.
                let kept = match body::verify(disk, file) {
                    Err(flaw) if flaw.is_damage() => body::set_aside(disk, file).ok(),
                    _ => None,
                };
                let kept = kept.map_or(String::new(), |name| format!("; it was renamed to {name}, check the disk"));
                Err(format!("{file}: {cause}{kept}"))
            }
        }
    }

    /// Resumes applying at `offset`, after a snapshot taken at that offset was restored.
    fn skip_to(&mut self, offset: Offset, timestamp_ms: u64) {
        self.next = offset;
        self.feed = NodeFeed::of_machine(&self.context.log, &self.context.storage, offset);
        self.since = Since::nothing(timestamp_ms);
        let later = self.expected.split_off(&offset);
        for (_, waiting) in std::mem::replace(&mut self.expected, later) {
            // The restored snapshot covers the proposed record, so this node never applies it and
            // has no response for the proposer.
            let _ = waiting.send(Err(NodeError::Skipped));
        }
        self.answer_queries();
    }

    /// Restores a snapshot when the records that the state machine needs next are no longer in the
    /// log. Tries this node's snapshots first, then downloads a snapshot from another node.
    async fn restore_later_snapshot(&mut self) -> Result<(), Stop> {
        let mut has_tried_own = false;
        loop {
            if self.context.log.inputs.is_closed() {
                return Err(Stop::Node);
            }
            let Some(first) = machine_snapshots::first_offset(&self.context.storage) else {
                // The log was just replaced by a checkpoint and has no entries yet.
                tokio::time::sleep(RETRY).await;
                continue;
            };
            if first <= self.next {
                self.feed = NodeFeed::of_machine(&self.context.log, &self.context.storage, self.next);
                return Ok(());
            }

            // Local snapshots are tried only once: an unreadable snapshot stays unreadable, and no
            // new snapshot is written while this loop runs.
            if !has_tried_own {
                has_tried_own = true;
                if self.restore_own_snapshot(first) {
                    return Ok(());
                }
            }

            match machine_snapshots::fetch(self.context, first).await {
                Ok((offset, file)) => {
                    let disk = RealDisk::open(&self.context.local.config.data_dir);
                    match self.restore(&disk, &file, offset) {
                        Ok(()) => {
                            info!(offset, "restored the state machine from another node's snapshot");
                            let _ = self.context.log.inputs.send(Input::StatesKept(machine_files::kept(&disk))).await;
                            return Ok(());
                        }
                        Err(cause) => warn!("cannot restore a snapshot of the state machine: {cause}"),
                    }
                }
                Err(cause) => warn!("the state machine needs a snapshot at offset {first} or later: {cause}"),
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_ONLY: SnapshotSection = SnapshotSection { bytes: 1000, entries: None, age: None, transfer_rate: 0 };

    #[test]
    fn a_snapshot_is_due_after_so_many_entries() {
        let when = SnapshotSection { entries: Some(10), ..BYTES_ONLY };
        let applied = |entries, bytes| Since { entries, bytes, ..Since::nothing(0) };
        let is_due = |since: Since, when: &SnapshotSection| since.is_due(when, since.at);
        assert!(!is_due(applied(9, 999), &when));
        assert!(is_due(applied(10, 10), &when));
        assert!(is_due(applied(1, 1000), &when), "the bytes count all the same");
        assert!(!is_due(applied(10, 10), &BYTES_ONLY));
    }

    #[test]
    fn a_snapshot_is_due_after_so_long_if_there_was_an_entry() {
        let age = Duration::from_secs(60);
        let when = SnapshotSection { age: Some(age), ..BYTES_ONLY };
        let idle = Since::nothing(0);
        let used = Since { entries: 1, bytes: 1, ..Since::nothing(0) };
        assert!(!used.is_due(&when, used.at + age - Duration::from_nanos(1)));
        assert!(used.is_due(&when, used.at + age));
        assert!(!idle.is_due(&when, idle.at + age), "nothing has changed since the last one");
        assert!(!used.is_due(&BYTES_ONLY, used.at + age));
    }
}
