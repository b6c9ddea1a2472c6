//! Files with snapshots of the embedded state machine: written in the background, listed, removed,
//! and fetched from other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_net::bulk::SnapshotWanted;
use graven_snapshot::body::{self, BodyError, BodyWriter, Header, Name, Options};
use graven_wal::RealDisk;
use tracing::{info, warn};

use super::machine_context::MachineContext;
use super::state_machine::{Offset, WriteSnapshot};
use crate::background_io::{BackgroundPace, LogActivity};
use crate::context::Storage;
use crate::context::snapshot_readers::SnapshotReaders;
use crate::input::Input;
use crate::machine_files::{KEPT, PREFIX, kept, stored};
use crate::peers_file;
use crate::transfer::fetch_snapshot::{FetchError, SnapshotFetcher};

/// Maximum number of outdated snapshots kept because other nodes are downloading them. The limit
/// bounds the disk space used. A node whose snapshot is removed because of this limit has to
/// restart its download.
const IN_USE_MAX: usize = 2;
/// How often to check whether an outdated snapshot, which was kept for another node's download, can
/// be removed.
const IN_USE_LOOK: Duration = Duration::from_secs(30);

/// Writes snapshots on a thread of its own, one at a time.
pub(crate) struct Saver<S> {
    tasks: Option<SyncSender<Save<S>>>,
    busy: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

struct Save<S> {
    offset: Offset,
    timestamp_ms: u64,
    snapshot: S,
}

impl<S: WriteSnapshot> Saver<S> {
    pub(crate) fn start(context: &Arc<MachineContext>) -> std::io::Result<Saver<S>> {
        // This channel is never full, because a snapshot is sent only while no other snapshot is
        // being written.
        let (tasks, queue) = sync_channel(1);
        let busy = Arc::new(AtomicBool::new(false));
        let stop = Arc::new(AtomicBool::new(false));

        let for_thread = Arc::clone(context);
        let is_busy = Arc::clone(&busy);
        let must_stop = Arc::clone(&stop);
        let thread = std::thread::Builder::new()
            .name("graven-state".to_owned())
            .spawn(move || write_all(&for_thread, &queue, &is_busy, &must_stop))?;
        Ok(Saver { tasks: Some(tasks), busy, stop, thread: Some(thread) })
    }

    pub(crate) fn is_free(&self) -> bool {
        !self.busy.load(Ordering::Acquire)
    }

