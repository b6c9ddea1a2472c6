//! `graven bucket`: the state of the continuous backup, and its verification.

use clap::{Args, Subcommand};
use graven_net::client::{Client, ClusterStatus, NodeStatus};
use graven_net::tls::UnixTime;
use graven_node::bucket::BUCKET_LISTS;
use graven_node::internals::{BUCKET_NUMBERS, BUCKET_PROBLEM, BUCKET_URL};
use graven_protocol::NodeValue;
use graven_protocol::bucket::VerifyBucket;
use serde::Serialize;
use serde_json::json;

use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::human_size;
use crate::{Global, context, out};

/// Check the continuous backup in an S3 bucket
#[derive(Debug, Args)]
pub(crate) struct Bucket {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the recovery point, the earliest moment of a restore, and the bytes that wait
    #[command(after_help = "Example: graven bucket status --json")]
    Status,
    /// Let the leader read and check every object that the cluster needs
    #[command(after_help = "Example: graven bucket verify")]
    Verify,
}

/// Interval at which the cluster's status is polled until a leader reports its uploads to the
/// bucket.
const LEADER_POLL: std::time::Duration = std::time::Duration::from_millis(100);

/// The state of the leader's uploads to the bucket. The field names are the JSON keys of
/// `graven bucket status --json`.
#[derive(Debug, Serialize)]
pub(crate) struct Uploads {
    url: String,
    recovery_point_ms: Option<u64>,
    earliest_ms: Option<u64>,
    waiting_bytes: u64,
    pub(crate) lag_ms: u64,
    pub(crate) every_ms: u64,
    pub(crate) inherited_files: u64,
    pub(crate) problem: Option<String>,
    findings: Vec<Finding>,
    failing: Vec<FailingTask>,
}

/// An object that the cluster needs from the bucket, but that is missing, damaged or refused.
#[derive(Debug, Serialize)]
struct Finding {
    object: String,
    problem: String,
}

#[derive(Debug, Serialize)]
struct FailingTask {
    task: String,
    problem: String,
}

/// Parses the status field `field`, which is one of [`BUCKET_LISTS`]. Each line has an object or a
/// task, a tab, and a problem.
fn list<T>(node: &NodeStatus, field: &str, item: impl Fn(String, String) -> T) -> Vec<T> {
    let Some(Some(NodeValue::Text(text))) = node.more.get(field) else { return Vec::new() };
    let lines = text.lines().filter_map(|line| line.split_once('\t'));
    lines.map(|(subject, problem)| item(out::printable(subject).into(), out::printable(problem).into())).collect()
}

fn text(node: &NodeStatus, field: &str) -> Option<String> {
    if let Some(NodeValue::Text(text)) = node.more.get(field)? { Some(out::printable(text).into_owned()) } else { None }
}

/// The bucket in the configuration of `node`.
pub(crate) fn url(node: &NodeStatus) -> Option<String> {
    text(node, BUCKET_URL)
}

/// Returns a warning if `node` cannot read its archive because the section `[bucket]` was removed
/// from its configuration.
pub(crate) fn needs_bucket(node: &NodeStatus) -> Option<String> {
    let why = text(node, BUCKET_PROBLEM).filter(|_| url(node).is_none())?;
    Some(format!("{} cannot read old records: {why}", node.name))
}

impl Uploads {
    /// Extracts the upload state from the node with the highest term that reports one. `None` if no
    /// node does.
    pub(crate) fn of(status: &ClusterStatus) -> Option<Uploads> {
        let of_node = |node: &NodeStatus| {
            let number =
                |field| if let Some(NodeValue::Number(value)) = node.more.get(field)? { Some(*value) } else { None };
            let [recovery_point_ms, earliest_ms, waiting_bytes, lag_ms, every_ms, inherited] =
                BUCKET_NUMBERS.map(number);
            Some(Uploads {
                url: url(node)?,
                recovery_point_ms,
                earliest_ms,
                waiting_bytes: waiting_bytes?,
                lag_ms: lag_ms?,
                every_ms: every_ms?,
                inherited_files: inherited?,
                problem: text(node, BUCKET_PROBLEM),
                findings: list(node, BUCKET_LISTS[0], |object, problem| Finding { object, problem }),
                failing: list(node, BUCKET_LISTS[1], |task, problem| FailingTask { task, problem }),
            })
        };

        let rank = |node: &NodeStatus| (node.term, status.leader.as_ref() == Some(&node.name));
        let reports = status.nodes.iter().filter_map(|node| Some((rank(node), of_node(node)?)));
        reports.max_by_key(|(rank, _)| *rank).map(|(_, uploads)| uploads)
    }

