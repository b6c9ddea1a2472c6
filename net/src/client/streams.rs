//! Named streams: subsequences of the log, with offsets of their own.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_core::future::BoxFuture;
use graven_frame::MAX_GROUP_BYTES;
use graven_protocol::append::Ack;
use graven_protocol::archive::{CreateCompacted, SetCompacted};
use graven_protocol::feed::Start;
use graven_protocol::first_append::{CreateForAppend, FirstAppend, UndoCreation};
use graven_protocol::group_header::Fence;
use graven_protocol::operation::Operation;
use graven_protocol::stream_retention::{
    CreateStream, DescribeStream, SetStream, StreamChanges, StreamDetails, StreamRetention, TrimStream,
};
use graven_protocol::streams::{STREAM_BIT, StreamAttributes, StreamHead, StreamInfo, StreamStart};
use graven_protocol::topic_work::{CountPartitions, checked_partition};
use graven_protocol::topics::{ChangeTopic, CreateTopic, Settings, named_as_stream, partition_name};
use graven_protocol::{ErrorCode, Failure, Outcome, Request, Response};

use super::append::Append;
use super::append::appender::Target;
use super::append::batch::{Batch, IntoBatch};
use super::append::cached_id::CachedId;
use super::append::conditional::SendPermit;
use super::calls::note_answer;
use super::calls::queue::{Place, Queue};
use super::{
    AppendError, AppendOptions, Appender, Client, Inner, RequestError, StreamCursor, Work, WorkOptions, since_boot,
    unexpected,
};
use crate::task;

/// A handle to a named stream. Its records are numbered from 0, and a subscription to it delivers
/// only its records.
///
/// Made by [`Client::stream`]. The handle caches the stream's id at the first append. If the stream
/// is removed and created again, get a new handle. If a return to a cold copy has lost the stream,
/// the handle finds or creates it again, as a new handle would.
#[derive(Debug, Clone)]
pub struct NamedStream {
    inner: Arc<Inner>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    name: Arc<str>,
    /// The topic and the number that were passed to [`Client::partition`].
    partition: Option<(String, u32)>,
    /// The stream's id, cached by the first append or by [`NamedStream::create`].
    id: CachedId,
    /// The queue that keeps this handle's calls in order while the stream's id is looked up.
    opening: Arc<Queue>,
    /// The id of the stream that this handle has last created for an append; 0 if there is none.
    created: AtomicU64,
    /// Until when [`NamedStream::check_one_stream_lazily`] trusts the last check, in milliseconds
    /// of [`since_boot`].
    checked_until_ms: AtomicU64,
}

/// Identifies the named stream that an append goes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StreamMark {
    pub(super) id: u64,
    pub(super) name: Arc<str>,
}

impl StreamMark {
    /// Validates an append to a named stream. A fencing token must come from a lock, and not be one
    /// that the client chose. The batch must also have room for the stream header, which is stored
    /// in the first record's metadata.
    pub(super) fn check(&self, batch: &Batch, options: AppendOptions) -> Result<(), Failure> {
        if matches!(Fence::decode(options.fence), Fence::Token(_) | Fence::Stream(_)) {
            let message = "an append to a stream cannot have a plain fence; use that of a lock: `AppendOptions::held`";
            return Err(Failure::refused(ErrorCode::Usage, message));
        }
        if batch.len_bytes() > MAX_GROUP_BYTES / 2 && !batch.has_room(self.head(None).len()) {
            let message = "the batch has no room for the stream's header; append fewer records, or less metadata";
            return Err(Failure::refused(ErrorCode::TooLarge, message));
        }
        Ok(())
    }

    /// The value of an append's `fence` field that marks the append as part of this stream.
    pub(super) fn fence_field(&self) -> u64 {
        self.id | STREAM_BIT
    }

