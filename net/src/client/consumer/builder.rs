//! The options of a consumer, and its start.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::{Mutex as AsyncMutex, watch};

use super::keeper::{Exclusive, Keeper};
use super::progress::Shared;
use super::reading::Reading;
use super::source::{Begin, Kind, Source};
use super::{Consumer, ConsumerState, Position, usage};
use crate::client::cursors::store::CursorStore;
use crate::client::{Client, ConsumeError, NamedStream, RequestError, Start};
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
    name: Arc<str>,
    cursor: Option<String>,
    after: Option<Position>,
    start: Start,
    skips_trimmed: bool,
    exclusive: Option<(String, Duration)>,
    is_manual: bool,
}

impl Client {
    /// A consumer of the whole log. The gaps that trimmed, dropped and compacted streams leave in
    /// the log are no loss for it, so consume a stream or topic to learn of that one's trims.
    pub fn consumer(&self) -> ConsumerBuilder {
        ConsumerBuilder::new(self.clone(), Kind::Log, "")
    }

    /// A consumer of all partitions of a topic, including those that are added later. Records are
    /// delivered in log order, and have the log's offsets. It does not end when partitions are
    /// closed.
    pub fn topic_consumer(&self, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(self.clone(), Kind::Topic, topic)
    }
}

impl NamedStream {
    /// A consumer of this stream. For a topic, that is only partition 0: see
    /// [`Client::topic_consumer`].
    pub fn consumer(&self) -> ConsumerBuilder {
        ConsumerBuilder::new(self.client(), Kind::Stream, self.name())
    }
}

impl ConsumerBuilder {
    fn new(client: Client, kind: Kind, name: &str) -> ConsumerBuilder {
        ConsumerBuilder {
            client,
            kind,
            name: name.into(),
            cursor: None,
            after: None,
            start: Start::Beginning,
            skips_trimmed: false,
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
        self.start = start;
        self
    }

    /// Accepts losses: records that were trimmed before the consumer read them, and tombstones that
    /// compaction has removed.
    pub fn skip_trimmed(mut self) -> Self {
        self.skips_trimmed = true;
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

    fn check(&self) -> Result<(), Failure> {
        if self.cursor.is_some() && self.after.is_some() {
            return Err(usage("a consumer has either a cursor or a position of its own, not both"));
        }
        if self.cursor.is_none() && (self.exclusive.is_some() || self.is_manual) {
            return Err(usage("`exclusive` and `manual` need a cursor"));
        }
        if self.cursor.is_some() && matches!(self.start, Start::Time(ms) if ms > now_ms() + CLOCK_SLACK_MS) {
            return Err(usage("a cursor is an offset, and cannot start in the future"));
        }
        if matches!(self.start, Start::Snapshot(_) | Start::Stream { .. } | Start::Set { .. }) {
            return Err(usage("a consumer starts at an offset or a time; load a snapshot first, and give its offset"));
        }
        Ok(())
    }

    async fn open(self) -> Result<Consumer, Failure> {
        let source = self.find_source().await?;
        let Some(cursor) = self.cursor.clone() else {
            let begin = self.after.map_or(Begin::First(self.start), |position| Begin::After(position.0));
            let reading = Reading::new(source.subscribe(begin).await?, 0, None);
            return Ok(Consumer::new(source, Arc::default(), Some(reading)));
        };

        let mut offsets = source.load_cursor(&cursor).await?;
        let is_new = offsets.is_empty();
        if is_new {
            offsets = source.create_cursor(&cursor, self.start).await?;
        }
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
            let begin =
                if is_new { Begin::Created(&offsets) } else { Begin::Resumed { offsets: &offsets, last: None } };
            reading = Some(Reading::new(source.subscribe(begin).await?, 0, None));
        }

        let shared = Arc::<Shared>::default();
        shared.update(|progress| progress.stored = offsets.clone());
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
        let mut id = 0;
        if self.kind != Kind::Log {
            let missing = || Failure::refused(ErrorCode::NotFound, format!("there is no stream {:?}", self.name));
            let info = self.client.stream(&self.name).info().await.map_err(RequestError::into_failure)?;
            id = info.ok_or_else(missing)?.id;
        }

        let state = if self.exclusive.is_some() { ConsumerState::Standby } else { ConsumerState::CatchingUp };
        Ok(Source {
            client: self.client.clone(),
            kind: self.kind,
            name: self.name.clone(),
            id,
            skips_trimmed: self.skips_trimmed,
            state: watch::Sender::new(state),
        })
    }
}

impl IntoFuture for ConsumerBuilder {
    type Output = Result<Consumer, ConsumeError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            self.check()?;
            let pool = self.client.inner.pool.clone();
            Ok(pool.call(Box::pin(self.open())).await?)
        })
    }
}
