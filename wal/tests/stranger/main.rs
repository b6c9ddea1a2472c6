//! Seeded tests that call the public API as any program may: in any order, with extreme arguments,
//! and keeping what it was given.
//!
//! `GRAVEN_SEED=N` runs one seed, and `GRAVEN_LONG=1` fifty times as many as usual. Without the
//! feature `all-tests`, a tenth of the seeds run.

#[path = "../common/mod.rs"]
mod common;

mod hooked_disk;
mod journal;
mod journal_cases;
mod journal_crashes;
mod journal_damage;
mod journal_pipelining;
mod journal_scarcity;
mod log;
mod process;
#[cfg(target_os = "linux")]
mod spares;

use std::panic::{AssertUnwindSafe, catch_unwind};

use common::Random;
use graven_frame::MAX_INDEX;
use graven_test_support::is_long;

/// Runs `test` with `count` seeds, and fails with the list of the seeds that failed.
fn for_seeds(count: u64, test: impl Fn(u64)) {
    let count = if cfg!(feature = "all-tests") { count } else { count.div_ceil(10) };
    let seeds = match std::env::var("GRAVEN_SEED") {
        Ok(seed) => vec![seed.parse().expect("GRAVEN_SEED is a number")],
        Err(_) => (0..if is_long() { 50 * count } else { count }).collect(),
    };

    let mut failed = Vec::new();
    for seed in seeds {
        if catch_unwind(AssertUnwindSafe(|| test(seed))).is_err() {
            eprintln!("that was GRAVEN_SEED={seed}");
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

impl Random {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Mostly a number in or next to `first..=last`, and otherwise an extreme one.
    fn around(&mut self, first: u64, last: u64) -> u64 {
        match self.below(8) {
            0 => self.pick(&[0, 1, MAX_INDEX - 1, MAX_INDEX, MAX_INDEX + 1, u64::MAX - 1, u64::MAX]),
            1 => self.pick(&[first.saturating_sub(1), first, last, last + 1]),
            _ => first + self.below(last.saturating_sub(first) + 1),
        }
    }

    /// Bytes of any size from none to more than a small segment.
    fn payload(&mut self) -> Vec<u8> {
        let max_len = self.pick(&[1, 40, 40, 300, 300, 2000, 2000, 5000, 30_000]);
        let len = self.below(max_len) as usize;
        let mut payload = self.below(u64::MAX).to_le_bytes().repeat(len / 8 + 1);
        payload.truncate(len);
        payload
    }
}
