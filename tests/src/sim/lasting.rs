//! The run of the profile `lasting`: liveness while faults last, with default settings.
//!
//! At a random moment the run picks a majority, and mends its nodes and the links between them. All
//! faults outside that majority stay. Every disk then gets a lasting delay of up to
//! [`SYNC_MAX_US`]. In half of the runs the leader dies, and in a quarter it loses its large
//! packets. The deadlines are a multiple of the slowest sync, plus a constant:
//!
//! 1. An append commits, within [`TERMS_MAX`] terms.
//! 2. Under load, a leader in the majority stays, unless the other disks are much faster.
//! 3. If all disks are equal, a transfer of leadership succeeds.
//! 4. A new member gets its vote, also while a snapshot is renewed.
//!
//! Source: the liveness mode of TigerBeetle's simulator.

use graven_raft::Index;
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_replica::membership::MemberRole;
use graven_replica::membership::change::{MemberChange, VOTERS_MAX};
use graven_wal::Disk;

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::distant::records;
use crate::faults::newcomer;
use crate::network::SMALL_PACKET_BYTES;
use crate::workload::Request;

/// The nodes that must make progress together.
#[derive(Debug)]
struct Majority {
    nodes: Vec<u64>,
    /// The node that is not a member yet. It belongs to the majority, but is not in `nodes`.
    spare: u64,
}

impl Cluster {
    /// Runs up to `steps` events with faults, and then checks progress while some of them last.
    pub(crate) fn run_lasting(&mut self, steps: u64) -> Checked {
        for node in &mut self.nodes {
            node.configure = Some(|_defaults| {});
            node.machine_chance = 0;
        }

        self.schedule_faults();
        let moment = self.rng.between(steps / 10, steps + 1);
        while self.stats.steps < moment {
            self.step()?;
        }

        let majority = self.freeze_faults();
        let term = self.highest_term();
        let faults_end_us = self.now_us + FAULTS_LINGER_US;
        self.await_commit(self.commit_limit_us() + self.links_allowance_us(&majority))?;
        if self.highest_term() > term + TERMS_MAX {
            return violated("liveness", format!("a commit took the terms {term} to {}", self.highest_term()));
        }

        self.run_for(faults_end_us.saturating_sub(self.now_us))?;
        self.keep_leader_under_load(&majority)?;
        self.transfer_between_equals(&majority)?;
        self.add_voter(&majority)?;

        self.thaw();
        self.run_until_done()
    }

    /// Ends all new faults, mends a majority, slows the disks, and may strike the leader.
    fn freeze_faults(&mut self) -> Majority {
        self.healed_at = Some(self.now_us);
        self.network.end_random_faults();
        self.profile.client_loss = 0;
        self.profile.pace = SLOW_PACE;
        self.finish_writers();
        self.writers.iter_mut().for_each(|writer| writer.patience_us = 2 * SYNC_MAX_US);

        let victim = self.leader().filter(|_| self.rng.chance(VICTIMS));
        let majority = self.pick_majority(victim);
        self.trace.line(self.now_us, format_args!("faults freeze outside {majority:?}"));
        self.mend_majority(&majority);
        self.slow_disks();

        for node in (1..majority.spare).filter(|node| !majority.nodes.contains(node)) {
            let is_victim = victim == Some(node);
            if is_victim && self.rng.chance(VICTIMS_KILLED) {
                self.stop(node, false);
            } else if is_victim || self.rng.chance(300) {
                self.lose_large_packets_of(node, &majority);
            }

            if self.node(node).process.is_none() {
                self.retain_events(|event| !matches!(event, Event::Start { node: started } if *started == node));
            } else if self.node(node).hangs_until > self.now_us {
                self.hang_disk(node, FOREVER_US);
            }
        }
        majority
    }

    fn pick_majority(&mut self, excluded: Option<u64>) -> Majority {
        let spare = self.nodes.len() as u64;
        let mut nodes: Vec<u64> = (1..spare).filter(|node| Some(*node) != excluded).collect();

        let quorum = (spare - 1) / 2 + 1;
        let size = if self.rng.chance(700) { quorum } else { self.rng.between(quorum, nodes.len() as u64 + 1) };
        while nodes.len() as u64 > size {
            nodes.remove(self.rng.below(nodes.len() as u64) as usize);
        }
        Majority { nodes, spare }
    }

