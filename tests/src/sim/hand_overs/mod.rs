//! The run of the profile `hand-overs`: the leadership comes to rest under any lasting mix of
//! causes to give it away.
//!
//! Nodes with default settings get a random [`Mix`] of conditions, and a light load. Some leader
//! must then keep its term for [`REST_US`], which no rule waits for unless it has backed off. The
//! number of elections until then is bounded:
//!
//! | the mix | elections |
//! |---|---|
//! | any leader can see all that makes a successor unfit | one for each node |
//! | it has a fault that leaders cannot see, so they must probe | [`PROBES_MAX`] for each node |

mod mix;
#[cfg(all(test, feature = "all-tests"))]
mod tests;

use graven_raft::NodeId;
use graven_replica::Replica;

use self::mix::{Mix, Space};
use crate::check::{Checked, Violation, violated};
use crate::cluster::{Cluster, Event};
use crate::distant::links::Links;
use crate::distant::records;
use crate::network::SMALL_PACKET_BYTES;

/// A cluster under a mix of lasting conditions.
struct Trial<'a> {
    cluster: &'a mut Cluster,
    mix: Mix,
    began_us: u64,
    /// The number of calls of [`Trial::advance`].
    turns: u64,
    /// What the nodes have logged since the conditions began.
    log: Vec<String>,
}

impl Cluster {
    /// Draws lasting conditions, and checks that the leadership comes to rest under them.
    pub(crate) fn run_hand_overs(&mut self) -> Checked {
        let mix = Mix::draw(&mut self.rng, self.nodes.len() as u64);
        Trial::begin(self, mix)?.come_to_rest()
    }
}

