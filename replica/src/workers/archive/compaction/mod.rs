//! Compaction: the leader removes each archived record that has a newer record with the same key.
//!
//! A compaction pass goes through the archive files three times, a few files per round:
//!
//! 1. It reads the files' indexes, to find the streams that are due for compaction.
//! 2. It reads the keys of those streams' [uncompacted](DIRTY) appends into a map.
//! 3. It rewrites the files that change, one at a time, from each stream's oldest records to its
//!    newest. A rewrite removes the replaced records. It marks an append as compacted if the
//!    append's keys were read into the map.
//!
//! Invariant: if an append is marked as compacted, no older records of its keys remain. So a
//! tombstone in such an append can be removed without bringing an old value back. The marks are
//! stored in the files, so the invariant holds for every file list, including that of a backup or a
//! lagging node, and after a pass that ends early.
//!
//! Only archived records replace older records, because `recover` and `restore --until` may cut off
//! records that are not archived yet.

mod keys;
mod policy;

use std::collections::BTreeMap;

use graven_protocol::record_fields::RecordFields;
use graven_wal::Disk;

use self::keys::Keys;
pub(super) use self::policy::Policies;
use self::policy::Policy;
use super::archiver::Round;
use super::packed::{ArchivedBatch, CLEAN, DIRTY, Record, Row};
use super::packer::{Paced, Packer};
use super::plan::{Built, DAY_MS, Planner};
use super::reader::{RecordReadError, RecordReader};
use crate::features::archive::holders::PlanInput;
use crate::features::archive::table::{ArchiveFile, FileClass, FileId, FileList};
use crate::features::archive::timing::{Demand, Timing};
use crate::features::streams::removals::Removals;
use crate::features::streams::trim::PlannedTrims;
use crate::id_map::IdMap;
use crate::offsets::{LogOffset, StreamOffset};

/// Limit on the bytes of indexes and blocks that one round of compaction reads.
const ROUND_BYTES: u64 = 32 << 20;
/// The cost of reading an index row, in bytes charged against [`ROUND_BYTES`].
const ROW_BYTES: u64 = 1 << 10;
/// The pause between two compaction passes: a fixed time, plus a time per file whose index was
/// read.
const PAUSE_MS: u64 = 500;
const PAUSE_MS_PER_FILE: u64 = 100;
/// Maximum number of streams whose sizes are recomputed in one round after a compaction pass.
const RECOUNTS_MAX: usize = 1024;

/// The leader's compaction state between rounds.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    pass: Option<Pass>,
    /// When the last compaction pass began.
    began_ms: u64,
    /// When the last compaction pass ended.
    ended_ms: u64,
    /// When the next regular compaction pass is due.
    next_ms: u64,
    /// The last `graven archive now` request for which a complete compaction pass has run.
    served: Option<Demand>,
    /// Whether the last pass filled its key map before it had read all keys. The next pass is then
    /// due at once.
    is_behind: bool,
}

#[derive(Debug)]
struct Pass {
    phase: Phase,
    /// The end of the last archive file that the current phase has processed.
    position: Position,
    /// The archive file that was rewritten last. The next call of `advance` checks whether that
    /// change was committed, and clears this field.
    proposed: Option<ProposedRewrite>,
    time_ms: u64,
    /// Start time of the previous compaction pass.
    last_ms: u64,
    /// Whether to compact every stream that has uncompacted records, even if they are only a small
    /// share of its size.
    is_thorough: bool,
    demand: Option<Demand>,
    /// Appends that end after this log offset are not compacted. It never increases during a pass.
    limit: LogOffset,
    /// The streams that this pass compacts. No stream can join a running pass, because the pass
    /// would have skipped that stream's earlier files.
    members: IdMap<Member>,
    keys: Keys,
    is_partial: bool,
    files_counted: u64,
}

/// A position in the file list, which is sorted by file class and then by offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    class: FileClass,
    offset: LogOffset,
}

impl Position {
    const START: Position = Position { class: FileClass::Main, offset: LogOffset::ZERO };

    fn after(file: &ArchiveFile) -> Position {
        Position { class: file.class(), offset: file.next_offset() }
    }
}

#[derive(Debug)]
struct ProposedRewrite {
    /// The file that the rewrite has written.
    file: FileId,
    /// The position of the pass once the rewrite is committed.
    position: Position,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Counting,
    Mapping,
    Rewriting,
    /// The phase that reports each stream's size after compaction to the stream table.
    Recounting,
}

