//! A consumer's subscription, as single records.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use graven_protocol::stream_sets::partition_of;
use tokio::sync::watch;

use super::Delivery;
use super::source::{Kind, Source};
use crate::client::{Item, Records, StreamError, Subscription, since_boot};

/// Maximum number of records that are decoded ahead. An entry may hold millions of empty ones.
const DECODED_MAX: usize = 16_384;

/// The records that a consumer may deliver during one [tenure](super::progress::Progress::tenure).
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) tenure: u64,
    /// When the session of the consumer's lock expires.
    lease_end: Option<watch::Receiver<Duration>>,
    subscription: Subscription,
    decoded: VecDeque<Delivery>,
    /// The item after the decoded records, if it was taken from the subscription already.
    peeked: Option<Result<Item, StreamError>>,
}

impl Reading {
    pub(super) fn new(
        subscription: Subscription,
        tenure: u64,
        lease_end: Option<watch::Receiver<Duration>>,
    ) -> Reading {
        Reading { tenure, lease_end, subscription, decoded: VecDeque::new(), peeked: None }
    }

    /// Whether the lock has expired. This reads the clock, because after a pause of the process
    /// the keeper has not noticed the expiry yet.
    #[inline]
    pub(super) fn has_expired(&self) -> bool {
        self.lease_end.as_ref().is_some_and(|end| *end.borrow() <= since_boot())
    }

    /// Takes the next record, if it has arrived and no other item comes before it.
    #[inline]
    pub(super) fn take(&mut self, source: &Source) -> Option<Delivery> {
        if self.decoded.is_empty() {
            self.try_fill(source);
        }
        self.decoded.pop_front()
    }

    pub(super) fn into_subscription(self) -> Subscription {
        self.subscription
    }

    #[cold]
    fn try_fill(&mut self, source: &Source) {
        match self.peeked.take().or_else(|| self.subscription.try_next()) {
            Some(Ok(Item::Records(records))) => self.decode(records, source),
            other => self.peeked = other,
        }
    }

    /// Takes the item at which [`Reading::take`] has stopped, if it only reports progress.
    pub(super) fn take_heartbeat(&mut self) -> Option<Item> {
        self.peeked.take_if(|item| matches!(item, Ok(Item::Progress { .. } | Item::CaughtUp { .. })))?.ok()
    }

    /// Waits for the next item. Call it only after [`Reading::take`] has found no record.
    pub(super) async fn next_item(&mut self) -> Option<Result<Item, StreamError>> {
        match self.peeked.take() {
            Some(item) => Some(item),
            None => self.subscription.next().await,
        }
    }

    pub(super) fn decode(&mut self, records: Records, source: &Source) {
        let mut stream = (source.is_stream()).then(|| source.name.clone());
        let mut partition = 0;

        let mut iter = records.iter();
        while self.decoded.len() < DECODED_MAX
            && let Some(record) = iter.next()
        {
            if !source.is_stream() && iter.stream() != stream.as_deref() {
                stream = iter.stream().map(Arc::from);
                partition = stream.as_deref().map_or(0, |stream| partition_of(&source.name, stream));
            }

            let stream_offset = if source.is_stream() { Some(record.offset) } else { iter.stream_offset() };
            let passed = match stream_offset {
                Some(offset) if source.kind == Kind::Topic => (partition, offset + 1),
                _ => (0, record.offset + 1),
            };
            self.decoded.push_back(Delivery { record, stream: stream.clone(), stream_offset, passed });
        }

        if records.len() > DECODED_MAX {
            self.peeked = Some(Ok(Item::Records(Records { from: records.from + DECODED_MAX as u64, ..records })));
        }
    }
}
