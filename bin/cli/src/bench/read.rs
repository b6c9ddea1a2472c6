//! `graven bench read`: subscribers that read an existing log, or follow a growing log.
//!
//! Without `--rate` all subscribers read the same records. With `--rate` they follow the log while
//! records are appended, one per append, and each record contains the time of its append. The
//! appending clients and the subscribers are in this process, so one clock measures the latencies.

use std::time::{Duration, Instant};

use clap::Args;
use graven_net::client::{Appender, Batch, Client, ClientConfig, Consistency, Item, Start, SubscribeOptions};
use graven_net::task;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::cluster::{Counters, Target};
use super::latencies::Latencies;
use super::pace::pace;
use super::{WARM_UP, join_all, number, parse_record_size};
use crate::context::Signals;
use crate::error::{CliResult, Failure};
use crate::{Global, context, out};

/// Measure subscribers that read the log, or follow it while it grows
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Examples: graven bench read --dev --subscribers 10\n          graven bench read --dev --subscribers 100 --rate 4000\n\nJSON has in any case: subscribers, records_per_second, mb_per_second (of all subscribers together), records, nodes (as in graven bench append).\nReading: slowest_records_per_second, slowest_mb_per_second.\nFollowing (--rate): appended_per_second, p50_us, p99_us, p999_us, max_us (from the append of a record to its arrival, over all subscribers), worst_p99_us (of the subscriber with the highest).\n\nThe records stay in the log."
)]
pub(super) struct Read {
    #[command(flatten)]
    target: Target,
    /// Subscribers that read at the same time
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    subscribers: u32,
    /// Connections that the subscribers share [default: one for each]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    connections: Option<u32>,
    /// Bytes in a record
    #[arg(long, value_name = "S", default_value = "256", value_parser = parse_record_size)]
    size: usize,
    /// Records to append first and then read; 0 reads the existing log from its beginning
    #[arg(long, value_name = "N", default_value_t = 1_000_000, conflicts_with = "rate")]
    records: u64,
    /// Append so many records per second, and follow them
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Option<u64>,
    /// Whole seconds to measure; without --rate it ends when all records are read
    #[arg(long, value_name = "T", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
}

/// Payload bytes per append while the log is filled before the read benchmark.
const FILL_BYTES: usize = 256 << 10;
/// Number of sessions that append while subscribers follow. One session allows only 256 appends in
/// flight, and at 20,000 appends per second a delay of 13 ms would reach that limit.
const APPENDERS: usize = 8;
/// With `--rate`: length of the prefix of each record, which holds the run's id and the append
/// time.
const STAMP_BYTES: usize = 16;

