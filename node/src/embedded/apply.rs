//! The state machine's thread: applies committed records, answers queries, and restores snapshots.
//!
//! A restart applies only the records after the newest snapshot, or those that the machine's own
//! store lacks. The log may no longer hold these records, for example after a long absence of the
//! node. The machine then restores a snapshot that is recent enough for the log to continue from.
//! Local snapshots are tried first, then those of other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use graven_frame::{Frame, FrameError};
use graven_net::client::Record;
use graven_net::server::{ErrorCode, Failure, Feed as _, FeedItem};
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_snapshot::body::{self, BodyReader};
use graven_wal::RealDisk;
use tokio::sync::{mpsc, watch};
use tracing::{error, info, warn};

use super::copies::Copier;
use super::machine_context::MachineContext;
use super::program::{block_on, panic_text};
use super::saving::Saving;
use super::state_machine::{ApplyError, Command, Offset, Query, StateMachine};
use super::store::StoreError;
use super::waiting::Waiting;
use super::{machine_snapshots, store};
use crate::context::machine_health::Activity;
use crate::disk::machine_files;
use crate::errors::Fatal;
use crate::requests::input::Input;
use crate::service::read::subscriptions::NodeFeed;

/// Approximate number of bytes per `apply` call.
const APPLY_BYTES: usize = 256 << 10;
/// [`StateMachine::applied`] is checked only for the first batches after a start, because each call
/// may read the machine's store.
const CHECKED_BATCHES: u32 = 64;
/// Pause before the state machine's thread tries again, after it has read a damaged log entry or
/// has found no snapshot to restore.
const RETRY: Duration = Duration::from_secs(1);

/// The channels between the state machine's thread and the application that embeds the node.
pub(super) struct Channels<M: StateMachine> {
    pub(super) commands: mpsc::Receiver<Command<M>>,
    /// Publishes the first offset that is not applied.
    pub(super) applied: watch::Sender<Offset>,
    pub(super) waiting: Arc<Waiting<M::Response>>,
}

impl<M: StateMachine> Drop for Channels<M> {
    fn drop(&mut self) {
        self.waiting.close();
    }
}

struct MachineThread<'a, M: StateMachine> {
    machine: M,
    context: &'a Arc<MachineContext>,
    channels: Channels<M>,
    feed: NodeFeed,
    next: LogOffset,
    /// The log's last index when this thread started.
    last_at_start: Index,
    queries: BTreeMap<LogOffset, Vec<Query<M>>>,
    out: Vec<M::Response>,
    /// How many more batches are followed by a check of [`StateMachine::applied`].
    checks_left: u32,
    saving: &'a mut Saving<M>,
    /// Why the last of this node's own snapshots could not be restored.
    unreadable: Option<NotRestored>,
}

/// Why the state machine's thread ends.
enum Stop {
    Node,
    Failed(MachineError),
}

impl<E: Into<MachineError>> From<E> for Stop {
    fn from(cause: E) -> Stop {
        Stop::Failed(cause.into())
    }
}

/// Why the state machine has failed. In the messages, "it" is the state machine.
#[derive(Debug, thiserror::Error)]
enum MachineError {
    #[error(transparent)]
    Start(std::io::Error),
    #[error("it panicked: {0}")]
    Panicked(String),
    #[error(transparent)]
    Read(#[from] Failure),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("{records} records were applied, {responses} responses returned")]
    Responses { records: usize, responses: usize },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Restore(#[from] NotRestored),
    #[error("it has restored a snapshot of {offset} records, but `applied` returns {applied:?}")]
    AppliedNotRestored { offset: LogOffset, applied: Option<u64> },
    /// The cluster's only machine has lost its state, because its snapshot is unreadable.
    #[error("{0}; {1}")]
    LostSnapshot(NotRestored, StoreError),
}

#[derive(Debug, thiserror::Error)]
#[error("cannot restore a snapshot of the state machine: {file}: {cause}")]
struct NotRestored {
    file: String,
    cause: std::io::Error,
}

/// Where a snapshot file comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Own,
    Fetched,
}

pub(super) fn run<M: StateMachine>(
    machine: M,
    context: &Arc<MachineContext>,
    channels: Channels<M>,
    fatal: &mpsc::Sender<Fatal>,
) {
    // Dropping this waits for a snapshot that is being written, so a failure is reported first.
    let mut saving = None;
    let run = std::panic::AssertUnwindSafe(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let built = builder.worker_threads(1).thread_name("graven-apply-io").enable_all().build();
        let runtime = built.map_err(MachineError::Start)?;

        let result = block_on(runtime.handle(), async {
            let started = Saving::start(context, &machine).map_err(MachineError::Start)?;
            MachineThread::new(machine, context, channels, saving.insert(started)).run().await
        });
        // Do not wait for the runtime's threads. One of them may be stuck reading a hung disk, and
        // waiting would delay the report of the state machine's failure.
        runtime.shutdown_background();
        result
    });

