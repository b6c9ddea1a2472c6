//! Retention: automatic trims of records that exceed the configured size or age.
//!
//! The leader decides what to trim and proposes a regular trim entry, so all nodes agree. Every
//! node keeps waypoints of its readable log ([`Waypoint`]: offset, bytes before it, latest
//! timestamp before it), so that a new leader can decide without reading the log. There are at most
//! `PLACES_MAX`; a restart estimates them from the segments' indexes, and errs towards keeping.
//!
//! **By size.** Trims up to the newest waypoint that leaves at least the configured number of bytes
//! in the log and the archive. This does not depend on clocks. Some records do not count towards
//! the limit: those of streams with their own retention, and those that a stream has already
//! deleted. If the log may contain such records, the leader first measures the bytes that do count
//! ([`SizeSurvey`]), and trims only as far as that measurement allows.
//!
//! **By age.** A clock that is years off must not delete anything. So a record is trimmed only if
//! it is too old by the leader's clock and by the cluster time (`clock.rs`), and a majority of
//! the clocks agrees with the leader's. One trim removes at most a configured share of the records,
//! followed by a pause.
//!
//! Retention stops at the first record that is needed by a named snapshot or by a stream with its
//! own retention (`super::stop`); `crate::features::retention::expiry` describes the exception.
//! Retention is disabled on nodes with an embedded state machine, whose snapshots determine the
//! trims.

use std::collections::VecDeque;

use graven_frame::Frame;
use graven_raft::{Index, Tick};
use graven_wal::{FreeSpace, Waypoint};

use super::pause::Pause;
use super::record_times::RecordTimes;
use super::stop::{RetentionStop, reach};
use super::survey::{Excess, SizeSurvey};
use crate::background::Deferred;
use crate::clock::trim_time;
use crate::config::Retention;
use crate::context::{Context, ControlEntry};
use crate::effect::Now;
use crate::features::archive::table::{ArchiveFile, FileClass, FileList};
use crate::features::list::Tables;
use crate::log_view::{LogView, Mark};
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::replicate::follower_report::FollowerReports;
use crate::tables::tags;
use crate::trims::losses::LogTrim;

/// Maximum number of waypoints, the sampled log positions at which retention may trim. The limit is
/// four times the usual number, to allow for a log that cannot be trimmed for a while. This many
/// waypoints take 32 KiB.
const PLACES_MAX: usize = 1024;
/// The retained size or age is divided into this many steps, with a possible trim position after
/// each. So the log exceeds its limit by at most one step.
const PARTS: u64 = 256;
/// Minimum distance between possible trim positions, to avoid trims of only a few entries.
const STEP_BYTES_MIN: u64 = 16 << 10;
/// Distance between possible trim positions if retention has an age limit but no size limit.
const STEP_BYTES_AGE: u64 = 1 << 20;
/// Interval at which the age of records is checked while nothing is appended.
const CHECK_EVERY_US: u64 = 1_000_000;
/// Retention by age pauses after a trim of the maximum allowed size, to leave time to notice a
/// wrong clock or setting. The pause lasts the maximum record age divided by this number, but at
/// most an hour.
const PAUSE_PARTS: u64 = 16;
const PAUSE_MAX_US: u64 = 3_600_000_000;
/// Retention by age is reported as blocked only once records exceed the maximum age by
/// 1/`OVERDUE_PARTS` of that age. The slack avoids false alarms: a stream whose own retention has
/// the same maximum age is trimmed somewhat later than the log.
const OVERDUE_PARTS: u64 = 8;

