//! One scenario for each rule of the replica's policy for giving way. Node 1 leads at first.

use graven_raft::NodeId;

use super::mix::Conditions;
use super::*;
use crate::profile::Profile;
use crate::trace::{Trace, TraceTo};

/// Runs `scenario` on a cluster of `nodes` whose conditions `arrange` has set.
fn with(nodes: u64, arrange: impl FnOnce(&mut Mix), scenario: impl FnOnce(&mut Trial<'_>)) {
    let mut mix = Mix::healthy(nodes);
    arrange(&mut mix);

    let mut cluster = Cluster::idle(1, nodes, Profile::HAND_OVERS, Trace::new(TraceTo::Nothing));
    scenario(&mut Trial::begin(&mut cluster, mix).expect("no violation"));
}

impl Trial<'_> {
    /// Runs until the conditions have lasted for `seconds`, and returns the leader.
    fn leader_at(&mut self, seconds: u64) -> Option<u64> {
        while self.cluster.now_us - self.began_us < seconds * 1_000_000 {
            self.advance().expect("no violation");
        }
        self.cluster.leader()
    }

    /// The number of log messages that contain `words`.
    fn logged(&self, words: &str) -> usize {
        self.log.iter().filter(|line| line.contains(words)).count()
    }

    fn note_damage(&mut self, node: u64, is_damaged: bool) {
        self.cluster.input(node, |replica, now| replica.note_damage(now, is_damaged)).expect("no violation");
    }

    /// Leaves `free_bytes` on the disk of `node`, and gives the leader two seconds to learn that.
    fn limit_disk(&mut self, node: u64, free_bytes: u64) {
        let node = self.cluster.node_mut(node);
        node.disk_bytes = Some(node.disk.used_bytes() + free_bytes);
        node.disk.full(node.disk_bytes);
        self.leader_at((self.cluster.now_us - self.began_us) / 1_000_000 + 2);
    }

    fn is_transferring(&self, node: u64) -> bool {
        self.cluster.replica(node).is_some_and(|replica| replica.core().transferring().is_some())
    }
}

/// Puts each node into a zone of its own, and prefers the zones of `preferred`.
fn prefer(mix: &mut Mix, preferred: &[u64]) {
    for (node, conditions) in (1..).zip(&mut mix.nodes) {
        conditions.zone = Some(node);
        conditions.leader_zones = preferred.to_vec();
    }
}

/// Cuts `node` off from all of `peers`.
fn cut(mix: &mut Mix, node: u64, peers: &[u64]) {
    mix.cuts.extend(peers.iter().map(|peer| (node, *peer)));
}

const ANY_HAND_OVER: &str = "the leadership";
const HIDDEN_ROOM: &str = "it reaches no majority with free disk space";
const ZONE: &str = "which is in raft.leader_zones";

#[test]
fn a_damaged_leader_prefers_a_successor_with_room() {
    let arrange = |mix: &mut Mix| {
        mix.node_mut(2).space = Space::Tight;
        mix.node_mut(3).sync_us = 5_000;
    };
    with(3, arrange, |trial| {
        trial.leader_at(2);
        trial.note_damage(1, true);

        assert_eq!(trial.leader_at(4), Some(3));
        assert_eq!(trial.log, ["n1: this node hands the leadership over, because its log is damaged"]);
    });
}

#[test]
fn a_damaged_leader_passes_over_a_dead_follower_and_votes_for_the_other() {
    // The leader loses its quorum while the slow successor syncs its vote.
    let arrange = |mix: &mut Mix| {
        mix.node_mut(3).sync_us = 400_000;
        mix.make_idle();
    };
    with(3, arrange, |trial| {
        trial.leader_at(1);
        trial.cluster.stop(2, false);
        trial.leader_at(2);
        trial.note_damage(1, true);

        assert_eq!(trial.leader_at(4), Some(3));
    });
}

#[test]
fn a_damaged_leader_waits_for_a_successor_whose_vote_is_slower_than_its_last_sync() {
    let arrange = |mix: &mut Mix| {
        mix.node_mut(3).sync_us = 100_000;
        mix.make_idle();
    };
    with(3, arrange, |trial| {
        trial.leader_at(1);
        trial.cluster.stop(2, false);
        trial.leader_at(2);
        trial.cluster.hang_disk(3, 400_000);
        trial.note_damage(1, true);

        assert_eq!(trial.leader_at(4), Some(3));
    });
}

