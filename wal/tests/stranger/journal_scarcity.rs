//! Random calls of a journal whose disk is full, or whose process has no descriptors left.

use std::fs::File;
use std::process::Command;
use std::sync::{Arc, Mutex};

use graven_wal::sim::{Op, SimDisk};
use graven_wal::{Bytes, Disk, Journal, JournalError, Options, SyncMethod};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::{Random, dir_on_disk, options};
use crate::for_seeds;
use crate::hooked_disk::Hooked;
use crate::journal::{Call, Model};

/// The size of the file that is preallocated for torn writes.
const CUT_AREA_BYTES: u64 = 1 << 20;
/// Set in the process whose descriptors a test may use up.
const ALONE: &str = "GRAVEN_TEST_ALONE";

#[test]
fn a_trim_makes_room_on_a_full_disk_whatever_was_truncated() {
    for_seeds(140, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let options = Options { prepared_segments: random.pick(&[1, 2]), ..options() };
        let open = || Journal::open_on(disk.clone(), "journal", options.clone()).expect("opens");
        let mut journal = open();
        disk.full(Some(disk.used_bytes() + random.below(12) * options.segment_bytes));

        let mut model = Model::default();
        for _ in 0..6 {
            // Sometimes other files fill the disk, after the truncations.
            let is_filled_later = random.below(3) == 0;
            if is_filled_later {
                disk.full(None);
            }
            let append_count = if is_filled_later { 20 } else { u64::MAX };
            for _ in 0..append_count {
                if !try_append(&journal, &mut model, 1000 + random.below(5000)) {
                    break;
                }
            }

            let mut cut = 0;
            for _ in 0..random.below(6) {
                let items = model.range();
                cut = items.start + random.below(items.end - items.start + 1);
                make(&journal, &mut model, &Call::Truncate(cut)).expect("truncates");
                try_append(&journal, &mut model, random.pick(&[6, 6, 3000]));
            }

            if is_filled_later {
                disk.full(Some(disk.used_bytes()));
            }

            // Truncated items keep their space until all items before the cut are trimmed.
            let end = model.range().end;
            let front = end.saturating_sub(random.below(2)).max(cut);
            make(&journal, &mut model, &Call::Trim(front)).expect("trims");
            if random.below(3) == 0 {
                journal.close().expect("closes");
                journal = open();
            }

            let has_room = try_append(&journal, &mut model, 6000);
            // With room for only two segments, a journal must be trimmed completely.
            let segments = journal.stats().segments;
            assert!(has_room || (front < end && segments == 1), "{segments} segments for {model:?}");
            assert_eq!(Model::of(&journal), model);
        }
    });
}

#[test]
fn a_large_batch_that_loses_power_on_a_full_disk_leaves_a_journal_that_opens() {
    for_seeds(20, |seed| {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let options = Options { segment_bytes: 2 << 20, prepared_segments: random.pick(&[1, 2]), ..options() };
        let crashes = Arc::new(Mutex::new(Vec::new()));
        let hooked = crashing_in_large_writes(&disk, &crashes, random.below(2000) as usize);
        let journal = Journal::open_on(hooked, "journal", options.clone()).expect("opens");

        // After the larger item, the batch is the first write of its segment.
        let mut model = Model::default();
        let first = vec![1; random.pick(&[100, 1_000_000])];
        make(&journal, &mut model, &Call::Append(vec![first.into()])).expect("appends");
        journal.append(vec![2; (CUT_AREA_BYTES + 50_000 + random.below(500_000)) as usize]).expect("appends");
        drop(journal);

        let crashed = crashes.lock().expect("not poisoned").pop().expect("the batch was synced");
        crashed.full(Some(crashed.used_bytes()));
        let journal = Journal::open_on(crashed.clone(), "journal", options.clone()).expect("opens on a full disk");
        assert_eq!(Model::of(&journal), model);

        let copy = journal.recovery().saved_as.as_ref().and_then(|name| crashed.bytes_of(name));
        assert!(copy.expect("the torn bytes are kept").len() as u64 > CUT_AREA_BYTES);

        make(&journal, &mut model, &Call::Trim(1)).expect("trims");
        assert!(try_append(&journal, &mut model, 6000));
        let reopened = Journal::open_on(crashed.crash(seed), "journal", options).expect("opens");
        assert_eq!(Model::of(&reopened), model);
    });
}

