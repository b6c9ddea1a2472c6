//! Writes the log of each node of a cluster that is restored from a backup; see [`super::restore`].

use std::collections::BTreeSet;

use graven_frame::{Frame, Kind};
use graven_replica::features::replay::ReplayedState;
use graven_replica::histories::RESTORE_MARK_MS;
use graven_replica::membership::Members;
use graven_snapshot::{Checkpoint, CheckpointError};
use graven_wal::{AppendError, Disk, HardState, Options, Wal};

use super::next_entry;
use super::restore::RestoreError;
use crate::backup::BackupError;

const BATCH_BYTES: usize = 1 << 20;
/// Bytes of restored log entries that are written between two syncs, so that the final sync is
/// short.
const SYNC_BYTES: u64 = 64 << 20;
/// Minimum log growth between two checkpoints, as a multiple of the earlier checkpoint's size.
const CHECKPOINT_SPACING: u64 = 16;

/// The control entries that a restore appends after the backup's entries, the same on every node.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct End {
    pub entries: Vec<Frame>,
    checkpoint: Checkpoint,
    term: u64,
}

impl End {
    /// Creates the entries that begin the new cluster, and a checkpoint of the whole log.
    /// `replayed` is the state after the backup's entries.
    ///
    /// The entries set the new members, and delete the snapshots whose ids are not in `held`. If
    /// the backup continues past the restore point, they also carry over its later token
    /// revocations and its highest fencing token. Two more entries keep the downtime from counting
    /// towards idle timeouts. `now_ms` is the time in milliseconds since 1970.
    ///
    /// # Errors
    /// [`RestoreError`]: the state and the new members do not fit into a checkpoint.
    pub fn of(
        mut replayed: ReplayedState,
        held: &BTreeSet<u64>,
        members: &Members,
        cluster: u128,
        now_ms: u64,
    ) -> Result<End, RestoreError> {
        let term = replayed.at().term + 1;
        let snapshot_commands = replayed.words_to_hold(held);
        let prohibitions = replayed.prohibitions().to_vec();
        // Streams and consumer groups must not expire for being idle between the backup and the
        // restore, because clients could not use them in that time.
        let excluded = replayed.excluded_until(now_ms);
        let outage = replayed.outage_until(now_ms);

        let beginning = members.encode_voiding_sessions()?;
        let bodies = std::iter::once((Kind::Membership, beginning.clone()))
            .chain(replayed.archive_entry().map(|entry| (Kind::RESERVE_COMMAND, entry.to_vec())))
            .chain(excluded.into_iter().chain(outage).map(|body| (Kind::COMMAND, body)))
            .chain(replayed.group_dismissals(now_ms).into_iter().map(|body| (Kind::COMMAND, body)))
            .chain(snapshot_commands.into_iter().map(|body| (Kind::Snapshot, body)))
            .chain(prohibitions.into_iter().map(|prohibition| (Kind::Session, prohibition)));

        // The second history marks the restore, which pauses deletions by age.
        let first_ms = now_ms.max(replayed.at().timestamp_ms);
        let mark = (Kind::Membership, beginning, first_ms + RESTORE_MARK_MS);

        let mut entries = Vec::new();
        for (kind, body, time_ms) in bodies.map(|(kind, body)| (kind, body, first_ms)).chain([mark]) {
            let frame = next_entry(replayed.at(), term, kind, body, time_ms);
            // Cannot fail: `frame` was built to follow the last replayed entry.
            replayed.push(&frame).map_err(|cause| BackupError::Source(cause.to_string()))?;
            entries.push(frame);
        }

        let checkpoint = replayed.checkpoint(cluster).ok_or(RestoreError::NoMembers)?;
        Ok(End { entries, checkpoint, term })
    }
}

/// A node's new write-ahead log, which is filled from a backup.
#[derive(Debug)]
pub struct RestoredLog<D: Disk> {
    name: String,
    wal: Wal<D>,
    segment_bytes: u64,
}

impl<D: Disk> RestoredLog<D> {
    /// Opens the new, empty log of the node `name`.
    ///
    /// # Errors
    /// [`RestoreError::Open`].
    pub fn open(name: &str, disk: D, options: Options) -> Result<RestoredLog<D>, RestoreError> {
        let name = name.to_owned();
        let segment_bytes = options.segment_bytes;
        match Wal::open(disk, options) {
            Ok((wal, _)) => Ok(RestoredLog { name, wal, segment_bytes }),
            Err(cause) => Err(RestoreError::Open { name, cause }),
        }
    }

