//! Appends to a topic: each record goes to the partition of its key.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::append::Ack;
use graven_protocol::first_append::FirstAppend;
use graven_protocol::partitioner::{FindPartitions, FoundPartitions, missing_partition};
use graven_protocol::topics::partition_name;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::time::Instant;

use super::Append;
use super::appender::Target;
use super::partitions::Partitions;
use crate::client::calls::as_call;
use crate::client::calls::queue::Queue;
use crate::client::streams::StreamMark;
use crate::client::{AppendError, AppendOptions, Appender, Batch, Client, IntoBatch, NamedStream, since_boot};
use crate::lock::lock;

/// Appends to a topic. Made by [`Client::topic_writer`].
///
/// A record with a key goes to the partition that Kafka's Java client would pick. Within one call,
/// all records without a key go to the same partition, which rotates from call to call. If the
/// topic is dropped and created again, get a new writer.
#[derive(Debug, Clone)]
pub struct TopicWriter {
    pub(crate) client: Client,
    pub(crate) name: Arc<str>,
    /// The handle that creates a missing topic.
    creator: NamedStream,
    cache: Arc<Mutex<PartitionCache>>,
    /// The queue in which calls wait while the cache is out of date.
    lookups: Arc<Queue>,
}

/// The topic's partitions, cached from the last request to the cluster.
#[derive(Debug)]
struct PartitionCache {
    lookup: Option<Lookup>,
    marks: Arc<[StreamMark]>,
    /// Round-robin counter that picks the partition for records without a key.
    turn: u32,
}

/// The last successful request for a topic's partitions.
#[derive(Debug, Clone, Copy)]
struct Lookup {
    /// The stream id of the last partition. It differs in any other topic of the same name.
    last_id: u64,
    /// When the reply came, by [`since_boot`].
    seen: Duration,
    /// When a call starts the next lookup in the background; `None` once one has.
    renew_at: Option<Instant>,
    expires: Instant,
}

/// How long the list of partitions is cached. New partitions are used after at most this delay. A
/// busy writer fetches the list after half of it, so that its calls never wait.
const LOOKUP_AGE_MAX: Duration = Duration::from_millis(100);
/// Maximum time for which the list of partitions is cached after a slow lookup.
const SLOW_LOOKUP_AGE_MAX: Duration = Duration::from_secs(10);

/// How long to cache the list of partitions, given how long its lookup took. A slow lookup is
/// cached longer: with a distant leader, the list would otherwise expire before it arrives, and
/// every append would wait for a lookup of its own.
fn cache_time(took: Duration) -> Duration {
    if took < LOOKUP_AGE_MAX / 2 { LOOKUP_AGE_MAX } else { (5 * took).min(SLOW_LOOKUP_AGE_MAX) }
}

impl Client {
    /// A writer of the topic with this name. Sends no request: the first append creates the topic,
    /// with one partition, if necessary.
    ///
    /// ```no_run
    /// # use graven_net::client::{Client, NewRecord};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let orders = client.topic_writer("orders");
    /// for (partition, ack) in orders.append([NewRecord::new("apples").key("alice")]).await? {
    ///     println!("partition {partition}, offset {}", ack.first);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn topic_writer(&self, name: &str) -> TopicWriter {
        let cache = PartitionCache { lookup: None, marks: Arc::new([]), turn: rand::random() };
        TopicWriter {
            client: self.clone(),
            name: name.into(),
            creator: self.stream(name),
            cache: Arc::new(Mutex::new(cache)),
            lookups: Queue::new(1),
        }
    }

    /// Opens an [`Appender`] for the topic with this name. Creates the topic, with one partition,
    /// if necessary.
    ///
    /// # Errors
    /// As [`Client::appender`].
    pub async fn topic_appender(&self, topic: &str) -> Result<Appender, AppendError> {
        let writer = self.topic_writer(topic);
        writer.partitions(&Batch::new(), AppendOptions::default()).await?;
        writer.lazy_appender().await
    }
}

impl TopicWriter {
    /// Appends `records` to the topic. The records that go to the same partition are appended
    /// atomically. Returns each affected partition with its acknowledgement, in ascending order.
    /// Concurrent calls may be stored in any order.
    ///
    /// # Errors
    /// As [`NamedStream::append`]. If only some partitions have stored their records, the outcome
    /// is *unknown*; [`Client::topic_appender`] gives each send its own answer.
    ///
    /// # Cancel safety
    /// The rules of [`Client::append`] apply to each partition. An append may also wait for the
    /// list of partitions.
    pub async fn append(&self, records: impl IntoBatch) -> Result<Vec<(u32, Ack)>, AppendError> {
        self.append_batch(records.into_batch()).await
    }

    async fn append_batch(&self, batch: Batch) -> Result<Vec<(u32, Ack)>, AppendError> {
        let inner = &self.client.inner;
        let plain = AppendOptions::default();
        let batch = batch.check(inner.max_record_bytes())?;

        let parts = self.partitions(&batch, plain).await?.divide(batch);
        let submit = |mark, part| inner.appends.submit(Append::new(part, plain, Some(mark))?);
        let appends = Vec::from_iter(parts.into_iter().map(|(number, mark, part)| (number, submit(mark, part))));

        let mut acks = Vec::new();
        let mut failures = Vec::new();
        for (number, append) in appends {
            let answer = async { inner.acknowledged(append?).await };
            match answer.await {
                Ok(ack) => acks.push((number, ack)),
                Err(failure) => failures.push(failure.with("partition", u64::from(number))),
            }
        }

        let is_refused = acks.is_empty() && failures.iter().all(|failure| failure.outcome == Outcome::Refused);
        match failures.into_iter().next() {
            None => Ok(acks),
            Some(failure) if is_refused => Err(failure.into()),
            Some(failure) => Err(Failure { outcome: Outcome::Unknown, ..failure }.into()),
        }
    }

