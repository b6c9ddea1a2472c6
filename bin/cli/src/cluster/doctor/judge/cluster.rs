//! Findings about the cluster as a whole, and about the reported state of each node.

use std::collections::BTreeSet;

use graven_net::client::{CursorInfo, MemberRole, NodeState, NodeStatus};
use graven_net::tls::{UnixTime, names_another_cluster};
use graven_node::certificate::RENEW;
use graven_node::internals::{CERTIFICATE_WARNING, FIRST_CERTIFICATE_EXPIRES, MACHINE_STATE};
use graven_protocol::stream_retention::{LogFront, PausedDeletions};
use graven_protocol::topic_info::GroupInfo;

use super::super::facts::{ClockOffset, ClusterFacts, NodeFacts};
use super::node::judge_node;
use super::slow_disks::SlowDisks;
use super::{Findings, Level};
use crate::cluster::standing::{Standing, Voters};
use crate::cluster::status::{CERTIFICATE_PROBLEM, UNREACHABLE_PEERS, describe_lag, open_transactions, text_of};
use crate::out::human_size;

/// A Kafka transaction that is open for this long causes a warning. The value is Kafka's default
/// maximum transaction timeout.
const LONG_TRANSACTION_MS: u64 = 15 * 60_000;

pub(super) fn judge(cluster: &ClusterFacts, now_ms: u64, found: &mut Findings) {
    let voters = Voters::of(&cluster.status);
    let cluster = &only_members(cluster, found);
    if let Some(refused) = &cluster.refused {
        let advice = if names_another_cluster(refused) {
            "use the client's file of the cluster that runs there; `graven restore` and `recover` each make a new cluster, with a file of its own"
        } else {
            "`graven certs check` shows the certificates; make a new one with `graven certs`"
        };
        found.add(Level::Error, "certificate_refused", None, refused.clone(), advice);
    }
    found.credentials(None, "this client", &cluster.client, now_ms, "make a new one with `graven certs renew`");

    // Do not report a missing leader if a node has refused this client's connection, because that
    // node may be the leader.
    let is_turned_away = cluster.refused.is_some() || !cluster.busy.is_empty();
    if cluster.status.leader.is_none() && !is_turned_away {
        no_leader(&cluster.status.nodes, voters, found);
    }

    members(cluster, found);
    super::network::judge(cluster, found);
    for node in &cluster.status.nodes {
        judge_status(cluster, node, now_ms, found);
        match cluster.nodes.get(&node.name) {
            Some(facts) => judge_node(node, facts, found),
            None if node.reachable && cluster.lacks_rights => {
                let what = "its disk, clock and peers were not checked, because this client may not see them";
                found.add(
                    Level::Warning,
                    "no_health",
                    Some(&node.name),
                    what,
                    "run doctor with the role monitor, or without a restriction",
                );
            }
            // A node that repairs its log at its start reports only its status.
            None if matches!(node.state, Some(NodeState::Recovering | NodeState::Damaged)) => {}
            None if node.reachable => {
                let what = "it does not report the state of its disk, clock and peers";
                let advice = "try again when it is less busy";
                found.add(Level::Note, "no_health", Some(&node.name), what, advice);
            }
            None => {}
        }
    }

    clocks(cluster, found);
    differences(cluster, found);
    super::settings::judge(&cluster.status.nodes, found);
    super::settings::judge_authorities(&cluster.status.nodes, found);
    peers(cluster, found);
    missing_archive_files(cluster, found);
    archive(cluster, found);
    bucket(cluster, found);
    if let Some((what, _)) = open_transactions(&cluster.status).filter(|(_, age_ms)| *age_ms >= LONG_TRANSACTION_MS) {
        let advice = "check their producers; `kafka-transactions.sh list` names them, and each ends at its timeout";
        found.add(Level::Warning, "long_transaction", None, what, advice);
    }
    if let Some(front) = &cluster.front {
        log_front(front, found);
    }
    if let Some(paused) = &cluster.paused {
        paused_deletions(paused, found);
    }
    consumers(cluster, found);
}

