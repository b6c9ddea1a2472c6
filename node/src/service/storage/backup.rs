//! Backups: streams the whole log to a client, and gives the client the files of the archive.
//!
//! Each backup has its own thread, which reads slightly ahead of the client. Old segments may block
//! on the disk, and a slow client must not delay others. Every frame is verified before it is sent.

use std::sync::Arc;

use graven_frame::Frame;
use graven_net::server::{BackupHead, BackupRequest, Caller, ErrorCode, Failure, OpenedBackup, Request};
use graven_net::task;
use graven_protocol::archive::ArchiveRange;
use graven_protocol::inventory::CanBeginBackup;
use graven_raft::Index;
use graven_replica::{LogOffset, Replica, View};
use graven_wal::{ReadError, RealDisk};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::backup;
use crate::context::NodeContext;
use crate::disk::calls::with_permit;
use crate::disk::damage::intact;
use crate::handle::NodeHandle;
use crate::requests::ask::{inspect, read_index};
use crate::requests::refused::{Refused, unreadable};
use crate::service::operations::execute::Execute;
use crate::transfer::bulk::read_archive;

/// Maximum number of concurrent backups. Each backup has a thread and two batches in memory, and
/// reads at the disk's full speed.
pub(crate) const BACKUPS_MAX: usize = 2;
/// Number of batches of log entries that a backup reads ahead of its client.
const BATCHES: usize = 2;
/// Size of the batches in which a backup reads the log; large enough to amortise the handover
/// between threads.
const BATCH_BYTES: usize = 256 << 10;

/// Begins or resumes a backup. Fails if the node is already sending [`BACKUPS_MAX`] backups.
pub(crate) async fn open(
    context: &Arc<NodeContext>,
    backups: &Arc<Semaphore>,
    caller: Caller,
    request: BackupRequest,
) -> Result<OpenedBackup, Failure> {
    let Ok(permit) = Arc::clone(backups).try_acquire_owned() else {
        let message = format!("this node is already sending {BACKUPS_MAX} backups; ask another one");
        return Err(Failure::refused(ErrorCode::Unavailable, message));
    };

    let (first, last) = match request {
        BackupRequest::Begin => {
            read_index(&context.log).await?;
            (None, Index::ZERO)
        }
        BackupRequest::Resume { first, last } => {
            let mut views = context.log.view.clone();
            let _ = views.wait_for(|view| view.readable_index >= last).await;
            (Some(Index(first)), Index(last))
        }
    };

    context.archive.note_backup();
    let front = Front::of(context).await?;
    let view = front.view;
    let Extent { first, last, checkpoint } = match first {
        Some(first) => Extent { first, last, checkpoint: Vec::new() },
        None => front.plan(context).await??,
    };

    // A backup has at least one entry, and an idle cluster may have deleted them all. Opening a
    // session writes one. The client repeats its request.
    if matches!(request, BackupRequest::Begin) && first > last {
        NodeHandle::new(context).admit(caller).request(&Request::OpenSession).await?;
        return Err(Failure::refused(ErrorCode::Unavailable, "this node's log had no entry; try again"));
    }

    let (sender, frames) = mpsc::channel(BATCHES);
    let for_thread = Arc::clone(context);
    // The thread ends after the last frame, or when the client drops the receiver.
    task::spawn_blocking(move || send_frames(&for_thread, first, last, &sender, permit));

    let head = BackupHead {
        cluster: context.local.identity.cluster,
        first: first.0,
        last: last.0,
        first_offset: view.first_offset,
        next_offset: view.next_offset,
        checkpoint_bytes: checkpoint.len() as u64,
    };
    Ok(OpenedBackup { head, checkpoint: checkpoint.into(), frames })
}

/// Refuses a backup while this node's log has diverged or is being recovered; the client should use
/// another node.
fn check(view: &View) -> Result<(), Failure> {
    let what = match view {
        View { diverged: true, .. } => "differs from the others'",
        View { recovering: true, .. } => "is being restored",
        _ => return Ok(()),
    };
    Err(Failure::refused(ErrorCode::Unavailable, format!("this node's log {what}; ask another one")))
}

/// The log entries that a backup sends.
struct Extent {
    first: Index,
    last: Index,
    /// The encoded state before the entry `first`. Empty if the log begins with entry 1, or if the
    /// backup is resumed.
    checkpoint: Vec<u8>,
}

/// The replica's state that decides where a backup begins.
struct Front {
    view: View,
    /// The offset up to which the log is archived.
    archived: LogOffset,
    /// The oldest log entry that a Kafka transaction still needs.
    first_staged: Option<Index>,
}