    /// The stream of one partition. A missing topic is created only if `number` is 0.
    ///
    /// # Errors
    /// `not_found`; otherwise as [`NamedStream::append`].
    pub async fn partition(&self, number: u32) -> Result<NamedStream, AppendError> {
        let marks = match self.cached() {
            Some(partitions) => partitions.marks,
            None if number == 0 => self.partitions(&Batch::new(), AppendOptions::default()).await?.marks,
            None => self.look_up(None).await?.marks,
        };
        let mark = marks.get(number as usize).ok_or_else(|| missing_partition(&self.name, number, marks.len()))?;
        Ok(self.client.partition(&self.name, number).with_id(mark.id))
    }

    /// Like [`Client::topic_appender`], but a missing topic is created only by a send that is not
    /// going to be refused. Public only for the `graven` command.
    #[doc(hidden)]
    pub async fn lazy_appender(&self) -> Result<Appender, AppendError> {
        Appender::open(&self.client.inner, Target::Topic(self.clone())).await
    }

    /// Like [`NamedStream::undo_creation`]. The writer must not be used afterwards.
    #[doc(hidden)]
    pub async fn undo_creation(self) {
        self.creator.undo_creation().await;
    }

    /// The current partitions. A missing topic is created, unless appending `batch` with `options`
    /// would be refused.
    pub(super) async fn partitions(&self, batch: &Batch, options: AppendOptions) -> Result<Partitions, Failure> {
        match self.cached() {
            Some(partitions) => Ok(partitions),
            None => self.look_up(Some(self.creator.check_first(batch, options)?)).await,
        }
    }

    /// The cached partitions, unless they are out of date.
    fn cached(&self) -> Option<Partitions> {
        let now = Instant::now();
        let mut cache = lock(&self.cache);
        let lookup = cache.lookup.as_mut().filter(|lookup| now < lookup.expires)?;

        if lookup.renew_at.take_if(|at| *at <= now).is_some() {
            let writer = self.clone();
            let turn = self.lookups.line_up(1);
            // After a failure the cache expires, and the next call reports its own failure.
            let renew = async move {
                let _place = turn.await;
                writer.refresh(None).await
            };
            self.client.inner.pool.runtime.spawn(as_call(now, renew));
        }
        Some(cache.next_turn())
    }

    /// Waits for a current list of partitions. A missing topic is created for the append `first`.
    fn look_up(&self, first: Option<FirstAppend>) -> BoxFuture<'_, Result<Partitions, Failure>> {
        let writer = self.clone();
        let turn = self.lookups.line_up(1);
        let look_up = async move {
            let _place = turn.await;
            if !lock(&writer.cache).is_fresh() {
                writer.refresh(first).await?;
            }
            Ok(lock(&writer.cache).next_turn())
        };
        Box::pin(self.client.inner.pool.call(Box::pin(look_up)))
    }

    async fn refresh(&self, first: Option<FirstAppend>) -> Result<(), Failure> {
        let asked = Instant::now();
        let mut known = lock(&self.cache).lookup;
        // The last known partition is listed again, to show that the topic is still the same.
        let mut skip = lock(&self.cache).marks.len().saturating_sub(1) as u32;
        let mut found = self.find(skip).await?;

        if let Some(Lookup { last_id, seen, .. }) = known
            && found.as_ref().and_then(|found| found.ids.first()) != Some(&last_id)
        {
            if !self.client.inner.is_restored_since(seen).await? {
                return Err(Failure::refused(ErrorCode::NotFound, format!("the topic {:?} was dropped", self.name)));
            }

            // The topic, or its last partitions, were lost with the end of the log.
            known = None;
            skip = 0;
            found = self.find(skip).await?;
        }

        if let Some(first) = first.filter(|_| found.is_none()) {
            self.creator.open_for(first).await?;
            found = self.find(skip).await?;
        }
        let ids = found.map(|found| found.ids).unwrap_or_default();
        let &last_id = ids.last().ok_or_else(|| missing_partition(&self.name, 0, 0))?;

        let mut cache = lock(&self.cache);
        if known.is_none() || ids.len() > 1 {
            let mark = |(number, id)| StreamMark { id, name: partition_name(&self.name, number).into() };
            cache.marks = cache.marks[..skip as usize].iter().cloned().chain((skip..).zip(ids).map(mark)).collect();
        }

        let lasts = cache_time(asked.elapsed());
        let renew_at = Some(asked + lasts / 2);
        cache.lookup = Some(Lookup { last_id, seen: since_boot(), renew_at, expires: asked + lasts });
        Ok(())
    }

    async fn find(&self, skip: u32) -> Result<Option<FoundPartitions>, Failure> {
        self.client.inner.run(&FindPartitions { topic: self.name.to_string(), skip }).await
    }
}

impl PartitionCache {
    fn is_fresh(&self) -> bool {
        self.lookup.is_some_and(|lookup| Instant::now() < lookup.expires)
    }

    fn next_turn(&mut self) -> Partitions {
        self.turn = self.turn.wrapping_add(1);
        Partitions { marks: self.marks.clone(), turn: self.turn }
    }
}
