//! Uploads and downloads of snapshots between clients and this node's disk.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use graven_net::lock::lock;
use graven_net::server::{
    Caller, ErrorCode, Failure, GetRequest, OpenedSnapshot, PutAnswer, PutRequest, Response, SnapshotBody,
    SnapshotEntry, SnapshotInfo, SnapshotSink, SnapshotState,
};
use graven_net::task;
use graven_protocol::snapshots::{STATE_MACHINES, WRITING_STATE};
use graven_raft::Role;
use graven_replica::features::snapshots::files::{UPLOADS_MAX, too_many_uploads};
use graven_replica::features::snapshots::table::{SnapshotMeta, is_name};
use graven_replica::{LogOffset, Rejection, Replica};
use graven_snapshot::body::{self, BodyError, BodyReader, BodyWriter, Header, Info, Name, Options};
use graven_wal::RealDisk;
use tracing::{info, warn};

use super::space::free_after_snapshot;
use crate::context::snapshot_readers::SnapshotReaderGuard;
use crate::context::state_requests::Requested;
use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};
use crate::disk::background_io::BackgroundPace;
use crate::disk::calls::with_permit;
use crate::requests::ask::{ask, inspect, read_index};
use crate::requests::refused::{Refused, client_error};
use crate::transfer::fetch_snapshot::SnapshotFetcher;
use crate::transfer::snapshot_files::set_damaged_aside;

/// Names of the snapshots that are being uploaded. There are at most [`UPLOADS_MAX`], because each
/// upload holds an open file and a few chunks in memory.
#[derive(Debug, Default)]
pub(crate) struct Uploads(Mutex<BTreeSet<String>>);

/// Reserves a snapshot name for one upload, until this guard is dropped.
#[derive(Debug)]
struct UploadSlot {
    uploads: Arc<Uploads>,
    name: String,
}

impl Uploads {
    fn take(self: &Arc<Self>, name: &str) -> Result<UploadSlot, Rejection> {
        let mut names = self.lock();
        if names.contains(name) {
            return Err(Rejection::SnapshotComing);
        }
        if names.len() >= UPLOADS_MAX {
            return Err(too_many_uploads());
        }
        names.insert(name.to_owned());
        Ok(UploadSlot { uploads: Arc::clone(self), name: name.to_owned() })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.0)
    }
}

impl Drop for UploadSlot {
    fn drop(&mut self) {
        self.uploads.lock().remove(&self.name);
    }
}

/// Begins the upload of a named snapshot, after checking that its name and offset are acceptable.
/// Fails unless this node is the leader.
pub(crate) async fn put(
    context: &Arc<NodeContext>,
    caller: &Caller,
    uploads: &Arc<Uploads>,
    request: PutRequest,
) -> Result<Box<dyn SnapshotSink>, Refused> {
    let PutRequest { name, offset, bytes } = request;
    let offset = LogOffset(offset);
    let Some(checked_name) = Name::new(&name).ok().filter(|_| is_name(&name)) else {
        return Err(invalid_name().into());
    };
    if context.log.view.borrow().role != Role::Leader {
        return Err(Rejection::NotLeader { leader: None }.into());
    }

    // Catches up with all acknowledged appends first, so that a valid snapshot offset is not
    // rejected as beyond the log's end.
    read_index(&context.log).await?;
    let offered = name.clone();
    inspect(&context.log, move |replica| replica.may_offer(&offered, offset)).await??;
    let slot = uploads.take(&name)?;

    let header = Header {
        cluster: context.local.identity.cluster,
        id: rand::random_range(1..=u64::MAX),
        name: checked_name,
        offset: offset.0,
        timestamp_ms: timestamp_before(&context.storage, offset).await,
    };
    let for_others = free_after_snapshot(context, caller, &name).await?;
    let options = Options {
        keep_free_bytes: SnapshotFetcher::of(&context.local, &context.storage).keep_free_bytes.max(for_others),
        expected_bytes: bytes,
        pace: Some(Box::new(BackgroundPace::new(
            &context.storage.log_activity,
            context.local.config.snapshot.transfer_rate,
        ))),
        ..Options::default()
    };

    let disk = RealDisk::open(&context.local.config.data_dir);
    let made = task::spawn_blocking(move || BodyWriter::create(&disk, header, options)).await;
    let writer = match made {
        Ok(Ok(writer)) => writer,
        Ok(Err(error)) => return Err(not_written(&context.local, &error).into()),
        Err(cause) => return Err(Failure::refused(ErrorCode::Internal, cause.to_string()).into()),
    };
    Ok(Box::new(Upload { context: Arc::clone(context), slot, writer: Some(writer) }))
}

