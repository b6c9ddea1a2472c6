//! The data behind `graven status` and `graven doctor`.

pub(crate) mod cluster;
pub(crate) mod fields;
pub(crate) mod tables;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{
    Bounds, MemberReport, NodeHealth, NodeReport, NodeRole, NodeState, NodeStats, NodeStatus, Response,
};
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_raft::Role;
use graven_replica::View;
use graven_replica::membership::{Member, MemberRole, Members};

use crate::context::{NodeContext, Telemetry};
use crate::disk::calls::free_bytes;
use crate::health;
use crate::process::ProcessStatus;
use crate::requests::ask::read_index;
use crate::requests::refused::Refused;
use crate::threads::log::{ENTRIES, SYNCS, WRITTEN_BYTES};
use crate::threads::protocol::metrics::{APPENDS_ACKED, ELECTIONS, RECORDS_ACKED};

/// Returns the first and next offset of the committed log. With `linearizable`, the result covers
/// every append acknowledged before the call.
pub(super) async fn bounds(context: &NodeContext, linearizable: bool) -> Result<Response, Refused> {
    let confirmed = if linearizable { Some(read_index(&context.log).await?) } else { None };
    let view = context.storage.space.unexpired(*context.log.view.borrow());
    Ok(Response::Bounds(Bounds {
        first_offset: view.first_offset,
        next_offset: confirmed.map_or(view.next_offset, |offset| offset.0),
        term: view.term.0,
        leader: context.log.leader.borrow().leader.clone(),
        node: context.local.config.name.clone(),
    }))
}

/// The status of this node, and the cluster members that this node knows of.
pub(crate) fn report(context: &NodeContext) -> Response {
    let members = context.log.members.borrow().clone();
    let leader = context.log.leader.borrow().leader.clone();
    let report = |member: &Member| MemberReport {
        name: member.name.clone(),
        id: member.id,
        address: Some(member.client_address.clone()),
        peer_address: Some(member.peer_address.clone()),
    };
    Response::NodeStatus(Box::new(NodeReport {
        cluster_id: format!("{:032x}", context.local.identity.cluster),
        leader,
        members: members.present().map(report).collect(),
        status: status(context, &members),
    }))
}

fn status(context: &NodeContext, members: &Members) -> NodeStatus {
    let view = *context.log.view.borrow();
    let health = context.storage.log_health.borrow().clone();
    let files = context.storage.reader.stats();
    let me = members.by_id(context.local.identity.node);

    NodeStatus {
        name: context.local.config.name.clone(),
        id: Some(context.local.identity.node),
        address: Some(me.map_or(context.local.config.advertise.client.clone(), |me| me.client_address.clone())),
        peer_address: Some(me.map_or(context.local.config.advertise.peer.clone(), |me| me.peer_address.clone())),
        reachable: true,
        role: role_of(view.role, me.map(|me| me.role)),
        state: Some(match health.state {
            NodeState::Ok => state_of(&view),
            state => state,
        }),
        term: Some(view.term.0),
        commit_index: Some(view.commit_index),
        last_index: Some(view.last_index),
        durable_index: Some(view.durable_index),
        applied_index: Some(context.log.applied_index(&view)),
        first_offset: Some(view.first_offset),
        next_offset: Some(view.next_offset),
        segments: Some(files.segments),
        bytes: Some(files.bytes),
        disk_free_bytes: free_bytes(&context.local.config.data_dir),
        incarnation: Some(format!("{:032x}", context.local.identity.incarnation)),
        pid: Some(std::process::id()),
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        uptime_ms: Some(u64::try_from(context.local.started.elapsed().as_millis()).unwrap_or(u64::MAX)),
        certificate_expires: Some(context.local.tls.current().not_after().to_string()),
        disk_stalled_ms: Some(stalled_ms(&view, context.local.started.elapsed())),
        clock_ms: Some(now_ms()),
        feature_level: Some(members.feature_level),
        trouble: context.log.peer_status.read().trouble,
        recovering: health.range,
        behind: None,
        more: BTreeMap::new(),
    }
}