/// Decides on automatic trims by size and age. It keeps waypoints for this: sampled log positions
/// with their offset, size and time.
#[derive(Debug)]
pub(crate) struct RetentionMarks {
    retention: Retention,
    /// The positions at which the log may be trimmed, in ascending order.
    places: VecDeque<Waypoint>,
    /// The position after the last entry that is committed and durable here.
    end: Waypoint,
    times: RecordTimes,
    /// Whether a possible trim position was added since the last check for a trim.
    has_news: bool,
    looked: Option<Tick>,
    /// No trims by age before this time.
    paused_until: Option<Tick>,
    /// The highest offset up to which retention has wanted to trim, judging only by the log's age
    /// and total size. The actual trim may stop earlier: snapshots or streams may need the records,
    /// and some records, such as those of dropped streams, do not count towards the size limit.
    wanted: LogOffset,
    /// The result of the last `SizeSurvey`, which measures the bytes that count towards the size
    /// limit.
    excess: Option<Excess>,
    /// The snapshot or stream that blocked the deletion of overdue records at the last check.
    stop: Option<RetentionStop>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AgeTrim {
    /// The records before this offset are trimmed.
    before: LogOffset,
    /// Whether this trim was cut short at the largest share of the log that one trim may remove.
    is_capped: bool,
}

impl RetentionMarks {
    /// Creates the state from `places`, the sampled positions of the log up to the entry `start`.
    /// `None` if retention has no size or age limit.
    pub(crate) fn new(retention: Retention, places: &[Waypoint], start: Mark) -> Option<RetentionMarks> {
        if !retention.is_set() {
            return None;
        }

        let Mark { index, next_offset, timestamp_ms, .. } = start;
        let bytes = places.last().map_or(0, |last| last.bytes);
        let end = Waypoint { index: index.0, next_offset: next_offset.0, bytes, timestamp_ms };
        let mut marks = RetentionMarks {
            retention,
            places: VecDeque::new(),
            end,
            times: RecordTimes::default(),
            has_news: true,
            looked: None,
            paused_until: None,
            wanted: LogOffset::ZERO,
            excess: None,
            stop: None,
        };

        for place in places {
            marks.remember(*place);
        }
        marks.remember(end);
        Some(marks)
    }

    /// Accounts for the size and time of the newly committed entries up to `readable`. Must be
    /// called before `LogView::advance_readable`, while the entries' frames are still in memory.
    pub(crate) fn passes(marks: Option<&mut RetentionMarks>, log: &LogView, readable: Index) {
        let Some(marks) = marks else { return };
        let first = log.readable().index.next();
        let last = readable.min(log.last().index);
        for index in (first.0..=last.0).map(Index) {
            if let Some(frame) = log.frame(index) {
                marks.pass(frame);
            }
        }
    }

    fn pass(&mut self, frame: &Frame) {
        let mark = Mark::of(frame);
        self.extend(mark, FreeSpace::record_bytes(frame.encoded_len()));
    }

    fn extend(&mut self, mark: Mark, bytes: u64) {
        let last = self.places.back().copied().unwrap_or_default();
        // If much time has passed since the previous entry, add a possible trim position before the
        // new entry. Otherwise the older records could not be trimmed until the new entry is too
        // old as well.
        if self.step_ms().is_some_and(|step| mark.timestamp_ms.saturating_sub(last.timestamp_ms) >= step) {
            self.remember(self.end);
        }

        let Mark { index, next_offset, timestamp_ms, .. } = mark;
        if next_offset.0 > self.end.next_offset {
            self.times.on_records(LogOffset(self.end.next_offset), timestamp_ms);
        }
        self.end = Waypoint { index: index.0, next_offset: next_offset.0, bytes: self.end.bytes + bytes, timestamp_ms };
        if self.end.bytes - self.places.back().map_or(0, |last| last.bytes) >= self.step_bytes() {
            self.remember(self.end);
        }
    }

    fn remember(&mut self, place: Waypoint) {
        if self.places.back().is_some_and(|last| last.index >= place.index) {
            return;
        }
        if self.places.len() >= PLACES_MAX {
            // Thin out the older half by dropping every second waypoint. Precision matters only
            // near the retention limit.
            let mut nth = 0;
            self.places.retain(|_| {
                nth += 1;
                nth > PLACES_MAX / 2 || nth % 2 == 0
            });
        }
        self.places.push_back(place);
        self.times.on_waypoint(LogOffset(place.next_offset), place.timestamp_ms);
        self.has_news = true;
    }