fn invalid_name() -> Failure {
    let message =
        "a snapshot's name has 1 to 64 letters, digits, `.`, `_` and `-`, and does not begin with a dot or a dash";
    Failure::refused(ErrorCode::Usage, message)
}

/// Timestamp of the last record that a snapshot at this offset covers; 0 if there is no such record
/// or the record is trimmed.
async fn timestamp_before(storage: &Storage, offset: LogOffset) -> u64 {
    let reader = storage.reader.clone();
    let find = move || {
        let index = reader.index_of_offset(offset.checked_sub(1)?.0).ok()??;
        Some(reader.header(index).ok()?.timestamp_ms)
    };
    with_permit(&storage.disk_reads.old, find).await.ok().flatten().unwrap_or(0)
}

/// Converts a failure to write an uploaded snapshot to the error that the client gets.
fn not_written(local: &LocalNode, error: &BodyError) -> Failure {
    let node = &local.config.name;
    if error.is_full() {
        let message = format!(
            "node {node} has no disk space for the snapshot, and nothing of it was kept; free space there, or drop a \
            snapshot that nobody needs"
        );
        return Failure::refused(ErrorCode::DiskFull, message).with("node", node.as_str());
    }
    match error {
        BodyError::Length { have, expected, .. } => {
            let message = format!("the snapshot has {have} bytes, {expected} were announced; nothing of it was kept");
            Failure::refused(ErrorCode::Usage, message)
        }
        error => {
            warn!("cannot store a snapshot: {error}");
            let message =
                format!("node {node} cannot write the snapshot, and nothing of it was kept; check its disk: {error}");
            Failure::refused(ErrorCode::Internal, message).with("node", node.as_str())
        }
    }
}

struct Upload {
    context: Arc<NodeContext>,
    slot: UploadSlot,
    /// Writes the snapshot's file; `None` once the upload is finished.
    writer: Option<BodyWriter<RealDisk>>,
}

impl SnapshotSink for Upload {
    fn put(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let closed = || Failure::refused(ErrorCode::Internal, "the snapshot is closed");
        let writer = self.writer.as_mut().ok_or_else(closed)?;
        writer.put(bytes).map_err(|error| not_written(&self.context.local, &error))
    }

    fn finish(self: Box<Self>) -> Pin<Box<dyn Future<Output = PutAnswer> + Send>> {
        Box::pin(async move {
            // Commit in a separate task, so that a client disconnect does not abort the upload
            // between writing the file and committing the snapshot.
            let context = Arc::clone(&self.context);
            match task::spawn(commit(self)).await {
                Ok(Ok(info)) => PutAnswer::Done(info),
                Ok(Err(refused)) => refused.redirect(&context.log).map_or_else(PutAnswer::Failed, PutAnswer::NotLeader),
                Err(cause) => PutAnswer::Failed(Failure::unknown(ErrorCode::Internal, cause.to_string())),
            }
        })
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        // Drop the snapshot writer on the blocking pool. Dropping it deletes the unfinished file,
        // which is slow for a file of several gigabytes.
        if let (Some(writer), Ok(runtime)) = (self.writer.take(), tokio::runtime::Handle::try_current()) {
            drop(runtime.spawn_blocking(move || drop(writer)));
        }
    }
}

/// Finishes an upload: syncs the snapshot's file, proposes the snapshot to the cluster, and waits
/// until it is committed.
async fn commit(mut upload: Box<Upload>) -> Result<SnapshotInfo, Refused> {
    let context = Arc::clone(&upload.context);
    let name = upload.slot.name.clone();
    let writer = upload.writer.take();
    let writer = writer.ok_or_else(|| Failure::refused(ErrorCode::Internal, "the snapshot is closed"))?;
    let Info { header, bytes, digest } = match task::spawn_blocking(move || writer.finish()).await {
        Ok(Ok(info)) => info,
        Ok(Err(error)) => return Err(not_written(&context.local, &error).into()),
        Err(cause) => return Err(Failure::refused(ErrorCode::Internal, cause.to_string()).into()),
    };

    let Header { id, offset, timestamp_ms, .. } = header;
    let snapshot = SnapshotMeta { id, offset, bytes, digest: u128::from(digest), timestamp_ms };
    // The client's timeout alone limits the wait for a majority.
    let offered = name.clone();
    ask(&context.log, move |replica: &mut Replica, now, request| replica.offer(now, request, offered, snapshot))
        .await?;

    info!(name, offset, bytes, "stored a snapshot");
    let names = context.snapshots.names.borrow().clone();
    let current = names.get(&name).and_then(|named| named.current).filter(|current| current.id == id);
    Ok(info_of(&name, &current.unwrap_or(snapshot)))
}

