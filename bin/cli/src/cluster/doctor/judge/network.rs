//! Findings about zones, and about the paths between the nodes.

use std::collections::{BTreeMap, BTreeSet};

use graven_net::client::{MemberRole, NodeStatus};
use graven_node::internals::{COMMIT_PROBLEM, ROUND_TRIP_MS};
use graven_protocol::NodeValue;
use graven_protocol::zones::{LEADER_ZONES, ZONE};

use super::super::facts::ClusterFacts;
use super::slow_disks::SlowDisks;
use super::{Findings, Level};
use crate::cluster::status::text_of;

pub(super) fn judge(cluster: &ClusterFacts, found: &mut Findings) {
    for node in &cluster.status.nodes {
        if let Some(problem) = text_of(node, COMMIT_PROBLEM) {
            cannot_commit(node, problem, &cluster.status.nodes, found);
        }

        if let Some(Some(NodeValue::Number(ms @ LONG_ROUND_TRIP_MS..))) = node.more.get(ROUND_TRIP_MS) {
            let what = format!("its round trip to the leader takes {ms} ms, and up to 600 ms are supported");
            let advice = "look for an overloaded link or host, or move the node nearer to the others";
            found.add(Level::Warning, "round_trip", Some(&node.name), what, advice);
        }
    }

    let Some(members) = &cluster.members else { return };
    let is_voter = |node: &&NodeStatus| {
        members.members.iter().any(|member| member.name == node.name && member.role != MemberRole::Learner)
    };
    let voters: Vec<&NodeStatus> = cluster.status.nodes.iter().filter(is_voter).collect();
    zone_majority(&voters, found);
    leader_zones(&voters, found);
}

fn cannot_commit(leader: &NodeStatus, problem: &str, nodes: &[NodeStatus], found: &mut Findings) {
    let mut what = problem.to_owned();
    let mut advice =
        "check these nodes and their links; see \"When commits stall\" in docs/install/regions.md".to_owned();
    if let Some(disks) = SlowDisks::of(nodes) {
        what += &disks.describe();
        advice = format!("check the slow disks (dmesg, iostat), then {advice}");
    }
    found.add(Level::Error, "cannot_commit", Some(&leader.name), what, advice);
}

fn zone_majority(voters: &[&NodeStatus], found: &mut Findings) {
    let mut zones = BTreeMap::<&str, usize>::new();
    for zone in voters.iter().filter_map(|voter| text_of(voter, ZONE)) {
        *zones.entry(zone).or_default() += 1;
    }
    if zones.len() < 2 {
        return;
    }

    let all = voters.len();
    for (zone, count) in zones.into_iter().filter(|(_, count)| 2 * count >= all) {
        let what = format!("the zone {zone} has {count} of {all} voters, so its loss would end the majority");
        let advice = "spread the voters over three zones, each with less than half of them";
        found.add(Level::Warning, "zone_majority", None, what, advice);
    }
}

fn leader_zones(voters: &[&NodeStatus], found: &mut Findings) {
    let reachable = voters.iter().filter(|voter| voter.reachable);
    let settings: BTreeSet<Option<&str>> = reachable.map(|voter| text_of(voter, LEADER_ZONES)).collect();
    if settings.len() > 1 {
        let what = "the nodes have different raft.leader_zones, and only the leader's setting counts";
        return found.add(Level::Warning, "leader_zones", None, what, "give all of them the same setting");
    }

    let Some(Some(zones)) = settings.first() else { return };
    let may_be_there = |voter: &&NodeStatus| match text_of(voter, ZONE) {
        Some(zone) => zones.split(' ').any(|preferred| preferred == zone),
        None => !voter.reachable,
    };
    if !voters.iter().any(may_be_there) {
        let what = format!("no voter is in raft.leader_zones ({zones})");
        found.add(Level::Warning, "leader_zones", None, what, "correct that setting, or the nodes' `zone`");
    }
}

/// The round-trip time that causes a warning: the longest that graven supports, plus a margin for
/// queueing.
const LONG_ROUND_TRIP_MS: u64 = 1000;