    /// Mends the nodes of the majority, the links between them, and all links of the spare node.
    fn mend_majority(&mut self, majority: &Majority) {
        for &node in majority.nodes.iter().chain([&majority.spare]) {
            majority.nodes.iter().for_each(|peer| self.network.mend(node, *peer));

            let now_us = self.now_us;
            let place = self.node_mut(node);
            place.disk.full(place.disk_bytes);
            place.hangs_until = place.hangs_until.min(now_us);
            if let Some(process) = &mut place.process {
                process.lag_us = None;
            }
        }
        (1..majority.spare).for_each(|node| self.network.mend(majority.spare, node));
        self.profile.slow_lives = 0;
    }

    fn slow_disks(&mut self) {
        let common_us = self.rng.chance(250).then(|| self.draw_sync_us());
        for node in 1..=self.nodes.len() as u64 {
            let sync_us = common_us.unwrap_or_else(|| self.draw_sync_us());
            self.trace.line(self.now_us, format_args!("a sync of n{node} takes {sync_us}"));
            self.node_mut(node).slow_sync_us = sync_us;
        }
    }

    /// Half of the disks are slower than the election timeout.
    fn draw_sync_us(&mut self) -> u64 {
        let longest_us = *self.rng.pick(&[10_000, 150_000, 800_000, SYNC_MAX_US, SYNC_MAX_US]);
        self.rng.between(1_000, longest_us)
    }

    /// Drops the large packets from `node` to all members, or only to the majority.
    fn lose_large_packets_of(&mut self, node: u64, majority: &Majority) {
        let peers = if self.rng.chance(500) { Vec::from_iter(1..majority.spare) } else { majority.nodes.clone() };
        self.trace.line(self.now_us, format_args!("large packets from n{node} to {peers:?} are lost"));
        peers.into_iter().for_each(|peer| self.network.lose_large_packets(node, peer));
    }

    fn thaw(&mut self) {
        for node in &mut self.nodes {
            node.slow_sync_us = 0;
        }
        // A write that hangs has its end scheduled already, so only a restart frees it.
        for node in 1..=self.nodes.len() as u64 {
            if std::mem::take(&mut self.node_mut(node).hangs_until) > self.now_us {
                self.stop(node, false);
            }
        }
        self.slow_copier = None;
        self.heal();
    }

    /// Sends appends that need a large packet until the cluster acknowledges one.
    fn await_commit(&mut self, limit_us: u64) -> Checked {
        let mut requests = Vec::new();
        self.finish_within(limit_us, "a commit while faults last", |cluster| {
            if let Some(leader) = cluster.leader() {
                requests.push(cluster.append_from_outside(leader, records(1, SMALL_PACKET_BYTES))?);
            }
            Ok(requests.iter().any(|request| matches!(cluster.answered.get(request), Some(Ok(_)))))
        })
    }

    /// Checks that no leader of the majority goes without a reason.
    fn keep_leader_under_load(&mut self, majority: &Majority) -> Checked {
        let until_us = self.now_us + STEADY_SYNCS * self.slowest_sync_us() + STEADY_US;
        let mut sitting = None;

        while self.now_us < until_us {
            let disturbances = self.stats.crashes + self.leader_requests;
            self.append_small()?;
            self.run_for(LOAD_EVERY_US)?;

            let is_undisturbed = self.stats.crashes + self.leader_requests == disturbances;
            if let Some((leader, term)) = sitting.filter(|_| is_undisturbed && self.leads() != sitting)
                && majority.nodes.contains(&leader)
                && !self.are_others_much_faster(leader)
            {
                let syncs_us: Vec<u64> = self.nodes.iter().map(|node| node.slow_sync_us).collect();
                return violated("stability", format!("n{leader} lost the term {term}, with syncs of {syncs_us:?} us"));
            }

            let is_established =
                |(leader, _): &(u64, u64)| self.replica(*leader).is_some_and(|replica| replica.core().is_established());
            sitting = self.leads().filter(is_established);
        }
        Ok(())
    }

