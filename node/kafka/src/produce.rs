//! `Produce` and `InitProducerId`. A batch is one append: all of its records are stored, or none.
//! Whatever `acks` asks for, an answer means that a majority has synced them.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_net::tls::Access;
use graven_node::handle::{Again, Charge, Following, Partition, check_json, is_json_type};
use graven_protocol::streams::Producer;
use graven_protocol::topics::PARTITIONS_MAX;
use graven_replica::topics::producers::OLDEST_BIT;
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout_at};

use super::apis::Request;
use super::batch::{Batch, Clock, INFLATED_BYTES_MAX};
use super::brokers::await_leader;
use super::errors::{Code, Error};
use super::inflate::ZSTD;
use super::session::{Lookup, Session};
use super::settings::{allowed_timestamps, clock, max_message_bytes};
use super::wire::{Decoded, Reader, Writer};

/// The partitions that a connection has produced to.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    /// By topic and number.
    open: HashMap<String, HashMap<i32, Target>>,
    /// The progress in partitions of deleted topics, which may be created again.
    deleted: HashMap<(String, i32), Progress>,
}

#[derive(Debug)]
struct Target {
    partition: Partition,
    /// The current state of partition 0, which tells whether the topic still exists.
    topic: Following,
    /// `None` if the port has no room to keep this target for the next request.
    kept: Option<Charge>,
    progress: Progress,
}

/// How far the connection's idempotent producer is in one partition. Shared with its appends.
#[derive(Debug, Clone, Default)]
struct Progress(Arc<Mutex<Sequences>>);

#[derive(Debug, Default)]
struct Sequences {
    /// The first sequence number of the last received batch, with its producer and epoch.
    received: Option<Producer>,
    /// The sequence number that follows the last stored batch, with its producer and epoch.
    after_stored: Option<Producer>,
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, Sequences> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a batch, and returns whether its producer has no earlier one outstanding. That holds
    /// after a stored batch, and when the producer has gone back, because clients resend in order.
    fn receive(&self, batch: &Producer) -> bool {
        let mut sequences = self.lock();
        let previous = sequences.received.replace(batch.clone());
        let has_gone_back = previous.is_some_and(|previous| {
            // Sequence numbers wrap at `OLDEST_BIT`.
            let behind = previous.sequence.wrapping_sub(batch.sequence) % OLDEST_BIT;
            (&previous.id, previous.epoch) == (&batch.id, batch.epoch) && behind < OLDEST_BIT / 2
        });
        has_gone_back || sequences.after_stored.as_ref() == Some(batch)
    }

    fn on_stored(&self, batch: Producer, records: u64) {
        self.lock().after_stored = Some(Producer { sequence: (batch.sequence + records) % OLDEST_BIT, ..batch });
    }
}

/// A produce request whose batches are on their way.
#[derive(Debug)]
pub(crate) struct Produced {
    topics: Vec<(String, Vec<(i32, Appending)>)>,
    /// `None` with `acks=0`.
    to: Option<Writer>,
    deadline: Instant,
    /// Whether the batches are from an idempotent producer.
    is_idempotent: bool,
}

#[derive(Debug)]
enum Appending {
    Running(JoinHandle<Result<Stored, Error>>),
    Done(Result<Stored, Error>),
}

#[derive(Debug, Clone, Copy)]
struct Stored {
    offset: u64,
    /// The first offset of the partition.
    first_offset: u64,
    /// The time of the append; `None` if the records keep their producer's timestamps.
    appended_ms: Option<u64>,
}