    /// Writes a snapshot of everything below `offset`. Call only if [`Saver::is_free`].
    pub(crate) fn save(&self, offset: Offset, timestamp_ms: u64, snapshot: S) {
        self.busy.store(true, Ordering::Release);
        if let Some(tasks) = &self.tasks {
            // Sending fails only if the writer thread has panicked. No more snapshots are written
            // then, so the log is no longer trimmed.
            let _ = tasks.try_send(Save { offset, timestamp_ms, snapshot });
        }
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

fn write_all<S: WriteSnapshot>(
    context: &MachineContext,
    queue: &Receiver<Save<S>>,
    busy: &AtomicBool,
    stop: &AtomicBool,
) {
    let disk = RealDisk::open(&context.local.config.data_dir);
    // Starts as true, because an earlier run of the node may have left outdated snapshots to
    // remove.
    let mut kept_for_readers = true;
    while let Some(save) = next(context, &disk, queue, &mut kept_for_readers) {
        let offset = save.offset;
        match write(context, &disk, save, stop) {
            Ok(bytes) => {
                info!(offset, bytes, "wrote a snapshot of the state machine");
                // Sending fails only if the node is stopping. The next startup lists the snapshot
                // files anyway.
                let _ = context.log.inputs.blocking_send(Input::StatesKept(kept(&disk)));
                // Removing a large snapshot file takes a while, but this thread has nothing urgent
                // to do.
                kept_for_readers = tidy(context, &disk);
                // Partial downloads of snapshots up to `offset` are useless now that the state
                // machine is past them.
                remove_received(&disk, |partial_offset| partial_offset <= offset);
            }
            Err(_) if stop.load(Ordering::Relaxed) => {}
            Err(cause) => warn!("cannot write a snapshot of the state machine, so the log is not trimmed: {cause}"),
        }
        busy.store(false, Ordering::Release);
    }
}

/// Waits for the next snapshot to write; `None` when the `Saver` is dropped. While waiting, removes
/// outdated snapshots once no other node is downloading them.
fn next<S>(
    context: &MachineContext,
    disk: &RealDisk,
    queue: &Receiver<Save<S>>,
    kept_for_readers: &mut bool,
) -> Option<Save<S>> {
    while *kept_for_readers {
        match queue.recv_timeout(IN_USE_LOOK) {
            Err(RecvTimeoutError::Timeout) => *kept_for_readers = tidy(context, disk),
            received => return received.ok(),
        }
    }
    queue.recv().ok()
}

fn tidy(context: &MachineContext, disk: &RealDisk) -> bool {
    remove_older(&context.storage.log_activity, &context.snapshot_readers, disk).unwrap_or_else(|cause| {
        warn!("cannot remove an older snapshot of the state machine: {cause}");
        false
    })
}

fn write<S: WriteSnapshot>(
    context: &MachineContext,
    disk: &RealDisk,
    save: Save<S>,
    stop: &AtomicBool,
) -> Result<u64, Box<dyn std::error::Error>> {
    let header = Header {
        cluster: context.local.identity.cluster,
        id: rand::random::<u64>().max(1),
        name: Name::OWN,
        offset: save.offset,
        timestamp_ms: save.timestamp_ms,
    };
    let options =
        Options { pace: Some(Box::new(BackgroundPace::new(&context.storage.log_activity, 0))), ..Options::default() };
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

/// Removes all but the newest [`KEPT`] snapshots. Returns whether some older snapshots were kept
/// because other nodes are downloading them.
pub(crate) fn remove_older(log: &LogActivity, readers: &SnapshotReaders, disk: &RealDisk) -> Result<bool, BodyError> {
    let mut staying = 0;
    for (_, file) in stored(disk).iter().rev().skip(KEPT) {
        if staying < IN_USE_MAX && readers.is_in_use(file, Instant::now()) {
            staying += 1;
        } else {
            log.remove(disk, file)?;
        }
    }
    Ok(staying > 0)
}

/// Removes partially received snapshots whose offset satisfies `is_over`. No transfer may be in
/// progress.
fn remove_received(disk: &RealDisk, is_over: impl Fn(Offset) -> bool) {
    match body::forget_partials(disk, |info| info.header.name.is_own() && is_over(info.header.offset)) {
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
pub(crate) fn first_offset(storage: &Storage) -> Option<Offset> {
    let first = storage.reader.first_index();
    storage.reader.header(first).ok().map(|header| header.base_offset)
}

/// Downloads a state machine snapshot whose offset is at least `min_offset` from another node.
/// Resumes a partial download if there is one, and otherwise fetches the newest snapshot. Returns
/// the snapshot's offset and its local file.
pub(crate) async fn fetch(context: &MachineContext, min_offset: Offset) -> Result<(Offset, String), FetchError> {
    let peers = || peers_file::others(&context.log.members.borrow(), context.local.identity.node);
    let fits = move |found: &body::Info| found.header.name.is_own() && found.header.offset >= min_offset;
    let wanted = SnapshotWanted::Own { offset: min_offset };
    let fetcher = SnapshotFetcher::of(&context.local, &context.storage);

    // Removes partial downloads of snapshots older than `min_offset`. They are useless, because the
    // log no longer has the records that follow them.
    remove_received(&fetcher.disk, |partial_offset| partial_offset < min_offset);
    let found = fetcher.fetch(wanted, &peers, &fits).await?;
    remove_received(&fetcher.disk, |_| true);
    Ok((found.header.offset, found.header.file_name()))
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
