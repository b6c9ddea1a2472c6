//! The options of a consumer, and its start.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::Failure;
use tokio::sync::Mutex as AsyncMutex;

use super::health::Health;
use super::items::{CursorMarks, ItemCursor};
use super::keeper::{Exclusive, Keeper};
use super::progress::Shared;
use super::reading::Reading;
use super::source::{Begin, Kind, OpenedCursor, Source, as_loss};
use super::{Consumer, ConsumerState, Position, usage};
use crate::client::cursors::store::CursorStore;
use crate::client::{Client, ConsumeError, NamedStream, RequestError, Start, SubscribeOptions, Subscription};
use crate::wall_clock::now_ms;

/// How far a start may lie ahead of this host's clock, which may differ from the leader's.
const CLOCK_SLACK_MS: u64 = 60_000;

/// The options of a [`Consumer`]. Await it to start the consumer, which takes at most the client's
/// timeout.
///
/// # Errors
/// Awaiting it fails with `usage` for options that contradict each other, `forbidden` for a cursor
/// that workers use, and `unavailable`, `timeout` or `disk_full` during an outage. It can also fail
/// like [`Consumer::next`].
#[derive(Debug, Clone)]
#[must_use = "a consumer starts when its builder is awaited"]
pub struct ConsumerBuilder {
    client: Client,
    kind: Kind,
    /// The stream, or partition 0 of the topic; `None` for the log.
    stream: Option<NamedStream>,
    cursor: Option<String>,
    after: Option<Position>,
    options: SubscribeOptions,
    is_endless: bool,
    exclusive: Option<(String, Duration)>,
    is_manual: bool,
}

impl Client {
    /// A consumer of the whole log. The gaps that trimmed, dropped and compacted streams leave in
    /// the log are no loss for it, so consume a stream or topic to learn of that one's trims.
    pub fn consumer(&self) -> ConsumerBuilder {
        ConsumerBuilder::new(self.clone(), Kind::Log, None)
    }

    /// A consumer of all partitions of a topic, including those that are added later. Records are
    /// delivered in log order, and have the log's offsets. It does not end when partitions are
    /// closed.
    pub fn topic_consumer(&self, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(self.clone(), Kind::Topic, Some(self.stream(topic)))
    }
}

impl NamedStream {
    /// A consumer of this stream. A topic of several partitions is refused with `usage`: see
    /// [`Client::topic_consumer`] and [`Client::partition`].
    pub fn consumer(&self) -> ConsumerBuilder {
        let kind = if self.is_partition() { Kind::Partition } else { Kind::Stream };
        ConsumerBuilder::new(self.client(), kind, Some(self.clone()))
    }
}

impl ConsumerBuilder {
    fn new(client: Client, kind: Kind, stream: Option<NamedStream>) -> ConsumerBuilder {
        ConsumerBuilder {
            client,
            kind,
            stream,
            cursor: None,
            after: None,
            options: SubscribeOptions { skip_gaps: true, ..SubscribeOptions::new(Start::Beginning) },
            is_endless: true,
            exclusive: None,
            is_manual: false,
        }
    }

    /// Lets the cluster keep the position, in the cursor with this name. A missing cursor is
    /// created at the [start](ConsumerBuilder::start).
    pub fn cursor(mut self, name: &str) -> Self {
        self.cursor = Some(name.to_owned());
        self
    }

    /// Resumes after a position that the program has kept with its own state.
    pub fn after(mut self, position: Position) -> Self {
        self.after = Some(position);
        self
    }

    /// Where the consumer begins if it has no position yet. The default is the first record that is
    /// not trimmed.
    pub fn start(mut self, start: Start) -> Self {
        self.options.start = start;
        self
    }

    /// Accepts losses: records that were trimmed before the consumer read them, and tombstones that
    /// compaction has removed.
    pub fn skip_trimmed(mut self) -> Self {
        self.options.skip_trimmed = true;
        self
    }

    /// Lets only one instance read, while the others wait in [`Consumer::next`]. That instance
    /// holds the named lock, which a successor gets `ttl` after it has died. Needs a cursor, and
    /// the role append.
    pub fn exclusive(mut self, lock: &str, ttl: Duration) -> Self {
        self.exclusive = Some((lock.to_owned(), ttl));
        self
    }

    /// Lets only [`Consumer::commit`] and [`Consumer::commit_with`] move the cursor. A program that
    /// buffers records needs this.
    pub fn manual(mut self) -> Self {
        self.is_manual = true;
        self
    }