fn missing_archive_files(cluster: &ClusterFacts, found: &mut Findings) {
    let is_whole_nowhere =
        cluster.status.nodes.iter().all(|node| crate::cluster::status::lacks_archive(node).is_some());
    let level = if is_whole_nowhere { Level::Error } else { Level::Warning };
    for node in &cluster.status.nodes {
        if let Some(what) = crate::recovery::bucket::needs_bucket(node) {
            found.add(level, "bucket_removed", Some(&node.name), what, "put [bucket] back into its graven.toml");
        } else if let Some(what) = crate::cluster::status::lacks_archive(node) {
            let advice = "if that lasts, the node's log names files and offsets; see \"Lost archive file\" in docs/operate/operations.md";
            found.add(level, "archive_incomplete", Some(&node.name), what, advice);
        }
    }
}

/// Reports stalled consumers and full work queues.
fn consumers(cluster: &ClusterFacts, found: &mut Findings) {
    if let Some(groups) = &cluster.groups {
        for group in groups.iter().filter(|group| group.stalled_ms >= STALLED_MS) {
            group_stalled(group, found);
        }
    } else {
        for cursor in cluster.cursors.iter().filter(|cursor| cursor.still_ms.min(cursor.lag_ms) >= STALLED_MS) {
            cursor_stalled(cursor, found);
        }
    }

    for CursorInfo { name, stream, .. } in cluster.cursors.iter().filter(|cursor| cursor.full) {
        let what = format!("the work queue {name} of {stream:?} gives out no new records: too many are unfinished");
        let advice = "`graven cursor info NAME --stream STREAM`, or with `--topic TOPIC`, shows their errors; fix the cause, then use `graven cursor retry` or `skip`";
        found.add(Level::Warning, "queue_full", None, what, advice);
    }
}

/// Margin for the warning that the backup in the bucket lags. The backup may be out of date by two
/// upload intervals plus this margin.
const BUCKET_SLACK_MS: u64 = 30_000;

fn bucket(cluster: &ClusterFacts, found: &mut Findings) {
    let nodes = cluster.status.nodes.iter().filter(|node| node.term.is_some());
    let mut urls = nodes.clone().map(crate::recovery::bucket::url);
    if urls.next().is_some_and(|first| urls.any(|url| url != first)) {
        let has = |node: &NodeStatus| {
            format!("{} has {}", node.name, crate::recovery::bucket::url(node).unwrap_or("none".into()))
        };
        let what = format!("the nodes' buckets differ: {}", nodes.map(has).collect::<Vec<_>>().join(", "));
        found.add(Level::Warning, "bucket_differs", None, what, "give all of them the same [bucket]");
    }

    let Some(uploads) = crate::recovery::bucket::Uploads::of(&cluster.status) else { return };
    let advice = "appends go on; see \"Trouble\" in docs/operate/bucket.md";
    if let Some(problem) = &uploads.problem {
        found.add(Level::Warning, "bucket_failing", None, format!("the bucket: {problem}; {}", uploads.age()), advice);
    } else if uploads.lag_ms > 2 * uploads.every_ms + BUCKET_SLACK_MS {
        found.add(Level::Warning, "bucket_lag", None, format!("the bucket lags: {}", uploads.age()), advice);
    }
    if let files @ 1.. = uploads.inherited_files {
        let what =
            format!("archive files are still being copied from the earlier cluster's folder in the bucket ({files})");
        found.add(Level::Warning, "bucket_inherited", None, what, "keep that folder until this warning ends");
    }
}

/// A warning is given when the archive has reached this percentage of its maximum number of files.
const LIST_PERCENT: u64 = 75;

fn archive(cluster: &ClusterFacts, found: &mut Findings) {
    let used =
        cluster.status.nodes.iter().filter_map(crate::retention::archive::numbers).map(|[.., percent]| percent).max();
    if let Some(percent @ LIST_PERCENT..) = used {
        let what = format!("the archive has {percent} % of the files that it can list; then records stay in the log");
        found.add(
            Level::Warning,
            "archive_list_full",
            None,
            what,
            "trim the log or its streams, or raise wal.segment_bytes to 64M",
        );
    }

    if let (count @ 1.., names) = &cluster.uncompacted {
        let more = if *count > names.len() as u64 { ", .." } else { "" };
        let what = format!(
            "topics with cleanup.policy=compact keep all records, as they did before the upgrade ({count}): {}{more}",
            names.join(", ")
        );
        found.add(
            Level::Note,
            "not_compacted",
            None,
            what,
            "`graven stream set NAME --compact` lets replaced records go; add `--keep` if NAME has no retention",
        );
    }
}

