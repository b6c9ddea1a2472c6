//! Membership changes with a crash between every two steps, and nodes that return with an empty
//! data directory.

use graven_replica::membership::MemberRole;
use graven_replica::membership::change::MemberChange;
use graven_test_support::is_long;

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::faults::newcomer;
use crate::profile::Profile;
use crate::trace::{Trace, TraceTo};

/// Profile in which only the tests change members.
const BY_HAND: Profile = Profile { name: "by hand", member_us: 1, ..Profile::CALM };
/// More events than a change of voters takes without faults.
const STEPS: u64 = 120;
/// Events after which a run stops repeating its request.
const STEPS_MAX: u64 = 500_000;

/// Whether a node of this name is a member in this role, and no change of voters is in progress.
fn has(cluster: &Cluster, name: &str, role: MemberRole) -> bool {
    let settled = cluster.members().filter(|members| !members.is_joint());
    settled.and_then(|members| members.by_name(name)).is_some_and(|member| member.role == role)
}

/// Requests a change and waits for its result. Repeats the request if it is refused because the
/// leader's first entry is not committed or the learner has not caught up.
fn ask(cluster: &mut Cluster, change: &MemberChange, name: &str, role: MemberRole) -> Checked {
    if cluster.stats.steps > STEPS_MAX {
        let views: Vec<_> = (1..=4).filter_map(|node| Some(cluster.replica(node)?.view())).collect();
        return violated("liveness", format!("{change:?} never happens: {:?}, {views:?}", cluster.members()));
    }

    cluster.run_while(|cluster| cluster.leader().is_none())?;
    if let Some(leader) = cluster.leader() {
        cluster.ask_change(leader, change.clone());
    }
    let until = cluster.stats.steps + 400;
    cluster.run_while(|cluster| !has(cluster, name, role) && cluster.stats.steps < until)
}

/// Replaces `old` by a learner, and after `steps` events crashes `victim`, or the leader.
/// Afterwards the change must be complete or reverted on all nodes, and may be requested again.
fn crash_within(seed: u64, old: u64, victim: Option<u64>, steps: u64, power: bool) -> Checked {
    let mut cluster = Cluster::new(seed, 3, BY_HAND, Trace::new(TraceTo::Nothing));
    cluster.run_while(|cluster| cluster.leader().is_none() || cluster.committed_records() < 5)?;
    while !has(&cluster, "n4", MemberRole::Learner) {
        ask(&mut cluster, &MemberChange::Add(newcomer(4)), "n4", MemberRole::Learner)?;
    }
    let replace = MemberChange::Replace { old: format!("n{old}"), new: "n4".to_owned() };
    if let Some(leader) = cluster.leader() {
        cluster.ask_change(leader, replace.clone());
    }
    for _ in 0..steps {
        cluster.step()?;
    }
    let victim = victim.or(cluster.leader());
    if let Some(victim) = victim {
        cluster.crash(victim, power);
    }
    while !has(&cluster, "n4", MemberRole::Voter) {
        // The crash may have undone the addition too, which need not have been committed.
        if cluster.members().is_some_and(|members| members.by_name("n4").is_none()) {
            ask(&mut cluster, &MemberChange::Add(newcomer(4)), "n4", MemberRole::Learner)?;
        }
        ask(&mut cluster, &replace, "n4", MemberRole::Voter)?;
    }
    cluster.finish_writers();
    cluster.run_until_done()?;
    let voters = cluster.members().map(|members| members.membership().voters.len());
    assert_eq!(voters, Some(3), "one voter was added, one removed");
    cluster.checkers.linearizable()
}

/// Replaces the disk of `victim` by an empty one. With `returns`, the node restarts under its old
/// id.
fn wipe(cluster: &mut Cluster, victim: u64, seed: u64, returns: bool) {
    cluster.stop(victim, true);
    cluster.node_mut(victim).wipe(seed);
    cluster.checkers.durability.wiped(victim);
    if returns {
        // By then all messages to the old process have arrived.
        cluster.schedule(cluster.now_us + 10_000, Event::Start { node: victim });
    }
}

