//! `graven bench append --stages`: how long each stage of an append took in the nodes. [`Stage`]
//! describes the stages.

use std::collections::BTreeMap;

use graven_net::client::Client;
use graven_protocol::{LatencyHistogram, Stage, StageTimes};
use serde_json::{Value, json};

use super::cluster::ask_all;
use super::number;
use crate::out::table;

/// The stage durations that the nodes measured between [`Stages::begin`] and [`Stages::end`].
#[derive(Default)]
pub(super) struct Stages {
    before: BTreeMap<String, StageTimes>,
    leader: StageTimes,
    followers: StageTimes,
}

/// The consecutive stages of an append in the leader, each with its sub-stages.
const LEADERS: [(Stage, &[Stage]); 3] = [
    (Stage::Queue, &[]),
    (Stage::Commit, &[Stage::HandOver, Stage::LogWait, Stage::Log, Stage::Report, Stage::Follower]),
    (Stage::Answer, &[]),
];
const FOLLOWERS: [Stage; 3] = [Stage::LogWait, Stage::Log, Stage::Report];

impl Stages {
    pub(super) async fn begin(&mut self, client: &Client) {
        self.before = read(client).await;
    }

    pub(super) async fn end(&mut self, client: &Client) {
        for (name, after) in read(client).await {
            let Some(before) = self.before.get(&name) else { continue };
            let times = after.since(before);
            // A node counts as leader if it has timed commits. After an election during the run,
            // two nodes count as leaders.
            let leads = times.of(Stage::Commit).count() > 0;
            let sum = if leads { &mut self.leader } else { &mut self.followers };
            sum.spreads.resize(Stage::ALL.len(), LatencyHistogram::default());
            for (sum, times) in sum.spreads.iter_mut().zip(&times.spreads) {
                sum.add(times);
            }
        }
    }

    /// One JSON row per stage. `call_us` is the mean append latency that the clients measured.
    pub(super) fn rows(&self, call_us: f64) -> Vec<Value> {
        if self.leader.spreads.is_empty() {
            return Vec::new();
        }

        let row = |name: String, at: &str, spread: LatencyHistogram| {
            json!({
                "stage": name,
                "at": at,
                "records": spread.count(),
                "mean_us": spread.mean_us(),
                "p50_us": spread.quantile_us(0.5),
                "p99_us": spread.quantile_us(0.99),
                "share": spread.mean_us() / call_us.max(1.0),
            })
        };

        let mut rows = Vec::new();
        let mut outside_us = call_us;
        for (stage, parts) in LEADERS {
            let spread = self.leader.of(stage);
            outside_us -= spread.mean_us();
            rows.push(row(stage.as_str().to_owned(), "leader", spread));
            let part =
                |part: &Stage| row(format!("{}.{}", stage.as_str(), part.as_str()), "leader", self.leader.of(*part));
            rows.extend(parts.iter().map(part));
        }

        rows.push(json!({
            "stage": "outside",
            "at": "client",
            "records": 0,
            "mean_us": outside_us.max(0.0),
            "p50_us": null,
            "p99_us": null,
            "share": outside_us.max(0.0) / call_us.max(1.0),
        }));
        rows.extend(FOLLOWERS.map(|stage| row(stage.as_str().to_owned(), "followers", self.followers.of(stage))));
        rows
    }
}

/// Formats the stages as a table. `call_us` is the mean append latency that the clients measured.
pub(super) fn text(rows: &[Value], call_us: f64) -> String {
    if rows.is_empty() {
        return "no node reported its stages\n".to_owned();
    }
    let whole = |value: &Value| value.as_f64().map_or_else(|| "-".to_owned(), |us| format!("{us:.0}"));
    let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let cells = rows.iter().map(|row| {
        let share = format!("{:.1} %", number(row, "/share") * 100.0);
        vec![
            word(&row["stage"]),
            word(&row["at"]),
            whole(&row["p50_us"]),
            whole(&row["p99_us"]),
            whole(&row["mean_us"]),
            share,
        ]
    });
    let head = ["stage", "at", "p50 us", "p99 us", "mean us", "share of a call"];
    format!(
        "{}queue, commit, answer and outside (the client, the network and the node's thread for clients) add up to a call of \
         {call_us:.0} us;\nthe parts commit.* overlap\n",
        table(&head, 2.., cells)
    )
}

async fn read(client: &Client) -> BTreeMap<String, StageTimes> {
    ask_all(client, async |name| client.node_stages(&name).await.ok()).await
}