/// A cursor is stalled if it has not moved for this long although records have been waiting.
const STALLED_MS: u64 = 600_000;

fn group_stalled(group: &GroupInfo, found: &mut Findings) {
    let GroupInfo { name, topic, lag, stalled_ms, uncommitted, .. } = group;
    let mut what = format!(
        "the cursor {name} of {topic:?} has not moved for {} min in a partition with records, and lags by {lag} in all",
        stalled_ms / 60_000
    );
    if *uncommitted > 0 {
        what += &format!("; it has no commit in {uncommitted} of the partitions");
    }
    let advice = "`graven cursor info NAME --topic TOPIC` shows where it stands; start its consumer for all partitions, or use `graven cursor skip`, `set` or `drop`";
    found.add(Level::Warning, "cursor_stalled", None, what, advice);
}

fn cursor_stalled(cursor: &CursorInfo, found: &mut Findings) {
    let CursorInfo { name, stream, offset, lag, still_ms, .. } = cursor;
    let what = format!(
        "the cursor {name} of {stream:?} has been at record {offset} for {} min, and {lag} records wait",
        still_ms / 60_000
    );
    let advice = "`graven cursor info NAME --stream STREAM` shows who holds the record; start its consumer, or use `graven cursor skip` or `drop`";
    found.add(Level::Warning, "cursor_stalled", None, what, advice);
}

/// Names what will be deleted when the pause after a restore ends.
fn paused_deletions(paused: &PausedDeletions, found: &mut Findings) {
    let PausedDeletions { until_ms, log_before, streams, stream_count } = paused;
    let mut losses = Vec::from_iter(log_before.map(|offset| format!("the log's records before offset {offset}")));
    if !streams.is_empty() {
        let names: Vec<String> = streams.iter().map(|name| format!("{name:?}")).collect();
        let unnamed = stream_count.saturating_sub(streams.len() as u64);
        let more = if unnamed > 0 { format!(" and {unnamed} more") } else { String::new() };
        losses.push(format!("old records, or all, of the streams {}{more}", names.join(", ")));
    }
    if losses.is_empty() {
        return;
    }

    let until = UnixTime(i64::try_from(until_ms / 1000).unwrap_or(i64::MAX));
    let what =
        format!("the pause after the restore ends at {until}, and retention can then delete {}", losses.join(", and "));
    let advice = "read or back up the records that you need, or keep them with `graven stream set NAME --keep forever \
        --ttl never`; for the log's records, raise retention.age";
    found.add(Level::Warning, "deletions_paused", None, what, advice);
}

/// Reports the oldest record that is still needed, because that record prevents freeing the disk
/// space of dropped and trimmed streams. Silent if nearly all of the log is live.
fn log_front(front: &LogFront, found: &mut Findings) {
    let LogFront { stream, offset, age_ms, log_bytes, stream_bytes } = front;
    // Report nothing if less than an eighth of the log could be freed. There may be nothing to free
    // at all: the leader sends `front` after any stream was dropped, even if that stream's space
    // has been freed since.
    if log_bytes.saturating_sub(*stream_bytes) < log_bytes / 8 {
        return;
    }

    let of = stream.as_ref().map_or_else(|| "outside of streams".to_owned(), |name| format!("of stream {name:?}"));
    let advice = "live records are archived once half of the log is dead; if dropped or trimmed records follow this one, trimming it frees them sooner";
    let age = match age_ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    };
    let log = human_size(*log_bytes);
    let kept = human_size(*stream_bytes);
    let what = format!(
        "the log is kept from offset {offset} on for a record {of} that is {age} old; the log has {log}, of which streams keep {kept}"
    );
    found.add(Level::Note, "log_front", None, what, advice);
}