/// Replaces the node that lost its disk by one with another id, as `graven member replace` does,
/// and completes all requests.
fn replace_and_finish(cluster: &mut Cluster, victim: u64) -> Checked {
    while !has(cluster, "n4", MemberRole::Learner) {
        ask(cluster, &MemberChange::Add(newcomer(4)), "n4", MemberRole::Learner)?;
    }
    let replace = MemberChange::Replace { old: format!("n{victim}"), new: "n4".to_owned() };
    while !has(cluster, "n4", MemberRole::Voter) {
        ask(cluster, &replace, "n4", MemberRole::Voter)?;
    }
    cluster.finish_writers();
    cluster.run_until_done()?;
    assert_eq!(
        cluster.members().map(|members| members.membership().voters.len()),
        Some(3),
        "one voter was added, one removed"
    );
    cluster.checkers.linearizable()
}

/// Wipes the disk of `victim`, or of the leader, after `steps` events.
fn wipe_after(seed: u64, victim: Option<u64>, steps: u64, returns: bool) -> Checked {
    let mut cluster = Cluster::new(seed, 3, BY_HAND, Trace::new(TraceTo::Nothing));
    cluster.run_while(|cluster| cluster.leader().is_none() || cluster.committed_records() < 5)?;
    for _ in 0..steps {
        cluster.step()?;
    }
    let Some(victim) = victim.or(cluster.leader()) else { return Ok(()) };
    wipe(&mut cluster, victim, seed, returns);
    let acknowledged = cluster.committed_records();
    // The other two nodes continue meanwhile.
    cluster.run_while(|cluster| cluster.committed_records() < acknowledged + 5)?;
    replace_and_finish(&mut cluster, victim)
}

/// Only the leader and one other node hold some acknowledged appends. That node loses its disk and
/// restarts under its old id, while the leader is cut off. If its vote counted, the third node
/// would lead without these appends. So there must be no leader.
fn vote_of_a_wiped_node(seed: u64) -> Checked {
    let mut cluster = Cluster::new(seed, 3, BY_HAND, Trace::new(TraceTo::Nothing));
    cluster.run_while(|cluster| cluster.leader().is_none() || cluster.committed_records() < 5)?;
    let leader = cluster.leader().unwrap_or(1);
    let (victim, away) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.network().isolate(away);
    let before = cluster.committed_records();
    cluster.run_while(|cluster| cluster.committed_records() < before + 10)?;
    cluster.network().heal();
    cluster.network().isolate(leader);
    wipe(&mut cluster, victim, seed, true);
    cluster.run_for(3_000_000)?;
    let led = (1..=3).filter(|node| cluster.replica(*node).is_some_and(graven_replica::Replica::leads)).count();
    assert_eq!(led, 0, "seed {seed}: one node of three cannot win, and cannot lead");
    cluster.network().heal();
    replace_and_finish(&mut cluster, victim)
}

#[test]
fn a_wiped_node_is_replaced_without_stopping_appends() {
    let stride = if is_long() { 1 } else { 10 };
    for steps in (0..STEPS).step_by(stride) {
        for (victim, returns) in [(None, false), (Some(1), true), (Some(2), false), (None, true)] {
            let seed = steps * 4 + victim.unwrap_or(0);
            if let Err(violation) = wipe_after(seed, victim, steps, returns) {
                panic!("seed {seed}, {victim:?} wiped after {steps} steps, returns {returns}: {violation:?}");
            }
        }
    }
}

#[test]
fn a_wiped_node_that_comes_back_as_who_it_was_has_no_vote() {
    for seed in 0..20 {
        if let Err(violation) = vote_of_a_wiped_node(seed) {
            panic!("seed {seed}: {violation:?}");
        }
    }
}

#[test]
fn a_change_survives_a_crash_between_every_two_of_its_steps() {
    let stride = if is_long() { 1 } else { 3 };
    for steps in (0..STEPS).step_by(stride) {
        for (old, victim) in [(1, None), (2, Some(4)), (3, Some(1))] {
            let (seed, power) = (steps * 8 + old, steps % 2 == 0);
            if let Err(violation) = crash_within(seed, old, victim, steps, power) {
                panic!(
                    "seed {seed}, n{old} replaced, crash of {victim:?} after {steps} steps, power {power}: {violation:?}"
                );
            }
        }
    }
}