    /// Encodes the stream header. If `fence` is a lock's fencing token, the header includes it.
    pub(super) fn head(&self, fence: Option<u64>) -> Vec<u8> {
        let lock = if let Fence::Lock(token) = Fence::decode(fence) { token } else { 0 };
        StreamHead { name: self.name.to_string(), lock, ..StreamHead::default() }.encode()
    }
}

impl Client {
    /// A handle to the stream with this name. Sends no request: the first append creates the stream
    /// if necessary.
    ///
    /// The name of a topic with several partitions works for appends, which go to partition 0, and
    /// for managing the topic. Reads, cursors, work queues and trims refuse it with `usage`: use
    /// the calls for topics, or [`Client::partition`].
    ///
    /// ```no_run
    /// # use graven_net::client::{Client, Start};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let orders = client.stream("orders");
    /// let ack = orders.append(["a", "b"]).await?;
    /// let mut items = orders.subscribe(Start::Offset(ack.first)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn stream(&self, name: &str) -> NamedStream {
        NamedStream::new(self, name.to_owned(), None)
    }

    /// A handle to one partition of a topic. Sends no request, and never creates the partition: its
    /// calls fail with `not_found` if the topic has no such partition.
    #[must_use]
    pub fn partition(&self, topic: &str, number: u32) -> NamedStream {
        NamedStream::new(self, partition_name(topic, number), Some((topic.to_owned(), number)))
    }

    /// The streams whose names start with `prefix`, sorted by name. Needs the role read.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn streams(&self, prefix: &str) -> Result<Vec<StreamInfo>, RequestError> {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            match self.inner.ask(None, &Request::Streams { prefix: prefix.to_owned(), after }).await? {
                Response::Streams { streams, more } => {
                    all.extend(streams);
                    after = all.last().map(|last: &StreamInfo| last.name.clone()).unwrap_or_default();
                    if !more {
                        return Ok(all);
                    }
                }
                other => return Err(unexpected(&other).into()),
            }
        }
    }
}

impl NamedStream {
    fn new(client: &Client, name: String, partition: Option<(String, u32)>) -> NamedStream {
        let shared = Shared {
            name: name.into(),
            partition,
            id: CachedId::default(),
            opening: Queue::new(1),
            created: AtomicU64::new(0),
            checked_until_ms: AtomicU64::new(0),
        };
        NamedStream { inner: client.inner.clone(), shared: Arc::new(shared) }
    }

    /// Whether this handle is from [`Client::partition`].
    pub(super) fn is_partition(&self) -> bool {
        self.shared.partition.is_some()
    }

    /// The number that was passed to [`Client::partition`], or else 0.
    pub(super) fn partition_number(&self) -> u32 {
        self.shared.partition.as_ref().map_or(0, |(_, number)| *number)
    }

    /// Fails unless this handle means exactly one existing stream: with `usage` for the name of a
    /// topic with several partitions, and with `not_found` for a missing stream or partition.
    pub(super) async fn check_one_stream(&self) -> Result<(), Failure> {
        if let Some((topic, number)) = &self.shared.partition {
            return checked_partition(topic, *number, self.inner.run(&CountPartitions(topic.clone())).await?).map(drop);
        }
        match self.inner.run(&CountPartitions(self.name().to_owned())).await? {
            ..2 => Ok(()),
            partitions => Err(named_as_stream(self.name(), partitions)),
        }
    }