#[test]
fn a_lack_of_descriptors_refuses_calls_and_ends_nothing() {
    // The limit applies to a whole process, so this test runs again in a process of its own.
    if std::env::var_os(ALONE).is_none() {
        let name = "journal_scarcity::a_lack_of_descriptors_refuses_calls_and_ends_nothing";
        let mut test = Command::new(std::env::current_exe().expect("this program"));
        let output = test.args(["--exact", name, "--nocapture"]).env(ALONE, "1").output().expect("starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"));
        return;
    }

    setrlimit(Resource::Nofile, Rlimit { current: Some(200), ..getrlimit(Resource::Nofile) }).expect("a lower limit");
    for_seeds(30, play_with_few_descriptors);
}

fn play_with_few_descriptors(seed: u64) {
    let mut random = Random(seed);
    let dir = dir_on_disk();
    let sync = [SyncMethod::Fdatasync, SyncMethod::Dsync, SyncMethod::Direct][seed as usize % 3];
    let prepared_segments = random.pick(&[1, 2, 12]);
    let mut options = Options { sync, prepared_segments, recycled_segments: random.pick(&[0, 20]), ..options() };
    if Journal::open(&dir, options.clone()).is_err() {
        // Not every file system has direct I/O.
        options.sync = SyncMethod::Fdatasync;
    }

    let journal = Journal::open(&dir, options.clone()).expect("opens");
    let mut model = Model::default();
    for _ in 0..8 {
        let left = random.pick(&[0, 0, 0, 1, 3]);
        let mut connections = Vec::new();

        for _ in 0..10 {
            connections.extend(std::iter::from_fn(|| File::open("/dev/null").ok()));
            connections.truncate(connections.len().saturating_sub(left));

            let call = Call::draw(&mut random, &model);
            if model.after(&call).is_some()
                && let Err(error) = make(&journal, &mut model, &call)
            {
                let is_refusal =
                    matches!(error, JournalError::OutOfDescriptors { .. } | JournalError::Unreadable { .. });
                assert!(is_refusal, "{error}");
            }
            assert_eq!(journal.range(), model.range());
        }

        drop(connections);
        for _ in 0..3 {
            let call = Call::Append(vec![random.payload().into()]);
            if model.after(&call).is_some() {
                make(&journal, &mut model, &call).expect("descriptors are free again");
            }
        }
        assert_eq!(Model::of(&journal), model);
    }

    journal.close().expect("closes");
    assert_eq!(Model::of(&Journal::open(&dir, options).expect("opens")), model);
}

/// Makes a legal call, and updates `model` if the call succeeds.
fn make<D: Disk>(journal: &Journal<D>, model: &mut Model, call: &Call) -> Result<(), JournalError> {
    call.make(journal)?;
    *model = model.after(call).expect("legal");
    Ok(())
}

/// Appends an item of `len` bytes. Returns false if the disk is full.
fn try_append(journal: &Journal<SimDisk>, model: &mut Model, len: u64) -> bool {
    let item = Bytes::from(vec![len as u8; len as usize]);
    match make(journal, model, &Call::Append(vec![item])) {
        Ok(()) => true,
        Err(JournalError::DiskFull { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Wraps `disk` so that each sync of more than [`CUT_AREA_BYTES`] first adds to `crashes` a
/// power failure that loses the write's sector number `lost`.
fn crashing_in_large_writes(disk: &SimDisk, crashes: &Arc<Mutex<Vec<SimDisk>>>, lost: usize) -> Hooked<SimDisk> {
    let crashes = Arc::clone(crashes);
    let disk = disk.clone();
    Hooked::new(disk.clone(), move |op| {
        if op == Op::Sync && disk.unsynced().len() as u64 > CUT_AREA_BYTES / 512 {
            crashes.lock().expect("not poisoned").push(disk.crash_keeping(|nth| nth != lost));
        }
    })
}