    fn step_bytes(&self) -> u64 {
        self.retention.bytes.map_or(STEP_BYTES_AGE, |bytes| (bytes / PARTS).max(STEP_BYTES_MIN))
    }

    fn age_ms(&self) -> Option<u64> {
        self.retention.age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }

    fn step_ms(&self) -> Option<u64> {
        self.age_ms().map(|age| age / PARTS)
    }

    fn forget_before(&mut self, first_offset: LogOffset) {
        self.times.forget_before(first_offset);
        while self.places.front().is_some_and(|place| LogOffset(place.next_offset) <= first_offset) {
            self.places.pop_front();
        }
    }

    /// The offset of the newest sampled log position that satisfies `may_go`. This is a binary
    /// search, so `may_go` must also hold for all older positions.
    fn newest(&self, may_go: impl Fn(&Waypoint) -> bool) -> Option<LogOffset> {
        let at = self.places.partition_point(|place| may_go(place));
        let place = at.checked_sub(1).and_then(|at| self.places.get(at)).copied();
        let place = if may_go(&self.end) { Some(self.end) } else { place };
        place.map(|place| LogOffset(place.next_offset))
    }

    /// The highest offset up to which the log can be trimmed while keeping the configured size. All
    /// records count here, even those of dropped streams. Archived records count with the size of
    /// their archive files, not with their original size in the log.
    ///
    /// The entries up to the index `released` are deleted, and do not count. An index is needed to
    /// identify them, because entries without records, such as key changes, all share one offset.
    /// So the offset at which the archive ends (`archive.front`) is not enough.
    fn trim_offset_by_size(&self, archive: &FileList, released: Index) -> Option<LogOffset> {
        let keep = self.retention.bytes?;
        let is_in_log =
            |place: &&Waypoint| LogOffset(place.next_offset) >= archive.front() && Index(place.index) >= released;
        let log_start = self.places.iter().find(is_in_log).unwrap_or(&self.end);

        let mut kept = self.end.bytes - log_start.bytes;
        if kept >= keep {
            let excess = self.end.bytes - keep;
            return self.newest(|place| place.bytes <= excess);
        }

        for file in archive.newest_first() {
            if kept >= keep {
                return Some(file.next_offset());
            }
            kept += file.bytes;
        }
        None
    }

    /// The offset up to which all records are too old at `time_ms`. Checks the archive files too,
    /// because the log positions that are sampled after a restart do not cover the archived
    /// records.
    fn trim_offset_by_age(&self, archive: &FileList, time_ms: u64) -> Option<LogOffset> {
        let before_ms = time_ms.checked_sub(self.age_ms()?)?;
        let old = |files: &[ArchiveFile]| {
            Some(files[..files.partition_point(|file| file.last_ms < before_ms)].last()?.next_offset())
        };
        let in_files = old(archive.files_of(FileClass::Main)).max(old(archive.files_of(FileClass::Compacted)));
        self.newest(|place| place.timestamp_ms < before_ms).max(in_files)
    }

    /// How far the next trim by age goes, in a log that begins at the offset `first`. One trim
    /// removes at most the configured share of the records.
    fn capped_age_trim(&self, archive: &FileList, first: LogOffset, time_ms: u64) -> Option<AgeTrim> {
        let before = self.trim_offset_by_age(archive, time_ms)?;
        let records = u128::from(LogOffset(self.end.next_offset).since(first));
        let share = records * u128::from(self.retention.share_thousandths) / 1000;
        // Allow at least one record. Otherwise the share of a short log would round down to zero.
        let max_offset = first + u64::try_from(share).unwrap_or(u64::MAX).max(1);
        Some(AgeTrim { before: before.min(max_offset), is_capped: before > max_offset })
    }

    fn pause_us(&self) -> u64 {
        let part = self.age_ms().unwrap_or(0).saturating_mul(1000) / PAUSE_PARTS;
        part.clamp(CHECK_EVERY_US, PAUSE_MAX_US)
    }

