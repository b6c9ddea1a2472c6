//! Pauses of a single disk, and faults of a leader that has acknowledged more than it has synced.

use crate::check::{Checked, violated};
use crate::client::Writer;
use crate::cluster::{Cluster, Event};
use crate::faults::Fault;

/// The longest pause of a disk. Beside fast followers, a leader hands over after twice this time.
pub(crate) const PAUSE_MAX_US: u64 = 500_000;
/// The mean time between two pauses, in the profiles whose nodes crash.
pub(crate) const PAUSE_EVERY_US: u64 = 700_000;
/// Share of healed runs that continue with a paused disk, in thousandths.
pub(crate) const PAUSED_DISKS: u64 = 200;
/// Appends of each writer during that pause. The slowest writer takes half of it.
const APPENDS: u64 = 6;

/// How often a leader was struck while only followers had some of its committed entries.
#[derive(Debug, Default)]
pub(crate) struct Strikes {
    kills: u64,
    power_cuts: u64,
    full_disks: u64,
}

impl Cluster {
    /// Pauses the disk of the leader or of `node`, unless a disk pauses already.
    pub(crate) fn pause_some_disk(&mut self, node: u64) {
        if self.nodes.iter().any(|node| node.hangs_until > self.now_us) {
            return;
        }

        let node = if self.rng.chance(700) { self.leader().unwrap_or(node) } else { node };
        let longest_us = *self.rng.pick(&[PAUSE_MAX_US / 10, PAUSE_MAX_US]);
        let pause_us = self.rng.between(1_000, longest_us);
        self.hang_disk(node, pause_us);

        if self.rng.chance(600) {
            self.after(0, pause_us, Event::Fault(Fault::Strike(node)));
        }
    }

    /// Kills `node`, cuts all power or fills its disk, if it leads and has not synced all committed
    /// entries.
    pub(crate) fn maybe_strike(&mut self, node: u64) {
        let Some(leader) = self.replica(node).filter(|replica| replica.leads()) else { return };
        let view = leader.view();
        if view.commit_index <= view.durable_index {
            return;
        }

        match self.rng.below(3) {
            0 => {
                self.strikes.kills += 1;
                self.crash(node, false);
            }
            1 => {
                self.strikes.power_cuts += 1;
                (1..=self.nodes.len() as u64).for_each(|node| self.crash(node, true));
            }
            _ => {
                self.strikes.full_disks += 1;
                self.fill_disk(node, 0);
                self.after(50_000, 2 * PAUSE_MAX_US, Event::Fault(Fault::Room));
            }
        }
    }

    /// Checks that appends do not wait while one disk of a healthy cluster pauses.
    pub(crate) fn live_with_a_paused_disk(&mut self) -> Checked {
        let Some(leader) = self.leader() else { return Ok(()) };
        // A sync that began under faults may still take seconds, and would be a second pause.
        let is_idle = |node| self.node(node).process.as_ref().is_some_and(|process| !process.disk_busy);
        let nodes = self.nodes.len() as u64;
        if !(1..=nodes).all(|node| is_idle(node) && self.node(node).paused_until(self.now_us).is_none()) {
            return Ok(());
        }

        let paused = if self.rng.chance(500) { leader } else { self.rng.between(1, nodes + 1) };
        let disturbances = self.stats.crashes + self.leader_requests;
        self.hang_disk(paused, PAUSE_MAX_US);
        let until = self.node(paused).hangs_until;

        self.writers.iter_mut().for_each(|writer| writer.target = leader);
        self.fill_writers(APPENDS);
        while !self.writers.iter().all(Writer::is_finished) && self.now_us < until {
            self.step()?;
        }

        // An I/O error that was injected before the faults ended may have ended a process.
        if self.now_us >= until && self.stats.crashes + self.leader_requests == disturbances {
            return violated("pace", format!("appends at leader {leader} waited for the paused disk of node {paused}"));
        }

        self.run_for(until.saturating_sub(self.now_us))?;
        self.healed_at = Some(self.now_us);
        self.settle()
    }
}

#[cfg(all(test, feature = "all-tests"))]
mod tests {
    use super::*;
    use crate::profile::Profile;
    use crate::trace::{Trace, TraceTo};

    #[test]
    fn leaders_are_struck_in_every_way_during_trims_repairs_and_changes_of_members() {
        for profile in [Profile::TRIMS, Profile::SCRUB, Profile::MEMBERS] {
            let mut strikes = Strikes::default();
            let mut seeds = 0..500;

            while strikes.kills == 0 || strikes.power_cuts == 0 || strikes.full_disks == 0 {
                let seed = seeds.next().unwrap_or_else(|| panic!("{} had only {strikes:?}", profile.name));
                let mut cluster = Cluster::new(seed, 3, profile, Trace::new(TraceTo::Nothing));
                cluster.strikes = strikes;
                cluster.run(6_000).unwrap_or_else(|violation| panic!("{}, seed {seed}: {violation:?}", profile.name));
                strikes = cluster.strikes;
            }
        }
    }
}
