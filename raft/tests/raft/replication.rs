//! Log replication: windows, lost messages, slow disks, and which entries count as durable.

use graven_raft::*;

use crate::harness::*;

fn establish(size: u64, seed: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(size, seed);
    let (leader, others) = cluster.elect_and_others();
    (cluster, leader, others)
}

#[test]
fn an_entry_is_committed_everywhere_within_a_few_hops() {
    let (mut cluster, leader, others) = establish(3, 1);
    let id = cluster.propose(leader).unwrap();
    // Append 1 ms, sync 0.5 ms, acknowledgement 1 ms, commit 1 ms: far below the heartbeat
    // interval.
    cluster.run_for(4 * MS);
    for node in [leader, others[0], others[1]] {
        assert!(cluster.core(node).commit() >= id.index, "node {node}");
    }
}

/// A single node, too, commits an entry only after its sync.
#[test]
fn a_single_node_commits_only_what_is_durable() {
    let (mut cluster, leader, _) = establish(1, 1);
    cluster.set_sync(1, 50 * MS);
    let id = cluster.propose(leader).unwrap();
    cluster.run_for(49 * MS);
    assert!(cluster.core(1).commit() < id.index);
    cluster.run_for(2 * MS);
    assert_eq!(cluster.core(1).commit(), id.index);
}

/// Thesis 10.2.1: the leader writes and replicates in parallel, and a majority without the leader
/// is enough.
#[test]
fn followers_can_commit_before_the_leaders_own_write_is_durable() {
    let (mut cluster, leader, _) = establish(3, 2);
    cluster.set_sync(leader, 400 * MS);
    let id = cluster.propose(leader).unwrap();
    cluster.run_for(10 * MS);
    assert!(cluster.core(leader).durable_index() < id.index);
    assert_eq!(cluster.core(leader).commit(), id.index);
}

/// While the leader's own write is in flight, one follower is no majority of three.
#[test]
fn the_leader_counts_itself_only_after_its_own_sync() {
    let (mut cluster, leader, others) = establish(3, 2);
    cluster.crash(n(others[1]));
    cluster.set_sync(leader, 100 * MS);
    let id = cluster.propose(leader).unwrap();
    cluster.run_for(90 * MS);
    assert!(cluster.core(leader).commit() < id.index);
    cluster.run_for(20 * MS);
    assert_eq!(cluster.core(leader).commit(), id.index);
}

#[test]
fn many_appends_and_many_writes_are_under_way_at_once() {
    let (mut cluster, leader, others) = establish(3, 3);
    for node in 1..=3 {
        cluster.set_sync(node, 30 * MS);
    }
    let first = cluster.propose(leader).unwrap();
    let mut last = first;
    for _ in 0..20 {
        cluster.run_for(MS);
        last = cluster.propose(leader).unwrap();
    }
    assert!(cluster.unsynced(leader) > 10 && cluster.unsynced(others[0]) > 10);
    assert!(cluster.core(leader).progress().all(|follower| follower.next == last.index.next()));
    assert!(cluster.core(leader).commit() < first.index);
    assert!(cluster.run_while(1_000 * MS, |cluster| cluster.core(leader).commit() == last.index));
}

/// The most bytes and messages in flight to a follower while its disk does not answer.
fn in_flight(window: Option<u64>, configure: fn(&mut Config)) -> (u64, usize) {
    let mut cluster = Cluster::with(3, 4, configure);
    let (leader, others) = cluster.elect_and_others();
    if let Some(bytes) = window {
        cluster.input(n(leader), |core, _| core.set_window(n(others[0]), bytes));
    }
    cluster.set_sync(others[0], 60_000 * MS);
    let slow = n(others[0]);
    cluster.appends.clear();
    let mut most = 0;
    for _ in 0..100 {
        cluster.propose(leader).unwrap();
        let fed = cluster.core(leader).progress().find(|follower| follower.node == slow).unwrap();
        most = most.max(fed.inflight_bytes);
        cluster.run_for(MS / 10);
    }
    let messages = cluster.appends[&slow];
    cluster.set_sync(others[0], 500);
    let last = cluster.core(leader).last_id().index;
    assert!(cluster.run_while(2_000 * MS, |cluster| cluster.core(others[0]).durable_index() == last));
    (most, messages as usize)
}