    /// The next trim entry, if this leader has to propose one now. `released` is the index of the
    /// last entry that this node has deleted.
    pub(crate) fn next_trim(
        &mut self,
        ctx: &Context,
        reports: &FollowerReports,
        tables: &Tables,
        released: Index,
        now: Now,
    ) -> Option<ControlEntry> {
        let due = self.deadline(ctx).is_some_and(|due| due <= now.tick) || self.has_news;
        // No entries can be proposed during a leader transfer; the trim follows later.
        if !due || !self.decides(ctx) || ctx.core.transferring().is_some() {
            return None;
        }

        let trimmed = tables.trims.visible().first_offset;
        let first = trimmed.max(tables.expiry.visible().before);
        self.has_news = false;
        self.looked = Some(now.tick);
        self.forget_before(first);

        // Only one trim at a time, including trims requested by clients.
        if tables.trims.latest().first_offset > trimmed || tables.expiry.latest().before > first {
            return None;
        }

        let may_age = self.paused_until.is_none_or(|until| until <= now.tick);
        let time_ms = trim_time(ctx, reports, now).filter(|time_ms| Pause::at(ctx, tables, *time_ms).is_none());
        let archive = tables.archive.visible().list();
        let aged = time_ms.filter(|_| may_age).and_then(|time_ms| self.capped_age_trim(archive, first, time_ms));
        let by_age = aged.map_or(first, |trim| trim.before.max(first));
        let mut by_size = self.trim_offset_by_size(archive, released).unwrap_or(LogOffset::ZERO);
        self.wanted = self.wanted.max(by_age).max(by_size);
        let mut overdue = by_size;
        if needs_survey(tables) {
            let excess = self.surveyed(ctx);
            by_size = by_size.min(excess.map_or(LogOffset::ZERO, |excess| excess.before));
            overdue = overdue.min(excess.map_or(LogOffset::ZERO, |excess| excess.wanted));
        }

        let slack_ms = self.age_ms().unwrap_or(0) / OVERDUE_PARTS;
        let trim_offset_by_age =
            time_ms.and_then(|time_ms| self.trim_offset_by_age(archive, time_ms.saturating_sub(slack_ms)));
        let overdue = overdue.max(trim_offset_by_age.unwrap_or(LogOffset::ZERO));
        self.stop = if overdue > first { reach(tables, overdue).stop } else { None };

        let before = reach(tables, by_size.max(by_age)).before;
        let trim_before = before.min(tables.streams.first_kept().unwrap_or(LogOffset::MAX));
        let entry = if trim_before > trimmed {
            self.timed_trim(archive, trim_before).entry(tags::TRIM, ctx)
        } else if before > first {
            self.timed_trim(archive, before).entry(tags::EXPIRY, ctx)
        } else {
            return None;
        };

        if aged.is_some_and(|trim| trim.is_capped) {
            self.paused_until = Some(now.tick.after(self.pause_us()));
        }
        Some(entry)
    }

    /// A trim up to `before`, with the latest time that its last record is known to have.
    fn timed_trim(&self, archive: &FileList, before: LogOffset) -> LogTrim {
        let last_in = |class| {
            let files = archive.files_of(class);
            files[..files.partition_point(|file| file.next_offset() <= before)].last().map(|file| file.last_ms)
        };
        let archived_ms = last_in(FileClass::Main).max(last_in(FileClass::Compacted));
        LogTrim::new(before, self.times.last_before(before).max(archived_ms))
    }

    /// The result of the last `SizeSurvey`, unless it is from an earlier term. The measurement
    /// depends on uncommitted entries, which another leader may have replaced.
    fn surveyed(&self, ctx: &Context) -> Option<Excess> {
        self.excess.filter(|excess| excess.term == ctx.core.term())
    }

    /// Estimates how many bytes of the log are held back by keeping the record at `offset`. That is
    /// the size of the log from `offset` on, or 0 if retention does not want to trim that record
    /// yet.
    pub(crate) fn held_back_from(&self, offset: LogOffset) -> u64 {
        let place = self.places.get(self.places.partition_point(|place| LogOffset(place.next_offset) <= offset));
        place.filter(|_| offset < self.wanted).map_or(0, |place| self.end.bytes - place.bytes)
    }

