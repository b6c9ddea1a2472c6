//! `graven bench stream`: measures the cost of having many streams: the time to create, append to
//! and open them, and their memory use.

use std::time::{Duration, Instant};

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _};
use graven_net::client::{Client, ClientConfig, NamedStream, Start, StreamAttributes};
use serde_json::{Value, json};

use super::cluster::{Target, ask_all};
use super::latencies::Latencies;
use super::{number, parse_seconds};
use crate::context::Signals;
use crate::error::CliResult;
use crate::{Global, context, out};

/// Measure what many streams cost
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench stream --dev --streams 100000\n\nCreates the streams, 256 at a time. Then 64 callers append 256 bytes at a time, in turns to one stream and to any of them, and one reader opens streams at random and waits for the first record. The memory is what the largest node has more than before.\n\nThe streams are named bench/0, bench/1 and so on, and stay. A later run uses them again, so they count neither as created nor for the memory.\n\nJSON: streams, created,  created_per_s, one_stream_per_s, any_stream_per_s, open_p50_us, open_p99_us, memory_bytes."
)]
pub(super) struct Stream {
    #[command(flatten)]
    target: Target,
    /// Streams
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    streams: u32,
    /// Seconds for each measurement: appends to one stream, appends to all streams, and opening
    #[arg(long, value_name = "T", default_value = "5", value_parser = parse_seconds)]
    seconds: f64,
}

const CREATED_AT_ONCE: usize = 256;
const CALLERS: u32 = 64;
/// How often the benchmark alternates between appending to a single stream and to all streams.
const TURNS: u32 = 4;

impl Stream {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on(global, async {
            let mut signals = Signals::install_with_hangup()?;
            let measured = self.target.run(global, async |config| signals.interrupt(self.measure(config)).await);
            let figures = measured.await?;
            out::print_result(global, &figures, || text(&figures))
        })
    }

    async fn measure(&self, config: ClientConfig) -> CliResult<Value> {
        let client = Client::connect(config).await?;
        let memory = memory(&client).await;
        let streams: Vec<NamedStream> = (0..self.streams).map(|at| client.stream(&format!("bench/{at}"))).collect();

        let begin = Instant::now();
        let created = futures_util::stream::iter(&streams).map(|stream| stream.create(StreamAttributes::default()));
        let are_new: Vec<bool> = created.buffer_unordered(CREATED_AT_ONCE).try_collect().await?;
        let created = are_new.into_iter().filter(|is_new| *is_new).count();
        let created_per_s = created as f64 / begin.elapsed().as_secs_f64();

        let mut one = Appended::default();
        let mut any = Appended::default();
        let mut loads = [(&streams[..1], &mut one), (&streams[..], &mut any)];
        for _ in 0..TURNS {
            for (streams, appended) in &mut loads {
                let begin = Instant::now();
                appended.appends += self.append(streams).await?;
                appended.time += begin.elapsed();
            }
            // The loads take turns in going first.
            loads.reverse();
        }

        let mut opened = Latencies::new()?;
        let end = Instant::now() + Duration::from_secs_f64(self.seconds);
        for stream in streams.iter().cycle().step_by(STEP) {
            if Instant::now() > end {
                break;
            }
            stream.append([RECORD]).await?;
            let begin = Instant::now();
            stream.subscribe(Start::Beginning).await?.next().await.transpose()?;
            opened.record(begin.elapsed());
        }

        let per_s = |appended: Appended| (appended.appends as f64 / appended.time.as_secs_f64()).round();
        Ok(json!({
            "streams": self.streams,
            "created": created,
            "created_per_s": created_per_s.round(),
            "one_stream_per_s": per_s(one),
            "any_stream_per_s": per_s(any),
            "open_p50_us": opened.quantile_us(0.5),
            "open_p99_us": opened.quantile_us(0.99),
            "memory_bytes": self::memory(&client).await.saturating_sub(memory),
        }))
    }

    /// Appends to `streams` from concurrent callers for `1 / TURNS` of `--seconds`. Returns the
    /// number of appends.
    async fn append(&self, streams: &[NamedStream]) -> CliResult<u64> {
        let end = Instant::now() + Duration::from_secs_f64(self.seconds / f64::from(TURNS));
        let callers = (0..CALLERS as usize).map(async |caller| -> CliResult<u64> {
            let mut appends = 0;
            while Instant::now() < end {
                let at = (caller + CALLERS as usize * appends as usize * STEP) % streams.len();
                streams[at].append([RECORD]).await?;
                appends += 1;
            }
            Ok(appends)
        });
        Ok(futures_util::future::try_join_all(callers).await?.into_iter().sum())
    }
}

/// A number of appends, and the time until the last of them was acknowledged.
#[derive(Default)]
struct Appended {
    appends: u64,
    time: Duration,
}

/// Stride through the list of streams. The stride is a prime number, so that every stream is
/// visited.
const STEP: usize = 7919;
const RECORD: &[u8] = &[b'x'; 256];

/// The highest anonymous resident memory among the nodes, in bytes.
async fn memory(client: &Client) -> u64 {
    let nodes = ask_all(client, async |name| client.node_stats(&name).await.ok()).await;
    nodes.values().map(|stats| stats.rss_anon_bytes).max().unwrap_or(0)
}

fn text(figures: &Value) -> String {
    let of = |pointer: &str| number(figures, pointer);
    format!(
        "{} streams created, {}/s\nappends: {}/s to one stream, {}/s to any\nopen and read one: p50 {} us, p99 {} us\nmemory of a node: {} more\n",
        of("/created"),
        of("/created_per_s"),
        of("/one_stream_per_s"),
        of("/any_stream_per_s"),
        of("/open_p50_us"),
        of("/open_p99_us"),
        out::human_size(of("/memory_bytes") as u64)
    )
}
