//! Measures the latency and the rate of synced writes in short time slices.

use std::iter::Sum;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::bench::latencies::Latencies;
use crate::bench::median;
use crate::error::{CliResult, ErrorCode, Failure};

/// A flag that a signal sets to end the measurement early.
#[derive(Debug, Clone, Default)]
pub(super) struct Stop(Arc<AtomicBool>);

impl Stop {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn check(&self) -> CliResult {
        if self.is_set() { Err(interrupted()) } else { Ok(()) }
    }
}

pub(super) fn interrupted() -> Failure {
    Failure::new(ErrorCode::Unavailable, "interrupted; the files of the measurement were removed")
}

/// A file or log that is measured.
pub(super) trait Target {
    /// Sets the size of the next batches.
    fn begin(&mut self, batch_bytes: usize) -> CliResult;

    /// Prepares for the next write, outside the measured time. Returns `false` if the file was full
    /// and has been rewound, which ends the current time slice.
    fn ready(&mut self) -> CliResult<bool>;

    fn write_synced(&mut self) -> CliResult;

    /// The longest sync of the last write, if that took several.
    fn longest_sync(&self) -> Option<Duration> {
        None
    }

    /// Does housekeeping between two turns, outside the measured time.
    fn rest(&mut self) -> CliResult;

    /// The current time. An emulated disk has its own clock.
    fn now(&self) -> Instant {
        Instant::now()
    }
}

/// A number of synced writes, and the time that they took.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Work {
    pub(super) syncs: u64,
    pub(super) time: Duration,
}

impl Work {
    pub(super) fn per_second(self) -> f64 {
        self.syncs as f64 / self.time.as_secs_f64().max(1e-9)
    }
}

impl Sum for Work {
    fn sum<I: Iterator<Item = Work>>(parts: I) -> Work {
        parts.fold(Work::default(), |sum, part| Work { syncs: sum.syncs + part.syncs, time: sum.time + part.time })
    }
}

/// The number of slices into which a measurement without pauses is divided.
const SLICES: u32 = 20;

/// The measured latencies and sync rates of one file or log at one batch size.
#[derive(Clone)]
pub(super) struct Figures {
    pub(super) latencies: Latencies,
    /// The longest sync of each write. A write that begins a segment takes several.
    pub(super) sync_times: Latencies,
    slices: Vec<Work>,
    /// The plain writes of each slice: those that took one sync. Only these show how the disk
    /// varies, because the other writes also rotate or release a segment.
    plain_slices: Vec<Work>,
    /// The sum of the squares of the plain writes' latencies in seconds.
    sum_of_squares: f64,
}

impl Figures {
    pub(super) fn new() -> CliResult<Figures> {
        Ok(Figures {
            latencies: Latencies::new()?,
            sync_times: Latencies::new()?,
            slices: Vec::new(),
            plain_slices: Vec::new(),
            sum_of_squares: 0.0,
        })
    }

    pub(super) fn sum(parts: &[Figures]) -> CliResult<Figures> {
        let mut sum = Figures::new()?;
        for part in parts {
            sum.latencies.add(&part.latencies);
            sum.sync_times.add(&part.sync_times);
            sum.slices.extend(&part.slices);
            sum.plain_slices.extend(&part.plain_slices);
            sum.sum_of_squares += part.sum_of_squares;
        }
        Ok(sum)
    }

    pub(super) fn total(&self) -> Work {
        self.slices.iter().copied().sum()
    }

    pub(super) fn plain_total(&self) -> Work {
        self.plain_slices.iter().copied().sum()
    }

    /// All syncs divided by all their time, including every wait.
    pub(super) fn syncs_per_second(&self) -> f64 {
        self.total().per_second()
    }

    /// The syncs per second of each slice. Their median can compare methods, but it is not the
    /// disk's rate: a long wait lowers only one of them.
    pub(super) fn slice_rates(&self) -> Vec<f64> {
        self.slices.iter().map(|slice| slice.per_second()).collect()
    }

    /// How much the sync rate varies between time slices, as a fraction of its median.
    pub(super) fn spread(&self) -> f64 {
        Quartiles::of(self.slice_rates()).spread()
    }

    /// The standard error of the plain writes' mean latency, as a fraction of that mean.
    pub(super) fn relative_standard_error(&self) -> f64 {
        let Work { syncs, time } = self.plain_total();
        (self.sum_of_squares / time.as_secs_f64().powi(2) - 1.0 / syncs as f64).max(0.0).sqrt()
    }

    /// The work of the earlier and of the later half of the slices.
    pub(super) fn halves(&self) -> [Work; 2] {
        halves(&self.slices)
    }

