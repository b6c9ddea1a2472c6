//! The consumer groups that have members, on the Raft leader.
//!
//! One task loads them from the replicated state at the start of a term, runs their timers, and
//! writes each new generation to the log. Other nodes answer `NOT_COORDINATOR`, at which clients
//! keep their member ids and look for the leader.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use graven_net::server::{Caller, ErrorCode};
use graven_net::tls::Role;
use graven_net::wire;
use graven_node::handle::NodeHandle;
use graven_replica::groups::commands::is_group_name;
use graven_replica::groups::table::{GroupChange, MEMBERS_BYTES_MAX};
use tokio::sync::Notify;

use super::errors::Code;
use super::session::{KafkaPort, Session};
use crate::groups::Group;

/// Memory for the members of all groups. One caller gets three quarters.
const BYTES_MAX: usize = 64 << 20;
/// Memory limit for bincode, which counts each number at its size in memory.
const DECODED_BYTES_MAX: usize = 8 * MEMBERS_BYTES_MAX;
const TICK: Duration = Duration::from_millis(100);
/// Without groups, only a missed change of the leader needs a timer.
const IDLE_TICK: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    led: Mutex<Led>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Led {
    /// The term in which the groups were loaded.
    term: Option<u64>,
    groups: HashMap<String, Group>,
}

/// What a request does to a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// It needs no more memory.
    Visit,
    /// It may add this many bytes, or make its caller a member.
    Join(usize),
}

impl Coordinator {
    fn lock(&self) -> MutexGuard<'_, Led> {
        self.led.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lead(&self, node: &NodeHandle) -> Result<MutexGuard<'_, Led>, Code> {
        let (term, led) = (led_term(node).ok_or(Code::NotCoordinator)?, self.lock());
        if led.term == Some(term) { Ok(led) } else { Err(Code::CoordinatorLoadInProgress) }
    }
}

impl Session {
    /// Runs `act` on a group, which is empty if it is unknown, with the present time.
    pub(crate) fn with_group<T>(
        &self,
        name: &str,
        how: Use,
        act: impl FnOnce(&mut Group, u64) -> Result<T, Code>,
    ) -> Result<T, Code> {
        let (KafkaPort { node, coordinator, .. }, caller) = (&*self.port, &self.service.caller);
        if !is_group_name(name) {
            return Err(Code::InvalidGroupId);
        }
        let mut led = coordinator.lead(node)?;
        if let Use::Join(bytes) = how {
            led.check_room(name, caller, bytes)?;
        }
        let group = led.groups.entry(name.to_owned()).or_default();
        if group.members.is_empty() && (how != Use::Visit || group.is_idle()) {
            group.owner = (caller.name.to_string(), caller.scope.is_some());
        }
        let result =
            if may_use(group, caller, how) { act(group, now_ms(node)) } else { Err(Code::GroupAuthorizationFailed) };
        if !group.is_stable() {
            coordinator.changed.notify_one();
        }
        result
    }

    /// The names and protocol types of the groups with members that the caller may see.
    pub(crate) fn active_groups(&self) -> Result<Vec<(String, String)>, Code> {
        let led = self.port.coordinator.lead(&self.port.node)?;
        let active =
            led.groups.iter().filter(|(_, it)| !it.members.is_empty() && may_use(it, &self.service.caller, Use::Visit));
        Ok(active.map(|(name, group)| (name.clone(), group.protocol_type.clone())).collect())
    }
}

/// A restricted caller shares a group with no other caller: as a member, it could keep any
/// partition from the others.
fn may_use(group: &Group, caller: &Caller, how: Use) -> bool {
    let (owner, is_restricted) = &group.owner;
    let is_exclusive = caller.scope.is_some() || (*is_restricted && how != Use::Visit);
    group.members.is_empty() || **owner == *caller.name || !is_exclusive
}

impl Led {
    fn check_room(&self, name: &str, caller: &Caller, bytes: usize) -> Result<(), Code> {
        let (mut all, mut own) = (bytes, bytes);
        for group in self.groups.values() {
            let size = group.bytes();
            (all, own) = (all + size, own + if group.owner.0 == *caller.name { size } else { 0 });
        }
        let size = bytes + self.groups.get(name).map_or(0, Group::bytes);
        let fits = size <= 2 * MEMBERS_BYTES_MAX && all <= BYTES_MAX && own <= BYTES_MAX / 4 * 3;
        if fits { Ok(()) } else { Err(Code::GroupMaxSizeReached) }
    }
}

fn led_term(node: &NodeHandle) -> Option<u64> {
    let view = node.view().borrow();
    (view.role == graven_raft::Role::Leader).then_some(view.term.0)
}

fn now_ms(node: &NodeHandle) -> u64 {
    node.uptime().as_millis() as u64
}

/// Coordinates the groups whenever this node leads.
pub(crate) async fn run(port: Arc<KafkaPort>) {
    let KafkaPort { node, coordinator, .. } = &*port;
    let mut leader = node.leader().clone();
    loop {
        let term = led_term(node);
        if coordinator.lock().term != term {
            // Dropping the groups tells their waiting members `NOT_COORDINATOR`.
            *coordinator.lock() = Led::default();
            if let Some(groups) = load(node, term).await {
                *coordinator.lock() = Led { term, groups };
            }
        }
        let mut writes = Vec::new();
        for (name, group) in &mut coordinator.lock().groups {
            group.tick(now_ms(node));
            writes.extend(group.take_dirty().map(|generation| store(&port, name.clone(), generation, group)));
        }
        join_all(writes).await;
        let is_busy = {
            let mut led = coordinator.lock();
            led.groups.retain(|_, group| !group.is_idle());
            !led.groups.is_empty() || led.term != term
        };
        tokio::select! {
            () = coordinator.changed.notified() => {}
            Ok(()) = leader.changed() => {}
            () = tokio::time::sleep(if is_busy { TICK } else { IDLE_TICK }) => {}
        }
    }
}

/// The groups that had members under the last leader; `None` if this node does not lead.
async fn load(node: &NodeHandle, term: Option<u64>) -> Option<HashMap<String, Group>> {
    term?;
    let resume = |(name, members): (String, Vec<u8>)| {
        Some((name, wire::decode::<DECODED_BYTES_MAX, Group>(&members).ok()?.resume(now_ms(node))))
    };
    Some(node.group_members().await.ok()?.into_iter().filter_map(resume).collect())
}

fn store<'a>(port: &'a KafkaPort, name: String, generation: i32, group: &Group) -> impl Future<Output = ()> + use<'a> {
    let members = if group.members.is_empty() { Ok(Vec::new()) } else { wire::encode::<DECODED_BYTES_MAX>(group) };
    let change = GroupChange::Members(group.protocol_type.clone(), members.unwrap_or_default());
    let service = port.node.admit(Caller::new(group.owner.0.as_str(), Role::Read));
    async move {
        // A full disk or table must not stop the consumers. Their group then rebalances after a
        // change of the leader.
        let is_done =
            service.change_group(&name, change).await.err().is_none_or(|it| it.code != ErrorCode::Unavailable);
        if let Some(group) = port.coordinator.lock().groups.get_mut(&name) {
            group.stored(generation, is_done, now_ms(&port.node));
        }
    }
}