/// Reports the nodes that do not count as members, and returns the facts about the others. The
/// reachability, lag and version of a node that is no member do not matter.
fn only_members(cluster: &ClusterFacts, found: &mut Findings) -> ClusterFacts {
    let mut members = cluster.clone();
    for node in &cluster.status.nodes {
        let standing = Standing::of(node, &cluster.status);
        if let Some((trouble, remedy)) = node.trouble.as_ref().zip(standing.remedy(&node.name, &cluster.status)) {
            found.add(Level::Error, "disowned", Some(&node.name), trouble, remedy);
        }
        if standing == Standing::NoMember {
            no_member(node, found);
        }

        if matches!(standing, Standing::NoMember | Standing::Successor | Standing::Predecessor) {
            members.nodes.remove(&node.name);
            members.status.nodes.retain(|other| other.name != node.name);
            members.earlier.nodes.retain(|other| other.name != node.name);
        }
    }
    members
}

fn no_member(node: &NodeStatus, found: &mut Findings) {
    let (what, advice) = if node.commit_index.is_some_and(|index| index > 1) {
        (
            "it runs with an earlier member's log, and is no member of the cluster",
            "stop it; to add it again, make a new directory with `graven init --join` and --replace",
        )
    } else if node.reachable {
        ("it runs and is no member of the cluster", "if it was removed, stop it; else `graven member add`")
    } else {
        (
            "it is no member of the cluster, and this client's file names it",
            "if it was removed, take it out of the endpoints of the client's file",
        )
    };
    found.add(Level::Note, "no_member", Some(&node.name), what, advice);
}

fn no_leader(nodes: &[NodeStatus], voters: Voters, found: &mut Findings) {
    let Voters { all, answering: up, others } = voters;
    let peers = nodes.iter().filter_map(|node| Some((&node.name, text_of(node, UNREACHABLE_PEERS)?)));
    let peers: String = peers.map(|(name, peers)| format!("; {name} does not reach {peers}")).collect();
    let slow_disks = SlowDisks::of(nodes);

    // A node that is down is unreachable for its peers too, which says nothing about the network.
    let are_apart = nodes.iter().any(|node| node.reachable && said_of(&node.name, nodes).is_some());
    let advice = match up {
        0 if others == 0 => {
            "start the nodes; if they run, check their addresses in this client's file, and the UDP ports between them and here"
        }
        _ if up <= all / 2 => {
            "start nodes with their own data until a majority is up; if their disks are lost for good, see \"Majority lost\" in docs/operate/operations.md"
        }
        _ if are_apart => {
            "enough nodes run and do not reach each other: if they have moved, write their addresses into peers.toml beside each graven.toml and restart them (docs/operate/members.md); else check the UDP ports between them, and their certificates"
        }
        _ => slow_disks.as_ref().map_or_else(|| advice_for_connected(nodes), SlowDisks::advice),
    };

    let disks = slow_disks.map(|disks| disks.describe()).unwrap_or_default();
    let others = if others > 0 { format!(", and {others} without a vote") } else { String::new() };
    let what = format!("there is no leader; {up} of {all} nodes answer{others}{disks}{peers}");
    found.add(Level::Error, "no_leader", None, what, advice);
}

/// The advice for a majority without a leader, whose network and disks work.
fn advice_for_connected(nodes: &[NodeStatus]) -> &'static str {
    if nodes.iter().any(|node| text_of(node, MACHINE_STATE).is_some()) {
        "see the findings about state machines: a node is elected only if its machine applies the log"
    } else {
        "read the logs of these nodes: enough of them run, and they do not agree on a leader"
    }
}

/// Finds the reason that another node gives for not reaching the node `name`. The result is
/// formatted as a suffix for a message.
fn said_of(name: &str, nodes: &[NodeStatus]) -> Option<String> {
    nodes.iter().find_map(|node| {
        // The list of unreachable peers has the form "n2 at ADDRESS: REASON; n3 at ..". A reason
        // may itself contain "; ", so an item ends only where a node's name follows.
        let text = format!("; {}", text_of(node, UNREACHABLE_PEERS)?);
        let start = text.find(&format!("; {name} at "))? + 2;
        let rest = text.get(start..)?;
        let next = nodes.iter().filter_map(|other| rest.find(&format!("; {} at ", other.name))).min();
        Some(format!("; {} does not reach {}", node.name, rest.get(..next.unwrap_or(rest.len()))?))
    })
}