fn info_of(name: &str, snapshot: &SnapshotMeta) -> SnapshotInfo {
    let SnapshotMeta { id, offset, bytes, digest, timestamp_ms } = *snapshot;
    // The cast loses nothing: the log stores the digest in 128 bits, but only 64 are used.
    SnapshotInfo { name: name.to_owned(), id, offset, bytes, digest: digest as u64, timestamp: timestamp_ms }
}

/// Lists the named snapshots. Linearizable.
pub(crate) async fn list(context: &NodeContext) -> Result<Response, Failure> {
    read_index(&context.log).await?;
    let names = context.snapshots.names.borrow().clone();
    let entries = names.iter().flat_map(|(name, named)| {
        let of = move |snapshot: Option<SnapshotMeta>, state| {
            snapshot.map(|snapshot| SnapshotEntry { info: info_of(name, &snapshot), state, held_by: None })
        };
        [of(named.current, SnapshotState::Committed), of(named.offered, SnapshotState::Spreading)].into_iter().flatten()
    });
    Ok(Response::Snapshots(entries.collect()))
}

/// Lists which members hold which snapshots, according to the members' own reports. Fails unless
/// this node is the leader.
pub(crate) async fn holders(log: &ReplicatedLog) -> Result<Response, Refused> {
    if log.view.borrow().role != Role::Leader {
        return Err(Rejection::NotLeader { leader: None }.into());
    }
    Ok(Response::SnapshotHolders(inspect(log, Replica::snapshot_holders).await?))
}

pub(crate) async fn get(context: &Arc<NodeContext>, request: &GetRequest) -> Result<OpenedSnapshot, Failure> {
    let GetRequest { name, id, .. } = request;
    if name.is_empty() {
        return own_state(context, *id).await;
    }
    if !is_name(name) {
        return Err(invalid_name());
    }

    // Without a leader, an older snapshot is still a valid start for a reader that follows the log.
    // But only a node that has caught up knows that a snapshot does not exist.
    let patience = READ_INDEX_TIMEOUT + 4 * context.log.peer_status.longest_round_trip();
    let is_current = matches!(tokio::time::timeout(patience, read_index(&context.log)).await, Ok(Ok(_)));
    let names = context.snapshots.names.borrow().clone();
    let Some(snapshot) = names.get(name).and_then(|named| named.current) else {
        if !is_current {
            let message = format!("this node has no snapshot {name:?}, and no leader can tell whether there is one");
            return Err(Failure::refused(ErrorCode::Unavailable, message));
        }
        if let Some(id) = id {
            return Err(replaced(name, *id));
        }
        return Err(client_error(Rejection::NoSuchSnapshot));
    };
    if let Some(id) = id.filter(|id| *id != snapshot.id) {
        return Err(replaced(name, id));
    }

    let info = info_of(name, &snapshot);
    let context = Arc::clone(context);
    blocking(move || open(&context, body::file_of(snapshot.id), info)).await
}

/// Opens a snapshot of this node's own state machine: the snapshot with this id, or the newest if
/// `id` is `None`.
async fn own_state(context: &Arc<NodeContext>, id: Option<u64>) -> Result<OpenedSnapshot, Failure> {
    let context = Arc::clone(context);
    let find = move || {
        let node = &context.local.config.name;
        let stored = body::stored(&RealDisk::open(&context.local.config.data_dir)).map_err(|cause| {
            let message = format!("node {node} cannot list its files, ask another node: {cause}");
            Failure::refused(ErrorCode::Unavailable, message)
        })?;

        let own = stored.into_iter().filter_map(|stored| stored.info.ok());
        let own = own.filter(|info| info.header.name.is_own() && id.is_none_or(|id| id == info.header.id));
        let newest = own.max_by_key(|info| info.header.offset);
        if id.is_none() {
            let machines = u64::from(context.local.is_embedded);
            request_state_if_outdated(&context, newest.as_ref())
                .map_err(|cause| cause.with(STATE_MACHINES, machines))?;
        }

        let Some(Info { header, bytes, digest }) = newest else {
            return Err(match id {
                None => Failure::refused(
                    ErrorCode::OutOfRange,
                    format!("no state machine has saved a snapshot on node {node}"),
                )
                .with(STATE_MACHINES, u64::from(context.local.is_embedded)),
                // Return `Unavailable` so that the client tries another node. The client may be
                // resuming a download that it began at another node.
                Some(_) => {
                    let message =
                        format!("node {node} does not have that snapshot of the state machine; ask another node");
                    Failure::refused(ErrorCode::Unavailable, message)
                }
            });
        };

        let Header { id, offset, timestamp_ms: timestamp, .. } = header;
        let info = SnapshotInfo { name: String::new(), id, offset, bytes, digest, timestamp };
        open(&context, body::own_file_at(offset), info)
    };
    blocking(find).await
}