    /// Whether a majority of running members without `leader` syncs at least twice as fast.
    fn are_others_much_faster(&self, leader: u64) -> bool {
        let members = &self.nodes[..self.nodes.len() - 1];
        let own_us = self.node(leader).slow_sync_us + USUAL_SYNC_US;
        let faster = members.iter().filter(|node| node.process.is_some() && 2 * node.slow_sync_us < own_us);
        2 * faster.filter(|node| node.id != leader).count() > members.len()
    }

    /// Checks a transfer within the majority. With unequal disks, faster nodes may win the
    /// election.
    fn transfer_between_equals(&mut self, majority: &Majority) -> Checked {
        let are_equal = self.nodes.iter().all(|node| node.slow_sync_us == self.slowest_sync_us());
        let Some(leader) = self.leader().filter(|leader| are_equal && majority.nodes.contains(leader)) else {
            return Ok(());
        };
        let Some(target) = majority.nodes.iter().copied().find(|node| *node != leader) else { return Ok(()) };

        // The attempts have pauses, like those of a node, so the load goes on between them.
        let mut next_attempt_us = self.now_us;
        self.finish_within(self.commit_limit_us(), "a transfer while faults last", |cluster| {
            cluster.append_small()?;
            if cluster.now_us >= next_attempt_us {
                next_attempt_us = cluster.now_us + ATTEMPT_PAUSE_US;
                cluster.ask_transfer(leader, target);
            }
            Ok(cluster.leader().is_some_and(|next| next != leader))
        })?;
        self.await_commit(self.commit_limit_us())
    }

    /// Gives the spare node a vote under load. In half of the runs, a snapshot is renewed more
    /// often than that node can fetch it.
    fn add_voter(&mut self, majority: &Majority) -> Checked {
        let new = newcomer(majority.spare);
        let dead =
            (1..majority.spare).find(|node| !majority.nodes.contains(node) && self.node(*node).process.is_none());
        let vote = match dead {
            Some(old) => MemberChange::Replace { old: format!("n{old}"), new: new.name.clone() },
            None if majority.spare > VOTERS_MAX as u64 => return Ok(()),
            None => MemberChange::Promote { name: new.name.clone() },
        };

        let copy_us = if self.rng.chance(500) { COPY_SYNCS * self.slowest_sync_us() + COPY_US } else { 0 };
        self.slow_copier = Some((majority.spare, copy_us));
        let join_us = JOIN_SYNCS * self.slowest_sync_us() + JOIN_US + COPIES_MAX * copy_us;
        // A node with bad links may have taken over since the first commit, for its fast disk.
        let limit_us = join_us + self.links_allowance_us(majority);

        self.finish_within(limit_us, "giving a new member its vote while faults last", |cluster| {
            let Some(leader) = cluster.leader() else { return Ok(false) };
            cluster.append_small()?;
            let has_snapshot = cluster.checkers.named_snapshots.now().values().any(|(current, _)| current.is_some());
            if copy_us > 0 {
                cluster.renew_snapshot(leader);
            }

            match cluster.members().and_then(|members| members.by_id(new.id)).map(|member| member.role) {
                Some(MemberRole::Voter) => return Ok(cluster.is_membership_committed(leader)),
                Some(_) => cluster.ask_change(leader, vote.clone()),
                None if copy_us > 0 && !has_snapshot => {}
                None => cluster.ask_change(leader, MemberChange::Add(new.clone())),
            }
            Ok(false)
        })
    }

    fn is_membership_committed(&self, leader: u64) -> bool {
        let core = self.replica(leader).map(|replica| replica.core());
        core.is_some_and(|core| core.memberships().last().map_or(Index(0), |(index, _)| *index) <= core.commit())
    }

    /// Puts a snapshot, which the leader ignores while the previous one is on its way.
    fn renew_snapshot(&mut self, leader: u64) {
        let offset = self.replica(leader).map_or(0, |replica| replica.view().next_offset);
        let snapshot = SnapshotMeta { id: self.rng.draw() | 1, offset, bytes: 1, digest: 1, timestamp_ms: 0 };
        self.ask(leader, Request::Put { name: "renewed".to_owned(), snapshot });
    }

    fn append_small(&mut self) -> Checked {
        self.leader().map_or(Ok(()), |leader| self.append_from_outside(leader, records(1, 20)).map(drop))
    }

