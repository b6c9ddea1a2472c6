//! `graven status`: shows the state of every node.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use graven_net::client::{Client, RequestError};
use graven_node::certificate::RENEW;
use graven_node::internals::{
    CERTIFICATE_WARNING, COMMIT_PROBLEM, FIRST_CERTIFICATE_EXPIRES, MACHINE_PROBLEM, MACHINE_STATE, STATUS_FIELDS,
    StatusField, TRANSACTION_FIELDS,
};
use graven_protocol::work::{CursorInfo, DescribeCursors, MostLagging};
use graven_protocol::zones::ZONE;
use graven_protocol::{ClusterStatus, FollowerLag, NodeState, NodeStatus, NodeValue};
use serde::Serialize;
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::standing::Standing;
use crate::Global;
use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{self, Out, human_size};

/// Show the leader and the state of every node
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven status --json | jq .leader\n\nExits with 0 when there is a leader, else with 3."
)]
pub(crate) struct Status {
    /// Refresh every second, until a signal
    #[arg(short, long)]
    watch: bool,
}

/// Maximum wait for a node: `status` must be quick even if nodes hang.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const WATCH_EVERY: Duration = Duration::from_secs(1);

impl Status {
    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        context::block_on(global, async {
            if self.watch {
                return watch(global).await.map(|()| ExitCode::SUCCESS);
            }
            let mut client = None;
            let status = cluster_status(global, &mut client).await?;
            let cursors = match client.filter(|_| status.leader.is_some()) {
                Some(client) => lagging_cursors(&client, CURSORS_SHOWN).await,
                None => Vec::new(),
            };
            out::despite_closed(show(&mut Out::stdout()?, &status, &cursors, global))?;
            Ok(match status.leader {
                Some(_) => ExitCode::SUCCESS,
                None => ErrorCode::Unavailable.exit_code().into(),
            })
        })
    }
}

async fn watch(global: &Global) -> CliResult {
    use std::io::IsTerminal;
    let mut signals = Signals::install()?;
    let mut out = Out::stdout()?;
    let closed = out.watch();
    let clear = std::io::stdout().is_terminal() && !global.json;
    let mut client = None;

    loop {
        tokio::select! {
            status = cluster_status(global, &mut client) => {
                let status = status?;
                if clear {
                    out.buffer().extend_from_slice(b"\x1b[H\x1b[2J");
                }
                show(&mut out, &status, &[], global)?;
            }
            () = signals.recv() => return Ok(()),
        }
        tokio::select! {
            () = tokio::time::sleep(WATCH_EVERY) => {}
            () = signals.recv() => return Ok(()),
            () = out::closed(closed.as_ref()) => return Err(Failure::StdoutClosed),
        }
    }
}

/// Queries the status of all nodes. Connects first if `client` is `None`. If no node answers, all
/// are reported as unreachable.
pub(crate) async fn cluster_status(global: &Global, client: &mut Option<Client>) -> CliResult<ClusterStatus> {
    let mut status = reported_status(global, client).await?;
    for node in &mut status.nodes {
        only_known(node, STATUS_FIELDS);
    }
    Ok(status)
}

/// Makes a node's extra status fields independent of its version: adds missing known fields as
/// `null`, and removes unknown fields. The known fields are `fields`, plus the fields that the
/// client library sets.
fn only_known(node: &mut NodeStatus, fields: &[StatusField]) {
    let mut reported = std::mem::take(&mut node.more);
    let of_client = [NodeStatus::MEMBER, NodeStatus::MEMBER_ID, NodeStatus::UNREACHABLE_REASON];
    let names = fields.iter().map(|field| field.name).chain(of_client);
    node.more = names.map(|name| (name.to_owned(), reported.remove(name).flatten())).collect();
}

pub(crate) fn text_of<'a>(node: &'a NodeStatus, field: &str) -> Option<&'a str> {
    match node.more.get(field)? {
        Some(NodeValue::Text(text)) => Some(text),
        _ => None,
    }
}

pub(crate) fn number_of(node: &NodeStatus, field: &str) -> Option<u64> {
    match node.more.get(field)? {
        Some(NodeValue::Number(number)) => Some(*number),
        _ => None,
    }
}

/// The status field with the peers that the node cannot reach, and the reasons.
pub(crate) const UNREACHABLE_PEERS: &str = "unreachable_peers";
/// The status field for a problem of the node's certificate other than its expiry.
pub(crate) const CERTIFICATE_PROBLEM: &str = "certificate_problem";

