//! Manages the files of named snapshots. It downloads the snapshots that the log refers to, removes
//! the files that the log no longer refers to, and periodically verifies the remaining files.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use graven_net::bulk::SnapshotWanted;
use graven_net::task;
use graven_replica::features::reports::needed_files::NeededFile;
use graven_replica::features::snapshots::table::{SnapshotCatalogue, SnapshotMeta};
use graven_snapshot::body::{self, BodyError, BodyReader, Info};
use graven_wal::{Disk, RealDisk};
use tokio::sync::{mpsc, watch};
use tracing::{error, info, warn};

use super::fetch_snapshot::{FetchError, SnapshotFetcher};
use crate::addresses::peers_file;
use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};
use crate::disk::machine_files;
use crate::disk::scrub_pace::{Pass, ScrubPace};
use crate::requests::ask::inspect;
use crate::requests::input::Input;

/// Capacity of the queue of snapshot file operations. This is ample, because only one download runs
/// at a time, and dropping a snapshot name removes at most two files.
pub(crate) const TASKS_MAX: usize = 256;

/// A file operation on a named snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotFileTask {
    Fetch { name: String, snapshot: SnapshotMeta },
    Remove(u64),
}

/// A snapshot download in progress. Resolves when the file is durable on this node, or with an
/// error.
type Fetching<'a> = Pin<Box<dyn Future<Output = Result<(), NotFetched>> + Send + 'a>>;

/// The removal of a snapshot file, in progress. It runs concurrently with a download, because
/// removing a large file is slow.
type Removing<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Minimum interval between warnings about a failing snapshot download, which is retried twice a
/// second.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Starts the tasks that download, remove and verify snapshot files.
pub(crate) fn start(context: &NodeContext, tasks: mpsc::Receiver<SnapshotFileTask>) {
    task::spawn(keep(Arc::clone(&context.log), Arc::clone(&context.storage), context.snapshots.names.clone(), tasks));
    task::spawn(scrub(Arc::downgrade(&context.log), context.storage.scrub_pace.clone()));
}

