//! Disks whose syncs outlast the timeouts, and links that lose a leader's entries.

use graven_raft::*;

use crate::harness::*;

const SECOND: u64 = 1_000 * MS;
const VOTE: Message = Message::VoteReply { term: Term(2), granted: true };
const PRE_VOTE: Message = Message::PreVoteReply { term: Term(1), campaign: Term(2), granted: true };
/// After the election timeout of [`timed_out_candidate`].
const LATE: Tick = Tick(2 * SECOND);

/// Node 1 of five, which has stood for term 2, has the vote of node 2, and asks for pre-votes
/// again.
fn timed_out_candidate() -> Core {
    let mut core = core_of(5, &[1], hard(1));
    core.tick(Tick(SECOND));
    core.receive(Tick(SECOND), n(2), PRE_VOTE);
    core.receive(Tick(SECOND), n(3), PRE_VOTE);
    let outputs = drain(&mut core);
    sync(&mut core, Tick(SECOND), &outputs);
    core.receive(Tick(SECOND), n(2), VOTE);

    core.tick(LATE);
    assert_eq!((core.role(), core.term()), (Role::PreCandidate, Term(2)));
    core
}

/// Whether a candidate wins with a late vote, after its timeout and `event`.
fn wins_after(event: impl FnOnce(&mut Core)) -> bool {
    let mut core = timed_out_candidate();
    event(&mut core);
    core.receive(LATE, n(3), VOTE);
    core.role() == Role::Leader
}

fn grants_pre_vote(core: &mut Core, now: Tick) -> bool {
    let _ = drain(core);
    core.receive(now, n(3), Message::PreVote { term: core.term(), campaign: core.term().next(), last: id(1, 1) });
    let is_grant =
        |output: &Output| matches!(output, Output::Send { message: Message::PreVoteReply { granted: true, .. }, .. });
    drain(core).iter().any(is_grant)
}

/// Three nodes with a leader, whose syncs then take these times: the leader's, and the followers'.
fn with_syncs(leader_us: u64, followers_us: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(3, 5);
    let (leader, others) = cluster.elect_and_others();
    cluster.run_for(100 * MS);

    cluster.set_sync(leader, leader_us);
    others.iter().for_each(|node| cluster.set_sync(*node, followers_us));
    (cluster, leader, others)
}

#[test]
fn a_vote_counts_after_the_candidates_timeout() {
    assert!(wins_after(|_| ()));
    assert!(wins_after(|core| core.tick(LATE.after(10 * SECOND))), "after several timeouts");
}

#[test]
fn a_late_vote_resumes_the_candidacy_so_that_pre_votes_start_no_new_term() {
    let mut core = core_of(5, &[1], hard(1));
    core.tick(Tick(SECOND));
    core.receive(Tick(SECOND), n(2), PRE_VOTE);
    core.receive(Tick(SECOND), n(3), PRE_VOTE);
    let outputs = drain(&mut core);
    sync(&mut core, Tick(SECOND), &outputs);
    core.tick(LATE);

    core.receive(LATE, n(2), VOTE);
    for voter in [2, 4] {
        core.receive(LATE, n(voter), Message::PreVoteReply { term: Term(2), campaign: Term(3), granted: true });
    }
    core.receive(LATE, n(3), VOTE);
    assert_eq!((core.role(), core.term()), (Role::Leader, Term(2)));
}

#[test]
fn a_ballot_closes_when_the_candidate_learns_of_a_leader() {
    assert!(!wins_after(|core| {
        core.receive(LATE, n(5), Message::Heartbeat { term: Term(2), commit: Index(0), round: 1 });
        core.tick(LATE.after(SECOND));
        assert_eq!(core.role(), Role::PreCandidate);
    }));
}

#[test]
fn a_ballot_closes_when_the_candidate_abstains() {
    assert!(!wins_after(|core| {
        core.abstain(LATE, true);
        core.abstain(LATE, false);
        core.tick(LATE.after(SECOND));
    }));
}

