//! Judges a whole run: whether it was long enough for its rates, and whether the rate fell.
//!
//! A rate is the work divided by its time, so it includes every wait that occurred. It can still be
//! far from the disk's lasting rate, if a few long waits decide it or the disk's speed changes.

use std::time::Duration;

use super::LARGEST_BATCH;
use super::all_syncs::AllSyncs;
use super::measure::{Figures, Work};
use super::series::Series;

/// The largest relative error that a check accepts. It leaves a margin below the fifth that the
/// report promises, because the checks themselves use measured figures.
const TOLERANCE: f64 = 0.15;
/// How many standard errors must fit into [`TOLERANCE`].
const STANDARD_ERRORS: f64 = 2.5;
/// Fewer syncs say nothing about their variation.
const MIN_SYNCS: u64 = 3;
/// The rate has fallen if it ends below this fraction of an earlier rate.
const FALLEN: f64 = 0.75;
/// Like `FALLEN`, for a comparison with the run's first moments, whose rates are less precise.
const FALLEN_FROM_START: f64 = 0.5;

/// The syncs of group commit with one number of writers.
#[derive(Debug, Clone, Copy)]
pub(super) struct GroupSyncs {
    pub(super) work: Work,
    pub(super) longest_sync: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct Assessment {
    /// The number of all syncs.
    pub(super) syncs: u64,
    /// The time of the measured syncs.
    pub(super) time: Duration,
    pub(super) longest_sync: Duration,
    /// The longest [`wait`] of any row.
    longest_wait: Duration,
    pub(super) fall: Option<Fall>,
    /// Whether a rate in the tables may be off by more than a fifth.
    pub(super) is_too_short_for_tables: bool,
    /// Whether a rate in the verdict may be off by more than a fifth.
    pub(super) is_too_short_for_verdict: bool,
}

/// A rate that was clearly lower at the end of the run than earlier.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fall {
    pub(super) from: f64,
    pub(super) to: f64,
    pub(super) unit: &'static str,
}

impl Assessment {
    /// Judges the results of a run, in which `group_commit` came before `series`. `first_bulk_rate`
    /// is the syncs per second of the largest batch, before anything else was written.
    pub(super) fn of(first_bulk_rate: f64, group_commit: &[GroupSyncs], series: &[&Series]) -> Assessment {
        let all = || series.iter().flat_map(|series| series.turns.iter().chain(&series.alone));
        let longest_of_groups = group_commit.iter().map(|row| row.longest_sync).max().unwrap_or_default();
        let usual_sync = all().map(|figures| figures.latencies.quantile(0.5)).min().unwrap_or_default();
        let group_wait = wait(longest_of_groups, usual_sync);
        let total: Work = all().map(Figures::total).chain(group_commit.iter().map(|row| row.work)).sum();
        let longest_wait = all().map(longest_wait_of).fold(group_wait, Duration::max);

        // The series of the default log, from single appends to bulk.
        let of_default: Vec<_> = series.iter().filter_map(|series| Some((*series, series.alone.as_ref()?))).collect();
        let fall = find_fall(group_commit, &of_default).or_else(|| {
            let first_single_rate = group_commit.first().map_or(0.0, |row| row.work.per_second());
            let (_, single) = of_default.first()?;
            let (_, bulk) = of_default.last()?;
            fall_of_singles(first_single_rate, single).or_else(|| fall_of_bulk(first_bulk_rate, bulk))
        });
        let is_sound = |alone: &Figures| is_steady(alone) && outlasts(alone.total(), longest_wait);
        let mut of_verdict = of_default.first().into_iter().chain(of_default.last());
        let is_verdict_sound = fall.is_none() && of_verdict.all(|(_, alone)| is_sound(alone));

        let are_turns_sound = (series.iter().flat_map(|series| &series.turns))
            .all(|figures| is_precise(figures) && outlasts(figures.total(), longest_wait));
        // The default log must have had the same rate in its turns as it had alone.
        let are_turns_confirmed = of_default.iter().all(|(series, alone)| {
            let in_turns = series.default_log.map_or(0.0, |at| series.turns[at].plain_total().per_second());
            is_sound(alone) && agree(in_turns, alone.plain_total().per_second())
        });
        // Group commit cannot sync more often than one writer of single appends, except on credit.
        let max_rate = of_default.first().map_or(f64::MAX, |(_, single)| single.syncs_per_second() * (1.0 + TOLERANCE));
        let is_group_commit_sound =
            group_commit.iter().all(|row| outlasts(row.work, longest_wait) && row.work.per_second() <= max_rate);

        Assessment {
            syncs: total.syncs,
            time: total.time,
            longest_sync: all().map(|figures| figures.sync_times.quantile(1.0)).fold(longest_of_groups, Duration::max),
            longest_wait,
            fall,
            is_too_short_for_tables: !(is_verdict_sound
                && are_turns_sound
                && are_turns_confirmed
                && is_group_commit_sound),
            is_too_short_for_verdict: !is_verdict_sound,
        }
    }

    /// Judges a run with `--writers`. `rows` has the results of each batch size, and `repeated`
    /// those of the smallest one at the end. All rates are those of one writer.
    pub(super) fn of_writers(
        first_bulk_rate: f64,
        rows: &[&Figures],
        repeated: &Figures,
        are_steady: bool,
    ) -> Assessment {
        let all = || rows.iter().copied().chain([repeated]);
        let total: Work = all().map(Figures::total).sum();

        let fall = rows.first().zip(rows.last()).and_then(|(single, bulk)| {
            let from = single.syncs_per_second();
            let to = fallen_rate(repeated, from, repeated.latencies.longest_wait());
            let of_singles = to.map(|to| Fall { from, to, unit: "syncs a second" });
            of_singles.or_else(|| fall_of_bulk(first_bulk_rate, bulk))
        });

        Assessment {
            syncs: total.syncs,
            time: total.time,
            longest_sync: all().map(|figures| figures.sync_times.quantile(1.0)).max().unwrap_or_default(),
            longest_wait: all().map(longest_wait_of).max().unwrap_or_default(),
            fall,
            is_too_short_for_tables: !are_steady,
            is_too_short_for_verdict: !are_steady,
        }
    }

