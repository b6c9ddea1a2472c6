//! `graven bench append`: measures appends to a cluster. Each append is fsynced on a majority of
//! the nodes.

use std::time::{Duration, Instant};

use clap::Args;
use graven_net::client::{Client, ClientConfig};
use serde_json::{Value, json};

use super::cluster::{Counters, Target, per_million};
use super::load::{Clients, Load, Outcome, Running};
use super::stages::{self, Stages};
use super::{WARM_UP, number, own_cpu_seconds};
use crate::context::Signals;
use crate::error::CliResult;
use crate::out::human_size;
use crate::{Global, context, out};

/// Measure appends: throughput, latency, and the work of each node
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench append --dev --clients 16 --in-flight 4 --size 256 --batch 16 --seconds 10\n\nThe records stay in the log."
)]
pub(super) struct Append {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    load: Load,
    /// Whole seconds to measure
    #[arg(long, value_name = "T", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Start the clock before the first connection, and connect all clients at once
    #[arg(long)]
    cold: bool,
    /// Report how long each stage of an append took in the nodes
    #[arg(long)]
    stages: bool,
    /// Measure N times and report the rates over all runs, and the median of other figures
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// The state of the clients just before the measured time.
enum Start {
    /// The clients have warmed up, and are measured from this time on.
    Warm(Instant, Running),
    /// The clients have loaded their certificates, but have not begun to connect.
    Cold(Clients),
}

impl Append {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on_load(global, self.load.connections(), async {
            let mut signals = Signals::install_with_hangup()?;
            let mut runs = Vec::new();
            let measured = self.target.run(global, async |config| {
                let mut is_interrupted = false;
                while !is_interrupted && runs.len() < self.runs as usize {
                    let (figures, interrupted) = self.measure(&config, &mut signals, global).await?;
                    runs.push(figures);
                    is_interrupted = interrupted;
                }
                Ok(())
            });
            measured.await?;
            let figures = super::runs::combine(&runs);
            out::print_result(global, &figures, || self.text(&figures))
        })
    }

    /// Runs one measurement. Returns the results, and whether a signal ended the measurement early.
    async fn measure(&self, config: &ClientConfig, signals: &mut Signals, global: &Global) -> CliResult<(Value, bool)> {
        let client = &signals.interrupt(async { Ok(Client::connect(config.clone()).await?) }).await?;
        let mut stages = self.stages.then(Stages::default);
        let length = Duration::from_secs(self.seconds);
        let start = if self.cold {
            Start::Cold(self.load.unconnected(config)?)
        } else {
            let clients = signals.interrupt(self.load.connect(config)).await?;
            let begin = Instant::now() + WARM_UP;
            let running = clients.start(begin, begin + length);
            tokio::time::sleep_until(begin.into()).await;
            Start::Warm(begin, running)
        };

        let before = Counters::read(client).await;
        if let Some(stages) = &mut stages {
            stages.begin(client).await;
        }
        let cpu_before = own_cpu_seconds();
        let (begin, running) = match start {
            Start::Warm(begin, running) => (begin, running),
            Start::Cold(clients) => {
                let begin = Instant::now();
                (begin, clients.start(begin, begin + length))
            }
        };

        let end = begin + length;
        let is_interrupted = tokio::select! {
            () = tokio::time::sleep_until(end.into()) => false,
            () = signals.recv() => true,
        };
        if is_interrupted {
            running.stop();
        }

        // Cap the duration at --seconds, because the clients stop counting at that time, even if
        // this task wakes up later.
        let seconds = begin.elapsed().as_secs_f64().min(self.seconds as f64);
        let cpu_seconds = own_cpu_seconds() - cpu_before;
        let after = Counters::read(client).await;
        if let Some(stages) = &mut stages {
            stages.end(client).await;
        }

        let (mut outcome, latencies) = running.finish(global).await?;
        if let Some(offered) = self.load.offered_records(seconds) {
            // Cap the count at the records that `--rate` scheduled in the measured interval. Any
            // excess consists of delayed records from the warm-up.
            outcome.records = outcome.records.min(offered);
        }

        let mut figures = latencies.with_throughput(outcome.records, self.load.calls.size, seconds);
        figures["mean_us"] = json!(latencies.mean_us());
        add_costs(&mut figures, &outcome, cpu_seconds, &before, &after);
        if !is_interrupted && let Some(unsent) = self.load.unsent_calls(self.seconds, &outcome) {
            figures["unsent_calls"] = json!(unsent);
        }
        if self.cold {
            figures["connecting_us"] = json!(outcome.connecting.as_micros() as u64);
        }
        if let Some(stages) = &stages {
            figures["stages"] = stages.rows(latencies.mean_us()).into();
        }
        Ok((figures, is_interrupted))
    }

    fn text(&self, figures: &Value) -> String {
        let of = |pointer: &str| number(figures, pointer);
        let mut text = format!(
            "{:.0} records/s, {:.1} MB/s ({} records of {} bytes, {:.1} in a frame, {} errors, {} elections)\n\
             latency of a call of {} records: p50 {} us, p99 {} us, p99.9 {} us, max {} us\n\
             clients: {:.1} s of CPU for a million records\n",
            of("/records_per_second"),
            of("/mb_per_second"),
            of("/records"),
            self.load.calls.size,
            of("/records_per_frame"),
            of("/errors"),
            of("/elections"),
            self.load.calls.batch,
            of("/p50_us"),
            of("/p99_us"),
            of("/p999_us"),
            of("/max_us"),
            of("/clients_cpu_seconds_per_million_records"),
        );

        if self.cold {
            text.push_str(&format!("connecting: {} us until the last client's first answer\n", of("/connecting_us")));
        }
        if let Some(unsent @ 1..) = figures["unsent_calls"].as_u64() {
            text.push_str(&format!("behind the rate: {unsent} planned calls were never sent, and have no latency\n"));
        }
        for node in figures["nodes"].as_array().into_iter().flatten() {
            text.push_str(&format!(
                "{}: {} syncs, {} frames, {:.1} s of CPU ({:.1} for a million records), {} of memory\n",
                node["name"].as_str().unwrap_or_default(),
                node["syncs"],
                node["frames"],
                number(node, "/cpu_seconds"),
                number(node, "/cpu_seconds_per_million_records"),
                human_size(node["rss_anon_bytes"].as_u64().unwrap_or_default())
            ));
        }
        if let Some(rows) = figures["stages"].as_array() {
            text.push_str(&stages::text(rows, of("/mean_us")));
        }
        text
    }
}

/// Adds the clients' errors and processor time, and the work of the nodes, to `figures`.
fn add_costs(figures: &mut Value, outcome: &Outcome, cpu_seconds: f64, before: &Counters, after: &Counters) {
    let frames = after.max_increase(before, |stats| stats.frames);
    figures["errors"] = json!(outcome.errors);
    figures["elections"] = json!(after.max_increase(before, |stats| stats.elections));
    figures["records_per_frame"] = json!(outcome.records as f64 / frames.max(1) as f64);
    figures["clients_cpu_seconds_per_million_records"] = json!(per_million(cpu_seconds, outcome.records));
    figures["nodes"] = after.to_json(before, outcome.records);
}
