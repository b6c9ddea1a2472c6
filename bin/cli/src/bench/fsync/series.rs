//! The order in which files and logs are measured, and how they share the time of a run.
//!
//! First they take short turns at each batch size, which compares them fairly. But a disk that
//! throttles or stalls delays whichever of them has the turn. So the log with the default method
//! then writes alone and without a pause, again at each batch size. Single appends come last, so
//! that they see the disk after the longest load.

use std::time::{Duration, Instant};

use rand::Rng;

use super::BATCHES;
use super::measure::{Figures, Stop, Target};
use super::turns::{Player, take_turns};
use crate::error::CliResult;

/// The time that the default log writes alone, in multiples of the time of one file's turns. Single
/// appends get twice as much, because the verdict rests on them.
const ALONE_SHARES: u32 = 4;
/// The time that each such share keeps when the run is late, because a few syncs show no limit.
const MIN_ALONE_SHARE: Duration = Duration::from_millis(125);

/// The results of several files and logs at one batch size.
pub(super) struct Series {
    pub(super) batch_bytes: usize,
    /// The results of the turns, in the order of the targets.
    pub(super) turns: Vec<Figures>,
    /// The index in `turns` of the log with the default method, if it is among the targets.
    pub(super) default_log: Option<usize>,
    /// The result of the default log alone.
    pub(super) alone: Option<Figures>,
}

/// The files and logs that are measured together.
pub(super) struct Group<'a> {
    pub(super) targets: Vec<&'a mut dyn Target>,
    /// The index in `targets` of the log with the default method.
    pub(super) default_log: Option<usize>,
    /// The bytes after which a turn ends early.
    pub(super) max_turn_bytes: u64,
}

impl Group<'_> {
    /// Returns a series for each of [`BATCHES`]. Calls `on_step` with the batch size of each step.
    pub(super) fn measure(
        mut self,
        limit: TimeLimit,
        stop: &Stop,
        rng: &mut impl Rng,
        mut on_step: impl FnMut(usize),
    ) -> CliResult<Vec<Series>> {
        let turn_shares = self.targets.len() as u32;
        let alone_shares = if self.default_log.is_some() { ALONE_SHARES } else { 0 };
        let mut budget =
            Budget { limit, shares_left: (turn_shares + alone_shares) * BATCHES.len() as u32 + alone_shares };

        let mut all = Vec::new();
        for batch_bytes in BATCHES {
            on_step(batch_bytes);
            let turns = self.measure_turns(batch_bytes, &mut budget, stop, rng)?;
            all.push(Series { batch_bytes, turns, default_log: self.default_log, alone: None });
        }

        let Some(default_log) = self.default_log else { return Ok(all) };
        let log = &mut *self.targets[default_log];
        for at in (1..all.len()).chain([0]) {
            let series = &mut all[at];
            on_step(series.batch_bytes);
            log.begin(series.batch_bytes)?;

            let shares = if at == 0 { 2 * ALONE_SHARES } else { ALONE_SHARES };
            let time = budget.take(shares, log.now()).max(limit.each.min(MIN_ALONE_SHARE) * shares);
            let mut figures = Figures::new()?;
            figures.run(log, time, stop)?;
            series.alone = Some(figures);
        }
        Ok(all)
    }

    fn measure_turns(
        &mut self,
        batch_bytes: usize,
        budget: &mut Budget,
        stop: &Stop,
        rng: &mut impl Rng,
    ) -> CliResult<Vec<Figures>> {
        let mut turns = Vec::new();
        for target in &mut self.targets {
            target.begin(batch_bytes)?;
            turns.push(Figures::new()?);
        }
        let Some(first) = self.targets.first() else { return Ok(turns) };
        let time = budget.take(turns.len() as u32, first.now());

        let players = self.targets.iter_mut().zip(&mut turns);
        let players = players.map(|(target, figures)| Player { target: &mut **target, figures }).collect();
        take_turns(players, time, self.max_turn_bytes / batch_bytes as u64, stop, rng)?;
        Ok(turns)
    }
}

/// How long to measure.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeLimit {
    /// The time for one file or log at one batch size.
    pub(super) each: Duration,
    /// If set, the steps are shortened so that the last one ends by this time.
    pub(super) deadline: Option<Instant>,
}

/// Divides the time until a deadline among the remaining steps.
pub(super) struct Budget {
    pub(super) limit: TimeLimit,
    pub(super) shares_left: u32,
}

impl Budget {
    /// The time for the next step, which has `shares` of the remaining shares.
    pub(super) fn take(&mut self, shares: u32, now: Instant) -> Duration {
        let mut time = self.limit.each * shares;
        if let Some(deadline) = self.limit.deadline {
            time = time.min(deadline.saturating_duration_since(now) * shares / self.shares_left);
        }
        self.shares_left -= shares;
        time
    }
}
