//! Counters and histograms of a node.
//!
//! A metric is declared as a [`Metric`] constant next to the code that updates it, and is
//! registered by the thread that runs that code. [`Metrics::read`] returns everything registered,
//! so no central list needs an update.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use graven_protocol::{BUCKETS, LatencyHistogram, NodeValue, bucket_of};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Metric {
    /// The name in `snake_case`, as Prometheus requires. Names of durations have no unit suffix.
    pub(crate) name: &'static str,
    /// Help text of one sentence.
    pub(crate) help: &'static str,
}

/// The metrics of one node. Not global, because a process may run several nodes.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    counters: Mutex<BTreeMap<&'static str, (&'static str, Counter)>>,
    histograms: Mutex<BTreeMap<&'static str, (&'static str, Histogram)>>,
}

impl Metrics {
    /// Returns the counter for `metric`. The first call registers the counter.
    pub(crate) fn counter(&self, metric: Metric) -> Counter {
        let mut counters = lock(&self.counters);
        let (_, counter) = counters.entry(metric.name).or_insert_with(|| (metric.help, Counter::default()));
        counter.clone()
    }

    /// Registers a counter that was created elsewhere, replacing any counter of the same name.
    pub(crate) fn adopt(&self, metric: Metric, counter: Counter) {
        lock(&self.counters).insert(metric.name, (metric.help, counter));
    }

    /// Returns the histogram for `metric`. The first call registers the histogram.
    pub(crate) fn histogram(&self, metric: Metric) -> Histogram {
        let mut histograms = lock(&self.histograms);
        let (_, histogram) = histograms.entry(metric.name).or_insert_with(|| (metric.help, Histogram::default()));
        histogram.clone()
    }

    /// Current values: counters first, then histograms, each sorted by name.
    pub(crate) fn read(&self) -> Vec<Stat> {
        let counters: Vec<Stat> = lock(&self.counters)
            .iter()
            .map(|(name, (help, counter))| Stat { name, help, value: NodeValue::Number(counter.now()) })
            .collect();
        let histograms = lock(&self.histograms);
        let histograms = histograms.iter().map(|(name, (help, histogram))| Stat {
            name,
            help,
            value: NodeValue::Durations(histogram.read()),
        });
        counters.into_iter().chain(histograms).collect()
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One metric of a node, with its value at the time it was read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Stat {
    pub name: &'static str,
    /// Help text of one sentence.
    pub help: &'static str,
    pub value: NodeValue,
}

/// A monotonic counter with one writer and any number of readers. Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    /// Adds `more` atomically; all clones of the counter see the new value.
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Sets the counter to `now`. This is for mirroring a count that other code maintains.
    pub fn set(&self, now: u64) {
        self.0.store(now, Ordering::Relaxed);
    }

    /// The current value. The load is relaxed, so it is not ordered with reads of other counters.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A histogram of durations since the node started. Clones share the buckets.
#[derive(Debug, Clone)]
pub(crate) struct Histogram(Arc<Buckets>);

#[derive(Debug)]
struct Buckets {
    sum_us: AtomicU64,
    counts: Box<[AtomicU64]>,
}

impl Default for Histogram {
    fn default() -> Histogram {
        let counts = (0..BUCKETS).map(|_| AtomicU64::new(0)).collect();
        Histogram(Arc::new(Buckets { sum_us: AtomicU64::new(0), counts }))
    }
}

impl Histogram {
    pub(crate) fn note(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.0.sum_us.fetch_add(us, Ordering::Relaxed);
        self.0.counts[bucket_of(us)].fetch_add(1, Ordering::Relaxed);
    }

    /// A snapshot of the histogram. A duration that is being recorded concurrently may already be
    /// in the sum, but not yet in the bucket counts.
    pub(crate) fn read(&self) -> LatencyHistogram {
        let counts = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let counts = (0..).zip(counts).filter(|(_, count)| *count > 0).collect();
        LatencyHistogram { sum_us: self.0.sum_us.load(Ordering::Relaxed), counts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPLES: Metric = Metric { name: "apples_total", help: "Apples counted." };
    const WAITS: Metric = Metric { name: "wait_duration", help: "How long apples wait." };

    #[test]
    fn a_metric_is_read_once_it_is_registered() {
        let metrics = Metrics::default();
        assert_eq!(metrics.read(), []);
        metrics.counter(APPLES).add(3);
        metrics.counter(APPLES).add(4);
        metrics.histogram(WAITS).note(Duration::from_micros(7));
        let waits = LatencyHistogram { sum_us: 7, counts: vec![(bucket_of(7) as u16, 1)] };
        assert_eq!(
            metrics.read(),
            [
                Stat { name: "apples_total", help: "Apples counted.", value: NodeValue::Number(7) },
                Stat { name: "wait_duration", help: "How long apples wait.", value: NodeValue::Durations(waits) },
            ]
        );
    }
}
