//! A seed has the same trace, byte for byte, in one thread, in two parallel threads, and in two
//! processes with different hash maps and addresses.

use graven_test_support::isolated;
use graven_tests::trace::TraceTo;
use graven_tests::{Settings, run};

#[test]
fn one_seed_run_in_two_processes_gives_the_same_bytes() {
    for seed in [0, 5, 11] {
        let run = || {
            let sim = isolated(env!("CARGO_BIN_EXE_sim"))
                .args(["--steps", "3000", "--trace", "--seed", &seed.to_string()])
                .output()
                .expect("sim starts");
            assert!(sim.status.success(), "seed {seed}: {}", String::from_utf8_lossy(&sim.stderr));
            sim.stdout
        };
        let (one, two) = (run(), run());
        assert!(one == two, "seed {seed}: two processes print different traces");
        assert!(one.len() > 100_000, "seed {seed}: {} bytes of trace", one.len());
    }
}

#[test]
fn two_seeds_give_two_traces() {
    let settings = Settings { steps: 1_000, trace: TraceTo::Hash, ..Settings::default() };
    assert_ne!(run(1, &settings).trace_hash, run(2, &settings).trace_hash);
}

#[cfg(feature = "all-tests")]
mod slow {
    use std::thread;

    use super::*;

    /// One seed of almost every profile.
    const SEEDS: std::ops::Range<u64> = 0..13;

    #[test]
    fn one_seed_run_in_two_threads_at_once_gives_the_same_trace_byte_for_byte() {
        for seed in SEEDS {
            let settings = Settings { steps: 4_000, trace: TraceTo::Memory, ..Settings::default() };
            let other = thread::spawn(move || run(seed, &settings));
            let one = run(seed, &settings);
            let two = other.join().expect("violations do not panic");
            assert_eq!(one.violation, None, "seed {seed}");
            let (one_text, two_text) = (one.trace.expect("trace is recorded"), two.trace.expect("trace is recorded"));
            let differs = one_text.lines().zip(two_text.lines()).position(|(one, two)| one != two);
            assert_eq!(differs, None, "seed {seed}: the first line that differs");
            assert!(one_text == two_text, "seed {seed}: one trace is longer");
            assert!(one_text.lines().count() > 1_000, "seed {seed}: nothing happened");
            assert_eq!(
                run(seed, &Settings { trace: TraceTo::Hash, ..settings }).trace_hash,
                one.trace_hash,
                "seed {seed}"
            );
        }
    }
}