/// The shell command that shows the log output of the node `name`, in parentheses. Empty if
/// unknown.
///
/// Running nodes report this command in their status. For a node that is down, another node's
/// command is used with the name replaced, because nodes are usually started the same way.
fn log_of(name: &str, nodes: &[NodeStatus]) -> String {
    let command_of = |node: &'_ NodeStatus| Some((node.name.clone(), text_of(node, "log_command")?.to_owned()));
    let own = nodes.iter().filter(|node| node.name == name).find_map(command_of);
    let Some((other, command)) = own.or_else(|| nodes.iter().find_map(command_of)) else { return String::new() };
    let ends_name = |c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c);
    let words = command.split_inclusive(ends_name).map(|word| match word.strip_prefix(other.as_str()) {
        Some(rest) if rest.chars().all(ends_name) => format!("{name}{rest}"),
        _ => word.to_owned(),
    });
    format!(" (`{}`)", words.collect::<String>())
}

fn judge_status(cluster: &ClusterFacts, node: &NodeStatus, now_ms: u64, found: &mut Findings) {
    let name = Some(node.name.as_str());
    if let Some(trouble) = node.trouble.as_ref().filter(|_| !node.reachable) {
        let advice = "keep its directory, stop no other node, and see \"Divergence\" in docs/operate/operations.md";
        found.add(Level::Error, "diverged", name, format!("it has stopped for good: {trouble}"), advice);
        return;
    }
    if let Some(refused) = cluster.refusals.get(&node.name) {
        let advice = if names_another_cluster(refused) {
            "a node of another cluster answers there, as after `graven restore` or `recover` for one node, and cannot join this one; check the address, or stop that node and see \"Replace a lost disk\" in docs/operate/members.md"
        } else {
            "make a new certificate with `graven certs`, for the side that the message names"
        };
        found.add(Level::Error, "certificate_refused", name, refused, advice);
        return;
    }
    if let Some(what) = cluster.busy.get(&node.name) {
        let advice = "the node runs; at a limit, raise limits.connections, or give applications their own certificates";
        found.add(Level::Error, "unreachable", name, what, advice);
        return;
    }
    if !node.reachable {
        let at = node.address.as_deref().unwrap_or("an unknown address");
        let reason = text_of(node, NodeStatus::UNREACHABLE_REASON).map(str::to_owned);
        let what = reason.unwrap_or_else(|| format!("it does not answer at {at}"));
        let what = what + &said_of(&node.name, &cluster.status.nodes).unwrap_or_default();
        let log = log_of(&node.name, &cluster.status.nodes);
        let advice = format!(
            "start it, and read the end of its log{log} if it ends again; if it runs, check its address and the UDP ports between it and here"
        );
        found.add(Level::Error, "unreachable", name, what, advice);
        return;
    }

    match node.state {
        Some(NodeState::Damaged) => {
            let what = "its log is damaged, and no peer has had the missing entries so far";
            let advice = "keep its directory, start the other nodes, and see \"Bit rot\" in docs/operate/operations.md";
            found.add(Level::Error, "damaged", name, what, advice);
        }
        Some(NodeState::Recovering) => {
            let what = "it fetches the missing entries of its log from its peers, and has no vote until then";
            let log = log_of(&node.name, &cluster.status.nodes);
            let advice = format!("wait, and do not stop another node; if it takes long, read its log{log}");
            found.add(Level::Warning, "recovering", name, what, advice);
        }
        Some(NodeState::DiskFull) => {
            let what = "only the reserve of its disk is left: it accepts no records";
            let advice = "enlarge the file system, remove other files from it, or free what `graven space` lists; it then continues by itself";
            found.add(Level::Error, "disk_full", name, what, advice);
        }
        Some(NodeState::Ok) | None => {}
    }

    let renew = format!("make a new one with `graven certs renew {} --dir DIR`", node.name);
    if let Some(problem) = text_of(node, CERTIFICATE_PROBLEM) {
        found.add(Level::Warning, "certificate", name, problem, super::COPY_CERTIFICATE);
    }
    match (text_of(node, FIRST_CERTIFICATE_EXPIRES), text_of(node, CERTIFICATE_WARNING)) {
        (Some(first), Some(warning)) => {
            // Both times are in RFC 3339 format, so they can be compared as strings.
            let now = UnixTime(i64::try_from(now_ms / 1000).unwrap_or(i64::MAX)).to_string();
            found.add(if first < &*now { Level::Error } else { Level::Warning }, "certificate", name, warning, RENEW);
        }
        (Some(_), None) => {}
        // A node under repair sends no certificate warning, so check the expiry date here.
        (None, _) => {
            let certificate = format!("the certificate of {}", node.name);
            found.certificate(
                name,
                &certificate,
                node.certificate_expires.as_deref(),
                super::NEAR_DAYS,
                now_ms,
                &renew,
            );
        }
    }

    lag(cluster, node, found);
    if let Some(how) = node.behind.as_ref().and_then(describe_lag) {
        let advice = "make its disk and network as fast as those of the other nodes, append more slowly, or keep more of the log ([retention]) if the node is often down for long";
        found.add(Level::Warning, "falling_behind", name, how, advice);
    }
}

