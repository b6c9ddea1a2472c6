//! Schedules the leader's archive *steps*. A step changes the list of archive files: it archives
//! more of the log, or rewrites files. Steps are due by the log's age and size, on request, and for
//! compaction.

use std::collections::BTreeMap;

use graven_wal::Disk;

use super::archiver::Round;
use super::compaction::{Compaction, Policies, RoundContext};
use super::packer::{Paced, Packer};
use super::plan::{Built, Planner};
use super::reader::RecordReadError;
use crate::features::archive::holders::PlanInput;
use crate::features::archive::table::{ArchiveFile, FileId};
use crate::features::archive::timing::Timing;
use crate::offsets::LogOffset;

/// Archiving may be delayed by an eighth of the configured age, so that records are archived in a
/// few large batches.
const SLACK_PARTS: u64 = 8;
const SLACK_MS_MAX: u64 = 3_600_000;

/// The leader's state for deciding when to archive the log, and when to rewrite archive files.
#[derive(Debug, Default)]
pub(super) struct Steps {
    compaction: Compaction,
    /// Whether the last change to the archive added records from the log. If so, compaction gets
    /// the next turn.
    has_advanced: bool,
    /// The archive files that were not rewritten because too little space would be freed, each with
    /// its estimated dead bytes.
    declined: BTreeMap<FileId, u64>,
}

impl Steps {
    pub(super) fn is_compacting(&self) -> bool {
        self.compaction.is_under_way()
    }

    /// Builds the next change to the list of archive files, if `timing` makes one due. Otherwise,
    /// updates `round` to say whether compaction is still in progress.
    pub(super) fn next<D: Disk>(
        &mut self,
        packer: &Packer<'_, D>,
        input: &PlanInput,
        timing: &Timing,
        pace: &mut Paced<'_>,
        round: &mut Round,
    ) -> Result<Option<Built>, RecordReadError> {
        let planner = packer.planner;
        let policies = Policies::of(input);
        let timing = &Timing { time_ms: timing.time_ms.max(input.timestamp_ms), ..*timing };

        // Without room for another archive file, writing one uses up the disk space that is
        // reserved for emergencies. Do that only on request, or if it is likely to free space.
        let is_promising = (timing.drops_files && timing.after_ms.is_some()) || !policies.is_empty();
        if !input.pressure.affords_step && !is_promising && timing.demand.is_none() {
            return Ok(None);
        }

        let may_begin_pass = planner.has_disk_pressure && !policies.is_empty();
        let wants_turn = self.is_compacting() || may_begin_pass;
        if !self.has_advanced || !wants_turn {
            self.has_advanced = false;
            let demanded = timing.demand.map_or(LogOffset::ZERO, |demand| demand.until.min(input.end));
            let mut target = regular_target(planner, timing, policies.lag_ms_max(planner.from()))?;

            // When disk space runs low, archive even with `archive.after = "never"`, to free the
            // values that compaction replaces and the entries without visible records.
            if planner.has_disk_pressure
                && (timing.after_ms.is_some() || !policies.is_empty() || input.pressure.is_short)
            {
                target = target.max(target_for_size(planner, log_bytes_max(input))?);
            }
            if let Some(built) = packer.advance(target.min(input.until).max(demanded), pace)? {
                self.has_advanced = true;
                return Ok(Some(built));
            }
        } else {
            self.has_advanced = false;
            round.is_busy = true;
        }

        let converts = timing.converts || timing.after_ms.is_some() || timing.demand.is_some();
        match planner.list.files.iter().find(|file| file.packed.is_none()) {
            Some(_) if !converts && policies.is_empty() => Ok(None),
            Some(old) => packer.rewrite(old, &mut Some, pace).map(Some),
            None => self.compaction.next(packer, RoundContext { input, timing, policies: &policies }, pace, round),
        }
    }

