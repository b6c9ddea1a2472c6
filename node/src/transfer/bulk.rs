//! Serves log entries, checkpoints, snapshots and archive files to other nodes. Every frame is
//! verified before it is sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use graven_frame::Frame;
use graven_net::bulk::{
    BulkIdentity, BulkSource, CheckpointReader, FrameFilter, FrameRange, Refusal, SnapshotReader, SnapshotWanted,
};
use graven_net::peer::Roster;
use graven_protocol::archive::ArchiveRange;
use graven_raft::Index;
use graven_replica::features::archive::table::FileId;
use graven_replica::features::reports::needed_files::NeededFile;
use graven_replica::workers::archive::file::read_range;
use graven_wal::{ReadError, RealDisk};
use tracing::warn;

use super::checkpoints::open_checkpoint;
use super::snapshot_source::SnapshotSource;
use crate::addresses::peers_file::roster_of;
use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};
use crate::disk::damage::intact;
use crate::requests::input::Input;

/// Serves this node's log entries, checkpoints and snapshots to other nodes that download them.
pub(crate) struct NodeBulk {
    log: Arc<ReplicatedLog>,
    storage: Arc<Storage>,
    snapshots: SnapshotSource,
    /// Highest index of an entry that a peer has requested in order to check for log divergence.
    /// Peers repeat such requests, and this index lets the node warn only once.
    compared: AtomicU64,
}

impl NodeBulk {
    pub(crate) fn new(context: &NodeContext) -> NodeBulk {
        let inputs = context.log.inputs.clone();
        // Reports a damaged snapshot file to the replica; runs on threads that may block. Sending
        // fails only if the node is stopping.
        let lost = move |id| drop(inputs.blocking_send(Input::FileLost(NeededFile::Snapshot(id))));
        let disk = RealDisk::open(&context.local.config.data_dir);
        let requests = Arc::clone(&context.snapshots.state_requests);
        let snapshots = SnapshotSource::new(disk, context.snapshots.readers.clone(), requests, Box::new(lost));
        NodeBulk {
            log: Arc::clone(&context.log),
            storage: Arc::clone(&context.storage),
            snapshots,
            compared: AtomicU64::new(0),
        }
    }
}

impl BulkSource for NodeBulk {
    fn local(&self) -> BulkIdentity {
        self.log.local.bulk_identity()
    }

    fn roster(&self) -> Roster {
        roster_of(&self.log.members.borrow())
    }

    fn frames(&self, wanted: FrameRange, max_bytes: usize) -> Result<Vec<Frame>, Refusal> {
        let view = *self.log.view.borrow();
        if wanted.only == FrameFilter::Compared
            && self.compared.fetch_max(wanted.first, Ordering::Relaxed) < wanted.first
        {
            let index = wanted.first;
            warn!(
                "a member's log differs from its leader's at entry {index}, and it compares this node's log; it stops \
                if its own is wrong"
            );
        }

        if view.diverged && wanted.only != FrameFilter::Compared {
            return Err(Refusal::Busy);
        }
        let last = match wanted.only {
            FrameFilter::Committed => view.readable_index,
            FrameFilter::Durable | FrameFilter::Compared => view.durable_index,
        };
        if wanted.first > last {
            // While this node is recovering a lost log tail, it answers `Busy`. The answer `NotYet`
            // would wrongly claim that the node never had the requested entries.
            return Err(if view.recovering { Refusal::Busy } else { Refusal::NotYet { last } });
        }

        let frames = match self.storage.reader.frames(wanted.first, wanted.last.min(last), max_bytes) {
            Ok(frames) => frames,
            Err(ReadError::Trimmed { first, .. }) => return Err(Refusal::Trimmed { first }),
            Err(ReadError::Damaged(damage)) => {
                self.storage.damage_reports.report(Index(damage.first_index));
                return Err(Refusal::Damaged { index: wanted.first });
            }
            Err(ReadError::NotYet { last, .. }) => return Err(Refusal::NotYet { last }),
            Err(_) => return Err(Refusal::Damaged { index: wanted.first }),
        };

        let (frames, broken) = intact(frames);
        match broken {
            Some(index) => self.storage.damage_reports.report(index),
            None => return Ok(frames),
        }
        if frames.is_empty() { Err(Refusal::Damaged { index: wanted.first }) } else { Ok(frames) }
    }

    fn checkpoint_from(&self, place: &[u8]) -> Result<Box<dyn CheckpointReader>, Refusal> {
        let base = Index(self.storage.reader.first_index() - 1);
        // Reports a damaged checkpoint to the replica. Best effort: if the queue is full, the next
        // startup notices that the file is gone.
        let lost = |index| drop(self.log.inputs.try_send(Input::FileLost(NeededFile::Checkpoint(index))));
        open_checkpoint(&self.log.local.config.data_dir, place, base, lost)
    }

    fn snapshots(&self) -> Result<Vec<Bytes>, Refusal> {
        self.snapshots.heads()
    }

    fn snapshot(&self, wanted: SnapshotWanted, begun: &[u8]) -> Result<Box<dyn SnapshotReader>, Refusal> {
        self.snapshots.open(wanted, begun)
    }

    fn archive(&self, wanted: ArchiveRange) -> Option<Vec<u8>> {
        read_archive(&self.log.local, wanted)
    }
}

/// Reads a range of one of this node's archive files. Blocks on the disk.
pub(crate) fn read_archive(local: &LocalNode, wanted: ArchiveRange) -> Option<Vec<u8>> {
    let ArchiveRange { serial, crc, from, to } = wanted;
    read_range(&RealDisk::open(&local.config.data_dir), FileId { serial, crc }, from..to)
}