    pub(super) fn plain_halves(&self) -> [Work; 2] {
        halves(&self.plain_slices)
    }

    /// Writes without a pause until the writes have taken `time`, but at least once.
    pub(super) fn run(&mut self, target: &mut dyn Target, time: Duration, stop: &Stop) -> CliResult {
        loop {
            self.slice(target, time / SLICES, u64::MAX, stop)?;
            if self.total().time >= time {
                return Ok(());
            }
        }
    }

    /// Measures one time slice: writes until the writes have taken `time`, or `max_batches` are
    /// written, but at least once.
    pub(super) fn slice(
        &mut self,
        target: &mut dyn Target,
        time: Duration,
        max_batches: u64,
        stop: &Stop,
    ) -> CliResult {
        let mut spent = Duration::ZERO;
        let mut done = 0_u64;
        let mut plain = Work::default();
        while done == 0 || (spent < time && done < max_batches) {
            stop.check()?;
            if !target.ready()? && done > 0 {
                break;
            }
            let begin = target.now();
            target.write_synced()?;
            let took = target.now() - begin;
            self.latencies.record(took);
            if let Some(longest_sync) = target.longest_sync() {
                self.sync_times.record(longest_sync);
            } else {
                self.sync_times.record(took);
                self.sum_of_squares += took.as_secs_f64().powi(2);
                plain = Work { syncs: plain.syncs + 1, time: plain.time + took };
            }
            spent += took;
            done += 1;
        }
        self.slices.push(Work { syncs: done, time: spent });
        self.plain_slices.push(plain);
        Ok(())
    }
}

fn halves(slices: &[Work]) -> [Work; 2] {
    let (first, second) = slices.split_at(slices.len() / 2);
    [first, second].map(|half| half.iter().copied().sum())
}

/// The lower quartile, median and upper quartile of some measurements.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quartiles {
    pub(super) low: f64,
    pub(super) median: f64,
    pub(super) high: f64,
}

impl Quartiles {
    /// Computes the quartiles of `values`. All are zero if `values` is empty.
    pub(super) fn of(mut values: Vec<f64>) -> Quartiles {
        values.sort_by(f64::total_cmp);
        let outside = values.len().saturating_sub(1) / 4;
        let low = values.get(outside).copied().unwrap_or_default();
        let high = values.iter().nth_back(outside).copied().unwrap_or_default();
        Quartiles { low, median: median(values), high }
    }

    /// The interquartile range as a fraction of the median.
    pub(super) fn spread(self) -> f64 {
        if self.median > 0.0 { (self.high - self.low) / self.median } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counting {
        done: u64,
        room: u64,
    }

    impl Target for Counting {
        fn begin(&mut self, _batch_bytes: usize) -> CliResult {
            Ok(())
        }

        fn ready(&mut self) -> CliResult<bool> {
            Ok(!self.done.is_multiple_of(self.room))
        }

        fn write_synced(&mut self) -> CliResult {
            self.done += 1;
            Ok(())
        }

        fn rest(&mut self) -> CliResult {
            Ok(())
        }
    }

    #[test]
    fn a_slice_ends_by_its_batches_and_where_the_file_ends() {
        let mut figures = Figures::new().expect("bounds");
        let mut target = Counting { done: 0, room: 1000 };
        let hour = Duration::from_secs(3600);
        figures.slice(&mut target, hour, 7, &Stop::default()).expect("measured");
        assert_eq!(target.done, 7);
        let mut target = Counting { done: 0, room: 5 };
        figures.slice(&mut target, hour, 1000, &Stop::default()).expect("measured");
        assert_eq!(target.done, 5);
        assert_eq!(figures.latencies.count(), 12);
        assert!(
            figures.syncs_per_second() > 0.0
                && figures.latencies.quantile_us(1.0) >= figures.latencies.quantile_us(0.5)
        );
    }

    #[test]
    fn a_stopped_measurement_is_an_interruption() {
        let stop = Stop::default();
        stop.set();
        let mut target = Counting { done: 0, room: 5 };
        let ended = Figures::new().expect("bounds").slice(&mut target, Duration::from_secs(1), 9, &stop);
        assert_eq!((ended.map_err(|failure| failure.status()), target.done), (Err(3), 0));
    }

    #[test]
    fn the_rate_includes_a_wait_in_a_single_slice() {
        let mut figures = Figures::new().expect("bounds");
        assert_eq!(figures.syncs_per_second(), 0.0);

        figures.slices = [10, 10, 980].map(|ms| Work { syncs: 20, time: Duration::from_millis(ms) }).to_vec();
        assert_eq!(figures.syncs_per_second(), 60.0);
    }
}
