//! Feature level of the cluster: the set of features that all nodes support.
//!
//! Each node announces the highest level that its software supports. The level in force is part of
//! the membership entry, so it is the same for all nodes at the same index, survives leader
//! changes, and never decreases. The leader raises the level only once every member, including
//! learners, has announced a higher level, because every node must be able to read its copy of the
//! log. A member's level is unknown until that member has contacted this node after this node's
//! startup. Software that does not support the level in force refuses to run.
//!
//! The leader first waits for
//! [`ReplicaConfig::level_wait`](crate::config::ReplicaConfig::level_wait), so that a faulty new
//! version can still be downgraded. An explicit request skips the wait. A new leader starts the
//! wait again.
//!
//! A stored level below [`MIN_LEVEL`](graven_protocol::levels::MIN_LEVEL) is different. The leader
//! serves nothing until it has raised the level to that floor, and it waits for no member: one that
//! is down could otherwise not even be removed. Nodes refuse peers that do not know the floor.

use std::collections::BTreeMap;
use std::time::Duration;

use graven_protocol::FEATURE_LEVEL;
use graven_raft::{NodeId, Tick};

use super::Members;
use super::change::ChangeRefused;
use crate::context::Context;
use crate::effect::Rejection;

#[derive(Debug)]
pub(crate) struct FeatureLevels {
    /// The highest feature level that this node's software supports.
    pub(crate) known: u32,
    announced: BTreeMap<NodeId, u32>,
    wait: Wait,
}

impl Default for FeatureLevels {
    fn default() -> FeatureLevels {
        FeatureLevels { known: FEATURE_LEVEL, announced: BTreeMap::new(), wait: Wait::default() }
    }
}

impl FeatureLevels {
    pub(crate) fn announced(&mut self, peer: NodeId, level: u32) {
        self.announced.insert(peer, level);
    }

    /// Restarts the delay before the feature level is raised automatically. Called after a loss of
    /// leadership.
    pub(crate) fn forget_wait(&mut self) {
        self.wait = Wait::default();
    }

    fn known_by(&self, ctx: &Context, id: u64) -> Option<u32> {
        match NodeId(id) {
            id if id == ctx.id() => Some(self.known),
            id => self.announced.get(&id).copied(),
        }
    }

    /// The highest feature level that all members support; `None` if a member has not announced its
    /// level yet.
    fn common(&self, ctx: &Context) -> Option<u32> {
        ctx.members.newest()?.present().map(|member| self.known_by(ctx, member.id)).min().flatten()
    }

    /// The membership entry that raises the feature level, if all members have supported a higher
    /// level for long enough and this node leads.
    pub(crate) fn raised(&mut self, ctx: &Context, now: Tick) -> Option<Members> {
        let higher = self.common(ctx).filter(|level| ctx.leads() && *level > ctx.feature_level());
        let level = self.wait.over(now, higher, ctx.config.level_wait)?;
        with_level(ctx, level)
    }

    /// The membership entry that raises the feature level to the highest level that any member
    /// supports; `None` if that level is already in force.
    ///
    /// # Errors
    /// A member is not known to support that level, or a membership change is in progress.
    pub(crate) fn finish_upgrade(&self, ctx: &Context) -> Result<Option<Members>, Rejection> {
        let members = ctx.members.newest().ok_or(Rejection::MembersChanging)?;
        let known = || members.present().map(|member| (member, self.known_by(ctx, member.id)));
        let level = known().filter_map(|(_, level)| level).max().unwrap_or(self.known).max(ctx.feature_level());
        let older = known().filter(|(_, known)| known.is_none_or(|known| known < level));
        let names: Vec<String> = older.map(|(member, _)| member.name.clone()).collect();
        if !names.is_empty() {
            return Err(Rejection::Change(Box::new(ChangeRefused::NotUpgraded { names, level })));
        }

        if level == ctx.feature_level() {
            return Ok(None);
        }
        with_level(ctx, level).map(Some).ok_or(Rejection::MembersChanging)
    }
}

/// The membership entry that raises the feature level to the floor; `None` unless this node leads
/// and may change the members.
pub(crate) fn raised_to_floor(ctx: &Context) -> Option<Members> {
    with_level(ctx, ctx.level_floor)
}

/// A copy of the current members with the given feature level; `None` while a membership change is
/// in progress.
fn with_level(ctx: &Context, level: u32) -> Option<Members> {
    let members = ctx.members.newest().filter(|members| !members.is_joint() && ctx.core.may_change_membership())?;
    Some(Members { feature_level: level, ..members.clone() })
}

/// Measures how long all members have supported the same feature level above the cluster's current
/// level.
#[derive(Debug, Default)]
struct Wait {
    since: Option<(u32, Tick)>,
}

impl Wait {
    /// Updates the timer that delays a raise of the feature level. `higher` is the new level that
    /// all members now support, if there is one. Returns that level once it has been unchanged for
    /// the duration `wait`.
    fn over(&mut self, now: Tick, higher: Option<u32>, wait: Duration) -> Option<u32> {
        // Restart the timer if the feature level that all members support has changed, which means
        // that a node was just upgraded or downgraded.
        let before = self.since.filter(|(level, _)| higher == Some(*level));
        self.since = before.or_else(|| Some((higher?, now)));
        let (level, since) = self.since?;
        (u128::from(now.since(since)) >= wait.as_micros()).then_some(level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_rises_when_all_members_have_known_it_for_the_whole_wait() {
        let hour = Duration::from_secs(3600);
        let at = |minute: u64| Tick(minute * 60_000_000);
        let mut wait = Wait::default();
        assert_eq!(wait.over(at(5), Some(4), hour), None);
        assert_eq!(wait.over(at(64), Some(4), hour), None);
        assert_eq!(wait.over(at(65), Some(4), hour), Some(4));
        // A node is downgraded, then upgraded again.
        assert_eq!(wait.over(at(66), None, hour), None);
        assert_eq!(wait.over(at(67), Some(4), hour), None);
        assert_eq!(wait.over(at(126), Some(4), hour), None);
        // All nodes are upgraded to yet another version before the one-hour wait is over.
        assert_eq!(wait.over(at(127), Some(5), hour), None);
        assert_eq!(wait.over(at(187), Some(5), hour), Some(5));
        assert_eq!(wait.over(at(200), Some(6), Duration::ZERO), Some(6));
    }
}
