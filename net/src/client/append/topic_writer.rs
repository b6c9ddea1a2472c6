//! Appends to a topic: each record goes to the partition of its key.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_frame::GroupHeaderSpec;
use graven_protocol::append::Ack;
use graven_protocol::partitioner::{FindPartitions, FoundPartitions, missing_partition, partition_for_key};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::time::Instant;

use crate::client::calls::queue::Queue;
use crate::client::{AppendError, AppendOptions, Batch, Client, IntoBatch, NamedStream, since_boot};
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
    /// The queue that keeps this writer's calls in order while the cache is refreshed.
    lookups: Arc<Queue>,
}

/// The topic's partitions, cached from the last request to the cluster.
#[derive(Debug)]
struct PartitionCache {
    lookup: Option<Lookup>,
    partitions: Vec<NamedStream>,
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
    expires: Instant,
}

/// How long the list of partitions is cached. New partitions are used after at most this delay, and
/// a busy writer fetches the list at most ten times a second.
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
        let cache = PartitionCache { lookup: None, partitions: Vec::new(), turn: rand::random() };
        TopicWriter {
            client: self.clone(),
            name: name.into(),
            creator: self.stream(name),
            cache: Arc::new(Mutex::new(cache)),
            lookups: Queue::new(1),
        }
    }
}

impl TopicWriter {
    /// Appends `records` to the topic. The records that go to the same partition are appended
    /// atomically. Returns each affected partition with its acknowledgement, in ascending order.
    /// Concurrent calls may be stored in any order.
    ///
    /// # Errors
    /// As [`NamedStream::append`]. If only some partitions have stored their records, the outcome
    /// is *unknown*; [`TopicWriter::split`] gives a result for each.
    ///
    /// # Cancel safety
    /// The rules of [`Client::append`] apply to each partition. An append may also wait for the
    /// list of partitions.
    pub async fn append(&self, records: impl IntoBatch) -> Result<Vec<(u32, Ack)>, AppendError> {
        self.append_batch(records.into_batch()).await
    }

    async fn append_batch(&self, batch: Batch) -> Result<Vec<(u32, Ack)>, AppendError> {
        let submit = |cache: &mut PartitionCache, batch| {
            Vec::from_iter(cache.split(batch).into_iter().map(|(number, stream, part)| (number, stream.submit(part))))
        };
        let batch = batch.check(self.client.max_record_bytes())?;
        let appends = self.with_partitions(batch, Some(AppendOptions::default()), submit).await?;

        let mut acks = Vec::new();
        let mut failures = Vec::new();
        for (number, append) in appends {
            let answer = async { self.client.inner.acknowledged(append?).await };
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

    /// Divides `batch` among the partitions without appending it. For each partition that gets
    /// records, returns the partition's number, stream and batch, in ascending order. Pass the
    /// batches to [`AppendSender::send_to`](crate::client::AppendSender::send_to) to pipeline them.
    ///
    /// # Errors
    /// As [`NamedStream::append`]. No record is stored, but with the outcome *unknown* the topic
    /// may have been created.
    pub async fn split(&self, batch: Batch) -> Result<Vec<(u32, NamedStream, Batch)>, AppendError> {
        self.split_with(batch, AppendOptions::default()).await
    }

    /// Like [`TopicWriter::split`], for batches that will be sent with `options`. A missing topic
    /// is not created if the conditions in `options` would make the append fail.
    ///
    /// # Errors
    /// As [`TopicWriter::split`].
    pub async fn split_with(
        &self,
        batch: Batch,
        options: AppendOptions,
    ) -> Result<Vec<(u32, NamedStream, Batch)>, AppendError> {
        let batch = batch.check(self.client.max_record_bytes())?;
        Ok(self.with_partitions(batch, Some(options), PartitionCache::split).await?)
    }

    /// The stream of one partition. A missing topic is created only if `number` is 0.
    ///
    /// # Errors
    /// `not_found`; otherwise as [`TopicWriter::split`].
    pub async fn partition(&self, number: u32) -> Result<NamedStream, AppendError> {
        let find = move |cache: &mut PartitionCache, _| {
            (cache.partitions.get(number as usize).cloned(), cache.partitions.len())
        };
        let (stream, count) =
            self.with_partitions(Batch::new(), (number == 0).then(AppendOptions::default), find).await?;
        Ok(stream.ok_or_else(|| missing_partition(&self.name, number, count))?)
    }

    /// Like [`NamedStream::undo_creation`]. The writer must not be used afterwards.
    #[doc(hidden)]
    pub async fn undo_creation(self) {
        self.creator.undo_creation().await;
    }

    /// Passes the current partitions and `batch` to `then`, in the order of the calls. A missing
    /// topic is created only if `creates` holds the options with which `batch` will be appended.
    async fn with_partitions<T: Send + 'static>(
        &self,
        batch: Batch,
        creates: Option<AppendOptions>,
        then: impl FnOnce(&mut PartitionCache, Batch) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if self.lookups.has_room() && lock(&self.cache).is_fresh() {
            return Ok(then(&mut lock(&self.cache), batch));
        }

        let writer = self.clone();
        let turn = self.lookups.line_up(1);
        let look_up = async move {
            let _place = turn.await;
            if !lock(&writer.cache).is_fresh() {
                writer.refresh(creates.map(|options| (&batch, options))).await?;
            }
            Ok(then(&mut lock(&writer.cache), batch))
        };
        self.client.inner.pool.call(Box::pin(look_up)).await
    }

    /// Refreshes the cached list of partitions. A missing topic is created for the append `first`.
    async fn refresh(&self, first: Option<(&Batch, AppendOptions)>) -> Result<(), Failure> {
        let asked = Instant::now();
        let mut known = lock(&self.cache).lookup;
        // The last known partition is listed again, to show that the topic is still the same.
        let mut skip = lock(&self.cache).partitions.len().saturating_sub(1) as u32;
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

        if let Some((batch, options)) = first.filter(|_| found.is_none()) {
            self.creator.open_for_batch(batch, options).await?;
            found = self.find(skip).await?;
        }
        let ids = found.map(|found| found.ids).unwrap_or_default();
        let &last_id = ids.last().ok_or_else(|| missing_partition(&self.name, 0, 0))?;

        let mut cache = lock(&self.cache);
        if known.is_none() {
            cache.partitions.clear();
        }
        let new = (skip..).zip(ids).skip(usize::from(known.is_some()));
        cache.partitions.extend(new.map(|(number, id)| self.client.partition(&self.name, number).with_id(id)));
        cache.lookup = Some(Lookup { last_id, seen: since_boot(), expires: asked + cache_time(asked.elapsed()) });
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

    fn split(&mut self, mut batch: Batch) -> Vec<(u32, NamedStream, Batch)> {
        if let [only] = &self.partitions[..] {
            return vec![(0, only.clone(), batch)];
        }

        self.turn = self.turn.wrapping_add(1);
        let count = self.partitions.len() as u32;
        let mut parts: Vec<Batch> = (0..count).map(|_| Batch::new()).collect();
        for record in batch.seal(GroupHeaderSpec::default()).records() {
            let meta = record.meta();
            let number = RecordFields::of(&meta).key.map_or(self.turn % count, |key| partition_for_key(&key, count));
            parts[number as usize].push_deferring_error(&meta, record.payload());
        }

        let parts = (0..).zip(&self.partitions).zip(parts).filter(|(_, part)| !part.is_empty());
        parts.map(|((number, stream), part)| (number, stream.clone(), part)).collect()
    }
}
