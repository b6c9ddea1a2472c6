//! The status of all members, collected by this node over its connections to its peers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use graven_net::cluster_status::{Nodes, assemble, report_of};
use graven_net::server::{Caller, ask_node};
use graven_net::tls::Role;
use graven_protocol::{ClusterStatus, NodeStatus, Request, Response};
use graven_raft::NodeId;
use graven_replica::membership::{Member, Members};

use super::fields::FIELDS;
use crate::context::{NodeContext, ReplicatedLog};
use crate::service::requests;

const NODE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn collect(context: &Arc<NodeContext>) -> ClusterStatus {
    let peers = &Peers { context, members: context.log.members.borrow().clone() };
    let asked =
        peers.members.present().map(|member| async { (member.name.clone(), report_of(peers, &member.name).await) });
    let reports = join_all(asked.collect::<Vec<_>>()).await;
    let mut status = assemble(peers, reports.into_iter().collect()).await;
    // Omit members that only other nodes know: this node has not asked them for their status.
    status.nodes.retain(|node| peers.named(&node.name).is_some());
    for node in &mut status.nodes {
        // Missing fields become `null`, so that the JSON has the same keys for every node.
        for name in FIELDS.iter().map(|field| field.name).chain([NodeStatus::UNREACHABLE_REASON]) {
            node.more.entry(name.to_owned()).or_default();
        }
    }
    ClusterStatus { cluster_id: Some(format!("{:032x}", context.local.identity.cluster)), ..status }
}

/// Sends a read-only request to the member `id`, which may be this node.
pub(crate) async fn ask_member(context: &Arc<NodeContext>, id: u64, request: Request) -> Result<Response, String> {
    if id == context.local.identity.node {
        let caller = Caller::new(context.local.config.name.as_str(), Role::Read);
        let answered = requests::answer(context, &caller, request).await;
        return Ok(answered.unwrap_or_else(|refused| Response::Failed(refused.into())));
    }
    ask_other_member(&context.log, id, request).await
}

/// Sends a read-only request to the member `id`, which must not be this node.
pub(crate) async fn ask_other_member(log: &ReplicatedLog, id: u64, request: Request) -> Result<Response, String> {
    let caller = Caller::new(log.local.config.name.as_str(), Role::Read);
    let streams = log.peer_streams.get().ok_or("the endpoint for peers is not open yet")?;
    let limit = NODE_TIMEOUT + 4 * log.peer_status.longest_round_trip();
    let answer = tokio::time::timeout(limit, ask_node(streams, NodeId(id), &caller, &request)).await;
    answer.unwrap_or_else(|_| Err(format!("no answer within {} s", limit.as_secs())))
}

struct Peers<'a> {
    context: &'a Arc<NodeContext>,
    members: Members,
}

impl Peers<'_> {
    fn named(&self, name: &str) -> Option<&Member> {
        self.members.present().find(|member| member.name == name)
    }
}

impl Nodes for Peers<'_> {
    fn ask<'a>(&'a self, name: &'a str, request: Request) -> BoxFuture<'a, Result<Response, String>> {
        Box::pin(async move {
            let id = self.named(name).ok_or_else(|| format!("{name} is not a member"))?.id;
            ask_member(self.context, id, request).await.map_err(|reason| {
                tracing::debug!(node = id, "no status: {reason}");
                // Prefer the peer transport's error, which says why the peer is unreachable.
                let known = self.context.log.peer_status.read().unreachable.remove(&id);
                known.unwrap_or_else(|| format!("{} received no answer", self.context.local.config.name))
            })
        })
    }

    fn address(&self, name: &str) -> Option<String> {
        self.named(name).map(|member| member.client_address.clone())
    }
}