    /// The time after which the leaders outside `majority` that have bad links have given way.
    fn links_allowance_us(&self, majority: &Majority) -> u64 {
        let reaches_all = |node: u64| majority.nodes.iter().all(|peer| self.network.connects(node, *peer));
        let lossy = (1..majority.spare).filter(|node| self.network.loses_large_packets(*node));
        let lossy_us: u64 = lossy.map(|node| if reaches_all(node) { LINKS_US } else { ALONE_US }).sum();

        // Only a disk with a limit can fill up during the wait.
        let may_fill_up = self.nodes.iter().any(|node| node.disk.free_bytes().is_ok_and(|bytes| bytes < u64::MAX));
        let is_any_cut_off = !(1..majority.spare).all(reaches_all);
        lossy_us + if may_fill_up && is_any_cut_off { FULL_DISK_US } else { 0 }
    }

    fn commit_limit_us(&self) -> u64 {
        COMMIT_SYNCS * self.slowest_sync_us() + COMMIT_US
    }

    fn slowest_sync_us(&self) -> u64 {
        self.nodes.iter().map(|node| node.slow_sync_us).max().unwrap_or(0)
    }

    /// Past votes count too, because the nodes with the highest term may be down.
    fn highest_term(&self) -> u64 {
        let terms = self.nodes.iter().filter_map(|node| Some(self.replica(node.id)?.view().term.0));
        terms.fold(self.checkers.last_voted_term(), u64::max)
    }
}

/// The slowest sync with which the cluster promises progress.
const SYNC_MAX_US: u64 = 2_000_000;
/// The most that a simulated sync takes without a fault.
const USUAL_SYNC_US: u64 = 400;
/// Longer than any run.
const FOREVER_US: u64 = 3_600_000_000;
/// Share of runs whose leader is outside the majority, in thousandths.
const VICTIMS: u64 = 750;
/// Share of those leaders that die, in thousandths. The others lose their large packets.
const VICTIMS_KILLED: u64 = 667;
/// Slows the clients of the faulty time, which would otherwise cause most of the events.
const SLOW_PACE: u64 = 40;

/// Allows for two elections and a follower that installs a checkpoint.
const COMMIT_SYNCS: u64 = 20;
const COMMIT_US: u64 = FAULTS_LINGER_US + 2_000_000;
/// A paused process or a slow sync of the faulty time may last this long, and cost a hand-over.
const FAULTS_LINGER_US: u64 = 5_000_000;
/// When a leader gives way for its links, if it reaches the majority, and if it does not.
const LINKS_US: u64 = 10_000_000;
const ALONE_US: u64 = 60_000_000;
/// When a leader that reaches no quorum with free space has handed over. Its successor may have
/// the same problem.
const FULL_DISK_US: u64 = 2 * 60_000_000;
const TERMS_MAX: u64 = 8;
/// Together longer than a leader with a slow disk needs to decide on a hand-over.
const STEADY_SYNCS: u64 = 8;
const STEADY_US: u64 = 6_000_000;
/// Allows for three changes of the members, and a checkpoint.
const JOIN_SYNCS: u64 = 50;
const JOIN_US: u64 = 20_000_000;
/// The time in which the new member copies a snapshot: longer than a renewal takes.
const COPY_SYNCS: u64 = 10;
const COPY_US: u64 = 1_000_000;
/// An outdated copy, the current snapshot, and its renewal.
const COPIES_MAX: u64 = 3;

const LOAD_EVERY_US: u64 = 100_000;
const ATTEMPT_PAUSE_US: u64 = 450_000;

#[cfg(all(test, feature = "all-tests"))]
mod tests {
    use graven_test_support::is_long;

    use super::*;
    use crate::check::Violation;
    use crate::profile::Profile;
    use crate::trace::{Trace, TraceTo};

    /// Starts a cluster with default settings on slow disks, and waits for its first commit.
    fn cold_start(seed: u64, nodes: u64) -> Result<Cluster, Violation> {
        let profile = Profile { pace: SLOW_PACE, ..Profile::CALM };
        let mut cluster = Cluster::idle(seed, nodes, profile, Trace::new(TraceTo::Nothing));
        cluster.nodes.iter_mut().for_each(|node| node.configure = Some(|_defaults| {}));
        cluster.slow_disks();

        cluster.await_commit(cluster.commit_limit_us())?;
        Ok(cluster)
    }

