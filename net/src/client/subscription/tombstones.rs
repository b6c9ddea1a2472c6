//! Notices that compaction has removed a tombstone before the reader has reached it, so that the
//! reader may keep a deleted key.
//!
//! A node notices that while the reader is connected. For the time before, the client asks each
//! node that it subscribes at. Only that node's files matter: a lagging node may still have values
//! and tombstones that the leader has removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use graven_protocol::Failure;
use graven_protocol::archive::{DescribeCompacted, DescribeTombstones, RemovedTombstones};
use graven_protocol::feed::Start;
use graven_protocol::topics::partition_name;
use tokio::task::JoinSet;

use super::source::Source;
use crate::client::cursors::store::join_all;
use crate::client::requests::call::if_supported;
use crate::client::{Client, RequestError, SubscribeOptions};
use crate::task;

/// Number of partitions that a node is asked about at once. The widest topic then takes eight round
/// trips, which fit into the time that a node has to accept a subscription.
const PARTITIONS_AT_ONCE: usize = 128;

#[derive(Debug)]
pub(super) struct Tombstones {
    client: Client,
    /// `None` if the read cannot miss a tombstone.
    source: Option<DescribeCompacted>,
    partition_offsets: Vec<u64>,
    /// Whether the reader may have keys from before its start.
    is_resumed: bool,
    /// The removals that are known not to affect the reader.
    ruled_out: Option<RemovedTombstones>,
    accepts_loss: bool,
    pub(super) removed: Arc<Removed>,
}

/// What the user of a subscription learns about removed tombstones.
#[derive(Debug, Default)]
pub(super) struct Removed {
    /// The offset after the last one, or 0.
    pub(super) end: AtomicU64,
    /// Whether the reader has missed one that it needed.
    pub(super) is_missed: AtomicBool,
}

impl Tombstones {
    pub(super) fn new(client: Client, source: &Source, options: &SubscribeOptions) -> Tombstones {
        let partition_offsets = source.partition_offsets().to_vec();
        let is_resumed = match options.start {
            Start::Beginning => partition_offsets.iter().any(|offset| *offset > 0),
            Start::Offset(offset) => offset > 0,
            _ => options.check_tombstones,
        };

        Tombstones {
            client,
            source: source.for_compaction().filter(|_| !options.is_empty()),
            partition_offsets,
            is_resumed: is_resumed && !options.is_first_start,
            ruled_out: None,
            accepts_loss: options.skip_trimmed && !options.check_tombstones,
            removed: Arc::default(),
        }
    }

    /// Whether the reader has no keys at its start, so that earlier removals cannot affect it.
    pub(super) fn starts_without_keys(&self) -> bool {
        !self.is_resumed
    }

    /// Rules out all removals so far. Call this before a reader without keys subscribes at `node`.
    pub(super) async fn take_baseline(&mut self, node: &str) -> Result<(), Failure> {
        if let Some(source) = &self.source {
            self.rule_out(removed_at(&self.client, node, source.clone()).await?);
        }
        Ok(())
    }

    /// Fails if `node` has removed an unread tombstone. Call this after `node` has accepted a
    /// subscription at the offset `next`.
    pub(super) async fn check(&mut self, node: &str, next: u64) -> Result<(), Failure> {
        let Some(source) = &self.source else { return Ok(()) };
        let removed = removed_at(&self.client, node, source.clone()).await?;

        let checked = match (self.ruled_out, source) {
            (Some(ruled_out), _) => removed.check_since(ruled_out, next),
            (None, DescribeCompacted::Topic(topic)) if !self.partition_offsets.is_empty() && removed.end > 0 => {
                self.check_partitions(node, topic).await
            }
            (None, _) if next > 0 => removed.check_since(RemovedTombstones::default(), next),
            (None, _) => Ok(()),
        };
        checked.or_else(|failure| self.maybe_accept(failure))?;

        self.rule_out(removed);
        Ok(())
    }

    /// This may rule out less than before, if the subscription has moved to a lagging node.
    fn rule_out(&mut self, removed: RemovedTombstones) {
        self.ruled_out = Some(removed);
        self.removed.end.fetch_max(removed.end, Ordering::Relaxed);
    }

    /// Notes `failure` and succeeds, if it reports a missed tombstone and the reader accepts that.
    pub(super) fn maybe_accept(&self, failure: Failure) -> Result<(), Failure> {
        let end = failure.number("tombstones_end").filter(|_| self.accepts_loss).ok_or(failure)?;
        self.removed.end.fetch_max(end, Ordering::Relaxed);
        self.removed.is_missed.store(true, Ordering::Release);
        Ok(())
    }

    async fn check_partitions(&self, node: &str, topic: &str) -> Result<(), Failure> {
        let resumed: Vec<(u32, &u64)> = (0..).zip(&self.partition_offsets).filter(|(_, next)| **next > 0).collect();
        for chunk in resumed.chunks(PARTITIONS_AT_ONCE) {
            let mut checks = JoinSet::new();
            for &(number, &next) in chunk {
                let client = self.client.clone();
                let node = node.to_owned();
                let partition = DescribeCompacted::Stream(partition_name(topic, number));
                checks.spawn(task::boxed(async move {
                    removed_at(&client, &node, partition).await?.check_since(RemovedTombstones::default(), next)
                }));
            }
            join_all(checks).await?.into_iter().collect::<Result<(), Failure>>()?;
        }
        Ok(())
    }
}

async fn removed_at(client: &Client, node: &str, source: DescribeCompacted) -> Result<RemovedTombstones, Failure> {
    let removed = client.run_at(node, &DescribeTombstones(source)).await.map_err(RequestError::into_failure);
    // A node of the previous release knows no operation while it is under repair, and refuses the
    // subscription too.
    Ok(if_supported(removed)?.unwrap_or_default())
}
