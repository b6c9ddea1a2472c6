//! `Fetch`. A connection keeps a reader for each partition, so that a consumer who continues where
//! the last answer ended needs no search in the log. While a consumer catches up, the next answer
//! is prepared on another thread. There are no fetch sessions: every response lists all partitions
//! of its request.

pub(crate) mod fill;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use graven_net::tls::Access;
use graven_node::handle::{BudgetCharge, InUse, NodeHandle, Partition, Reading, StreamReads, Wait};
use graven_replica::StreamOffset;
use tokio::time::{Instant, timeout_at};

use self::fill::{FetchResponse, Outcome, PartitionKey, PartitionReader};
use super::errors::{Code, Error};
use super::produce::DELETED_MAX;
use super::wire::{COPIED_BYTES_MAX, Decoded, Reader, Writer};
use crate::batch::deflate::codec_of;
use crate::connection::session::{Lookup, Session};
use crate::topics::ids::TopicId;
use crate::topics::settings::clock;

/// Maximum total size of the records in one fetch response. Only a first record that is larger by
/// itself may exceed this limit.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// The size limit of a fetch response for a consumer that is catching up. It applies instead of
/// [`ANSWER_BYTES_MAX`] if the Kafka port can reserve the extra memory.
const LARGE_ANSWER_BYTES_MAX: usize = 4 << 20;
/// The extra memory for large responses. A connection holds up to three responses: one being sent,
/// one read ahead, and one read ahead for partitions that the consumer has paused since.
const LARGE_ANSWER_CHARGE_BYTES: usize = 3 * (LARGE_ANSWER_BYTES_MAX - ANSWER_BYTES_MAX);
/// A consumer is catching up if this much was read ahead for it.
const BACKLOG_BYTES_MIN: usize = ANSWER_BYTES_MAX / 2;
/// A consumer gets the larger response size limit only if it fetches again within this time. On a
/// slow link, a large response could exceed the consumer's request timeout.
const FETCH_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A fetch response may exceed [`ANSWER_BYTES_MAX`] by this many bytes for each partition that the
/// connection keeps open. Each requested partition costs time in the client and in the node, so a
/// request for many partitions should return more records.
const PARTITION_BYTES: usize = 4 << 10;
/// The node reads ahead only after a fetch response of at least this size. After a smaller
/// response, the consumer is probably near the end of its partitions, where reads are cheap.
const READ_AHEAD_BYTES_MIN: usize = 128 << 10;
const WAIT_MS_MAX: i32 = 60_000;
/// A partition reader that no fetch has used for this long is closed during a later fetch.
const UNUSED_MAX: Duration = Duration::from_secs(30);
/// Maximum number of topic ids whose names a connection caches.
const NAMES_MAX: usize = 4096;

/// The partitions that a connection fetches from.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// The open partition readers, by topic name and partition number. During a read-ahead, the
    /// readers of the last fetch are in `ahead` instead.
    open: HashMap<Arc<str>, HashMap<i32, Box<PartitionReader>>>,
    ahead: Option<Reading<FetchResponse>>,
    /// Kept between fetches, so that the consumer counts as a live reader meanwhile.
    wait: Option<Wait>,
    /// The memory reserved for large responses, while the consumer is catching up.
    large_answers: Option<BudgetCharge>,
    /// When the last fetch began, if it started a read-ahead.
    read_ahead_at: Option<Instant>,
    /// When unused partition readers were last closed.
    swept: Option<Instant>,
    /// The consumer's last offsets in partitions of deleted topics, kept in case a topic is
    /// recreated.
    deleted: HashMap<(String, i32), StreamOffset>,
    /// The names of the topics that were fetched by id. Some of these topics may have been deleted.
    names: HashMap<TopicId, Arc<str>>,
}

/// The part of a fetch request that concerns one topic.
#[derive(Debug)]
struct Topic<'a> {
    key: Key<'a>,
    partitions: Vec<(i32, FetchPartition)>,
    /// The error code if the topic's id could not be resolved.
    failed: Option<Code>,
}