    /// Rewrites `file` if at least half of its bytes belong to trimmed, expired or dropped records.
    pub(super) fn rewrite_dead<D: Disk>(
        &mut self,
        packer: &Packer<'_, D>,
        file: &ArchiveFile,
        pace: &mut Paced<'_>,
    ) -> Result<Option<Built>, RecordReadError> {
        let Planner { records, live, list, .. } = *packer.planner;
        let dead_bytes = if file.packed.is_some() {
            let rows = records.packed(file)?.rows().ok_or_else(|| records.damaged(file.id, file.first_offset()))?;
            rows.iter().map(|row| live.dead_bytes(row)).sum()
        } else {
            packer.planner.sampled_dead_bytes(file)?
        };
        if !is_worth_rewriting(file, dead_bytes) || self.declined.get(&file.id) == Some(&dead_bytes) {
            return Ok(None);
        }

        let built = packer.rewrite(file, &mut Some, pace)?;
        // Check how much the rewrite really frees. The estimate is too high if an append has both
        // dead and live records.
        let after = list.after(&built.step);
        if after.raw_bytes() + file.raw_bytes() / 4 < list.raw_bytes() || after.files.len() < list.files.len() {
            return Ok(Some(built));
        }

        self.declined.retain(|id, _| list.files.iter().any(|file| file.id == *id));
        self.declined.insert(file.id, dead_bytes);
        Ok(None)
    }
}

/// Whether a rewrite would remove at least half of `file`. `dead_bytes` is the uncompressed size of
/// the file's trimmed, expired or dropped records.
pub(super) fn is_worth_rewriting(file: &ArchiveFile, dead_bytes: u64) -> bool {
    2 * dead_bytes >= file.raw_bytes()
}

/// The offset up to which the log is due for archiving because of its age or size; 0 if nothing is
/// due. `lag_ms_max` is the lowest maximum compaction lag of the streams with unarchived records.
fn regular_target<D: Disk>(
    planner: &Planner<'_, D>,
    timing: &Timing,
    lag_ms_max: u64,
) -> Result<LogOffset, RecordReadError> {
    let log = planner.records.log();
    let from = planner.from();
    let Some(after_ms) = timing.after_ms.map(|after_ms| after_ms.min(lag_ms_max)) else { return Ok(LogOffset::ZERO) };
    let Some(oldest) = log.index_of_offset(from.0)? else { return Ok(LogOffset::ZERO) };

    let mut target = LogOffset::ZERO;
    let newest_ms = timing.time_ms.saturating_sub(after_ms);
    if log.header(oldest)?.timestamp_ms + (after_ms / SLACK_PARTS).min(SLACK_MS_MAX) < newest_ms {
        let young = log.index_of_time(newest_ms)?.map(|index| log.header(index)).transpose()?;
        target = young.map_or(LogOffset::MAX, |header| LogOffset(header.base_offset));
    }
    Ok(target.max(target_for_size(planner, timing.log_bytes)?))
}

/// The largest log size, in bytes, for which the nodes have disk space. The excess is archived,
/// which discards the records that nobody can read. The limit falls to 0 as space runs out, so all
/// such records are discarded before a disk is full.
pub(super) fn log_bytes_max(input: &PlanInput) -> u64 {
    input.pressure.room.saturating_mul(2)
}

/// The offset up to which the log is due for archiving if only `log_bytes` may stay; 0 if nothing
/// is due.
fn target_for_size<D: Disk>(planner: &Planner<'_, D>, log_bytes: u64) -> Result<LogOffset, RecordReadError> {
    if log_bytes == 0 {
        return Ok(LogOffset::MAX);
    }

    let log = planner.records.log();
    let offset_before = |kept_bytes: u64| -> Result<LogOffset, RecordReadError> {
        let Some(position) = log.stats().bytes.checked_sub(kept_bytes) else { return Ok(LogOffset::ZERO) };
        Ok(log.frame_at_byte(position)?.map_or(LogOffset::ZERO, |entry| LogOffset(entry.next_offset())))
    };
    let is_due = offset_before(log_bytes)? > planner.from();
    if is_due { offset_before(log_bytes - log_bytes / 4) } else { Ok(LogOffset::ZERO) }
}