async fn reported_status(global: &Global, client: &mut Option<Client>) -> CliResult<ClusterStatus> {
    if let Some(client) = client {
        return Ok(client.status().await);
    }

    let mut config = context::client_config(global)?;
    context::resolve_endpoints(&config).await;
    config.timeout = config.timeout.min(NODE_TIMEOUT);
    match Client::connect_over_quic(config.clone()).await.map_err(Failure::from) {
        Ok(connected) => Ok(client.insert(connected).status().await),
        // No node answered. A client that connects lazily still returns a status, with the reason
        // why each node is unreachable.
        Err(Failure::Error(error)) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
            Ok(Client::lazy(config)?.status().await)
        }
        Err(failure) => Err(failure),
    }
}

/// Up to `count` stream cursors with the largest lag. Empty if none lags, or if the leader does not
/// answer.
pub(crate) async fn lagging_cursors(client: &Client, count: u16) -> Vec<CursorInfo> {
    let ask = async {
        match client.run(&MostLagging(count)).await.map_err(RequestError::into_failure) {
            Err(failure) if failure.is_node_too_old() => Some(client.run(&DescribeCursors::Lagging).await.ok()?.0),
            answer => answer.ok(),
        }
    };
    let cursors = tokio::time::timeout(CURSORS_TIMEOUT, ask).await.ok().flatten().unwrap_or_default();
    cursors.into_iter().filter(|cursor| cursor.lag > 0).take(count.into()).collect()
}

/// Timeout for listing the lagging cursors. Enough for a linearizable read at a round-trip time of
/// 600 ms.
const CURSORS_TIMEOUT: Duration = Duration::from_secs(2);
const CURSORS_SHOWN: u16 = 5;

#[derive(serde::Serialize)]
struct JsonStatus<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    cursors: &'a [CursorInfo],
}

fn show(out: &mut Out, status: &ClusterStatus, cursors: &[CursorInfo], global: &Global) -> CliResult {
    if global.json {
        return out.json(&JsonStatus { status, cursors });
    }

    let id = status.cluster_id.as_deref().unwrap_or("unknown");
    let leader = status.leader.as_deref().unwrap_or("none");
    let warnings = warnings(status, leader);
    let cursors =
        if cursors.is_empty() { String::new() } else { format!("\n{}", crate::records::cursors::table(cursors)) };
    out.text(&format!("cluster {id}, leader {leader}\n{}{warnings}{cursors}", table(status, STATUS_FIELDS)))
}

/// The warnings and notes below the table of nodes, one per line.
fn warnings(status: &ClusterStatus, leader: &str) -> String {
    let nodes = &status.nodes;
    let now = OffsetDateTime::now_utc();
    let node_checks = [
        commit_problem,
        machine_problem,
        unreachable_peers,
        certificate_problem,
        stopped,
        disk_stalled,
        falling_behind,
        lacks_archive,
        crate::recovery::bucket::needs_bucket,
    ];
    let warnings = nodes.iter().filter_map(|node| standing(node, status));
    let warnings = warnings.chain(node_checks.into_iter().flat_map(|check| nodes.iter().filter_map(check)));
    let warnings = warnings.chain(nodes.iter().filter_map(|node| certificate_expires(node, now)));
    let warnings = warnings.chain(open_transactions(status).map(|(what, _)| what));
    let warnings = warnings.chain(zones(nodes));

    let leader_status = nodes.iter().find(|node| node.name == leader);
    let warnings = warnings.chain(leader_status.and_then(crate::cluster::space::problem));
    let warnings = warnings.chain(leader_status.and_then(crate::retention::archive::describe));
    let warnings = warnings.chain(leader_status.and_then(crate::cluster::space::describe_reach));
    let warnings = warnings.chain(crate::recovery::bucket::Uploads::of(status).map(|uploads| uploads.line()));
    warnings.map(|warning| warning + "\n").collect()
}

/// Explains why a node does not count as a member. `None` if it does, or if another warning covers
/// it.
fn standing(node: &NodeStatus, cluster: &ClusterStatus) -> Option<String> {
    let name = &node.name;
    match Standing::of(node, cluster) {
        Standing::NoMember => {
            let next = if node.reachable {
                "stop it if it was removed, else `graven member add` or `replace` adds it"
            } else {
                "if it was removed, take it out of the endpoints of the client's file"
            };
            Some(format!("{name} is no member of the cluster; {next}"))
        }
        Standing::Unreachable if node.trouble.is_none() => {
            text_of(node, NodeStatus::UNREACHABLE_REASON).map(str::to_owned)
        }
        Standing::Connecting => Some(format!(
            "{name} has not heard from the leader, which takes a moment after its start; stop no other node meanwhile, \
             and run `graven doctor` if it lasts"
        )),
        other => {
            let remedy = other.remedy(name, cluster)?;
            Some(format!("the other nodes refuse {name}: {}; {remedy}", node.trouble.as_ref()?))
        }
    }
}

