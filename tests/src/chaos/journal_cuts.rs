//! Power cuts under a [`Journal`], which has no other node to make up for a lost write.
//!
//! One thread opens the journal, compares it with the [`History`], and then appends and trims until
//! the power is cut. Some cuts come during the recovery. Each opening has the next sync method.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use graven_wal::{Journal, Options, SyncMethod};

use super::device::Moment;
use super::power::{PowerCuts, TICK, broken};
use super::storm::{PROGRESS, Stop};
use super::virtual_disks::{FileSystem, VirtualDisks};
use super::wrong;
use crate::rng::Rng;

const METHODS: [SyncMethod; 3] = [SyncMethod::Fdatasync, SyncMethod::Dsync, SyncMethod::Direct];
/// Small segments, so that a fraction of a second has many rotations and releases.
const SEGMENT_BYTES: u64 = 128 << 10;
/// Time between the first acknowledgement and a cut, in milliseconds.
const LOAD_MS: u64 = 200;
/// Out of a thousand cuts, this many are followed by another one during recovery.
const RECOVERY_CUTS: u64 = 300;
/// Time between the beginning of an opening and such a cut, in microseconds.
const RECOVERY_US: u64 = 10_000;
/// The journal is trimmed to at most this many items, about three segments.
const KEPT_ITEMS: u64 = 200;

/// What the journal was asked to store, and what it has acknowledged.
#[derive(Debug, Clone, Default)]
struct History {
    /// The seed of each item's contents, by number, including a batch that is being appended.
    seeds: Vec<u64>,
    acknowledged_end: u64,
    requested_front: u64,
    acknowledged_front: u64,
}

/// One opening of the journal.
struct Life<'a> {
    dir: &'a Path,
    sync: SyncMethod,
    history: Mutex<History>,
    has_appended: AtomicBool,
    must_stop: AtomicBool,
}

impl PowerCuts<'_> {
    /// Cuts the power of a new journal `cuts` times, and a few times more during recovery.
    pub(super) fn cut_journal(&mut self, system: FileSystem, cuts: u64, rng: &mut Rng) -> Result<(), Stop> {
        let mut disks = self.make_disks(1, system, rng)?;
        let dir = disks.place(0).join("journal");
        let mut history = History::default();

        for sync in METHODS.into_iter().cycle().skip(rng.below(3) as usize).take(cuts as usize) {
            let load = Duration::from_millis(rng.below(LOAD_MS));
            let wait_for_load = |life: &Life<'_>| life.wait_for_append().inspect(|()| std::thread::sleep(load));
            history = self.cut_life(&mut disks, &Life::new(&dir, sync, history), wait_for_load, rng.fork())?;

            if rng.chance(RECOVERY_CUTS) {
                let recovery = Duration::from_micros(rng.below(RECOVERY_US));
                let wait_for_recovery = |_: &Life<'_>| {
                    std::thread::sleep(recovery);
                    Ok(())
                };
                history = self.cut_life(&mut disks, &Life::new(&dir, sync, history), wait_for_recovery, rng.fork())?;
            }
        }
        Life::new(&dir, SyncMethod::Fdatasync, history).open().map(drop)
    }

    /// Runs `life`, cuts the power after `wait`, and restarts the disk. Returns the history at the
    /// moment of the cut.
    fn cut_life(
        &mut self,
        disks: &mut VirtualDisks,
        life: &Life<'_>,
        wait: impl FnOnce(&Life<'_>) -> Result<(), Stop>,
        rng: Rng,
    ) -> Result<History, Stop> {
        self.check_not_asked()?;
        let history = std::thread::scope(|scope| {
            let writer = scope.spawn(|| life.run(rng).inspect_err(|_| life.stop()));
            let cut = wait(life).and_then(|()| disks.cut_power(Moment::Now, || life.history().clone()).map_err(broken));
            life.stop();
            writer.join().expect("the journal's writer does not panic").and(cut)
        })?;

        self.events
            .tell(&format!("power cut after {} acknowledged items, with {:?}", history.acknowledged_end, life.sync));
        disks.restart().map_err(broken)?;
        self.done += 1;
        Ok(history)
    }
}

impl Life<'_> {
    fn new(dir: &Path, sync: SyncMethod, history: History) -> Life<'_> {
        Life { dir, sync, history: Mutex::new(history), has_appended: false.into(), must_stop: false.into() }
    }

    fn run(&self, mut rng: Rng) -> Result<(), Stop> {
        let journal = self.open()?;
        while !self.must_stop.load(Ordering::Relaxed) {
            let seeds = Vec::from_iter((0..rng.between(1, 6)).map(|_| rng.draw()));
            self.history().seeds.extend(&seeds);
            let numbers = journal.append_batch(seeds.into_iter().map(item)).map_err(failed)?;
            self.history().acknowledged_end = numbers.end;
            self.has_appended.store(true, Ordering::Relaxed);

            if numbers.end - journal.range().start > KEPT_ITEMS {
                let front = numbers.end - rng.below(KEPT_ITEMS);
                self.history().requested_front = front;
                journal.trim_before(front).map_err(failed)?;
                self.history().acknowledged_front = front;
            }
        }
        Ok(())
    }

    /// Opens the journal, and compares it with the history. Later openings must keep each item.
    fn open(&self) -> Result<Journal, Stop> {
        let options = Options { segment_bytes: SEGMENT_BYTES, sync: self.sync, ..Options::default() };
        let journal = Journal::open(self.dir, options).map_err(failed)?;
        let found = journal.range();
        let History { mut seeds, acknowledged_end, requested_front, acknowledged_front } = self.history().clone();

        if found.end < acknowledged_end {
            return Err(wrong(
                "P1",
                format!("the journal has the items {found:?}, but acknowledged {acknowledged_end}"),
            ));
        }
        if ![acknowledged_end, seeds.len() as u64].contains(&found.end) {
            return Err(wrong("P3", format!("the journal's items {found:?} do not end with a batch")));
        }
        if ![acknowledged_front, requested_front].contains(&found.start) {
            return Err(wrong(
                "P4",
                format!("the journal has the items {found:?} after a trim to {acknowledged_front}"),
            ));
        }
        for number in found.clone() {
            if journal.get(number).map_err(failed)? != item(seeds[number as usize]) {
                return Err(wrong("P2", format!("the journal's item {number} has changed")));
            }
        }

        seeds.truncate(found.end as usize);
        *self.history() = History {
            seeds,
            acknowledged_end: found.end,
            requested_front: found.start,
            acknowledged_front: found.start,
        };
        Ok(journal)
    }

    /// Waits until an append is acknowledged, or the writer has failed.
    fn wait_for_append(&self) -> Result<(), Stop> {
        let deadline = Instant::now() + PROGRESS;
        while !self.has_appended.load(Ordering::Relaxed) && !self.must_stop.load(Ordering::Relaxed) {
            if Instant::now() > deadline {
                return Err(wrong("liveness", format!("no append is acknowledged within {} s", PROGRESS.as_secs())));
            }
            std::thread::sleep(TICK);
        }
        Ok(())
    }

    fn stop(&self) {
        self.must_stop.store(true, Ordering::Relaxed);
    }

    /// The lock is never held during a call of the journal, which a power cut would block.
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An item of mostly a few hundred bytes, and sometimes of several blocks.
fn item(seed: u64) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    let max_words = if rng.chance(100) { 3000 } else { 100 };
    (0..rng.below(max_words)).flat_map(|_| rng.draw().to_le_bytes()).collect()
}

fn failed(error: graven_wal::JournalError) -> Stop {
    wrong("recovery", error.to_string())
}
