//! The workers that wait for records of a topic.
//!
//! A search for records visits every partition. So the workers of one queue wait in line, and only
//! the first watches the partitions and searches. It then releases as many workers as there are
//! records.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_replica::work::table::CursorKey;

use super::stream_followers::Following;
use super::work_positions::lock;

/// A line for each queue that has waiting workers, by the key of its cursor in partition 0.
#[derive(Debug, Default)]
pub(crate) struct TopicWaiters(Mutex<HashMap<CursorKey, Arc<tokio::sync::Mutex<Line>>>>);

/// The state that the first worker in a line holds.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// The partitions, in order.
    pub(crate) followed: Vec<Following>,
    /// How many more workers may be released without a new search.
    pub(crate) passes: usize,
}

impl TopicWaiters {
    pub(crate) fn line(&self, key: &CursorKey) -> Arc<tokio::sync::Mutex<Line>> {
        Arc::clone(lock(&self.0).entry(key.clone()).or_default())
    }

    /// Forgets the lines without workers. Must be called regularly. Until then a line is kept, so
    /// that a worker need not follow all partitions anew for each request.
    pub(crate) fn remove_idle(&self) {
        lock(&self.0).retain(|_, line| Arc::strong_count(line) > 1);
    }
}