#[test]
fn the_window_bounds_bytes_and_messages_in_flight() {
    let by_bytes = in_flight(None, |config| {
        config.window_bytes = 1_000;
        config.append_timeout_us = 60_000 * MS;
    });
    assert_eq!(by_bytes, (1_000, 10));
    let by_messages = in_flight(None, |config| {
        config.window_messages = 4;
        config.append_timeout_us = 60_000 * MS;
    });
    assert_eq!(by_messages, (400, 4));
}

#[test]
fn set_window_allows_more_bytes_in_flight() {
    let small = |config: &mut Config| {
        config.window_bytes = 1_000;
        config.append_timeout_us = 60_000 * MS;
    };
    assert_eq!(in_flight(Some(2_500), small), (2_500, 25));
    assert_eq!(in_flight(Some(0), small), (1_000, 10), "never below the configured window");
}

/// A lost acknowledgement must not stop replication for ever; heartbeats alone would not reveal it.
#[test]
fn lost_acknowledgements_are_found() {
    let (mut cluster, leader, others) = establish(3, 5);
    cluster.crash(n(others[1]));
    let id = cluster.propose(leader).unwrap();
    for _ in 0..100 {
        cluster.run_for(MS / 10);
        cluster.packets.retain(|packet| !matches!(packet.body, Body::Message(Message::AppendReply { .. })));
    }
    assert!(cluster.core(leader).commit() < id.index);
    cluster.run_for(1_000 * MS);
    assert_eq!(cluster.core(leader).commit(), id.index);
    assert_eq!(cluster.core(leader).role(), Role::Leader);
}

#[test]
fn lost_appends_are_found() {
    let (mut cluster, leader, others) = establish(3, 6);
    cluster.crash(n(others[1]));
    for _ in 0..5 {
        cluster.propose(leader).unwrap();
    }
    cluster.packets.retain(|packet| !matches!(packet.body, Body::Append(..)));
    let last = cluster.propose(leader).unwrap();
    cluster.run_for(1_000 * MS);
    assert_eq!(cluster.core(leader).commit(), last.index);
}

/// With a disk slower than the append deadline, late answers must still count.
#[test]
fn a_follower_whose_sync_outlasts_the_deadline_still_advances() {
    let (mut cluster, leader, others) = establish(3, 7);
    cluster.crash(n(others[1]));
    cluster.set_sync(others[0], 800 * MS);
    let id = cluster.propose(leader).unwrap();
    cluster.run_for(3_000 * MS);
    assert!(cluster.core(leader).commit() >= id.index);
}

/// Raft paper 5.3, end: each refusal skips a whole term.
#[test]
fn a_divergent_tail_of_many_terms_is_repaired_in_as_many_round_trips() {
    for tail_terms in 1..8u64 {
        let first = EntryMeta {
            kind: EntryKind::Membership,
            bytes: 100,
            membership: Some(Membership::of_voters([n(1), n(2), n(3)])),
        };
        let log = |terms: Vec<u64>| {
            let mut entries = vec![Entry { id: id(1, 1), meta: first.clone() }];
            entries.extend(terms.iter().enumerate().map(|(at, &term)| entry(at as u64 + 2, term)));
            Disk { hard: hard(50), entries, ..Disk::default() }
        };
        // The follower has ten entries of each odd term, the others ten of each even term, up to a
        // higher one.
        let theirs = (0..tail_terms).flat_map(|term| [3 + 2 * term; 10]).collect();
        let ours: Vec<u64> = (0..tail_terms).flat_map(|term| [4 + 2 * term; 10]).collect();
        let disks = [(n(1), log(ours.clone())), (n(2), log(theirs)), (n(3), log(ours))];
        let mut cluster = Cluster::from_disks(disks.into(), tail_terms, |_| {});
        cluster.isolate(2);
        let leader = cluster.elect();
        cluster.run_for(1_000 * MS);
        cluster.appends.clear();
        cluster.heal();
        cluster.run_for(2_000 * MS);
        assert_eq!(cluster.terms(2), cluster.terms(leader));
        let trips = cluster.appends[&n(2)];
        assert!(
            trips <= tail_terms + 3,
            "{tail_terms} terms took {trips} appends (two for the deadline and the entries)"
        );
    }
}

