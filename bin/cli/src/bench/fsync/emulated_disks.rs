//! Tests the benchmark against emulated disks whose true rates are known.
//!
//! Time is emulated too, so a run of many seconds takes milliseconds and depends only on its seed.

use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use super::all_syncs::AllSyncs;
use super::assessment::{Assessment, GroupSyncs};
use super::measure::{Figures, Stop, Target};
use super::probe::PROBE;
use super::series::{Budget, Group, Series, TimeLimit};
use super::suitability::Suitability;
use super::{BATCHES, LARGEST_BATCH, QUICK, QUICK_GROUP_COMMIT, SEGMENT_BYTES};
use crate::error::CliResult;

/// A disk and its clock. All times are in seconds.
#[derive(Debug, Clone)]
struct Disk {
    now: f64,
    sync_time: f64,
    bytes_per_second: f64,
    limit: Option<Limit>,
    stalls: Option<Stalls>,
    syncs: u64,
    bytes: u64,
    longest_sync: f64,
}

/// A quota that is renewed periodically. A write that exceeds it waits for the renewal.
#[derive(Debug, Clone)]
struct Limit {
    unit: Unit,
    per_second: f64,
    period: f64,
    /// The units that the disk grants before the limit applies.
    credit: f64,
    balance: f64,
    next_renewal: f64,
}

#[derive(Debug, Clone, Copy)]
enum Unit {
    Syncs,
    Bytes,
}

#[derive(Debug, Clone)]
struct Stalls {
    length: f64,
    mean_gap: f64,
    next: f64,
}

impl Disk {
    fn even(sync_time: Range<f64>, rng: &mut StdRng) -> Disk {
        Disk {
            now: 0.0,
            sync_time: rng.random_range(sync_time),
            bytes_per_second: rng.random_range(300e6..600e6),
            limit: None,
            stalls: None,
            syncs: 0,
            bytes: 0,
            longest_sync: 0.0,
        }
    }

    fn fast(rng: &mut StdRng) -> Disk {
        Disk::even(0.0005..0.001, rng)
    }

    fn limited(unit: Unit, rng: &mut StdRng) -> Disk {
        let per_second = match unit {
            Unit::Syncs => rng.random_range(50.0..400.0),
            Unit::Bytes => rng.random_range(10e6..80e6),
        };
        let period = [0.01, 0.1, 1.0][rng.random_range(0..3)];
        let next_renewal = rng.random_range(0.0..period);
        let limit = Limit { unit, per_second, period, credit: 0.0, balance: 0.0, next_renewal };
        Disk { limit: Some(limit), ..Disk::fast(rng) }
    }

    fn write_time(&self, bytes: usize) -> f64 {
        self.sync_time + bytes as f64 / self.bytes_per_second
    }

    /// The syncs per second that one writer gets in the long run.
    fn true_rate(&self, bytes: usize) -> f64 {
        let mut rate = 1.0 / self.write_time(bytes);
        if let Some(limit) = &self.limit {
            rate = rate.min(limit.per_second / limit.cost(bytes));
        }
        if let Some(stalls) = &self.stalls {
            rate *= stalls.mean_gap / (stalls.mean_gap + stalls.length);
        }
        rate
    }

    fn write_synced(&mut self, bytes: usize, rng: &mut StdRng) {
        let began = self.now;
        if let Some(limit) = &mut self.limit {
            self.now = limit.admit(bytes, self.now);
        }
        if let Some(stalls) = &mut self.stalls
            && self.now >= stalls.next
        {
            self.now += stalls.length;
            stalls.next = self.now + stalls.mean_gap * rng.random_range(0.5..1.5);
        }
        self.now += self.write_time(bytes) * rng.random_range(0.95..1.05);

        self.syncs += 1;
        self.bytes += bytes as u64;
        self.longest_sync = self.longest_sync.max(self.now - began);
    }
}

impl Limit {
    fn cost(&self, bytes: usize) -> f64 {
        match self.unit {
            Unit::Syncs => 1.0,
            Unit::Bytes => bytes as f64,
        }
    }

    /// Charges a write that arrives at `now`, and returns the time at which it may proceed.
    fn admit(&mut self, bytes: usize, mut now: f64) -> f64 {
        if self.credit > 0.0 {
            self.credit -= self.cost(bytes);
            return now;
        }

        while self.next_renewal <= now {
            self.renew();
        }
        self.balance -= self.cost(bytes);
        while self.balance < 0.0 {
            now = self.next_renewal;
            self.renew();
        }
        now
    }

    fn renew(&mut self) {
        self.balance = self.balance.min(0.0) + self.per_second * self.period;
        self.next_renewal += self.period;
    }
}

/// A file or log on the emulated disk.
struct File<'a> {
    disk: &'a RefCell<Disk>,
    epoch: Instant,
    batch_bytes: usize,
    rng: StdRng,
    /// If set, one write in this many rotates a log, which takes two more syncs.
    rotates_every: Option<u64>,
    writes: u64,
    longest_sync: Option<Duration>,
}