fn unreachable_peers(node: &NodeStatus) -> Option<String> {
    Some(format!("{} does not reach {}", node.name, text_of(node, UNREACHABLE_PEERS)?))
}

fn commit_problem(node: &NodeStatus) -> Option<String> {
    text_of(node, COMMIT_PROBLEM).map(str::to_owned)
}

fn machine_problem(node: &NodeStatus) -> Option<String> {
    Some(format!("{}: {}", node.name, text_of(node, MACHINE_PROBLEM)?))
}

/// Lists the zones of the nodes that have one.
fn zones(nodes: &[NodeStatus]) -> Option<String> {
    let describe = |node: &NodeStatus| Some(format!("{} in {}", node.name, text_of(node, ZONE)?));
    let zones: Vec<String> = nodes.iter().filter_map(describe).collect();
    (!zones.is_empty()).then(|| format!("zones: {}", zones.join(", ")))
}

fn certificate_problem(node: &NodeStatus) -> Option<String> {
    text_of(node, CERTIFICATE_PROBLEM).map(str::to_owned)
}

/// Warns of a node that cannot serve all archived records.
pub(crate) fn lacks_archive(node: &NodeStatus) -> Option<String> {
    let Some(Some(NodeValue::Number(files @ 1..))) = node.more.get(graven_node::internals::ARCHIVE_MISSING_FILES)
    else {
        return None;
    };
    Some(format!("{} lacks files of the archive ({files}), and asks the other nodes for them", node.name))
}

/// Describes the Kafka transactions that are open at the leader, if there are any. Also returns the
/// age of the oldest transaction in milliseconds.
pub(crate) fn open_transactions(status: &ClusterStatus) -> Option<(String, u64)> {
    let leader = status.nodes.iter().find(|node| Some(&node.name) == status.leader.as_ref())?;
    let [count, oldest_ms, bytes, offset] = TRANSACTION_FIELDS.map(|field| match leader.more.get(field) {
        Some(Some(NodeValue::Number(number))) => Some(*number),
        _ => None,
    });
    let count = count.filter(|count| *count > 0)?;
    let oldest_ms = oldest_ms?;

    let mut what = format!("open Kafka transactions: {count}, the oldest for {} s", oldest_ms / 1000);
    if let Some((bytes, offset)) = bytes.zip(offset) {
        what += &format!("; they have staged {}, and keep the log on disk from offset {offset} on", human_size(bytes));
    }
    Some((what, oldest_ms))
}

/// Warns of a node that has stopped and must not start again.
fn stopped(node: &NodeStatus) -> Option<String> {
    let why = node.trouble.as_ref().filter(|_| !node.reachable)?;
    Some(format!("{} has stopped for good: {why}; see \"Divergence\" in docs/operate/operations.md", node.name))
}

fn disk_stalled(node: &NodeStatus) -> Option<String> {
    let stalled = node.disk_stalled_ms.filter(|ms| *ms >= DISK_STALLED_MS)?;
    let waits = human_time(stalled);
    Some(format!("disk of {} has not finished a write for {waits}; check it before the node stops", node.name))
}

/// A disk write that is pending for this long causes a warning. By default, a leader may transfer
/// its leadership after the same time.
const DISK_STALLED_MS: u64 = 1000;

fn falling_behind(node: &NodeStatus) -> Option<String> {
    // Skip a node that is down, because its lag is expected to grow.
    let how = node.behind.as_ref().filter(|_| node.reachable).and_then(describe_lag)?;
    Some(format!("{} keeps falling behind: {how}; `graven doctor` says what to check", node.name))
}

/// Describes the lag of a follower that keeps falling behind. `None` for other followers.
pub(crate) fn describe_lag(behind: &FollowerLag) -> Option<String> {
    let FollowerLag { lag_entries, checkpoints, growing_ms } = *behind;
    behind.keeps_falling().then(|| {
        let grows =
            if growing_ms > 0 { format!(", more and more for {}", human_time(growing_ms)) } else { String::new() };
        format!("it lacks {lag_entries} entries{grows}, and this leader has offered it {checkpoints} checkpoints")
    })
}