/// A late report of a write that was replaced makes no entries durable.
#[test]
fn a_stale_durable_report_is_ignored() {
    let mut core = core_of(3, &[1], hard(2));
    core.receive_append(Tick(1), n(2), head(2, id(1, 1), 0), vec![entry(2, 2), entry(3, 2)]);
    assert_eq!(core.durable_index(), Index(1));
    // The next leader replaces both entries before their write is reported.
    core.receive_append(Tick(2), n(3), head(3, id(1, 1), 0), vec![entry(2, 3), entry(3, 3)]);
    core.durable(Tick(3), Term(2), Index(3));
    assert_eq!(core.durable_index(), Index(1), "a report of an earlier term");
    core.durable(Tick(4), Term(3), Index(3));
    assert_eq!(core.durable_index(), Index(1), "this write held only term 3, not its entries");
    core.durable(Tick(5), Term(3), Index(3));
    assert_eq!(core.durable_index(), Index(3));
}

/// Entries of an earlier term count once the first write of the current term, which follows theirs,
/// is durable.
#[test]
fn entries_of_an_earlier_term_count_with_the_next_report() {
    let mut core = core_of(3, &[1], hard(2));
    core.receive_append(Tick(1), n(2), head(2, id(1, 1), 0), vec![entry(2, 2)]);
    core.receive(Tick(2), n(3), Message::Heartbeat { term: Term(3), commit: Index(0), round: 1 });
    core.durable(Tick(3), Term(2), Index(2));
    assert_eq!(core.durable_index(), Index(1));
    core.durable(Tick(4), Term(3), Index(2));
    assert_eq!(core.durable_index(), Index(2));
}

#[test]
fn an_unexpected_durable_report_changes_nothing() {
    let mut core = core_of(3, &[1], hard(2));
    core.receive_append(Tick(1), n(2), head(2, id(1, 1), 0), vec![entry(2, 2)]);
    let _ = drain(&mut core);
    core.durable(Tick(2), Term(2), Index(9));
    assert_eq!(core.durable_index(), Index(1));
    assert!(matches!(drain(&mut core)[..], [Output::Alarm(Alarm::Malformed { .. })]));
}

/// An acknowledgement waits for the write of its entries, even if an earlier append brought them.
#[test]
fn acknowledgements_wait_for_the_persist() {
    let mut core = core_of(3, &[1], hard(2));
    core.receive_append(Tick(1), n(2), head(2, id(1, 1), 0), vec![entry(2, 2)]);
    core.receive_append(Tick(1), n(2), head(2, id(1, 1), 0), vec![entry(2, 2)]);
    let replies = drain(&mut core).into_iter().filter(|output| match output {
        Output::SendAfterPersist { message: Message::AppendReply { success, matched, .. }, .. } => {
            *success && *matched == Index(2)
        }
        _ => false,
    });
    assert_eq!(replies.count(), 2);
}

#[test]
fn answers_of_an_old_epoch_and_doubles_are_dropped() {
    let mut core = core_of(3, &[1], hard(1));
    lead(&mut core, Tick(400 * MS));
    let _ = drain(&mut core);
    core.unreachable(Tick(401 * MS), n(2));
    let reply = |epoch| acknowledged(1, epoch, 2);
    core.receive(Tick(402 * MS), n(2), reply(1));
    let matched = |core: &Core| core.progress().find(|follower| follower.node == n(2)).unwrap().matched;
    assert_eq!(matched(&core), Index(0));
    core.receive(Tick(403 * MS), n(2), reply(2));
    core.receive(Tick(403 * MS), n(2), reply(2));
    assert_eq!(matched(&core), Index(2));
    // A refusal of an append that is not in flight changes nothing.
    let hint = Some(ConflictHint { at: id(1, 1), first: Index(1) });
    let refusal = Message::AppendReply {
        term: Term(2),
        request: 1,
        epoch: 2,
        success: false,
        matched: Index(0),
        last: Index(1),
        hint,
    };
    core.propose(Tick(404 * MS), records()).unwrap();
    core.receive(Tick(404 * MS), n(2), refusal);
    let follower = core.progress().find(|follower| follower.node == n(2)).unwrap();
    assert_eq!((follower.matched, follower.state), (Index(2), ProgressState::Replicate));
    assert!(!drain(&mut core).iter().any(|output| matches!(output, Output::Alarm(_))));
}

