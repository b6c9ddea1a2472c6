//! Clusters with bit rot in the log of one node at a time: the log is repaired from the others, and
//! no reader receives a wrong byte.

use graven_test_support::is_long;
use graven_tests::lab::{self, Pace, Setting};
use graven_tests::profile::Profile;
use graven_tests::report::Stats;
use graven_tests::{Settings, run};

fn heals(profile: Profile, seeds: u64) {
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

#[test]
fn rot_in_a_stopped_node_is_repaired_before_it_votes_again() {
    heals(Profile::ROT, 100);
}

#[test]
fn rot_in_a_running_node_is_found_and_repaired_while_it_runs() {
    heals(Profile::SCRUB, 100);
}

#[test]
fn deleted_files_of_a_running_node_come_back() {
    heals(Profile::DELETIONS, 24);
    heals(Profile::DELETIONS_ARCHIVE, 16);
}

/// The leader detects damage while another node is down. The remaining node needs the leader's vote
/// to take over.
#[test]
fn a_damaged_leader_elects_the_node_that_it_hands_over_to() {
    let setting = Setting { servers: 3, reliable: true, pace: Pace::Default, states: 0, seeds: 200 };
    lab::run("damaged_leader", setting, |lab| {
        let leader = lab.check_one_leader()?;
        lab.agree(3, true)?;
        lab.shut_down(lab.after(leader, 1));
        lab.damage(leader)?;
        lab.agree(2, true)?;
        lab.check_one_leader().map(drop)
    });
}