#[derive(Debug)]
enum Key<'a> {
    Name(&'a str),
    /// A topic that the request identifies by id, and the topic's name if it is known.
    Id(TopicId, Option<Arc<str>>),
}

impl<'a> Topic<'a> {
    fn read(from: &mut Reader<'a>) -> Decoded<Topic<'a>> {
        let key = if from.version >= 13 { Key::Id(TopicId::read(from)?, None) } else { Key::Name(from.string()?) };
        let partitions = from.array(|from| {
            let number = from.i32()?;
            let _leader_epoch = from.since(9, Reader::i32)?;
            let offset = StreamOffset(from.i64()?.cast_unsigned());
            let _last_epoch = from.since(12, Reader::i32)?;
            let _start = from.since(5, Reader::i64)?;
            Ok((number, FetchPartition { offset, max_bytes: size(from.i32()?) }))
        })?;
        Ok(Topic { key, partitions, failed: None })
    }

    /// The topic's name; empty for an unknown id.
    fn name(&self) -> &str {
        match &self.key {
            Key::Name(name) => name,
            Key::Id(_, name) => name.as_deref().unwrap_or_default(),
        }
    }

    /// Fails if the request gave a topic id, and the partition `found` belongs to a topic with the
    /// same name but another id.
    fn check(&self, found: Partition) -> Result<Partition, Code> {
        match self.key {
            Key::Id(id, _) if id.stream() != found.topic.info.id => Err(Code::UnknownTopicId),
            _ => Ok(found),
        }
    }
}

/// Reads the end of a request: the topics to remove from a fetch session, which are skipped, and
/// the consumer's `client.rack`.
fn read_rack<'a>(from: &mut Reader<'a>) -> Decoded<&'a str> {
    from.array(|from| {
        if from.version >= 13 {
            TopicId::read(from)?;
        } else {
            from.string()?;
        }
        from.values(Reader::i32)
    })?;

    Ok(from.nullable_string()?.unwrap_or_default())
}

fn size(bytes: i32) -> usize {
    usize::try_from(bytes).unwrap_or(0)
}

/// The part of a fetch request that concerns one partition.
#[derive(Debug, Clone, Copy)]
struct FetchPartition {
    offset: StreamOffset,
    max_bytes: usize,
}

/// A requested partition that has been looked up, but has no reader yet.
#[derive(Debug)]
struct Unopened {
    /// The partition's position in the request.
    index: usize,
    key: PartitionKey,
    wanted: FetchPartition,
    partition: Partition,
}

impl Readers {
    pub(crate) async fn fetch(&mut self, session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
        let _replica = from.i32()?;
        let wait_ms = from.i32()?;
        let min_bytes = size(from.i32()?);
        let max_bytes = size(from.i32()?);
        let is_read_committed = from.bool()?;
        let (_session_id, epoch) = from.since(7, |from| Ok((from.i32()?, from.i32()?)))?.unwrap_or_default();
        let mut topics = from.array(Topic::read)?;
        let rack = from.since(11, read_rack)?.filter(|rack| !rack.is_empty());

        // The epochs 0 and -1 ask for a full fetch, whatever session they name.
        if !matches!(epoch, 0 | -1) {
            to.i32(0).i16(Code::FetchSessionIdNotFound as i16).i32(0).len(0);
            return Ok(());
        }

        let now = Instant::now();
        let deadline = now + Duration::from_millis(wait_ms.clamp(0, WAIT_MS_MAX) as u64);
        let reads = session.port.node.stream_reads();
        if let Some(mut ahead) = self.ahead.take() {
            self.keep(ahead.result().await.unwrap_or_default());
        }

        // This comes before the readers reload their streams, so that each acknowledged record is
        // in at least one of the two.
        let unsynced_ends = session.port.node.unsynced_ends().await;
        let mut lookup = session.lookup();
        self.find_names(session, &mut lookup, &mut topics).await;
        let readers = self.readers(session, &mut lookup, &reads, &topics, max_bytes).await;
        let mut topic_ids: Vec<u64> = readers.iter().flatten().map(|reader| reader.topic_id).collect();
        topic_ids.dedup();
        let _in_use: Vec<InUse> = topic_ids.into_iter().map(|id| session.port.node.use_stream(id)).collect();

        let max_bytes = self.reserve_answer(session, &readers, max_bytes);
        let mut answer = FetchResponse::new(readers, max_bytes);
        match unsynced_ends {
            Ok(ends) => answer.raise_ends(&ends),
            Err(_) => answer.redirect(),
        }

        // The node in the consumer's zone to which the consumer is redirected, if any. A response
        // that redirects carries no records.
        let read_replica = rack.and_then(|rack| session.port.brokers.read_replica(&session.port.node, rack));
        // Before redirecting, read once without waiting, so that the leader itself reports an
        // out-of-range offset. If the follower reported it, the consumer would return to the leader
        // and be redirected again.
        let min_bytes = if read_replica.is_some() { 0 } else { min_bytes };
        let wait = self.wait.get_or_insert_with(|| session.port.node.wait());
        answer = gather(&reads, wait, &session.port.node, answer, min_bytes, deadline).await;

        self.write_response(to, &topics, &mut answer, is_read_committed, read_replica, now);

        self.maybe_sweep(now);
        if read_replica.is_none() {
            self.read_ahead_or_keep(&reads, answer);
        }
        self.read_ahead_at = self.ahead.is_some().then_some(now);
        Ok(())
    }

