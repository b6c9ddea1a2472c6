//! Restarts that keep the page cache, mixed with power failures.
//!
//! After a kill or a failed call, the next run sees lengths, names and bytes that the device does
//! not have. It must make them durable before it relies on them, or a later power failure shows
//! what looks like damage.

use graven_test_support::is_long;
use graven_wal::sim::{Fault, SimDisk};
use graven_wal::{Options, RecoveryReport, Wal};

use crate::common::{Random, grow, new_log, options, read_all, records};
use crate::crashes::recover;
use crate::script::{Ended, Model, Script, look};

const RUNS_PER_SEED: usize = 12;
/// About the number of modifying calls with which a log recovers.
const CALLS_OF_RECOVERY: u64 = 12;

/// What ends a run of the program.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Kill,
    FailedCall,
    PowerFailure,
}

/// A log's directory, and the states in which the log may be found.
struct Machine {
    disk: SimDisk,
    model: Model,
}

impl Machine {
    /// The number of modifying calls of a run that nothing interrupts.
    fn calls_of(&self, script: &Script) -> Result<u64, String> {
        let disk = self.disk.after_kill();
        match script.run(&disk, &mut self.model.clone()) {
            Ended::Whole(_) => Ok(disk.changes()),
            Ended::Closed(error) | Ended::NotOpened(error) => Err(format!("without a fault: {error}")),
        }
    }

    /// Runs the script, and ends the run after `calls` modifying calls.
    fn run(&mut self, script: &Script, calls: u64, ending: Ending, random: &mut Random) {
        match ending {
            Ending::Kill | Ending::PowerFailure => self.disk.power_off_after(calls),
            Ending::FailedCall => self.disk.fail_change(calls + 1, Fault::Io),
        }
        drop(script.run(&self.disk, &mut self.model));

        self.disk = match ending {
            Ending::Kill | Ending::FailedCall => self.disk.after_kill(),
            Ending::PowerFailure => self.disk.crash(random.below(u64::MAX)),
        };
    }

    /// Checks that the log would survive a power failure now.
    fn check_crashes(&self, options: &Options, random: &mut Random) -> Result<(), String> {
        recover(&self.disk.crash_keeping(|_| false), options, &self.model)?;
        recover(&self.disk.crash(random.below(u64::MAX)), options, &self.model)
    }

    /// Checks what the next run will find, and adds it to the model.
    fn check_restart(&mut self, options: &Options) -> Result<(), String> {
        let disk = self.disk.after_kill();
        let (wal, recovered) = Wal::open(disk.clone(), options.clone()).map_err(|error| format!("open: {error}"))?;
        let found = look(&wal.reader(), &recovered)?;
        self.model.check(&found)?;
        check_copy(&disk, &recovered.report)?;

        self.model.moments.push(found);
        self.model.noted = recovered.known_commit;
        Ok(())
    }
}

fn check_copy(disk: &SimDisk, report: &RecoveryReport) -> Result<(), String> {
    let Some(name) = &report.saved_as else { return Ok(()) };
    let is_durable = disk.crash_keeping(|_| false).bytes_of(name) == disk.bytes_of(name);
    if is_durable { Ok(()) } else { Err(format!("the copy of a torn write in {name} is not durable")) }
}

fn restart_at_random(seed: u64) -> Result<(), String> {
    let mut random = Random(seed);
    let first = Script::random(seed, 0);
    let options = &first.options;
    let mut machine = Machine { disk: first.fresh_disk(seed).copy(), model: Model::new() };
    let mut history = Vec::new();

    for _ in 0..RUNS_PER_SEED {
        let script = Script { options: options.clone(), ..Script::random(random.below(u64::MAX), 14) };
        let all_calls = machine.calls_of(&script)?;
        let span = if random.below(3) == 0 { CALLS_OF_RECOVERY } else { all_calls + 1 };
        let calls = random.below(span);
        let ending = [Ending::Kill, Ending::FailedCall, Ending::PowerFailure][random.below(3) as usize];
        history.push((ending, calls));

        machine.run(&script, calls, ending, &mut random);
        let checked = machine.check_crashes(options, &mut random).and_then(|()| machine.check_restart(options));
        checked.map_err(|error| format!("{error}\nafter {history:?}"))?;
    }
    Ok(())
}

#[test]
fn a_restart_relies_on_nothing_that_only_the_page_cache_has() {
    for seed in 0..if is_long() { 5000 } else { 100 } {
        restart_at_random(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// A log whose only write, of `count` entries with `len` bytes each, has lost its first sector.
fn torn_log(count: usize, len: usize) -> SimDisk {
    let disk = SimDisk::new(1);
    let mut wal = new_log(&disk);
    grow(&mut wal, count, len);
    disk.crash_keeping(|nth| nth > 0)
}

/// The directories that an opening of `start` leaves if one of its calls fails.
fn failed_openings(start: &SimDisk, capacity: Option<u64>) -> impl Iterator<Item = SimDisk> {
    let copy = move || {
        let disk = start.copy();
        disk.full(capacity);
        disk
    };
    let whole = copy();
    Wal::open(whole.clone(), options()).expect("no fault");

    (1..=whole.changes()).filter_map(move |call| {
        let disk = copy();
        disk.fail_change(call, Fault::Io);
        Wal::open(disk.clone(), options()).is_err().then_some(disk)
    })
}

#[test]
fn a_torn_write_is_saved_durably_on_a_full_disk_after_a_failed_call() {
    let start = torn_log(3, 500);
    let mut saved = 0;
    for (call, disk) in failed_openings(&start, Some(start.used_bytes())).enumerate() {
        let (_, recovered) = Wal::open(disk.clone(), options()).expect("opens");
        assert_eq!(check_copy(&disk, &recovered.report), Ok(()), "call {call}");
        saved += u32::from(recovered.report.saved_as.as_deref() == Some("cut"));
    }
    assert!(saved > 3, "{saved} copies");
}

/// If the sync of its erasure fails, only the device still has a torn write. New entries of the
/// same size end exactly where its entries begin.
#[test]
fn a_torn_write_stays_erased_after_a_failed_call() {
    const COUNT: usize = 20;

    for seed in 0..30 {
        let len = Random(seed).below(400) as usize;
        for (call, disk) in failed_openings(&torn_log(COUNT, len), None).enumerate() {
            let (mut wal, _) = Wal::open(disk.clone(), options()).expect("opens");
            for _ in 0..COUNT {
                let frame = records(&wal.tail(), 2, len);
                wal.append(&[frame]).and_then(|()| wal.sync()).expect("no fault");

                let opened = Wal::open(disk.crash_keeping(|_| false), options());
                let (after, _) = opened.unwrap_or_else(|error| panic!("seed {seed}, call {call}: {error}"));
                assert_eq!(read_all(&after.reader()), read_all(&wal.reader()), "seed {seed}, call {call}");
            }
        }
    }
}
