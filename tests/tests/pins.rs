//! A follower that catches up slowly while the cluster trims continuously: the entries that it
//! needs next are kept.

use graven_tests::check::{Checked, Violation};
use graven_tests::lab::{Lab, MS, Pace, Setting, run};

/// Commands between two snapshots of a server.
const EVERY: u64 = 4;
/// Large enough for a checkpoint every few commands: there is one every 16 KiB, and a simulated
/// segment has 32 KiB.
const COMMAND_BYTES: usize = 4_000;

const SETTING: Setting = Setting { servers: 3, reliable: true, pace: Pace::TinyWindows, states: EVERY, seeds: 4 };

fn load(lab: &mut Lab, commands: u64) -> Checked {
    for _ in 0..commands {
        let command = lab.long_command(COMMAND_BYTES);
        let leader = (1..=lab.servers()).find(|server| lab.leads(*server)).unwrap_or(1);
        lab.start(leader, &command)?;
        lab.sleep(2 * MS)?;
    }
    Ok(())
}

/// A follower receives a checkpoint, and then for a while fewer entries than the others append.
fn a_slow_one_comes_back(lab: &mut Lab) -> Checked {
    lab.agree(3, true)?;
    let leader = lab.check_one_leader()?;
    let away = lab.after(leader, 1);
    lab.disconnect(away);
    load(lab, 60)?;
    lab.connect(away);
    lab.slow_down(away, 3 * MS);
    for _ in 0..200 {
        if lab.snapshots().2 > 0 {
            break;
        }
        load(lab, 1)?;
    }
    load(lab, 30)?;
    lab.sleep(2_000 * MS)?;
    lab.agree(3, true)?;
    let (_, releases, installs) = lab.snapshots();
    println!("{releases} releases, {installs} installs");
    if installs != 1 || releases < 10 {
        let detail = format!("{installs} installs of one follower, {releases} releases");
        return Err(Violation { property: "pins", detail });
    }
    Ok(())
}

#[test]
fn a_slow_follower_that_comes_back_is_given_one_checkpoint() {
    // Without the pin, only one seed in six needs a second checkpoint.
    run("a_slow_follower_that_comes_back", Setting { seeds: 40, ..SETTING }, a_slow_one_comes_back);
}

/// More commands than there are between two checkpoints.
const COMMANDS_A_CHECKPOINT: u64 = 5;

/// A follower is cut off after it has installed a checkpoint, but no entry after it, until more has
/// been appended than is kept for it.
fn more_comes_than_is_kept(lab: &mut Lab) -> Checked {
    lab.agree(3, true)?;
    let leader = lab.check_one_leader()?;
    let away = lab.after(leader, 1);
    lab.disconnect(away);
    load(lab, 60)?;
    lab.connect(away);
    // A lost offer is repeated after half a second.
    let until = lab.now_us() + 10_000 * MS;
    while lab.snapshots().2 == 0 && lab.now_us() < until {
        lab.sleep(MS)?;
    }
    lab.disconnect(away);
    load(lab, 8 * COMMANDS_A_CHECKPOINT)?;
    let within = (lab.snapshots().2, lab.started_over());
    load(lab, 16 * COMMANDS_A_CHECKPOINT)?;
    // While a checkpoint is encoded slowly, no further one is made.
    for _ in 0..48 {
        if lab.started_over() == 0 {
            load(lab, COMMANDS_A_CHECKPOINT)?;
        }
    }
    let past = (lab.snapshots().2, lab.started_over());
    lab.connect(away);
    lab.agree(3, true)?;
    let after = (lab.snapshots().2, lab.started_over());
    println!("installs and transfers that start over: {within:?}, {past:?}, {after:?}");
    if (within, past, after) != ((1, 0), (1, 1), (2, 1)) {
        let detail = format!("installs and transfers that start over: {within:?}, then {past:?}, then {after:?}");
        return Err(Violation { property: "pins", detail });
    }
    Ok(())
}

#[test]
fn a_transfer_that_needs_trimmed_entries_starts_over_from_a_newer_checkpoint() {
    run("more_comes_than_is_kept", SETTING, more_comes_than_is_kept);
}