/// A follower must never receive a commit index beyond the entries that it holds.
#[test]
fn heartbeats_carry_no_commit_past_what_the_follower_acknowledged() {
    let (mut cluster, leader, others) = establish(3, 8);
    cluster.set_sync(others[0], 300 * MS);
    cluster.propose(leader).unwrap();
    let beat = |cluster: &Cluster| {
        let mut to = cluster.packets.iter().filter(|packet| packet.to == n(others[0]));
        to.any(|packet| matches!(packet.body, Body::Message(Message::Heartbeat { .. })))
    };
    cluster.run_for(20 * MS);
    assert!(cluster.run_while(60 * MS, beat));
    let matched = cluster.core(leader).progress().find(|follower| follower.node == n(others[0])).unwrap().matched;
    assert!(matched < cluster.core(leader).commit());
    let told =
        cluster.packets.iter().filter(|packet| packet.to == n(others[0])).filter_map(|packet| match packet.body {
            Body::Message(Message::Heartbeat { commit, .. } | Message::Commit { commit, .. }) => Some(commit),
            _ => None,
        });
    assert!(told.into_iter().all(|commit| commit <= matched));
}

#[test]
fn a_follower_that_lost_acknowledged_entries_raises_an_alarm_and_is_not_counted() {
    let (mut cluster, leader, others) = establish(3, 9);
    for _ in 0..5 {
        cluster.propose(leader).unwrap();
    }
    cluster.run_for(100 * MS);
    let victim = n(others[0]);
    cluster.crash(victim);
    cluster.nodes.get_mut(&victim).unwrap().disk.entries.truncate(1);
    cluster.crash(n(others[1]));
    // The slow disk lets the test observe the follower before it has caught up.
    cluster.set_sync(others[0], 100 * MS);
    cluster.start(victim, Index(0));
    let last = cluster.propose(leader).unwrap();
    assert!(
        cluster
            .run_while(1_000 * MS, |cluster| cluster.core(leader).progress().any(|follower| follower.lost.is_some()))
    );
    assert!(matches!(cluster.alarms(leader)[..], [Alarm::FollowerLostEntries { node, .. }] if node == victim));
    cluster.run_for(2_000 * MS);
    assert!(cluster.core(leader).progress().all(|follower| follower.lost.is_none()), "caught up again");
    assert_eq!(cluster.core(leader).commit(), last.index);
}

/// Drains the outputs and reports writes as durable. Reports an append to node 2 as sent, with
/// entries if `attach`, and returns its epoch.
fn epoch(core: &mut Core, now: Tick, attach: bool) -> Option<u64> {
    let outputs = drain(core);
    sync(core, now, &outputs);
    let mut appends = outputs.into_iter().filter_map(|output| match output {
        Output::Append { to: NodeId(2), prev, request, epoch, .. } => Some((prev, request, epoch)),
        _ => None,
    });
    let (prev, request, epoch) = appends.next_back()?;
    if attach {
        core.sent(now, n(2), request, prev.index, 0, epoch);
    }
    Some(epoch)
}

fn replicating() -> Core {
    let mut core = core_of(3, &[1], hard(1));
    lead(&mut core, Tick(400 * MS));
    let outputs = drain(&mut core);
    sync(&mut core, Tick(401 * MS), &outputs);
    let success = true;
    let (matched, last) = (Index(2), Index(2));
    let reply = Message::AppendReply { term: Term(2), request: 1, epoch: 1, success, matched, last, hint: None };
    core.receive(Tick(401 * MS), n(2), reply);
    core.propose(Tick(402 * MS), records()).unwrap();
    core
}

