//! Full disks: leadership and refusals.

use graven_raft::*;

use crate::harness::*;

fn full(cluster: &mut Cluster, node: u64, is_full: bool) {
    cluster.input(n(node), |core, now| core.set_disk_full(now, is_full)).expect("the node is up");
}

fn cluster_of_three(seed: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(3, seed);
    let (leader, others) = cluster.elect_and_others();
    cluster.run_for(100 * MS);
    (cluster, leader, others)
}

#[test]
fn a_leader_with_a_full_disk_hands_over() {
    let (mut cluster, leader, others) = cluster_of_three(1);
    full(&mut cluster, others[0], true);
    cluster.run_for(100 * MS);
    assert_eq!(
        cluster.core(leader).cluster_space(),
        ClusterSpace::Here,
        "the leader and the other follower are a quorum"
    );
    full(&mut cluster, others[0], false);
    cluster.run_for(100 * MS);
    full(&mut cluster, leader, true);
    cluster.run_for(50 * MS);
    let next = cluster.leader().expect("a leader");
    assert_ne!(next, leader);
    cluster.run_for(200 * MS);
    assert_eq!(cluster.core(next).cluster_space(), ClusterSpace::Here);
    cluster.propose(next).expect("the new leader has free space");
}

#[test]
fn leadership_goes_to_a_follower_with_free_space() {
    for seed in 1..6 {
        let mut cluster = Cluster::new(5, seed);
        let (leader, others) = cluster.elect_and_others();
        full(&mut cluster, others[0], true);
        cluster.run_for(100 * MS);
        full(&mut cluster, leader, true);
        cluster.run_for(400 * MS);
        let next = cluster.leader().expect("a leader");
        assert!(next != leader && next != others[0], "seed {seed}: node {next} leads");
    }
}

#[test]
fn a_full_follower_is_no_successor_although_its_log_is_the_longest() {
    let mut cluster = Cluster::new(5, 1);
    let (leader, others) = cluster.elect_and_others();
    full(&mut cluster, others[0], true);
    for &node in &others[1..] {
        cluster.set_sync(node, 40 * MS);
    }
    cluster.propose(leader).unwrap();
    cluster.run_for(10 * MS);

    full(&mut cluster, leader, true);
    assert!(cluster.core(leader).transferring().is_some_and(|to| to != n(others[0])));
}

#[test]
fn a_full_leader_accepts_a_trim_between_two_attempts_to_hand_over() {
    let (mut cluster, leader, others) = cluster_of_three(4);
    for &node in &others {
        cluster.set_sync(node, 3_600_000 * MS);
    }
    cluster.propose(leader).unwrap();
    full(&mut cluster, leader, true);

    cluster.run_for(200 * MS);
    assert!(cluster.propose_meta(leader, EntryMeta::plain(EntryKind::Trim, 100)).is_ok());
    cluster.run_for(200 * MS);
    assert!(cluster.core(leader).transferring().is_some(), "the second attempt");
}

#[test]
fn a_leader_stays_when_no_quorum_has_free_space() {
    let (mut cluster, leader, others) = cluster_of_three(2);
    let term = cluster.core(leader).term();
    full(&mut cluster, leader, true);
    full(&mut cluster, others[0], true);
    cluster.run_for(100 * MS);
    let leader = cluster.leader().expect("a leader");
    full(&mut cluster, others[1], true);
    cluster.run_for(100 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Nowhere);
    let trim = EntryMeta::plain(EntryKind::Trim, 100);
    let last = cluster.propose_meta(leader, trim).expect("control entries are accepted");
    cluster.run_for(20_000 * MS);
    assert_eq!(cluster.leader(), Some(leader), "no other node has space");
    assert!(cluster.core(leader).commit() >= last.index);
    assert!(cluster.core(leader).term().0 <= term.0 + 1, "at most one hand-over, before the others were full");
    for node in 1..=3 {
        full(&mut cluster, node, false);
    }
    cluster.run_for(100 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Here);
}