impl<'a> Trial<'a> {
    /// Starts the nodes of a new cluster, lets node 1 lead, and puts `mix` into force.
    fn begin(cluster: &'a mut Cluster, mix: Mix) -> Result<Trial<'a>, Violation> {
        cluster.trace.line(cluster.now_us, format_args!("{mix:?}"));
        cluster.retain_events(|event| matches!(event, Event::Start { .. }));
        for node in &mut cluster.nodes {
            node.configure = Some(|_defaults| {});
            node.machine_chance = 0;
        }
        cluster.healed_at = Some(0);
        cluster.finish_within(SETUP_US, "a transfer to n1", |cluster| {
            if let Some(leader) = cluster.leader().filter(|leader| *leader != 1) {
                cluster.ask_transfer(leader, 1);
            }
            Ok(cluster.leader() == Some(1) && cluster.left().nodes.is_empty())
        })?;

        let mut trial = Trial { cluster, mix, began_us: 0, turns: 0, log: Vec::new() };
        trial.lose_checkpoints()?;
        trial.limit_disks()?;
        trial.impair_nodes_and_links();
        trial.began_us = trial.cluster.now_us;
        Ok(trial)
    }

    /// Stops the lagging node, trims the entries that it needs, and deletes checkpoints.
    fn lose_checkpoints(&mut self) -> Checked {
        let Some(lagging) = self.mix.lagging else { return Ok(()) };
        self.cluster.stop(lagging, false);
        self.fill_segments()?;
        self.cluster.ask_trim(1, self.cluster.committed_records());
        self.fill_segments()?;

        for (node, _) in (1..).zip(&self.mix.nodes).filter(|(_, conditions)| conditions.loses_checkpoints) {
            for file in self.cluster.replica(node).map(Replica::needed_files).unwrap_or_default() {
                self.cluster.node(node).disk.lose(&file.name());
                self.cluster.input(node, |replica, now| replica.file_lost(now, file))?;
            }
        }
        Ok(())
    }

    fn limit_disks(&mut self) -> Checked {
        // A full disk shows only once its prepared segments are used up.
        for (node, conditions) in (1..).zip(&self.mix.nodes) {
            if conditions.space == Space::Full {
                self.cluster.fill_disk(node, 0);
            }
        }
        if self.mix.nodes.iter().any(|conditions| conditions.space == Space::Full) {
            self.fill_segments()?;
        }

        for (node, conditions) in self.cluster.nodes.iter_mut().zip(&self.mix.nodes) {
            node.disk_bytes = Some(node.disk.used_bytes() + conditions.space.free_bytes());
            node.disk.full(node.disk_bytes);
        }
        Ok(())
    }

    /// Appends several segments of records, unless the disks refuse them.
    fn fill_segments(&mut self) -> Checked {
        for _ in 0..16 {
            self.append(16 << 10)?;
            self.cluster.run_for(TURN_US / 2)?;
        }
        Ok(())
    }

    fn impair_nodes_and_links(&mut self) {
        let Trial { cluster, mix, .. } = self;
        for (node, conditions) in cluster.nodes.iter_mut().zip(&mix.nodes) {
            node.slow_sync_us = conditions.sync_us;
        }
        if let Some(node) = mix.lagging {
            cluster.schedule(cluster.now_us, Event::Start { node });
        }
        if let Some(node) = mix.down {
            cluster.stop(node, false);
        }

        let nodes = mix.nodes.len() as u64;
        if mix.is_distant {
            cluster.network.links = Some(Links::draw(cluster.rng.fork(), nodes));
            cluster.schedule(cluster.now_us, Event::MeasureLinks);
        }
        for &(one, other) in &mix.cuts {
            cluster.network.cut(one, other);
            cluster.network.cut(other, one);
        }
        if let Some(node) = mix.loses_large_packets {
            (1..=nodes).for_each(|peer| cluster.network.lose_large_packets(node, peer));
        }
    }

    /// Runs until a leader has lasted for [`REST_US`].
    fn come_to_rest(&mut self) -> Checked {
        let per_node = if self.mix.has_hidden_fault() { PROBES_MAX } else { 1 };
        let limit = per_node * self.mix.nodes.len() as u64;
        let elections_before = self.cluster.stats.elections;

        loop {
            let elections = self.cluster.stats.elections;
            let acked = self.cluster.stats.acked;
            let until_us = self.cluster.now_us + REST_US;
            while self.cluster.now_us < until_us && self.cluster.stats.elections == elections {
                self.advance()?;
            }

            if self.cluster.stats.elections == elections {
                return self.check_progress(self.cluster.stats.acked - acked);
            }
            if self.cluster.stats.elections - elections_before > limit {
                let latest = &self.log[self.log.len().saturating_sub(4)..];
                return violated("rest", format!("over {limit} elections under {:?}; lately {latest:#?}", self.mix));
            }
        }
    }

    /// Checks that the rest is not that of a cluster which has stopped working.
    fn check_progress(&self, acked: u64) -> Checked {
        if acked == 0 && self.mix.has_majority_with_room() && !self.mix.has_hidden_fault() {
            return violated("liveness", format!("no append is acknowledged under {:?}", self.mix));
        }
        Ok(())
    }

    /// Runs the load and the nodes' periodic work for [`TURN_US`].
    fn advance(&mut self) -> Checked {
        if self.turns.is_multiple_of(self.mix.turns_per_append) {
            self.append(if self.mix.loses_large_packets.is_some() { SMALL_PACKET_BYTES } else { 20 })?;
        }
        for node in 1..=self.mix.nodes.len() as u64 {
            self.run_chores(node)?;
        }

        self.turns += 1;
        self.cluster.schedule(self.cluster.now_us + TURN_US, Event::Wake);
        self.cluster.run_for(TURN_US)
    }

    /// Does the work of a daemon's threads: reports disk space, zones and damage, and writes logs.
    fn run_chores(&mut self, node: u64) -> Checked {
        let age_us = self.cluster.now_us - self.began_us;
        if self.turns.is_multiple_of(1_000_000 / TURN_US) {
            self.cluster.measure_disk(node, self.cluster.node(node).life)?;

            let own = self.mix.node(node).placement();
            let is_known = |peer: &u64| *peer != node && self.cluster.network.connects(node, *peer);
            let peers = (1..=self.mix.nodes.len() as u64).filter(is_known);
            let peers = peers.map(|peer| (NodeId(peer), self.mix.node(peer).placement())).collect();
            self.cluster.input(node, |replica, _| replica.set_placements(&own, &peers))?;
        }
        if self.mix.node(node).is_damaged && self.turns.is_multiple_of(REPAIR_EVERY_US / TURN_US) {
            self.cluster.input(node, |replica, now| replica.note_damage(now, age_us < DAMAGE_US))?;
        }

        let process = self.cluster.node_mut(node).process.as_mut();
        for line in process.map(|process| process.replica.take_log_lines()).unwrap_or_default() {
            self.cluster.trace.line(self.cluster.now_us, format_args!("n{node} logs: {line}"));
            self.log.push(format!("n{node}: {line}"));
        }
        Ok(())
    }

    fn append(&mut self, bytes: u64) -> Checked {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        self.cluster.append_from_outside(leader, records(1, bytes)).map(drop)
    }
}

/// More than twice the longest wait of any rule that has not backed off, which is a minute.
const REST_US: u64 = 150_000_000;
/// The shortest wait, 3 s, exceeds [`REST_US`] after six doublings. Each probe may cost two
/// elections, because the leadership comes back.
const PROBES_MAX: u64 = 14;
const SETUP_US: u64 = 10_000_000;
const TURN_US: u64 = 200_000;
/// How often the daemon's scrubber reports damage that it cannot repair, and for how long.
const REPAIR_EVERY_US: u64 = 5_000_000;
const DAMAGE_US: u64 = 60_000_000;
