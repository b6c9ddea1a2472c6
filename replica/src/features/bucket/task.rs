//! The replica's side of the bucket.

use graven_frame::Kind;
use graven_protocol::bucket::BUCKET_LEVEL;

use super::findings::{FINDINGS_LEVEL, Findings};
use super::table::BucketCommand;
use crate::Replica;
use crate::archive::table::{Archive, ArchiveCommand};
use crate::context::{Context, ControlEntry};
use crate::disk::found::Kept;
use crate::log_view::Mark;
use crate::snapshots::table::SnapshotMeta;
use crate::tables::Tables;

/// The input of the [`BucketUploader`](super::BucketUploader)'s rounds: a leader's committed state.
#[derive(Debug)]
pub struct BucketTask {
    pub(super) cluster: u128,
    /// The last entry that is committed and durable here. Its term is the leader's.
    pub(super) at: Mark,
    /// The last committed entry. A follower that stops may upload it before it is durable here.
    pub(super) commit: u64,
    pub(super) archive: Archive,
    pub(super) first_offset: u64,
    /// The newest local checkpoint from which a base may begin.
    pub(super) checkpoint: Option<u64>,
    /// The log offset after `checkpoint`; 0 if there is no checkpoint.
    pub(super) checkpoint_offset: u64,
    /// The named snapshots that are current or offered.
    pub(super) snapshots: Vec<SnapshotMeta>,
    pub(super) replicates_findings: bool,
}

impl BucketTask {
    /// `None` unless this node leads, and knows all committed entries.
    pub(crate) fn of(ctx: &Context, tables: &Tables, kept: &[Kept]) -> Option<BucketTask> {
        if ctx.not_serving().is_some() || !ctx.knows_its_term() || ctx.feature_level() < BUCKET_LEVEL {
            return None;
        }

        let archive = tables.archive.visible().clone();
        let first_offset = tables.trims.visible().first_offset;
        let at = ctx.log.readable();
        let staged = tables.transactional_ids.visible().first_needed();

        // A restore has only the archive for the records before the checkpoint.
        let is_usable = |kept: &&Kept| {
            kept.next_offset <= first_offset.max(archive.list().front) && kept.index < staged.unwrap_or(at.index)
        };
        let usable = kept.iter().rfind(is_usable);

        let named = tables.snapshots.visible().iter();
        let snapshots = named.flat_map(|(_, named)| named.current.into_iter().chain(named.offered)).collect();
        Some(BucketTask {
            cluster: ctx.config.cluster,
            at,
            commit: ctx.core.commit().0,
            archive,
            first_offset,
            checkpoint: usable.map(|kept| kept.index),
            checkpoint_offset: usable.map_or(0, |kept| kept.next_offset),
            snapshots,
            replicates_findings: ctx.feature_level() >= FINDINGS_LEVEL,
        })
    }

    /// The leader's term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.at.term
    }
}

/// The input of [`BucketUploader::repair_round`](super::BucketUploader::repair_round): the
/// committed state of any node.
#[derive(Debug)]
pub struct RepairTask {
    pub(super) cluster: u128,
    /// The last entry that is committed and durable here.
    pub(super) committed: u64,
    pub(super) archive: Archive,
    /// `None` unless this node leads.
    pub(super) leading: Option<BucketTask>,
}

impl RepairTask {
    /// The committed findings about this cluster's folder.
    #[must_use]
    pub fn findings(&self) -> Findings {
        Findings::new(self.cluster, self.archive.findings.of(self.cluster))
    }
}

impl Replica {
    /// The work for the task that scrubs and repairs the bucket.
    #[must_use]
    pub fn repair_task(&self) -> RepairTask {
        RepairTask {
            cluster: self.ctx.config.cluster,
            committed: self.ctx.log.readable().index,
            archive: self.tables.archive.visible().clone(),
            leading: self.bucket_task(),
        }
    }
}

impl BucketCommand {
    /// The entry for this command, if this node still leads in `term`. The uploader repeats a
    /// command until it is committed.
    pub(crate) fn entry(self, ctx: &Context, tables: &Tables, term: u64) -> Option<ControlEntry> {
        let is_settled = tables.archive.pending().next().is_none();
        (ctx.not_serving().is_none() && ctx.core.term().0 == term && is_settled)
            .then(|| ControlEntry::new(Kind::Trim, ArchiveCommand::Bucket(self).encode()))
    }
}

/// Entries that may not be in the bucket yet, and that a trim or a step should not delete at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogHold {
    pub(crate) after: u64,
    /// The hold is ignored when it would keep more than this many checkpoints.
    pub(crate) checkpoints_max: usize,
}

impl LogHold {
    /// How far the log may be deleted, at most up to the checkpoint `until`.
    pub(crate) fn release_up_to(self, kept: &[Kept], until: u64) -> u64 {
        let held = kept.iter().filter(|kept| self.after < kept.index && kept.index <= until).count();
        if held <= self.checkpoints_max { until.min(self.after) } else { until }
    }
}
