//! Calls the public API in random order and with extreme arguments, and compares each result and
//! the directory with a model. Writers, readers and bytes are kept while their files are replaced
//! or removed, and while the directory is opened again.
//!
//! `GRAVEN_SEED` repeats a run, and `GRAVEN_LONG=1` makes more runs.

#![cfg(test)]

mod checkpoints;
mod model;
mod reading;
mod values;
mod writing;

use std::hash::{BuildHasher, RandomState};

use graven_snapshot::RealDisk;
use graven_test_support::is_long;
use graven_wal::sim::SimDisk;

use crate::model::Model;

const ROUNDS: u64 = 10;
const CALLS_PER_ROUND: usize = 100;

fn seeds(runs: u64) -> impl Iterator<Item = u64> {
    let runs = if is_long() { 50 * runs } else { runs };
    let seeds = match std::env::var("GRAVEN_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..runs).map(|run| RandomState::new().hash_one(run)).collect(),
    };
    seeds.into_iter().inspect(|seed| println!("GRAVEN_SEED={seed}"))
}

#[test]
fn any_calls_on_a_simulated_disk_agree_with_the_model() {
    for seed in seeds(if cfg!(feature = "all-tests") { 12 } else { 2 }) {
        let mut model = Model::new(SimDisk::new(seed), seed);
        // On a real disk, a fault would move files out of the temporary directory.
        model.invalid_directories.extend(["", "/", ".."]);

        for round in 0..ROUNDS {
            if model.random.one_in(4) {
                model.disk.refuse_direct();
            }
            // The reserve file exists only on a disk with little free space.
            model.disk.full(model.random.pick(&[None, Some(512 << 20)]));
            model.run(CALLS_PER_ROUND);

            if model.random.one_in(3) {
                model.restart_after_crash(model.disk.crash(seed ^ round));
            }
        }
    }
}

#[test]
fn any_calls_on_a_real_disk_agree_with_the_model() {
    for seed in seeds(2) {
        let dir = tempfile::tempdir().unwrap();
        let mut model = Model::new(RealDisk::open(dir.path()), seed);

        for _ in 0..ROUNDS {
            model.run(CALLS_PER_ROUND);
            model.disk = RealDisk::open(dir.path());
        }
    }
}
