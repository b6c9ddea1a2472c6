//! Restarts that keep the page cache, mixed with power failures.
//!
//! After a kill or a failed call, the next run sees lengths, names and bytes that the device does
//! not have. It must make them durable before it relies on them, or a later power failure shows
//! what looks like damage.

use graven_test_support::is_long;
use graven_wal::sim::{Fault, SimDisk};
use graven_wal::{Options, Wal};

use crate::common::Random;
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

        if let Some(name) = &recovered.report.saved_as
            && disk.crash_keeping(|_| false).bytes_of(name) != disk.bytes_of(name)
        {
            return Err("the copy of a torn write is not durable".to_owned());
        }

        self.model.moments.push(found);
        self.model.noted = recovered.known_commit;
        Ok(())
    }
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