impl Front {
    async fn of(context: &NodeContext) -> Result<Front, Failure> {
        let read = |replica: &Replica| Front {
            view: replica.view(),
            archived: replica.archive().front(),
            first_staged: replica.transactional_ids().first_needed(),
        };
        let front = inspect(&context.log, read).await?;
        check(&front.view)?;
        Ok(front)
    }

    /// Runs [`begin`] on the blocking pool. The outer error says that the node is stopping.
    async fn plan(self, context: &Arc<NodeContext>) -> Result<Result<Extent, Failure>, Failure> {
        let context = Arc::clone(context);
        let planned = task::spawn_blocking(move || begin(&context, self)).await;
        planned.map_err(|_| Failure::refused(ErrorCode::Unavailable, "the node is stopping; ask another one"))
    }
}

impl Execute for CanBeginBackup {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<bool, Refused> {
        // A trim may replace the checkpoint during the first attempt.
        for _ in 0..2 {
            if Front::of(context).await?.plan(context).await?.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Chooses the entries of a new backup, which may be none.
fn begin(context: &NodeContext, Front { view, archived, first_staged }: Front) -> Result<Extent, Failure> {
    let base = context.storage.reader.first_index() - 1;
    let last = Index(view.readable_index);
    if base == 0 {
        return Ok(Extent { first: Index(1), last, checkpoint: Vec::new() });
    }

    let disk = RealDisk::open(&context.local.config.data_dir);
    // Fails if the checkpoint is damaged or was just removed. The error is `Unavailable`, so that
    // the client retries.
    let found = backup::beginning(&disk, base, view.first_offset.max(archived.0), last.next().0).map_err(|cause| {
        let message = format!("this node cannot read the checkpoint at the start of its log: {cause}; ask another one");
        Failure::refused(ErrorCode::Unavailable, message)
    })?;
    if let Some(found) = found.filter(|found| first_staged.is_none_or(|first| Index(found.base.index) < first)) {
        return Ok(Extent { first: Index(found.base.index).next(), last, checkpoint: found.encode() });
    }
    let message = "this node has no checkpoint for the start of its log; `graven archive now` gives it one";
    Err(Failure::refused(ErrorCode::Unavailable, message))
}

fn send_frames(
    context: &NodeContext,
    first: Index,
    last: Index,
    sender: &mpsc::Sender<Result<Vec<Frame>, Failure>>,
    _permit: OwnedSemaphorePermit,
) {
    let mut next = first;
    while next <= last {
        let batch = read(context, next, last);
        let ends = batch.is_err();
        if let Some((oldest, newest)) = batch.as_ref().ok().and_then(|frames| frames.first().zip(frames.last())) {
            next = Index(newest.header().index).next();
            let offsets = LogOffset(oldest.header().base_offset)..LogOffset(newest.next_offset());
            context.snapshots.state_requests.on_backup_read(offsets);
        }
        if sender.blocking_send(batch).is_err() || ends {
            return;
        }
    }
}

/// Reads and verifies the next batch of a backup, starting at entry `next`. Returns at least one
/// frame or an error.
fn read(context: &NodeContext, next: Index, last: Index) -> Result<Vec<Frame>, Failure> {
    check(&context.log.view.borrow())?;
    context.archive.note_backup();

    let frames = context.storage.reader.frames(next.0, last.0, BATCH_BYTES).map_err(|cause| {
        if let ReadError::Damaged(damage) = &cause {
            context.storage.damage_reports.report(Index(damage.first_index));
        }
        match cause {
            ReadError::Trimmed { .. } => {
                let message = format!("entry {next} was trimmed during the backup; start the backup again");
                Failure::refused(ErrorCode::Trimmed, message)
            }
            cause => unreadable(&cause),
        }
    })?;

    let (frames, broken) = intact(frames);
    let Some(index) = broken else { return Ok(frames) };
    context.storage.damage_reports.report(index);
    if frames.is_empty() {
        let message = format!("entry {index} of this node's log is damaged; ask another node");
        return Err(Failure::refused(ErrorCode::Damaged, message).with("index", index.0));
    }
    Ok(frames)
}

impl Execute for ArchiveRange {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Option<Vec<u8>>, Refused> {
        context.archive.note_backup();
        let node = Arc::clone(context);
        let local = with_permit(&context.storage.disk_reads.old, move || read_archive(&node.local, self)).await?;

        #[cfg(feature = "s3")]
        if local.is_none() {
            return super::backup_objects::read(context, self).await;
        }
        Ok(local)
    }
}