/// An acknowledgement that arrives while the driver reads the next append from disk counts.
#[test]
fn a_late_sent_report_does_not_undo_an_acknowledgement() {
    let mut core = replicating();
    let asked = drain(&mut core).into_iter().find_map(|output| match output {
        Output::Append { to, request, epoch, prev, .. } if to == n(2) => Some((request, epoch, prev.index)),
        _ => None,
    });
    let (request, epoch, prev) = asked.unwrap();
    core.propose(Tick(403 * MS), records()).unwrap();
    let matched = core.last_id().index;
    // The acknowledgement of an earlier append arrives late.
    let reply =
        Message::AppendReply { term: Term(2), request: 1, epoch, success: true, matched, last: matched, hint: None };
    core.receive(Tick(404 * MS), n(2), reply);
    core.sent(Tick(405 * MS), n(2), request, prev.next(), 100, epoch);
    let follower = core.progress().find(|follower| follower.node == n(2)).unwrap();
    assert_eq!((follower.matched, follower.next), (matched, matched.next()));
    invariants::check_state(&core).unwrap();
}

/// A follower that answers heartbeats but acknowledges no entries is probed again.
#[test]
fn a_follower_that_is_alive_and_does_not_advance_is_probed() {
    let mut core = replicating();
    let mut last_epoch = 1;
    for step in 0..40 {
        let now = Tick(403 * MS + step * 50 * MS);
        core.tick(now);
        core.receive(
            now,
            n(2),
            Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified: Index(2), disk_full: false },
        );
        // The append stream is full every time.
        last_epoch = epoch(&mut core, now, true).unwrap_or(last_epoch);
    }
    assert!(last_epoch > 1);
    assert_eq!(core.progress().find(|follower| follower.node == n(2)).unwrap().state, ProgressState::Probe);
}

/// If the driver never reports an append as sent, it is requested again.
#[test]
fn an_append_that_is_never_reported_sent_is_asked_for_again() {
    let mut core = replicating();
    assert_eq!(epoch(&mut core, Tick(402 * MS), false), Some(1));
    core.receive(
        Tick(500 * MS),
        n(3),
        Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified: Index(2), disk_full: false },
    );
    core.receive(
        Tick(600 * MS),
        n(2),
        Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified: Index(2), disk_full: false },
    );
    core.receive(
        Tick(700 * MS),
        n(2),
        Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified: Index(2), disk_full: false },
    );
    core.receive(
        Tick(850 * MS),
        n(2),
        Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified: Index(2), disk_full: false },
    );
    core.tick(Tick(903 * MS));
    assert_eq!(epoch(&mut core, Tick(903 * MS), false), Some(2));
}

/// A follower that restarted within an election timeout has not compared its log with its leader's,
/// so it ignores the commit index in heartbeats. Without new entries the leader must probe it.
#[test]
fn a_follower_that_restarted_is_probed_again() {
    let mut core = core_of(3, &[1], hard(1));
    lead(&mut core, Tick(400 * MS));
    let outputs = drain(&mut core);
    sync(&mut core, Tick(401 * MS), &outputs);
    let (matched, last) = (Index(2), Index(2));
    let reply = Message::AppendReply { term: Term(2), request: 1, epoch: 1, success: true, matched, last, hint: None };
    core.receive(Tick(401 * MS), n(2), reply);
    let answer =
        |verified| Message::HeartbeatReply { term: Term(2), round: 1, last: Index(2), verified, disk_full: false };
    let _ = drain(&mut core);
    core.receive(Tick(402 * MS), n(2), answer(Index(2)));
    let asked = |output: &Output| matches!(output, Output::Append { to, prev, first, last, .. } if *to == n(2) && prev.index == Index(2) && first > last);
    assert!(!drain(&mut core).iter().any(asked), "a follower that did not restart is not probed");
    core.receive(Tick(403 * MS), n(2), answer(Index(0)));
    assert!(drain(&mut core).iter().any(asked), "a follower that restarted is probed");
}

