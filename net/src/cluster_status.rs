//! Assembles the status of a cluster from the reports of its nodes. Clients use this module for
//! `graven status`, and nodes use it for `/v1/status`.

use std::collections::BTreeMap;

use futures_core::future::BoxFuture;
use graven_protocol::zones::{PEER_ZONES, ZONE};
use graven_protocol::{
    ClusterStatus, Failure, FollowerLag, NodeReport, NodeState, NodeStatus, NodeValue, Request, Response,
};

/// A way to reach the nodes of a cluster by name.
pub trait Nodes: Sync {
    /// Sends a request to one node, without retries and with a short timeout. An error is a message
    /// for the user.
    fn ask<'a>(&'a self, name: &'a str, request: Request) -> BoxFuture<'a, Result<Response, String>>;

    /// The node's address for clients, if it is known.
    fn address(&self, name: &str) -> Option<String>;
}

/// Combines the results of [`report_of`], by node name, and adds the followers' lag.
pub fn assemble(
    cluster: &dyn Nodes,
    reports: BTreeMap<String, Result<NodeReport, String>>,
) -> BoxFuture<'_, ClusterStatus> {
    Box::pin(async move {
        let best =
            reports.values().flatten().filter(|report| report.leader.is_some()).max_by_key(|report| report.status.term);
        // Only the leader's member list is certain to be current. A removed node may not even know
        // that it was removed.
        let by_leader = best.and_then(|report| reports.get(report.leader.as_ref()?)?.as_ref().ok());
        let has_certain_members = by_leader.is_some();
        let member_ids = match by_leader {
            Some(report) => member_ids([report]),
            None => member_ids(newest_lists(&reports)),
        };
        let cluster_id = reports.values().flatten().map(|report| report.cluster_id.clone()).next();
        let leader = best.and_then(|report| report.leader.clone());

        let mut nodes = node_statuses(cluster, reports);
        for node in nodes.values_mut() {
            let is_member = mark_member(node, member_ids.get(&node.name).copied());
            node.more.insert(NodeStatus::MEMBER.to_owned(), has_certain_members.then_some(NodeValue::Flag(is_member)));
        }

        if let Some(leader) = leader.as_ref().filter(|name| nodes.get(*name).is_some_and(|node| node.reachable)) {
            for (id, behind) in followers_of(cluster, leader).await {
                if let Some(node) = nodes.values_mut().find(|node| node.id == Some(id)) {
                    node.behind = Some(behind);
                }
            }
        }

        add_stop_reasons(cluster, &mut nodes).await;
        add_last_known_zones(&mut nodes);
        ClusterStatus { cluster_id, leader, nodes: nodes.into_values().collect() }
    })
}

/// The reports with the newest list of members: those of the nodes that have committed the most,
/// and among these have the longest log. A node that repairs its log reports no index, so its list
/// may be the newest too.
fn newest_lists(reports: &BTreeMap<String, Result<NodeReport, String>>) -> impl Iterator<Item = &NodeReport> {
    let progress = |report: &NodeReport| report.status.commit_index.map(|commit| (commit, report.status.last_index));
    let lists = reports.values().flatten().filter(|report| !report.members.is_empty());
    let newest = lists.clone().filter_map(progress).max();
    lists.filter(move |report| progress(report).is_none_or(|own| Some(own) == newest))
}

/// The id of the member of each name. If the reports disagree, the highest id is the newest.
fn member_ids<'a>(reports: impl IntoIterator<Item = &'a NodeReport>) -> BTreeMap<String, u64> {
    let mut ids = BTreeMap::new();
    for member in reports.into_iter().flat_map(|report| &report.members) {
        let id = ids.entry(member.name.clone()).or_insert(member.id);
        *id = member.id.max(*id);
    }
    ids
}

/// Compares `node` with the member of its name, and returns whether it is that member. A node that
/// its peers refuse cannot know that it is of no use to them, so its own `ok` is dropped.
fn mark_member(node: &mut NodeStatus, member_id: Option<u64>) -> bool {
    node.more.insert(NodeStatus::MEMBER_ID.to_owned(), member_id.map(NodeValue::Number));
    if !node.reachable {
        node.id = member_id.or(node.id);
    }

    let other_ids = node.id.zip(member_id).filter(|(id, member_id)| id != member_id);
    if let Some((id, member_id)) = other_ids {
        node.trouble = Some(format!("the node that answers has id {id}, but the member has id {member_id}"));
    }
    if node.trouble.is_some() && node.state == Some(NodeState::Ok) {
        node.state = None;
    }
    member_id.is_some() && other_ids.is_none()
}