/// Warns if `node` still lacks entries that were already committed in the earlier status report.
/// Under load every follower is briefly behind, so a single report would not show real lag.
fn lag(cluster: &ClusterFacts, node: &NodeStatus, found: &mut Findings) {
    let committed = cluster.earlier.nodes.iter().filter_map(|node| node.commit_index).max();
    let Some(committed) = committed else { return };
    let Some(durable) = node.durable_index else { return };
    if durable < committed {
        let seconds = super::super::LAG_INTERVAL.as_secs_f32();
        let what = format!("it lacks {} entries that were committed {seconds} s ago", committed - durable);
        let advice = "wait if it has just started; else check its disk, and the network between it and the leader";
        found.add(Level::Warning, "lag", Some(&node.name), what, advice);
    }
}

fn members(cluster: &ClusterFacts, found: &mut Findings) {
    let Some(members) = &cluster.members else { return };
    if members.changing {
        let advice = "wait a moment; if it does not end, too many of the old or of the new voters are down or cannot write: see their findings";
        found.add(Level::Note, "changing", None, "a change of voters is in progress", advice);
        return;
    }

    let voters = members.members.iter().filter(|member| member.role == MemberRole::Voter).count();
    if voters < VOTERS_MIN {
        let what = format!("the cluster has fewer than {VOTERS_MIN} voters: the loss of one node stops it");
        let advice = "add nodes with `graven member add` and `promote`, to three voters at least";
        found.add(Level::Warning, "few_voters", None, what, advice);
    } else if voters.is_multiple_of(2) {
        let what = format!("the cluster has {voters} voters, and survives no more losses than with {}", voters - 1);
        let advice = "add or remove one; each append waits for one voter more than necessary";
        found.add(Level::Note, "even_voters", None, what, advice);
    }
}

fn clocks(cluster: &ClusterFacts, found: &mut Findings) {
    let clocks: Vec<(&String, ClockOffset)> = cluster.nodes.iter().map(|(name, node)| (name, node.clock())).collect();
    let is_off = |clock: &ClockOffset| clock.ahead_ms.abs() - clock.uncertainty_ms >= CLOCK_WARNING_MS;
    let offsets = || clocks.iter().map(|(_, clock)| clock.ahead_ms);
    let low = offsets().min().unwrap_or(0);
    let high = offsets().max().unwrap_or(0);
    let level = |by: i64| if by.abs() >= CLOCK_ERROR_MS { Level::Error } else { Level::Warning };
    let advice = "set up time synchronisation (chrony, systemd-timesyncd): certificates and the timestamps of records depend on it";

    // If the nodes' clocks agree with each other but not with this host's clock, then this host's
    // clock is wrong.
    if clocks.len() > 1 && clocks.iter().all(|(_, clock)| is_off(clock)) && high - low < CLOCK_WARNING_MS {
        let what = format!("this host's clock is {} the nodes' clocks", apart(-low));
        found.add(Level::Warning, "clock", None, what, advice);
        return;
    }
    for (name, clock) in clocks.iter().filter(|(_, clock)| is_off(clock)) {
        let what = format!("its clock is {} this host's", apart(clock.ahead_ms));
        found.add(level(clock.ahead_ms), "clock", Some(name), what, advice);
    }
}

