//! A journal's threads, limits, housekeeping and damage.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use graven_wal::salvage::{Consent, salvage};
use graven_wal::sim::{Fault, Op, SimDisk};
use graven_wal::{Journal, JournalError, Options, SyncMethod, Wal, inspect};

use crate::common::options;
use crate::hooked_disk::Hooked;
use crate::journal::{Model, open};

const FIRST_SEGMENT: &str = "0000000000000001.seg";
const SECOND_SLOT: u64 = 68 << 10;
const PATIENCE: Duration = Duration::from_secs(60);

/// A journal whose syncs wait while the test holds the returned mutex.
fn with_pausable_syncs() -> (Journal<Hooked<SimDisk>>, Arc<Mutex<()>>) {
    let pause = Arc::new(Mutex::new(()));
    let paused = Arc::clone(&pause);
    let disk = Hooked::new(SimDisk::new(1), move |op| {
        if op == Op::Sync {
            drop(paused.lock());
        }
    });
    (Journal::open_on(disk, "journal", Options::default()).expect("opens"), pause)
}

/// A closed journal with metadata, and the items 2 to 39 in several segments.
fn stored() -> SimDisk {
    let disk = SimDisk::new(1);
    let journal = open(&disk);
    for fill in 0..40 {
        journal.append([fill; 1000]).expect("appends");
    }
    journal.trim_before(2).expect("trims");
    journal.set_metadata("vote").expect("stores");
    disk
}

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out until {what}");
        thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn batches_that_arrive_during_a_sync_share_the_next_and_keep_their_order() {
    let (journal, pause) = with_pausable_syncs();
    let before = journal.stats();

    let paused = pause.lock();
    let pending: Vec<_> = (0..100).map(|fill| journal.submit([[fill]; 2])).collect();
    assert_eq!(journal.range(), 0..0);
    drop(paused);
    journal.truncate_from(199).expect("comes after the batches");

    for (nth, pending) in (0..).zip(pending) {
        assert_eq!(pending.wait().expect("appended"), 2 * nth..2 * nth + 2);
        assert_eq!(journal.get(2 * nth).expect("reads"), vec![nth as u8]);
    }
    let stats = journal.stats();
    assert!(stats.frames - before.frames <= 3 && stats.syncs - before.syncs < 10, "{stats:?}");
}

#[test]
fn concurrent_writers_get_their_own_numbers_and_a_follower_sees_all() {
    let dir = tempfile::tempdir().expect("a directory");
    let journal = &Journal::open(dir.path().join("new/parents"), options()).expect("opens");

    thread::scope(|scope| {
        for writer in 0..16 {
            scope.spawn(move || {
                for round in 0..30 {
                    let item = format!("{writer} {round};").repeat(1 + writer * round * 2);
                    for number in journal.append_batch([&item; 3]).expect("appends") {
                        assert_eq!(journal.get(number).expect("reads"), item);
                    }
                }
            });
        }

        let mut next = 0;
        while next < 16 * 30 * 3 {
            assert!(journal.wait_for(next, PATIENCE).expect("waits"));
            for item in journal.iter(next) {
                assert_eq!(item.expect("reads").0, next);
                next += 1;
            }
        }
        assert!(!journal.wait_for(next, Duration::from_millis(1)).expect("waits"));
    });
}