/// If a leader's entry contradicts a committed one, the log stays as it is and an alarm names the
/// entry.
#[test]
fn a_contradicted_committed_entry_changes_nothing_and_is_named() {
    let mut core = core_of(3, &[1, 1], hard(2));
    core.receive_append(Tick(1), n(2), head(2, id(2, 1), 2), vec![]);
    assert_eq!(core.commit(), Index(2));
    let _ = drain(&mut core);
    core.receive_append(Tick(2), n(3), head(3, id(1, 1), 2), vec![entry(2, 3)]);
    let outputs = drain(&mut core);
    let alarm = Alarm::Diverged { from: n(3), index: Index(2), ours: Some(Term(1)), theirs: Term(3) };
    assert!(outputs.contains(&Output::Alarm(alarm)));
    assert!(!outputs.iter().any(|output| matches!(output, Output::SendAfterPersist { .. } | Output::Truncated { .. })));
    assert_eq!(core.last_id(), id(2, 1));
}

#[test]
fn appends_that_make_no_sense_are_dropped() {
    let bad = [
        vec![entry(3, 2)],
        vec![entry(2, 2), entry(2, 2)],
        vec![entry(2, 2), entry(3, 1)],
        vec![entry(2, 3)],
        vec![Entry { id: id(2, 2), meta: EntryMeta::plain(EntryKind::Membership, 1) }],
        vec![Entry { id: id(u64::MAX, 2), meta: records() }],
    ];
    for entries in bad {
        let mut core = core_of(3, &[1], hard(2));
        core.receive_append(Tick(1), n(2), head(2, id(1, 1), 1), entries.clone());
        assert_eq!(core.last_id(), id(1, 1), "{entries:?}");
        assert!(drain(&mut core).iter().any(|output| matches!(output, Output::Alarm(Alarm::Malformed { .. }))));
    }
}

/// A leader with a hanging disk still sends heartbeats, so it must hand over by itself.
#[test]
fn a_leader_whose_disk_stalls_hands_over() {
    let (mut cluster, leader, _) = establish(3, 10);
    cluster.set_sync(leader, 3_600_000 * MS);
    cluster.propose(leader).unwrap();
    cluster.run_for(1_500 * MS);
    let next = cluster.leader().unwrap();
    assert_ne!(next, leader);
    assert!(matches!(cluster.alarms(leader)[..], [Alarm::DiskStalled { .. }]));
    cluster.propose(next).unwrap();
    cluster.run_for(31_000 * MS);
    assert!(
        matches!(cluster.alarms(leader)[..], [Alarm::DiskDead { .. }]),
        "after the second bound, the daemon ends the process"
    );
    assert_eq!(cluster.leader(), Some(next));
}

#[test]
fn a_hung_leader_without_a_faster_majority_steps_down_after_five_seconds() {
    let (mut cluster, leader, others) = establish(3, 10);
    for &node in &others {
        cluster.set_sync(node, 3_600_000 * MS);
    }
    cluster.set_sync(leader, 3_600_000 * MS);
    cluster.propose(leader).unwrap();
    cluster.run_for(4_900 * MS);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.run_for(500 * MS);
    assert_eq!(cluster.leader(), None);
}

/// Followers without readers get no separate commit messages: each would cost processor time while
/// a client waits.
#[test]
fn a_follower_without_readers_learns_commits_from_the_next_append() {
    let (mut cluster, leader, others) = establish(3, 10);
    cluster.run_for(1_100 * MS);
    let round = cluster.core(leader).heartbeat_round();
    cluster.input(NodeId(others[0]), |core, now| core.report_readers(now));
    cluster.run_for(2 * MS);
    assert_eq!(cluster.core(leader).heartbeat_round(), round, "it sends no heartbeat round");
    let mut last = Index(0);
    for _ in 0..20 {
        last = cluster.propose(leader).unwrap().index;
        assert!(cluster.run_while(5 * MS, |cluster| cluster.core(leader).commit() == last));
        // The other acknowledgement arrives at the same time.
        cluster.run_for(MS / 10);
        assert_eq!(cluster.notified(), [others[0]]);
        cluster.run_for(MS);
        assert_eq!(cluster.core(others[0]).commit(), last);
    }
    assert!(cluster.core(others[1]).commit() < last);
    // The last commit is sent without waiting for a heartbeat.
    assert!(cluster.run_while(6 * MS, |cluster| cluster.notified() == [others[1]]));
    cluster.run_for(MS);
    assert_eq!(cluster.core(others[1]).commit(), last);
}
