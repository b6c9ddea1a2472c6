//! The phases of a run: faults for some thousand events; then all faults end, and all requests must
//! complete.
//!
//! Some runs continue with a single fault. Under a lasting cut, the nodes that can still form a
//! quorum must make progress (thesis 6.2: an old leader must not stop a node that bridges two
//! halves from voting). A node that is cut off, or receives no messages, must not depose a leader
//! with a quorum (thesis 9.6, 4.2.3). A node that starts while there are no appends must catch up
//! without new entries.

use crate::check::liveness::{self, Left};
use crate::check::{Checked, Violation};
use crate::cluster::Cluster;
use crate::disk_pauses::PAUSED_DISKS;
use crate::disks::{FULL_DISKS, HUNG_DISKS};
use crate::node::Node;
use crate::rot::Damaged;

/// Share of runs that continue under a lasting cut, in thousandths.
const LASTING_CUTS: u64 = 500;
/// Share of runs in which one node is cut off from a healthy leader, in thousandths.
const OUTSIDERS: u64 = 500;
/// Longer than the longest election timeout: elections that began under faults are over by then.
const SETTLING_US: u64 = 700_000;
const ATTEMPT_EVERY_US: u64 = 50_000;

impl Cluster {
    /// Runs `steps` events with faults, then ends the faults and checks that all requests complete.
    ///
    /// # Errors
    /// The violated property.
    pub fn run(&mut self, steps: u64) -> Checked {
        if self.profile.is_distant() {
            return self.run_distant(steps);
        }

        if self.profile.has_lasting_faults() {
            return self.run_lasting(steps);
        }

        if self.profile.has_hand_overs() {
            return self.run_hand_overs();
        }

        if self.profile.has_small_disks() {
            return self.run_on_small_disks();
        }

        self.schedule_faults();
        self.maybe_upgrade(steps)?;
        while self.stats.steps < steps {
            self.step()?;
        }
        self.heal();
        self.settle()?;
        self.check_level()?;
        if self.profile.schedule_us > 0 {
            self.move_all_scheduled()?;
        }
        if self.profile.has_deletions() {
            self.run_for(SETTLING_US)?;
            self.live_with_deletions()?;
        }
        // Only with a fixed membership is it known which cuts leave a quorum.
        if self.profile.member_us == 0 && self.rng.chance(LASTING_CUTS) {
            self.live_with_a_cut()?;
        }
        if self.rng.chance(OUTSIDERS) {
            self.keep_a_leader()?;
        }
        let (full, hung) = (self.rng.chance(FULL_DISKS), self.rng.chance(HUNG_DISKS));
        let settled = self.profile.member_us == 0 && self.nodes.len() > 2;
        if settled && full {
            self.live_with_full_disks()?;
        }
        if settled && hung {
            self.live_with_hung_disks()?;
        }
        if settled && self.rng.chance(PAUSED_DISKS) {
            self.run_for(SETTLING_US)?;
            self.live_with_a_paused_disk()?;
        }
        if settled && self.profile.has_slow_disks() {
            self.run_for(SETTLING_US)?;
            self.live_with_slow_disks()?;
        }
        // There are no appends any more, so the restarted node must catch up without new entries.
        let node = self.rng.between(1, self.nodes.len() as u64 + 1);
        let power = self.rng.chance(500);
        self.crash(node, power);
        self.healed_at = Some(self.now_us);
        self.run_until_done()?;
        self.checkers.linearizable()?;
        self.live_with_bad_objects()
    }

    /// Runs until all requests are complete, and compares the files of all nodes.
    ///
    /// # Errors
    /// The violated property, possibly liveness.
    pub fn run_until_done(&mut self) -> Checked {
        self.settle()?;
        self.trace.line(self.now_us, format_args!("done"));
        self.read_all_records()?;
        self.read_back()?;
        self.check_bucket()
    }

    pub(crate) fn settle(&mut self) -> Checked {
        let healed = *self.healed_at.get_or_insert(self.now_us);
        let mut looked = 0;
        loop {
            self.step()?;
            if self.now_us < looked + 5_000 {
                continue;
            }
            looked = self.now_us;
            let left = self.left();
            if left.is_nothing() {
                return Ok(());
            }
            liveness::progress(self.now_us - healed, &left)?;
        }
    }

    /// Runs as long as `going` returns true.
    ///
    /// # Errors
    /// The violated property; liveness after the time limit of a healed cluster.
    pub fn run_while(&mut self, mut going: impl FnMut(&Cluster) -> bool) -> Checked {
        let began = self.now_us;
        while going(self) {
            self.step()?;
            let left = Left { leaderless: true, ..Left::default() };
            liveness::progress(self.now_us - began, &left)?;
        }
        Ok(())
    }

    /// Runs for `us`.
    ///
    /// # Errors
    /// The violated property.
    pub fn run_for(&mut self, us: u64) -> Checked {
        let until = self.now_us + us;
        while self.now_us < until {
            self.step()?;
        }
        Ok(())
    }

