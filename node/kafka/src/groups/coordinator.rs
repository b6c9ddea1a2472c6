//! The group coordinator. It runs on the Raft leader, and manages the consumer groups that have
//! members.
//!
//! One task loads the groups from the replicated state at the start of a term, runs their timers,
//! and writes each new generation to the log. Other nodes answer `NOT_COORDINATOR`. On that error,
//! clients keep their member ids and look for the leader.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use graven_net::lock::lock;
use graven_net::server::{Caller, ErrorCode};
use graven_net::tls::Role;
use graven_node::handle::NodeHandle;
use graven_replica::features::groups::commands::is_group_name;
use graven_replica::features::groups::table::GroupChange;
use tokio::sync::Notify;
use tracing::warn;

use super::first_commits::FirstCommits;
use super::teams::{Teams, is_visible};
use crate::connection::session::{KafkaPort, Session};
use crate::errors::Code;
use crate::groups::{Group, GrowthLimit, Written, member_id};

/// Memory limit for the members of all groups, beyond which new members are refused. A single
/// caller may use three quarters of this limit.
const BYTES_MAX: usize = 64 << 20;
/// Memory limit for the members of one group, beyond which new members are refused.
const GROUP_BYTES_MAX: usize = 16 << 20;
/// Existing group members may exceed the total and the per-group memory limit by this factor. This
/// leaves room for their assignments and for growing subscriptions.
const MEMBERS_FACTOR: usize = 2;
const TICK: Duration = Duration::from_millis(100);
/// Interval of the coordinator's timer while there are no consumer groups. The timer then serves
/// only to detect a missed leader change.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// Minimum time between two warnings that a consumer group could not be written to the log.
const WARN_EVERY_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    pub(crate) first_commits: FirstCommits,
    state: Mutex<LeaderState>,
    changed: Notify,
    /// The lock that serialises all work on consumer groups; see [`Coordinator::serially`].
    polling: Mutex<()>,
}

#[derive(Debug, Default)]
struct LeaderState {
    /// The Raft term in which the consumer groups were loaded from the replicated state.
    term: Option<u64>,
    groups: HashMap<String, Teams>,
    /// When the coordinator last warned that a consumer group could not be written to the log.
    warned_ms: Option<u64>,
}

/// A group as `ListGroups` reports it.
#[derive(Debug)]
pub(crate) struct GroupSummary {
    pub(crate) protocol_type: String,
    pub(crate) state: &'static str,
}

impl Coordinator {
    /// Runs `work` as if all work on consumer groups shared one thread. The result of checking a
    /// group therefore stays valid until the next `await`, however many threads the Kafka port has.
    pub(crate) async fn serially<T>(&self, mut work: BoxFuture<'_, T>) -> T {
        poll_fn(|cx| {
            let _alone = lock(&self.polling);
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Whether `topic` belongs to a Kafka Streams application that is waiting for its assignment.
    /// Such a topic's name begins with the application's group name and a dash.
    pub(crate) fn is_assigning_for(&self, topic: &str) -> bool {
        let state = self.lock();
        let candidates = topic.match_indices('-').filter_map(|(end, _)| state.groups.get(&topic[..end]));
        candidates.flat_map(Teams::groups).any(Group::awaits_assignment)
    }

    fn lock(&self) -> MutexGuard<'_, LeaderState> {
        lock(&self.state)
    }

    fn lead(&self, node: &NodeHandle) -> Result<MutexGuard<'_, LeaderState>, Code> {
        let term = led_term(node).ok_or(Code::NotCoordinator)?;
        let state = self.lock();
        if state.term == Some(term) { Ok(state) } else { Err(Code::CoordinatorLoadInProgress) }
    }
}

impl Session {
    /// Runs the closure `act` on all consumer groups named `name`. There can be several, because
    /// each restricted caller gets its own. The closure also gets the current time.
    pub(crate) fn with_teams<T>(
        &self,
        name: &str,
        act: impl FnOnce(&mut Teams, u64) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let KafkaPort { node, coordinator, .. } = &*self.port;
        if !is_group_name(name) {
            return Err(Code::InvalidGroupId);
        }

        let mut state = coordinator.lead(node)?;
        let teams = state.groups.entry(name.to_owned()).or_default();
        let result = act(teams, uptime_ms(node));

        if teams.groups().any(|group| group.is_dirty() || !group.is_stable()) {
            coordinator.changed.notify_one();
        }
        if teams.groups().next().is_none() {
            state.groups.remove(name);
        }
        result
    }

    /// Runs the closure `act` on the caller's consumer group. The closure also gets the current
    /// time. A group that does not exist is passed as an empty group.
    pub(crate) fn with_group<T>(
        &self,
        name: &str,
        act: impl FnOnce(&mut Group, u64) -> Result<T, Code>,
    ) -> Result<T, Code> {
        self.with_teams(name, |teams, now| act(teams.own(&self.service), now))
    }