#[test]
fn a_ballot_closes_with_its_term() {
    let mut core = timed_out_candidate();
    for voter in [4, 5] {
        core.receive(LATE, n(voter), Message::PreVoteReply { term: Term(2), campaign: Term(3), granted: true });
    }
    let outputs = drain(&mut core);
    sync(&mut core, LATE, &outputs);

    core.receive(LATE, n(3), VOTE);
    core.receive(LATE, n(4), Message::VoteReply { term: Term(3), granted: true });
    assert_eq!((core.role(), core.term()), (Role::Candidate, Term(3)), "only node 4 has voted in term 3");
}

/// Another node has won term 2 and shrunk the cluster. Nodes 1 and 3 are a majority of the rest.
#[test]
fn a_ballot_closes_when_a_checkpoint_changes_the_members() {
    assert!(!wins_after(|core| {
        core.installed(LATE, id(9, 2), vec![(Index(9), Membership::of_voters([n(1), n(3), n(5)]))]);
        core.tick(LATE.after(SECOND));
    }));
}

#[test]
fn a_leader_that_has_stepped_down_does_not_win_its_term_again() {
    let mut core = timed_out_candidate();
    core.receive(LATE, n(3), VOTE);
    let outputs = drain(&mut core);
    sync(&mut core, LATE, &outputs);
    assert_eq!(core.role(), Role::Leader);

    core.tick(LATE.after(SECOND));
    core.tick(LATE.after(2 * SECOND));
    core.receive(LATE.after(2 * SECOND), n(4), VOTE);
    assert_eq!((core.role(), core.term()), (Role::PreCandidate, Term(2)));
}

#[test]
fn a_node_refuses_pre_votes_while_it_syncs_its_vote() {
    let mut core = core_of(3, &[1], hard(1));
    core.receive(Tick(1), n(2), Message::Vote { term: Term(2), last: id(1, 1), transfer: false });
    assert!(!grants_pre_vote(&mut core, LATE));

    core.durable(LATE, Term(2), Index(1));
    assert!(grants_pre_vote(&mut core, LATE));
}

#[test]
fn a_node_that_has_voted_starts_no_term_with_earlier_pre_votes() {
    let mut core = core_of(3, &[1], hard(2));
    core.tick(LATE);
    core.receive(LATE, n(2), Message::Vote { term: Term(2), last: id(1, 1), transfer: false });
    core.receive(LATE, n(2), Message::PreVoteReply { term: Term(2), campaign: Term(3), granted: true });
    assert_eq!(core.hard_state(), HardState { term: Term(2), vote: Some(n(2)) });
}

#[test]
fn a_node_waits_for_a_candidate_with_a_longer_log_whose_term_has_begun() {
    let mut core = core_of(3, &[1], hard(1));
    core.receive(Tick(1), n(2), Message::PreVote { term: Term(1), campaign: Term(2), last: id(2, 1) });
    core.receive(Tick(2), n(2), Message::PreVoteReply { term: Term(2), campaign: Term(2), granted: false });
    let outputs = drain(&mut core);
    sync(&mut core, Tick(3), &outputs);

    core.tick(Tick(3 * SECOND));
    assert_eq!(core.role(), Role::Follower);
    core.tick(Tick(5 * SECOND));
    assert_eq!(core.role(), Role::PreCandidate);
}

/// The candidate asks once more, begins its term, and its disk hangs.
#[test]
fn a_voter_does_not_wait_twice_for_one_request_of_its_candidate() {
    let mut core = core_of(3, &[1], hard(1));
    core.receive(Tick(1), n(2), Message::Vote { term: Term(2), last: id(2, 1), transfer: false });
    let outputs = drain(&mut core);
    sync(&mut core, Tick(2), &outputs);
    core.receive(Tick(3), n(2), Message::PreVote { term: Term(2), campaign: Term(3), last: id(2, 1) });

    let waited = Tick(5 * SECOND);
    core.tick(waited);
    assert_eq!(core.role(), Role::PreCandidate);
    core.receive(waited, n(3), Message::PreVoteReply { term: Term(3), campaign: Term(3), granted: false });
    let outputs = drain(&mut core);
    sync(&mut core, waited, &outputs);

    core.tick(Tick(6 * SECOND));
    assert_eq!((core.role(), core.term()), (Role::PreCandidate, Term(3)));
}