/// The status of each node that was asked, or that any report lists as a member.
fn node_statuses(
    cluster: &dyn Nodes,
    reports: BTreeMap<String, Result<NodeReport, String>>,
) -> BTreeMap<String, NodeStatus> {
    let members: BTreeMap<_, _> = reports
        .values()
        .flatten()
        .flat_map(|report| &report.members)
        .map(|member| (member.name.clone(), member.clone()))
        .collect();
    let mut nodes: BTreeMap<String, NodeStatus> = BTreeMap::new();
    for (name, member) in &members {
        let mut status =
            NodeStatus::unreachable(name.clone(), member.address.clone().or_else(|| cluster.address(name)));
        status.id = Some(member.id);
        status.peer_address = member.peer_address.clone();
        nodes.insert(name.clone(), status);
    }

    for (name, report) in reports {
        let unreachable = || NodeStatus::unreachable(name.clone(), cluster.address(&name));
        let status = nodes.entry(name.clone()).or_insert_with(unreachable);
        match report {
            Ok(report) => *status = NodeStatus { reachable: true, ..report.status },
            Err(reason) => {
                status.more.insert(NodeStatus::UNREACHABLE_REASON.to_owned(), Some(NodeValue::Text(reason)));
            }
        }
    }
    nodes
}

/// Asks a node for its status report, for the damaged range of its log if any, and for the status
/// fields added in later versions.
///
/// # Errors
/// A message for the user that says why the node did not answer.
pub fn report_of<'a>(cluster: &'a dyn Nodes, name: &'a str) -> BoxFuture<'a, Result<NodeReport, String>> {
    Box::pin(async move {
        let mut report = match cluster.ask(name, Request::NodeStatus).await? {
            Response::NodeStatus(report) => report,
            Response::Failed(failure) => return Err(failure.message),
            other => return Err(Failure::unexpected(&other).message),
        };

        if matches!(report.status.state, Some(NodeState::Recovering | NodeState::Damaged))
            && let Ok(Response::Damage(range)) = cluster.ask(name, Request::Damage).await
        {
            report.status.recovering = range;
        }
        // A node under repair refuses `NodeValues`. Its `status.more` then stays empty.
        if let Ok(Response::NodeValues(values)) = cluster.ask(name, Request::NodeValues).await {
            report.status.more = values.status.into_iter().map(|(name, value)| (name, Some(value))).collect();
        }
        Ok(*report)
    })
}

/// Asks `leader` for the lag of each follower, by member id. Empty if the request fails.
async fn followers_of(cluster: &dyn Nodes, leader: &str) -> Vec<(u64, FollowerLag)> {
    match cluster.ask(leader, Request::Followers).await {
        Ok(Response::Followers(followers)) => followers,
        _ => Vec::new(),
    }
}

/// Sets the status field `trouble` of each unreachable node that has stopped permanently, to the
/// reason that the node gave its peers.
async fn add_stop_reasons(cluster: &dyn Nodes, nodes: &mut BTreeMap<String, NodeStatus>) {
    if nodes.values().all(|node| node.reachable) {
        return;
    }

    let reachable: Vec<String> = nodes.values().filter(|node| node.reachable).map(|node| node.name.clone()).collect();
    for name in reachable {
        let Ok(Response::Stopped(stopped)) = cluster.ask(&name, Request::Stopped).await else { continue };
        for (id, reason) in stopped {
            if let Some(node) = nodes.values_mut().find(|node| node.id == Some(id) && !node.reachable) {
                node.trouble = Some(reason);
            }
        }
    }
}

/// Gives each unreachable node the zone that it last reported to a peer.
fn add_last_known_zones(nodes: &mut BTreeMap<String, NodeStatus>) {
    let lists: Vec<NodeValue> = nodes.values().filter_map(|node| node.more.get(PEER_ZONES)?.clone()).collect();

    for list in lists {
        let NodeValue::Text(list) = list else { continue };
        for (name, zone) in list.split(' ').filter_map(|pair| pair.split_once('=')) {
            if let Some(node) = nodes.get_mut(name).filter(|node| !node.reachable) {
                node.more.insert(ZONE.to_owned(), Some(NodeValue::Text(zone.to_owned())));
            }
        }
    }
}