    /// Describes the age of the recovery point (the latest restorable moment), for use in a
    /// message.
    pub(crate) fn age(&self) -> String {
        let seconds = self.lag_ms / 1000;
        match self.recovery_point_ms {
            Some(_) => format!("the recovery point is {seconds} s old"),
            None => format!("no recovery point has been known for {seconds} s"),
        }
    }

    /// Formats the bucket's state as one line for `graven status`.
    pub(crate) fn line(&self) -> String {
        let problem = self.problem.as_ref().map(|problem| format!("; {problem}")).unwrap_or_default();
        format!("bucket {}: {}{problem}", self.url, self.age())
    }

    fn describe(&self) -> String {
        let time = |ms: Option<u64>| ms.map_or("unknown".to_owned(), |ms| UnixTime((ms / 1000) as i64).to_string());
        let age = self.recovery_point_ms.map(|_| format!(", {} s ago", self.lag_ms / 1000));
        let lines = [
            Some(format!("bucket          {}\n", self.url)),
            Some(format!("recovery point  {}{}\n", time(self.recovery_point_ms), age.unwrap_or_default())),
            Some(format!("earliest moment {}\n", time(self.earliest_ms.map(|ms| ms + 999)))),
            Some(format!("waiting         {}\n", human_size(self.waiting_bytes))),
            (self.inherited_files > 0).then(|| format!("inherited files {}\n", self.inherited_files)),
            self.problem.as_ref().map(|problem| format!("problem         {problem}\n")),
        ];

        let failing =
            self.failing.iter().map(|failed| format!("failing         {}: {}\n", failed.task, failed.problem));
        let findings = self.findings.iter().map(|finding| format!("{:16}{}\n", finding.problem, finding.object));
        lines.into_iter().flatten().chain(failing).chain(findings).collect()
    }
}

impl Bucket {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| match self.action {
            Action::Status => status(&client, global).await,
            Action::Verify => verify(&client, global).await,
        })
    }
}

async fn status(client: &Client, global: &Global) -> CliResult {
    let began = std::time::Instant::now();
    loop {
        let status = client.status().await;
        if let Some(uploads) = Uploads::of(&status) {
            return out::print_result(global, &uploads, || uploads.describe());
        }
        if status.nodes.iter().any(|node| node.term.is_some()) && status.nodes.iter().all(|node| url(node).is_none()) {
            return Err(Failure::usage("no node that answers has [bucket] in its graven.toml"));
        }
        if began.elapsed() >= global.timeout {
            return Err(Failure::new(ErrorCode::Unavailable, "no leader with a bucket answers; see `graven doctor`"));
        }
        tokio::time::sleep(LEADER_POLL).await;
    }
}

async fn verify(client: &Client, global: &Global) -> CliResult {
    let mut run = None;
    let verdict = loop {
        match client.run(&VerifyBucket(run)).await? {
            (_, Some(verdict)) => break verdict,
            (number, None) => run = Some(number),
        }
    };

    if let Some(failure) = verdict.failure {
        return Err(Failure::new(ErrorCode::Unavailable, failure));
    }
    if verdict.lost > 0 {
        let message = format!("objects are lost ({}): {}", verdict.lost, verdict.losses.join("; "));
        return Err(Failure::new(ErrorCode::Damaged, message));
    }

    let value = json!({"objects": verdict.objects, "bytes": verdict.bytes});
    let size = human_size(verdict.bytes);
    out::print_done(global, &value, format_args!("the bucket is intact: {} objects, {size}", verdict.objects))
}
