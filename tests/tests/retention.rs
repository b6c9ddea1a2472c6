//! Profiles that run only by name: trims by size and age with one clock that is wrong by years,
//! scheduled records among trims, cold copies, and changes of voters during slow copies.

use graven_test_support::is_long;
use graven_tests::profile::Profile;
use graven_tests::report::Stats;
use graven_tests::{Settings, run};

#[test]
fn retention_keeps_records_within_both_limits_though_a_clock_is_off_by_years() {
    run_seeds(Profile::RETENTION, 60);
}

#[test]
fn scheduled_records_are_appended_once_and_not_early_whatever_is_trimmed_or_archived() {
    run_seeds(Profile::SCHEDULED, 12);
    run_seeds(Profile::SCHEDULED_RETENTION, 6);
}

#[test]
fn a_cold_copy_knows_no_session_and_gives_no_fence_of_the_lost_history() {
    run_seeds(Profile::COLD_COPY, 60);
}

#[test]
fn a_majority_of_the_new_voters_has_every_snapshot_and_state() {
    run_seeds(Profile::MOVES, 50);
    run_seeds(Profile::MOVES_STATES, 50);
}

fn run_seeds(profile: Profile, seeds: u64) {
    let seeds = if is_long() { 10 * seeds } else { seeds };
    let settings = Settings { profile: Some(profile), ..Settings::default() };
    let mut sum = Stats::default();
    for seed in 0..seeds {
        let outcome = run(seed, &settings);
        if let Some(words) = outcome.describe() {
            panic!("{words}");
        }
        sum.add(outcome.stats);
    }
    println!("{seeds} seeds: {sum:?}");
    if let Some(counter) = profile.broken_promise(&sum) {
        panic!("{counter:?} did not move: {sum:?}");
    }
}
