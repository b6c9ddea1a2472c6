//! Counters and histograms of a node.
//!
//! A metric is declared as a [`Metric`] constant next to the code that updates it, and is
//! registered by the thread that runs that code. [`Metrics::read`] returns everything registered,
//! so no central list needs an update.
//!
//! Registering returns a handle: a [`Counter`] or a [`Histogram`]. Updates through a handle are
//! atomic, and take no lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_net::lock::lock;
use graven_protocol::{BUCKETS, LatencyHistogram, NodeValue, bucket_of};

/// The declaration of a counter or a histogram.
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
    counters: Mutex<BTreeMap<&'static str, Registered<Counter>>>,
    histograms: Mutex<BTreeMap<&'static str, Registered<Histogram>>>,
}

impl Metrics {
    /// Returns the counter for `metric`. The first call registers the counter.
    pub(crate) fn counter(&self, metric: Metric) -> Counter {
        register(&mut lock(&self.counters), metric)
    }

    /// Registers a counter that was created elsewhere, replacing any counter of the same name.
    pub(crate) fn adopt(&self, metric: Metric, counter: Counter) {
        lock(&self.counters).insert(metric.name, Registered { help: metric.help, handle: counter });
    }

    /// Returns the histogram for `metric`. The first call registers the histogram.
    pub(crate) fn histogram(&self, metric: Metric) -> Histogram {
        register(&mut lock(&self.histograms), metric)
    }

    /// Current values: counters first, then histograms, each sorted by name.
    pub(crate) fn read(&self) -> Vec<Stat> {
        let mut stats = Vec::new();
        for (name, Registered { help, handle }) in lock(&self.counters).iter() {
            stats.push(Stat { name, help, value: NodeValue::Number(handle.now()) });
        }
        for (name, Registered { help, handle }) in lock(&self.histograms).iter() {
            stats.push(Stat { name, help, value: NodeValue::Durations(handle.read()) });
        }
        stats
    }
}

#[derive(Debug)]
struct Registered<T> {
    help: &'static str,
    handle: T,
}

/// Returns the handle of `metric`, which is added to `by_name` if it is new.
fn register<T: Clone + Default>(by_name: &mut BTreeMap<&'static str, Registered<T>>, metric: Metric) -> T {
    let registered =
        by_name.entry(metric.name).or_insert_with(|| Registered { help: metric.help, handle: T::default() });
    registered.handle.clone()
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
    /// Adds `amount` atomically; all clones of the counter see the new value.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// The value itself, for a writer in another crate.
    pub(crate) fn shared(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.0)
    }

    /// Sets the counter to `value`. This is for mirroring a count that other code maintains.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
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
    /// Number of recorded durations in each range, indexed by [`bucket_of`].
    counts: Box<[AtomicU64]>,
}

impl Default for Histogram {
    fn default() -> Histogram {
        let counts = (0..BUCKETS).map(|_| AtomicU64::new(0)).collect();
        Histogram(Arc::new(Buckets { sum_us: AtomicU64::new(0), counts }))
    }
}

impl Histogram {
    pub(crate) fn record(&self, duration: Duration) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.0.sum_us.fetch_add(us, Ordering::Relaxed);
        self.0.counts[bucket_of(us)].fetch_add(1, Ordering::Relaxed);
    }

    /// A snapshot of the histogram. A duration that is being recorded concurrently may already be
    /// in the sum, but not yet in the bucket counts.
    pub(crate) fn read(&self) -> LatencyHistogram {
        let counts = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed));
        // The snapshot lists only the buckets that are not empty, each with its index.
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
        metrics.histogram(WAITS).record(Duration::from_micros(7));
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
