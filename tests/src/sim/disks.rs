//! Full and stalled disks without any other fault.
//!
//! | disks | required result |
//! |---|---|
//! | full on a minority, with or without the leader | all appends complete |
//! | full on a majority for a while | all appends complete once space is free, without a restart |
//! | slow on a minority with the leader | a node with a fast disk leads within [`SLOW_MOVES_US`] |
//! | slow on all nodes | the leader stays |
//! | stalled on the leader for some seconds | another node leads within [`MOVES_US`] |
//! | stalled on a majority for a while | all appends complete afterwards |
//! | stalled for more than half a minute | the process ends; the next one catches up |

use crate::check::liveness::{self, Left};
use crate::check::{Checked, Violation, stalls};
use crate::cluster::Cluster;

/// Share of healed runs that continue with full disks, in thousandths.
pub(crate) const FULL_DISKS: u64 = 150;
/// Share of healed runs that continue with a stalled disk, in thousandths.
pub(crate) const HUNG_DISKS: u64 = 150;
/// Deadline for the election of another leader, after a leader's disk counts as stalled.
pub(crate) const MOVES_US: u64 = 2_000_000;
/// Deadline for a hand-over, after the leader's disk has become slow.
const SLOW_MOVES_US: u64 = 12_000_000;
/// Appends of each writer, of some hundred bytes each: enough to fill the two segments of 64 KiB
/// that a full disk may have prepared.
const FILLING: u64 = 150;
/// How long the disks of a majority are full or stalled: longer than nodes take to notice.
const MAJORITY_US: u64 = 3_000_000;

impl Cluster {
    /// Fills the disk of `node`, except for `room` bytes.
    pub fn fill_disk(&mut self, node: u64, room: u64) {
        self.trace.line(self.now_us, format_args!("disk of n{node} is full, but for {room}"));
        let disk = &self.node(node).disk;
        disk.full(Some(disk.used_bytes() + room));
        self.stats.full_disks += 1;
    }

    /// Frees space on all disks.
    pub fn free_disks(&mut self) {
        self.trace.line(self.now_us, format_args!("all disks have room"));
        self.nodes.iter().for_each(|node| node.disk.full(node.disk_bytes));
    }

    /// Stalls the disk of `node` for `us`.
    pub fn hang_disk(&mut self, node: u64, us: u64) {
        self.trace.line(self.now_us, format_args!("disk of n{node} hangs for {us}"));
        self.node_mut(node).hangs_until = self.now_us + us;
        self.stats.stalls += 1;
    }

    /// Selects `count` nodes, with or without the leader.
    fn some_nodes(&mut self, count: u64, with_leader: bool) -> Vec<u64> {
        let nodes = self.nodes.len() as u64;
        let first = self.leader().unwrap_or(1) + u64::from(!with_leader);
        (first..first + count).map(|node| (node - 1) % nodes + 1).collect()
    }

    fn writers_finish_within(&mut self, us: u64, what: &str) -> Checked {
        let began = self.now_us;
        loop {
            self.step()?;
            let clients = self.left().clients;
            if clients.is_empty() {
                return Ok(());
            }
            if self.now_us - began > us {
                let detail = format!("{what}: after {} ms these writers are not done: {clients:?}", us / 1000);
                return Err(Violation { property: "liveness", detail });
            }
        }
    }