#[derive(Debug, Default)]
struct Member {
    clean_bytes: u64,
    /// Size of the uncompacted appends that are older than the minimum compaction lag.
    dirty_bytes: u64,
    has_expired_tombstones: bool,
    /// Whether the stream's maximum compaction lag is exceeded, which forces a pass.
    is_overdue: bool,
    /// The stream offset after this stream's last archived record.
    archived_end: StreamOffset,
    /// The stream offset up to which the keys of uncompacted appends have been read into the key
    /// map.
    horizon: StreamOffset,
    /// Like `horizon`, but as a log offset: the end of the last append whose keys were read.
    log_horizon: LogOffset,
    /// Whether the pass has finished reading this stream's keys into the key map, because it has
    /// reached an append that is too new to compact.
    is_mapped: bool,
}

/// The inputs of one round of compaction.
#[derive(Clone, Copy)]
pub(super) struct RoundContext<'a> {
    pub(super) input: &'a PlanInput,
    pub(super) timing: &'a Timing,
    pub(super) policies: &'a Policies<'a>,
}

impl Compaction {
    pub(super) fn is_under_way(&self) -> bool {
        self.pass.is_some()
    }

    /// Begins or continues a compaction pass. Requires that all archive files are in the packed
    /// format.
    pub(super) fn next<D: Disk>(
        &mut self,
        packer: &Packer<'_, D>,
        context: RoundContext<'_>,
        pace: &mut Paced<'_>,
        round: &mut Round,
    ) -> Result<Option<Built>, RecordReadError> {
        let RoundContext { input, timing, policies } = context;
        let demand = timing.demand.filter(|demand| demand.until <= packer.planner.from());
        let demand = demand.filter(|demand| self.served != Some(*demand));
        let next_ms = if packer.planner.has_disk_pressure { self.ended_ms + PAUSE_MS } else { self.next_ms };
        if self.pass.is_none() && (demand.is_some() || self.is_behind || timing.time_ms >= next_ms) {
            self.pass = Some(self.begin(packer.planner.list, context, demand));
        }

        let mut built = None;
        if let Some(pass) = &mut self.pass {
            pass.limit = pass.limit.min(input.keeps_from);
            pass.members.retain(|id, _| policies.by_stream.contains_key(id));
            built = pass.advance(packer, context, pace, round)?;
        }

        if let Some(pass) = self.pass.take_if(|pass| pass.members.is_empty()) {
            self.next_ms = timing.time_ms + PAUSE_MS + PAUSE_MS_PER_FILE * pass.files_counted;
            self.ended_ms = timing.time_ms;
            self.is_behind = pass.is_partial;
            self.served = pass.demand.filter(|_| !pass.is_partial).or(self.served);
        }
        round.is_busy |= self.pass.is_some() || self.is_behind;
        round.served = self.served;
        Ok(built)
    }

    fn begin(&mut self, list: &FileList, context: RoundContext<'_>, demand: Option<Demand>) -> Pass {
        let RoundContext { timing, policies, .. } = context;
        let last_ms = std::mem::replace(&mut self.began_ms, timing.time_ms);
        let is_new_day = last_ms > 0 && last_ms / DAY_MS != timing.time_ms / DAY_MS;
        Pass {
            phase: Phase::Counting,
            position: Position::START,
            proposed: None,
            time_ms: timing.time_ms,
            last_ms,
            is_thorough: demand.is_some() || self.is_behind || is_new_day,
            demand,
            limit: list.front(),
            members: policies.by_stream.keys().map(|id| (*id, Member::default())).collect(),
            keys: Keys::default(),
            is_partial: false,
            files_counted: 0,
        }
    }
}

impl Pass {
    /// Runs one round of the compaction pass. The pass is over when it has no streams left
    /// (`members` is empty).
    fn advance<D: Disk>(
        &mut self,
        packer: &Packer<'_, D>,
        context: RoundContext<'_>,
        pace: &mut Paced<'_>,
        round: &mut Round,
    ) -> Result<Option<Built>, RecordReadError> {
        let RoundContext { input, timing, policies } = context;
        let Planner { records, list, .. } = *packer.planner;

        // Advance to the next file only if the last rewrite was committed. Otherwise repeat the
        // rewrite, or later files would be marked as compacted while an earlier file still has old
        // records of their keys.
        if let Some(proposed) = self.proposed.take()
            && list.files.iter().any(|file| file.id == proposed.file)
        {
            self.position = proposed.position;
        }

        let main_class_end = policies.main_class_end();
        let mut bytes = 0;
        while bytes < ROUND_BYTES && !self.members.is_empty() {
            if self.phase == Phase::Recounting {
                round.trims = self.recount(records, context);
                break;
            }
            let Some(file) = self.next_file(list, main_class_end) else {
                self.end_phase(input.pressure.room);
                continue;
            };

            let rows = records.packed(file)?.rows().ok_or_else(|| records.damaged(file.id, file.first_offset()))?;
            bytes += rows.len() as u64 * ROW_BYTES;
            self.files_counted += u64::from(self.phase == Phase::Counting);
            for row in &rows {
                let Some(policy) =
                    policies.by_stream.get(&row.stream).filter(|_| self.members.contains_key(&row.stream))
                else {
                    continue;
                };
                if self.phase == Phase::Counting {
                    self.count(row, policy);
                } else if self.phase == Phase::Mapping && row.dirty_bytes > 0 && !self.is_partial {
                    bytes += row.stored_bytes;
                    self.map_keys(&read_batches(records, file, row, pace)?, policy, timing.keys_max);
                } else if self.phase == Phase::Rewriting {
                    bytes += row.stored_bytes;
                    let changes = |batch: &ArchivedBatch| {
                        self.compact(batch, policy, timing.time_ms, &mut Removals::default()).as_ref() != Some(batch)
                    };
                    if read_batches(records, file, row, pace)?.iter().any(changes) {
                        return self.rewrite(packer, file, context, pace, &mut round.report.removals).map(Some);
                    }
                }
            }
            self.position = Position::after(file);
        }
        Ok(None)
    }

