//! The run of the profile `distant`: nodes with default settings on long, slow and lossy links.
//!
//! Crashes and partitions end as in other runs, but the links stay as they are. The cluster must
//! then keep its leader and finish every kind of operation, in half of the runs with a node down.

pub(crate) mod links;

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_raft::NodeId;
use graven_replica::membership::MemberRole;
use graven_replica::membership::change::MemberChange;

use self::links::{Link, WINDOW_BYTES_MAX};
use crate::check::{Checked, Violation};
use crate::cluster::{Cluster, Event};
use crate::faults::newcomer;
use crate::workload::Request;

impl Cluster {
    /// Runs `steps` events with faults, and then checks progress on the same links.
    pub(crate) fn run_distant(&mut self, steps: u64) -> Checked {
        for node in &mut self.nodes {
            node.configure = Some(|_defaults| {});
        }
        for writer in &mut self.writers {
            writer.patience_us = WRITER_PATIENCE_US;
        }
        self.schedule(0, Event::MeasureLinks);

        self.schedule_faults();
        while self.stats.steps < steps {
            self.step()?;
        }
        self.heal();
        self.finish_within(DEADLINE_US, "recovery", |cluster| Ok(cluster.left().is_nothing()))?;
        // The history covers only appends of the writers, so it ends here.
        self.checkers.linearizable()?;

        let down = self.leader().filter(|_| self.rng.chance(500));
        if let Some(node) = down {
            self.stop(node, false);
        }

        let leader = self.await_lasting_leader()?;
        let elections = self.stats.elections;
        self.read_at_all_voters()?;
        self.check_nearest_successor(leader)?;
        self.check_shared_window(leader)?;
        self.append_large(leader)?;
        if self.leader() != Some(leader) || self.stats.elections != elections {
            return Err(Violation { property: "stability", detail: format!("n{leader} was deposed without a fault") });
        }

        self.add_voter_under_load()?;
        self.transfer_under_load()?;

        if let Some(node) = down {
            self.schedule(self.now_us, Event::Start { node });
        }
        self.finish_within(DEADLINE_US, "catching up", |cluster| Ok(cluster.left().is_nothing()))?;
        self.read_back()
    }

    /// Tells each node the round trips, windows and progress of its live links, like its transport.
    pub(crate) fn on_measure_links(&mut self) -> Checked {
        self.schedule(self.now_us + MEASURE_EVERY_US, Event::MeasureLinks);

        let running: Vec<u64> = self.nodes.iter().filter(|node| node.process.is_some()).map(|node| node.id).collect();
        for &node in &running {
            let peers = running.iter().filter(|&&peer| peer != node && !self.network.is_cut(peer, node));
            let links: Vec<_> = peers.map(|&peer| (NodeId(peer), self.link(node, peer))).collect();

            if let Some(process) = &mut self.node_mut(node).process {
                process.window_bytes = WINDOW_BYTES_MAX + LARGEST_RECORDS * RECORD_BYTES;
            }
            let is_sending = |peer: &NodeId| {
                self.network.links.as_ref().is_some_and(|links| links.is_sending(self.now_us, node, peer.0))
            };
            let receivers: Vec<_> = links.iter().map(|(peer, _)| *peer).filter(is_sending).collect();

            self.input(node, |replica, now| {
                receivers.into_iter().for_each(|peer| replica.bytes_delivered(now.tick, peer));
                for (peer, link) in links {
                    replica.set_round_trip(peer, link.round_trip_us);
                    replica.set_window(peer, link.window_bytes());
                }
            })?;
        }
        Ok(())
    }

    /// Waits until a leader has lasted longer than any election, and returns that leader.
    fn await_lasting_leader(&mut self) -> Result<u64, Violation> {
        let mut last_seen = None;
        let mut since_us = self.now_us;
        self.finish_within(DEADLINE_US, "electing a lasting leader", |cluster| {
            if cluster.leads() != last_seen {
                last_seen = cluster.leads();
                since_us = cluster.now_us;
            }
            Ok(last_seen.is_some() && cluster.now_us - since_us > LASTING_US)
        })?;

        Ok(self.leader().expect("the wait has ended with a leader"))
    }

    /// Checks that two overlapping linearizable reads succeed at each voter, without a retry.
    fn read_at_all_voters(&mut self) -> Checked {
        let mut requests = Vec::new();
        for node in self.running_voters().repeat(2) {
            self.ask(node, Request::OutsideRead);
            requests.push(self.next_request);
        }

        self.await_answers(DEADLINE_US, "a linearizable read", &requests)
    }

    /// Checks that an idle leader would hand over to its nearest follower.
    fn check_nearest_successor(&mut self, leader: u64) -> Checked {
        let nearest_us = self.follower_links(leader).iter().map(|link| link.round_trip_us).min();

        self.finish_within(DEADLINE_US, "choosing the nearest successor", |cluster| {
            let successor = cluster.replica(leader).and_then(|replica| replica.core().best_follower());
            Ok(successor.map(|node| cluster.link(leader, node.0).round_trip_us) == nearest_us)
        })
    }

