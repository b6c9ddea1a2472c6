//! Loads a cluster through Kafka's protocol in the shape of a pipeline, and prints a line of JSON.
//!
//! Idempotent producers spread JSON events over the partitions of a new topic while consumers
//! follow them. Then a new consumer catches up from the start. A run fails if a record is missing.
//!
//! ```sh
//! cargo build --release -p graven-pipeline
//! target/release/pipeline --graven target/release/graven --partitions 100 --rate 5000
//! target/release/pipeline --brokers 127.0.0.1:9092 --pids "$(pgrep -d, -f kafka.Kafka)"
//! ```
//!
//! The client does less than a real one, so that it is not the bottleneck: it reuses encoded and
//! compressed records, and reads only the headers of fetched batches. Its consumers have fixed
//! partitions, without a group or fetch sessions. Processor times need Linux.

mod consume;
mod kafka;
mod nodes;
mod produce;

use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use self::kafka::Topic;
use self::nodes::{Dev, Times};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "usage: pipeline (--graven PROGRAM | --brokers HOST:PORT [--pids PID,..]) [OPTION VALUE]..
  --graven      starts three nodes of this program, with their files under $TMPDIR
  --base-port   their first port [5470]
  --brokers     a running broker without TLS
  --pids        the processes whose processor time is reported
  --partitions  [100]    --producers [4]    --consumers [4]
  --rate        records a second in all; 0 for as many as possible [0]
  --size        bytes of a record [1024]
  --linger-ms   how long a record waits for others [1]
  --codec       none or zstd [none]
  --seconds     the measured time, after a second of warm-up [6]";
const WARM_UP: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Options {
    graven: Option<String>,
    base_port: u16,
    brokers: Option<String>,
    pids: Vec<u32>,
    partitions: usize,
    producers: usize,
    consumers: usize,
    rate: u64,
    size: usize,
    linger: Duration,
    is_zstd: bool,
    duration: Duration,
}

impl Options {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Options> {
        let linger = Duration::from_millis(1);
        let duration = Duration::from_secs(6);
        let mut options = Options { base_port: 5470, size: 1024, linger, duration, ..Options::default() };
        (options.partitions, options.producers, options.consumers) = (100, 4, 4);
        while let Some(name) = args.next() {
            let value = args.next().ok_or(USAGE)?;
            match name.as_str() {
                "--graven" => options.graven = Some(value),
                "--base-port" => options.base_port = value.parse()?,
                "--brokers" => options.brokers = Some(value),
                "--pids" => options.pids = value.split(',').map(|pid| Ok(pid.parse()?)).collect::<Result<_>>()?,
                "--partitions" => options.partitions = value.parse()?,
                "--producers" => options.producers = value.parse()?,
                "--consumers" => options.consumers = value.parse()?,
                "--rate" => options.rate = value.parse()?,
                "--size" => options.size = value.parse()?,
                "--linger-ms" => options.linger = Duration::from_millis(value.parse()?),
                "--codec" if matches!(&*value, "none" | "zstd") => options.is_zstd = value == "zstd",
                "--seconds" => options.duration = Duration::from_secs(value.parse()?),
                _ => return Err(USAGE.into()),
            }
        }
        let is_valid = options.graven.is_some() != options.brokers.is_some() && options.producers > 0;
        if is_valid && !options.duration.is_zero() { Ok(options) } else { Err(USAGE.into()) }
    }
}

/// What the threads of a run share.
#[derive(Debug)]
struct Run<'a> {
    options: &'a Options,
    topic: Topic,
    begun: Instant,
    published: Tally,
    delivered: Tally,
    /// Set when all records are acknowledged, or when a thread has failed.
    is_over: AtomicBool,
    /// The number of acknowledged records in each partition.
    ends: Vec<AtomicU64>,
}

/// Counts records, and keeps the latencies of those that arrive after the warm-up.
#[derive(Debug, Default)]
struct Tally {
    records: AtomicU64,
    latencies: Mutex<Vec<(Duration, u64)>>,
}