/// Warns of a certificate that expires soon. `--json` reports all expiry dates.
fn certificate_expires(node: &NodeStatus, now: OffsetDateTime) -> Option<String> {
    if text_of(node, FIRST_CERTIFICATE_EXPIRES).is_some() {
        return text_of(node, CERTIFICATE_WARNING).map(|warning| format!("{warning}; {RENEW}"));
    }
    let expires = node.certificate_expires.as_ref()?;
    let left = OffsetDateTime::parse(expires, &Rfc3339).ok()? - now;
    (left < EXPIRES_SOON).then(|| {
        let name = &node.name;
        let next = format!("create another with `graven certs renew {name} --dir DIR`");
        format!("certificate of {name} expires {expires}; {next}")
    })
}

/// A certificate causes a warning this long before it expires. Applies only to nodes under repair,
/// which do not report an approaching expiry themselves.
const EXPIRES_SOON: time::Duration = time::Duration::days(30);

fn table(cluster: &ClusterStatus, fields: &[StatusField]) -> String {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let number = |value: Option<u64>| or_dash(value.map(|value| value.to_string()));
    let size = |value: Option<u64>| or_dash(value.map(human_size));
    let shown = || fields.iter().filter_map(|field| Some((field.name, field.heading?)));

    let rows = cluster.nodes.iter().map(|node| {
        let more = shown().map(|(name, _)| or_dash(node.more.get(name).and_then(Option::as_ref).map(plain)));
        let row = [
            node.name.clone(),
            word(&node.role),
            state(node, cluster),
            number(node.term),
            number(node.commit_index),
            number(node.durable_index),
            or_dash(node.first_offset.zip(node.next_offset).map(|(first, next)| format!("{first}..{next}"))),
            size(node.bytes),
            size(node.disk_free_bytes),
            or_dash(node.uptime_ms.map(human_time)),
            or_dash(node.address.clone()),
        ];
        row.into_iter().chain(more).collect::<Vec<_>>()
    });

    let head = ["NAME", "ROLE", "STATE", "TERM", "COMMIT", "DURABLE", "OFFSETS", "SIZE", "FREE", "UP", "CLIENTS"];
    let head: Vec<&str> = head.into_iter().chain(shown().map(|(_, heading)| heading)).collect();
    out::table(&head, 3..=9, rows)
}

/// The column STATE. Only a node that counts towards a majority is `ok`.
fn state(node: &NodeStatus, cluster: &ClusterStatus) -> String {
    let has_own_fault = node.state.is_some_and(|state| state != NodeState::Ok);
    let fault = Standing::of(node, cluster).word().or_else(|| text_of(node, MACHINE_STATE));
    fault.filter(|_| !has_own_fault).map_or_else(|| word(&node.state), str::to_owned)
}

fn plain(value: &NodeValue) -> String {
    match value {
        NodeValue::Number(number) => number.to_string(),
        NodeValue::Text(text) => text.clone(),
        NodeValue::Flag(flag) => flag.to_string(),
        NodeValue::Durations(spread) => format!("{}us", spread.quantile_us(0.5)),
    }
}

/// The name of an enum value as it appears in JSON, without quotes. `-` for `None`.
fn word(value: &impl Serialize) -> String {
    json!(value).as_str().unwrap_or("-").to_owned()
}