    /// Whether this node makes automatic trims: it leads, and has no embedded state machine.
    fn decides(&self, ctx: &Context) -> bool {
        ctx.not_serving().is_none() && !ctx.keeps_log_for_machine()
    }

    /// When to check next for records that have become too old; `None` if this node makes no
    /// automatic trims.
    pub(crate) fn deadline(&self, ctx: &Context) -> Option<Tick> {
        self.decides(ctx).then(|| self.looked.map_or(Tick(0), |looked| looked.after(CHECK_EVERY_US)))
    }
}

impl Replica {
    /// The inputs for measuring the bytes that count towards the log's size limit; `None` unless
    /// retention by size is waiting for that measurement. Takes time linear in the number of
    /// streams.
    #[must_use]
    pub fn size_survey(&self) -> Option<SizeSurvey> {
        self.deferred_size_survey().map(|complete| complete())
    }

    /// Like [`Replica::size_survey`], but returns a closure. The work that is linear in the number
    /// of streams is done when the caller runs that closure.
    #[must_use]
    pub fn deferred_size_survey(&self) -> Option<Deferred<SizeSurvey>> {
        let Replica { ctx, tables, .. } = self;
        let marks = self.features.retention.as_ref().filter(|marks| marks.decides(ctx) && needs_survey(tables))?;
        let index = ctx.log.readable().index;
        if marks.surveyed(ctx).is_some_and(|excess| excess.index == index) {
            return None;
        }

        let first_offset = tables.trims.visible().first_offset.max(tables.expiry.visible().before);
        let by_size = marks.trim_offset_by_size(tables.archive.visible().list(), self.checkpoints.released)?;
        // Skip the measurement only if the log is within its size limit. If a snapshot or stream
        // blocks all trims, measure anyway, to find out whether retention is held up.
        if by_size <= first_offset {
            return None;
        }

        let survey = SizeSurvey {
            term: ctx.core.term(),
            index,
            keep_bytes: marks.retention.bytes?,
            first_offset,
            before_max: reach(tables, by_size).before,
            streams: Vec::new(),
            last_id: tables.streams.last_id(),
        };
        let streams = tables.streams.share();
        Some(Box::new(move || SizeSurvey { streams: streams.under_log_retention().cloned().collect(), ..survey }))
    }

    /// The offset before which records exceed the log's `age` at `time_ms`; `None` if none does. A
    /// stream that stops retention now may have been trimmed by then, so stops do not count.
    pub(super) fn aged_before(&self, time_ms: u64) -> Option<LogOffset> {
        let marks = self.features.retention.as_ref().filter(|marks| marks.decides(&self.ctx))?;
        let aged = marks.trim_offset_by_age(self.tables.archive.visible().list(), time_ms)?;
        let first = self.tables.trims.visible().first_offset.max(self.tables.expiry.visible().before);
        (aged > first).then_some(aged)
    }

    /// What keeps the log's retention from deleting overdue records; `None` unless this node leads.
    #[must_use]
    pub fn retention_stop(&self) -> Option<&RetentionStop> {
        self.features.retention.as_ref().filter(|marks| marks.decides(&self.ctx))?.stop.as_ref()
    }

