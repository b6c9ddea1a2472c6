//! `graven bench lock`: measures the latency of locks compared with appends, and the CPU cost of
//! idle sessions.

use std::time::{Duration, Instant};

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _};
use graven_net::client::{Client, ClientConfig, Session};
use serde_json::{Value, json};

use super::cluster::{Counters, Target};
use super::latencies::Latencies;
use super::{number, own_cpu_seconds, parse_seconds};
use crate::context::Signals;
use crate::error::CliResult;
use crate::{Global, context, out};

/// Measure locks, and what idle sessions cost
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench lock --dev --sessions 10000\n\nWith a single client, alternately: the latency of an append of 256 bytes, of taking and releasing a free lock, and of the hand-over of a lock to a waiting client. Then the cost of idle sessions of 10 s: the entries that the leader wrote for them, and the additional processor time of all nodes.\n\nJSON: append_p50_us, lock_and_release_p50_us, hand_over_p50_us, and the same with p99; sessions, session_frames, session_cores, client_cores."
)]
pub(super) struct Lock {
    #[command(flatten)]
    target: Target,
    /// Idle sessions
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(0..=50_000))]
    sessions: u32,
    /// Seconds for each of the two measurements: latencies, and idle sessions
    #[arg(long, value_name = "T", default_value = "10", value_parser = parse_seconds)]
    seconds: f64,
}

const TTL: Duration = Duration::from_secs(10);
const BEGUN_AT_ONCE: usize = 64;
/// How long the lock holder waits before it releases the lock, so that the competing lock request
/// is already waiting at the leader.
const PARKED: Duration = Duration::from_millis(5);

impl Lock {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on(global, async {
            let mut signals = Signals::install_with_hangup()?;
            let measured = self.target.run(global, async |config| signals.interrupt(self.measure(config)).await);
            let figures = measured.await?;
            out::print_result(global, &figures, || self.text(&figures))
        })
    }

    async fn measure(&self, config: ClientConfig) -> CliResult<Value> {
        let client = Client::connect(config).await?;
        let mut figures = self.latencies(&client).await?;
        let idle = self.cores(&client).await;
        let begun = futures_util::stream::iter(0..self.sessions).map(|_| client.session(TTL));
        let sessions: Vec<Session> = begun.buffer_unordered(BEGUN_AT_ONCE).try_collect().await?;
        let busy = self.cores(&client).await;
        figures["sessions"] = json!(sessions.len());
        figures["session_frames"] = json!(busy.frames.saturating_sub(idle.frames));
        figures["session_cores"] = json!((busy.nodes - idle.nodes).max(0.0));
        figures["client_cores"] = json!((busy.client - idle.client).max(0.0));
        Ok(figures)
    }

    async fn latencies(&self, client: &Client) -> CliResult<Value> {
        let session = client.session(TTL).await?;
        let other = client.session(TTL).await?;
        let [mut append, mut lock, mut hand_over] = [Latencies::new()?, Latencies::new()?, Latencies::new()?];
        let record = vec![b'x'; 256];
        let end = Instant::now() + Duration::from_secs_f64(self.seconds);
        let mut holder = (session.lock("bench hand-over").await?, &session, &other);
        while Instant::now() < end {
            let begin = Instant::now();
            client.append([record.as_slice()]).await?;
            append.record(begin.elapsed());

            let begin = Instant::now();
            session.lock("bench").await?.release().await;
            lock.record(begin.elapsed());

            let (held, own, next) = holder;
            let waiting = async {
                let held = next.lock("bench hand-over").await;
                (held, Instant::now())
            };
            let release = async {
                tokio::time::sleep(PARKED).await;
                let begin = Instant::now();
                held.release().await;
                begin
            };
            let ((held, granted), released) = tokio::join!(waiting, release);
            hand_over.record(granted.duration_since(released));
            holder = (held?, next, own);
        }

        let mut figures = json!({});
        for (name, latencies) in [("append", append), ("lock_and_release", lock), ("hand_over", hand_over)] {
            figures[format!("{name}_p50_us")] = json!(latencies.quantile_us(0.5));
            figures[format!("{name}_p99_us")] = json!(latencies.quantile_us(0.99));
        }
        Ok(figures)
    }

    /// Measures the CPU use of the nodes and of this process while no requests are sent.
    async fn cores(&self, client: &Client) -> Cores {
        let before = Counters::read(client).await;
        let own = own_cpu_seconds();
        let begin = Instant::now();
        tokio::time::sleep(Duration::from_secs_f64(self.seconds)).await;
        let after = Counters::read(client).await;
        let elapsed = begin.elapsed().as_secs_f64();

        let nodes = after.to_json(&before, 1);
        let seconds = nodes.as_array().into_iter().flatten().map(|node| number(node, "/cpu_seconds")).sum::<f64>();
        Cores {
            frames: after.max_increase(&before, |stats| stats.frames),
            nodes: seconds / elapsed,
            client: (own_cpu_seconds() - own) / elapsed,
        }
    }

    fn text(&self, figures: &Value) -> String {
        let of = |pointer: &str| number(figures, pointer);
        format!(
            "append            p50 {:>6} us, p99 {:>6} us\nlock and release  p50 {:>6} us, p99 {:>6} us\nhand-over         p50 {:>6} us, p99 {:>6} us\n\
             {} idle sessions: {} entries, {:.3} cores of all nodes, {:.3} of the client\n",
            of("/append_p50_us"),
            of("/append_p99_us"),
            of("/lock_and_release_p50_us"),
            of("/lock_and_release_p99_us"),
            of("/hand_over_p50_us"),
            of("/hand_over_p99_us"),
            of("/sessions"),
            of("/session_frames"),
            of("/session_cores"),
            of("/client_cores")
        )
    }
}

struct Cores {
    frames: u64,
    nodes: f64,
    client: f64,
}