    /// Returns the size limit of the response to a request for `max_bytes`. Never waits.
    ///
    /// Also reserves memory for large responses if the consumer is catching up. A later call
    /// releases that memory once the consumer has caught up.
    fn reserve_answer(
        &mut self,
        session: &Session,
        readers: &[Result<Box<PartitionReader>, Code>],
        max_bytes: usize,
    ) -> usize {
        let kept = || readers.iter().flatten().filter(|reader| reader.kept.is_some());
        let partition_bytes = kept().count() * PARTITION_BYTES;
        let usual_limit = max_bytes.min(ANSWER_BYTES_MAX + partition_bytes);
        let is_quick = self.read_ahead_at.is_some_and(|at| at.elapsed() < FETCH_INTERVAL_MAX);
        if !is_quick && self.large_answers.is_none() {
            return usual_limit;
        }

        let held_bytes = self.held_bytes() + kept().map(|reader| reader.held_bytes()).sum::<usize>();
        if held_bytes < BACKLOG_BYTES_MIN {
            self.large_answers = None;
            return usual_limit;
        }

        let wanted_bytes = kept().map(|reader| reader.max_bytes).fold(0, usize::saturating_add).min(max_bytes);
        // Compressed responses keep the usual size limit, because compression runs on the port's
        // thread and delays other connections.
        let is_compressed = readers.iter().flatten().any(|reader| reader.codec != 0);
        if wanted_bytes <= usual_limit || is_compressed {
            return usual_limit;
        }

        if self.large_answers.is_none() {
            let caller = &session.service.caller.name;
            self.large_answers = session.port.large_answers.try_charge(caller, LARGE_ANSWER_CHARGE_BYTES);
        }
        if self.large_answers.is_some() { max_bytes.min(LARGE_ANSWER_BYTES_MAX + partition_bytes) } else { usual_limit }
    }

    /// The size of the records that the readers in `open` have read but not sent.
    fn held_bytes(&self) -> usize {
        self.open.values().flat_map(HashMap::values).map(|reader| reader.held_bytes()).sum()
    }

