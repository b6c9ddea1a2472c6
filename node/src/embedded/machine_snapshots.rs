//! Files with snapshots of the embedded state machine: written in the background, listed, removed,
//! and fetched from other nodes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_net::bulk::SnapshotWanted;
use graven_raft::NodeId;
use graven_replica::LogOffset;
use graven_snapshot::body::{self, BodyError, BodyWriter, Header, Name, Options};
use graven_wal::RealDisk;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::machine_context::MachineContext;
use super::program::panic_text;
use super::state_machine::WriteSnapshot;
use super::store::StoreError;
use crate::addresses::peers_file;
use crate::context::Storage;
use crate::context::snapshot_readers::SnapshotReaders;
use crate::disk::background_io::{BackgroundPace, LogActivity};
use crate::disk::machine_files::{KEPT, PREFIX, stored};
use crate::transfer::fetch_snapshot::{FetchError, SnapshotFetcher};

/// Maximum number of outdated snapshots kept because other nodes are downloading them. The limit
/// bounds the disk space used. A node whose snapshot is removed because of this limit has to
/// restart its download.
const IN_USE_MAX: usize = 2;
/// Disk space left free when writing a snapshot of a state machine that has its own database, so
/// that the database can grow. This is in addition to the space left free for the log.
const STORE_ROOM: u64 = 64 << 20;
/// How often outdated snapshots are removed. A periodic check is needed, because a download may
/// have prevented their removal earlier.
const TIDY_EVERY: Duration = Duration::from_secs(30);

/// Writes and removes snapshots on a thread of its own.
pub(super) struct Saver<S> {
    /// The queue to the snapshot thread. It holds at most one `Save`, plus one `Tidy` for each
    /// restored snapshot.
    tasks: Option<Sender<Task<S>>>,
    results: mpsc::Receiver<Result<(), SaveError>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Why a snapshot of the state machine was not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum SaveError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    File(#[from] BodyError),
    /// [`WriteSnapshot::write`] has failed.
    #[error(transparent)]
    Write(#[from] std::io::Error),
    #[error("`WriteSnapshot::write` has panicked: {0}")]
    WritePanicked(String),
    #[error("the thread that writes snapshots has panicked")]
    ThreadPanicked,
}

enum Task<S> {
    Save(Save<S>),
    Tidy,
}

struct Save<S> {
    offset: LogOffset,
    timestamp_ms: u64,
    snapshot: S,
}

impl<S: WriteSnapshot> Saver<S> {
    pub(super) fn start(context: &Arc<MachineContext>) -> std::io::Result<Saver<S>> {
        let (tasks, queue) = channel();
        let (done, results) = mpsc::channel(1);
        let stop = Arc::new(AtomicBool::new(false));

        let for_thread = Arc::clone(context);
        let must_stop = Arc::clone(&stop);
        let thread = std::thread::Builder::new()
            .name("graven-state".to_owned())
            .spawn(move || run_tasks(&for_thread, &queue, &done, &must_stop))?;
        Ok(Saver { tasks: Some(tasks), results, stop, thread: Some(thread) })
    }

    /// Writes a snapshot of everything below `offset`. Await [`Saver::written`] before the next
    /// one.
    pub(super) fn save(&self, offset: LogOffset, timestamp_ms: u64, snapshot: S) {
        self.send(Task::Save(Save { offset, timestamp_ms, snapshot }));
    }

    /// Removes the snapshots that are no longer needed.
    pub(super) fn tidy(&self) {
        self.send(Task::Tidy);
    }

    fn send(&self, task: Task<S>) {
        // Sending fails only if the thread has panicked, which `written` reports.
        let _ = self.tasks.as_ref().map(|tasks| tasks.send(task));
    }

    /// Waits for the result of [`Saver::save`]. Cancel-safe.
    pub(super) async fn written(&mut self) -> Result<(), SaveError> {
        self.results.recv().await.unwrap_or(Err(SaveError::ThreadPanicked))
    }
}

impl<S> Drop for Saver<S> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, its message has been printed already.
            let _ = thread.join();
        }
    }
}

fn run_tasks<S: WriteSnapshot>(
    context: &MachineContext,
    queue: &Receiver<Task<S>>,
    done: &mpsc::Sender<Result<(), SaveError>>,
    stop: &AtomicBool,
) {
    let disk = RealDisk::open(&context.local.config.data_dir);
    loop {
        match queue.recv_timeout(TIDY_EVERY) {
            Ok(Task::Save(save)) => drop(done.try_send(save_and_log(context, &disk, save, stop))),
            Ok(Task::Tidy) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }

        let synced = context.state_requests.synced();
        if let Err(cause) = remove_older(&context.storage.log_activity, &context.snapshot_readers, &disk, synced) {
            warn!("cannot remove an older snapshot of the state machine: {cause}");
        }
    }
}

fn save_and_log<S: WriteSnapshot>(
    context: &MachineContext,
    disk: &RealDisk,
    save: Save<S>,
    stop: &AtomicBool,
) -> Result<(), SaveError> {
    let offset = save.offset;
    // This thread must survive a panic of the program's code, or no later snapshot is written.
    let written = catch_unwind(AssertUnwindSafe(|| write(context, disk, save, stop)));
    let bytes = written.map_err(|panic| SaveError::WritePanicked(panic_text(&*panic).to_owned()))??;
    info!(offset = offset.0, bytes, "wrote a snapshot of the state machine");

    if context.state_requests.synced().is_some() {
        // A peer or a backup has requested this snapshot, and polls for it. Register a dummy
        // download, so that the file is not removed before the next poll.
        drop(context.snapshot_readers.register(&body::own_file_at(offset.0)));
    }
    // Partial downloads of snapshots up to `offset` are useless now that the machine is past them.
    remove_received(disk, |partial_offset| partial_offset <= offset);
    Ok(())
}

