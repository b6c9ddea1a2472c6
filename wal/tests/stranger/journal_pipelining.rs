//! Batches that name the number of their first item.

use std::sync::{Arc, Mutex};

use graven_wal::sim::SimDisk;
use graven_wal::{Journal, JournalError};

use crate::common::{Random, options};
use crate::for_seeds;
use crate::hooked_disk::Hooked;
use crate::journal::open;

#[test]
fn a_refused_batch_stops_its_successors() {
    let disk = SimDisk::new(1);
    let journal = open(&disk);
    disk.full(Some(disk.used_bytes()));

    let begin = journal.submit_at(0, ["begin"]);
    let rows = journal.submit_at(1, [vec![1; 200_000]]);
    let commit = journal.submit_at(2, ["commit"]);

    assert_eq!(begin.wait().expect("fits"), 0..1);
    assert!(matches!(rows.wait(), Err(JournalError::DiskFull { .. })));
    assert!(matches!(commit.wait(), Err(JournalError::WrongNumber { number: 2, next: 1, .. })));
    assert_eq!(open(&disk.crash(1)).range(), 0..1);
}

#[test]
fn a_wrong_number_fails_no_other_batch_of_the_same_sync() {
    for_seeds(30, |seed| {
        let mut random = Random(seed);
        let pause = Arc::new(Mutex::new(()));
        let disk_pause = Arc::clone(&pause);
        let disk = Hooked::new(SimDisk::new(seed), move |_| drop(disk_pause.lock()));
        let journal = Journal::open_on(disk, "journal", options()).expect("opens");
        let frames_before = journal.stats().frames;

        let paused = pause.lock();
        let mut items = Vec::new();
        let mut calls = Vec::new();
        for fill in 0..40 {
            let batch = vec![vec![fill]; random.below(4) as usize];
            let next = items.len() as u64;
            let number = random.pick(&[None, Some(next), Some(next), Some(next + 1), Some(0), Some(u64::MAX)]);
            let pending = match number {
                Some(number) => journal.submit_at(number, &batch),
                None => journal.submit(&batch),
            };

            if number.is_none_or(|number| number == next) {
                items.extend(batch);
                calls.push((pending, Ok(next..items.len() as u64)));
            } else {
                calls.push((pending, Err(next)));
            }
        }
        drop(paused);

        for (pending, expected) in calls {
            match pending.wait() {
                Err(JournalError::WrongNumber { next, .. }) => assert_eq!(Err(next), expected),
                result => assert_eq!(Ok(result.expect("appended")), expected),
            }
        }
        assert!(journal.iter(0).map(|item| item.expect("reads").1).eq(items));
        assert!(journal.stats().frames - frames_before <= 2);
    });
}
