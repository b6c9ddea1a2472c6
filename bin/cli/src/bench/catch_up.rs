//! `graven bench catch-up`: measures how fast a restarted follower catches up under a steady load.

use std::time::{Duration, Instant};

use clap::Args;
use graven_net::client::{Client, ClientConfig, Consistency};
use serde_json::{Value, json};

use super::cluster::on_temporary_cluster;
use super::load::{RECORD_BYTES, under_load};
use super::number;
use crate::context::Signals;
use crate::error::{CliResult, Failure};
use crate::nodes::dev::Cluster;
use crate::out::human_size;
use crate::{Global, context, out};

/// Measure how fast a restarted follower catches up, and how that delays appends
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench catch-up --missed 1G --rate 20000\n\nRuns on a temporary cluster of three nodes, which takes three times as much disk space as is missed.\nJSON: mb_per_second, seconds, missed_bytes, and with a rate p99_us, p99_before_us, p99_ratio."
)]
pub(super) struct CatchUp {
    /// Bytes of records that the follower misses
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = parse_missed)]
    missed: u64,
    /// Records per second that are appended before and during the catch-up; 0 for none
    #[arg(long, value_name = "R", default_value_t = 20_000, value_parser = parse_rate)]
    rate: u64,
}

fn parse_missed(text: &str) -> Result<u64, String> {
    let missed = graven_node::config::parse_size(text)?;
    (1 << 20..=64 << 30).contains(&missed).then_some(missed).ok_or_else(|| "from 1M to 64G can be missed".to_owned())
}

fn parse_rate(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(rate @ (0 | 16..=1_000_000)) => Ok(rate),
        _ => Err("the rate must be 0, or from 16 to 1000000".to_owned()),
    }
}

/// How long append latency is measured before the follower is killed, for comparison. A warm-up of
/// the same length comes first.
const BASELINE: Duration = Duration::from_secs(3);
/// Pause before the follower is restarted. The disk is still busy with the preceding bulk load, and
/// that work must not count as catch-up time.
const DISK_SETTLES: Duration = Duration::from_secs(3);
/// The benchmark fails if a node's next offset does not advance for this long.
const STUCK_AFTER: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(10);

impl CatchUp {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on(global, async {
            let mut signals = Signals::install_with_hangup()?;
            let measured = on_temporary_cluster(global, async |config, cluster| {
                signals.interrupt(self.measure(&config, cluster, global)).await
            });
            let figures = measured.await?;
            out::print_result(global, &figures, || text(&figures))
        })
    }

    async fn measure(&self, config: &ClientConfig, cluster: &mut Cluster, global: &Global) -> CliResult<Value> {
        let client = Client::connect(config.clone()).await?;
        let before = self.baseline_p99_us(config, global).await?;

        let leader = cluster.leader().await?;
        let Some(follower) = client.nodes().into_iter().find(|name| *name != leader) else {
            return Err(Failure::internal("there is no follower"));
        };
        cluster.kill(&follower);
        let from = next_offset(&client, &leader).await?;
        let missed = reaches(&client, &leader, from + self.missed / RECORD_BYTES as u64);
        under_load(None, config, global, missed).await?;
        tokio::time::sleep(DISK_SETTLES).await;

        let catch_up = async {
            cluster.restart(&follower).await?;
            let began = Instant::now();
            let until = next_offset(&client, &leader).await?;
            // Uses a new client: the existing client remembers that the follower was down, and
            // would back off before it reconnects.
            reaches(&Client::connect(config.clone()).await?, &follower, until).await?;

            let seconds = began.elapsed().as_secs_f64();
            let bytes = (until - from) * RECORD_BYTES as u64;
            Ok(json!({ "mb_per_second": bytes as f64 / 1e6 / seconds, "seconds": seconds, "missed_bytes": bytes }))
        };
        let Some(before) = before else { return catch_up.await };

        let (mut figures, during) = under_load(Some(self.rate), config, global, catch_up).await?;

        let p99 = during.quantile_us(0.99);
        figures["p99_us"] = json!(p99);
        figures["p99_before_us"] = json!(before);
        figures["p99_ratio"] = json!(p99 as f64 / before as f64);
        Ok(figures)
    }

    /// The latency of appends while all nodes are up to date; `None` if the rate is 0.
    async fn baseline_p99_us(&self, config: &ClientConfig, global: &Global) -> CliResult<Option<u64>> {
        if self.rate == 0 {
            return Ok(None);
        }

        let wait = async || {
            tokio::time::sleep(BASELINE).await;
            Ok(())
        };
        under_load(Some(self.rate), config, global, wait()).await?;
        let ((), latencies) = under_load(Some(self.rate), config, global, wait()).await?;
        Ok(Some(latencies.quantile_us(0.99)))
    }
}

async fn next_offset(client: &Client, node: &str) -> CliResult<u64> {
    Ok(client.bounds(Consistency::Local, Some(node)).await?.next_offset)
}

/// Waits until `node` has all records before `offset` and knows that they are committed.
async fn reaches(client: &Client, node: &str, offset: u64) -> CliResult {
    let mut at = 0;
    let mut since = Instant::now();
    while at < offset {
        let next = next_offset(client, node).await?;
        if next > at {
            at = next;
            since = Instant::now();
        } else if since.elapsed() > STUCK_AFTER {
            return Err(Failure::internal(format!("{node} has been at offset {at} for {STUCK_AFTER:?}")));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    Ok(())
}

fn text(figures: &Value) -> String {
    let of = |pointer: &str| number(figures, pointer);
    let speed = format!(
        "a follower that missed {} caught up in {:.1} s: {:.0} MB/s\n",
        human_size(figures["missed_bytes"].as_u64().unwrap_or_default()),
        of("/seconds"),
        of("/mb_per_second"),
    );
    if figures["p99_us"].is_null() {
        return speed;
    }

    format!(
        "{speed}appends meanwhile: p99 {:.1} ms, {:.1} times the {:.1} ms of before\n",
        of("/p99_us") / 1e3,
        of("/p99_ratio"),
        of("/p99_before_us") / 1e3,
    )
}
