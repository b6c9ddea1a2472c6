//! Restarts that are faster than an election timeout.

use graven_raft::*;

use crate::harness::*;

/// A follower forgets at a restart which entries it compared with its leader. On an idle log it
/// would receive heartbeats but commit nothing until the next append, so the leader must probe it
/// again.
#[test]
fn a_follower_restarted_under_the_same_leader_learns_the_commit_index_without_new_appends() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3, seed);
        let (leader, others) = cluster.elect_and_others();
        let last = cluster.propose(leader).unwrap();
        cluster.run_for(100 * MS);
        cluster.crash(n(others[0]));
        cluster.run_for(5 * MS);
        cluster.start(n(others[0]), Index(0));
        assert_eq!(cluster.core(others[0]).commit(), Index(0));
        cluster.run_for(300 * MS);
        assert_eq!(cluster.leader(), Some(leader), "seed {seed}");
        assert_eq!(cluster.core(others[0]).commit(), last.index, "seed {seed}");
        // One probe is enough: afterwards an idle cluster sends heartbeats only.
        cluster.appends.clear();
        cluster.run_for(1_000 * MS);
        assert!(cluster.appends.is_empty(), "seed {seed}: {:?}", cluster.appends);
    }
}

/// A driver may have stored entries and lost the term in which it voted for their leader.
#[test]
fn a_node_whose_stored_term_is_below_its_log_grants_no_vote_up_to_the_logs_term() {
    let mut core = core_of(3, &[1, 5], hard(2));

    for (term, is_granted) in [(3, false), (5, false), (6, true)] {
        core.receive(Tick(1), n(2), Message::Vote { term: Term(term), last: id(2, 5), transfer: false });
        let has_persisted = drain(&mut core).iter().any(|output| matches!(output, Output::Persist(_)));
        assert_eq!((core.hard_state().vote == Some(n(2)), has_persisted), (is_granted, is_granted), "term {term}");
    }
}