fn write<S: WriteSnapshot>(
    context: &MachineContext,
    disk: &RealDisk,
    save: Save<S>,
    stop: &AtomicBool,
) -> Result<u64, SaveError> {
    let header = Header {
        cluster: context.local.identity.cluster,
        id: rand::random::<u64>().max(1),
        name: Name::OWN,
        offset: save.offset.0,
        timestamp_ms: save.timestamp_ms,
    };

    // A periodic snapshot may use all free disk space, because it lets the log be trimmed. A state
    // machine with its own database writes snapshots only for peers and backups. Those free no
    // space, so they must leave some.
    let pace = BackgroundPace::new(&context.storage.log_activity, 0);
    let mut options = Options { pace: Some(Box::new(pace)), ..Options::default() };
    if context.state_requests.synced().is_some() {
        options.keep_free_bytes = SnapshotFetcher::of(&context.local, &context.storage).keep_free_bytes + STORE_ROOM;
    }

    let mut out = Stoppable { out: BodyWriter::create(disk, header, options)?, stop };
    save.snapshot.write(&mut out)?;
    Ok(out.out.finish()?.bytes)
}

/// Renames snapshots with a damaged header or footer, so that they are no longer used.
pub(crate) fn set_damaged_aside(disk: &RealDisk) {
    for state in body::stored(disk).unwrap_or_default() {
        let Err(flaw) = state.info else { continue };
        if flaw.is_damage() && state.file.starts_with(PREFIX) {
            match body::set_aside(disk, &state.file) {
                Ok(name) => {
                    warn!(
                        "a snapshot of the state machine is damaged, {flaw}; it was renamed to {name}, check the disk"
                    )
                }
                Err(cause) => warn!("{flaw}; {cause}"),
            }
        }
    }
}

/// Removes outdated snapshots, except those that are being downloaded. For a machine with its own
/// store, snapshots up to the offset `synced` are outdated. Otherwise, all but the newest [`KEPT`]
/// are.
pub(crate) fn remove_older(
    log: &LogActivity,
    readers: &SnapshotReaders,
    disk: &RealDisk,
    synced: Option<LogOffset>,
) -> Result<(), BodyError> {
    let stored = stored(disk);
    let outdated = match synced {
        Some(synced) => stored.partition_point(|(offset, _)| *offset <= synced),
        None => stored.len().saturating_sub(KEPT),
    };

    let mut staying = 0;
    for (_, file) in stored[..outdated].iter().rev() {
        if staying < IN_USE_MAX && readers.is_in_use(file, Instant::now()) {
            staying += 1;
        } else {
            log.remove(disk, file)?;
        }
    }
    Ok(())
}

/// Removes partially received snapshots whose offset satisfies `is_over`. No transfer may be in
/// progress.
fn remove_received(disk: &RealDisk, is_over: impl Fn(LogOffset) -> bool) {
    match body::forget_partials(disk, |info| info.header.name.is_own() && is_over(LogOffset(info.header.offset))) {
        Ok(over) => {
            for info in over {
                info!(
                    offset = info.header.offset,
                    "removed an incomplete snapshot of the state machine that is no longer needed"
                );
            }
        }
        Err(cause) => warn!("cannot remove incomplete snapshots until the next one is written: {cause}"),
    }
}

/// Offset of the first record in this node's log; `None` while the log is empty.
pub(crate) fn first_offset(storage: &Storage) -> Option<LogOffset> {
    let first = storage.reader.first_index();
    storage.reader.header(first).ok().map(|header| LogOffset(header.base_offset))
}

/// Downloads a state machine snapshot whose offset is at least `min_offset` from another node.
/// Resumes a partial download if there is one, and otherwise fetches the newest snapshot. Returns
/// the snapshot's offset and its local file. If `only` names a node, a new download asks no other
/// node.
pub(super) async fn fetch(
    context: &MachineContext,
    min_offset: LogOffset,
    only: Option<NodeId>,
) -> Result<(LogOffset, String), FetchError> {
    let fits = move |found: &body::Info| found.header.name.is_own() && LogOffset(found.header.offset) >= min_offset;
    let wanted = SnapshotWanted::Own { offset: min_offset.0 };
    let fetcher = SnapshotFetcher::of(&context.local, &context.storage);

    // Removes partial downloads of snapshots older than `min_offset`. They are useless, because the
    // log no longer has the records that follow them.
    remove_received(&fetcher.disk, |partial_offset| partial_offset < min_offset);

    let partials = body::partials(&fetcher.disk)?;
    let only = only.filter(|_| !partials.iter().any(|partial| partial.header.name.is_own()));
    let peers = || {
        let mut peers = peers_file::others(&context.log.members.borrow(), context.local.identity.node);
        peers.retain(|peer| only.is_none_or(|only| only.0 == peer.id));
        peers
    };
    let found = fetcher.fetch(wanted, &peers, &fits).await?;
    remove_received(&fetcher.disk, |_| true);
    Ok((LogOffset(found.header.offset), found.header.file_name()))
}

/// A writer that fails once the node is stopping, which aborts a long write.
struct Stoppable<'a, W> {
    out: W,
    stop: &'a AtomicBool,
}

impl<W: std::io::Write> std::io::Write for Stoppable<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(std::io::Error::other("the node is stopping"));
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.out.flush()
    }
}
