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

use super::cluster_status::ask_member;
use super::execute::Execute;
use super::members::transfer;
use super::status_fields::RECENT_WRITE_US;
use crate::context::NodeContext;
use crate::context::zones::PeerZone;
use crate::refused::Refused;

/// Starts the tasks of this feature. They end with the node.
pub(crate) fn start(context: &Arc<NodeContext>) {
    task::spawn(keep_asking_peers(Arc::downgrade(context)));
    if !context.config.leader_zones.is_empty() {
        task::spawn(keep_placing_leader(Arc::downgrade(context)));
    }
}

impl Execute for AssignZone {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(), Refused> {
        let AssignZone(zone) = self;
        let name = &context.config.name;
        check_zone(&zone).map_err(|why| Failure::refused(ErrorCode::Usage, format!("the zone {why}")))?;

        match &context.config.zone {
            Some(configured) if *configured == zone => return Ok(()),
            Some(configured) => {
                let message =
                    format!("the graven.toml of {name} has the zone {configured}, not {zone}; change it there");
                return Err(Failure::refused(ErrorCode::Conflict, message).into());
            }
            None => {}
        }

        let node = Arc::clone(context);
        let written = task::spawn_blocking(move || node.zones.assign(&node.config.data_dir, zone)).await;
        let cause = match written {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(cause)) => cause.to_string(),
            Err(_) => "the node is stopping".to_owned(),
        };
        Err(Failure::unknown(ErrorCode::Internal, format!("{name} cannot store its zone: {cause}")).into())
    }
}

/// The value of the status field `peer_zones`.
pub(super) fn describe_peers(context: &NodeContext) -> Option<String> {
    let peers = context.zones.peers().clone();
    let members = context.members.borrow();

    let pair = |(id, peer): (&u64, &PeerZone)| Some(format!("{}={}", members.by_id(*id)?.name, peer.zone));
    let pairs: Vec<String> = peers.iter().filter_map(pair).collect();
    (!pairs.is_empty()).then(|| pairs.join(" "))
}

async fn keep_asking_peers(context: Weak<NodeContext>) {
    while let Some(context) = context.upgrade() {
        if context.zones.own().is_some() || !context.config.leader_zones.is_empty() {
            let mut peers: Vec<u64> = context.members.borrow().present().map(|member| member.id).collect();
            peers.retain(|id| *id != context.identity.node);

            context.zones.peers().retain(|id, _| peers.contains(id));
            join_all(peers.into_iter().map(|id| ask_peer(&context, id))).await;
        }

        drop(context);
        sleep(CHECK_EVERY).await;
    }
}

async fn ask_peer(context: &Arc<NodeContext>, id: u64) {
    let Ok(Response::NodeValues(values)) = ask_member(context, id, Request::NodeValues).await else { return };
    let fields: BTreeMap<String, NodeValue> = values.status.into_iter().collect();

    let Some(NodeValue::Text(zone)) = fields.get(ZONE) else {
        context.zones.peers().remove(&id);
        return;
    };
    let keeps_leadership = match fields.get(LEADER_ZONES) {
        Some(NodeValue::Text(zones)) => zones.split(' ').any(|preferred| preferred == zone),
        _ => true,
    };

    // A leader with a much slower disk would hand the leadership back.
    let slow_us = 2 * context.write_times.recent_us() + SLOWER_DISK_US;
    let is_slow = matches!(fields.get(RECENT_WRITE_US), Some(NodeValue::Number(us)) if *us > slow_us);
    let keeps_leadership = keeps_leadership && !is_slow;
    context.zones.peers().insert(id, PeerZone { zone: zone.clone(), keeps_leadership });
}

async fn keep_placing_leader(context: Weak<NodeContext>) {
    // A member whose transfer has failed is passed over for a while, because each attempt
    // interrupts the appends.
    let mut failed_at = BTreeMap::<String, Instant>::new();

    while let Some(context) = context.upgrade() {
        failed_at.retain(|_, at| at.elapsed() < RETRY_AFTER);

        if let Some(name) = preferred_leaders(&context).into_iter().find(|name| !failed_at.contains_key(name)) {
            info!("handing the leadership to {name}, which is in raft.leader_zones");
            if let Err(refused) = transfer(&context, &name).await {
                warn!("{name} has not taken over: {}", Failure::from(refused).message);
                failed_at.insert(name, Instant::now());
            }
        }

        drop(context);
        sleep(CHECK_EVERY).await;
    }
}

/// The voters that should lead instead of this node, in the order of `raft.leader_zones`. Empty
/// unless this node leads from another zone.
fn preferred_leaders(context: &NodeContext) -> Vec<String> {
    let leader_zones = &context.config.leader_zones;
    if context.zones.own().is_some_and(|own| leader_zones.contains(&own)) {
        return Vec::new();
    }

    let keeping_up = context.peer_status.read().keeping_up;
    let peers = context.zones.peers().clone();
    let members = context.members.borrow();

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
/// Differences between two disks below this are noise.
const SLOWER_DISK_US: u64 = 20_000;
const RETRY_AFTER: Duration = Duration::from_secs(60);