    let result = std::panic::catch_unwind(run)
        .unwrap_or_else(|panic| Err(MachineError::Panicked(panic_text(&*panic).to_owned()).into()));
    if let Err(Stop::Failed(cause)) = result {
        context.health.note(Activity::Failed(cause.to_string()));
        let _ = fatal.try_send(Fatal::Machine(format!("the state machine failed: {cause}")));
        let _ = context.log.inputs.blocking_send(Input::Stop);
    } else {
        context.health.note(Activity::Failed("its node has stopped".to_owned()));
    }
}

impl<'a, M: StateMachine> MachineThread<'a, M> {
    fn new(machine: M, context: &'a Arc<MachineContext>, channels: Channels<M>, saving: &'a mut Saving<M>) -> Self {
        let next = LogOffset(*channels.applied.borrow());
        let feed = NodeFeed::of_machine(&context.log, &context.storage, next);
        MachineThread {
            machine,
            context,
            channels,
            feed,
            next,
            last_at_start: Index(context.log.view.borrow().last_index),
            queries: BTreeMap::new(),
            out: Vec::new(),
            checks_left: CHECKED_BATCHES,
            saving,
            unreadable: None,
        }
    }

    async fn run(mut self) -> Result<(), Stop> {
        if self.saving.has_store() {
            self.check_store().await?;
        }
        if self.machine.applied().is_none() {
            self.restore_own_snapshot(LogOffset::ZERO).await?;
        }

        loop {
            self.context.health.note_progress();
            self.saving.maybe_save(&mut self.machine, self.next)?;
            tokio::select! {
                command = self.channels.commands.recv() => self.on_command(command.ok_or(Stop::Node)?),
                item = self.feed.next(APPLY_BYTES) => self.on_item(item).await?,
                () = self.saving.changed(self.next) => {}
            }
            // Tell the replica how far the log is applied, even if no item arrived. After a crash,
            // the node may have forgotten that applied entries were committed, and the feed skips
            // those entries silently. The node does not campaign until they are reported as
            // applied.
            self.report();
        }
    }

    /// Checks that the state machine's own database was built from this log. First waits until the
    /// node has regained any entries that its log has lost.
    async fn check_store(&mut self) -> Result<(), Stop> {
        self.context.health.note(Activity::Restoring("waits for the recovery of the log".to_owned()));
        self.context.log.view.clone().wait_for(|view| !view.recovering).await.map_err(|_| Stop::Node)?;
        Ok(store::check(&self.machine, &self.context.local, &self.context.storage.reader)?)
    }

    fn on_command(&mut self, command: Command<M>) {
        match command {
            Command::Save(reply) => self.saving.request(reply),
            Command::Query(from, run) if from <= self.next => run(&self.machine),
            Command::Query(from, run) => self.queries.entry(from).or_default().push(run),
        }
    }

    async fn on_item(&mut self, item: FeedItem) -> Result<(), Stop> {
        match item {
            FeedItem::Frames(frames) => {
                frames.iter().try_for_each(|frame| self.apply(frame))?;
                self.answer_queries();
            }
            FeedItem::CaughtUp { .. } | FeedItem::Progress { .. } => {}
            FeedItem::Done => return Err(Stop::Node),
            FeedItem::End(_) if self.context.log.inputs.is_closed() => return Err(Stop::Node),
            FeedItem::End(failure) if failure.code == ErrorCode::Unavailable => return Err(Stop::Node),
            FeedItem::Trimmed { .. } => self.restore_later_snapshot().await?,
            FeedItem::End(failure) if failure.code == ErrorCode::Trimmed => self.restore_later_snapshot().await?,
            // The scrubber knows of the damage and fetches the entry from another node. The state
            // machine lags until the entry is repaired.
            FeedItem::End(failure) if failure.code == ErrorCode::Damaged => {
                error!("the state machine cannot continue yet: {failure}");
                tokio::time::sleep(RETRY).await;
                self.feed = NodeFeed::of_machine(&self.context.log, &self.context.storage, self.next);
            }
            FeedItem::End(failure) => return Err(failure.into()),
        }
        Ok(())
    }