/// Starts the appends of a produce request. When this returns, they have their places in the queue.
pub(crate) async fn produce(session: &Session, writers: &mut Writers, request: Request<'_>) -> Decoded<Produced> {
    let Request { mut from, to, .. } = request;
    let (_transaction, acks, timeout_ms) = (from.nullable_string()?, from.i16()?, from.i32()?);
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.clamp(TIMEOUT_MS_MIN, TIMEOUT_MS_MAX) as u64);
    let (mut topics, mut lookup, mut is_idempotent) = (Vec::new(), session.lookup(), false);
    await_leader(&session.port.node).await;
    for (name, partitions) in from.topics(Reader::bytes)? {
        let mut appends = Vec::with_capacity(partitions.len());
        for (number, records) in partitions {
            let started = async {
                if !(-1..=1).contains(&acks) {
                    return Err(Code::InvalidRequiredAcks.because("acks is -1, 0 or 1"));
                }
                let target = writers.target(session, &mut lookup, name, number).await?;
                let started = start(session, &target, records, from.version, &mut is_idempotent).await;
                writers.keep(name, number, target);
                started
            };
            appends.push((number, started.await.unwrap_or_else(|error| Appending::Done(Err(error)))));
        }
        topics.push((name.to_owned(), appends));
    }
    Ok(Produced { topics, to: (acks != 0).then_some(to), deadline, is_idempotent })
}

impl Writers {
    async fn target(
        &mut self,
        session: &Session,
        lookup: &mut Lookup<'_>,
        topic: &str,
        number: i32,
    ) -> Result<Target, Error> {
        let exists = |target: &Target| target.topic.stream.borrow().as_ref().is_some_and(|it| !it.info.is_dropped);
        if self.open.get(topic).and_then(|targets| targets.get(&number)).is_some_and(exists)
            && let Some(target) = self.open.get_mut(topic).and_then(|targets| targets.remove(&number))
        {
            return Ok(target);
        }
        self.open.retain(|topic, targets| {
            for (number, target) in targets.extract_if(|_, target| !exists(target)) {
                if self.deleted.len() >= DELETED_MAX {
                    self.deleted.clear();
                }
                self.deleted.insert((topic.clone(), number), target.progress);
            }
            !targets.is_empty()
        });
        let Session { port, service, .. } = session;
        service.may_write().map_err(Error::of_append)?;
        let partition = lookup.find(topic, number, Access::Write).await?;
        let progress = self.deleted.remove(&(topic.to_owned(), number)).unwrap_or_default();
        let topic = service.follow_topic(&partition).await.map_err(Error::of_append)?;
        Ok(Target { partition, topic, kept: port.open_partitions.try_one(&service.caller.name), progress })
    }

    fn keep(&mut self, topic: &str, number: i32, target: Target) {
        if target.kept.is_none() {
            return;
        }
        match self.open.get_mut(topic) {
            Some(targets) => drop(targets.insert(number, target)),
            None => drop(self.open.insert(topic.to_owned(), HashMap::from([(number, target)]))),
        }
    }
}