    /// Continues the run with some full disks.
    pub(crate) fn live_with_full_disks(&mut self) -> Checked {
        let nodes = self.nodes.len() as u64;
        let minority = (nodes - 1) / 2;
        let with_leader = self.rng.chance(500);
        let count = if self.rng.chance(500) { minority } else { minority + 1 };
        let full = self.some_nodes(count, with_leader);
        full.iter().for_each(|node| self.fill_disk(*node, 0));
        self.fill_writers(FILLING);
        if count <= minority {
            self.writers_finish_within(liveness::HEALED_US, "a minority of the disks is full")?;
            self.free_disks();
        } else {
            self.run_for(MAJORITY_US)?;
            self.free_disks();
            self.writers_finish_within(liveness::HEALED_US, "all disks have room again")?;
        }
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// Continues the run with slow syncs, on a minority with the leader or on all nodes.
    pub(crate) fn live_with_slow_disks(&mut self) -> Checked {
        let nodes = self.nodes.len() as u64;
        let are_all_slow = self.rng.chance(400);
        let slow = self.some_nodes(if are_all_slow { nodes } else { (nodes - 1) / 2 }, true);
        let sync_us = self.rng.between(100_000, if are_all_slow { 150_000 } else { 400_000 });
        slow.iter().for_each(|node| self.node_mut(*node).slow_sync_us = sync_us);

        let before = self.leads();
        let disturbances = self.stats.crashes + self.leader_requests;
        let until = self.now_us + SLOW_MOVES_US;
        while self.now_us < until && self.leader().is_none_or(|leader| slow.contains(&leader)) {
            self.fill_writers(2);
            self.run_for(sync_us)?;
        }

        let is_right = if are_all_slow { self.leads() == before } else { self.now_us < until };
        if !is_right && self.stats.crashes + self.leader_requests == disturbances {
            let detail = format!("with slow disks on {slow:?}, the leader was {before:?} and is {:?}", self.leads());
            return Err(Violation { property: "pace", detail });
        }

        self.nodes.iter_mut().for_each(|node| node.slow_sync_us = 0);
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// Continues the run with some stalled disks.
    pub(crate) fn live_with_hung_disks(&mut self) -> Checked {
        let nodes = self.nodes.len() as u64;
        self.finish_writers();
        if self.rng.chance(500) {
            let Some(leader) = self.leader() else { return Ok(()) };
            let ends = self.node(leader).ends.len();
            let hangs = *self.rng.pick(&[4_000_000, 8_000_000, 33_000_000]);
            self.hang_disk(leader, hangs);
            let until = self.now_us + hangs;
            self.leadership_leaves(leader)?;
            self.writers_finish_within(liveness::HEALED_US, "the disk of a node that led hangs")?;
            self.run_for(until.saturating_sub(self.now_us) + 1_000)?;
            stalls::waits(leader, hangs, &self.node(leader).ends[ends..])?;
        } else {
            let hung = self.some_nodes(nodes / 2 + 1, true);
            hung.iter().for_each(|node| self.hang_disk(*node, MAJORITY_US));
            self.run_for(MAJORITY_US)?;
            self.writers_finish_within(liveness::HEALED_US, "all disks answer again")?;
        }
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// Checks that another node takes over in time from `leader`, whose disk is stalled, once it
    /// has something to write.
    ///
    /// # Errors
    /// No other node leads in time.
    pub fn leadership_leaves(&mut self, leader: u64) -> Checked {
        let mut waits_since = None;
        loop {
            self.step()?;
            if self.leader().is_some_and(|other| other != leader) {
                return Ok(());
            }
            let Some(replica) = self.replica(leader) else { return Ok(()) };
            if waits_since.is_none() && replica.view().unsynced_since.is_some() {
                waits_since = Some(self.now_us);
            }
            let Some(since) = waits_since else {
                if self.left().clients.is_empty() {
                    // The leader had nothing to write.
                    return Ok(());
                }
                continue;
            };
            let bound = replica.core().config().disk_stall_us + MOVES_US;
            if self.now_us - since > bound {
                let detail = format!("node {leader} leads on, its disk hangs for {} ms", (self.now_us - since) / 1000);
                return Err(Violation { property: "stalls", detail });
            }
        }
    }

    pub(crate) fn fill_writers(&mut self, appends: u64) {
        self.writers.iter_mut().for_each(|writer| writer.finish_after(appends));
    }

    /// Runs until `node` reports that its disk is full.
    ///
    /// # Errors
    /// The violated property; liveness if it takes too long.
    pub fn run_until_full(&mut self, node: u64) -> Checked {
        let began = self.now_us;
        while !self.replica(node).is_some_and(|replica| replica.view().disk_full) {
            self.step()?;
            liveness::progress(self.now_us - began, &Left { nodes: vec![(node, 0)], ..Left::default() })?;
        }
        Ok(())
    }
}