/// Requests a new snapshot from an embedded state machine that has its own store, unless the
/// snapshot `newest` is recent enough for a backup. Fails while the new snapshot is being written.
fn request_state_if_outdated(context: &NodeContext, newest: Option<&Info>) -> Result<(), Failure> {
    let requests = &context.snapshots.state_requests;
    requests.on_backup_active();

    let first_offset = context.log.view.borrow().first_offset;
    if newest.is_some_and(|info| requests.take_written() || info.header.offset >= first_offset) {
        return Ok(());
    }

    let node = &context.local.config.name;
    match requests.request(LogOffset::ZERO) {
        Requested::Behind if first_offset > 0 => {
            let message = format!("the store of node {node} is not ready yet; ask another node");
            Err(Failure::refused(ErrorCode::Unavailable, message))
        }
        Requested::NoStore | Requested::Behind => Ok(()),
        Requested::Writing => {
            if let Some(problem) = context.machine_health.problem() {
                let message = format!("node {node} cannot write a state: {}; ask another node", problem.cause);
                return Err(Failure::refused(ErrorCode::Unavailable, message));
            }

            let message = format!("node {node} is writing the state of its machine; try again when it is done");
            Err(Failure::refused(ErrorCode::Conflict, message).with(WRITING_STATE, 1))
        }
        Requested::Failed(cause) => {
            let message = format!("node {node} cannot write the state of its machine: {cause}");
            Err(Failure::refused(ErrorCode::Internal, message))
        }
    }
}

/// Opens a snapshot's file for a client's download. Does blocking I/O.
fn open(context: &Arc<NodeContext>, file: String, info: SnapshotInfo) -> Result<OpenedSnapshot, Failure> {
    let id = info.id;
    let state_guard = info.name.is_empty().then(|| context.snapshots.readers.register(&file));
    match BodyReader::open(&RealDisk::open(&context.local.config.data_dir), &file) {
        Ok(reader) => {
            let chunks = reader.info().chunks();
            let body = Stored { context: Arc::clone(context), reader, file, id, state_guard };
            Ok(OpenedSnapshot { info, chunks, body: Box::new(body) })
        }
        Err(error) => Err(unreadable(&context.log, &file, id, &error)),
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Result<T, Failure> {
    let done = task::spawn_blocking(work).await;
    done.map_err(|cause| Failure::refused(ErrorCode::Internal, cause.to_string()))?
}

fn replaced(name: &str, id: u64) -> Failure {
    let message =
        format!("the snapshot {name} was dropped or replaced by a newer one while it was being read; get it again");
    Failure::refused(ErrorCode::Conflict, message).with("id", id)
}

struct Stored {
    context: Arc<NodeContext>,
    reader: BodyReader<RealDisk>,
    file: String,
    id: u64,
    /// Keeps the snapshot file of an embedded state machine from being deleted during the download;
    /// `None` for a named snapshot.
    state_guard: Option<SnapshotReaderGuard>,
}

impl SnapshotBody for Stored {
    fn chunk(&mut self, number: u64) -> Result<Bytes, Failure> {
        if self.state_guard.is_some() {
            self.context.snapshots.state_requests.on_backup_active();
        }
        self.reader.read_chunk(number).map_err(|error| unreadable(&self.context.log, &self.file, self.id, &error))
    }
}

/// Converts a failure to read a snapshot to the error that the client gets. Renames the file out of
/// the way if it is damaged. Does blocking I/O.
pub(crate) fn unreadable(log: &ReplicatedLog, file: &str, id: u64, cause: &BodyError) -> Failure {
    let node = &log.local.config.name;
    if cause.is_missing() {
        // This node has not downloaded the snapshot's file yet, or has just removed it.
        let message =
            format!("node {node} does not have the snapshot; ask another node, or `graven doctor` which has it");
        return Failure::refused(ErrorCode::Unavailable, message).with("node", node.as_str());
    }
    set_damaged_aside(log, file, id, cause);
    let message = format!("node {node} cannot read its copy of the snapshot; ask another node: {cause}");
    Failure::refused(ErrorCode::Damaged, message).with("node", node.as_str())
}

/// How long a snapshot request waits for a read index before it uses this node's possibly stale
/// list of snapshots.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);