    /// The memory that the caller may add to its group `name`.
    pub(crate) fn room(&self, name: &str) -> GrowthLimit {
        let state = self.port.coordinator.lock();
        let caller = &self.service.caller;
        let mut all = 0;
        let mut own = 0;
        for group in state.groups.values().flat_map(Teams::groups) {
            let size = group.bytes();
            all += size;
            if group.owner.name == *caller.name {
                own += size;
            }
        }

        let size = state.groups.get(name).map_or(0, |teams| teams.own_bytes(caller));
        let left = |factor: usize| {
            let limits = [(BYTES_MAX, all), (BYTES_MAX / 4 * 3, own), (GROUP_BYTES_MAX, size)];
            limits.into_iter().map(|(limit, used)| (factor * limit).saturating_sub(used)).min().unwrap_or(0)
        };
        GrowthLimit { newcomer: left(1), member: left(MEMBERS_FACTOR) }
    }

    pub(crate) fn new_member_id(&self, prefix: &str) -> String {
        let node = &self.port.node;
        member_id(prefix, led_term(node).unwrap_or(0), uptime_ms(node))
    }

    /// The name, protocol type and state of each consumer group that has members and is visible to
    /// the caller.
    pub(crate) fn active_groups(&self) -> Result<BTreeMap<String, GroupSummary>, Code> {
        let state = self.port.coordinator.lead(&self.port.node)?;
        let active = |(name, teams): (&String, &Teams)| {
            let group = teams.groups().find(|group| is_visible(group, &self.service.caller))?;
            Some((name.clone(), GroupSummary { protocol_type: group.protocol_type.clone(), state: group.state_name() }))
        };
        Ok(state.groups.iter().filter_map(active).collect())
    }
}

/// The term in which this node leads; `None` if this node is not the leader.
pub(crate) fn led_term(node: &NodeHandle) -> Option<u64> {
    let view = node.view().borrow();
    (view.role == graven_raft::Role::Leader).then_some(view.term.0)
}

fn uptime_ms(node: &NodeHandle) -> u64 {
    node.uptime().as_millis() as u64
}

/// Coordinates the groups whenever this node leads.
pub(crate) async fn run(port: Arc<KafkaPort>) {
    let KafkaPort { node, coordinator, .. } = &*port;
    let mut leader = node.leader().clone();
    loop {
        let term = led_term(node);
        if coordinator.lock().term != term {
            // Dropping the groups answers their waiting members with `NOT_COORDINATOR`.
            *coordinator.lock() = LeaderState::default();
            if let Some(groups) = load(node, term).await {
                *coordinator.lock() = LeaderState { term, groups, warned_ms: None };
            }
        }

        let mut writes = Vec::new();
        for (name, teams) in &mut coordinator.lock().groups {
            for group in teams.groups_mut() {
                group.tick(uptime_ms(node));
            }
            if let Some(changed) = teams.groups().find(|group| group.is_dirty()) {
                writes.push(store(&port, name.clone(), teams, changed));
            }
        }
        join_all(writes).await;

        let is_busy = {
            let mut state = coordinator.lock();
            state.groups.retain(|_, teams| teams.remove_idle());
            !state.groups.is_empty() || state.term != term
        };
        tokio::select! {
            () = coordinator.changed.notified() => {}
            Ok(()) = leader.changed() => {}
            () = tokio::time::sleep(if is_busy { TICK } else { IDLE_TICK }) => {}
        }
    }
}

/// Loads the consumer groups that had members under the previous leader. Returns `None` if this
/// node is not the leader.
async fn load(node: &NodeHandle, term: Option<u64>) -> Option<HashMap<String, Teams>> {
    term?;
    let resume = |(name, members): (String, Vec<u8>)| Some((name, Teams::resume(&members, uptime_ms(node))?));
    Some(node.group_members().await.ok()?.into_iter().filter_map(resume).collect())
}

/// Writes all consumer groups named `name` to the log. There can be several, because each
/// restricted caller gets its own. The write is made on behalf of the owner of the group `changed`.
fn store<'a>(port: &'a KafkaPort, name: String, teams: &Teams, changed: &Group) -> impl Future<Output = ()> + use<'a> {
    let change = teams.encode().map(|members| GroupChange::Members(changed.protocol_type.clone(), members));
    let revisions: Vec<u64> = teams.groups().map(Group::revision).collect();
    let service = port.node.admit(Caller::new(changed.owner.name.as_str(), Role::Read));

    async move {
        let refusal = match change {
            None => Some("the ids of its members are too large".to_owned()),
            Some(change) => match service.change_group(&name, change).await {
                // The groups stay dirty, so the next tick writes them again while this node leads.
                Err(failure) if matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout) => return,
                result => result.err().map(|failure| failure.message),
            },
        };

        let mut state = port.coordinator.lock();
        let now = uptime_ms(&port.node);
        if let Some(why) = &refusal
            && state.warned_ms.is_none_or(|at| now >= at + WARN_EVERY_MS)
        {
            state.warned_ms = Some(now);
            warn!(group = name, "cannot store a Kafka group, so it will rebalance if the leader changes: {why}");
        }

        let written = if refusal.is_some() { Written::Refused } else { Written::Stored };
        for (group, revision) in state.groups.get_mut(&name).into_iter().flat_map(Teams::groups_mut).zip(revisions) {
            group.on_written(revision, written, now);
        }
    }
}
