//! Clusters that trim by size and age, with one clock that is wrong by years, and
//! scheduled records among trims.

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

fn run_seeds(profile: Profile, seeds: u64) {
    let seeds = if std::env::var("GRAVEN_LONG").is_ok_and(|value| value == "1") { 10 * seeds } else { seeds };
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