#[test]
fn a_future_wakes_its_latest_waker() {
    struct Signal(mpsc::Sender<()>);
    impl Wake for Signal {
        fn wake(self: Arc<Self>) {
            self.0.send(()).expect("the test waits");
        }
    }
    let (journal, pause) = with_pausable_syncs();
    let (sender, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(Signal(sender)));

    let paused = pause.lock();
    let mut pending = pin!(journal.submit(["a"]));
    assert!(pending.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    drop(paused);

    woken.recv_timeout(PATIENCE).expect("woken");
    assert!(matches!(pending.poll(&mut Context::from_waker(&waker)), Poll::Ready(Ok(numbers)) if numbers == (0..1)));
}

#[test]
fn a_close_finishes_queued_batches_and_ends_all_other_calls() {
    let disk = stored();
    let journal = open(&disk);
    let clone = journal.clone();
    let waiter = thread::spawn(move || clone.wait_for(u64::MAX, Duration::MAX));
    let mut items = journal.iter(2);
    drop(journal.submit(["last"]));

    journal.close().expect("closes");

    let errors = [
        waiter.join().expect("returns").err(),
        items.next().and_then(Result::err),
        journal.get(2).err(),
        journal.append("x").err(),
        journal.submit(["x"]).wait().err(),
        journal.close().err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(JournalError::Closed { .. }))), "{errors:?}");
    assert_eq!(open(&disk).get(40).expect("reads"), "last");
}

#[test]
fn a_panic_of_the_disk_ends_every_call() {
    static PANICS: AtomicBool = AtomicBool::new(false);
    let journal = open(&Hooked::new(SimDisk::new(1), |_| assert!(!PANICS.load(Ordering::SeqCst))));
    PANICS.store(true, Ordering::SeqCst);

    let errors = [journal.submit(["x"]).wait().err(), journal.wait_for(0, Duration::MAX).err(), journal.close().err()];
    assert!(errors.iter().all(|error| matches!(error, Some(JournalError::Failed { .. }))), "{errors:?}");
}

#[test]
fn an_idle_journal_proves_its_last_sync_and_deletes_trimmed_segments() {
    let disk = stored();
    let journal = open(&disk);
    journal.trim_before(journal.append("last").expect("appends")).expect("trims");
    wait_until("old segments are deleted", || journal.stats().segments <= 2);

    let last = inspect::entries(&disk.copy()).expect("lists").flatten().last().expect("an entry");
    wait_until("damage to the last entry is told from a torn write", || {
        let crashed = disk.crash_keeping(|_| false);
        crashed.rot(&format!("{}.seg", last.segment), last.at + 100, |byte| *byte ^= 1);
        !inspect::verify(&crashed).expect("verifies").damage.is_empty()
    });
}

#[test]
fn appends_go_on_while_a_deletion_hangs_and_a_close_waits_for_it() {
    let disk = stored();
    let pause = Arc::new(Mutex::new(()));
    let paused = Arc::clone(&pause);
    let (sender, removals) = mpsc::channel();
    let hooked = Hooked::new(disk.clone(), move |op| {
        if op == Op::Remove {
            sender.send(()).expect("the test waits");
            drop(paused.lock());
        }
    });
    let journal = Journal::open_on(hooked, "journal", Options { recycled_segments: 0, ..options() }).expect("opens");

    let paused = pause.lock();
    journal.trim_before(40).expect("trims");
    removals.recv_timeout(PATIENCE).expect("a deletion begins");
    drop(journal.submit([[7; 1000]; 40]));
    assert!(journal.wait_for(79, PATIENCE).expect("waits"), "the batch waits for the deletion");
    assert!(removals.try_recv().is_err(), "the next deletion has not waited");
    drop(paused);

    journal.close().expect("closes");
    assert!(!disk.crash_keeping(|_| false).names().contains(&FIRST_SEGMENT.to_owned()));
    assert_eq!(open(&disk).range(), 40..80);
}

#[test]
fn a_failed_deletion_stops_the_journal() {
    let disk = stored();
    let journal =
        Journal::open_on(disk.clone(), "journal", Options { recycled_segments: 0, ..options() }).expect("opens");
    disk.fail_nth(Op::Remove, 1, Fault::Io);

    journal.trim_before(40).expect("trims");

    assert!(matches!(journal.wait_for(40, PATIENCE), Err(JournalError::Failed { .. })));
}