    /// The next archive file that the compaction pass processes in its current phase. Files of
    /// `FileClass::Main` come first. They hold a stream's older records, from before its compaction
    /// was enabled.
    fn next_file<'a>(&self, list: &'a FileList, main_class_end: LogOffset) -> Option<&'a ArchiveFile> {
        if self.phase == Phase::Mapping && self.is_partial {
            return None;
        }

        let next = |class: FileClass, end: LogOffset| {
            let files = list.files_of(class);
            let done = files.partition_point(|file| Position::after(file) <= self.position);
            files.get(done).filter(|file| file.first_offset() < end)
        };
        next(FileClass::Main, main_class_end.min(self.limit)).or_else(|| next(FileClass::Compacted, self.limit))
    }

    /// Plans the updates of the streams' sizes after compaction, for up to `RECOUNTS_MAX` streams.
    /// Those streams are then finished, and are removed from `members`.
    fn recount(&mut self, records: &RecordReader, context: RoundContext<'_>) -> PlannedTrims {
        let ids: Vec<u64> = self.members.keys().copied().take(RECOUNTS_MAX).collect();
        for id in &ids {
            self.members.remove(id);
        }

        let streams = ids.iter().map(|id| &**context.policies.by_stream[id].stream);
        PlannedTrims::recounting(records, streams, context.input.first_offset)
    }

    fn end_phase(&mut self, room: u64) {
        self.position = Position::START;
        self.phase = match self.phase {
            Phase::Counting => {
                let dirty_bytes: u64 = self.members.values().map(|member| member.dirty_bytes).sum();
                let is_thorough = self.is_thorough || dirty_bytes >= room / 2;
                self.members.retain(|_, member| {
                    let has_work = member.dirty_bytes > 0 || member.has_expired_tombstones;
                    has_work && (is_thorough || member.is_overdue || member.dirty_bytes >= member.clean_bytes)
                });
                Phase::Mapping
            }
            Phase::Mapping => Phase::Rewriting,
            Phase::Rewriting | Phase::Recounting => {
                self.keys = Keys::default();
                Phase::Recounting
            }
        };
    }

    fn count(&mut self, row: &Row, policy: &Policy<'_>) {
        let member = self.members.entry(row.stream).or_default();
        member.archived_end = member.archived_end.max(row.offsets.end);
        member.clean_bytes += row.stored_bytes.saturating_sub(row.dirty_bytes);
        if row.first.offset_or_zero() >= self.limit {
            return;
        }

        if row.dirty_bytes > 0 && policy.is_old_enough(row.dirty_ms, self.time_ms) {
            member.dirty_bytes += row.dirty_bytes;
            member.is_overdue |= policy.max_lag_ms.is_some_and(|lag| row.dirty_ms.saturating_add(lag) <= self.time_ms);
        }

        let expiry_ms = row.tombstones_ms.saturating_add(policy.tombstone_ms);
        if row.tombstones_ms > 0 && expiry_ms < self.time_ms && row.offsets.start < policy.slowest {
            member.has_expired_tombstones = true;
            member.is_overdue |= policy.max_lag_ms.is_some() && expiry_ms >= self.last_ms;
        }
    }

    /// Adds the keys of the uncompacted appends in `batches` to the key map. Stops at the first
    /// append that is too recent to be compacted, or when the map is full.
    fn map_keys(&mut self, batches: &[ArchivedBatch], policy: &Policy<'_>, keys_max: usize) {
        for batch in batches.iter().filter(|batch| batch.cleaned_ms == DIRTY) {
            let member = self.members.entry(batch.stream).or_default();
            member.is_mapped |= batch.log_end() > self.limit || !policy.is_old_enough(batch.timestamp_ms, self.time_ms);
            if member.is_mapped {
                return;
            }
            if self.keys.len() >= keys_max {
                self.is_partial = true;
                return;
            }

            for record in batch.records() {
                if let Some(key) = RecordFields::of(record.meta).key {
                    self.keys.insert(batch.stream, &key, record.offset);
                }
            }
            member.horizon = member.horizon.max(batch.end());
            member.log_horizon = member.log_horizon.max(batch.log_end());
        }
    }

    fn rewrite<D: Disk>(
        &mut self,
        packer: &Packer<'_, D>,
        file: &ArchiveFile,
        context: RoundContext<'_>,
        pace: &mut Paced<'_>,
        removals: &mut BTreeMap<u64, Removals>,
    ) -> Result<Built, RecordReadError> {
        let RoundContext { input, timing, policies } = context;
        let mut edit = |batch: ArchivedBatch| {
            let Some(policy) = policies.by_stream.get(&batch.stream) else { return Some(batch) };
            let mut removed = Removals::default();
            let left = self.compact(&batch, policy, timing.time_ms, &mut removed);
            if removed.in_stream.tombstones_end > 0 {
                removed.tombstones_as_of = input.as_of;
            }
            if removed != Removals::default() {
                removals.entry(batch.stream).or_default().add(removed);
            }

            if left.as_ref().is_none_or(|left| left.stored_bytes() < batch.stored_bytes()) {
                packer.omit(batch.log_offset..batch.log_end());
            }
            left
        };

        let built = packer.rewrite(file, &mut edit, pace)?;
        self.proposed =
            built.step.files().next().map(|new| ProposedRewrite { file: new.id, position: Position::after(file) });
        Ok(built)
    }

    /// Compacts one append; `None` if no record remains. If tombstones remain in an append that is
    /// compacted for the first time, their retention period starts at `now_ms`.
    fn compact(
        &self,
        batch: &ArchivedBatch,
        policy: &Policy<'_>,
        now_ms: u64,
        removed: &mut Removals,
    ) -> Option<ArchivedBatch> {
        let is_in_pass = |member: &&Member| batch.cleaned_ms != DIRTY || batch.number < member.horizon;
        let Some(member) = self.members.get(&batch.stream).filter(is_in_pass).filter(|_| batch.log_end() <= self.limit)
        else {
            return Some(batch.clone());
        };

        let has_expired =
            batch.cleaned_ms > CLEAN && batch.cleaned_ms.saturating_add(policy.tombstone_ms) < self.time_ms;
        let mut kept = Vec::<Record<'_>>::new();
        let mut has_removed = false;
        let mut has_tombstones = false;
        for record in batch.records() {
            let RecordFields { key, is_null, .. } = RecordFields::of(record.meta);
            let is_tombstone = key.is_some() && is_null && record.payload.is_empty();
            // Keep a tombstone that is the stream's last archived record. A consumer advances by
            // reading records, so without the last one it would never reach the stream's end.
            let is_removable = record.offset < policy.slowest && record.offset.next() < member.archived_end;
            let is_replaced = key.is_some_and(|key| self.keys.is_replaced(batch.stream, &key, record.offset));

            if is_replaced || (is_tombstone && has_expired && is_removable) {
                let archived_end = member.archived_end.max(member.horizon);
                assert!(record.offset.next() < archived_end, "no archived record follows offset {}", record.offset);
                assert!(is_replaced || record.offset < policy.slowest, "a cursor has not read this tombstone");

                has_removed = true;
                if is_replaced {
                    removed.in_stream.end = member.horizon.0;
                    removed.in_log.end = member.log_horizon.0;
                } else {
                    let later_records = batch.end() - record.offset.next();
                    removed.in_stream.tombstones_end = record.offset.next().0;
                    removed.in_log.tombstones_end = (batch.log_end() - later_records).0;
                }
            } else {
                has_tombstones |= is_tombstone;
                kept.push(record);
            }
        }
        if kept.is_empty() {
            return None;
        }

        let mut left = if has_removed { batch.with_only(&kept) } else { batch.clone() };
        if !has_tombstones {
            left.cleaned_ms = CLEAN;
        } else if batch.cleaned_ms == DIRTY {
            left.cleaned_ms = now_ms.max(self.time_ms).max(CLEAN + 1);
        }
        Some(left)
    }
}

/// Reads the appends that `row`, a row of the file's index, describes. Appends that compaction has
/// removed are left out.
fn read_batches(
    records: &RecordReader,
    file: &ArchiveFile,
    row: &Row,
    pace: &mut Paced<'_>,
) -> Result<Vec<ArchivedBatch>, RecordReadError> {
    pace.spend(row.stored_bytes)?;
    records.packed(file)?.batches(records.cache(), row).ok_or_else(|| records.damaged(file.id, file.first_offset()))
}
