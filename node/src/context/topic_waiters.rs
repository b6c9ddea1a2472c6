//! The workers that wait for records of a topic.
//!
//! A search for records visits every partition. So the workers of one work queue wait in a line,
//! and only the first worker watches the partitions and searches. That worker then wakes as many
//! other workers as there are records.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_net::lock::lock;
use graven_replica::features::work::table::CursorKey;

use super::stream_followers::Following;

/// One line of waiting workers for each work queue. The map key is the queue's cursor in partition
/// 0 of the topic.
#[derive(Debug, Default)]
pub(crate) struct TopicWaiters(Mutex<HashMap<CursorKey, Arc<tokio::sync::Mutex<WaitQueue>>>>);

/// The shared state of one line of waiting workers. The first worker in the line holds the lock on
/// this state.
#[derive(Debug, Default)]
pub(crate) struct WaitQueue {
    /// A subscription to the state of each partition of the topic, in partition order.
    pub(crate) followed: Vec<Following>,
    /// How many more waiting workers may try to take records before the topic's partitions are
    /// checked again. Each check admits at most one worker per available record.
    pub(crate) passes: usize,
}

impl TopicWaiters {
    pub(crate) fn line(&self, key: &CursorKey) -> Arc<tokio::sync::Mutex<WaitQueue>> {
        Arc::clone(lock(&self.0).entry(key.clone()).or_default())
    }

    /// Removes the wait queues in which no worker is waiting. Must be called regularly. A wait
    /// queue holds subscriptions to all partitions of its topic. It is kept until this call, so
    /// that a worker's next request can reuse them.
    pub(crate) fn remove_idle(&self) {
        lock(&self.0).retain(|_, line| Arc::strong_count(line) > 1);
    }
}