    /// Writes the whole log durably: the backup's checkpoint `base` if there is one, the backup's
    /// entries `frames`, and the new cluster's first entries `end`. `wrote` is called with the size
    /// of each write.
    ///
    /// # Errors
    /// [`RestoreError`]; the log cannot be used then.
    pub fn fill(
        mut self,
        frames: impl Iterator<Item = Result<Frame, BackupError>>,
        base: Option<&Checkpoint>,
        end: &End,
        mut wrote: impl FnMut(u64),
    ) -> Result<(), RestoreError> {
        if let Some(base) = base {
            self.begin_after(base)?;
        }

        let source = |cause: &dyn std::error::Error| BackupError::Source(cause.to_string());
        let mut state = ReplayedState::new(base).map_err(|cause| source(&cause))?;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut unsynced = 0;
        let mut until_checkpoint = self.segment_bytes;
        // The iterator verifies each entry as it reads it from the backup, so no damaged bytes get
        // into the log.
        for frame in frames {
            let frame = frame?;
            state.push(&frame).map_err(|cause| source(&cause))?;
            batch_bytes += frame.encoded_len();
            until_checkpoint = until_checkpoint.saturating_sub(frame.encoded_len() as u64);
            batch.push(frame);

            if batch_bytes >= BATCH_BYTES || until_checkpoint == 0 {
                self.append(&batch)?;
                unsynced += batch_bytes as u64;
                wrote(batch_bytes as u64);
                batch.clear();
                batch_bytes = 0;
            }
            if unsynced >= SYNC_BYTES || until_checkpoint == 0 {
                unsynced = 0;
                self.log(|wal| wal.sync())?;
            }

            // Write checkpoints along the way: a node can delete segments only up to a checkpoint.
            if until_checkpoint == 0
                && let Some(checkpoint) = state.checkpoint(end.checkpoint.cluster)
            {
                self.checkpoint(|disk| graven_snapshot::save(disk, &checkpoint))?;
                until_checkpoint = self.segment_bytes.max(CHECKPOINT_SPACING * checkpoint.state.len() as u64);
            }
        }
        self.append(&batch)?;
        wrote(batch_bytes as u64);

        self.log(|wal| wal.set_hard_state(HardState { term: end.term, vote: None }))?;
        self.append(&end.entries)?;

        // All nodes have the whole log durably before any of them starts, so all entries are
        // committed.
        self.log(|wal| wal.sync())?;
        self.wal.note_commit(end.checkpoint.base.index);
        self.checkpoint(|disk| graven_snapshot::save(disk, &end.checkpoint))?;

        let RestoredLog { name, wal, .. } = self;
        wal.close().map_err(|cause| RestoreError::Append { name, cause })
    }

    /// Sets the start of the empty log to just after the checkpoint `base`. This takes the same
    /// steps as a follower that installs a checkpoint from its leader.
    fn begin_after(&mut self, base: &Checkpoint) -> Result<(), RestoreError> {
        self.checkpoint(|disk| graven_snapshot::stage(disk, base))?;
        self.checkpoint(|disk| graven_snapshot::note_released(disk, base.base.index, Some(base.base)))?;
        self.log(|wal| wal.reset(base.base))?;
        self.log(|wal| wal.sync())?;
        self.checkpoint(|disk| graven_snapshot::settle(disk, base.base.index))
    }

    fn append(&mut self, frames: &[Frame]) -> Result<(), RestoreError> {
        self.log(|wal| wal.append(frames))
    }

    fn log<T>(&mut self, operation: impl FnOnce(&mut Wal<D>) -> Result<T, AppendError>) -> Result<T, RestoreError> {
        operation(&mut self.wal).map_err(|cause| RestoreError::Append { name: self.name.clone(), cause })
    }

    fn checkpoint(&mut self, operation: impl FnOnce(&D) -> Result<(), CheckpointError>) -> Result<(), RestoreError> {
        operation(self.wal.disk()).map_err(|cause| RestoreError::Checkpoint { name: self.name.clone(), cause })
    }
}