async fn start(
    session: &Session,
    target: &Target,
    records: &[u8],
    version: i16,
    is_idempotent: &mut bool,
) -> Result<Appending, Error> {
    let (Session { port, service, .. }, stream) = (session, &target.partition.stream);
    let topic = target.topic.stream.borrow().clone().unwrap_or_else(|| Arc::clone(&target.partition.topic));
    if let Some(limit) = max_message_bytes(topic.settings()).filter(|limit| records.len() > *limit) {
        let why = format!("the batch has {} bytes, the limit is {limit} (max.message.bytes)", records.len());
        return Err(Code::MessageTooLarge.because(why));
    }
    let mut batch = Batch::parse(records)?;
    let producer = batch.producer.clone().map(|producer| (target.progress.clone(), producer));
    let is_oldest = producer.as_ref().is_some_and(|(progress, producer)| progress.receive(producer));
    *is_idempotent |= producer.is_some();
    if is_oldest && let Some(producer) = &mut batch.producer {
        producer.sequence |= OLDEST_BIT;
    }
    if batch.codec == ZSTD && version < 7 {
        return Err(Code::UnsupportedCompressionType.because("zstd needs version 7 of Produce"));
    }
    let mut charge =
        port.appends.charge(&service.caller.name, batch.append_bytes().unwrap_or(INFLATED_BYTES_MAX)).await;
    let (max_record_bytes, timestamps) =
        (port.node.config().limits.max_record_bytes, allowed_timestamps(topic.settings()));
    let group = batch.into_append(&stream.info, max_record_bytes, &timestamps)?;
    if let Some(charge) = &mut charge {
        charge.shrink_to(group.body().len());
    }
    if is_json_type(&stream.info.attributes.content_type) {
        check_json(&group).map_err(|failure| Code::InvalidRecord.because(failure.message))?;
    }
    let first_offset = if topic.info.id == stream.info.id { topic.first_offset() } else { stream.first_offset() };
    let (service, clock) = (Arc::clone(service), clock(topic.settings()));
    let can_resend = target.kept.is_some() && !is_oldest;
    // The first poll queues the append, so it happens here, in the order of the requests, and must
    // not yield before. The rest runs in a task, because other connections queue behind it.
    let mut append = Box::pin(unconstrained(async move {
        let ack = service.append(&group, Again::Never).await.map_err(Error::of_append);
        drop(charge);
        if let (Ok(ack), Some((progress, producer))) = (&ack, producer) {
            progress.on_stored(producer, ack.records);
        }
        match ack {
            Ok(ack) => Ok(Stored {
                offset: ack.first,
                first_offset,
                appended_ms: (clock == Clock::Append).then_some(ack.timestamp),
            }),
            // Every client resends after this code. `UNKNOWN_PRODUCER_ID` ends some of them.
            Err(Error { code: Code::UnknownProducerId, message }) if can_resend => {
                Err(Code::NotLeaderOrFollower.because(message))
            }
            Err(error) => Err(error),
        }
    }));
    Ok(append.as_mut().now_or_never().map_or_else(|| Appending::Running(task::spawn(append)), Appending::Done))
}

impl Produced {
    /// Waits until all appends have ended, or the request's time is over. Cancel safe.
    pub(crate) async fn finished(&mut self) {
        for (_, appending) in self.topics.iter_mut().flat_map(|(_, partitions)| partitions) {
            if let Appending::Running(task) = appending {
                let ended = timeout_at(self.deadline, task).await.ok().and_then(Result::ok);
                *appending = Appending::Done(ended.unwrap_or_else(|| Err(late())));
            }
        }
    }

    /// The response, unless the client wants none. Such a client learns of an error when its
    /// connection is closed.
    pub(crate) async fn response(mut self, failover: &mut Failover) -> io::Result<Option<Vec<u8>>> {
        self.finished().await;
        let mut result = |appending| match if let Appending::Done(result) = appending { result } else { Err(late()) } {
            Err(error) if self.is_idempotent => Err(failover.translate(error, Instant::now())),
            result => result,
        };
        let Some(mut to) = self.to else {
            let mut results = self.topics.into_iter().flat_map(|(_, partitions)| partitions).map(|(_, it)| result(it));
            return results
                .try_for_each(|it| it.map(drop))
                .map(|()| None)
                .map_err(|error| io::Error::other(error.message));
        };
        to.topics(self.topics, |to, appending| {
            let result = result(appending);
            // With a first offset of -1, Java's producer would repeat the batch instead of starting
            // a new epoch.
            let failed = |error: &Error| (-1, if error.code == Code::UnknownProducerId { 0 } else { -1 });
            let (offset, first) = result.as_ref().map_or_else(failed, |it| (it.offset as i64, it.first_offset as i64));
            let appended_ms = result.as_ref().ok().and_then(|it| it.appended_ms).map_or(-1, u64::cast_signed);
            to.i16(result.as_ref().err().map_or(0, |error| error.code as i16)).i64(offset).i64(appended_ms);
            to.since(5, |to| to.i64(first));
            to.since(8, |to| to.i32(0).nullable_string(result.as_ref().err().map(|error| &*error.message)))
        });
        to.throttle_since(1);
        Ok(Some(to.finish()))
    }
}

