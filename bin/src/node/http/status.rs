//! `/v1/status`: the output of `graven status --json`, collected by this node, and the caller's
//! rights. `/`: a page that shows them, and the data that the caller may read.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use graven_net::server::{Caller, ask_node};
use graven_net::tls::Role;
use graven_protocol::{ClusterStatus, FollowerLag, NodeReport, NodeStatus, NodeValue, Request, Response as Answer};
use graven_raft::NodeId;
use graven_replica::membership::Member;
use hyper::Response;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::HttpPort;
use super::body::{Body, full, json_response};
use crate::node::context::NodeContext;
use crate::node::service::status_fields::FIELDS;
use crate::node::service::{Admitted, own_report, own_values};

const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the collected cluster status is cached. This bounds the load on the nodes, however many
/// status pages are open.
const FRESH: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Answered<'a> {
    /// The node that collected the status.
    node: &'a str,
    #[serde(flatten)]
    status: ClusterStatus,
}

pub(super) async fn answer(port: &HttpPort, by: &Admitted) -> Response<Body> {
    let node = &by.node;
    let ask = async {
        let status = Answered { node: &node.config.name, status: cluster_status(node).await };
        Arc::<str>::from(serde_json::to_string(&status).unwrap_or_default())
    };
    let text = port.last_status.get((), FRESH, ask).await;
    // All callers share the cached object, so the caller is appended to a copy of it.
    let Caller { name, role, scope } = &by.caller;
    let caller = json!({"name": &**name, "role": role.as_str(), "scope": scope.as_deref()});
    json_response(&format!("{},\"caller\":{caller}}}", text.strip_suffix('}').unwrap_or(&text)))
}

/// Collects the status of all members, including this node.
async fn cluster_status(node: &Arc<NodeContext>) -> ClusterStatus {
    let members = node.members.borrow().clone();
    let mut asked = JoinSet::new();
    for member in members.present().cloned() {
        let node = Arc::clone(node);
        asked.spawn(async move { status_of(&node, member).await });
    }
    let mut nodes: BTreeMap<String, NodeStatus> = BTreeMap::new();
    let mut leader = None::<(u64, String)>;
    let mut lags = Vec::new();
    while let Some(Ok((status, leads, lag))) = asked.join_next().await {
        let term = status.term.unwrap_or_default();
        if let Some(name) = leads.filter(|_| leader.as_ref().is_none_or(|(newest, _)| term > *newest)) {
            leader = Some((term, name));
        }
        lags.extend(lag.into_iter().map(|(id, lag)| (term, id, lag)));
        nodes.insert(status.name.clone(), status);
    }
    lags.sort_by_key(|(term, ..)| *term);
    for (_, id, lag) in lags {
        for node in nodes.values_mut().filter(|node| node.id == Some(id)) {
            node.behind = Some(lag);
        }
    }
    for node in nodes.values_mut() {
        // Fills in missing status fields as `null`, so that the JSON has the same keys for every
        // node.
        for name in FIELDS.iter().map(|field| field.name).chain([NodeStatus::UNREACHABLE_REASON]) {
            node.more.entry(name.to_owned()).or_default();
        }
    }
    let cluster_id = Some(format!("{:032x}", node.identity.cluster));
    ClusterStatus { cluster_id, leader: leader.map(|(_, name)| name), nodes: nodes.into_values().collect() }
}

/// Asks one member for its status. Also returns whom it considers the leader and, if it leads, the
/// lag of its followers.
async fn status_of(node: &Arc<NodeContext>, member: Member) -> (NodeStatus, Option<String>, Vec<(u64, FollowerLag)>) {
    let is_self = member.id == node.identity.node;
    let report = if is_self { Ok(own_report(node)) } else { ask(node, member.id, Request::NodeStatus).await };
    let mut status = match report {
        Ok(Answer::NodeStatus(report)) => {
            let NodeReport { status, leader, .. } = *report;
            let mut status = NodeStatus { reachable: true, ..status };
            let values = if is_self { Ok(own_values(node)) } else { ask(node, member.id, Request::NodeValues).await };
            if let Ok(Answer::NodeValues(values)) = values {
                status.more = values.status.into_iter().map(|(name, value)| (name, Some(value))).collect();
            }
            let lag = match ask_lag(node, member.id, is_self).await {
                Ok(Answer::Followers(lag)) => lag,
                _ => Vec::new(),
            };
            status.more.insert(NodeStatus::MEMBER.to_owned(), Some(NodeValue::Flag(true)));
            return (status, leader, lag);
        }
        Ok(_) => NodeStatus::unreachable(member.name, Some(member.client_address)),
        Err(reason) => {
            let mut status = NodeStatus::unreachable(member.name, Some(member.client_address));
            tracing::debug!(node = member.id, "no status: {reason}");
            let known = node.peer_status.read().unreachable.get(&member.id).cloned();
            let reason = known.unwrap_or_else(|| format!("{} received no answer", node.config.name));
            status.more.insert(NodeStatus::UNREACHABLE_REASON.to_owned(), Some(NodeValue::Text(reason)));
            status
        }
    };
    (status.id, status.peer_address) = (Some(member.id), Some(member.peer_address));
    status.trouble = node.peer_status.read().stopped.get(&member.id).cloned();
    status.more.insert(NodeStatus::MEMBER.to_owned(), Some(NodeValue::Flag(true)));
    (status, None, Vec::new())
}

async fn ask_lag(node: &NodeContext, id: u64, is_self: bool) -> Result<Answer, String> {
    if is_self {
        return Ok(Answer::Followers(node.peer_status.read().followers));
    }
    ask(node, id, Request::Followers).await
}

async fn ask(node: &NodeContext, id: u64, request: Request) -> Result<Answer, String> {
    let streams = node.peer_streams.get().ok_or("the endpoint for peers is not open yet")?;
    let caller = Caller::new(node.config.name.as_str(), Role::Read);
    let answer = timeout(NODE_TIMEOUT, ask_node(streams, NodeId(id), &caller, &request)).await;
    answer.unwrap_or_else(|_| Err(format!("no answer within {} s", NODE_TIMEOUT.as_secs())))
}

/// The status page: a single document, whose `Content-Security-Policy` allows no other script or
/// style, and no assignment of text as HTML.
pub(super) fn page() -> Response<Body> {
    static PAGE: OnceLock<(String, HeaderValue)> = OnceLock::new();
    let (page, policy) = PAGE.get_or_init(|| {
        let hash = |text: &str| STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()));
        let policy = format!(
            "default-src 'none'; connect-src 'self'; img-src data:; script-src 'sha256-{}'; style-src 'sha256-{}'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
            hash(SCRIPT),
            hash(STYLE)
        );
        let page = MARKUP.replacen("<style>", &format!("<style>{STYLE}"), 1);
        let page = page.replacen("<script>", &format!("<script>{SCRIPT}"), 1);
        (page, HeaderValue::from_str(&policy).unwrap_or(HeaderValue::from_static("default-src 'none'")))
    });
    let mut response = Response::new(full(page.as_str()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, policy.clone());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response
}

const MARKUP: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = concat!(
    include_str!("page.base.js"),
    include_str!("page.cluster.js"),
    include_str!("page.lists.js"),
    include_str!("page.records.js"),
    include_str!("page.main.js"),
);