#[test]
fn a_voter_stands_by_its_live_candidate_for_a_while_except_against_a_longer_log() {
    let mut core = core_of(5, &[1], hard(1));
    core.receive(Tick(1), n(2), Message::Vote { term: Term(2), last: id(3, 1), transfer: false });
    let outputs = drain(&mut core);
    sync(&mut core, Tick(2), &outputs);

    // The time in seconds, the sender, the length of its log, and the answer.
    let requests =
        [(0, 2, 3, true), (1, 3, 2, false), (1, 3, 3, false), (1, 3, 4, true), (3, 2, 3, true), (5, 3, 2, true)];
    for (seconds, from, length, granted) in requests {
        let request = Message::PreVote { term: Term(2), campaign: Term(3), last: id(length, 1) };
        core.receive(Tick(3 + seconds * SECOND), n(from), request);

        let reply = Message::PreVoteReply { term: Term(2), campaign: Term(3), granted };
        let is_reply = |output: &Output| matches!(output, Output::Send { message, .. } if *message == reply);
        assert!(drain(&mut core).iter().any(is_reply), "n{from} with {length} entries after {seconds} s");
    }
}

/// The slowest node votes for the fastest one, which the node with the longest log refuses.
#[test]
fn a_fast_node_with_a_shorter_log_does_not_duel_with_a_slow_one() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3, seed);
        let (leader, others) = cluster.elect_and_others();
        cluster.run_for(100 * MS);
        cluster.isolate(leader);
        cluster.propose(leader).unwrap();
        cluster.isolate(others[0]);
        cluster.run_for(SECOND);

        for (node, sync_us) in [(leader, SECOND), (others[0], 100 * MS), (others[1], 1_600 * MS)] {
            cluster.set_sync(node, sync_us);
        }
        let term = cluster.core(leader).term();
        cluster.heal();

        assert!(cluster.run_while(20 * SECOND, |cluster| cluster.leader().is_some()), "seed {seed}: no leader");
        let elected_in = cluster.core(cluster.leader().unwrap()).term();
        assert!(elected_in.0 <= term.0 + 3, "seed {seed}: from term {term} to {elected_in}");
    }
}

#[test]
fn a_stalled_leader_stays_unless_a_majority_is_twice_as_fast() {
    for (followers_us, stays) in [(2 * SECOND, true), (1_100 * MS, true), (800 * MS, false)] {
        let (mut cluster, leader, _) = with_syncs(2 * SECOND, followers_us);
        cluster.propose(leader).unwrap();
        cluster.run_for(10 * SECOND);

        assert!(cluster.leader().is_some());
        assert_eq!(cluster.leader() == Some(leader), stays, "with followers that take {followers_us} us");
    }
}

#[test]
fn a_stalled_leader_has_a_successor_without_an_election_timeout() {
    let (mut cluster, leader, _) = with_syncs(20 * SECOND, MS);
    cluster.propose(leader).unwrap();
    cluster.run_for(SECOND + 100 * MS);

    assert!(cluster.leader().is_some_and(|next| next != leader));
}

#[test]
fn the_only_voter_stays_leader_while_its_disk_hangs() {
    let mut cluster = Cluster::new(1, 5);
    let leader = cluster.elect();
    cluster.set_sync(leader, 20 * SECOND);
    cluster.propose(leader).unwrap();

    assert!(!cluster.run_while(10 * SECOND, |cluster| cluster.leader().is_none()));
}

#[test]
fn a_node_does_not_stand_while_its_disk_is_stalled() {
    let mut core = core_of(3, &[1], hard(1));
    core.receive_append(Tick(0), n(2), head(1, id(1, 1), 0), vec![entry(2, 1)]);
    core.tick(LATE);
    assert_eq!(core.role(), Role::Follower);

    core.durable(LATE, Term(1), Index(2));
    core.tick(LATE.after(SECOND));
    assert_eq!(core.role(), Role::PreCandidate);
}