#[test]
fn the_hand_overs_of_the_raft_core_are_logged_with_their_causes() {
    let arrange = |mix: &mut Mix| mix.node_mut(1).space = Space::Full;
    with(3, arrange, |trial| {
        assert_ne!(trial.leader_at(1), Some(1));
        assert_eq!(trial.log, ["n1: this node hands the leadership over, because its disk is full"]);
    });

    with(3, Mix::make_idle, |trial| {
        trial.cluster.hang_disk(1, 4_000_000);
        assert_ne!(trial.leader_at(3), Some(1));
        assert_eq!(trial.logged("n1: this node hands the leadership over, because a write to its log"), 1);
    });
}

#[test]
fn a_tight_leader_tries_another_follower_after_a_failure() {
    let arrange = |mix: &mut Mix| {
        mix.node_mut(2).is_damaged = true;
        mix.node_mut(3).sync_us = 5_000;
    };
    with(3, arrange, |trial| {
        trial.leader_at(2);
        trial.limit_disk(1, Space::Tight.free_bytes());

        assert_eq!(trial.leader_at(5), Some(3));
        assert_eq!(trial.logged("n1: this node hands the leadership over, because the other nodes have more"), 2);
    });
}

#[test]
fn a_slow_successor_is_not_overtaken_by_fast_nodes_without_room() {
    for nodes in [3, 5] {
        let arrange = |mix: &mut Mix| (nodes / 2 + 1..=nodes).for_each(|node| mix.node_mut(node).sync_us = 700_000);
        with(nodes, arrange, |trial| {
            trial.leader_at(5);
            let elections = trial.cluster.stats.elections;
            (1..=nodes / 2).rev().for_each(|node| trial.limit_disk(node, Space::Tight.free_bytes()));

            assert!(trial.leader_at(20) > Some(nodes / 2), "{nodes} nodes");
            assert_eq!(trial.cluster.stats.elections, elections + 1, "{nodes} nodes");
        });
    }
}

#[test]
fn a_leader_without_room_for_a_request_passes_over_a_follower_with_as_little() {
    let arrange = |mix: &mut Mix| (3..=5).for_each(|node| mix.node_mut(node).sync_us = 5_000);
    with(5, arrange, |trial| {
        (1..=2).for_each(|node| trial.limit_disk(node, 2 << 20));
        assert_eq!(trial.leader_at(5), Some(1));

        trial.cluster.append_from_outside(1, records(3, 1 << 20)).expect("no violation");
        assert!(trial.leader_at(6) >= Some(3));
    });
}

#[test]
fn failed_transfers_are_separated_by_a_pause_that_does_not_delay_a_more_urgent_cause() {
    let arrange = |mix: &mut Mix| {
        mix.node_mut(1).space = Space::Tight;
        (2..=3).for_each(|node| mix.node_mut(node).is_damaged = true);
    };
    with(3, arrange, |trial| {
        trial.leader_at(2);
        trial.cluster.run_while(|cluster| cluster.replica(1).is_some_and(is_not_transferring)).expect("a transfer");
        trial.cluster.run_while(|cluster| !cluster.replica(1).is_some_and(is_not_transferring)).expect("its end");
        trial.cluster.run_for(TURN_US).expect("no violation");
        assert!(!trial.is_transferring(1));

        trial.note_damage(1, true);
        assert!(trial.is_transferring(1));
    });
}

fn is_not_transferring(replica: &Replica) -> bool {
    replica.core().transferring().is_none()
}

#[test]
fn a_slow_leader_hands_over_once_to_a_fast_node() {
    let arrange = |mix: &mut Mix| {
        mix.node_mut(1).sync_us = 400_000;
        mix.node_mut(2).sync_us = 300_000;
        mix.turns_per_append = 5;
    };
    with(5, arrange, |trial| {
        assert_eq!(trial.leader_at(4), Some(1));
        assert!(trial.leader_at(8) >= Some(3));

        trial.leader_at(30);
        assert_eq!(trial.logged(ANY_HAND_OVER), 1);
        assert_eq!(trial.logged("its disk is much slower than the others"), 1);
    });
}

#[test]
fn a_slow_leader_stays_if_only_slow_or_tight_followers_could_take_over() {
    let is_slow = Conditions { sync_us: 300_000, ..Conditions::default() };
    let is_tight = Conditions { space: Space::Tight, ..Conditions::default() };

    for unfit in [is_slow, is_tight] {
        let arrange = |mix: &mut Mix| {
            mix.node_mut(1).sync_us = 400_000;
            *mix.node_mut(2) = unfit;
            mix.turns_per_append = 5;
            (3..=5).for_each(|node| mix.node_mut(node).is_damaged = true);
        };
        with(5, arrange, |trial| {
            let before = trial.cluster.leads();
            trial.leader_at(40);
            assert_eq!(trial.cluster.leads(), before);
        });
    }
}