    /// Whether the next commit follows the leader's death within ten syncs and two seconds.
    fn fails_over_in_time(seed: u64, nodes: u64) -> Result<bool, Violation> {
        let mut cluster = cold_start(seed, nodes)?;
        for _ in 0..cluster.rng.between(1, 40) {
            cluster.append_small()?;
            cluster.run_for(LOAD_EVERY_US)?;
        }

        cluster.run_while(|cluster| cluster.leader().is_none())?;
        let leader = cluster.leader().expect("the wait has ended with a leader");
        cluster.stop(leader, false);
        cluster.node_mut(leader).slow_sync_us = 0;

        let died_us = cluster.now_us;
        cluster.await_commit(cluster.commit_limit_us())?;
        Ok(cluster.now_us - died_us <= 10 * cluster.slowest_sync_us() + 2_000_000)
    }

    fn restart_in_turn(seed: u64, nodes: u64) -> Checked {
        let mut cluster = cold_start(seed, nodes)?;
        for node in 1..=nodes {
            cluster.stop(node, false);
            cluster.await_commit(cluster.commit_limit_us())?;
            cluster.schedule(cluster.now_us, Event::Start { node });
            cluster.await_commit(cluster.commit_limit_us())?;
        }
        Ok(())
    }

    /// Cuts the leader off from all but one node of a healthy majority, and fills the disk of a
    /// node outside that majority. The leader's only quorum then contains the full disk.
    fn hide_the_free_space(seed: u64, nodes: u64) -> Checked {
        let mut cluster = cold_start(seed, nodes)?;
        // Equal disks, so that nobody hands over for its speed.
        cluster.nodes.iter_mut().for_each(|node| node.slow_sync_us = 0);
        cluster.run_for(FAULTS_LINGER_US)?;
        cluster.await_commit(cluster.commit_limit_us())?;

        let leader = cluster.leader().expect("a commit has a leader");
        let mut others = Vec::from_iter((1..=nodes).filter(|node| *node != leader));
        let mut draw = |cluster: &mut Cluster| others.remove(cluster.rng.below(others.len() as u64) as usize);
        for _ in 0..nodes / 2 {
            let hidden = draw(&mut cluster);
            cluster.network.cut(leader, hidden);
            cluster.network.cut(hidden, leader);
        }

        let full = if nodes > 3 && cluster.rng.chance(500) { draw(&mut cluster) } else { leader };
        cluster.fill_disk(full, 0);
        cluster.finish_within(FAULTS_LINGER_US, "filling a disk", |cluster| {
            cluster.append_from_outside(leader, records(1, 64 << 10))?;
            Ok(cluster.replica(full).is_some_and(|replica| replica.view().disk_full))
        })?;

        cluster.run_for(FAULTS_LINGER_US)?;
        cluster.await_commit(cluster.commit_limit_us() + FULL_DISK_US)
    }

    #[test]
    fn a_majority_with_free_space_commits_although_the_leader_does_not_reach_it() {
        for seed in 0..if is_long() { 200 } else { 10 } {
            for nodes in [3, 5] {
                hide_the_free_space(seed, nodes)
                    .unwrap_or_else(|cause| panic!("seed {seed}, {nodes} nodes: {cause:?}"));
            }
        }
    }

    #[test]
    fn nine_of_ten_fail_overs_take_at_most_ten_syncs_and_two_seconds() {
        let runs = if is_long() { 2_000 } else { 50 };
        for nodes in [3, 5] {
            let is_late = |seed: &u64| {
                !fails_over_in_time(*seed, nodes)
                    .unwrap_or_else(|cause| panic!("seed {seed}, {nodes} nodes: {cause:?}"))
            };
            let late: Vec<u64> = (0..runs).filter(is_late).collect();

            println!("{nodes} nodes: {} of {runs} fail-overs were late", late.len());
            assert!(10 * late.len() as u64 <= runs, "{nodes} nodes: these seeds were late: {late:?}");
        }
    }

    #[test]
    fn a_cold_start_and_a_rolling_restart_succeed_on_slow_disks() {
        for seed in 0..if is_long() { 200 } else { 10 } {
            for nodes in [3, 5] {
                restart_in_turn(seed, nodes).unwrap_or_else(|cause| panic!("seed {seed}, {nodes} nodes: {cause:?}"));
            }
        }
    }
}
