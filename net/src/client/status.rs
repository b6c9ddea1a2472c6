//! Status reports of nodes: state, counters, health and lag.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use graven_protocol::{
    ClusterStatus, FollowerLag, NodeHealth, NodeReport, NodeState, NodeStats, NodeStatus, NodeValue, NodeValues,
    Request, Response, StageTimes,
};
use tokio::task::JoinSet;

use super::{Client, Inner, RequestError, unexpected};

impl Client {
    /// Asks all nodes for their status. A node that does not answer within a second is listed as
    /// unreachable, with the reason.
    pub async fn status(&self) -> ClusterStatus {
        let mut reports: BTreeMap<String, Result<NodeReport, String>> = BTreeMap::new();
        // Two rounds. The second asks the members that the first one discovered, and retries
        // unreachable nodes at their alternative address.
        for _ in 0..2 {
            let mut asked = JoinSet::new();
            let may_answer = |name: &String| match reports.get(name) {
                Some(Ok(_)) => false,
                Some(Err(_)) => self.inner.pool.addresses(name).len() > 1,
                None => true,
            };
            for name in self.nodes().into_iter().filter(may_answer) {
                let inner = self.inner.clone();
                asked.spawn(async move { (inner.report_of(&name).await, name) });
            }
            while let Some(answer) = asked.join_next().await {
                let Ok((report, name)) = answer else { continue };
                reports.insert(name, report);
            }
        }
        let known = |name: &str| self.inner.pool.address(name);
        let best =
            reports.values().flatten().filter(|report| report.leader.is_some()).max_by_key(|report| report.status.term);
        // Only the leader certainly knows the current members. A removed node may not even know of
        // its removal.
        let by_leader = best.and_then(|report| reports.get(report.leader.as_ref()?)?.as_ref().ok());
        let is_member: Option<BTreeSet<String>> =
            by_leader.map(|report| report.members.iter().map(|member| member.name.clone()).collect());
        let cluster_id = reports.values().flatten().map(|report| report.cluster_id.clone()).next();
        let leader = best.and_then(|report| report.leader.clone());
        let members: BTreeMap<_, _> = reports
            .values()
            .flatten()
            .flat_map(|report| &report.members)
            .map(|member| (member.name.clone(), member.clone()))
            .collect();
        let mut nodes: BTreeMap<String, NodeStatus> = BTreeMap::new();
        for (name, member) in &members {
            let mut status = NodeStatus::unreachable(name.clone(), member.address.clone().or_else(|| known(name)));
            (status.id, status.peer_address) = (Some(member.id), member.peer_address.clone());
            nodes.insert(name.clone(), status);
        }
        for (name, report) in reports {
            let unreachable = || NodeStatus::unreachable(name.clone(), known(&name));
            let status = nodes.entry(name.clone()).or_insert_with(unreachable);
            match report {
                Ok(report) => *status = NodeStatus { reachable: true, ..report.status },
                Err(reason) => {
                    _ = status.more.insert(NodeStatus::UNREACHABLE_REASON.to_owned(), Some(NodeValue::Text(reason)))
                }
            }
        }
        for node in nodes.values_mut() {
            let is_member = is_member.as_ref().map(|members| NodeValue::Flag(members.contains(&node.name)));
            node.more.insert(NodeStatus::MEMBER.to_owned(), is_member);
        }
        if let Some(leader) = &leader {
            for (id, behind) in self.inner.followers_of(leader).await {
                if let Some(node) = nodes.values_mut().find(|node| node.id == Some(id)) {
                    node.behind = Some(behind);
                }
            }
        }
        self.inner.add_stop_reasons(&mut nodes).await;
        ClusterStatus { cluster_id, leader, nodes: nodes.into_values().collect() }
    }