fn apart(by_ms: i64) -> String {
    let seconds = by_ms.unsigned_abs() as f64 / 1000.0;
    format!("{seconds:.1} s {}", if by_ms < 0 { "behind" } else { "ahead of" })
}

fn differences(cluster: &ClusterFacts, found: &mut Findings) {
    let of_node = |node: &NodeStatus| Some(format!("{} on {}", node.version.as_ref()?, node.name));
    let versions: BTreeSet<&String> = cluster.status.nodes.iter().filter_map(|node| node.version.as_ref()).collect();
    if versions.len() > 1 {
        let each: Vec<String> = cluster.status.nodes.iter().filter_map(of_node).collect();
        let what = format!("the nodes run different versions: {}", each.join(", "));
        let advice = "complete the upgrade: one node after another, the leader last";
        found.add(Level::Warning, "versions", None, what, advice);
    }

    let known = |node: &NodeFacts| node.health.feature_level_known;
    let highest = cluster.nodes.values().map(known).max().unwrap_or(0);
    let in_force = cluster.nodes.values().map(|node| node.health.feature_level).max().unwrap_or(0);
    let older: Vec<&str> =
        cluster.nodes.iter().filter(|(_, node)| known(node) < highest).map(|(name, _)| name.as_str()).collect();
    if !older.is_empty() {
        let verb = if older.len() == 1 { "does" } else { "do" };
        let older = older.join(", ");
        let what = format!("the feature level stays at {in_force}, because {older} {verb} not know level {highest}");
        found.add(Level::Note, "feature_level", None, what, "upgrade these nodes; the level then rises by itself");
    } else if in_force < highest && cluster.nodes.len() < cluster.status.nodes.len() {
        let what = format!("the feature level is {in_force} of {highest}, and not every node has said which it knows");
        found.add(Level::Note, "feature_level", None, what, "start the other nodes with the new version");
    } else if in_force < highest {
        let what = format!(
            "all nodes know feature level {highest}, and the cluster stays at {in_force} for an hour after the last upgrade: until then a version that knows level {in_force} can be started again"
        );
        let advice = "nothing, or `graven member finish-upgrade` to use the new features now";
        found.add(Level::Note, "feature_level", None, what, advice);
    }
}

/// Finds members that answer this client but do not reach each other.
fn peers(cluster: &ClusterFacts, found: &mut Findings) {
    let by_id = |id: u64| cluster.status.nodes.iter().find(|node| node.id == Some(id) && node.reachable);
    for (name, node) in &cluster.nodes {
        // A node that has just started has not connected to all peers yet.
        let settled = node.health.uptime_ms >= SETTLED_MS;
        for other in node.health.peers.iter().filter(|peer| settled && !peer.up).filter_map(|peer| by_id(peer.id)) {
            // Skip a peer that has just restarted, because the other nodes need a few seconds to
            // reconnect to it.
            if other.uptime_ms.is_some_and(|ms| ms < SETTLED_MS) {
                continue;
            }
            let at = other.peer_address.as_deref().unwrap_or("its address");
            let said = said_of(&other.name, &cluster.status.nodes).unwrap_or_default();
            let what = format!("it does not reach {} at {at}, which answers here{said}", other.name);
            let advice = format!("allow UDP from {name} to {at}; the log of {name} contains the cause");
            found.add(Level::Warning, "peer_down", Some(name), what, advice);
        }
    }
}

const VOTERS_MIN: usize = 3;
/// Clock offset that causes a warning. This offset is far above the error of a synchronised clock,
/// but still harmless for certificates.
const CLOCK_WARNING_MS: i64 = 500;
/// Clock offset that counts as an error. Above this offset, the cluster refuses to trim records by
/// age.
const CLOCK_ERROR_MS: i64 = 5000;
/// Uptime after which a node is expected to have connected to all of its peers.
const SETTLED_MS: u64 = 10_000;
