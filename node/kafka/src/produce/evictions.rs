//! Warns when the table of idempotent producers is too small for the load.
//!
//! A full table is normal, because producers never sign off. An eviction matters only while the
//! producer may still retry its last batch.

use std::collections::VecDeque;
use std::time::Duration;

use graven_node::handle::NodeHandle;
use graven_replica::LogOffset;
use graven_replica::features::producers::{KAFKA_PRODUCERS_MAX, ProducerWindow};
use tracing::warn;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples of the producer table to keep. They span five minutes, which is how long
/// librdkafka retries a batch.
const SAMPLES: usize = 30;

pub(crate) async fn watch(node: NodeHandle) {
    let mut samples = Samples::default();
    loop {
        if let Ok(window) = node.kafka_producer_window().await
            && samples.add(window)
        {
            warn!(
                "more than {KAFKA_PRODUCERS_MAX} pairs of a Kafka producer and a partition were used within five \
                 minutes, so a retried batch may be stored twice: reuse producers, or write to fewer partitions"
            );
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Periodic samples of [`ProducerWindow::end`], the log offset after the newest batch of any
/// idempotent producer. The oldest sample comes first.
#[derive(Debug, Default)]
struct Samples(VecDeque<LogOffset>);

impl Samples {
    /// Adds a sample of the table of idempotent producers. Returns whether the table has evicted a
    /// recent batch, meaning one written after the oldest sample was taken.
    fn add(&mut self, window: ProducerWindow) -> bool {
        let is_early = self.0.front().is_some_and(|end| window.start > *end);
        if is_early {
            self.0.clear();
        } else if self.0.len() == SAMPLES {
            self.0.pop_front();
        }

        self.0.push_back(window.end);
        is_early
    }
}