#[test]
fn nothing_is_acknowledged_in_a_deleted_directory() {
    let changes: [fn(&Journal) -> Option<JournalError>; 3] = [
        |journal| journal.append("x").err(),
        |journal| journal.set_metadata("x").err(),
        |journal| journal.wait_for(0, PATIENCE).err(),
    ];
    for change in changes {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("orders");
        let journal = Journal::open(&dir, options()).expect("opens");
        std::fs::rename(&dir, parent.path().join("trash")).expect("moves");

        let error = change(&journal).expect("an error");
        assert!(matches!(error, JournalError::Failed { .. }) && error.to_string().contains("orders"), "{error}");
    }
}

#[test]
fn a_deleted_sealed_segment_stops_the_journal() {
    let disk = stored();
    let journal = open(&disk);

    disk.lose(FIRST_SEGMENT);

    assert!(matches!(journal.wait_for(40, PATIENCE), Err(JournalError::Failed { .. })));
}

#[test]
fn a_batch_of_many_segments_takes_few_files_and_keeps_no_space_if_refused() {
    let disk = stored();
    let journal = open(&disk);
    let large = vec![[1; 1000]; 3000];
    let used = disk.used_bytes();

    disk.full(Some(used + (1 << 20)));
    let refused = journal.submit(&large);
    journal.submit(["small"]).wait().expect("fits");
    assert!(matches!(refused.wait(), Err(JournalError::DiskFull { .. })));
    assert!(disk.used_bytes() <= used + 4 * options().segment_bytes);

    disk.full(None);
    journal.append_batch(&large).expect("appends");
    assert!(journal.stats().rotations <= 128);
}

#[test]
fn a_paused_iterator_of_copies_does_not_depend_on_the_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let journal = Journal::open(&dir, options()).expect("opens");
    journal.append_batch(["first", "second"]).expect("appends");
    let mut items = journal.iter(0).flatten();
    items.next();

    let file = File::options().write(true).open(dir.path().join(FIRST_SEGMENT)).expect("opens");
    file.write_all_at(&[0; 8192], 0).expect("writes");

    assert_eq!(items.next(), Some((1, "second".into())));
}

#[test]
fn a_blocking_call_from_a_waker_is_refused() {
    struct Inline(Journal<Hooked<SimDisk>>, mpsc::Sender<Result<(), JournalError>>);
    impl Wake for Inline {
        fn wake(self: Arc<Self>) {
            self.1.send(self.0.trim_before(1)).expect("the test waits");
        }
    }
    let (journal, pause) = with_pausable_syncs();
    let (sender, results) = mpsc::channel();
    let waker = Waker::from(Arc::new(Inline(journal.clone(), sender)));

    let paused = pause.lock();
    assert!(pin!(journal.submit(["a"])).poll(&mut Context::from_waker(&waker)).is_pending());
    drop(paused);

    assert!(matches!(results.recv_timeout(PATIENCE), Ok(Err(JournalError::WrongThread { .. }))));
}

#[test]
fn a_plain_log_and_a_method_without_syncs_are_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let unsynced = Journal::open(&dir, Options { sync: SyncMethod::UnsafeNone, ..options() });
    assert!(matches!(unsynced, Err(JournalError::Open { .. })), "{unsynced:?}");

    let named = Options { expect_cluster: Some(7), ..options() };
    Wal::open_or_create(&dir, named.clone()).expect("creates");
    for options in [named, options()] {
        assert!(matches!(Journal::open(&dir, options), Err(JournalError::Open { .. })));
    }
}

#[test]
fn damage_to_one_slot_is_reported_and_loses_nothing() {
    let intact = stored();
    let expected = Model::of(&open(&intact));
    for at in (0..40).chain(SECOND_SLOT..SECOND_SLOT + 40) {
        let disk = intact.copy();
        disk.rot("journal", at, |byte| *byte ^= 0x10);
        assert_eq!(inspect::verify(&disk).expect("verifies").healed.len(), 1, "byte {at}");

        let journal = open(&disk);
        assert_eq!(Model::of(&journal), expected);
        assert_eq!(journal.recovery().healed.len(), 1);
        assert_eq!(disk.bytes_of("journal"), intact.bytes_of("journal"));
    }
}