    fn apply(&mut self, frame: &Frame) -> Result<(), MachineError> {
        let timestamp = frame.header().timestamp_ms;
        let mut copier = Copier::new(frame);
        let mut batch = Vec::with_capacity(frame.header().count as usize);
        for record in frame.records() {
            let (offset, record) = record?;
            if LogOffset(offset) >= self.next {
                let (meta, payload) = record.ranges();
                batch.push(Record { offset, timestamp, meta: copier.copy(meta), payload: copier.copy(payload) });
            }
        }

        self.machine.apply(&batch, &mut self.out)?;
        if self.out.len() != batch.len() {
            return Err(MachineError::Responses { records: batch.len(), responses: self.out.len() });
        }

        if self.checks_left > 0 {
            self.checks_left -= 1;
            store::check_step(&self.machine, frame.next_offset())?;
        }

        // Publish the applied offset before the responses, so that `Node::applied` already covers a
        // record when its caller gets the response.
        self.next = self.next.max(LogOffset(frame.next_offset()));
        self.channels.applied.send_replace(self.next.0);
        self.channels.waiting.on_applied(frame, self.out.drain(..));
        self.saving.on_applied(frame);
        self.context.health.note_progress();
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

    /// Tells the replica how far the state machine has applied the log.
    fn report(&self) {
        let log = &self.context.log;
        let passed = self.feed.passed();
        let before = log.applied.index();
        log.applied.advance(passed);

        // The protocol thread waits for the mark only after a start, before the node may campaign.
        // A full queue needs no further input to wake that thread.
        if before < passed.min(self.last_at_start) {
            let _ = log.inputs.try_send(Input::Applied);
        }
    }

    /// Restores this node's newest readable snapshot whose offset is at least `min_offset`. Returns
    /// whether a snapshot was restored.
    async fn restore_own_snapshot(&mut self, min_offset: LogOffset) -> Result<bool, Stop> {
        let disk = RealDisk::open(&self.context.local.config.data_dir);
        machine_snapshots::set_damaged_aside(&disk);

        let stored = machine_files::stored(&disk);
        for (offset, file) in stored.into_iter().rev().filter(|(offset, _)| *offset >= min_offset) {
            if self.restore(&disk, &file, offset, Origin::Own).await? {
                info!(offset = offset.0, "restored the state machine from its own snapshot");
                return Ok(true);
            }
        }

        self.saving.list_files();
        self.saving.maybe_report();
        Ok(false)
    }

    /// Restores the snapshot in `file`, and returns whether that has succeeded.
    async fn restore(&mut self, disk: &RealDisk, file: &str, offset: LogOffset, origin: Origin) -> Result<bool, Stop> {
        self.context.health.note(Activity::Restoring(format!("restores the snapshot {file}")));

        // A store must never be ahead of the log.
        if self.saving.has_store() {
            let mut view = self.context.log.view.clone();
            view.wait_for(|view| LogOffset(view.next_offset) >= offset).await.map_err(|_| Stop::Node)?;
        }

        // Verify the file before the machine reads it. A machine may modify its store or shared
        // memory while it restores, so it must never see a damaged file.
        let verified = body::verify(disk, file).map(drop).map_err(std::io::Error::from);
        let cause = match verified.and_then(|()| self.read_machine(disk, file)) {
            Ok(timestamp_ms) => return self.skip_to(offset, timestamp_ms).map(|()| true),
            Err(cause) => NotRestored { file: file.to_owned(), cause },
        };

        match body::verify(disk, file) {
            Err(flaw) if flaw.is_damage() => match body::set_aside(disk, file) {
                Ok(name) => warn!("{cause}; it was renamed to {name}, check the disk"),
                Err(_) => warn!("{cause}"),
            },
            // The snapshot file is intact, so the failure lies in the machine's store. Restoring
            // another snapshot would not help.
            Ok(_) if self.saving.has_store() => return Err(cause.into()),
            // The program cannot read what the other nodes write, and would get the same again.
            Ok(_) if origin == Origin::Fetched => return Err(cause.into()),
            _ => warn!("{cause}"),
        }
        self.unreadable = Some(cause);
        Ok(false)
    }

    /// Replaces the machine by the one in `file`. Returns the timestamp of its last record.
    fn read_machine(&mut self, disk: &RealDisk, file: &str) -> std::io::Result<u64> {
        let mut reader = BodyReader::open(disk, file)?;
        let timestamp_ms = reader.info().header.timestamp_ms;
        let machine = self.machine.restored(&mut reader)?;

        // Read the snapshot file to its end, because only a complete read verifies the file. A
        // state machine that stops reading early would not notice a truncated file.
        std::io::copy(&mut reader, &mut std::io::sink())?;
        self.machine = machine;
        Ok(timestamp_ms)
    }

    /// Resumes applying at `offset`, after a snapshot taken at that offset was restored.
    fn skip_to(&mut self, offset: LogOffset, timestamp_ms: u64) -> Result<(), Stop> {
        let applied = self.machine.applied();
        if self.saving.has_store() && applied != Some(offset.0) {
            return Err(MachineError::AppliedNotRestored { offset, applied }.into());
        }

        self.next = offset;
        self.feed = NodeFeed::of_machine(&self.context.log, &self.context.storage, offset);
        self.saving.on_restored(timestamp_ms);
        self.channels.applied.send_replace(offset.0);
        self.channels.waiting.on_restored(offset);
        self.answer_queries();
        Ok(())
    }

    /// Restores a snapshot when the records that the state machine needs next are no longer in the
    /// log. Tries this node's snapshots first, then downloads a snapshot from another node.
    async fn restore_later_snapshot(&mut self) -> Result<(), Stop> {
        let context = self.context;
        context.health.note(Activity::Restoring("fetches a state, because the log is trimmed".to_owned()));

        let mut is_first_attempt = true;
        loop {
            if context.log.inputs.is_closed() {
                return Err(Stop::Node);
            }
            let Some(first) = machine_snapshots::first_offset(&context.storage) else {
                // The log was just replaced by a checkpoint and has no entries yet.
                tokio::time::sleep(RETRY).await;
                continue;
            };
            if first <= self.next {
                self.feed = NodeFeed::of_machine(&context.log, &context.storage, self.next);
                return Ok(());
            }

            // Local snapshots are tried only once: an unreadable snapshot stays unreadable, and no
            // new snapshot is written while this loop runs.
            if is_first_attempt && self.restore_own_snapshot(first).await? {
                return Ok(());
            }

            if context.is_alone() {
                let lost = store::lost_state(&self.machine, first);
                return Err(match self.unreadable.take() {
                    Some(cause) => MachineError::LostSnapshot(cause, lost).into(),
                    None => lost.into(),
                });
            }

            // A machine with a store asks only the leader at first, because every node that is
            // asked has to write a snapshot of its whole store.
            let only = context.log.view.borrow().leader.filter(|_| is_first_attempt && self.saving.has_store());
            is_first_attempt = false;
            let fetched = tokio::select! {
                fetched = machine_snapshots::fetch(context, first, only) => fetched,
                () = context.log.inputs.closed() => return Err(Stop::Node),
            };

            match fetched {
                Ok((offset, file)) => {
                    let disk = RealDisk::open(&context.local.config.data_dir);
                    if self.restore(&disk, &file, offset, Origin::Fetched).await? {
                        info!(offset = offset.0, "restored the state machine from another node's snapshot");
                        return Ok(());
                    }
                }
                Err(cause) => {
                    warn!(
                        "the state machine needs a snapshot at offset {first} or later: {cause}; a node that cannot \
                         write one logs the cause"
                    );
                    context.health.note(Activity::Restoring(format!("needs a state of {first} records: {cause}")));
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}