impl Tally {
    fn add(&self, run: &Run<'_>, records: u64, latency: Duration) {
        self.records.fetch_add(records, Ordering::Relaxed);
        if run.begun.elapsed() > WARM_UP {
            self.latencies.lock().unwrap_or_else(PoisonError::into_inner).push((latency, records));
        }
    }

    fn count(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    fn percentile_ms(&self, percent: u64) -> Option<f64> {
        let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        latencies.sort_unstable();
        let mut left = latencies.iter().map(|(_, records)| records).sum::<u64>() * percent / 100;
        for (latency, records) in latencies.iter() {
            let Some(rest) = left.checked_sub(*records) else { return Some(rounded(latency.as_secs_f64() * 1e3)) };
            left = rest;
        }
        None
    }
}

fn rounded(figure: f64) -> f64 {
    (figure * 100.0).round() / 100.0
}

fn main() {
    if let Err(error) = Options::parse(std::env::args().skip(1)).and_then(|options| measure(&options)) {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn measure(options: &Options) -> Result<()> {
    let dev = options.graven.as_ref().map(|program| Dev::start(program, options.base_port)).transpose()?;
    let (broker, pids) = match &dev {
        Some(dev) => (&dev.broker, &dev.pids),
        None => (options.brokers.as_ref().ok_or(USAGE)?, &options.pids),
    };
    let topic = Topic::create(broker, options.partitions)?;
    Times::when_idle(pids);
    let (published, delivered, is_over) = Default::default();
    let ends = (0..options.partitions).map(|_| AtomicU64::new(0)).collect();
    let run = Run { options, topic, begun: Instant::now(), published, delivered, is_over, ends };
    let mut live = live(&run, pids)?;
    live["publish_ms"] = json!({ "p50": run.published.percentile_ms(50), "p99": run.published.percentile_ms(99) });
    live["end_to_end_ms"] = json!({ "p50": run.delivered.percentile_ms(50), "p99": run.delivered.percentile_ms(99) });

    let before = Times::when_idle(pids);
    let tally = Tally::default();
    in_parallel(&run, consume::lanes(&run, 1, &tally))?;
    let catch_up = Times::now(pids).since(&before, tally.count());
    println!("{}", json!({ "stored": run.published.count(), "live": live, "catch_up": catch_up }));
    Ok(())
}

/// Produces and consumes. Returns the figures of the measured time.
fn live(run: &Run<'_>, pids: &[u32]) -> Result<Value> {
    std::thread::scope(|scope| {
        let consumers = scope.spawn(|| in_parallel(run, consume::lanes(run, run.options.consumers, &run.delivered)));
        let producers = scope.spawn(|| in_parallel(run, produce::lanes(run)));
        let [(before, first, seen_first), (after, last, seen_last)] =
            [Duration::ZERO, run.options.duration].map(|at| {
                std::thread::sleep((WARM_UP + at).saturating_sub(run.begun.elapsed()));
                (Times::now(pids), run.published.count(), run.delivered.count())
            });
        let produced = producers.join();
        run.is_over.store(true, Ordering::SeqCst);
        for ended in [produced, consumers.join()] {
            ended.map_err(|_| "a thread has panicked")??;
        }
        let mut figures = after.since(&before, last - first);
        figures["consumed_per_second"] = json!((seen_last - seen_first) / run.options.duration.as_secs());
        Ok(figures)
    })
}

/// The work of one connection.
type Lane<'a> = Box<dyn FnOnce() -> Result<()> + Send + 'a>;

fn in_parallel(run: &Run<'_>, lanes: Vec<Lane<'_>>) -> Result<()> {
    std::thread::scope(|scope| {
        let end_all = |_: &_| run.is_over.store(true, Ordering::SeqCst);
        let threads = Vec::from_iter(lanes.into_iter().map(|lane| scope.spawn(move || lane().inspect_err(end_all))));
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a thread has panicked")?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_count_records_and_not_requests() {
        let samples = [(9, 2), (1, 90), (5, 8)].map(|(ms, records)| (Duration::from_millis(ms), records));
        let tally = Tally { latencies: Mutex::new(samples.into()), ..Tally::default() };
        assert_eq!([50, 95, 99].map(|percent| tally.percentile_ms(percent)), [Some(1.0), Some(5.0), Some(9.0)]);
    }
}