    /// Starts a manual consumer of the cursor `name`, and returns its subscription and its cursor.
    /// The subscription has these `options`, whose start is that of a new cursor, and it ends after
    /// a long outage. Public only for the `graven` command.
    #[doc(hidden)]
    pub async fn items(
        self,
        name: &str,
        options: SubscribeOptions,
    ) -> Result<(Subscription, ItemCursor), ConsumeError> {
        let builder = ConsumerBuilder { options, is_endless: false, exclusive: None, ..self }.cursor(name).manual();
        let Consumer { reading: Some(reading), keeper: Some(keeper), shared, .. } = builder.run().await? else {
            unreachable!("a consumer with a cursor and without a lock has both");
        };
        Ok((reading.into_subscription(), ItemCursor { marks: CursorMarks(shared), keeper }))
    }

    async fn run(self) -> Result<Consumer, Failure> {
        self.check()?;
        let pool = self.client.inner.pool.clone();
        pool.call(Box::pin(self.open())).await
    }

    fn check(&self) -> Result<(), Failure> {
        if self.cursor.is_some() && self.after.is_some() {
            return Err(usage("a consumer has either a cursor or a position of its own, not both"));
        }
        if self.cursor.is_none() && (self.exclusive.is_some() || self.is_manual) {
            return Err(usage("`exclusive` and `manual` need a cursor"));
        }
        if self.cursor.is_some() && matches!(self.options.start, Start::Time(ms) if ms > now_ms() + CLOCK_SLACK_MS) {
            return Err(usage("a cursor is an offset, and cannot start in the future"));
        }
        if matches!(self.options.start, Start::Snapshot(_) | Start::Stream { .. } | Start::Set { .. }) {
            return Err(usage("a consumer starts at an offset or a time; load a snapshot first, and give its offset"));
        }
        Ok(())
    }

    async fn open(self) -> Result<Consumer, Failure> {
        let source = self.find_source().await?;
        let Some(cursor) = self.cursor.clone() else {
            let begin = self.after.map_or(Begin::First, |position| Begin::After(position.0));
            let reading = Reading::new(source.subscribe(begin).await?, 0, None);
            return Ok(Consumer::new(source, Arc::default(), Some(reading)));
        };

        let OpenedCursor { offsets, is_new, has_lost_start } = source.open_cursor(&cursor).await?;
        let store = CursorStore::new(&source.client, &cursor, source.stream(), &offsets);
        if !is_new && source.kind != Kind::Log {
            store.check_movable().await?;
        }

        let mut exclusive = None;
        let mut reading = None;
        if let Some((lock, ttl)) = self.exclusive {
            let session = source.client.session(ttl).await.map_err(RequestError::into_failure)?;
            exclusive = Some(Exclusive { lock, ttl, session: Mutex::new(session) });
        } else {
            let begin = if has_lost_start {
                // Only a subscription from the time itself reports that loss.
                Begin::First
            } else if is_new {
                Begin::Created(&offsets)
            } else {
                Begin::Resumed { offsets: &offsets, last: None }
            };
            reading = Some(Reading::new(source.subscribe(begin).await?, 0, None));
        }

        let shared = Arc::<Shared>::default();
        shared.update(|progress| progress.on_stored(&offsets));
        let keeper = Keeper {
            source: source.clone(),
            shared: shared.clone(),
            cursor,
            store: AsyncMutex::new(store),
            created_at: is_new.then_some(offsets),
            is_manual: self.is_manual,
            exclusive,
        };
        Ok(Consumer::new(source, shared, reading).with_keeper(keeper))
    }

    async fn find_source(&self) -> Result<Source, Failure> {
        let info = match &self.stream {
            Some(first) if self.kind == Kind::Topic => Some(first.existing().await),
            Some(stream) => Some(stream.info_of_one_stream().await),
            None => None,
        };
        let info = info.transpose().map_err(RequestError::into_failure)?;

        let state = if self.exclusive.is_some() { ConsumerState::Standby } else { ConsumerState::CatchingUp };
        Ok(Source {
            client: self.client.clone(),
            kind: self.kind,
            name: info.as_ref().map_or("", |info| &info.name).into(),
            id: info.map_or(0, |info| info.id),
            options: self.options.clone(),
            health: Health::new(state),
            is_endless: self.is_endless,
        })
    }
}

impl IntoFuture for ConsumerBuilder {
    type Output = Result<Consumer, ConsumeError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.run().await.map_err(as_loss)?) })
    }
}