impl Read {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        if self.rate.is_some() && self.size < STAMP_BYTES {
            return Err(Failure::usage(format!("with --rate a record has at least {STAMP_BYTES} bytes")));
        }
        context::block_on_load(global, self.connections(), async {
            let mut signals = Signals::install_with_hangup()?;
            let target = if self.records == 0 { self.target.for_reading() } else { self.target.clone() };
            let measured = target.run(global, async |config| signals.interrupt(self.measure(config)).await);
            let figures = measured.await?;
            out::print_result(global, &figures, || self.text(&figures))
        })
    }

    fn connections(&self) -> u32 {
        self.connections.unwrap_or(self.subscribers).min(self.subscribers)
    }

    async fn measure(&self, config: ClientConfig) -> CliResult<Value> {
        let writer = Client::connect(config.clone()).await?;
        let mut readers = Vec::new();
        for _ in 0..self.connections() {
            readers.push(Client::connect(config.clone()).await?);
        }
        let readers = readers.iter().cycle().take(self.subscribers as usize).cloned();
        match self.rate {
            Some(rate) => follow(self, rate, &writer, readers).await,
            None => read(self, &writer, readers).await,
        }
    }

    fn text(&self, figures: &Value) -> String {
        let of = |pointer: &str| number(figures, pointer);
        let all = of("/records_per_second");
        let mb = of("/mb_per_second");
        let subscribers = self.subscribers;
        match self.rate {
            None => format!(
                "{all:.0} records/s, {mb:.1} MB/s to {subscribers} subscribers together\nthe slowest: {:.0} records/s, {:.1} MB/s\n",
                of("/slowest_records_per_second"),
                of("/slowest_mb_per_second")
            ),
            Some(_) => format!(
                "{:.0} records/s appended, {all:.0} records/s and {mb:.1} MB/s to {subscribers} subscribers together\n\
                 from append to arrival: p50 {} us, p99 {} us, p99.9 {} us, max {} us; p99 of the worst subscriber {} us\n",
                of("/appended_per_second"),
                of("/p50_us"),
                of("/p99_us"),
                of("/p999_us"),
                of("/max_us"),
                of("/worst_p99_us")
            ),
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Received {
    records: u64,
    bytes: u64,
    seconds: f64,
}

/// Appends the records, and measures how fast all subscribers read them.
async fn read(bench: &Read, writer: &Client, readers: impl Iterator<Item = Client>) -> CliResult<Value> {
    let bounds = writer.bounds(Consistency::Linearizable, None).await?;
    let (from, until) = match bench.records {
        0 => (bounds.first_offset, bounds.next_offset),
        records => (bounds.next_offset, fill(bench, writer, records).await?),
    };

    let before = Counters::read(writer).await;
    let begin = Instant::now();
    let end = begin + Duration::from_secs(bench.seconds);
    let mut subscribers = JoinSet::new();
    for client in readers {
        let mut options = SubscribeOptions::new(Start::Offset(from));
        options.until = Some(until);
        subscribers.spawn(async move {
            let mut subscription = client.subscribe_with(options).await?;
            let mut received = Received::default();
            while let Ok(Some(item)) = tokio::time::timeout_at(end.into(), subscription.next()).await {
                if let Item::Records(records) = item? {
                    // Decode each record, like a subscriber that does not keep the records.
                    received.records += records.len() as u64;
                    received.bytes += records.iter_borrowed().map(|record| record.payload.len() as u64).sum::<u64>();
                }
            }
            received.seconds = begin.elapsed().as_secs_f64();
            CliResult::Ok(received)
        });
    }

    let all = join_all(subscribers).await?;
    let after = Counters::read(writer).await;

    let sum = |of: fn(&Received) -> u64| all.iter().map(of).sum::<u64>();
    let seconds = all.iter().map(|received| received.seconds).fold(0.0, f64::max);
    let slowest = |of: fn(&Received) -> u64| {
        all.iter().map(|received| of(received) as f64 / received.seconds).fold(f64::MAX, f64::min)
    };
    let records = sum(|received| received.records);
    Ok(json!({
        "subscribers": bench.subscribers,
        "records_per_second": records as f64 / seconds,
        "mb_per_second": sum(|received| received.bytes) as f64 / seconds / 1e6,
        "slowest_records_per_second": slowest(|received| received.records),
        "slowest_mb_per_second": slowest(|received| received.bytes) / 1e6,
        "records": records,
        "seconds": seconds,
        "nodes": after.to_json(&before, records),
    }))
}

/// Appends `records` random records for the subscribers to read. Returns the offset after the last
/// record.
async fn fill(bench: &Read, writer: &Client, records: u64) -> CliResult<u64> {
    let payload: Vec<u8> = (0..bench.size).map(|_| rand::random()).collect();
    let appender = writer.appender().await?;
    let mut left = records;
    while left > 0 {
        let count = left.min((FILL_BYTES / bench.size.max(1)).clamp(1, FILL_BYTES) as u64);
        let mut batch = Batch::new();
        for _ in 0..count {
            batch.push(&payload).map_err(Failure::internal)?;
        }
        appender.send(batch).await?;
        left -= count;
    }
    let last = appender.finish().await?;
    Ok(last.map_or(0, |ack| ack.last + 1))
}

/// Appends records at the given rate, and measures their latency until they reach the subscribers.
async fn follow(bench: &Read, rate: u64, writer: &Client, readers: impl Iterator<Item = Client>) -> CliResult<Value> {
    let run: u64 = rand::random();
    let mut subscriptions = Vec::new();
    for client in readers {
        subscriptions.push(client.subscribe(Start::End).await?);
    }
    let mut appenders = Vec::new();
    for _ in 0..APPENDERS {
        appenders.push(writer.appender().await?);
    }

    let histograms = subscriptions.iter().map(|_| Latencies::new()).collect::<CliResult<Vec<_>>>()?;
    let before = Counters::read(writer).await;

    let start = Instant::now();
    let clock =
        Clock { run, start, measured_from: WARM_UP, measured_until: WARM_UP + Duration::from_secs(bench.seconds) };
    let mut subscribers = JoinSet::new();
    for (mut subscription, mut latencies) in subscriptions.into_iter().zip(histograms) {
        subscribers.spawn(async move {
            let mut last_arrival = Duration::ZERO;
            while let Some(item) = subscription.next().await {
                let Item::Records(records) = item? else { continue };
                let now = start.elapsed();
                for record in &records {
                    match clock.called(&record.payload) {
                        Some(called) if called == Duration::MAX => return Ok((latencies, last_arrival)),
                        Some(called) if clock.counts(called) => {
                            latencies.record(now.saturating_sub(called));
                            last_arrival = now;
                        }
                        _ => {}
                    }
                }
            }
            Err(Failure::internal("a subscription ended"))
        });
    }

    let size = bench.size;
    let runtime = tokio::runtime::Handle::current();
    let appending = task::spawn_blocking(move || append(appenders, rate, size, clock, &runtime));
    let (appenders, appended) = appending.await.map_err(Failure::internal)??;
    for appender in appenders {
        appender.finish().await?;
    }
    let last_acknowledgement = start.elapsed();
    let after = Counters::read(writer).await;
    writer.append([clock.record(Duration::MAX, bench.size)]).await?;

    let (all, last_arrivals): (Vec<Latencies>, Vec<Duration>) = join_all(subscribers).await?.into_iter().unzip();
    if all.iter().any(|latencies| latencies.count() != appended) {
        return Err(Failure::internal("a subscriber did not receive every record exactly once"));
    }

    let together = Latencies::sum(&all)?;
    let seconds = clock.seconds_until(last_arrivals.into_iter().max().unwrap_or_default());
    let mut figures = together.with_throughput(together.count(), bench.size, seconds);
    figures["subscribers"] = json!(bench.subscribers);
    figures["appended_per_second"] = json!(appended as f64 / clock.seconds_until(last_acknowledgement));
    figures["worst_p99_us"] = json!(all.iter().map(|latencies| latencies.quantile_us(0.99)).max());
    figures["nodes"] = after.to_json(&before, appended);
    Ok(figures)
}

/// Stamps records with their append time, and reads the stamp back when a subscriber gets them.
#[derive(Debug, Clone, Copy)]
struct Clock {
    /// A random id that distinguishes the records of this run from the records of earlier runs.
    run: u64,
    start: Instant,
    /// The end of the warm-up, relative to `start`.
    measured_from: Duration,
    measured_until: Duration,
}

impl Clock {
    fn counts(&self, called: Duration) -> bool {
        (self.measured_from..self.measured_until).contains(&called)
    }

    /// The time that the measured records took, if the last one was done at `done`. It exceeds the
    /// planned time if the cluster or a subscriber fell behind.
    fn seconds_until(&self, done: Duration) -> f64 {
        (done.max(self.measured_until) - self.measured_from).as_secs_f64()
    }

    /// Builds a payload of `size` bytes, stamped with the append time `called`. `Duration::MAX`
    /// marks the last record of a run.
    fn record(&self, called: Duration, size: usize) -> Vec<u8> {
        let nanos = u64::try_from(called.as_nanos()).unwrap_or(u64::MAX);
        let mut payload = [self.run.to_le_bytes(), nanos.to_le_bytes()].concat();
        payload.resize(size, 0x5a);
        payload
    }

    /// Reads the append time from a payload. `None` for a record that this run did not append.
    fn called(&self, payload: &[u8]) -> Option<Duration> {
        let (run, rest) = payload.split_first_chunk()?;
        let nanos = u64::from_le_bytes(*rest.first_chunk()?);
        (u64::from_le_bytes(*run) == self.run).then_some(if nanos == u64::MAX {
            Duration::MAX
        } else {
            Duration::from_nanos(nanos)
        })
    }
}

/// Appends single records at a constant rate. Returns the number of appends in the measured time.
fn append(
    appenders: Vec<Appender>,
    rate: u64,
    size: usize,
    clock: Clock,
    runtime: &tokio::runtime::Handle,
) -> CliResult<(Vec<Appender>, u64)> {
    let mut counted = 0;
    pace(rate, clock.start, clock.start + clock.measured_until, |number, at| {
        let called = at - clock.start;
        counted += u64::from(clock.counts(called));
        let appender = &appenders[number as usize % APPENDERS];
        runtime.block_on(appender.send([clock.record(called, size)]))?;
        Ok(())
    })?;
    Ok((appenders, counted))
}