#[test]
fn an_append_that_a_follower_syncs_is_not_taken_for_lost() {
    let (mut cluster, leader, _) = with_syncs(MS, 2 * SECOND);
    let last = cluster.propose(leader).unwrap().index;
    let is_probed =
        |cluster: &Cluster| cluster.core(leader).progress().any(|follower| follower.state == ProgressState::Probe);

    assert!(!cluster.run_while(2_010 * MS, is_probed));
    assert_eq!(cluster.core(leader).commit(), last);
}

#[test]
fn a_transfer_waits_for_the_syncs_of_slow_disks() {
    let (mut cluster, leader, others) = with_syncs(SECOND / 2, SECOND / 2);
    cluster.propose(leader).unwrap();
    cluster.run_for(2 * SECOND);

    cluster.propose(leader).unwrap();
    cluster.input(n(leader), |core, now| core.transfer(now, n(others[0]))).unwrap().unwrap();
    cluster.run_for(5 * SECOND);
    assert!(cluster.told(leader).contains(&Output::TransferDone { to: n(others[0]), ok: true }));
}

#[test]
fn a_transfer_to_the_only_slow_node_holds_up_appends_for_one_election_timeout() {
    let (mut cluster, leader, others) = with_syncs(MS, MS);
    cluster.set_sync(others[0], 2 * SECOND);
    cluster.propose(leader).unwrap();
    cluster.run_for(3 * SECOND);

    cluster.propose(leader).unwrap();
    cluster.input(n(leader), |core, now| core.transfer(now, n(others[0]))).unwrap().unwrap();
    cluster.run_for(151 * MS);
    assert!(cluster.propose(leader).is_ok());
}

/// Elects `core`, whose `followers` answer heartbeats with `reply` and get no entry. Returns when
/// it steps down; `None` if it stays for 100 s.
fn starve(core: &mut Core, followers: &[u64], reply: fn(&mut Core, Tick, NodeId) -> Message) -> Option<Tick> {
    lead(core, Tick(SECOND));

    for now in (0..1_000).map(|tenth| Tick(SECOND + tenth * 100 * MS)) {
        let outputs = drain(core);
        sync(core, now, &outputs);
        for &follower in followers {
            let message = reply(core, now, n(follower));
            core.receive(now, n(follower), message);
        }

        core.tick(now);
        if core.maybe_give_way_for_links(if core.has_successors() { 10 * SECOND } else { 60 * SECOND }) {
            return Some(now);
        }
    }
    None
}

/// The seconds for which a leader stays in [`starve`].
fn gives_way_at(followers: &[u64], reply: fn(&mut Core, Tick, NodeId) -> Message) -> Option<u64> {
    starve(&mut core_of(3, &[1], hard(1)), followers, reply).map(|now| now.0 / SECOND - 1)
}

fn heartbeat_reply(verified: u64, disk_full: bool) -> Message {
    Message::HeartbeatReply { term: Term(2), round: 1, last: Index(verified), verified: Index(verified), disk_full }
}

#[test]
fn a_leader_gives_way_only_if_no_byte_of_its_entries_arrives() {
    let starving = |_: &mut Core, _, _| heartbeat_reply(0, false);
    assert_eq!(gives_way_at(&[2, 3], starving), Some(10));
    assert_eq!(gives_way_at(&[2], starving), Some(60), "the third node may be down");

    assert_eq!(gives_way_at(&[2, 3], |_, _, _| heartbeat_reply(2, false)), None, "they are syncing");
    assert_eq!(gives_way_at(&[2, 3], |_, _, _| heartbeat_reply(0, true)), None, "they are full");

    let one_slow_link = |core: &mut Core, now, _| {
        core.bytes_delivered(now, n(2));
        heartbeat_reply(0, false)
    };
    assert_eq!(gives_way_at(&[2, 3], one_slow_link), None);
}