impl Target for File<'_> {
    fn begin(&mut self, batch_bytes: usize) -> CliResult {
        self.batch_bytes = batch_bytes;
        Ok(())
    }

    fn ready(&mut self) -> CliResult<bool> {
        Ok(true)
    }

    fn write_synced(&mut self) -> CliResult {
        let began = self.now();
        self.disk.borrow_mut().write_synced(self.batch_bytes, &mut self.rng);
        self.writes += 1;
        self.longest_sync = None;

        if self.batch_bytes == LARGEST_BATCH
            && self.rotates_every.is_some_and(|every| self.writes.is_multiple_of(every))
        {
            self.longest_sync = Some(self.now() - began);
            let mut disk = self.disk.borrow_mut();
            disk.now += 2.0 * disk.sync_time;
        }
        Ok(())
    }

    fn longest_sync(&self) -> Option<Duration> {
        self.longest_sync
    }

    fn rest(&mut self) -> CliResult {
        Ok(())
    }

    fn now(&self) -> Instant {
        self.epoch + Duration::from_secs_f64(self.disk.borrow().now)
    }
}

/// Runs `test` with a few fixed seeds, or with that of `GRAVEN_SEED`.
fn with_seeds(test: impl Fn(&mut StdRng)) {
    let seeds = match std::env::var("GRAVEN_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => Vec::from_iter(1..=6),
    };
    for seed in seeds {
        println!("GRAVEN_SEED={seed}");
        test(&mut StdRng::seed_from_u64(seed));
    }
}

#[track_caller]
fn assert_within_a_fifth(measured: f64, batch_bytes: usize, disk: &Disk) {
    let truth = disk.true_rate(batch_bytes);
    let is_close = (measured / truth - 1.0).abs() <= 0.2;
    assert!(is_close, "{measured:.0} syncs/s of {batch_bytes} bytes instead of {truth:.0}: {disk:?}");
}

/// The results of a run, and the disk after it.
struct Run {
    disk: Disk,
    group_commit: Vec<GroupSyncs>,
    series: Vec<Series>,
    assessment: Assessment,
    verdict: Value,
}

impl Run {
    /// Measures as a default run does: a probe, group commit, then three raw files and three logs.
    fn on(disk: Disk, rng: &mut StdRng) -> Run {
        Run::with_rotations(disk, None, rng)
    }

    fn with_rotations(disk: Disk, rotates_every: Option<u64>, rng: &mut StdRng) -> Run {
        let disk = RefCell::new(disk);
        let epoch = Instant::now();
        let stop = Stop::default();
        let limit = |quick| TimeLimit { each: Duration::from_secs(2), deadline: Some(epoch + quick) };
        let file = |()| File {
            disk: &disk,
            epoch,
            batch_bytes: BATCHES[0],
            rng: StdRng::from_rng(rng),
            rotates_every: None,
            writes: 0,
            longest_sync: None,
        };
        let [mut journal, mut files @ ..] = [(); 7].map(file);
        for log in files.iter_mut().skip(1).step_by(2) {
            log.rotates_every = rotates_every;
        }

        let mut start = Figures::new().expect("bounds");
        journal.begin(LARGEST_BATCH).expect("emulated");
        start.slice(&mut journal, PROBE, SEGMENT_BYTES / LARGEST_BATCH as u64, &stop).expect("measured");
        journal.begin(BATCHES[0]).expect("emulated");

        // The disk sees group commit as one writer.
        let mut budget = Budget { limit: limit(QUICK_GROUP_COMMIT), shares_left: 7 };
        let mut group_commit = Vec::new();
        while budget.shares_left > 0 {
            let mut figures = Figures::new().expect("bounds");
            let time = budget.take(1, journal.now());
            figures.run(&mut journal, time, &stop).expect("measured");
            group_commit.push(GroupSyncs { work: figures.total(), longest_sync: figures.latencies.quantile(1.0) });
        }

        let targets = files.iter_mut().map(|file| file as &mut dyn Target).collect();
        let group = Group { targets, default_log: Some(1), max_turn_bytes: SEGMENT_BYTES / 2 };
        let series = group.measure(limit(QUICK), &stop, rng, |_| {}).expect("measured");

        let assessment = Assessment::of(start.syncs_per_second(), &group_commit, &Vec::from_iter(&series));
        let all = AllSyncs { count: assessment.syncs + start.total().syncs, longest: start.latencies.quantile(1.0) };
        let assessment = assessment.with_all(all);
        let verdict = Suitability::of(&series, assessment.clone()).expect("a verdict").json();
        Run { disk: disk.into_inner(), group_commit, series, assessment, verdict }
    }

