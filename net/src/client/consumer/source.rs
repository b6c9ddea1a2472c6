//! The log, stream or topic that a consumer reads: its cursors, and the opening of a subscription.

use std::sync::Arc;

use graven_protocol::positions::RecordId;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::work::{CursorName, DescribeCursors, MoveCursor};
use graven_protocol::{ErrorCode, Failure};

use super::health::Health;
use crate::client::cursors::store::Offsets;
use crate::client::streams::stream_start;
use crate::client::subscription::source::Source as Subscribed;
use crate::client::{Client, RequestError, Start, SubscribeOptions, Subscription};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Log,
    /// A stream that must not be a topic of several partitions.
    Stream,
    Partition,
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
    /// The options of each subscription. Their start applies if the consumer has no position.
    pub(super) options: SubscribeOptions,
    pub(super) health: Health,
    /// Whether the subscriptions outlast every outage.
    pub(super) is_endless: bool,
}

/// Where a subscription begins.
#[derive(Debug)]
pub(super) enum Begin<'a> {
    /// At the start that the program has given.
    First,
    /// At a cursor that this consumer has just created.
    Created(&'a Offsets),
    /// At a position from an earlier read. `last` is the last record of that read, if it is known.
    Resumed {
        offsets: &'a Offsets,
        last: Option<RecordId>,
    },
    After(RecordId),
}

/// The cursor of a consumer that has just started.
#[derive(Debug)]
pub(super) struct OpenedCursor {
    pub(super) offsets: Offsets,
    pub(super) is_new: bool,
    /// Whether a trim has deleted records from after the time at which the new cursor starts.
    pub(super) has_lost_start: bool,
}

impl Source {
    /// The name and id of the stream or topic; `None` for the log.
    pub(super) fn stream(&self) -> Option<(&str, u64)> {
        (self.kind != Kind::Log).then_some((&self.name, self.id))
    }

    /// Whether the source is one stream, so that its records have that stream's offsets.
    pub(super) fn is_stream(&self) -> bool {
        matches!(self.kind, Kind::Stream | Kind::Partition)
    }

    /// Fails if the stream or topic was dropped.
    async fn check_id(&self) -> Result<(), Failure> {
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
        match self.client.inner.run(&self.subscribed(Vec::new()).position_check(last)).await {
            // The consumer has the record already, so a damaged copy at the leader must not end it.
            Err(failure) if failure.code == ErrorCode::Damaged => Ok(()),
            checked => checked,
        }
    }

    /// The offsets of the cursor `name`; empty if it does not exist.
    pub(super) async fn load_cursor(&self, name: &str) -> Result<Offsets, Failure> {
        let offsets = self.describe_cursor(name).await.map_err(RequestError::into_failure)?;
        self.check_id().await?;
        Ok(by_partition(offsets))
    }

    /// Finds the cursor `name`, and creates it in each partition that lacks it.
    pub(super) async fn open_cursor(&self, name: &str) -> Result<OpenedCursor, Failure> {
        let mut offsets = self.describe_cursor(name).await.map_err(RequestError::into_failure)?;
        let is_new = offsets.iter().all(Option::is_none);
        let mut has_lost_start = false;

        if is_new || offsets.contains(&None) {
            offsets = match self.create_cursor(name, self.options.start.clone()).await {
                Err(error) if error.code() == ErrorCode::Trimmed && self.options.skip_trimmed => {
                    has_lost_start = true;
                    self.create_cursor(name, Start::Offset(self.first_offset().await?)).await
                }
                created => created,
            }
            .map_err(RequestError::into_failure)?;
        }
        self.check_id().await?;
        Ok(OpenedCursor { offsets: by_partition(offsets), is_new, has_lost_start })
    }

    async fn describe_cursor(&self, name: &str) -> Result<Vec<Option<u64>>, RequestError> {
        Ok(match self.kind {
            Kind::Log => vec![self.client.cursor(name).get().await?],
            Kind::Stream | Kind::Partition => {
                let (mut found, _) = self.client.run(&DescribeCursors::One(self.cursor_name(name))).await?;
                vec![found.pop().map(|cursor| cursor.offset)]
            }
            Kind::Topic => {
                let info = self.client.topic_cursor(&self.name, name).info().await?;
                info.into_iter().flat_map(|info| info.partitions).map(|partition| partition.offset).collect()
            }
        })
    }

    async fn create_cursor(&self, name: &str, start: Start) -> Result<Vec<Option<u64>>, RequestError> {
        Ok(match self.kind {
            Kind::Log => vec![Some(self.client.cursor(name).advance(self.first_offset().await?).await?)],
            Kind::Stream | Kind::Partition => {
                let create = MoveCursor::Create { cursor: self.cursor_name(name), start: stream_start(&start) };
                vec![Some(self.client.run(&create).await?.0)]
            }
            Kind::Topic => self.client.topic_cursor(&self.name, name).create(start).await?.0,
        })
    }

    fn cursor_name(&self, name: &str) -> CursorName {
        CursorName { stream: self.name.to_string(), name: name.to_owned() }
    }

    /// The offset to which a node resolves the program's start.
    async fn first_offset(&self) -> Result<u64, Failure> {
        Ok(self.subscribe(Begin::First).await?.from())
    }

    /// Opens a subscription. The opening ends with the timeout, even if the subscription is
    /// endless.
    pub(super) async fn subscribe(&self, begin: Begin<'_>) -> Result<Subscription, Failure> {
        let mut options = self.options.clone();
        let mut partitions = Vec::new();
        match begin {
            Begin::First => {}
            Begin::Created(offsets) => {
                options.is_first_start = !matches!(options.start, Start::Offset(_)) && !options.check_tombstones;
                (options.start, partitions) = self.start_at(offsets);
            }
            Begin::Resumed { offsets, last } => {
                options.after = last;
                (options.start, partitions) = self.start_at(offsets);
            }
            Begin::After(last) => {
                options.after = Some(last);
                options.start = Start::Offset(last.offset.saturating_add(1));
            }
        }

        let health = self.is_endless.then(|| self.health.clone());
        self.client.open_subscription(self.subscribed(partitions), options, health).await
    }

    /// The start of a subscription at `offsets`, and for a topic its offset in each partition.
    fn start_at(&self, offsets: &Offsets) -> (Start, Vec<u64>) {
        let offset = |number| offsets.get(&number).copied().unwrap_or(0);
        if self.kind != Kind::Topic {
            return (Start::Offset(offset(0)), Vec::new());
        }

        let last = offsets.keys().next_back().copied().unwrap_or(0);
        (Start::Beginning, (0..=last).map(offset).collect())
    }

    fn subscribed(&self, offsets: Vec<u64>) -> Subscribed {
        let name = self.name.to_string();
        match self.kind {
            Kind::Log => Subscribed::Log,
            Kind::Stream | Kind::Partition => {
                Subscribed::Stream { name, id: self.id, is_partition: self.kind == Kind::Partition }
            }
            Kind::Topic => Subscribed::Set(StreamSet::Topic { name, id: self.id, offsets }),
        }
    }
}

fn by_partition(offsets: Vec<Option<u64>>) -> Offsets {
    (0..).zip(offsets).filter_map(|(number, offset)| Some((number, offset?))).collect()
}

/// Gives the failure for a missed tombstone the code of all other losses.
pub(super) fn as_loss(failure: Failure) -> Failure {
    if failure.number("tombstones_end").is_some() { Failure { code: ErrorCode::Trimmed, ..failure } } else { failure }
}