#[test]
fn a_leader_without_its_checkpoint_gives_way_until_a_node_has_one() {
    let arrange = |mix: &mut Mix| {
        mix.lagging = Some(2);
        mix.node_mut(1).loses_checkpoints = true;
        mix.node_mut(3).space = Space::Tight;
        mix.node_mut(4).space = Space::Tight;
        mix.node_mut(5).loses_checkpoints = true;
    };
    with(5, arrange, |trial| {
        assert_eq!(trial.leader_at(2), Some(1));
        assert_eq!(trial.leader_at(5), Some(5), "the first probe goes to a node with room");

        trial.leader_at(30);
        assert!(trial.logged("a follower needs the checkpoint") >= 3);

        // The elections and the load can use up a tight disk.
        for (node, _) in trial.cluster.left().nodes {
            let wal = &trial.cluster.node(node).process.as_ref().expect("running").wal;
            let is_full = !wal.free_space().admits(records(1, 20).body().len() + graven_frame::HEADER_BYTES);
            assert!(is_full && [3, 4].contains(&node), "n{node} lags");
        }
    });
}

#[test]
fn a_probe_skips_the_follower_that_needs_the_checkpoint() {
    let arrange = |mix: &mut Mix| {
        mix.lagging = Some(2);
        mix.nodes.iter_mut().for_each(|node| node.loses_checkpoints = true);
    };
    with(3, arrange, |trial| {
        let elections = trial.cluster.stats.elections;
        trial.leader_at(25);

        // After 3, 6, 12 and 18 s.
        assert_eq!(trial.cluster.stats.elections - elections, 4);
    });
}

#[test]
fn the_search_for_room_backs_off_if_the_silent_voter_is_down() {
    let arrange = |mix: &mut Mix| {
        (3..=4).for_each(|node| mix.node_mut(node).space = Space::Tight);
        mix.down = Some(5);
        mix.turns_per_append = 5;
    };
    with(5, arrange, |trial| {
        assert_eq!(trial.leader_at(59), Some(1));
        assert_eq!(trial.leader_at(70), Some(2));
        assert_eq!(trial.leader_at(140), Some(1));
        assert_eq!(trial.leader_at(240), Some(1));
        assert_eq!(trial.leader_at(260), Some(2));
    });
}

/// Two of seven voters reach each other, a tight node, and one node each of the other four.
fn hide_room_from_two(mix: &mut Mix, second: u64, bridges: [u64; 2]) {
    mix.node_mut(7).space = Space::Tight;
    mix.turns_per_append = 5;
    for (node, bridge) in [1, second].into_iter().zip(bridges) {
        cut(mix, node, &Vec::from_iter((2..7).filter(|peer| ![second, bridge].contains(peer))));
    }
}

#[test]
fn two_leaders_that_see_no_room_do_not_just_choose_each_other() {
    with(7, |mix| hide_room_from_two(mix, 2, [3, 4]), |trial| assert_eq!(trial.leader_at(140), Some(4)));

    // Here each of them is the other's first choice.
    with(7, |mix| hide_room_from_two(mix, 4, [5, 2]), |trial| assert_eq!(trial.leader_at(270), Some(5)));
}

#[test]
fn the_leadership_moves_to_the_first_preferred_zone_after_ten_seconds() {
    let arrange = |mix: &mut Mix| prefer(mix, &[3, 2]);
    with(3, arrange, |trial| {
        assert_eq!(trial.leader_at(9), Some(1));
        assert_eq!(trial.leader_at(12), Some(3));

        trial.leader_at(30);
        assert_eq!(trial.log, ["n1: handing the leadership to n3, which is in raft.leader_zones"]);
    });
}

#[test]
fn a_preferred_voter_does_not_lead_if_it_would_hand_back() {
    let is_slow: fn(&mut Conditions) = |node| node.sync_us = 100_000;
    let is_tight: fn(&mut Conditions) = |node| node.space = Space::Tight;
    let disagrees: fn(&mut Conditions) = |node| node.leader_zones = vec![1];

    for impair in [is_slow, is_tight, disagrees] {
        let arrange = |mix: &mut Mix| {
            prefer(mix, &[2]);
            impair(mix.node_mut(2));
        };
        with(3, arrange, |trial| {
            trial.leader_at(15);
            assert_eq!(trial.logged(ANY_HAND_OVER), 0, "{:?}", trial.mix);
        });
    }
}

