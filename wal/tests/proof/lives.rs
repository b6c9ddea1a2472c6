//! Repeated power failures: the log is opened after each one, used, and interrupted again.
//!
//! A power failure may leave an incomplete state that does harm only later: a prepared file without
//! its full length, an opening block without records, a file under its next name. The next run
//! relies on that state, and the run after it must still open the log.

use graven_test_support::is_long;
use graven_wal::sim::SimDisk;
use graven_wal::{Options, Wal};

use crate::common::Random;
use crate::crashes::recover;
use crate::script::{Ended, Model, Script, Step, look};

/// Opens a copy of the disk after a crash and checks it. Returns the model for the next run.
fn next_life(crashed: &SimDisk, options: &Options, before: &Model) -> Result<Model, String> {
    let (wal, recovered) = Wal::open(crashed.copy(), options.clone()).map_err(|error| format!("open: {error}"))?;
    let found = look(&wal.reader(), &recovered)?;
    before.check(&found)?;
    Ok(Model { moments: vec![found], released: before.released, noted: recovered.known_commit })
}

/// The number of disk calls of a run without a crash.
fn calls_of(script: &Script, disk: &SimDisk, model: &Model) -> Result<u64, String> {
    let whole = disk.copy();
    match script.run(&whole, &mut model.clone()) {
        Ended::Whole(_) => Ok(whole.changes()),
        Ended::Closed(error) | Ended::NotOpened(error) => Err(format!("without a fault: {error}")),
    }
}

/// Interrupts a run after `cut` disk calls. Returns the disk after the power failure.
fn cut_short(script: &Script, disk: &SimDisk, model: &Model, cut: u64, seed: u64) -> Result<(SimDisk, Model), String> {
    let (disk, mut model) = (disk.copy(), model.clone());
    disk.power_off_after(cut);
    drop(script.run(&disk, &mut model));
    let crashed = disk.crash(seed);
    let next = next_life(&crashed, &script.options, &model)?;
    Ok((crashed, next))
}

/// Cuts the first run at every call, the second one at every `stride`th, and the third one at a
/// random one. Returns the number of crashes.
pub(crate) fn three_lives(script: &Script, seed: u64, stride: u64) -> Result<u64, String> {
    let start = script.fresh_disk(seed);
    let mut random = Random(seed);
    let mut crashes = 0;
    for first in 0..=calls_of(script, &start, &Model::new())? {
        let context = |error| format!("{}, seed {seed}, cut after {first} calls: {error}", script.name);
        let crashed = cut_short(script, &start, &Model::new(), first, random.below(u64::MAX));
        let (disk, model) = crashed.map_err(context)?;
        let calls = calls_of(script, &disk, &model).map_err(context)?;
        for second in (random.below(stride)..=calls).step_by(stride as usize) {
            let context = |error| context(format!("then after {second}: {error}"));
            let crashed = cut_short(script, &disk, &model, second, random.below(u64::MAX));
            let (disk, model) = crashed.map_err(context)?;
            let third = random.below(1 + calls_of(script, &disk, &model).map_err(context)?);
            let context = |error| context(format!("then after {third}: {error}"));
            let crashed = cut_short(script, &disk, &model, third, random.below(u64::MAX));
            let (disk, model) = crashed.map_err(context)?;
            recover(&disk, &script.options, &model).map_err(context)?;
            crashes += 3;
        }
    }
    Ok(crashes)
}

/// Workloads in which each run prepares segments, fills one, and begins the next.
pub(crate) fn scripts() -> Vec<Script> {
    use Step::{Append, Commit, HardState, Prepare, Release, Sync};
    vec![
        Script::new(
            "prepare and fill",
            &[Append(1, 300), Prepare, Append(3, 3000), Append(1, 900), Sync, Append(1, 300), Sync],
        ),
        Script::new(
            "recycle and fill",
            &[
                Append(4, 2600),
                HardState(Some(1)),
                Sync,
                Commit(0),
                Release(1),
                Prepare,
                Append(3, 3000),
                Append(1, 900),
                Sync,
            ],
        ),
    ]
}

#[test]
fn three_power_cuts_in_a_row_leave_a_log_that_opens() {
    let stride = if is_long() { 1 } else { 7 };
    for script in scripts() {
        let crashes = three_lives(&script, 1, stride).unwrap_or_else(|error| panic!("{error}"));
        println!("{}: {crashes} crashes", script.name);
        assert!(crashes > 200, "{}: {crashes}", script.name);
    }
}

#[test]
fn three_power_cuts_in_random_workloads_leave_a_log_that_opens() {
    for seed in 0..if is_long() { 100 } else { 4 } {
        let script = Script::random(seed, 30);
        let crashes = three_lives(&script, seed, if is_long() { 3 } else { 23 });
        println!("seed {seed}: {} crashes", crashes.unwrap_or_else(|error| panic!("{error}\n{script:?}")));
    }
}
