//! The cluster that a benchmark measures, and the counters of its nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use graven_net::client::{Client, ClientConfig};
use graven_protocol::NodeStats;
use serde_json::{Value, json};

use crate::error::{CliResult, Failure};
use crate::nodes::dev::{Cluster, Home, Request, free_base_port};
use crate::scratch::Scratch;
use crate::{Global, context};

/// The options that select which cluster a benchmark measures.
#[derive(Debug, Clone, Args)]
pub(super) struct Target {
    /// Measure a temporary cluster
    #[arg(long)]
    dev: bool,
    /// Measure the cluster that clients find; the benchmark's records stay in it
    #[arg(long, conflicts_with = "dev")]
    live: bool,
}

impl Target {
    /// The target of a run that writes nothing, and so may use the configured cluster by default.
    pub(super) fn for_reading(&self) -> Target {
        Target { dev: self.dev, live: !self.dev }
    }

    /// Runs `work` against the selected cluster. Fails if none is selected.
    pub(super) async fn run<T>(
        &self,
        global: &Global,
        work: impl AsyncFnOnce(ClientConfig) -> CliResult<T>,
    ) -> CliResult<T> {
        if self.dev {
            on_temporary_cluster(global, async |config, _| work(config).await).await
        } else if self.live {
            work(context::client_config(global)?).await
        } else {
            Err(Failure::usage(
                "this benchmark writes records that stay in the log; add --dev to measure a temporary cluster, or \
                 --live to write into the cluster that clients find",
            ))
        }
    }
}

/// Runs `work` with a new cluster of three nodes, which is removed afterwards.
pub(super) async fn on_temporary_cluster<T>(
    global: &Global,
    work: impl AsyncFnOnce(ClientConfig, &mut Cluster) -> CliResult<T>,
) -> CliResult<T> {
    let scratch = Scratch::create_here()?;
    let dir = scratch.path.clone();
    let base_port = Some(free_base_port(3)?);
    let home = Home::open(&Request { dir, nodes: Some(3), base_port, settings: Vec::new() })?;
    Cluster::run(home, global, work).await
}

/// A sample of every node's counters, by node name.
pub(super) struct Counters(BTreeMap<String, NodeStats>);

impl Counters {
    /// Reads the counters of all nodes. Omits nodes that do not answer.
    pub(super) async fn read(client: &Client) -> Counters {
        Counters(ask_all(client, async |name| client.node_stats(&name).await.ok()).await)
    }

    fn since(&self, before: &Counters, name: &str, counter: fn(&NodeStats) -> u64) -> u64 {
        let now = self.0.get(name).map_or(0, counter);
        now.saturating_sub(before.0.get(name).map_or(0, counter))
    }

    /// The largest increase of one counter on any single node since the sample `before`.
    pub(super) fn max_increase(&self, before: &Counters, counter: fn(&NodeStats) -> u64) -> u64 {
        self.0.keys().map(|name| self.since(before, name, counter)).max().unwrap_or(0)
    }

    /// Each node's CPU time, syncs and frames since `before`, and its memory use, as JSON.
    /// `records` is the number of records appended or read in that time.
    pub(super) fn to_json(&self, before: &Counters, records: u64) -> Value {
        let node = |name: &str, stats: &NodeStats| {
            let cpu_seconds = self.since(before, name, |stats| stats.cpu_us) as f64 / 1e6;
            json!({
                "name": name,
                "rss_anon_bytes": stats.rss_anon_bytes,
                "cpu_seconds": cpu_seconds,
                "cpu_seconds_per_million_records": per_million(cpu_seconds, records),
                "syncs": self.since(before, name, |stats| stats.syncs),
                "frames": self.since(before, name, |stats| stats.frames),
            })
        };
        self.0.iter().map(|(name, stats)| node(name, stats)).collect()
    }
}

pub(super) fn per_million(cpu_seconds: f64, records: u64) -> f64 {
    cpu_seconds * 1e6 / records.max(1) as f64
}

/// Queries all nodes concurrently. Returns the answers by name, without nodes that are down.
pub(super) async fn ask_all<T>(client: &Client, ask: impl AsyncFn(String) -> Option<T>) -> BTreeMap<String, T> {
    let asked = client.nodes().into_iter().map(async |name| {
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, ask(name.clone())).await;
        Some((name, answer.ok()??))
    });
    futures_util::future::join_all(asked).await.into_iter().flatten().collect()
}

/// Timeout for a node's statistics. A running node answers within milliseconds, and a node that is
/// down must not prolong the measurement.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
