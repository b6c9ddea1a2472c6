//! Power failures before every disk call of a journal, and errors of those calls.

use std::sync::{Arc, Mutex};

use graven_wal::sim::{Fault, SimDisk};
use graven_wal::{Bytes, Journal, JournalError, Options, SyncMethod, inspect};

use crate::common::{Random, options};
use crate::for_seeds;
use crate::hooked_disk::Hooked;
use crate::journal::{Call, Model, open};

/// The directories that power failures would have left.
type Crashes = Arc<Mutex<Vec<SimDisk>>>;

#[test]
fn each_operation_is_atomic_and_durable_at_every_disk_call() {
    for_seeds(3, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let crashes = Crashes::default();
        let sync = [SyncMethod::Fdatasync, SyncMethod::Dsync, SyncMethod::Direct][seed as usize % 3];
        let journal =
            Journal::open_on(crashing(&disk, &crashes), "journal", Options { sync, ..options() }).expect("opens");

        let mut model = Model::default();
        let mut script = every_operation().into_iter();
        for _ in 0..24 {
            let call = script.next().unwrap_or_else(|| Call::draw(&mut random, &model));
            let Some(after) = model.after(&call) else { continue };
            call.make(&journal).expect("succeeds");

            check_recovery(&disk.crash_keeping(|_| false), &[&after]);
            check_all(&crashes, &[&model, &after], &mut random);
            model = after;
        }

        journal.close().expect("closes");
        check_all(&crashes, &[&model], &mut random);
    });
}

#[test]
fn after_a_disk_error_nothing_is_written_and_nothing_acknowledged_is_lost() {
    for nth in 1.. {
        let disk = SimDisk::new(nth);
        let journal = open(&disk);
        disk.fail_change(nth, Fault::Io);

        let mut model = Model::default();
        let mut attempted = None;
        for call in every_operation() {
            let after = model.after(&call).expect("legal");
            if call.make(&journal).is_err() {
                attempted = Some(after);
                break;
            }
            model = after;
        }
        let Some(attempted) = attempted else {
            assert!(nth > 50, "the error of call {nth} was ignored");
            return;
        };

        let changes = disk.changes();
        for refused in [journal.append("x").map(drop), journal.set_metadata("x"), journal.close()] {
            assert!(matches!(refused, Err(JournalError::Failed { .. })), "call {nth}: {refused:?}");
        }
        assert_eq!(disk.changes(), changes, "call {nth}");
        check_recovery(&disk.crash(nth), &[&model, &attempted]);
        check_recovery(&disk, &[&model, &attempted]);
    }
}

/// Each operation, with batches and truncations that span entries and segments.
fn every_operation() -> Vec<Call> {
    let items = |count: u8, len| (1..=count).map(|fill| Bytes::from(vec![fill; len])).collect();
    vec![
        Call::Append(items(3, 100)),
        Call::SetMetadata(vec![1; 3000].into()),
        Call::Submit(items(30, 1000)),
        Call::Truncate(21),
        Call::Append(items(2, 9000)),
        Call::Truncate(22),
        Call::Trim(20),
        Call::Reset(2),
        Call::Append(items(5, 3000)),
        Call::Reset(1000),
        Call::SetMetadata(vec![2; 2000].into()),
    ]
}

/// Wraps `disk` so that each change first adds to `crashes`: one that loses all unsynced changes,
/// one that keeps them all, and some that keep a part.
fn crashing(disk: &SimDisk, crashes: &Crashes) -> Hooked<SimDisk> {
    let crashes = Arc::clone(crashes);
    let disk = disk.clone();
    Hooked::new(disk.clone(), move |_| {
        let mut crashes = crashes.lock().expect("not poisoned");
        crashes.push(disk.crash_keeping(|_| false));

        let unsynced = disk.unsynced().len();
        if unsynced > 0 {
            crashes.push(disk.crash_keeping(|_| true));
            crashes.push(disk.crash_keeping(|nth| nth + 1 < unsynced));
            crashes.push(disk.crash_keeping(|nth| nth > 0));
            crashes.push(disk.crash(disk.changes()));
        }
    })
}

fn take(crashes: &Crashes) -> Vec<SimDisk> {
    std::mem::take(&mut crashes.lock().expect("not poisoned"))
}

/// Checks each crash. For some, also cuts the power at every call of the recovery.
fn check_all(crashes: &Crashes, allowed: &[&Model], random: &mut Random) {
    for crashed in take(crashes) {
        if random.below(40) == 0 {
            let again = Crashes::default();
            drop(open(&crashing(&crashed.copy(), &again)));
            for crashed_again in take(&again) {
                check_recovery(&crashed_again, allowed);
            }
        }
        check_recovery(&crashed, allowed);
    }
}

/// Checks that the journal opens in an allowed state, and that it keeps the next item.
fn check_recovery(disk: &SimDisk, allowed: &[&Model]) {
    let journal = open(disk);
    let found = Model::of(&journal);
    assert!(allowed.contains(&&found), "found {found:?}, and not one of {allowed:?}");

    let call = Call::Append(vec!["next".into()]);
    let Some(expected) = found.after(&call) else { return };
    call.make(&journal).expect("appends");

    let crashed = disk.crash_keeping(|_| false);
    assert_eq!(inspect::verify(&crashed).expect("verifies").damage, []);
    assert_eq!(Model::of(&open(&crashed)), expected);
}
