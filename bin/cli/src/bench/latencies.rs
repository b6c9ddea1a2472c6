use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::error::{CliResult, Failure};

/// A histogram of latencies in nanoseconds, with an error of at most 0.1 %.
#[derive(Debug, Clone)]
pub(super) struct Latencies(Histogram<u64>);

/// The longest latency that is recorded without allocating: more than a client's default timeout.
const PREALLOCATED_NS: u64 = 16_000_000_000;

impl Latencies {
    /// An empty histogram of about 200 kB. Create it before the clock starts.
    pub(super) fn new() -> CliResult<Latencies> {
        let mut histogram = Histogram::new_with_max(PREALLOCATED_NS, 3).map_err(Failure::internal)?;
        histogram.auto(true);
        // Writes to all pages now, so that recording causes no page faults.
        histogram.reset();
        Ok(Latencies(histogram))
    }

    pub(super) fn sum(parts: &[Latencies]) -> CliResult<Latencies> {
        Ok(Latencies(parts.iter().fold(Latencies::new()?.0, |sum, part| sum + &part.0)))
    }

    pub(super) fn record(&mut self, took: Duration) {
        self.record_n(took, 1);
    }

    pub(super) fn record_n(&mut self, took: Duration, count: u64) {
        // The histogram grows as needed. Only a latency of centuries would not fit.
        let _ = self.0.record_n(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).max(1), count);
    }

    pub(super) fn add(&mut self, other: &Latencies) {
        self.0 += &other.0;
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len()
    }

    pub(super) fn mean_us(&self) -> f64 {
        self.0.mean() / 1000.0
    }

    /// The latency at `quantile` (0 to 1).
    pub(super) fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_quantile(quantile))
    }

    /// The time by which the longest latency exceeds the median.
    pub(super) fn longest_wait(&self) -> Duration {
        self.quantile(1.0) - self.quantile(0.5)
    }

    /// The latency at `quantile` (0 to 1) in microseconds, at least 1.
    pub(super) fn quantile_us(&self, quantile: f64) -> u64 {
        (self.0.value_at_quantile(quantile) / 1000).max(1)
    }

    /// The underlying histogram, whose values are nanoseconds.
    pub(super) fn histogram(&self) -> &Histogram<u64> {
        &self.0
    }

    /// These latencies and the throughput of `records` records of `size` bytes, as a JSON object.
    pub(super) fn with_throughput(&self, records: u64, size: usize, seconds: f64) -> Value {
        let per_second = records as f64 / seconds;
        let mb_per_second = per_second * size as f64 / 1e6;
        let mut figures = json!({
            "records_per_second": per_second,
            "mb_per_second": mb_per_second,
            "records": records,
            "seconds": seconds,
        });
        self.add_to(&mut figures);
        figures
    }

    pub(super) fn add_to(&self, figures: &mut Value) {
        for (key, quantile) in [("p50_us", 0.5), ("p99_us", 0.99), ("p999_us", 0.999), ("max_us", 1.0)] {
            figures[key] = json!(self.quantile_us(quantile));
        }
    }
}

/// A few histograms into which many tasks record. With one for each of a thousand tasks, the page
/// faults and cache misses of the benchmark itself would count as latency.
#[derive(Debug, Clone)]
pub(super) struct SharedLatencies(Arc<[Mutex<Latencies>]>);

/// Enough histograms that the threads of a load rarely wait for each other.
const SHARDS: usize = 16;

impl SharedLatencies {
    pub(super) fn new() -> CliResult<SharedLatencies> {
        (0..SHARDS).map(|_| Latencies::new().map(Mutex::new)).collect::<CliResult<_>>().map(SharedLatencies)
    }

    /// Records a latency of the task with the number `task`.
    pub(super) fn record(&self, task: usize, took: Duration) {
        self.0[task % SHARDS].lock().unwrap_or_else(PoisonError::into_inner).record(took);
    }

    pub(super) fn sum(&self) -> CliResult<Latencies> {
        let mut sum = Latencies::new()?;
        for shard in self.0.iter() {
            sum.add(&shard.lock().unwrap_or_else(PoisonError::into_inner));
        }
        Ok(sum)
    }
}
