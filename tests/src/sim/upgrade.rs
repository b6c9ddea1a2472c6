//! Runs that begin at a feature level below the floor, as the data of an early release has.
//!
//! The nodes first claim to know only that level, and so serve at it. During the faults they all
//! stop, and start again with the floor. A leader must then raise the level, also while a member is
//! down. The replica asserts that it logs only outages and memberships before that.

use graven_protocol::FEATURE_LEVEL;
use graven_protocol::levels::MIN_LEVEL;

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::profile::Profile;
use crate::rng::Rng;

/// One seed in this many begins at a low level. It shares no factor with the number of profiles.
const SEEDS_PER_UPGRADE: u64 = 11;
/// The level of the first release's clusters.
const FIRST_LEVEL: u64 = 3;
/// The longest time for which one member stays down after the upgrade.
const LATE_US: u64 = 3_000_000;

/// The profile for `seed`: `profile`, for some seeds with a low first level.
pub(crate) fn maybe_old(seed: u64, profile: Profile) -> Profile {
    if seed % SEEDS_PER_UPGRADE != SEEDS_PER_UPGRADE - 1 || profile.has_own_phases() {
        return profile;
    }
    let first_level = Rng::new(!seed).between(FIRST_LEVEL, u64::from(MIN_LEVEL) - 1) as u32;
    Profile { first_level, ..profile }
}

impl Cluster {
    /// If the run has begun below the floor, runs a part of `steps` events and upgrades all nodes.
    pub(crate) fn maybe_upgrade(&mut self, steps: u64) -> Checked {
        if self.profile.first_level >= MIN_LEVEL {
            return Ok(());
        }
        let upgrade_at = self.rng.below(steps);
        while self.stats.steps < upgrade_at {
            self.step()?;
        }

        self.trace.line(self.now_us, format_args!("all nodes are upgraded"));
        let late = self.rng.between(1, self.nodes.len() as u64);
        for node in 1..=self.nodes.len() as u64 {
            self.node_mut(node).known_level = FEATURE_LEVEL;
            if self.stop(node, false) {
                self.after(1_000, if node == late { LATE_US } else { 5_000 }, Event::Start { node });
            }
        }
        Ok(())
    }

    /// Checks the level at the end of a run. No node announces its level, so it stays at the floor.
    pub(crate) fn check_level(&self) -> Checked {
        let expected = self.profile.first_level.max(MIN_LEVEL);
        match self.members().map(|members| members.feature_level) {
            Some(level) if level != expected => violated("level", format!("the level is {level}, not {expected}")),
            _ => Ok(()),
        }
    }
}