    /// Calls `attempt` at intervals until it returns true.
    pub(crate) fn finish_within(
        &mut self,
        limit_us: u64,
        operation: &str,
        mut attempt: impl FnMut(&mut Cluster) -> Result<bool, Violation>,
    ) -> Checked {
        self.trace.line(self.now_us, format_args!("{operation} begins"));
        let deadline_us = self.now_us + limit_us;

        while !attempt(self)? {
            if self.now_us > deadline_us {
                let detail = format!("{operation} did not finish within {} ms", limit_us / 1000);
                return Err(Violation { property: "liveness", detail });
            }
            self.run_for(ATTEMPT_EVERY_US)?;
        }
        Ok(())
    }

    /// Checks that all appends complete under a lasting cut that leaves a quorum.
    fn live_with_a_cut(&mut self) -> Checked {
        let nodes = self.nodes.len() as u64;
        let one = self.rng.between(1, nodes + 1);
        let shape = self.network.lasting_cut(nodes, self.leader().unwrap_or(one));
        self.trace.line(self.now_us, format_args!("a cut that stays: {shape}"));
        self.stats.partitions += 1;
        self.finish_writers();
        let began = self.now_us;
        loop {
            self.step()?;
            let clients = self.left().clients;
            if clients.is_empty() {
                break;
            }
            liveness::progress(self.now_us - began, &Left { clients, ..Left::default() })?;
        }
        self.trace.line(self.now_us, format_args!("the cut ends"));
        self.network.heal();
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// Checks that the leader keeps its term while another node is cut off, in both directions or
    /// only towards that node.
    fn keep_a_leader(&mut self) -> Checked {
        self.run_for(SETTLING_US)?;
        let before = self.leads();
        let (crashes, requests) = (self.stats.crashes, self.leader_requests);
        let Some((leader, _)) = before else { return Ok(()) };
        let nodes = self.nodes.len() as u64;
        let outsider = (leader - 1 + self.rng.between(1, nodes)) % nodes + 1;
        let voters = self.members().map(|members| members.membership().voters).unwrap_or_default();
        let left = voters.iter().filter(|voter| voter.0 != outsider).count();
        if outsider == leader || left * 2 <= voters.len() {
            // The leader needs this node for a quorum.
            return Ok(());
        }
        let deaf = self.rng.chance(500);
        self.trace.line(self.now_us, format_args!("n{outsider} is cut off, only deaf {deaf}"));
        for peer in (1..=nodes).filter(|peer| *peer != outsider) {
            self.network.cut(peer, outsider);
            if !deaf {
                self.network.cut(outsider, peer);
            }
        }
        self.stats.partitions += 1;
        let away = self.rng.between(300_000, 1_500_000);
        self.run_for(away)?;
        self.network.heal();
        self.run_for(SETTLING_US)?;
        // An I/O error that was injected before the faults ended may occur only now, and end a
        // process.
        if self.stats.crashes == crashes {
            liveness::undisturbed(before, self.leads(), outsider, self.leader_requests - requests)?;
        }
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// The leader of the highest term, and that term.
    pub(crate) fn leads(&self) -> Option<(u64, u64)> {
        let leader = self.leader()?;
        Some((leader, self.replica(leader)?.view().term.0))
    }

    pub(crate) fn left(&self) -> Left {
        let entries = self.checkers.log().len() as u64;
        let records = self.checkers.committed_records();
        let shows = |node: &Node| node.process.as_ref().map_or(0, |process| process.replica.view().readable_index);
        let members = self.members();
        let belongs = |node: &&Node| members.is_none_or(|members| members.by_id(node.id).is_some());
        let changing = members.is_some_and(graven_replica::membership::Members::is_joint);
        let behind =
            self.nodes.iter().filter(belongs).map(|node| (node.id, shows(node))).filter(|(_, shown)| *shown != entries);
        let readers = (0..self.subscribers.len()).filter(|at| self.checkers.reader_next(*at) != records);
        Left {
            clients: self.writers.iter().filter(|writer| !writer.is_finished()).map(|writer| writer.id).collect(),
            lock_clients: self.lock_clients.iter().filter(|client| !client.is_finished).count(),
            readers: readers.map(|at| at as u64).collect(),
            nodes: behind.collect(),
            leaderless: self.leader().is_none(),
            changing,
            snapshots: self.lacking_snapshots(),
            archives: self.lacking_archive(),
            damaged: self.damaged.as_ref().filter(|_| self.profile.scrubs).map(Damaged::node),
        }
    }

    pub(crate) fn read_back(&self) -> Checked {
        for node in &self.nodes {
            let Some(process) = &node.process else { continue };
            let last = process.replica.view().readable_index;
            let mut frames = Vec::new();
            let first = process.reader.first_index();
            for index in first..=last {
                match process.reader.frame(index) {
                    Ok(frame) => frames.push(frame),
                    Err(error) => {
                        let detail = format!("node {} cannot read entry {index}: {error}", node.id);
                        return Err(Violation { property: "P2", detail });
                    }
                }
            }
            self.checkers.read_back(node.id, first, &frames)?;
        }
        Ok(())
    }
}