    /// Encodes the response, which takes the batches out of `answer`.
    fn write_response(
        &mut self,
        to: &mut Writer,
        topics: &[Topic<'_>],
        answer: &mut FetchResponse,
        is_read_committed: bool,
        read_replica: Option<i32>,
        now: Instant,
    ) {
        let batch_sizes = answer.readers.iter().flatten().map(|reader| reader.batch_bytes());
        let copied_bytes: usize = batch_sizes.filter(|bytes| *bytes <= COPIED_BYTES_MAX).sum();
        to.reserve(copied_bytes + answer.readers.len() * 64);

        let mut readers = answer.readers.iter_mut();
        to.throttle_since(1).since(7, |to| to.i16(0).i32(0)).array(topics, |to, topic| {
            match topic.key {
                Key::Name(name) => to.string(name),
                Key::Id(id, _) => id.write(to),
            };
            to.array(&topic.partitions, |to, (number, wanted)| {
                // A partition's reader is missing if the node stopped during a read. Such a
                // partition gets this error.
                let mut lost = Err(Code::NotLeaderOrFollower);
                let reader = readers.next().unwrap_or(&mut lost);
                if matches!(reader, Err(Code::UnknownTopicOrPartition | Code::UnknownTopicId)) {
                    self.note_deleted(topic.name(), *number, wanted.offset);
                }

                let (first, end) = reader.as_ref().map_or((-1, -1), |reader| reader.bounds());
                // A stream has only committed records, so its last stable offset is its end.
                to.i32(*number).code(reader).i64(end).i64(end).since(5, |to| to.i64(first));
                to.len(if is_read_committed { 0 } else { -1 });
                if let Some(broker) = read_replica.filter(|_| reader.is_ok()) {
                    return to.i32(broker).bytes(&[]);
                }

                to.since(11, |to| to.i32(-1));
                let version = to.version;
                to.owned_bytes(reader.as_mut().map_or_else(|_| Vec::new(), |reader| reader.take_batch(now, version)))
            })
        });
    }

    /// Resolves the topic ids of a request to names. Topics with an open reader need no lookup; the
    /// others are looked up in a single call to the protocol thread.
    async fn find_names(&mut self, session: &Session, lookup: &mut Lookup<'_>, topics: &mut [Topic<'_>]) {
        let mut ids = Vec::new();
        let mut unknown = Vec::new();
        for Topic { key, partitions, failed } in topics {
            let Key::Id(id, name) = key else { continue };
            *name = self.names.get(id).cloned();
            let mut open = name.as_ref().and_then(|name| self.open.get_mut(name));
            let mut is_alive = |number: &i32| {
                let reader = open.as_mut().and_then(|open| open.get_mut(number));
                reader.is_some_and(|reader| reader.topic_id == id.stream() && reader.refresh())
            };
            if !partitions.iter().any(|(number, _)| is_alive(number)) {
                ids.push(*id);
                unknown.push((name, failed));
            }
        }
        if ids.is_empty() {
            return;
        }

        for ((found, id), (name, failed)) in session.topics_by_id(lookup, &ids).await.into_iter().zip(ids).zip(unknown)
        {
            match found {
                Ok(topic) => {
                    if self.names.len() >= NAMES_MAX {
                        self.names.clear();
                    }
                    *name = Some(Arc::clone(self.names.entry(id).or_insert_with(|| topic.info.name.as_str().into())));
                }
                Err(code) => *failed = Some(code),
            }
        }
    }