#[test]
fn a_lost_state_file_or_first_segment_needs_a_salvage() {
    let losses: [fn(&SimDisk); 3] =
        [|disk| disk.lose("journal"), |disk| disk.edit("journal", Vec::clear), |disk| disk.lose(FIRST_SEGMENT)];
    for lose in losses {
        let disk = stored();
        lose(&disk);

        assert!(salvage(&disk, Consent::DryRun).expect("plans").reason.is_some());
        assert_eq!(inspect::verify(&disk).expect("verifies").damage.len(), 1);
        assert!(matches!(Journal::open_on(disk.clone(), "journal", options()), Err(JournalError::Damaged { .. })));

        assert!(salvage(&disk, Consent::AcceptDataLoss).expect("salvages").done);
        assert_eq!(Model::of(&open(&disk)).range().end, 40);
    }
}

#[test]
fn random_reads_between_index_points_find_their_item_or_its_damage() {
    let dir = tempfile::tempdir().expect("a directory");
    let journal = Journal::open(&dir, Options { segment_bytes: 512 << 10, ..options() }).expect("opens");
    let item = |number: u64| format!("<{number}>").repeat(100 + number as usize % 50);
    journal.append_batch((0..700).map(item).chain(vec!["truncated".to_owned(); 300])).expect("appends");
    journal.truncate_from(700).expect("truncates");
    journal.append_batch((700..2000).map(item)).expect("appends");
    for number in 0..2000 {
        assert_eq!(journal.get(number).expect("reads"), item(number));
    }

    let path = dir.path().join(FIRST_SEGMENT);
    let at = std::fs::read(&path).expect("reads").windows(5).position(|bytes| bytes == b"<400>").expect("the item");
    File::options().write(true).open(path).and_then(|file| file.write_all_at(b"!", at as u64)).expect("writes");
    assert!(matches!(journal.get(400), Err(JournalError::Damaged { .. })));
}

#[test]
fn a_damaged_item_is_never_returned_and_a_salvage_keeps_whole_batches() {
    let disk = stored();
    open(&disk).append_batch((0..40).map(|_| [9; 1000])).expect("appends");
    let mut entries = inspect::entries(&disk).expect("lists").flatten();
    let damaged = entries.find(|entry| entry.header.base_offset > 50).expect("inside the batch");
    disk.rot(&format!("{}.seg", damaged.segment), damaged.at + 500, |byte| *byte ^= 1);

    let journal = open(&disk);
    let number = damaged.header.base_offset;
    let errors =
        [journal.get(number).err(), journal.iter(2).find_map(Result::err), journal.truncate_from(number + 1).err()];
    assert!(errors.iter().all(|error| matches!(error, Some(JournalError::Damaged { .. }))), "{errors:?}");
    assert_eq!(journal.range(), 2..80);
    drop(journal);

    salvage(&disk, Consent::AcceptDataLoss).expect("salvages");
    let journal = open(&disk);
    assert_eq!(journal.range(), 2..40);
    assert!(journal.recovery().torn_bytes > 10_000);
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    #[test]
    fn a_full_queue_and_a_large_batch_are_refused_and_take_no_numbers() {
        let (journal, pause) = with_pausable_syncs();
        let largest = vec![1; 16 << 20];
        assert!(matches!(journal.append_batch([&largest[..], b"x"]), Err(JournalError::TooLarge { .. })));
        assert!(matches!(journal.append_batch(std::iter::repeat("")), Err(JournalError::TooLarge { .. })));

        let paused = pause.lock();
        let pending: Vec<_> = (0..5).map(|_| journal.submit([&largest])).collect();
        drop(paused);

        let errors: Vec<_> = pending.into_iter().filter_map(|pending| pending.wait().err()).collect();
        assert!(matches!(errors[..], [JournalError::QueueFull { .. }, ..]), "{errors:?}");
        assert_eq!(journal.range(), 0..5 - errors.len() as u64);
    }
}
