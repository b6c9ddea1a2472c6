//! Learns the peers' zones, and moves the leadership into `raft.leader_zones`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use graven_net::server::{Caller, ErrorCode, Failure, Request, Response};
use graven_net::task;
use graven_protocol::NodeValue;
use graven_protocol::zones::{AssignZone, LEADER_ZONES, ZONE, check_zone};
use tokio::time::sleep;
use tracing::{info, warn};

use super::members::transfer;
use crate::context::zones::{PeerZone, Zones};
use crate::context::{NodeContext, ReplicatedLog, Storage};
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;
use crate::service::status::cluster::ask_other_member;
use crate::service::status::fields::RECENT_WRITE_US;

/// Starts the tasks that learn the peers' zones and move the leadership into `raft.leader_zones`.
/// They end with the node.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_asking_peers(
        Arc::downgrade(&context.log),
        Arc::downgrade(&context.storage),
        Arc::clone(&context.zones),
    ));
    if !context.local.config.leader_zones.is_empty() {
        task::spawn(keep_placing_leader(Arc::downgrade(&context.log), Arc::clone(&context.zones)));
    }
}

impl Execute for AssignZone {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(), Refused> {
        let AssignZone(zone) = self;
        let name = &context.local.config.name;
        check_zone(&zone).map_err(|why| Failure::refused(ErrorCode::Usage, format!("the zone {why}")))?;

        match &context.local.config.zone {
            Some(configured) if *configured == zone => return Ok(()),
            Some(configured) => {
                let message =
                    format!("the graven.toml of {name} has the zone {configured}, not {zone}; change it there");
                return Err(Failure::refused(ErrorCode::Conflict, message).into());
            }
            None => {}
        }

        let node = Arc::clone(context);
        let written = task::spawn_blocking(move || node.zones.assign(&node.local.config.data_dir, zone)).await;
        let cause = match written {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(cause)) => cause.to_string(),
            Err(_) => "the node is stopping".to_owned(),
        };
        Err(Failure::unknown(ErrorCode::Internal, format!("{name} cannot store its zone: {cause}")).into())
    }
}

/// The value of the status field `peer_zones`.
pub(crate) fn describe_peers(context: &NodeContext) -> Option<String> {
    let peers = context.zones.peers().clone();
    let members = context.log.members.borrow();

    let pair = |(id, peer): (&u64, &PeerZone)| Some(format!("{}={}", members.by_id(*id)?.name, peer.zone));
    let pairs: Vec<String> = peers.iter().filter_map(pair).collect();
    (!pairs.is_empty()).then(|| pairs.join(" "))
}

async fn keep_asking_peers(log: Weak<ReplicatedLog>, storage: Weak<Storage>, zones: Arc<Zones>) {
    while let Some(log) = log.upgrade() {
        if zones.own().is_some() || !log.local.config.leader_zones.is_empty() {
            let Some(storage) = storage.upgrade() else { return };
            let mut peers: Vec<u64> = log.members.borrow().present().map(|member| member.id).collect();
            peers.retain(|id| *id != log.local.identity.node);

            zones.peers().retain(|id, _| peers.contains(id));
            join_all(peers.into_iter().map(|id| ask_peer(&log, &storage, &zones, id))).await;
        }

        drop(log);
        sleep(CHECK_EVERY).await;
    }
}

async fn ask_peer(log: &ReplicatedLog, storage: &Storage, zones: &Zones, id: u64) {
    let Ok(Response::NodeValues(values)) = ask_other_member(log, id, Request::NodeValues).await else { return };
    let fields: BTreeMap<String, NodeValue> = values.status.into_iter().collect();

    let Some(NodeValue::Text(zone)) = fields.get(ZONE) else {
        zones.peers().remove(&id);
        return;
    };
    let keeps_leadership = match fields.get(LEADER_ZONES) {
        Some(NodeValue::Text(leader_zones)) => leader_zones.split(' ').any(|preferred| preferred == zone),
        _ => true,
    };

    // Do not choose a peer with a much slower disk as leader: it would hand the leadership back.
    let slow_us = 2 * storage.write_times.recent_us() + SLOWER_DISK_US;
    let is_slow = matches!(fields.get(RECENT_WRITE_US), Some(NodeValue::Number(us)) if *us > slow_us);
    let keeps_leadership = keeps_leadership && !is_slow;
    zones.peers().insert(id, PeerZone { zone: zone.clone(), keeps_leadership });
}

async fn keep_placing_leader(log: Weak<ReplicatedLog>, zones: Arc<Zones>) {
    // After a failed leadership transfer, skip its target for a while, because each attempt
    // interrupts appends.
    let mut failed_at = BTreeMap::<String, Instant>::new();

    while let Some(log) = log.upgrade() {
        failed_at.retain(|_, at| at.elapsed() < RETRY_AFTER);

        if let Some(name) = preferred_leaders(&log, &zones).into_iter().find(|name| !failed_at.contains_key(name)) {
            info!("handing the leadership to {name}, which is in raft.leader_zones");
            if let Err(refused) = transfer(&log, &name).await {
                warn!("{name} has not taken over: {}", Failure::from(refused).message);
                failed_at.insert(name, Instant::now());
            }
        }

        drop(log);
        sleep(CHECK_EVERY).await;
    }
}

/// The voters that should lead instead of this node, in the order of `raft.leader_zones`. Empty if
/// this node is in one of those zones, or is not the leader.
fn preferred_leaders(log: &ReplicatedLog, zones: &Zones) -> Vec<String> {
    let leader_zones = &log.local.config.leader_zones;
    if zones.own().is_some_and(|own| leader_zones.contains(&own)) {
        return Vec::new();
    }

    let keeping_up = log.peer_status.read().keeping_up;
    let peers = zones.peers().clone();
    let members = log.members.borrow();

    let mut names = Vec::new();
    for zone in leader_zones {
        for (id, peer) in &peers {
            let has_kept_up = keeping_up.get(id).is_some_and(|since| since.elapsed() >= KEPT_UP_FOR);
            if peer.zone == *zone && peer.keeps_leadership && has_kept_up {
                names.extend(members.by_id(*id).map(|member| member.name.clone()));
            }
        }
    }
    names
}

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a member must keep up before it gets the leadership, so that a node that restarts again
/// and again does not get it.
const KEPT_UP_FOR: Duration = Duration::from_secs(10);
/// A difference between two disks' write latencies below this many microseconds is noise.
const SLOWER_DISK_US: u64 = 20_000;
const RETRY_AFTER: Duration = Duration::from_secs(60);
