//! `graven bench`: measures the disk, QUIC, and a cluster on this machine.

use std::process::{ExitCode, Termination};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;
use tokio::task::JoinSet;

use super::Global;
use super::error::{CliResult, Failure};

mod append;
mod arrivals;
mod catch_up;
mod cluster;
mod cut;
mod failover;
mod floor;
mod fsync;
mod held_runtime;
mod http;
mod latencies;
mod load;
mod lock;
mod log;
mod pace;
mod place;
mod quic;
mod read;
mod report;
mod runs;
mod stages;
mod stream;
mod worker;

/// Measure the disk, QUIC, and a cluster on this machine
#[derive(Debug, Args)]
pub(super) struct Bench {
    #[command(subcommand)]
    benchmark: Benchmark,
}

subcommands! {
    /// All benchmarks, in the order of `graven bench --help`. `QuicListener` and `FloorNode` are
    /// hidden: they are worker processes that other benchmarks start.
    Benchmark {
        Fsync(fsync::Fsync),
        Cut(cut::Cut),
        Quic(quic::Quic),
        Append(append::Append),
        Http(http::Http),
        Lock(lock::Lock),
        Stream(stream::Stream),
        Read(read::Read),
        Failover(failover::Failover),
        CatchUp(catch_up::CatchUp),
        Floor(floor::Floor),
        Report(report::Report),
        QuicListener(quic::QuicListener),
        FloorNode(floor::FloorNode),
    }
}

impl Bench {
    pub(super) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        // Worker processes skip the warning about an unoptimised build, because their parent
        // process has already printed it. `bench cut` skips it too, because it measures no speed.
        if !matches!(self.benchmark, Benchmark::QuicListener(_) | Benchmark::FloorNode(_) | Benchmark::Cut(_)) {
            crate::out::note_slow_build(global);
        }
        self.benchmark.run(global)
    }
}

/// Benchmark options: the size of each record, and the number of records in each append call.
#[derive(Debug, Clone, Args)]
struct Calls {
    /// Bytes in a record
    #[arg(long, value_name = "S", default_value = "256", value_parser = parse_record_size)]
    size: usize,
    /// Records in a call
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    batch: u32,
}

/// Unmeasured time at the start of a benchmark, in which connections, caches and the leader's
/// batching settle. Must be a whole number of seconds, because `--rate` is exact only over whole
/// seconds of the schedule.
const WARM_UP: Duration = Duration::from_secs(1);

fn parse_record_size(text: &str) -> Result<usize, String> {
    let size = graven_node::config::parse_size(text)?;
    let size = usize::try_from(size).ok().filter(|size| *size <= graven_frame::MAX_RECORD_BYTES);
    size.ok_or_else(|| "a record has at most 16M".to_owned())
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    parse_seconds_up_to(text, 3600.0)
}

fn parse_seconds_up_to(text: &str, max: f64) -> Result<f64, String> {
    let seconds = text.parse().ok().filter(|seconds| (0.001..=max).contains(seconds));
    seconds.ok_or_else(|| format!("{text:?} is not a number of seconds from 0.001 to {max}"))
}

async fn join_all<T: 'static>(mut tasks: JoinSet<CliResult<T>>) -> CliResult<Vec<T>> {
    let mut all = Vec::new();
    while let Some(done) = tasks.join_next().await {
        all.push(done.map_err(Failure::internal)??);
    }
    Ok(all)
}

fn own_cpu_seconds() -> f64 {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

/// The number at the JSON pointer `pointer`, or 0 if there is none.
fn number(figures: &Value, pointer: &str) -> f64 {
    figures.pointer(pointer).and_then(Value::as_f64).unwrap_or_default()
}

/// The median; 0 for no values.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        len => f64::midpoint(values[(len - 1) / 2], values[len / 2]),
    }
}