/// With one disk full and one node down, records must be refused instead of waiting without end;
/// but a short silence of a node is no reason to refuse.
#[test]
fn a_silent_follower_counts_as_full_after_a_while() {
    let (mut cluster, leader, others) = cluster_of_three(3);
    full(&mut cluster, others[0], true);
    cluster.run_for(100 * MS);
    cluster.crash(n(others[1]));
    cluster.run_for(900 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Here);
    cluster.run_for(200 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Nowhere);
    full(&mut cluster, others[0], false);
    cluster.run_for(100 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Here, "all disks have space");
}

/// A leader with a full disk that finds no successor refuses records after a while, and keeps
/// trying to hand over.
#[test]
fn records_are_refused_when_no_hand_over_succeeds() {
    let (mut cluster, leader, others) = cluster_of_three(4);
    for &node in &others {
        // This follower answers heartbeats, but never holds the end of the log.
        cluster.set_sync(node, 3_600_000 * MS);
    }
    cluster.propose(leader).unwrap();
    full(&mut cluster, leader, true);
    cluster.run_for(7_000 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Elsewhere);
    cluster.run_for(2_000 * MS);
    assert_eq!(cluster.core(leader).cluster_space(), ClusterSpace::Nowhere);
    assert_eq!(cluster.leader(), Some(leader));
}

/// A follower with a full disk gets one append at a time, because the leader sends refused entries
/// again.
#[test]
fn a_follower_with_a_full_disk_gets_one_append_at_a_time() {
    let mut core = core_of(3, &[1], hard(1));
    lead(&mut core, Tick(400 * MS));
    let now = Tick(410 * MS);
    // The first probe of the new leader.
    offers(&mut core, now);
    let answer =
        |disk_full| Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified: Index(2), disk_full };
    let reply = acknowledged(1, 1, 2);
    core.receive(now, n(2), reply);
    core.receive(now, n(2), answer(true));
    let mut offered = 0;
    for _ in 0..4 {
        core.propose(now, records()).expect("leader accepts proposals");
        offered += offers(&mut core, now);
    }
    assert_eq!(offered, 1);
    core.receive(now, n(2), answer(false));
    assert_eq!(offers(&mut core, now), 1, "the window is open again");
}

/// Counts the appends for node 2, and reports each as sent with one entry.
fn offers(core: &mut Core, now: Tick) -> usize {
    let mut count = 0;
    for output in drain(core) {
        if let Output::Append { to, first, request, epoch, .. } = output
            && to == n(2)
        {
            count += 1;
            core.sent(now, to, request, first, 100, epoch);
        }
    }
    count
}

/// A disk that answers "no space" is not stalled: the leader neither hands over nor raises an
/// alarm.
#[test]
fn a_write_that_waits_for_space_is_no_stall() {
    let (mut cluster, leader, _) = cluster_of_three(5);
    cluster.set_sync(leader, 3_600_000 * MS);
    cluster.propose(leader).unwrap();
    for _ in 0..200 {
        cluster.run_for(200 * MS);
        cluster.input(n(leader), |core, now| core.write_waits_for_space(now)).expect("the node is up");
    }
    assert_eq!((cluster.leader(), cluster.alarms(leader).len()), (Some(leader), 0));
    cluster.run_for(1_500 * MS);
    assert_ne!(cluster.leader(), Some(leader), "the disk no longer answers");
}

/// After a commit that needed a full disk, more records must wait until a quorum with free space
/// holds all entries.
#[test]
fn records_wait_until_a_quorum_with_free_space_has_caught_up() {
    let (mut cluster, leader, others) = cluster_of_three(6);
    cluster.set_sync(others[1], 200 * MS);
    full(&mut cluster, others[0], true);
    cluster.run_for(300 * MS);
    assert!(cluster.core(leader).free_disks_keep_up());
    let last = cluster.propose(leader).expect("two disks have free space");
    cluster.run_for(50 * MS);
    assert!(cluster.core(leader).commit() >= last.index, "the node with a full disk acknowledged it");
    assert!(!cluster.core(leader).free_disks_keep_up(), "the follower with free space lags");
    cluster.run_for(300 * MS);
    assert!(cluster.core(leader).free_disks_keep_up());
    full(&mut cluster, others[0], false);
    cluster.run_for(100 * MS);
    cluster.propose(leader).expect("leader accepts proposals");
    cluster.run_for(50 * MS);
    assert!(cluster.core(leader).free_disks_keep_up(), "all disks have space");
}