/// Health data for `graven doctor`.
pub(super) async fn health(context: &Arc<NodeContext>) -> Response {
    let for_disk = Arc::clone(context);
    let check_disk = move || (health::place(&for_disk.local.config), health::expires(&for_disk.local.config.tls.ca));
    let checked = tokio::time::timeout(DISK_TIMEOUT, task::spawn_blocking(check_disk)).await;
    let (place, ca_expires) = match checked {
        Ok(Ok((place, ca_expires))) => (Some(place), ca_expires),
        _ => (None, None),
    };

    let seen = context.log.peer_status.read();
    let metrics = &context.telemetry.metrics;
    Response::NodeHealth(Box::new(NodeHealth {
        clock_ms: now_ms(),
        feature_level: context.log.members.borrow().feature_level,
        feature_level_known: context.local.config.feature_level,
        uptime_ms: u64::try_from(context.local.started.elapsed().as_millis()).unwrap_or(u64::MAX),
        elections: metrics.counter(ELECTIONS).now(),
        written_bytes: metrics.counter(WRITTEN_BYTES).now(),
        socket: seen.socket,
        syncs: context.storage.write_times.read(),
        peers: seen.peers,
        ca_expires,
        open_files: health::open_files(std::process::id()),
        place,
        trouble: seen.trouble,
    }))
}

pub(super) fn stats(telemetry: &Telemetry) -> Response {
    let count = |metric| telemetry.metrics.counter(metric).now();
    let (rss_anon_bytes, cpu_us) = process_usage();
    Response::NodeStats(NodeStats {
        rss_anon_bytes,
        cpu_us,
        syncs: count(SYNCS),
        frames: count(ENTRIES),
        written_bytes: count(WRITTEN_BYTES),
        elections: count(ELECTIONS),
        appends_acked: count(APPENDS_ACKED),
        records_acked: count(RECORDS_ACKED),
    })
}

/// The role that `graven status` shows, from the Raft role and the membership. A non-member is
/// `Unknown` unless it is the leader.
fn role_of(role: Role, member: Option<MemberRole>) -> NodeRole {
    match role {
        Role::Leader => NodeRole::Leader,
        _ if member.is_none() => NodeRole::Unknown,
        _ if member == Some(MemberRole::Learner) => NodeRole::Learner,
        Role::Follower => NodeRole::Follower,
        _ => NodeRole::Candidate,
    }
}

/// The node's state for `graven status`; if several problems apply, the most severe one.
fn state_of(view: &View) -> NodeState {
    match view {
        View { diverged: true, .. } => NodeState::Damaged,
        // A full disk also holds up a recovery, and only the operator can end that.
        View { disk_full: true, .. } => NodeState::DiskFull,
        View { recovering: true, .. } => NodeState::Recovering,
        _ => NodeState::Ok,
    }
}

/// How many milliseconds the oldest unsynced log write has been waiting; 0 if all writes are
/// synced. `now` is the time since the node's start.
pub(crate) fn stalled_ms(view: &View, now: Duration) -> u64 {
    let now_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
    view.unsynced_since.map_or(0, |since| now_us.saturating_sub(since.0) / 1000)
}

/// This process's anonymous resident memory in bytes (0 if `/proc` does not report it), and its CPU
/// time in microseconds.
pub fn process_usage() -> (u64, u64) {
    let anon_bytes = ProcessStatus::read("self").and_then(|status| status.bytes("RssAnon")).unwrap_or(0);

    let usage = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let cpu_us =
        u64::try_from(usage.tv_sec).unwrap_or(0) * 1_000_000 + u64::try_from(usage.tv_nsec).unwrap_or(0) / 1000;
    (anon_bytes, cpu_us)
}

/// Timeout for the disk queries of a health report, so that a node with a hung disk still reports
/// everything else.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);
