//! The ends and the exceptions of a node's waits for another candidate. `slow_disks.rs` shows the
//! duels that these waits prevent.

use std::collections::BTreeSet;

use graven_raft::*;

use crate::harness::*;

const SECOND: u64 = 1_000 * MS;

/// Gives a message of node 2 to `core`, and completes the resulting writes.
fn hear(core: &mut Core, now: Tick, message: Message) {
    core.receive(now, n(2), message);
    let outputs = drain(core);
    sync(core, now, &outputs);
}

/// Node 1 of three, with an empty log in term 1.
fn follower(seed: u64) -> Core {
    let memberships = vec![(Index(0), Membership::of_voters([n(1), n(2), n(3)]))];
    let restored = Restored { hard_state: hard(1), first: Index(1), memberships, ..Restored::default() };
    Core::new(Config::new(n(1), seed), restored, Tick(0))
}

/// A node that has waited since time 0 for node 2, which has a longer log and has begun term 2.
fn waiting_for_longer_log(seed: u64) -> Core {
    let mut core = follower(seed);
    hear(&mut core, Tick(0), Message::PreVote { term: Term(1), campaign: Term(2), last: id(1, 1) });
    hear(&mut core, Tick(0), Message::PreVoteReply { term: Term(2), campaign: Term(2), granted: false });
    core
}

/// A node that has voted for node 2 in term 2, at time 0.
fn voter(seed: u64) -> Core {
    let mut core = follower(seed);
    hear(&mut core, Tick(0), Message::Vote { term: Term(2), last: id(1, 1), transfer: false });
    core
}

/// The pre-vote of a node 2 that has timed out in term 2, with a log that ends at `last`.
fn asks_again(last: LogId) -> Message {
    Message::PreVote { term: Term(2), campaign: Term(3), last }
}

/// The time at which `core` asks for pre-votes, if it hears nothing more.
fn stands_at(mut core: Core) -> Tick {
    for _ in 0..10 {
        let due = core.next_deadline().expect("a voter has a timer");
        core.tick(due);
        if core.role() == Role::PreCandidate {
            return due;
        }
    }
    panic!("the node does not stand");
}

#[test]
fn a_vote_ends_the_wait_for_a_longer_log() {
    let mut core = waiting_for_longer_log(1);
    hear(&mut core, Tick(MS), Message::Vote { term: Term(2), last: id(1, 1), transfer: false });
    assert!(stands_at(core) < Tick(SECOND));
}

#[test]
fn a_leader_ends_the_wait_so_that_its_failure_is_noticed_in_time() {
    let mut core = waiting_for_longer_log(1);
    hear(&mut core, Tick(MS), Message::Heartbeat { term: Term(2), commit: Index(0), round: 1 });
    assert!(stands_at(core) < Tick(SECOND));
}

#[test]
fn a_voter_does_not_stand_by_a_candidate_that_has_led_its_term() {
    let mut core = voter(1);
    hear(&mut core, Tick(MS), asks_again(id(2, 2)));
    assert!(stands_at(core) < Tick(SECOND));
}

#[test]
fn a_voter_that_stands_by_its_candidate_discards_its_own_pre_votes() {
    let mut core = voter(1);
    core.tick(Tick(SECOND));
    assert_eq!(core.role(), Role::PreCandidate);

    hear(&mut core, Tick(SECOND), asks_again(id(1, 1)));
    core.receive(Tick(SECOND), n(3), Message::PreVoteReply { term: Term(2), campaign: Term(3), granted: true });
    assert_eq!((core.role(), core.term()), (Role::Follower, Term(2)));
}

#[test]
fn a_voter_gives_its_candidate_a_whole_timeout_after_the_sync_of_its_vote() {
    for seed in 0..10 {
        let mut core = follower(seed);
        core.receive(Tick(0), n(2), Message::Vote { term: Term(2), last: id(1, 1), transfer: false });
        let outputs = drain(&mut core);
        sync(&mut core, Tick(140 * MS), &outputs);

        assert!(stands_at(core) >= Tick(290 * MS), "seed {seed}");
    }
}

/// Otherwise they would all stand at once, and split the votes.
#[test]
fn nodes_that_wait_for_the_same_candidate_stand_at_different_times() {
    let standing_by = |seed| {
        let mut core = voter(seed);
        hear(&mut core, Tick(0), asks_again(id(1, 1)));
        core
    };

    for waiting in [waiting_for_longer_log, standing_by] {
        let times: BTreeSet<u64> = (0..10).map(|seed| stands_at(waiting(seed)).0).collect();

        assert_eq!(times.len(), 10, "{times:?}");
        assert!(times.iter().all(|time| (4 * SECOND..4_150 * MS).contains(time)), "{times:?}");
    }
}
