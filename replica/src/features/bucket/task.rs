//! The interface between the replica and the
//! [uploader](crate::workers::bucket::uploader::BucketUploader).
//!
//! The uploader runs on its own thread, and cannot read the replica's tables. So:
//!
//! - each round gets a copy of the committed state, as a [`BucketTask`] or a [`RepairTask`];
//! - the uploader changes replicated state by a [`BucketCommand`], which becomes a log entry;
//! - a `UploadPin` keeps the replica from deleting entries that still await their upload.

use graven_frame::Kind;
use graven_raft::Index;

use crate::context::{Context, ControlEntry};
use crate::disk::restored::DurableCheckpoint;
use crate::effect::values::SnapshotMeta;
use crate::features::archive::table::{Archive, ArchiveCommand};
use crate::features::bucket::findings::Findings;
use crate::features::bucket::uploads::BucketCommand;
use crate::features::list::Tables;
use crate::log_view::Mark;
use crate::offsets::LogOffset;

/// The input of the [`BucketUploader`](crate::workers::bucket::uploader::BucketUploader)'s rounds:
/// a leader's committed state.
#[derive(Debug)]
pub struct BucketTask {
    pub(crate) cluster: u128,
    /// The last entry that is committed and durable on this node. It is from this leader's term.
    pub(crate) at: Mark,
    /// The commit index, which may be ahead of `at`. The bucket may already have entries up to this
    /// index, because a follower uploads its committed entries when it shuts down.
    pub(crate) commit: Index,
    pub(crate) archive: Archive,
    /// The first log offset that is not trimmed.
    pub(crate) first_offset: LogOffset,
    /// The newest local checkpoint from which a backup manifest (base) may begin.
    pub(crate) checkpoint: Option<Index>,
    /// The log offset after `checkpoint`; 0 if there is no checkpoint.
    pub(crate) checkpoint_offset: LogOffset,
    /// The named snapshots, including those that are still being replicated.
    pub(crate) snapshots: Vec<SnapshotMeta>,
}

impl BucketTask {
    /// Copies the committed state. `None` unless this node leads, and knows all committed entries.
    pub(crate) fn of(ctx: &Context, tables: &Tables, checkpoints: &[DurableCheckpoint]) -> Option<BucketTask> {
        if ctx.not_serving().is_some() || !ctx.knows_its_term() {
            return None;
        }

        let at = ctx.log.readable();
        let checkpoint = newest_restorable(checkpoints, tables, at.index);
        Some(BucketTask {
            cluster: ctx.config.cluster,
            at,
            commit: ctx.core.commit(),
            archive: tables.archive.visible().clone(),
            first_offset: tables.trims.visible().first_offset,
            checkpoint: checkpoint.map(|checkpoint| checkpoint.index),
            checkpoint_offset: checkpoint.map_or(LogOffset::ZERO, |checkpoint| checkpoint.next_offset),
            snapshots: named_snapshots(tables),
        })
    }

    /// The leader's term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.at.term
    }
}

/// The newest of `checkpoints` at which a restore can begin. The restore then replays the log up to
/// the index `committed`.
fn newest_restorable<'a>(
    checkpoints: &'a [DurableCheckpoint],
    tables: &Tables,
    committed: Index,
) -> Option<&'a DurableCheckpoint> {
    // A cluster that is restored from a checkpoint has no log before that checkpoint. So a
    // checkpoint qualifies only if all earlier records are trimmed or archived, and no unfinished
    // transaction needs an earlier entry.
    let max_offset = tables.trims.visible().first_offset.max(tables.archive.visible().list().front());
    let first_needed = tables.transactional_ids.visible().first_needed().unwrap_or(committed);
    checkpoints.iter().rfind(|checkpoint| checkpoint.next_offset <= max_offset && checkpoint.index < first_needed)
}

fn named_snapshots(tables: &Tables) -> Vec<SnapshotMeta> {
    let by_name = tables.snapshots.visible().iter();
    by_name.flat_map(|(_, versions)| versions.current.into_iter().chain(versions.offered)).collect()
}

/// A copy of this node's committed state, from which
/// [`repair_round`](crate::workers::bucket::uploader::BucketUploader::repair_round) uploads missing
/// or damaged objects again. Followers make such repairs too.
#[derive(Debug)]
pub struct RepairTask {
    pub(crate) cluster: u128,
    /// The last entry that is committed and durable here.
    pub(crate) committed: Index,
    pub(crate) archive: Archive,
    /// The additional committed state that a leader needs for its uploads; `None` unless this node
    /// leads.
    pub(crate) leading: Option<BucketTask>,
}

impl RepairTask {
    /// The missing, damaged or unreadable objects in this cluster's folder of the bucket, according
    /// to the committed state.
    #[must_use]
    pub fn findings(&self) -> Findings {
        Findings::new(self.cluster, self.archive.findings.of(self.cluster))
    }
}

impl BucketCommand {
    /// The log entry for this command. `None` if this node no longer leads in `term`, or while
    /// another archive command is pending. The uploader retries a command until it is committed.
    pub(crate) fn entry(self, ctx: &Context, tables: &Tables, term: u64) -> Option<ControlEntry> {
        let has_pending_command = tables.archive.pending().next().is_some();
        let still_leads = ctx.not_serving().is_none() && ctx.core.term().0 == term;
        if has_pending_command || !still_leads {
            return None;
        }

        Some(ControlEntry::new(Kind::RESERVE_COMMAND, ArchiveCommand::Bucket(self).encode()))
    }
}