    /// Handles the result of
    /// [`SizeSurveyor::run`](crate::workers::archive::size_survey::SizeSurveyor::run).
    pub fn size_surveyed(&mut self, now: Now, excess: Excess) {
        if let Some(marks) = &mut self.features.retention {
            marks.excess = Some(excess);
            marks.has_news = true;
        }
        self.settle(now);
    }
}

/// Whether retention by size must measure the log first, because some records may not count towards
/// the size limit, such as those of dropped streams. Without an archive, such records count too,
/// because they take up space until the log is trimmed.
fn needs_survey(tables: &Tables) -> bool {
    let may_have_staged_records = !tables.transactional_ids.latest().is_empty();
    tables.streams.may_have_uncounted_records() || may_have_staged_records
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use graven_frame::Chain;

    use super::*;
    use crate::append::idempotency_keys::{IdempotencyKeys, KeyVerdict};
    use crate::append::sessions::Placed;
    use crate::features::archive::table::FileId;

    const NO_ARCHIVE: FileList =
        FileList { serial: 0, front: 0, as_of: 0, whole_offsets: 0, files: Vec::new(), homes: Vec::new() };
    const YEAR_MS: u64 = 365 * 86_400_000;
    const NOW_MS: u64 = 60 * YEAR_MS;

    fn mark(index: u64, timestamp_ms: u64) -> Mark {
        Mark { index: Index(index), term: 1, chain: Chain::START, next_offset: LogOffset(index * 10), timestamp_ms }
    }

    fn marks(bytes: Option<u64>, age_ms: Option<u64>) -> RetentionMarks {
        let retention = Retention { bytes, age: age_ms.map(Duration::from_millis), ..Retention::default() };
        RetentionMarks::new(retention, &[], mark(0, 0)).expect("it is set")
    }

    #[test]
    fn at_least_the_bytes_asked_for_stay_and_at_most_one_part_more() {
        for (keep, entry) in [(1 << 20, 1_000), (64 << 20, 50_000), (1 << 20, 3_000_000)] {
            let mut marks = marks(Some(keep), None);
            let mut before = LogOffset::ZERO;
            for index in 1..=20_000 {
                marks.extend(mark(index, 0), entry);
                let total = index * entry;
                before = marks.trim_offset_by_size(&NO_ARCHIVE, Index::ZERO).unwrap_or(before).max(before);
                let stay = total - before.0 / 10 * entry;
                assert!(stay >= keep.min(total), "{stay} of {keep} after {index}");
                assert!(stay < keep + marks.step_bytes() + 2 * entry, "{stay} of {keep} after {index}");
                assert!(marks.places.len() <= PLACES_MAX);
                if index % 7 == 0 {
                    marks.forget_before(before);
                }
            }
        }
    }

    #[test]
    fn places_are_found_again_after_a_restart() {
        let places: Vec<Waypoint> = (1..5_000)
            .map(|nth| Waypoint { index: nth, next_offset: nth * 10, bytes: nth << 16, timestamp_ms: nth })
            .collect();
        let retention = Retention { bytes: Some(1 << 20), ..Retention::default() };
        let mut marks = RetentionMarks::new(retention, &places, mark(4_999, 4_999)).expect("it is set");
        assert!(marks.places.len() <= PLACES_MAX);
        assert_eq!(marks.trim_offset_by_size(&NO_ARCHIVE, Index::ZERO), Some(LogOffset((4_999 - 16) * 10)));
        marks.extend(mark(5_000, 5_000), 1 << 16);
        assert_eq!(marks.trim_offset_by_size(&NO_ARCHIVE, Index::ZERO), Some(LogOffset((5_000 - 16) * 10)));
    }

    /// An archive of four files of 100 bytes each, the last of which ends at offset 40.
    fn archive(front: u64) -> FileList {
        let file = |nth: u64| ArchiveFile {
            id: FileId { serial: nth, crc: 0 },
            first_offset: nth * 10 - 5,
            next_offset: nth * 10,
            last_ms: nth * 1_000,
            bytes: 100,
            checksums: vec![0],
            packed: None,
        };
        FileList { front, files: (1..=4).map(file).collect(), ..FileList::default() }
    }

    #[test]
    fn archived_records_grow_old_after_a_restart_too() {
        let retention = Retention { age: Some(Duration::from_millis(1_000)), bytes: Some(150), ..Retention::default() };
        let marks = RetentionMarks::new(retention, &[], mark(9, 9_000)).expect("it is set");
        let trim_offset_by_age = [2_000, 2_001, 4_001].map(|ms| marks.trim_offset_by_age(&archive(90), ms));
        assert_eq!(trim_offset_by_age, [None, Some(LogOffset(10)), Some(LogOffset(30))]);
        assert_eq!(marks.trim_offset_by_size(&archive(90), Index::ZERO), Some(LogOffset(20)));
    }

    #[test]
    fn bytes_that_the_archive_has_freed_do_not_count() {
        let mut marks = marks(Some((1 << 20) + 150), None);
        (1..=100).for_each(|index| marks.extend(mark(index, 0), 64 << 10));
        let trim_offset_by_size = |front| marks.trim_offset_by_size(&archive(front), Index::ZERO);
        assert_eq!(trim_offset_by_size(100), Some(LogOffset(830)), "the log after the front exceeds the limit");
        assert_eq!(trim_offset_by_size(840), Some(LogOffset(20)), "the log and two files reach the limit");
        assert_eq!(trim_offset_by_size(850), None);
    }

    #[test]
    fn deleted_entries_without_records_do_not_count() {
        let mut marks = marks(Some((1 << 20) + 150), None);
        for index in 1..=100 {
            marks.extend(Mark { next_offset: LogOffset(40), ..mark(index, 0) }, 64 << 10);
        }

        let trim_offset_by_size = |released| marks.trim_offset_by_size(&archive(40), Index(released));
        assert_eq!(trim_offset_by_size(83), Some(LogOffset(40)), "the remaining log exceeds the limit");
        assert_eq!(trim_offset_by_size(84), Some(LogOffset(20)), "the log and two files reach the limit");
        assert_eq!(trim_offset_by_size(85), None);
    }

    #[test]
    fn what_is_older_than_the_age_goes_and_nothing_younger() {
        let mut marks = marks(None, Some(256_000));
        for (index, at_ms) in [(1, 1_000), (2, 1_500), (3, 90_000), (4, 90_001), (5, 400_000)] {
            marks.extend(mark(index, at_ms), 100);
        }
        for (now_ms, expected) in [
            (256_000, None),
            (257_000, None),
            (257_001, Some(10)),
            (257_500, Some(10)),
            (257_501, Some(20)),
            (346_000, Some(20)),
            (346_001, Some(30)),
            (346_002, Some(40)),
            (656_000, Some(40)),
            (656_001, Some(50)),
        ] {
            let trim_offset_by_age =
                marks.trim_offset_by_age(&NO_ARCHIVE, now_ms).filter(|before| *before > LogOffset::ZERO);
            assert_eq!(trim_offset_by_age, expected.map(LogOffset), "at {now_ms}");
        }
    }

    #[test]
    fn one_trim_by_age_takes_a_share_and_the_last_record_goes_too() {
        let mut marks = marks(None, Some(1_000));
        (1..=100).for_each(|index| marks.extend(mark(index, index), 100));
        for (first, before, is_capped) in [(0, 250, true), (250, 437, true), (998, 999, true), (999, 1_000, false)] {
            let trim = marks.capped_age_trim(&NO_ARCHIVE, LogOffset(first), NOW_MS);
            assert_eq!(trim, Some(AgeTrim { before: LogOffset(before), is_capped }));
        }
        assert_eq!(marks.capped_age_trim(&NO_ARCHIVE, LogOffset(980), 500), None, "the time before the age");
    }

    #[test]
    fn an_idempotency_key_holds_its_time_of_service() {
        let mut keys = IdempotencyKeys::default();
        let key = crate::append::idempotency_keys::KEY_BIT | 7;
        let placed = Placed { sequence: 5, index: Index(1), first: 0, count: 1, term: 1, timestamp_ms: 100 };
        keys.append(key, placed);
        // Simulate an outage of an hour, which the next leader excludes from idle times.
        let hour = 3_600_000;
        assert_eq!(keys.validate(key, 5, 100 + hour), KeyVerdict::New);
        keys.exclude(Index(2), hour, 100 + hour);
        assert!(matches!(keys.validate(key, 5, 100 + hour), KeyVerdict::Duplicate(found) if found.first == 0));
        keys.truncate(Index(2));
        assert_eq!(keys.validate(key, 5, 100), KeyVerdict::Duplicate(placed), "the entry was not committed");
    }
}
