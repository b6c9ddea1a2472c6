//! The rate limit for followers that catch up, and when it does not apply.

use graven_raft::*;

use crate::harness::*;

/// The size of ten entries.
const APPEND_BYTES: u64 = 1_000;

struct Recovery {
    cluster: Cluster,
    leader: u64,
    #[cfg_attr(not(feature = "all-tests"), expect(dead_code, reason = "only the slow tests read it"))]
    stayed: u64,
    away: u64,
}

/// A cluster of `size` nodes after a minority was disconnected during two thousand appends.
fn after_an_outage(size: u64) -> Recovery {
    let mut cluster = Cluster::with(size, 12, |config| config.max_append_bytes = APPEND_BYTES as u32);
    let (leader, others) = cluster.elect_and_others();
    let (stayed, gone) = others.split_at(others.len() / 2);
    gone.iter().for_each(|node| cluster.isolate(*node));
    let (stayed, away) = (stayed[0], gone[0]);
    for _ in 0..2_000 {
        cluster.propose(leader).unwrap();
        cluster.run_for(MS);
    }
    cluster.heal();
    let mut back = Recovery { cluster, leader, stayed, away };
    let found = |cluster: &Cluster| progress(cluster, leader, away).state == ProgressState::Replicate;
    assert!(back.cluster.run_while(2_000 * MS, found));
    back
}

fn progress(cluster: &Cluster, leader: u64, node: u64) -> Follower {
    cluster.core(leader).progress().find(|follower| follower.node == n(node)).unwrap()
}

impl Recovery {
    /// Committed entries that the recovering follower lacks, minus ten that may be in flight.
    fn lacks(&self) -> u64 {
        let commit = self.cluster.core(self.leader).commit().0;
        commit.saturating_sub(progress(&self.cluster, self.leader, self.away).matched.0 + 10)
    }

    /// Maximum of the bytes in flight to the recovering follower while it lacks more than a hundred
    /// entries. Calls `each` every half a millisecond.
    fn most_in_flight(&mut self, ms: u64, mut each: impl FnMut(&mut Cluster, u64)) -> u64 {
        let mut most = 0;
        for _ in 0..2 * ms {
            each(&mut self.cluster, self.leader);
            self.cluster.run_for(MS / 2);
            let follower = progress(&self.cluster, self.leader, self.away);
            if follower.matched.0 + 100 < self.cluster.core(self.leader).commit().0 {
                most = most.max(follower.inflight_bytes);
            }
        }
        most
    }
}

fn append(cluster: &mut Cluster, leader: u64) {
    cluster.propose(leader).unwrap();
}

#[test]
fn a_recovering_follower_gets_one_append_at_a_time_while_clients_append() {
    let mut back = after_an_outage(3);
    assert_eq!(back.most_in_flight(150, append), APPEND_BYTES);
    back.cluster.run_for(2_000 * MS);
    let last = back.cluster.core(back.leader).commit();
    assert_eq!(back.cluster.core(back.away).commit(), last);
}

#[test]
fn no_limit_for_the_target_of_a_transfer() {
    let mut back = after_an_outage(3);
    let (leader, away) = (back.leader, back.away);
    back.most_in_flight(50, append);
    back.cluster.input(n(leader), |core, now| core.transfer(now, n(away))).unwrap().unwrap();
    assert!(back.most_in_flight(50, |_, _| ()) > 2 * APPEND_BYTES);
}

#[test]
fn no_limit_over_a_long_path() {
    let mut back = after_an_outage(3);
    let (leader, away) = (back.leader, back.away);
    back.cluster.input(n(leader), |core, _| core.set_window(n(away), 10 * APPEND_BYTES));
    assert!(back.most_in_flight(50, append) > 2 * APPEND_BYTES);
}

#[test]
fn no_limit_for_a_slow_follower_that_has_caught_up_before() {
    let mut back = after_an_outage(3);
    back.cluster.run_for(2_000 * MS);
    assert_eq!(back.lacks(), 0);
    back.cluster.set_sync(back.away, 200 * MS);
    // More bytes than the appends that were in flight before its disk became slow.
    assert!(back.most_in_flight(150, append) > 10 * APPEND_BYTES);
}

#[test]
fn no_limit_while_no_client_appends() {
    let mut back = after_an_outage(3);
    assert!(back.most_in_flight(400, |_, _| ()) > 2 * APPEND_BYTES);
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    /// In a cluster of five, two followers recover and a majority needs one of them. The limit is
    /// lifted for both, because neither is up to date.
    #[test]
    fn no_limit_when_a_majority_needs_the_follower() {
        for size in [3, 5] {
            let mut back = after_an_outage(size);
            back.most_in_flight(100, append);
            back.cluster.crash(n(back.stayed));
            assert!(back.most_in_flight(300, append) > 2 * APPEND_BYTES, "{size} nodes");
        }
    }

    #[test]
    fn no_limit_when_the_disk_of_another_follower_hangs() {
        let mut back = after_an_outage(3);
        back.cluster.set_sync(back.stayed, 10_000 * MS);
        assert!(back.most_in_flight(400, append) > 2 * APPEND_BYTES);
    }

    #[test]
    fn no_limit_when_the_follower_would_not_gain_on_the_clients() {
        let mut back = after_an_outage(3);
        let much = |cluster: &mut Cluster, leader| (0..3).for_each(|_| append(cluster, leader));
        assert!(back.most_in_flight(400, much) > 2 * APPEND_BYTES);
    }
}