    /// Returns a reader for each partition in a fetch request. An open reader is reused if it
    /// continues at the requested offset; otherwise a new reader is opened.
    async fn readers(
        &mut self,
        session: &Session,
        lookup: &mut Lookup<'_>,
        reads: &StreamReads,
        topics: &[Topic<'_>],
        max_bytes: usize,
    ) -> Vec<Result<Box<PartitionReader>, Code>> {
        let log_first = reads.first_offset().map_err(|failure| Error::of_read(failure).code);
        let mut readers = Vec::new();
        let mut unopened = Vec::new();
        for asked in topics {
            if let Some(code) = asked.failed {
                readers.extend(asked.partitions.iter().map(|_| Err(code)));
                continue;
            }

            let name = asked.name();
            let (topic, mut open) = self.open.remove_entry(name).unwrap_or_else(|| (name.into(), HashMap::new()));
            for &(number, wanted) in &asked.partitions {
                let mut reader = open.remove(&number);
                if let Some(gone) = reader.take_if(|reader| !reader.refresh()) {
                    self.note_deleted(&topic, number, gone.offset);
                }

                let limit = wanted.max_bytes.min(max_bytes);
                match (log_first, reader) {
                    (Err(code), _) => readers.push(Err(code)),
                    (Ok(log_first), Some(mut reader)) if reader.continues(wanted.offset, limit, log_first) => {
                        reader.max_bytes = limit;
                        readers.push(Ok(reader));
                    }
                    _ => {
                        let found = find(session, lookup, &topic, number, wanted.offset).await;
                        match found.map_err(Code::from).and_then(|found| asked.check(found)) {
                            Ok(partition) => {
                                let key = PartitionKey { topic: Arc::clone(&topic), number };
                                unopened.push(Unopened { index: readers.len(), key, wanted, partition });
                                // Push an error as a placeholder. `open_readers` replaces it if the
                                // reader can be opened.
                                readers.push(Err(Code::NotLeaderOrFollower));
                            }
                            Err(code) => readers.push(Err(code)),
                        }
                    }
                }
            }
            self.open.insert(topic, open);
        }

        if !unopened.is_empty() {
            self.open_readers(session, unopened, max_bytes, &mut readers).await;
        }
        readers
    }

    /// Opens a reader for each of the `unopened` partitions, at its position in `readers`.
    async fn open_readers(
        &mut self,
        session: &Session,
        unopened: Vec<Unopened>,
        max_bytes: usize,
        readers: &mut [Result<Box<PartitionReader>, Code>],
    ) {
        let streams = unopened.iter().map(|unopened| Arc::clone(&unopened.partition.stream)).collect();
        let followed = session.service.follow_partitions(streams).await.unwrap_or_default();

        for (Unopened { index, key, wanted, partition }, followed) in unopened.into_iter().zip(followed) {
            session.port.coordinator.first_commits.on_fetch(&partition.stream, wanted.offset);
            let was_deleted = !self.deleted.is_empty()
                && self.deleted.remove(&(key.topic.to_string(), key.number)) == Some(wanted.offset);

            let clock = clock(partition.topic.settings());
            let mut reader = Box::new(PartitionReader::new(key, partition.stream, followed, wanted.offset, clock));
            reader.topic_id = partition.topic.info.id;
            reader.max_bytes = wanted.max_bytes.min(max_bytes);
            reader.kept = session.port.open_partitions.try_one(&session.service.caller.name);
            reader.is_of_deleted_topic = was_deleted;
            reader.codec = codec_of(partition.topic.settings());
            readers[index] = if reader.refresh() { Ok(reader) } else { Err(Code::UnknownTopicOrPartition) };
        }
    }

    fn note_deleted(&mut self, topic: &str, number: i32, offset: StreamOffset) {
        let key = (topic.to_owned(), number);
        if self.deleted.len() >= DELETED_MAX && !self.deleted.contains_key(&key) {
            self.deleted.clear();
        }
        self.deleted.insert(key, offset);
    }

    /// Reads ahead for a consumer that is catching up, while the consumer processes the current
    /// response. To bound memory, the read-ahead is skipped if other partitions already buffer a
    /// full response's worth of records.
    fn read_ahead_or_keep(&mut self, reads: &StreamReads, mut answer: FetchResponse) {
        let may_read_ahead = answer.bytes >= READ_AHEAD_BYTES_MIN && self.held_bytes() < answer.max_bytes;
        match answer.reads_from().filter(|_| may_read_ahead) {
            Some(log_offset) => {
                answer.readers.retain(|reader| reader.as_ref().is_ok_and(|reader| reader.kept.is_some()));
                let mut next = FetchResponse::new(answer.readers, answer.max_bytes);
                self.ahead = Some(reads.spawn(log_offset, move |reads| {
                    next.fill_ahead(reads);
                    next
                }));
            }
            None => self.keep(answer),
        }
    }

    /// Keeps the partition readers of a fetch response open for later fetches, up to the port's
    /// limit on open partitions.
    fn keep(&mut self, answer: FetchResponse) {
        let mut readers = answer.readers.into_iter().flatten().filter(|reader| reader.kept.is_some()).peekable();
        while let Some(topic) = readers.peek().map(|reader| Arc::clone(&reader.key.topic)) {
            let of_topic = std::iter::from_fn(|| readers.next_if(|reader| Arc::ptr_eq(&reader.key.topic, &topic)));
            self.open.entry(Arc::clone(&topic)).or_default().extend(of_topic.map(|reader| (reader.key.number, reader)));
        }
    }

    fn maybe_sweep(&mut self, now: Instant) {
        // Remove topics without readers. Such map entries would pile up, because a request may name
        // any topic.
        if self.open.len() > 64 || self.swept.is_none_or(|at| now > at + UNUSED_MAX / 4) {
            self.swept = Some(now);
            self.open.retain(|_, readers| {
                readers.retain(|_, reader| now < reader.used + UNUSED_MAX);
                !readers.is_empty()
            });
        }
    }
}

/// Looks up a partition that the caller may read.
async fn find(
    session: &Session,
    lookup: &mut Lookup<'_>,
    topic: &str,
    number: i32,
    offset: StreamOffset,
) -> Result<Partition, Error> {
    let mut partition = lookup.find(topic, number, Access::Read).await?;
    if !(partition.stream.first_offset()..=partition.stream.next_offset()).contains(&offset) {
        // The consumer is about to get an error that makes it reset its offset. First look up the
        // topic with a linearizable read, in case the topic was recreated.
        partition = lookup.find_current(topic, number, Access::Read).await?;
    }
    session.service.caller.check_stream(&partition.stream.info.name, Access::Read).map_err(Error::of_read)?;
    Ok(partition)
}

/// Reads records for a fetch response. Stops when `min_bytes` are read, the response is full, a
/// partition fails, or the wait time expires. A partition whose records the bucket has not
/// delivered by then stays empty.
async fn gather(
    reads: &StreamReads,
    wait: &Wait,
    node: &NodeHandle,
    mut answer: FetchResponse,
    min_bytes: usize,
    deadline: Instant,
) -> FetchResponse {
    let min_bytes = min_bytes.min(ANSWER_BYTES_MAX);
    // If a read-ahead has prepared the response, add no records to it. The next read-ahead starts
    // only when this response is finished, so more reading here would delay it.
    if answer.bytes >= READ_AHEAD_BYTES_MIN.max(min_bytes)
        && answer.readers.iter().flatten().all(|reader| reader.is_open())
    {
        return answer;
    }

    let began = Instant::now();
    loop {
        let bucket_answered = reads.bucket_answered();
        let outcome = match answer.reads_from() {
            Some(log_offset) if !reads.is_in_memory(log_offset) => {
                let mut filling = reads.spawn(log_offset, move |reads| (answer.fill(reads), answer));
                let outcome;
                (outcome, answer) = filling.result().await.unwrap_or((Outcome::Ready, FetchResponse::default()));
                outcome
            }
            _ => answer.fill(reads),
        };
        if outcome == Outcome::Ready || answer.bytes >= min_bytes || answer.readers.is_empty() {
            return answer;
        }

        let awaits_bucket = answer.readers.iter().flatten().any(|reader| reader.awaits_bucket);
        let changes = answer.readers.iter_mut().flatten().map(|reader| Box::pin(reader.changed()));
        let news = async {
            tokio::select! {
                _ = select_all(changes) => {}
                () = bucket_answered, if awaits_bucket => {}
            }
        };

        // A consumer that a lagging leader sent away would only come back to it.
        let leads = node.view().borrow().leader.is_some_and(|leader| leader.0 == node.identity().node);
        let waited = if leads { Ok(timeout_at(deadline, news).await.ok()) } else { wait.until(deadline, news).await };
        match waited {
            Ok(Some(())) => drop(timeout_at(deadline, wait.turn(began)).await),
            Err(_) if answer.bytes == 0 => {
                answer.redirect();
                return answer;
            }
            Ok(None) | Err(_) => return answer,
        }
        answer.refresh();
    }
}