    /// Checks that a second client does not keep a burst of appends from filling the links.
    fn check_shared_window(&mut self, leader: u64) -> Checked {
        let mut requests = vec![self.append_as(1, leader, records(1, 10))?];
        for _ in 0..BURST_RECORDS {
            requests.push(self.append_as(2, leader, records(1, RECORD_BYTES))?);
        }

        // The bound is that of the slowest bandwidth and the longest path together.
        let links = self.follower_links(leader);
        let transmission_us = links.iter().map(|link| link.transmission_us(BURST_RECORDS * RECORD_BYTES)).max();
        let exchange_us = links.iter().map(|link| link.exchange_max_us()).max();
        let limit_us = 2 * (transmission_us.unwrap_or(0) + exchange_us.unwrap_or(0)) + DISKS_US;
        self.await_answers(limit_us, "a burst beside a second client", &requests)
    }

    /// Commits one large append. Few runs use the largest size, which is slow to simulate.
    fn append_large(&mut self, leader: u64) -> Checked {
        let count = if self.rng.chance(50) { LARGEST_RECORDS } else { BURST_RECORDS / 2 };
        let request = self.append_from_outside(leader, records(count, RECORD_BYTES))?;
        self.await_answers(DEADLINE_US, "a large append", &[request])
    }

    /// Adds the last node as a learner, and lets it replace a follower.
    fn add_voter_under_load(&mut self) -> Checked {
        let new = newcomer(self.nodes.len() as u64);
        let old = self.pick_follower();

        self.finish_within(DEADLINE_US, "replacing a member under load", |cluster| {
            let Some(leader) = cluster.leader() else { return Ok(false) };
            cluster.append_from_outside(leader, records(1, 100))?;

            let change = match cluster.members().and_then(|members| members.by_id(new.id)).map(|member| member.role) {
                Some(MemberRole::Voter) => return Ok(true),
                Some(_) => MemberChange::Replace { old: format!("n{old}"), new: new.name.clone() },
                None => MemberChange::Add(new.clone()),
            };
            cluster.ask_change(leader, change);
            Ok(false)
        })
    }

    fn transfer_under_load(&mut self) -> Checked {
        let target = self.pick_follower();

        self.finish_within(DEADLINE_US, "a transfer under load", |cluster| {
            let Some(leader) = cluster.leader() else { return Ok(false) };
            cluster.append_from_outside(leader, records(1, 100))?;
            cluster.ask_transfer(leader, target);
            Ok(leader == target || cluster.has_shortcut(target, leader))
        })
    }

    /// Whether `from` would reach some node much sooner through `via` than directly. That node's
    /// election timeout can then end before it hears of a transfer from `via` to `from`.
    fn has_shortcut(&self, from: u64, via: u64) -> bool {
        let round_trip_us = |from, to| self.link(from, to).round_trip_us;
        let is_shorter = |to| round_trip_us(from, via) + round_trip_us(via, to) + SHORTCUT_US < round_trip_us(from, to);
        (1..=self.nodes.len() as u64).any(is_shorter)
    }

    fn await_answers(&mut self, limit_us: u64, operation: &str, requests: &[u64]) -> Checked {
        let are_answered = |cluster: &Cluster| requests.iter().all(|request| cluster.answered.contains_key(request));
        self.finish_within(limit_us, operation, |cluster| Ok(are_answered(cluster)))?;

        match requests.iter().find_map(|request| self.answered[request].as_ref().err()) {
            Some(cause) => Err(Violation { property: "liveness", detail: format!("{operation} failed: {cause:?}") }),
            None => Ok(()),
        }
    }

    fn running_voters(&self) -> Vec<u64> {
        let voters = self.members().map(|members| members.membership().voters).unwrap_or_default();
        voters.into_iter().map(|voter| voter.0).filter(|&voter| self.replica(voter).is_some()).collect()
    }

    fn pick_follower(&mut self) -> u64 {
        let mut followers = self.running_voters();
        followers.retain(|&voter| Some(voter) != self.leader());
        *self.rng.pick(&followers)
    }

    fn follower_links(&self, leader: u64) -> Vec<Link> {
        let followers = self.running_voters().into_iter().filter(|&voter| voter != leader);
        followers.map(|follower| self.link(leader, follower)).collect()
    }

    fn link(&self, from: u64, to: u64) -> Link {
        self.network.links.as_ref().expect("the profile has links").between(from, to)
    }
}

/// An append of `count` records with `bytes` each.
pub(crate) fn records(count: u64, bytes: u64) -> Group {
    let payload = vec![7; bytes as usize];
    let mut builder = GroupBuilder::new();
    for _ in 0..count {
        builder.push(&[], &payload).expect("the append is within the limits");
    }
    builder.finish(GroupHeaderSpec::default())
}

/// Time for any operation. The largest append takes 27 s on the slowest link.
const DEADLINE_US: u64 = 60_000_000;
/// Longer than the longest election timeout at a round trip of 600 ms.
const LASTING_US: u64 = 6_000_000;
/// Longer than a commit on the longest link, with retransmissions.
const WRITER_PATIENCE_US: u64 = 3_000_000;
/// Allowance for the syncs and the spacing of entries during a burst.
const DISKS_US: u64 = 300_000;
/// The round-trip time that a detour must save to count as a shortcut. Election timeouts end
/// within 300 ms, so with this saving the first of several nearly always ends too early.
const SHORTCUT_US: u64 = 250_000;
const MEASURE_EVERY_US: u64 = 250_000;

const RECORD_BYTES: u64 = 128 << 10;
/// A burst has six times the bytes of the smallest window.
const BURST_RECORDS: u64 = 12;
/// As many records as fit into an append of 16 MiB.
const LARGEST_RECORDS: u64 = 127;
