//! The log, stream or topic that a consumer reads: its cursors, and the opening of a subscription.

use std::sync::Arc;

use graven_protocol::archive::{Compacted, DescribeCompacted};
use graven_protocol::positions::RecordId;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::topics::partition_name;
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ConsumerState;
use crate::client::cursors::store::Offsets;
use crate::client::subscription::endless::Endless;
use crate::client::subscription::options::SubscribedStream;
use crate::client::{Client, RequestError, Start, SubscribeError, SubscribeOptions, Subscription, subscription};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Log,
    Stream,
    Topic,
}

#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) client: Client,
    pub(super) kind: Kind,
    /// The name of the stream or topic; empty for the log.
    pub(super) name: Arc<str>,
    /// The id that the stream or topic had when the consumer began.
    pub(super) id: u64,
    pub(super) skips_trimmed: bool,
    pub(super) state: watch::Sender<ConsumerState>,
}

/// Where a subscription begins.
#[derive(Debug)]
pub(super) enum Begin<'a> {
    /// The consumer has no position, so nothing before this start is a loss.
    First(Start),
    /// At a cursor that this consumer has just created.
    Created(&'a Offsets),
    /// At a position from an earlier read. `last` is the last record of that read, if it is known.
    Resumed {
        offsets: &'a Offsets,
        last: Option<RecordId>,
    },
    After(RecordId),
}

impl Source {
    /// The name and id of the stream or topic; `None` for the log.
    pub(super) fn stream(&self) -> Option<(&str, u64)> {
        (self.kind != Kind::Log).then_some((&self.name, self.id))
    }

    /// Fails if the stream or topic was dropped.
    pub(super) async fn check_id(&self) -> Result<(), Failure> {
        match self.stream() {
            Some((name, id)) => self.client.check_stream_id(name, id).await,
            None => Ok(()),
        }
    }

    /// Fails if the stream or topic was dropped, or if a restore has lost the record `last`. A
    /// restored cursor may be where the consumer expects it, so a conditional move is not enough.
    pub(super) async fn check_history(&self, last: Option<RecordId>) -> Result<(), Failure> {
        self.check_id().await?;
        let Some(last) = last else { return Ok(()) };
        match self.client.check_position(&self.options(Start::Beginning, Vec::new()), last).await {
            // The consumer has the record already, so a damaged copy at the leader must not end it.
            Err(failure) if failure.code == ErrorCode::Damaged => Ok(()),
            checked => checked,
        }
    }

    /// The offsets of the cursor `name`; empty if it does not exist.
    pub(super) async fn load_cursor(&self, name: &str) -> Result<Offsets, Failure> {
        let offsets = match self.kind {
            Kind::Log => self.client.cursor(name).get().await.map(|offset| vec![offset]),
            Kind::Stream => self.client.stream(&self.name).cursor(name).get().await.map(|offset| vec![offset]),
            Kind::Topic => self.client.topic_cursor(&self.name, name).info().await.map(|info| {
                info.into_iter().flat_map(|info| info.partitions).map(|partition| partition.offset).collect()
            }),
        };

        let offsets = offsets.map_err(RequestError::into_failure)?;
        self.check_id().await?;
        Ok(by_partition(offsets))
    }

    /// Creates the cursor `name` at `start`, unless it exists. Returns its offsets.
    pub(super) async fn create_cursor(&self, name: &str, start: Start) -> Result<Offsets, Failure> {
        let offsets = match self.kind {
            Kind::Log => {
                let opened = self.client.subscribe_with(self.options(start, Vec::new())).await;
                let offset = opened.map_err(SubscribeError::into_failure)?.from();
                self.client.cursor(name).advance(offset).await.map(|offset| vec![Some(offset)])
            }
            Kind::Stream => {
                self.client.stream(&self.name).cursor(name).create(start).await.map(|(offset, _)| vec![Some(offset)])
            }
            Kind::Topic => self.client.topic_cursor(&self.name, name).create(start).await.map(|(offsets, _)| offsets),
        };

        let offsets = offsets.map_err(RequestError::into_failure)?;
        self.check_id().await?;
        Ok(by_partition(offsets))
    }

