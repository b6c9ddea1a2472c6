//! A subscription's place in its source, and the opening of a stream at that place on any node.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::feed::{Start, SubscribeRequest};
use graven_protocol::{ErrorCode, Failure};
use tokio::time::timeout;

use super::history::History;
use super::moving_end::MovingEnd;
use super::position::Position;
use super::reader::{End, Reader};
use super::source::Source;
use super::tombstones::Tombstones;
use super::trims::{self, Trims};
use crate::client::calls::Budget;
use crate::client::connection::link::Link;
use crate::client::connection::pool::ConnectionPool;
use crate::client::resume::{Open, lost};
use crate::client::{Client, Item, SubscribeOptions};

/// How long a node may take to accept a subscription. If the subscription starts at a timestamp,
/// the node must search its log first.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Place {
    pub(super) client: Client,
    pub(super) source: Source,
    pub(super) options: SubscribeOptions,
    pub(super) position: Position,
    /// Set once the next offset is known to be valid. A lagging node must then wait until it has
    /// that offset, instead of refusing the subscription.
    pub(super) has_begun: bool,
    pub(super) history: History,
    pub(super) trims: Trims,
    pub(super) tombstones: Tombstones,
    pub(super) moving_end: Option<MovingEnd>,
    /// The report of records from after the start's time that were trimmed, until it is delivered.
    pub(super) loss_at_start: Option<Item>,
    has_lost_start: bool,
}

impl Place {
    pub(super) async fn new(client: Client, source: Source, mut options: SubscribeOptions) -> Result<Place, Failure> {
        let moving_end = MovingEnd::begin(&client, &source, &mut options).await?;
        let next = match options.start {
            Start::Offset(offset) => Some(offset),
            _ => None,
        };

        Ok(Place {
            position: Position { next, until: options.until, next_entry_offset: None, has_gaps: source.is_set() },
            has_begun: false,
            history: History::new(client.clone(), &source, &options),
            trims: Trims::new(&source, &options),
            tombstones: Tombstones::new(client.clone(), &source, &options),
            moving_end,
            loss_at_start: None,
            has_lost_start: false,
            client,
            source,
            options,
        })
    }

    /// The offset of the next record to deliver; 0 until the subscription's start is known.
    pub(super) fn next_offset(&self) -> u64 {
        self.position.next.unwrap_or_default()
    }

    async fn subscribe(&mut self, pool: &ConnectionPool, link: Arc<Link>) -> Result<Reader, Failure> {
        let is_at_start = !self.has_begun || self.trims.is_floating();
        let has_no_keys = is_at_start && self.tombstones.starts_without_keys();
        let baseline = async { if has_no_keys { self.tombstones.take_baseline(&link.name).await } else { Ok(()) } };
        tokio::try_join!(self.history.check(&link.name, &mut self.position), baseline)?;

        let (reader, from) = match self.request_at(pool, &link).await {
            // A node reports a loss after a time only by its refusal.
            Err(refusal) if refusal.code == ErrorCode::Trimmed && self.options.skip_trimmed => {
                self.has_lost_start = true;
                self.loss_at_start = Some(trims::item_of(&refusal));
                self.request_at(pool, &link).await?
            }
            opened => opened?,
        };
        let resolved = self.resumes_at().is_none().then_some(from);
        let next = self.resumes_at().unwrap_or(from);
        if !has_no_keys {
            self.tombstones.check(&link.name, next).await?;
        }

        if let Some(moving_end) = &mut self.moving_end {
            moving_end.on_connection(&link, resolved);
        }
        self.position.begin(next);
        self.has_begun = true;
        self.history.on_begin(&self.options.start, next);
        Ok(reader)
    }

    /// The offset to subscribe at; `None` if the node must resolve the start.
    fn resumes_at(&self) -> Option<u64> {
        // The last records would be other ones by now, but these starts keep their meaning.
        let starts_again = self.trims.is_floating() && matches!(self.options.start, Start::Beginning | Start::Time(_));
        self.position.next.filter(|_| !starts_again)
    }

    async fn request_at(&self, pool: &ConnectionPool, link: &Arc<Link>) -> Result<(Reader, u64), Failure> {
        let start = self.resumes_at().map_or_else(|| self.options.start.clone(), Start::Offset);
        let hides_loss = matches!(start, Start::Time(_)) && !self.has_lost_start;
        let request = SubscribeRequest {
            start: self.source.start(start),
            until: self.position.until,
            skip_trimmed: (self.options.skip_trimmed && !hides_loss) || self.options.is_empty(),
            // A set reports its earlier trims only to a reader that resumes.
            resume: self.has_begun || (self.source.is_set() && self.trims.is_floating()),
        };

        let seat = pool.seat(link, Budget::Waiting).await.map_err(|failure| lost(failure.message))?;
        Reader::open(seat, &request).await.map_err(End::into_failure)
    }
}

impl Open for Place {
    type Stream = Reader;

    fn open<'a>(&'a mut self, pool: &'a ConnectionPool, link: Arc<Link>) -> BoxFuture<'a, Result<Reader, Failure>> {
        Box::pin(async move {
            let silent = lost(link.lost("the subscription was not answered"));
            timeout(ACCEPT_TIMEOUT + 4 * link.slack(), self.subscribe(pool, link)).await.unwrap_or(Err(silent))
        })
    }
}