#[test]
fn a_preferred_voter_that_has_lagged_or_was_silent_must_keep_up_for_ten_seconds_again() {
    let arrange = |mix: &mut Mix| prefer(mix, &[2]);
    with(3, arrange, |trial| {
        trial.cluster.hang_disk(2, 5_000_000);
        trial.leader_at(4);
        assert_eq!(Vec::from_iter(trial.cluster.replica(1).expect("up").keeping_up()), [NodeId(3)]);

        assert_eq!(trial.leader_at(14), Some(1));
        assert_eq!(trial.leader_at(17), Some(2));
    });

    with(3, arrange, |trial| {
        trial.mix.make_idle();
        trial.leader_at(1);
        trial.cluster.node_mut(2).paused_until = trial.began_us + 5_000_000;

        assert_eq!(trial.leader_at(14), Some(1));
        assert_eq!(trial.leader_at(17), Some(2));
    });
}

#[test]
fn a_preferred_voter_that_fails_is_tried_for_five_seconds_and_then_a_minute_later() {
    for (mended_s, leads_s) in [(12, 14), (20, 78)] {
        let arrange = |mix: &mut Mix| prefer(mix, &[2]);
        with(3, arrange, |trial| {
            trial.note_damage(2, true);
            assert_eq!(trial.leader_at(mended_s), Some(1));
            let leader = trial.cluster.node_mut(1).process.as_mut().expect("up");
            let warned_of = leader.replica.take_failed_hand_over().map(|(node, _)| node);
            assert_eq!(warned_of, (mended_s > 15).then_some(NodeId(2)));

            trial.note_damage(2, false);
            assert_eq!(trial.leader_at(mended_s.max(leads_s - 5)), Some(1));
            assert_eq!(trial.leader_at(leads_s), Some(2));
            assert_eq!(trial.logged(ZONE), 2, "the first attempt, and the one that succeeded");
        });
    }
}

#[test]
fn a_preferred_leader_that_reaches_no_room_gets_an_ever_smaller_share_of_the_time() {
    let arrange = |mix: &mut Mix| {
        prefer(mix, &[1]);
        cut(mix, 1, &[4, 5]);
        mix.node_mut(2).space = Space::Tight;
        mix.turns_per_append = 5;
    };
    with(5, arrange, |trial| {
        // Node 1 leads for a minute each time, and node 3 for 10, 10, 10, 20 and 40 s.
        assert_eq!(trial.leader_at(380), Some(3));
        assert_eq!((trial.logged(HIDDEN_ROOM), trial.logged(ZONE)), (5, 4));
    });
}

#[test]
fn a_wait_that_has_doubled_is_forgotten_after_a_quiet_time() {
    let arrange = |mix: &mut Mix| {
        prefer(mix, &[2]);
        mix.make_idle();
    };
    with(3, arrange, |trial| {
        // The first two returns are excused, and the third doubles the wait.
        for (transfer_s, wait_s) in [(20, 10), (40, 10), (60, 20), (1200, 10)] {
            assert_eq!(trial.leader_at(transfer_s), Some(2));
            trial.cluster.ask_transfer(2, 1);

            assert_eq!(trial.leader_at(transfer_s + wait_s - 1), Some(1));
            assert_eq!(trial.leader_at(transfer_s + wait_s + 2), Some(2));
        }
    });
}

const BAD_LINKS: &str = "its heartbeats reach the others and its entries do not";

#[test]
fn a_leader_with_bad_links_that_wins_again_waits_twice_as_long_each_time() {
    let arrange = |mix: &mut Mix| {
        mix.loses_large_packets = Some(1);
        mix.down = Some(3);
        mix.turns_per_append = 50;
    };
    with(3, arrange, |trial| {
        // Node 1 has the longer log, so it leads again 10 s after it has given way.
        for (before_s, times) in [(55, 0), (185, 1), (435, 2)] {
            trial.leader_at(before_s);
            assert_eq!(trial.logged(BAD_LINKS), times);
            trial.leader_at(before_s + 10);
            assert_eq!(trial.logged(BAD_LINKS), times + 1);
        }
    });
}

#[test]
fn a_leader_with_bad_links_does_not_wait_longer_if_its_successor_has_committed_records() {
    let arrange = |mix: &mut Mix| mix.loses_large_packets = Some(1);
    with(3, arrange, |trial| {
        let successor = trial.leader_at(120).expect("a leader");
        trial.cluster.ask_transfer(successor, 1);

        assert_eq!(trial.leader_at(129), Some(1));
        assert_ne!(trial.leader_at(133), Some(1));
    });
}

impl Mix {
    /// Leaves only the first append of the load.
    fn make_idle(&mut self) {
        self.turns_per_append = u64::MAX;
    }
}