    /// Adds the syncs that no measurement has timed.
    pub(super) fn with_all(self, all: AllSyncs) -> Assessment {
        Assessment { syncs: all.count, longest_sync: self.longest_sync.max(all.longest), ..self }
    }

    /// The figures to report for `target`, normally those of its turns. If a single stall could
    /// distort them, the default log's figures come from its uninterrupted run instead.
    pub(super) fn reported<'a>(&self, series: &'a Series, target: usize) -> &'a Figures {
        let turns = &series.turns[target];
        match &series.alone {
            Some(alone) if Some(target) == series.default_log && !outlasts(turns.total(), self.longest_wait) => alone,
            _ => turns,
        }
    }
}

/// Whether a measurement without pauses has a precise rate, which is the same in both its halves.
pub(super) fn is_steady(figures: &Figures) -> bool {
    let [first, second] = figures.plain_halves();
    is_precise(figures) && agree(first.per_second(), second.per_second())
}

fn is_precise(figures: &Figures) -> bool {
    figures.total().syncs >= MIN_SYNCS && STANDARD_ERRORS * figures.relative_standard_error() <= TOLERANCE
}

/// The time by which `sync` exceeds two usual syncs. Even a steady disk takes two flushes for a
/// sync that commits the file system's journal.
fn wait(sync: Duration, usual_sync: Duration) -> Duration {
    sync.saturating_sub(2 * usual_sync)
}

fn longest_wait_of(figures: &Figures) -> Duration {
    wait(figures.sync_times.quantile(1.0), figures.sync_times.quantile(0.5))
}

/// Whether one `wait` more or less would change the rate of `work` only slightly.
fn outlasts(work: Work, wait: Duration) -> bool {
    wait <= work.time.mul_f64(TOLERANCE)
}

fn agree(rate: f64, reference: f64) -> bool {
    (rate - reference).abs() <= TOLERANCE * reference
}

/// Compares the last single appends with all earlier rates of syncs, and the last bulk writes with
/// all earlier rates of bytes. On an unchanged disk, no other batch size beats them in that unit.
fn find_fall(group_commit: &[GroupSyncs], of_default: &[(&Series, &Figures)]) -> Option<Fall> {
    let mut early_syncs = group_commit.iter().map(|row| row.work).sum::<Work>().per_second();
    let mut early_mb = 0.0_f64;
    for (series, _) in of_default {
        // The slowest target counts, because the others may have missed the disk's waits by luck.
        let rate = series.turns.iter().map(Figures::syncs_per_second).fold(f64::MAX, f64::min);
        early_syncs = early_syncs.max(rate);
        early_mb = early_mb.max(rate * series.batch_bytes as f64 / 1e6);
    }

    let (_, single) = of_default.first()?;
    if let Some(rate) = fallen_rate(single, early_syncs, single.latencies.longest_wait()) {
        return Some(Fall { from: early_syncs, to: rate, unit: "syncs a second" });
    }

    let (largest, bulk) = of_default.last()?;
    let batch_mb = largest.batch_bytes as f64 / 1e6;
    // A limit of bytes may cause just one wait here, but then it has also delayed the turns.
    let wait = bulk.latencies.longest_wait();
    let is_repeated = largest.turns.iter().any(|figures| figures.latencies.longest_wait() > wait / 2);
    let rate = fallen_rate(bulk, early_mb / batch_mb, if is_repeated { Duration::ZERO } else { wait })?;
    Some(Fall { from: early_mb, to: rate * batch_mb, unit: "MB/s" })
}

/// Compares the last single appends with their rate in the run's first moments.
fn fall_of_singles(first_rate: f64, last: &Figures) -> Option<Fall> {
    fallen_from_start(first_rate, last).map(|to| Fall { from: first_rate, to, unit: "syncs a second" })
}

/// Compares the last bulk writes with their rate in the run's first moments. A volume's burst
/// credit may run out while the files are prepared, before any method is measured.
fn fall_of_bulk(first_rate: f64, last: &Figures) -> Option<Fall> {
    let batch_mb = LARGEST_BATCH as f64 / 1e6;
    fallen_from_start(first_rate, last).map(|to| Fall { from: first_rate * batch_mb, to: to * batch_mb, unit: "MB/s" })
}

fn fallen_from_start(first_rate: f64, last: &Figures) -> Option<f64> {
    fallen_rate(last, first_rate * FALLEN_FROM_START / FALLEN, last.latencies.longest_wait())
}

/// The rate of `figures` or of their second half, if it is clearly below `early_rate`. A single
/// stall is no fall, so the comparison leaves out the time `stall`.
fn fallen_rate(figures: &Figures, early_rate: f64, stall: Duration) -> Option<f64> {
    let [_, second_half] = figures.halves();
    let has_fallen = |work: &Work| {
        let time = work.time.saturating_sub(stall);
        (work.syncs as f64) < FALLEN * early_rate * time.as_secs_f64() && work.syncs >= MIN_SYNCS
    };
    [second_half, figures.total()].into_iter().find(has_fallen).map(Work::per_second)
}