fn human_time(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..=119 => format!("{seconds}s"),
        seconds @ 120..=7199 => format!("{}m", seconds / 60),
        seconds @ 7200..=172_799 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use graven_protocol::NodeRole;

    use super::*;

    fn alone(node: &NodeStatus) -> ClusterStatus {
        ClusterStatus { cluster_id: None, leader: None, nodes: vec![node.clone()] }
    }

    fn member(id: u64) -> NodeStatus {
        let unreachable = NodeStatus::unreachable(format!("n{id}"), None);
        let state = Some(NodeState::Ok);
        let mut node = NodeStatus { id: Some(id), reachable: true, state, term: Some(2), ..unreachable };
        node.more.insert(NodeStatus::MEMBER_ID.to_owned(), Some(NodeValue::Number(id)));
        node
    }

    #[test]
    fn a_candidate_is_ok_only_while_no_node_leads() {
        let nodes = vec![NodeStatus { role: NodeRole::Candidate, ..member(1) }, member(2)];
        let mut cluster = ClusterStatus { cluster_id: None, leader: None, nodes };
        assert_eq!(state(&cluster.nodes[0], &cluster), "ok");

        cluster.leader = Some("n2".to_owned());
        cluster.nodes[1].role = NodeRole::Leader;

        assert_eq!(state(&cluster.nodes[0], &cluster), "connecting");
        assert!(warnings(&cluster, "n2").starts_with("n1 has not heard from the leader"));
    }

    #[test]
    fn a_node_that_the_leader_does_not_reach_is_not_ok() {
        let mut nodes = [1, 2, 12].map(member).to_vec();
        nodes[0].more.insert(UNREACHABLE_PEERS.to_owned(), Some(NodeValue::Text("n12 at h:1: no answer".into())));
        let cluster = ClusterStatus { cluster_id: None, leader: Some("n1".to_owned()), nodes };

        let states = Vec::from_iter(cluster.nodes.iter().map(|node| state(node, &cluster)));

        assert_eq!(states, ["ok", "ok", "cut off"]);
    }

    #[test]
    fn certificate_is_reported_in_its_last_month() {
        let mut node = NodeStatus::unreachable("n2", None);
        let now = OffsetDateTime::parse("2030-01-01T00:00:00Z", &Rfc3339).expect("a time");
        let mut warning = |expires: Option<&str>| {
            node.certificate_expires = expires.map(str::to_owned);
            certificate_expires(&node, now)
        };
        assert_eq!(warning(None), None);
        assert_eq!(warning(Some("2030-01-31T00:00:00Z")), None);
        let line = warning(Some("2030-01-30T23:59:59Z")).expect("a warning");
        assert!(line.starts_with("certificate of n2 expires 2030-01-30T23:59:59Z; "), "{line}");
        assert!(warning(Some("2029-12-31T00:00:00Z")).is_some());
    }

    #[test]
    fn follower_that_keeps_falling_behind_is_reported() {
        let mut node = NodeStatus { reachable: true, ..NodeStatus::unreachable("n2", None) };
        let mut warning = |behind| {
            node.behind = behind;
            falling_behind(&node)
        };
        assert_eq!(warning(None), None);
        assert_eq!(warning(Some(FollowerLag { lag_entries: 1_000_000, checkpoints: 1, growing_ms: 9000 })), None);
        for (checkpoints, growing_ms) in [(2, 0), (0, 10_000)] {
            let line = warning(Some(FollowerLag { lag_entries: 77, checkpoints, growing_ms })).expect("a warning");
            assert!(line.starts_with("n2 keeps falling behind: it lacks 77 entries"), "{line}");
        }
    }

    #[test]
    fn a_node_that_does_not_answer_is_listed_with_the_reason_unless_it_is_no_member() {
        let mut node = NodeStatus::unreachable("n2", None);
        let reason = NodeValue::Text("node n2 at h:1 does not answer".to_owned());
        node.more.insert(NodeStatus::UNREACHABLE_REASON.to_owned(), Some(reason));
        node.more.insert(UNREACHABLE_PEERS.to_owned(), None);
        assert_eq!(standing(&node, &alone(&node)).as_deref(), Some("node n2 at h:1 does not answer"));
        assert_eq!(unreachable_peers(&node), None);
        node.more.insert(NodeStatus::MEMBER.to_owned(), Some(NodeValue::Flag(false)));
        assert!(standing(&node, &alone(&node)).is_some_and(|line| line.starts_with("n2 is no member")));
        assert!(table(&alone(&node), &[]).contains("no member"));
        let peers = "n3 at h:5: its host name does not resolve".to_owned();
        node.more.insert(UNREACHABLE_PEERS.to_owned(), Some(NodeValue::Text(peers)));
        let line = unreachable_peers(&node).expect("it says so");
        assert_eq!(line, "n2 does not reach n3 at h:5: its host name does not resolve");
    }

    #[test]
    fn table_has_a_line_for_every_node() {
        let text = table(&alone(&NodeStatus::unreachable("n1", Some("127.0.0.1:5471".to_owned()))), STATUS_FIELDS);
        assert_eq!(text.lines().count(), 2);
        assert!(text.contains("unreachable"), "{text}");
    }

    #[test]
    fn fields_that_only_some_versions_know_are_null_or_left_out() {
        let fields = [StatusField::for_test("older", None), StatusField::for_test("newer", Some("NEWER"))];
        let mut node = NodeStatus::unreachable("n1", None);
        node.more = [("older", 7), ("of_a_later_version", 8)]
            .map(|(name, number)| (name.to_owned(), Some(NodeValue::Number(number))))
            .into();
        only_known(&mut node, &fields);
        let text = table(&alone(&node), &fields);
        assert!(text.lines().next().is_some_and(|line| line.ends_with("NEWER")), "{text}");
        let status = ClusterStatus { cluster_id: None, leader: None, nodes: vec![node] };
        let json = serde_json::to_value(&status).expect("JSON");
        let node = json["nodes"][0].as_object().expect("an object");
        assert_eq!((&node["older"], &node["newer"]), (&7.into(), &serde_json::Value::Null));
        assert!(!node.contains_key("of_a_later_version") && !node.contains_key("more"), "{json}");
        assert_eq!((&node["name"], &node["recovering"]), (&"n1".into(), &serde_json::Value::Null));
    }
}
