//! Learns the peers' zones, and tells them to the replica, which applies `raft.leader_zones`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use graven_net::server::{Caller, ErrorCode, Failure, Request, Response};
use graven_net::task;
use graven_protocol::NodeValue;
use graven_protocol::zones::{AssignZone, LEADER_ZONES, ZONE, check_zone};
use graven_raft::NodeId;
use graven_replica::Placement;
use tokio::time::sleep;

use crate::context::zones::Zones;
use crate::context::{NodeContext, ReplicatedLog, Storage};
use crate::requests::input::Input;
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;
use crate::service::status::cluster::ask_other_member;
use crate::service::status::fields::RECENT_WRITE_US;

/// Starts the task that learns the peers' zones. It ends with the node.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_asking_peers(
        Arc::downgrade(&context.log),
        Arc::downgrade(&context.storage),
        Arc::clone(&context.zones),
    ));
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

    let pair =
        |(id, peer): (&NodeId, &Placement)| Some(format!("{}={}", members.by_id(id.0)?.name, peer.zone.as_ref()?));
    let pairs: Vec<String> = peers.iter().filter_map(pair).collect();
    (!pairs.is_empty()).then(|| pairs.join(" "))
}

async fn keep_asking_peers(log: Weak<ReplicatedLog>, storage: Weak<Storage>, zones: Arc<Zones>) {
    while let Some(log) = log.upgrade() {
        if zones.own().is_some() || !log.local.config.leader_zones.is_empty() {
            let Some(storage) = storage.upgrade() else { return };
            let mut peers: Vec<u64> = log.members.borrow().present().map(|member| member.id).collect();
            peers.retain(|id| *id != log.local.identity.node);

            zones.peers().retain(|id, _| peers.contains(&id.0));
            join_all(peers.into_iter().map(|id| ask_peer(&log, &zones, id))).await;

            let leader_zones = log.local.config.leader_zones.clone();
            let own = Placement { zone: zones.own(), leader_zones, write_us: storage.write_times.recent_us() };
            let peers = zones.peers().clone();
            // The channel is closed if the node is stopping.
            let _ = log.inputs.send(Input::Placements { own, peers }).await;
        }

        drop(log);
        sleep(CHECK_EVERY).await;
    }
}

async fn ask_peer(log: &ReplicatedLog, zones: &Zones, id: u64) {
    let Ok(Response::NodeValues(values)) = ask_other_member(log, id, Request::NodeValues).await else { return };
    let fields: BTreeMap<String, NodeValue> = values.status.into_iter().collect();

    let Some(NodeValue::Text(zone)) = fields.get(ZONE) else {
        zones.peers().remove(&NodeId(id));
        return;
    };
    let leader_zones = match fields.get(LEADER_ZONES) {
        Some(NodeValue::Text(zones)) => zones.split(' ').map(str::to_owned).collect(),
        _ => Vec::new(),
    };
    let write_us = match fields.get(RECENT_WRITE_US) {
        Some(NodeValue::Number(us)) => *us,
        _ => 0,
    };
    zones.peers().insert(NodeId(id), Placement { zone: Some(zone.clone()), leader_zones, write_us });
}

const CHECK_EVERY: Duration = Duration::from_secs(1);