    /// The status that `node` reports about itself, and the members and the leader that it knows.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_report(&self, node: &str) -> Result<NodeReport, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeStatus).await? {
            Response::NodeStatus(report) => Ok(*report),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The metrics of `node` and its newer status fields, as pairs of name and value.
    ///
    /// # Errors
    /// `usage` for an unknown node, and from a node of an earlier version; `unavailable` or
    /// `timeout`.
    pub async fn node_values(&self, node: &str) -> Result<NodeValues, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeValues).await? {
            Response::NodeValues(values) => Ok(values),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The counters of `node` since its process started: CPU time, syncs, appends and others.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_stats(&self, node: &str) -> Result<NodeStats, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeStats).await? {
            Response::NodeStats(stats) => Ok(stats),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Latency histograms for the stages of an append on one node, since it started.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`; a node of an earlier version may
    /// refuse.
    pub async fn node_stages(&self, node: &str) -> Result<StageTimes, RequestError> {
        match self.inner.ask(Some(node), &Request::StageTimes).await? {
            Response::StageTimes(times) => Ok(times),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The health of one node: facts about its disk, clock, sockets and peers.
    ///
    /// # Errors
    /// `usage` for an unknown node; `unavailable` or `timeout`.
    pub async fn node_health(&self, node: &str) -> Result<NodeHealth, RequestError> {
        match self.inner.ask(Some(node), &Request::NodeHealth).await? {
            Response::NodeHealth(health) => Ok(*health),
            other => Err(unexpected(&other).into()),
        }
    }
}

impl Inner {
    /// Sends a request to one node, without retries and with a timeout of [`STATUS_TIMEOUT`].
    ///
    /// # Errors
    /// A message for the user that says why the node did not answer.
    async fn ask_briefly(&self, node: &str, request: Request) -> Result<Response, String> {
        let ask = async {
            let link = self.pool.link_to(node).await.map_err(|failure| failure.message)?;
            link.unary(&request).await
        };
        let at = || self.pool.addresses(node).join(" or ");
        let silent = || format!("node {node} does not answer within {} s at {}", STATUS_TIMEOUT.as_secs(), at());
        tokio::time::timeout(STATUS_TIMEOUT, ask).await.unwrap_or_else(|_| Err(silent()))
    }

    async fn report_of(&self, name: &str) -> Result<NodeReport, String> {
        let mut report = match self.ask_briefly(name, Request::NodeStatus).await? {
            Response::NodeStatus(report) => report,
            Response::Failed(failure) => return Err(failure.message),
            other => return Err(unexpected(&other).message),
        };
        self.pool.discover_members(&report);
        if matches!(report.status.state, Some(NodeState::Recovering | NodeState::Damaged))
            && let Ok(Response::Damage(range)) = self.ask_briefly(name, Request::Damage).await
        {
            report.status.recovering = range;
        }
        // Nodes of earlier versions refuse `NodeValues`. Their `status.more` then stays empty.
        if let Ok(Response::NodeValues(values)) = self.ask_briefly(name, Request::NodeValues).await {
            report.status.more = values.status.into_iter().map(|(name, value)| (name, Some(value))).collect();
        }
        Ok(*report)
    }

    /// Asks `leader` for the lag of each follower, by member id. Empty if the request fails.
    async fn followers_of(&self, leader: &str) -> Vec<(u64, FollowerLag)> {
        match self.ask_briefly(leader, Request::Followers).await {
            Ok(Response::Followers(followers)) => followers,
            _ => Vec::new(),
        }
    }

    /// Sets `trouble` for each unreachable node that told its peers why it stopped permanently.
    async fn add_stop_reasons(&self, nodes: &mut BTreeMap<String, NodeStatus>) {
        if nodes.values().all(|node| node.reachable) {
            return;
        }
        let reachable: Vec<String> = nodes.values().filter(|it| it.reachable).map(|it| it.name.clone()).collect();
        for name in reachable {
            let Ok(Response::Stopped(stopped)) = self.ask_briefly(&name, Request::Stopped).await else { continue };
            for (id, reason) in stopped {
                if let Some(node) = nodes.values_mut().find(|node| node.id == Some(id) && !node.reachable) {
                    node.trouble = Some(reason);
                }
            }
        }
    }
}

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