/// Downloads and removes snapshot files as the replica requests, until `tasks` is closed. One
/// removal and one download may run concurrently.
async fn keep(
    log: Arc<ReplicatedLog>,
    storage: Arc<Storage>,
    mut names: watch::Receiver<Arc<SnapshotCatalogue>>,
    mut tasks: mpsc::Receiver<SnapshotFileTask>,
) {
    let mut fetching: Option<(u64, Fetching<'_>)> = None;
    let mut removing: Option<Removing<'_>> = None;
    let mut last_warning: Option<(u64, Instant)> = None;

    loop {
        let wanted = fetching.as_ref().map(|(id, _)| *id);
        let (id, ended) = tokio::select! {
            task = tasks.recv(), if removing.is_none() => match task {
                Some(SnapshotFileTask::Fetch { name, snapshot }) => {
                    // The replica requests only one snapshot download at a time, so a new download
                    // replaces the current download.
                    fetching = Some((snapshot.id, Box::pin(fetch(&log, &storage, name, snapshot))));
                    continue;
                }
                Some(SnapshotFileTask::Remove(id)) => {
                    removing = Some(Box::pin(remove_files(&log.local, &storage, id)));
                    continue;
                }
                None => return,
            },
            Some(()) = OptionFuture::from(removing.as_mut()) => {
                removing = None;
                continue;
            }
            (id, ended) = under_way(&mut fetching) => (id, Some(ended)),
            // The snapshot was deleted during its download, so abort the download without a result.
            id = unwanted(&mut names, wanted) => (id, None),
        };
        fetching = None;

        let has_warned = last_warning.is_some_and(|(of, at)| of == id && at.elapsed() < WARN_EVERY);
        let fetched = matches!(ended, Some(Ok(())));
        let is_named = is_named(&names.borrow(), id);
        if !fetched && !is_named {
            // The snapshot is no longer wanted, so remove any data that was already downloaded.
            remove_files(&log.local, &storage, id).await;
        }
        if let Some(Err(error)) = ended.filter(|_| is_named && !has_warned) {
            warn!("{error}");
            last_warning = Some((id, Instant::now()));
        }

        if log.inputs.send(Input::SnapshotFetched { id, succeeded: fetched }).await.is_err() {
            return;
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the snapshot {name} of offset {offset} was not fetched: {cause}")]
struct NotFetched {
    name: String,
    offset: u64,
    cause: FetchError,
}

/// Waits for the result of the current snapshot download. Never resolves if no download is running.
async fn under_way(fetching: &mut Option<(u64, Fetching<'_>)>) -> (u64, Result<(), NotFetched>) {
    match fetching {
        Some((id, fetch)) => (*id, fetch.await),
        None => std::future::pending().await,
    }
}

/// Resolves when the log no longer refers to snapshot `id`. Never resolves if `id` is `None`.
async fn unwanted(names: &mut watch::Receiver<Arc<SnapshotCatalogue>>, id: Option<u64>) -> u64 {
    match id {
        Some(id) if names.wait_for(|names| !is_named(names, id)).await.is_ok() => id,
        _ => std::future::pending().await,
    }
}

fn is_named(names: &SnapshotCatalogue, id: u64) -> bool {
    names.ids().contains(&id)
}

async fn fetch(log: &ReplicatedLog, storage: &Storage, name: String, snapshot: SnapshotMeta) -> Result<(), NotFetched> {
    let peers = || {
        let leader = log.view.borrow().leader;
        peers_file::others_from_leader(&log.members.borrow(), log.local.identity.node, leader)
    };
    let fits = move |found: &Info| {
        (found.header.offset, found.bytes, u128::from(found.digest))
            == (snapshot.offset, snapshot.bytes, snapshot.digest)
    };
    let fetched = SnapshotFetcher::of(&log.local, storage).fetch(SnapshotWanted::Id(snapshot.id), &peers, &fits).await;
    match fetched {
        Ok(found) => {
            info!(name, offset = snapshot.offset, bytes = found.bytes, "fetched a snapshot");
            Ok(())
        }
        Err(cause) => Err(NotFetched { name, offset: snapshot.offset, cause }),
    }
}

/// Removes a snapshot's file, and any partial download of that snapshot.
async fn remove_files(local: &LocalNode, storage: &Storage, id: u64) {
    let disk = RealDisk::open(&local.config.data_dir);
    let log_activity = Arc::clone(&storage.log_activity);
    let removed = task::spawn_blocking(move || {
        let file = body::file_of(id);
        match disk.remove(&format!("{file}{PARTIAL}")) {
            Err(cause) if cause.kind() != std::io::ErrorKind::NotFound => return Err(cause),
            _ => {}
        }
        log_activity.remove(&disk, &file).map_err(std::io::Error::from)
    });
    if let Ok(Err(cause)) = removed.await {
        warn!("cannot remove the file of a dropped snapshot before the next start: {cause}");
    }
}

/// Removes unfinished snapshot files at startup. A partial download is kept for resuming if its
/// snapshot's id is in `named`. If `state_machine` is true, partial downloads of state machine
/// snapshots are kept too.
///
/// Complete files always stay, because log entries that refer to them may exist on other nodes.
///
/// # Errors
/// The directory cannot be read or changed.
pub(crate) fn sweep<D: Disk>(
    disk: &D,
    named: &std::collections::BTreeSet<u64>,
    state_machine: bool,
) -> Result<(), BodyError> {
    let keep = |info: &Info| if info.header.name.is_own() { state_machine } else { named.contains(&info.header.id) };
    let swept = body::sweep(disk, keep)?;
    if !swept.removed.is_empty() {
        info!("removed unfinished snapshots: {}", swept.removed.join(", "));
    }
    Ok(())
}

/// Periodically verifies the files of named snapshots and of state machine snapshots at a limited
/// rate, until the node stops. Damaged files are set aside and replaced.
async fn scrub(log: Weak<ReplicatedLog>, pace: ScrubPace) {
    while let Some(files) = files_to_verify(&log).await {
        let Some(pass) = pace.begin() else { return };
        for file in files {
            scrub_one(&log, &pace, &pass, file).await;
        }

        drop(pass);
        tokio::time::sleep(SCRUB_EVERY).await;
    }
}

/// The file names of the named snapshots and state machine snapshots that this node stores; `None`
/// if the node is stopping.
async fn files_to_verify(log: &Weak<ReplicatedLog>) -> Option<Vec<String>> {
    let log = log.upgrade()?;
    let named = inspect(&log, |replica| replica.held().clone()).await.ok()?;

    let disk = RealDisk::open(&log.local.config.data_dir);
    let states = task::spawn_blocking(move || machine_files::stored(&disk)).await.ok()?;
    Some(named.into_iter().map(body::file_of).chain(states.into_iter().map(|(_, file)| file)).collect())
}

async fn scrub_one(log: &Weak<ReplicatedLog>, pace: &ScrubPace, pass: &Pass, file: String) {
    let Some(running) = log.upgrade() else { return };
    let disk = RealDisk::open(&running.local.config.data_dir);
    drop(running);

    let own = file.clone();
    let Ok(mut opened) = task::spawn_blocking(move || BodyReader::open(&disk, &own)).await else { return };

    let mut number = 0;
    let cause = loop {
        let reader = match opened {
            Ok(reader) if number < reader.info().chunks() => reader,
            Ok(_) => return,
            Err(cause) => break cause,
        };

        pace.yield_to_readers().await;
        let read = task::spawn_blocking(move || reader.read_chunk(number).map(|chunk| (reader, chunk.len())));
        match read.await {
            Ok(Ok((reader, len))) => {
                tokio::time::sleep(pass.time_for(len as u64)).await;
                opened = Ok(reader);
            }
            Ok(Err(cause)) => break cause,
            Err(_) => return,
        }
        number += 1;
    };

    let Some(running) = log.upgrade() else { return };
    // Ignore a missing file, which may have been removed on purpose. A separate periodic check
    // detects needed files that are missing.
    if !cause.is_missing() {
        let id = body::id_of(&file).unwrap_or_default();
        drop(task::spawn_blocking(move || set_damaged_aside(&running, &file, id, &cause)).await);
    }
}

/// If a snapshot file is damaged, renames it out of the way and requests a new copy from a peer.
/// Does blocking I/O.
pub(crate) fn set_damaged_aside(log: &ReplicatedLog, file: &str, id: u64, cause: &BodyError) {
    let disk = RealDisk::open(&log.local.config.data_dir);
    warn!("cannot read a snapshot: {cause}");
    // Verify the snapshot file again. Another reader may have reported the damage already, and an
    // intact copy may have replaced the file in the meantime.
    if !cause.is_damage() || !body::verify(&disk, file).is_err_and(|error| error.is_damage()) {
        return;
    }

    match body::set_aside(&disk, file) {
        Ok(aside) if body::id_of(file).is_none() => {
            error!("the state machine's snapshot {file} is damaged; it was renamed to {aside}, check the disk");
            // The replica need not be told here. The state machine's thread periodically reports
            // which of its snapshots exist.
            return;
        }
        Ok(aside) => {
            error!("the snapshot {file} is damaged; it was renamed to {aside}, and another node's copy is fetched")
        }
        Err(error) if error.is_missing() => {}
        Err(error) => error!("the snapshot {file} is damaged and cannot be renamed: {error}"),
    }

    // Sending fails only if the node is stopping. The next startup then notices that the snapshot
    // file is missing.
    let _ = log.inputs.blocking_send(Input::FileLost(NeededFile::Snapshot(id)));
}

/// Suffix of partially received files.
const PARTIAL: &str = ".part";
/// Pause between two passes of verifying all snapshot files. The pause is long, because damage is
/// also detected whenever a snapshot is served.
const SCRUB_EVERY: Duration = Duration::from_secs(15 * 60);
