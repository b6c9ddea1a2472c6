//! Runs seeds on several threads, and returns their outcomes in the order of the seeds.
//!
//! A run depends only on its seed and settings, not on the number of threads.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::ops::{ControlFlow, Range};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Mutex, PoisonError};
use std::thread;

use crate::{Outcome, Settings, run};

/// Number of seeds per thread that are started before the outcome of the oldest one is taken. A run
/// that takes ten times as long as others delays no thread, and the outcomes that wait for it take
/// some hundred KiB.
const SEEDS_AHEAD: usize = 64;

/// Runs `seeds` on `threads` threads. Passes the outcomes to `take` one by one, in order, until it
/// breaks or all seeds are done.
pub fn run_in_order(
    mut seeds: Range<u64>,
    threads: NonZeroU8,
    settings: &Settings,
    mut take: impl FnMut(Outcome) -> ControlFlow<()>,
) {
    let (sender, receiver) = mpsc::channel();
    let (report, reported) = mpsc::channel();
    let handed_out = &Mutex::new(receiver);
    let mut next = seeds.start;
    thread::scope(move |scope| {
        let mut sender = Some(sender);
        let mut hand_out = |count| {
            for _ in 0..count {
                match seeds.next() {
                    Some(seed) => drop(sender.as_ref().map(|sender| sender.send(seed))),
                    // The threads end when the last seed is taken.
                    None => sender = None,
                }
            }
        };
        hand_out(SEEDS_AHEAD * usize::from(threads.get()));
        for _ in 0..threads.get() {
            let report = report.clone();
            scope.spawn(move || work(handed_out, &report, settings));
        }
        drop(report);
        let mut early = BTreeMap::new();
        for outcome in reported {
            early.insert(outcome.seed, outcome);
            while let Some(outcome) = early.remove(&next) {
                if take(outcome).is_break() {
                    return;
                }
                next += 1;
                hand_out(1);
            }
        }
    });
}

/// Main function of a thread: runs seeds from the channel until it is closed, or until nobody
/// receives the outcomes.
fn work(handed_out: &Mutex<Receiver<u64>>, report: &Sender<Outcome>, settings: &Settings) {
    let next_seed = || handed_out.lock().unwrap_or_else(PoisonError::into_inner).recv();
    while let Ok(seed) = next_seed() {
        if report.send(run(seed, settings)).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: Settings =
        Settings { steps: 300, nodes: Some(3), profile: None, trace: crate::trace::TraceTo::Hash };

    fn hashes(seeds: Range<u64>, threads: u8) -> Vec<(u64, u64)> {
        let mut hashes = Vec::new();
        run_in_order(seeds, NonZeroU8::new(threads).expect("non-zero"), &SETTINGS, |outcome| {
            hashes.push((outcome.seed, outcome.trace_hash));
            ControlFlow::Continue(())
        });
        hashes
    }

    #[test]
    fn ranges_without_a_seed_or_at_the_end_of_all_seeds_can_be_run() {
        assert_eq!(hashes(7..7, 2), []);
        let seeds: Vec<_> = hashes(u64::MAX - 2..u64::MAX, 2).into_iter().map(|(seed, _)| seed).collect();
        assert_eq!(seeds, [u64::MAX - 2, u64::MAX - 1]);
    }

    #[cfg(feature = "all-tests")]
    mod slow {
        use super::*;

        #[test]
        fn any_number_of_threads_gives_the_same_runs_in_the_same_order() {
            let alone: Vec<_> = (100..150).map(|seed| (seed, run(seed, &SETTINGS).trace_hash)).collect();
            assert_eq!(hashes(100..150, 1), alone);
            assert_eq!(hashes(100..150, 3), alone);
            assert_eq!(hashes(100..102, 5), alone[..2]);
        }

        #[test]
        fn no_outcome_is_taken_behind_the_one_that_breaks() {
            let mut taken = Vec::new();
            run_in_order(0..1_000_000, NonZeroU8::new(2).expect("non-zero"), &SETTINGS, |outcome| {
                taken.push(outcome.seed);
                if outcome.seed == 5 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            assert_eq!(taken, [0, 1, 2, 3, 4, 5]);
        }
    }
}