    /// Checks that each rate is true, unless the report says that the run was too short for it.
    fn check(&self) {
        let disk = &self.disk;
        assert!(disk.now < 20.0, "the run is late: {disk:?}");
        assert_eq!(self.verdict["max_samples"], disk.syncs);
        if disk.longest_sync > 0.1 {
            let longest = self.figure("max_us") / 1e6;
            assert!((longest / disk.longest_sync - 1.0).abs() < 0.2, "the longest sync took {longest} s: {disk:?}");
        }

        if !self.assessment.is_too_short_for_verdict {
            assert_within_a_fifth(self.figure("synced_appends_per_second"), BATCHES[0], disk);
            assert_within_a_fifth(self.figure("bulk_mb_per_second") * 1e6 / BATCHES[3] as f64, BATCHES[3], disk);
        }
        if self.assessment.is_too_short_for_tables {
            return;
        }

        for row in &self.group_commit {
            assert_within_a_fifth(row.work.per_second(), BATCHES[0], disk);
        }
        for series in &self.series {
            for target in 0..series.turns.len() {
                let rate = self.assessment.reported(series, target).syncs_per_second();
                assert_within_a_fifth(rate, series.batch_bytes, disk);
            }
        }
    }

    fn figure(&self, key: &str) -> f64 {
        self.verdict[key].as_f64().expect("a number")
    }
}

#[test]
fn an_evenly_slow_disk_is_measured_truly() {
    with_seeds(|rng| {
        let run = Run::on(Disk::even(0.002..0.05, rng), rng);

        run.check();
        assert!(!run.assessment.is_too_short_for_tables, "{:?}", run.disk);
        assert!(run.assessment.fall.is_none(), "{:?}", run.disk);
    });
}

#[test]
fn the_rotations_of_small_segments_do_not_make_an_even_disk_uneven() {
    with_seeds(|rng| {
        let run = Run::with_rotations(Disk::even(0.02..0.05, rng), Some(4), rng);
        assert!(!run.assessment.is_too_short_for_tables, "{:?}", run.disk);
    });
}

#[test]
fn a_limit_of_syncs_is_not_hidden() {
    with_seeds(|rng| {
        let run = Run::on(Disk::limited(Unit::Syncs, rng), rng);

        run.check();
        // A quota for a whole second acts as a small credit, so the rate may really fall.
        let is_smooth = run.disk.limit.as_ref().is_some_and(|limit| limit.period < 1.0);
        assert!(!is_smooth || run.assessment.fall.is_none(), "{:?}", run.disk);

        // Even if the run was too short, the default log's rows show the limit.
        for series in &run.series {
            let rate = run.assessment.reported(series, 1).syncs_per_second();
            assert!(rate < 2.0 * run.disk.true_rate(series.batch_bytes), "{rate} syncs/s: {:?}", run.disk);
        }
    });
}

#[test]
fn a_limit_of_bytes_is_not_hidden() {
    with_seeds(|rng| Run::on(Disk::limited(Unit::Bytes, rng), rng).check());
}

#[test]
fn stalls_are_not_hidden() {
    with_seeds(|rng| {
        let mean_gap = 0.05 * 80_f64.powf(rng.random());
        let stalls = Stalls { length: mean_gap * rng.random_range(0.02..0.5), mean_gap, next: mean_gap };
        Run::on(Disk { stalls: Some(stalls), ..Disk::fast(rng) }, rng).check();
    });
}

#[test]
fn the_end_of_a_credit_is_reported_as_a_fall() {
    with_seeds(|rng| {
        let unit = if rng.random() { Unit::Syncs } else { Unit::Bytes };
        let mut disk = Disk::limited(unit, rng);
        let unlimited = Run::on(Disk { limit: None, ..disk.clone() }, rng).disk;
        let used = match unit {
            Unit::Syncs => unlimited.syncs,
            Unit::Bytes => unlimited.bytes,
        };
        disk.limit.as_mut().expect("a limit").credit = used as f64 * rng.random_range(0.2..0.75);

        let run = Run::on(disk, rng);

        run.check();
        // A limit of bytes may show only in the largest batches, and there only as one wait.
        let limit = run.disk.limit.as_ref().expect("a limit");
        let is_plain = limit.period < 1.0 && run.disk.true_rate(BATCHES[2]) < 0.5 * unlimited.true_rate(BATCHES[2]);
        if matches!(unit, Unit::Syncs) || is_plain {
            assert_eq!(run.verdict["rate_fell"], true, "{:?}", run.disk);
        }
    });
}

#[test]
fn a_credit_that_ends_before_the_turns_is_reported_as_a_fall() {
    with_seeds(|rng| {
        let mut disk = Disk::limited(Unit::Bytes, rng);
        let limit = disk.limit.as_mut().expect("a limit");
        limit.credit = SEGMENT_BYTES as f64;
        limit.period = 0.01;

        assert_eq!(Run::on(disk, rng).verdict["rate_fell"], true);
    });
}
