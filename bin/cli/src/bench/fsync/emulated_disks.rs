//! Tests the benchmark against emulated disks whose true rates are known.
//!
//! Time is emulated too, so a run of many seconds takes milliseconds and depends only on its seed.

use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::BATCHES;
use super::measure::{Figures, Stop, Target};
use super::turns::{Player, take_turns};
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
}

impl Target for File<'_> {
    fn ready(&mut self) -> CliResult<bool> {
        Ok(true)
    }

    fn write_synced(&mut self) -> CliResult {
        self.disk.borrow_mut().write_synced(self.batch_bytes, &mut self.rng);
        Ok(())
    }

    fn rest(&mut self) -> CliResult {
        Ok(())
    }

    fn now(&self) -> Instant {
        self.epoch + Duration::from_secs_f64(self.disk.borrow().now)
    }
}

/// Runs `test` with new seeds, or with that of `GRAVEN_SEED`.
fn with_seeds(test: impl Fn(&mut StdRng)) {
    let seeds = match std::env::var("GRAVEN_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => rand::random::<[u64; 6]>().to_vec(),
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

/// Measures three raw files and three logs as a default run does, and checks their rates. Returns
/// the disk after the run.
fn check(disk: Disk, rng: &mut StdRng) -> Disk {
    let disk = RefCell::new(disk);
    let epoch = Instant::now();
    for batch_bytes in BATCHES {
        let file = |_| File { disk: &disk, epoch, batch_bytes, rng: StdRng::from_rng(rng) };
        let mut files = [(); 6].map(file);
        let mut rows = [(); 6].map(|()| Figures::new().expect("bounds"));
        let players = files.iter_mut().zip(&mut rows).map(|(target, figures)| Player { target, figures }).collect();

        take_turns(players, Duration::from_secs(3), 32, &Stop::default(), rng).expect("measured");

        for row in &rows {
            assert_within_a_fifth(row.syncs_per_second(), batch_bytes, &disk.borrow());
        }
    }
    disk.into_inner()
}

#[test]
fn an_evenly_slow_disk_is_measured_truly() {
    with_seeds(|rng| {
        check(Disk::even(0.002..0.05, rng), rng);
    });
}

#[test]
fn a_limit_of_syncs_is_not_hidden() {
    with_seeds(|rng| {
        check(Disk::limited(Unit::Syncs, rng), rng);
    });
}

#[test]
fn a_limit_of_bytes_is_not_hidden() {
    with_seeds(|rng| {
        check(Disk::limited(Unit::Bytes, rng), rng);
    });
}

#[test]
fn stalls_are_not_hidden() {
    with_seeds(|rng| {
        let mean_gap = rng.random_range(0.1..4.0);
        let stalls = Stalls { length: mean_gap * rng.random_range(0.02..0.7), mean_gap, next: mean_gap };
        check(Disk { stalls: Some(stalls), ..Disk::fast(rng) }, rng);
    });
}

#[test]
fn the_end_of_a_credit_is_not_hidden() {
    with_seeds(|rng| {
        let unit = if rng.random() { Unit::Syncs } else { Unit::Bytes };
        let mut disk = Disk::limited(unit, rng);
        let unlimited = check(Disk { limit: None, ..disk.clone() }, rng);
        let used = match unit {
            Unit::Syncs => unlimited.syncs,
            Unit::Bytes => unlimited.bytes,
        };
        disk.limit.as_mut().expect("a limit").credit = used as f64 * rng.random_range(0.2..0.75);

        check(disk, rng);
    });
}