/// Makes a connection's idempotent producer resend its batches unchanged after a change of leader.
///
/// A deposed Kafka leader fails all batches in flight with `NOT_LEADER_OR_FOLLOWER`. This node
/// passes the later ones on, and the new leader may then find them out of order.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// When a batch last failed for lack of a leader, or with an unknown outcome.
    failed_at: Option<Instant>,
}

impl Failover {
    fn translate(&mut self, error: Error, now: Instant) -> Error {
        match error.code {
            // After a timeout, librdkafka would count the batch as stored.
            Code::NotLeaderOrFollower | Code::RequestTimedOut => self.failed_at = Some(now),
            // librdkafka would start a new epoch, and store again all batches of unknown outcome.
            Code::OutOfOrderSequenceNumber | Code::UnknownProducerId
                if self.failed_at.is_some_and(|at| now < at + FAILOVER_LASTS) => {}
            _ => return error,
        }
        Code::NotLeaderOrFollower.because(error.message)
    }
}

fn late() -> Error {
    Code::RequestTimedOut.because("the batch was not committed in time, and may still be")
}

/// Gives an idempotent producer a random id. That needs no log entry, and cannot be guessed.
pub(crate) fn init_producer(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = match from.nullable_string()? {
        Some(_transaction) => Err(Code::UnsupportedVersion),
        None if session.service.may_write().is_err() => Err(Code::ClusterAuthorizationFailed),
        None => Ok((rand::random::<u64>() >> 2).cast_signed()),
    };
    to.throttle_since(0).code(&id).i64(id.unwrap_or(-1)).i16(if id.is_ok() { 0 } else { -1 });
    Ok(())
}

/// Bounds of a produce request's timeout. Some clients send 0 with `acks=1`, where Kafka ignores
/// it.
const TIMEOUT_MS_MIN: i32 = 1000;
const TIMEOUT_MS_MAX: i32 = 120_000;
/// Maximum number of deleted partitions that a connection remembers; enough for the largest topic.
pub(crate) const DELETED_MAX: usize = PARTITIONS_MAX as usize;
/// How long after a failed batch a gap in the sequence numbers is attributed to it.
const FAILOVER_LASTS: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_behind_a_failed_batch_is_reported_as_a_change_of_leader() {
        let (mut failover, start) = (Failover::default(), Instant::now());
        let mut answer =
            |code: Code, seconds| failover.translate(code.because("why"), start + Duration::from_secs(seconds)).code;
        assert_eq!(answer(Code::OutOfOrderSequenceNumber, 0), Code::OutOfOrderSequenceNumber);
        assert_eq!(answer(Code::RequestTimedOut, 1), Code::NotLeaderOrFollower);
        assert_eq!(answer(Code::MessageTooLarge, 1), Code::MessageTooLarge);
        assert_eq!(answer(Code::OutOfOrderSequenceNumber, 10), Code::NotLeaderOrFollower);
        assert_eq!(answer(Code::OutOfOrderSequenceNumber, 11), Code::OutOfOrderSequenceNumber, "a lasting gap");
    }

    #[test]
    fn a_batch_is_the_oldest_after_a_stored_one_or_when_its_producer_goes_back() {
        let (progress, batch) = (Progress::default(), |sequence| Producer::of_kafka(7, 0, sequence));
        let last = (1 << 31) - 1;
        let found = [last, 1, 2, last, 1].map(|sequence| progress.receive(&batch(sequence)));
        assert_eq!(found, [false, false, false, true, false]);
        progress.on_stored(batch(1), 4);
        assert_eq!([5, 6].map(|sequence| progress.receive(&batch(sequence))), [true, false]);
        assert!(!progress.receive(&Producer::of_kafka(8, 0, 5)), "another producer");
    }
}