    /// Like [`NamedStream::check_one_stream`], for calls in a loop: asks the leader only once a
    /// second.
    pub(super) async fn check_one_stream_lazily(&self) -> Result<(), Failure> {
        let now_ms = || since_boot().as_millis() as u64;
        if now_ms() >= self.shared.checked_until_ms.load(Ordering::Relaxed) {
            self.check_one_stream().await?;
            self.shared.checked_until_ms.store(now_ms() + CHECK_LASTS_MS, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(super) fn client(&self) -> Client {
        Client { inner: Arc::clone(&self.inner) }
    }

    /// The name that was passed to [`Client::stream`]. The stream need not exist.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Creates the stream, if there is none of this name. Returns whether this call created it.
    /// Needs the role append.
    ///
    /// # Errors
    /// `usage` for an invalid name; `conflict` when the cluster has the maximum number of streams;
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn create(&self, attributes: StreamAttributes) -> Result<bool, RequestError> {
        let (id, is_new) = self.open(attributes).await?;
        // A handle that already has a stream id keeps referring to that earlier stream.
        self.shared.id.on_seen(id);
        Ok(is_new)
    }

    /// Like [`NamedStream::create`], but gives the stream its own retention. An existing stream is
    /// not changed.
    ///
    /// ```no_run
    /// # use graven_net::client::{Client, Keep, StreamAttributes, StreamRetention};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let keep = Keep::For(std::time::Duration::from_secs(86_400));
    /// let a_day = StreamRetention { keep, keep_bytes: None };
    /// client.stream("clicks").create_with(StreamAttributes::default(), a_day).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`NamedStream::create`]; `usage` for a limit of zero.
    pub async fn create_with(
        &self,
        attributes: StreamAttributes,
        retention: StreamRetention,
    ) -> Result<bool, RequestError> {
        if retention == StreamRetention::default() {
            return self.create(attributes).await;
        }
        let create =
            CreateStream { name: self.name().to_owned(), attributes, is_closed: false, source: None, retention };
        self.create_by(&create).await
    }

    /// Like [`NamedStream::create_with`], but creates a topic with partitions, which Kafka clients
    /// can use. This stream is partition 0, and the streams `NAME/1`, `NAME/2` and so on are
    /// created with it.
    ///
    /// # Errors
    /// As [`NamedStream::create`]; `conflict` if a partition's name is taken; `out_of_range` for
    /// more than 1,024 partitions.
    pub async fn create_partitioned(
        &self,
        attributes: StreamAttributes,
        retention: StreamRetention,
        partitions: u32,
    ) -> Result<bool, RequestError> {
        let stream =
            CreateStream { name: self.name().to_owned(), attributes, is_closed: false, source: None, retention };
        self.create_by(&CreateTopic { stream, partitions, settings: Settings::new() }).await
    }

    /// Like [`NamedStream::create_partitioned`], but creates a compacted topic, in which a record
    /// is removed once a newer record has the same key. Use [`Keep::Forever`](super::Keep::Forever)
    /// to keep the last value of every key.
    ///
    /// # Errors
    /// As [`NamedStream::create_partitioned`].
    pub async fn create_compacted(
        &self,
        attributes: StreamAttributes,
        retention: StreamRetention,
        partitions: u32,
    ) -> Result<bool, RequestError> {
        let stream =
            CreateStream { name: self.name().to_owned(), attributes, is_closed: false, source: None, retention };
        let create = CreateCompacted(CreateTopic { stream, partitions, settings: Settings::new() });
        self.create_by(&create).await
    }

    async fn create_by(&self, create: &impl Operation<Reply = (u64, bool)>) -> Result<bool, RequestError> {
        let (id, is_new) = match self.partition_id().await? {
            Some(id) => (id, false),
            None => self.inner.run(create).await?,
        };
        self.shared.id.on_seen(id);
        Ok(is_new)
    }

    /// The id of the existing partition, if this handle is from [`Client::partition`].
    async fn partition_id(&self) -> Result<Option<u64>, Failure> {
        if !self.is_partition() {
            return Ok(None);
        }
        Ok(Some(self.existing().await.map_err(RequestError::into_failure)?.id))
    }

    /// Turns the compaction of this stream and its partitions on or off. Needs the role append.
    ///
    /// # Errors
    /// `conflict` if the stream is a fork, a fork's source, a work queue, or one partition of a
    /// topic. Also `conflict` while the stream follows the log's retention, which would delete the
    /// latest values too: first give it a retention with [`NamedStream::set`]. Otherwise as that
    /// method.
    pub async fn set_compacted(&self, is_on: bool) -> Result<(), RequestError> {
        if is_on && self.details().await?.is_some_and(|details| details.retention == StreamRetention::default()) {
            let message = format!(
                "{:?} follows the log's retention, which would delete the latest values of its keys too; first call \
                 `set` with a `keep`, such as `Keep::Forever`",
                self.shared.name
            );
            return Err(Failure::refused(ErrorCode::Conflict, message).into());
        }
        Ok(self.inner.run(&SetCompacted { name: self.name().to_owned(), is_on }).await?)
    }

    /// Adds partitions to this topic until it has `partitions`. Most keys then belong to another
    /// partition than before. Safe to repeat. Needs the role append.
    ///
    /// # Errors
    /// `not_found`; `out_of_range` if the topic has more partitions already; otherwise as
    /// [`NamedStream::create_partitioned`].
    pub async fn set_partitions(&self, partitions: u32) -> Result<(), RequestError> {
        let id = self.existing().await?.id;
        Ok(self.inner.run(&ChangeTopic { id, partitions: Some(partitions), ..ChangeTopic::default() }).await?)
    }

    /// Changes the stream's retention or time to live. Records beyond a new limit are trimmed
    /// within seconds. Needs the role append.
    ///
    /// # Errors
    /// `not_found`; otherwise as [`NamedStream::create_with`]. With the outcome *unknown* the
    /// settings may have changed.
    pub async fn set(&self, changes: StreamChanges) -> Result<(), RequestError> {
        Ok(self.inner.run(&SetStream { name: self.name().to_owned(), changes }).await?)
    }

    /// Deletes the stream's records before the offset `before`, on all nodes. This cannot be
    /// undone. Returns the stream's new first offset: `before`, or a higher offset if an earlier
    /// trim went further. Safe to repeat. Needs the role append.
    ///
    /// # Errors
    /// `out_of_range` for an offset beyond the end, with the detail `next_offset`; `usage` for the
    /// name of a topic with several partitions; otherwise as [`NamedStream::set`].
    pub async fn trim(&self, before: u64) -> Result<u64, RequestError> {
        self.check_one_stream().await?;
        Ok(self.inner.run(&TrimStream { id: self.existing().await?.id, before }).await?)
    }

    /// Like [`NamedStream::info`], but also returns the stream's first offset and its retention.
    ///
    /// # Errors
    /// As [`NamedStream::info`].
    pub async fn details(&self) -> Result<Option<StreamDetails>, RequestError> {
        if self.is_missing_partition().await? {
            return Ok(None);
        }
        Ok(self.inner.run(&DescribeStream(self.name().to_owned())).await?)
    }

    /// Returns a handle to this stream's cursor `name`. The cursor need not exist yet. Sends no
    /// request.
    #[must_use]
    pub fn cursor(&self, name: impl Into<String>) -> StreamCursor {
        StreamCursor::new(self.clone(), name.into())
    }

    /// Becomes a worker of this stream's work queue named `cursor`. A missing cursor is created at
    /// the beginning of the stream.
    ///
    /// # Errors
    /// As for a [`StreamCursor`].
    pub async fn work(&self, cursor: impl Into<String>) -> Result<Work, RequestError> {
        self.work_with(cursor, &WorkOptions::default()).await
    }

    /// Like [`NamedStream::work`], with custom options.
    ///
    /// # Errors
    /// As for a [`StreamCursor`].
    pub async fn work_with(&self, cursor: impl Into<String>, options: &WorkOptions) -> Result<Work, RequestError> {
        self.client().check_work_queue(self.name()).await?;

        let cursor = self.cursor(cursor);
        cursor.create(options.start.clone()).await?;
        Ok(Work::new(cursor.inner, cursor.name, super::work::Source::Stream(self.clone()), options))
    }

    async fn open(&self, attributes: StreamAttributes) -> Result<(u64, bool), Failure> {
        if let Some(id) = self.partition_id().await? {
            return Ok((id, false));
        }

        let request =
            Request::CreateStream { name: self.name().to_owned(), attributes, is_closed: false, source: None };
        match self.inner.pool.ask_leader(&request).await? {
            Response::StreamOpened { id, is_new } => Ok((id, is_new)),
            other => Err(unexpected(&other)),
        }
    }

    /// The stream's metadata; `None` if the stream does not exist. Needs the role read.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn info(&self) -> Result<Option<StreamInfo>, RequestError> {
        if self.is_missing_partition().await? {
            return Ok(None);
        }
        match self.inner.ask(None, &Request::StreamInfo { name: self.name().to_owned() }).await? {
            Response::StreamInfo(info) => Ok(info.filter(|info| !info.is_dropped)),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Closes the stream: later appends are refused, and subscriptions end after the last record.
    /// Safe to repeat. Needs the role append.
    ///
    /// # Errors
    /// `not_found` when there is no such stream; otherwise as [`NamedStream::create`].
    pub async fn close(&self) -> Result<(), RequestError> {
        let id = self.existing().await?.id;
        self.change(&Request::CloseStream { id, producer: None }).await
    }

    /// Removes the stream. Its records stay in the log until they are trimmed. Needs the role
    /// append.
    ///
    /// # Errors
    /// As [`NamedStream::close`].
    pub async fn remove(&self) -> Result<(), RequestError> {
        let id = self.existing().await?.id;
        self.change(&Request::DropStream { id }).await
    }

    /// Whether this handle names a partition that its topic lacks. An unrelated stream may have the
    /// name of that partition.
    async fn is_missing_partition(&self) -> Result<bool, Failure> {
        let Some((_, 1..)) = self.shared.partition else { return Ok(false) };
        match self.check_one_stream().await {
            Err(failure) if failure.code == ErrorCode::NotFound => Ok(true),
            checked => checked.map(|()| false),
        }
    }

    pub(super) async fn existing(&self) -> Result<StreamInfo, RequestError> {
        self.info().await?.ok_or_else(|| self.missing().into())
    }

    fn missing(&self) -> Failure {
        Failure::refused(ErrorCode::NotFound, format!("there is no stream {:?}", self.shared.name))
    }

    async fn change(&self, request: &Request) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader(request).await? {
            Response::StreamChanged => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Binds a new handle to the existing stream with this id, so that appending through the handle
    /// never creates a stream.
    pub(super) fn with_id(self, id: u64) -> NamedStream {
        self.shared.id.on_seen(id);
        self
    }

    /// Returns the stream's id, and creates the stream if it is missing. Does not create it if the
    /// leader would refuse the first append, which `append` describes.
    pub(super) async fn open_for(&self, append: FirstAppend) -> Result<u64, Failure> {
        if let Some(id) = self.partition_id().await? {
            return Ok(id);
        }

        let (id, is_new) = self.inner.run(&CreateForAppend::new(self.name(), append)).await??;
        self.shared.created.store(if is_new { id } else { 0 }, Ordering::Relaxed);
        Ok(id)
    }

    /// Drops the stream if this handle has created it for an append, and it is still unused. Best
    /// effort. Public only for the `graven` command.
    #[doc(hidden)]
    pub async fn undo_creation(&self) {
        if let id @ 1.. = self.shared.created.swap(0, Ordering::Relaxed) {
            let _ = self.inner.run(&UndoCreation { name: self.name().to_owned(), id }).await;
        }
    }

    /// Returns the stream's id and name, with which an append is tagged. The first call creates the
    /// stream if necessary, unless appending `batch` would be refused.
    pub(super) async fn mark(&self, batch: &Batch, options: AppendOptions) -> Result<StreamMark, Failure> {
        let id = match self.shared.id.get() {
            Some(id) => id,
            None => self.open_in_turn(Some(self.check_first(batch, options)?)).await?,
        };
        Ok(StreamMark { id, name: self.shared.name.clone() })
    }

    /// Returns the handle's stream id. If it has none after the earlier calls, creates the stream
    /// for `append`, or else unconditionally.
    async fn open_in_turn(&self, append: Option<FirstAppend>) -> Result<u64, Failure> {
        let stream = self.clone();
        let opening = self.shared.opening.line_up(1);
        let open = async move {
            let _place = opening.await;
            let id = match (stream.shared.id.get(), append) {
                (Some(id), _) => return Ok(id),
                (None, Some(append)) => stream.open_for(append).await?,
                (None, None) => stream.open(StreamAttributes::default()).await?.0,
            };
            Ok(stream.shared.id.on_seen(id))
        };
        self.inner.pool.call(Box::pin(open)).await
    }

    /// Validates an append that may create the stream, and describes it for the leader.
    pub(super) fn check_first(&self, batch: &Batch, options: AppendOptions) -> Result<FirstAppend, Failure> {
        let unopened = StreamMark { id: 0, name: self.shared.name.clone() };
        unopened.check(batch, options)?;

        let lock = if let Fence::Lock(token) = Fence::decode(options.fence) { Some(token) } else { None };
        let bytes = batch.len_bytes() as u32;
        Ok(FirstAppend { bytes, expected_offset: options.expect, lock, ..FirstAppend::default() })
    }

    /// Appends `records` as one batch, like [`Client::append`]. The acknowledged offsets are those
    /// of the stream. Concurrent calls may be stored in any order; an [`Appender`] keeps the order.
    ///
    /// # Errors
    /// As [`Client::append`]; `closed`; `not_found` when the stream was removed.
    ///
    /// # Cancel safety
    /// As [`Client::append`]. A handle's first append also waits for the stream's id.
    pub async fn append(&self, records: impl IntoBatch) -> Result<Ack, AppendError> {
        self.append_with(records, AppendOptions::default()).await
    }

    /// [`NamedStream::append`] with conditions. The expected offset counts within the stream. The
    /// only allowed fencing token is that of a lock: see [`AppendOptions::held`]. A client's
    /// conditional appends to one stream keep their order, and up to 64 streams are served at once.
    ///
    /// # Errors
    /// As [`NamedStream::append`].
    ///
    /// # Cancel safety
    /// As [`Client::append_with`].
    pub async fn append_with(&self, records: impl IntoBatch, options: AppendOptions) -> Result<Ack, AppendError> {
        let batch = records.into_batch().check(self.inner.max_record_bytes())?;
        let Some(id) = self.shared.id.get() else { return Ok(self.append_once(batch, options).await?) };

        // The records are kept for a second attempt, except on the hot path of a busy handle.
        let spare = (!self.shared.id.is_recent()).then(|| batch.clone());

        let failure = match self.append_once(batch, options).await {
            Err(failure) if failure.code == ErrorCode::NotFound => failure,
            answer => return Ok(answer?),
        };
        let is_lost = task::boxed(self.shared.id.maybe_forget(id, &self.inner)).await.unwrap_or(false);
        match spare.filter(|_| is_lost) {
            Some(records) => Ok(self.append_once(records, options).await?),
            None => Err(failure.into()),
        }
    }

    async fn append_once(&self, batch: Batch, options: AppendOptions) -> Result<Ack, Failure> {
        let is_direct = options.is_plain() && self.shared.opening.has_room();
        let Some(id) = self.shared.id.get().filter(|_| is_direct) else {
            return task::boxed(self.inner.pool.call(self.line_up(batch, options))).await;
        };

        let answer = self.inner.appends.submit(self.addressed(id, batch, options)?)?;
        let ack = self.inner.acknowledged(answer).await?;
        self.shared.id.on_seen(id);
        Ok(ack)
    }

    fn addressed(&self, id: u64, batch: Batch, options: AppendOptions) -> Result<Append, Failure> {
        Append::new(batch, options, Some(StreamMark { id, name: self.shared.name.clone() }))
    }

    /// Lines up an append that must wait for other calls. Returns the work for a task of the
    /// client.
    fn line_up(&self, batch: Batch, options: AppendOptions) -> BoxFuture<'static, Result<Ack, Failure>> {
        let stream = self.clone();
        if options.is_plain() {
            let opening = self.shared.opening.line_up(1);
            return Box::pin(async move { stream.append_in_turn(Some(opening.await), None, batch, options).await });
        }

        let permit = self.inner.conditional.line_up(Some(self.name()));
        Box::pin(async move {
            let permit = permit.await;
            let is_open = stream.shared.id.get().is_some();
            let opening = if is_open { None } else { Some(stream.shared.opening.line_up(1).await) };
            stream.append_in_turn(opening, Some(permit), batch, options).await
        })
    }

    /// Opens the stream if necessary, and appends. If that creates the stream, the handle's other
    /// calls wait for the answer, because a refusal undoes the creation.
    async fn append_in_turn(
        &self,
        opening: Option<Place>,
        permit: Option<SendPermit>,
        batch: Batch,
        options: AppendOptions,
    ) -> Result<Ack, Failure> {
        let known = self.shared.id.get();
        let id = if let Some(id) = known { id } else { self.open_for(self.check_first(&batch, options)?).await? };
        let is_new = known.is_none() && self.shared.created.load(Ordering::Relaxed) == id;
        if known.is_none() && !is_new {
            self.shared.id.on_seen(id);
        }

        // A conditional append is ordered by its `SendPermit`, so it must not hold up plain ones.
        let mut opening = opening.filter(|_| is_new || permit.is_none());
        let appended = async {
            let append = self.addressed(id, batch, options)?;
            if let Some(permit) = permit {
                return permit.append(&self.inner, append).await;
            }

            self.inner.pool.check_deadline()?;
            let answer = self.inner.appends.submit(append)?;
            if !is_new {
                opening = None;
            }
            answer.await
        };
        let answer = appended.await;
        note_answer(&answer);

        match &answer {
            Ok(_) => _ = self.shared.id.on_seen(id),
            Err(failure) if is_new && failure.outcome == Outcome::Refused => self.undo_creation().await,
            Err(_) => {}
        }
        drop(opening);
        answer
    }

    /// Opens an [`Appender`] for this stream. Creates the stream if necessary.
    ///
    /// # Errors
    /// As [`Client::appender`].
    pub async fn appender(&self) -> Result<Appender, AppendError> {
        if let Some(id) = self.shared.id.get().filter(|_| !self.shared.id.is_recent()) {
            self.shared.id.maybe_forget(id, &self.inner).await?;
        }

        let mark = StreamMark { id: self.open_in_turn(None).await?, name: self.shared.name.clone() };
        Appender::open(&self.inner, Target::Stream(self.clone(), mark.into())).await
    }

    /// Like [`NamedStream::appender`], but a missing stream is created only by a send that is not
    /// going to be refused. Public only for the `graven` command.
    #[doc(hidden)]
    pub async fn lazy_appender(&self) -> Result<Appender, AppendError> {
        Appender::open(&self.inner, Target::Stream(self.clone(), OnceLock::new())).await
    }
}

/// How long a worker or a moving cursor may take to notice that its stream has become a topic.
const CHECK_LASTS_MS: u64 = 1000;

pub(super) fn stream_start(start: &Start) -> StreamStart {
    match start {
        Start::End => StreamStart::End,
        Start::Offset(offset) => StreamStart::Offset(*offset),
        Start::Last(count) => StreamStart::Last(*count),
        Start::Time(ms) => StreamStart::Time(*ms),
        _ => StreamStart::Beginning,
    }
}