    /// Opens a subscription that outlasts outages. The opening itself ends with the timeout.
    pub(super) async fn subscribe(&self, begin: Begin<'_>) -> Result<Subscription, Failure> {
        let (options, last) = match begin {
            Begin::First(ref start) => (self.options(start.clone(), Vec::new()), None),
            Begin::Created(offsets) => (self.options_at(offsets), None),
            Begin::Resumed { offsets, last } => (self.options_at(offsets), last),
            Begin::After(last) => (self.options(Start::Offset(last.offset.saturating_add(1)), Vec::new()), Some(last)),
        };

        // A start that the program chose may really lie beyond the end. For a stored position,
        // `out_of_range` means that the node lags.
        let pool = &self.client.inner.pool;
        let may_lag_until = Instant::now() + pool.timeout;
        let subscription = loop {
            let endless = Endless { last, state: self.state.clone() };
            match subscription::open_endless(self.client.inner.clone(), options.clone(), endless).await {
                Err(failure) if failure.code == ErrorCode::OutOfRange && !matches!(begin, Begin::First(_)) => {
                    if Instant::now() >= may_lag_until {
                        return Err(Failure { code: ErrorCode::Unavailable, ..failure });
                    }
                    pool.pause().await;
                }
                opened => break opened.map_err(as_loss)?,
            }
        };

        let tombstones_end = subscription.tombstones_end().unwrap_or(0);
        match begin {
            Begin::Resumed { offsets, .. } if self.kind == Kind::Topic && tombstones_end > 0 => {
                self.check_partitions_tombstones(offsets).await?;
            }
            Begin::Resumed { .. } | Begin::After(_) => check_tombstones(subscription.from(), tombstones_end)?,
            Begin::First(_) | Begin::Created(_) => {}
        }
        Ok(subscription)
    }

    fn options_at(&self, offsets: &Offsets) -> SubscribeOptions {
        let offset = |number| offsets.get(&number).copied().unwrap_or(0);
        if self.kind != Kind::Topic {
            return self.options(Start::Offset(offset(0)), Vec::new());
        }

        let last = offsets.keys().next_back().copied().unwrap_or(0);
        self.options(Start::Beginning, (0..=last).map(offset).collect())
    }

    fn options(&self, start: Start, partitions: Vec<u64>) -> SubscribeOptions {
        let mut options = SubscribeOptions::new(start);
        options.skip_gaps = true;
        options.skip_trimmed = self.skips_trimmed;
        options.check_tombstones = self.kind != Kind::Log && !self.skips_trimmed;

        let name = self.name.to_string();
        match self.kind {
            Kind::Log => {}
            Kind::Stream => options.stream = Some(SubscribedStream { name, id: self.id }),
            Kind::Topic => options.set = Some(StreamSet::Topic { name, id: self.id, offsets: partitions }),
        }
        options
    }

    async fn check_partitions_tombstones(&self, offsets: &Offsets) -> Result<(), Failure> {
        for (&number, &offset) in offsets.iter().filter(|(_, offset)| **offset > 0) {
            let question = DescribeCompacted::Stream(partition_name(&self.name, number));
            let compacted = self.client.inner.run(&question).await?.unwrap_or_default();
            check_tombstones(offset, compacted.tombstones_end)?;
        }
        Ok(())
    }
}

fn by_partition(offsets: Vec<Option<u64>>) -> Offsets {
    (0..).zip(offsets).filter_map(|(number, offset)| Some((number, offset?))).collect()
}

/// Fails if a reader that resumes at the offset `from` may keep a key whose tombstone is removed.
fn check_tombstones(from: u64, tombstones_end: u64) -> Result<(), Failure> {
    if (1..tombstones_end).contains(&from) {
        return Err(as_loss(Compacted { end: 0, tombstones_end }.missed_tombstone()));
    }
    Ok(())
}

/// Gives the failure for a missed tombstone the code of all other losses.
pub(super) fn as_loss(failure: Failure) -> Failure {
    if failure.number("tombstones_end").is_some() { Failure { code: ErrorCode::Trimmed, ..failure } } else { failure }
}
