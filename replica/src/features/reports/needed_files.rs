//! The files other than the log that a replica needs, and their replacement when one is lost.
//!
//! The host checks regularly that each of these files exists, and its scrubber verifies them. Log
//! segments and archive files are not included: the log and the
//! [archiver](crate::workers::archive::archiver::Archiver) list those.

use graven_raft::Index;
use graven_snapshot::body;

use crate::disk::queue::OnCompletion;
use crate::effect::{FileOp, Now};
use crate::replica::Replica;

/// A file in the data directory that the replica counts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum NeededFile {
    /// The checkpoint of the state up to this log index.
    Checkpoint(Index),
    /// The named snapshot with this id.
    Snapshot(u64),
    /// The file that records how far the log was deleted. Without it, a node with a trimmed log
    /// does not start.
    Released,
}

impl NeededFile {
    /// The file's name in the data directory.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            NeededFile::Checkpoint(index) => graven_snapshot::name_of(index.0),
            NeededFile::Snapshot(id) => body::file_of(id),
            NeededFile::Released => graven_snapshot::RELEASED_FILE.to_owned(),
        }
    }
}

impl Replica {
    /// The files that this replica believes to be durably stored on its node.
    #[must_use]
    pub fn needed_files(&self) -> Vec<NeededFile> {
        let checkpoints = self.checkpoints.kept.iter().map(|kept| NeededFile::Checkpoint(kept.index));
        let snapshots = self.held().iter().map(|id| NeededFile::Snapshot(*id));
        let released = (self.checkpoints.released > Index::ZERO).then_some(NeededFile::Released);
        checkpoints.chain(snapshots).chain(released).collect()
    }

    /// Reports that `file` is missing, or was set aside as damaged. The replica replaces the file,
    /// unless the replica itself has deleted it in the meantime.
    pub fn file_lost(&mut self, now: Now, file: NeededFile) {
        match file {
            NeededFile::Checkpoint(index) => self.checkpoint_lost(now, index),
            NeededFile::Snapshot(id) => self.snapshot_lost(now, id),
            // The file stores the log index up to which entries were deleted. The checkpoint
            // install in progress writes a higher index to it. Do not overwrite that with the old
            // index.
            NeededFile::Released if self.installs.is_installing() => {}
            NeededFile::Released => self.ctx.file_op(FileOp::Release(self.checkpoints.released), OnCompletion::Nothing),
        }
    }
}