#[test]
fn a_node_that_has_given_way_lets_the_others_go_first_for_a_bounded_time() {
    let stands_after = |led_us: u64, silence_us: u64| {
        let mut core = core_of(3, &[1], hard(1));
        let gave_way = starve(&mut core, &[2, 3], |_, _, _| heartbeat_reply(0, false)).expect("nothing arrives");

        let heard = gave_way.after(led_us);
        core.receive(heard, n(2), Message::Heartbeat { term: Term(3), commit: Index(0), round: 1 });
        let outputs = drain(&mut core);
        sync(&mut core, heard, &outputs);
        while let Some(due) = core.next_deadline().filter(|due| *due <= heard.after(silence_us)) {
            core.tick(due);
        }
        core.role() == Role::PreCandidate
    };

    assert!(!stands_after(60 * SECOND, 9 * SECOND));
    assert!(stands_after(60 * SECOND, 11 * SECOND));
    assert!(stands_after(100 * SECOND, SECOND));
}

#[test]
fn a_node_that_has_given_way_accepts_no_transfer_for_a_bounded_time() {
    let takes_over_after = |us: u64| {
        let mut core = core_of(3, &[1], hard(1));
        let gave_way = starve(&mut core, &[2, 3], |_, _, _| heartbeat_reply(0, false)).expect("nothing arrives");
        core.receive(gave_way, n(2), Message::Heartbeat { term: Term(3), commit: Index(0), round: 1 });
        let outputs = drain(&mut core);
        sync(&mut core, gave_way, &outputs);

        core.receive(gave_way.after(us), n(2), Message::TimeoutNow { term: Term(3), last: core.last_id() });
        core.role() == Role::Candidate
    };

    assert!(!takes_over_after(89 * SECOND));
    assert!(takes_over_after(91 * SECOND));
}

/// Checks an election among five nodes in a chain of two majorities, which share the middle node.
/// The arrays give each node's sync time and the number of the old leader's last entries that it
/// holds. That leader is the first node.
fn check_election_between_two_majorities(syncs_ms: [u64; 5], tails: [u64; 5]) {
    for seed in 0..20 {
        let mut cluster = Cluster::new(5, seed);
        let (leader, others) = cluster.elect_and_others();
        let nodes = [&[leader], &others[..]].concat();
        cluster.run_for(100 * MS);

        for length in 0..tails[0] {
            let complete = nodes.iter().zip(tails).filter(|(_, tail)| *tail == length);
            complete.for_each(|(node, _)| cluster.isolate(*node));
            cluster.propose(leader).unwrap();
            cluster.run_for(20 * MS);
        }
        cluster.run_for(SECOND);

        cluster.heal();
        for (node, sync_ms) in nodes.iter().zip(syncs_ms) {
            cluster.set_sync(*node, sync_ms * MS);
        }
        for (near, far) in [(0, 3), (0, 4), (1, 3), (1, 4)] {
            cluster.cut_link(nodes[near], nodes[far]);
        }

        let term = cluster.core(leader).term();
        assert!(cluster.run_while(17 * SECOND, |cluster| cluster.leader().is_some()), "seed {seed}: no leader");
        let elected_in = cluster.core(cluster.leader().unwrap()).term();
        assert!(elected_in.0 <= term.0 + 5, "seed {seed}: from term {term} to {elected_in}");
    }
}

/// The shared node can win only by two slow votes, and the first node only by a slower one.
#[test]
fn two_fast_nodes_do_not_void_each_others_slow_votes() {
    check_election_between_two_majorities([1, 1_500, 1, 500, 1_000], [1, 1, 0, 0, 0]);
}

#[test]
fn a_fast_voter_does_not_help_two_candidates_to_void_each_others_slow_votes() {
    check_election_between_two_majorities([470, 1_660, 1, 660, 1_680], [2, 2, 0, 1, 0]);
    check_election_between_two_majorities([470, 1_660, 1, 660, 1_680], [1, 1, 0, 1, 0]);
}
