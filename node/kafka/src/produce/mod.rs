//! `Produce`. A batch is one append: all of its records are stored, or none. Regardless of `acks`,
//! a successful response means that a majority of the nodes has synced the records.
//!
//! The batches of a request go to the log as one unit, and each batch gets its own result.
//! Transactional batches are staged instead; only the leader accepts them.

pub(crate) mod evictions;
pub(crate) mod writers;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_frame::Group;
use graven_net::server::Ack;
use graven_node::handle::{Appending, BudgetCharge, Pace, WriteError, check_json, is_json_type};
use graven_protocol::topics::PARTITIONS_MAX;
use graven_replica::StreamOffset;
use graven_replica::features::producers::OLDEST_BIT;
use graven_replica::features::streams::table::Stream;
use tokio::time::{Instant, timeout_at};

use self::writers::{Progress, Sequence, Target, Writers};
use super::apis::Request;
use super::batch::{Clock, INFLATED_BYTES_MAX, RecordBatch};
use super::errors::{Code, Error};
use super::wire::{Decoded, Reader, Writer};
use crate::batch::inflate::ZSTD;
use crate::cluster::brokers::await_leader;
use crate::connection::session::{Lookup, Session};
use crate::topics::settings::{allowed_timestamps, clock, max_message_bytes};

/// A produce request whose batches are being appended.
#[derive(Debug)]
pub(crate) struct Produced {
    /// The request's topics and partitions. Each partition comes with its index in `results`.
    topics: Vec<(String, Vec<(i32, usize)>)>,
    /// The result of each batch in the request. An element is `None` until its batch is answered.
    results: Vec<Option<Result<Stored, Error>>>,
    /// The units (groups of batches submitted together) that are not answered yet, with their
    /// batches.
    units: VecDeque<(Appending, Vec<Sent>)>,
    /// The response writer; `None` with `acks=0`.
    to: Option<Writer>,
    deadline: Instant,
    /// Whether the batches are from an idempotent producer.
    is_idempotent: bool,
}

#[derive(Debug, Clone, Copy)]
struct Stored {
    offset: StreamOffset,
    /// The first offset of the partition.
    first_offset: StreamOffset,
    /// The time of the append; `None` if the records keep their producer's timestamps.
    appended_ms: Option<u64>,
}

/// A batch with a valid header, whose records are not decoded yet.
#[derive(Debug)]
struct Checked {
    batch: RecordBatch,
    stream: Arc<Stream>,
    topic: Arc<Stream>,
    sent: Sent,
}

/// The data needed to build the response for a batch that was submitted.
#[derive(Debug)]
struct Sent {
    /// The index of this batch's result in [`Produced::results`].
    at: usize,
    first_offset: StreamOffset,
    clock: Clock,
    producer: Option<(Progress, Sequence)>,
    can_resend: bool,
}

/// Decoded batches that go to the log together.
#[derive(Debug, Default)]
struct Unit {
    groups: Vec<Group>,
    sent: Vec<Sent>,
    bytes: usize,
    /// The memory reserved for these batches. The reservation is at least `bytes`.
    charge: Option<BudgetCharge>,
}

/// Starts the appends of a produce request. When this function returns, the appends are queued, so
/// their order is fixed. `frame` is the buffer from which `request` borrows.
pub(crate) async fn produce(
    session: &Session,
    writers: &mut Writers,
    request: Request<'_>,
    frame: &Bytes,
    pace: &mut Pace,
) -> Decoded<Produced> {
    let Request { mut from, to, .. } = request;
    let transaction = from.nullable_string()?;
    let acks = from.i16()?;
    let timeout_ms = from.i32()?;
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.clamp(TIMEOUT_MS_MIN, TIMEOUT_MS_MAX) as u64);

    let mut produced = Produced {
        topics: Vec::new(),
        results: Vec::new(),
        units: VecDeque::new(),
        to: (acks != 0).then_some(to),
        deadline,
        is_idempotent: false,
    };
    let mut lookup = session.lookup();
    let mut checked = Vec::new();
    await_leader(&session.port.node).await;

    // Look up all partitions first, so that the request never waits for a partition lookup while it
    // holds reserved memory.
    for (name, partitions) in from.topics(Reader::bytes)? {
        let targets = if (-1..=1).contains(&acks) {
            Ok(writers.targets(session, &mut lookup, name, partitions.iter().map(number_of)).await)
        } else {
            Err(Code::InvalidRequiredAcks.because("acks is -1, 0 or 1"))
        };

        let mut places = Vec::with_capacity(partitions.len());
        for (number, records) in partitions {
            places.push((number, produced.results.len()));
            let target = targets.as_ref().map_err(Error::clone).and_then(|targets| targets.get(name, number));
            match target.and_then(|target| produced.check(target, &frame.slice_ref(records), from.version)) {
                Ok(batch) => {
                    checked.push(batch);
                    produced.results.push(None);
                }
                Err(error) => produced.results.push(Some(Err(error))),
            }
            pace.add(APPEND_BYTES + records.len() / CRC_SPEEDUP);
            pace.maybe_yield().await;
        }
        produced.topics.push((name.to_owned(), places));
    }

    produced.start(session, transaction, checked, pace).await;
    if produced.results.iter().flatten().any(may_violate_settings) {
        Box::pin(produced.recheck_refusals(writers, &mut lookup)).await;
    }
    Ok(produced)
}

/// Whether a batch's result is a final refusal that may depend on its topic's type or settings.
fn may_violate_settings(result: &Result<Stored, Error>) -> bool {
    matches!(result, Err(Error { code: Code::InvalidRecord | Code::MessageTooLarge | Code::InvalidTimestamp, .. }))
}

fn number_of(partition: &(i32, &[u8])) -> i32 {
    partition.0
}

impl Unit {
    /// Reserves `bytes` more memory for this set of batches, if that is possible without waiting.
    fn try_reserve(&mut self, Session { port, service, .. }: &Session, bytes: usize) -> bool {
        let Some(charge) = &mut self.charge else { return false };
        let missing = (self.bytes + bytes).saturating_sub(charge.amount());
        if missing > 0 {
            let Some(more) = port.appends.try_charge(&service.caller.name, missing) else { return false };
            charge.merge(more);
        }
        true
    }
}

/// Decodes a batch into an append. A large batch is decoded on another thread.
async fn decode(session: &Session, batch: RecordBatch, stream: Arc<Stream>, topic: &Stream) -> Result<Group, Error> {
    let node = &session.port.node;
    let max_record_bytes = node.config().limits.max_record_bytes;
    let timestamps = allowed_timestamps(topic.settings());
    let is_small = batch.is_within(TURN_RECORDS, TURN_BYTES);
    let decode = move |max_inflated_bytes| {
        let group = batch.to_append(&stream.info, max_inflated_bytes, max_record_bytes, &timestamps)?;
        check(group, &stream)
    };

    // Only decompressing a batch shows its size.
    if is_small {
        match decode(TURN_BYTES) {
            Err(Error { code: Code::MessageTooLarge, .. }) => {}
            decoded => return decoded,
        }
    }
    node.compute(INFLATED_BYTES_MAX, move || decode(INFLATED_BYTES_MAX)).await.map_err(Error::of_read)?
}

/// Checks decoded records against the type of their stream.
fn check(group: Group, stream: &Stream) -> Result<Group, Error> {
    if is_json_type(&stream.info.attributes.content_type) {
        check_json(&group).map_err(|failure| Code::InvalidRecord.because(failure.message))?;
    }
    if group.body().len() >= EARLY_CRC_BYTES {
        // Compute the CRC here, on the Kafka port's thread. The append (`group`) caches the CRC, so
        // the protocol thread need not read the records.
        let _ = group.crc();
    }
    Ok(group)
}

impl Sent {
    fn on_answer(self, answer: Result<Ack, WriteError>) -> Result<Stored, Error> {
        let ack = answer.map_err(Error::of_append).map_err(|error| match error.code {
            // All clients resend after `NOT_LEADER_OR_FOLLOWER`, whereas `UNKNOWN_PRODUCER_ID` is
            // fatal for some clients.
            Code::UnknownProducerId if self.can_resend => Code::NotLeaderOrFollower.because(error.message),
            _ => error,
        })?;
        if let Some((progress, sequence)) = self.producer {
            progress.on_stored(sequence, ack.records);
        }
        let appended_ms = (self.clock == Clock::Append).then_some(ack.timestamp);
        Ok(Stored { offset: StreamOffset(ack.first), first_offset: self.first_offset, appended_ms })
    }
}

impl Produced {
    /// Validates the header of the request's next batch.
    fn check(&mut self, target: &Target, records: &Bytes, version: i16) -> Result<Checked, Error> {
        let stream = Arc::clone(&target.partition.stream);
        let topic = target.topic.stream.borrow().clone().unwrap_or_else(|| Arc::clone(&target.partition.topic));
        if let Some(limit) = max_message_bytes(topic.settings()).filter(|limit| records.len() > *limit) {
            let why = format!("the batch has {} bytes, the limit is {limit} (max.message.bytes)", records.len());
            return Err(Code::MessageTooLarge.because(why));
        }

        let mut batch = RecordBatch::parse(records)?;
        let sequence = batch.producer.as_ref().and_then(Sequence::of);
        let mut is_oldest = false;
        if let Some(sequence) = sequence {
            is_oldest = target.progress.receive(sequence);
            self.is_idempotent = true;
        }
        if is_oldest && let Some(producer) = &mut batch.producer {
            producer.sequence |= OLDEST_BIT;
        }
        if batch.codec == ZSTD && version < 7 {
            return Err(Code::UnsupportedCompressionType.because("zstd needs version 7 of Produce"));
        }

        let sent = Sent {
            at: self.results.len(),
            first_offset: if topic.info.id == stream.info.id { topic.first_offset() } else { stream.first_offset() },
            clock: clock(topic.settings()),
            producer: sequence.map(|sequence| (target.progress.clone(), sequence)),
            can_resend: target.kept.is_some() && !is_oldest,
        };
        Ok(Checked { batch, stream, topic, sent })
    }

    /// Decodes the batches and queues them for appending. They are submitted together, unless they
    /// are large or memory is short.
    async fn start(&mut self, session: &Session, transaction: Option<&str>, checked: Vec<Checked>, pace: &mut Pace) {
        let mut unit = Unit::default();
        let transaction = transaction.filter(|_| checked.iter().any(|checked| checked.batch.is_transactional));

        for Checked { batch, stream, topic, sent } in checked {
            if batch.is_transactional != transaction.is_some() {
                self.results[sent.at] = Some(Err(misplaced(transaction)));
                continue;
            }

            let bytes = batch.append_bytes().unwrap_or(INFLATED_BYTES_MAX) + APPEND_BYTES;
            if unit.bytes >= UNIT_BYTES || !unit.try_reserve(session, bytes) {
                // Queue the batches decoded so far before waiting for memory, because those batches
                // may hold the memory that is needed.
                self.queue(session, transaction, std::mem::take(&mut unit)).await;
                unit.charge = session.port.appends.charge(&session.service.caller.name, bytes).await;
            }

            let decoded = decode(session, batch, stream, &topic).await;
            pace.add(decoded.as_ref().map_or(bytes, |group| group.body().len()));
            match decoded {
                Ok(group) => {
                    unit.bytes += group.body().len() + APPEND_BYTES;
                    unit.groups.push(group);
                    unit.sent.push(sent);
                }
                Err(error) => self.results[sent.at] = Some(Err(error)),
            }
            pace.maybe_yield().await;
        }
        self.queue(session, transaction, unit).await;
    }

    /// Makes a refusal retriable if this node has applied the settings of a dropped topic. The
    /// leader cannot notice that, because it never sees the batch.
    async fn recheck_refusals(&mut self, writers: &Writers, lookup: &mut Lookup<'_>) {
        for (name, places) in &self.topics {
            let Some(id) = writers.topic_id(name) else { continue };
            let Err(error) = lookup.check_same_topic(name, id).await else { continue };
            for &(_, at) in places {
                if self.results[at].as_ref().is_some_and(may_violate_settings) {
                    self.results[at] = Some(Err(error.clone()));
                }
            }
        }
    }

    async fn queue(&mut self, session: &Session, transaction: Option<&str>, unit: Unit) {
        let Unit { groups, sent, bytes, mut charge } = unit;
        if groups.is_empty() {
            return;
        }
        if let Some(charge) = &mut charge {
            charge.shrink_to(bytes);
        }
        let appending = match transaction {
            Some(id) => session.service.start_staging(id, groups, charge).await,
            None => session.service.start_appends(groups, charge),
        };
        self.units.push_back((appending, sent));
    }

    /// Waits until all appends have finished, or the request's timeout expires. Cancel safe.
    pub(crate) async fn finished(&mut self) {
        while let Some((appending, sent)) = self.units.front_mut() {
            let answers = timeout_at(self.deadline, appending).await.unwrap_or_default();
            for (sent, answer) in sent.drain(..).zip(answers) {
                let at = sent.at;
                self.results[at] = Some(sent.on_answer(answer));
            }
            self.units.pop_front();
        }
    }

    /// Builds the response after [`Produced::finished`]. With `acks=0` there is no response, and an
    /// error closes the connection instead.
    pub(crate) fn response(mut self, failover: &mut Failover) -> io::Result<Option<Vec<u8>>> {
        let mut take_result = |at: usize| match self.results[at].take().unwrap_or_else(|| Err(late())) {
            Err(error) if self.is_idempotent => Err(failover.translate(error, Instant::now())),
            result => result,
        };

        let Some(mut to) = self.to else {
            for (_, at) in self.topics.into_iter().flat_map(|(_, partitions)| partitions) {
                take_result(at).map_err(|error| io::Error::other(error.message))?;
            }
            return Ok(None);
        };

        to.topics(self.topics, |to, at| {
            let result = take_result(at);
            // With `UNKNOWN_PRODUCER_ID`, report 0 as the partition's first offset. With -1, Java's
            // producer would repeat the batch instead of starting a new epoch.
            let failed = |error: &Error| (-1, if error.code == Code::UnknownProducerId { 0 } else { -1 });
            let (offset, first) =
                result.as_ref().map_or_else(failed, |stored| (stored.offset.0 as i64, stored.first_offset.0 as i64));
            let appended_ms = result.as_ref().ok().and_then(|stored| stored.appended_ms).map_or(-1, u64::cast_signed);

            to.i16(result.as_ref().err().map_or(0, |error| error.code as i16)).i64(offset).i64(appended_ms);
            to.since(5, |to| to.i64(first));
            to.since(8, |to| to.len(0).nullable_string(result.as_ref().err().map(|error| &*error.message)))
        });
        to.throttle_since(1);
        Ok(Some(to.finish()))
    }
}

/// Reports errors around a change of leader as `NOT_LEADER_OR_FOLLOWER`, so that a connection's
/// idempotent producer resends its batches unchanged.
///
/// A deposed Kafka leader fails all batches in flight with that code. A deposed graven leader may
/// fail one batch and forward the later ones. The new leader then refuses those as out of order,
/// and the producer must not see that error.
#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// When a batch last failed for lack of a leader, or with an unknown outcome.
    failed_at: Option<Instant>,
}

impl Failover {
    fn translate(&mut self, error: Error, now: Instant) -> Error {
        match error.code {
            // Turn a timeout into `NOT_LEADER_OR_FOLLOWER` too (below). After a timeout error,
            // librdkafka assumes that the batch was stored, although it may not be.
            Code::NotLeaderOrFollower | Code::RequestTimedOut => self.failed_at = Some(now),
            // Shortly after a failed batch, report these errors as a leader change. Otherwise
            // librdkafka would start a new producer epoch, and duplicate all batches of unknown
            // outcome.
            Code::OutOfOrderSequenceNumber | Code::UnknownProducerId
                if self.failed_at.is_some_and(|at| now < at + FAILOVER_LASTS) => {}
            _ => return error,
        }
        Code::NotLeaderOrFollower.because(error.message)
    }
}

/// The error for a transactional batch in a non-transactional request, or the reverse.
fn misplaced(transaction: Option<&str>) -> Error {
    match transaction {
        Some(_) => Code::InvalidRecord.because("the other batches of the request are in a transaction"),
        None => Code::TransactionalIdAuthorizationFailed.because("the request lacks its transactional id"),
    }
}

fn late() -> Error {
    Code::RequestTimedOut.because("the batch was not committed in time, and may still be")
}

/// Bounds of a produce request's timeout. Some clients send a timeout of 0 with `acks=1`, because
/// Kafka ignores the timeout in that case.
const TIMEOUT_MS_MIN: i32 = 1000;
const TIMEOUT_MS_MAX: i32 = 120_000;
/// Maximum number of deleted partitions that a connection remembers; enough for the largest topic.
pub(crate) const DELETED_MAX: usize = PARTITIONS_MAX as usize;
/// Size limit of the batches submitted together as one unit. This size fills one log write, and is
/// a quarter of the bytes that a single caller may have in flight.
const UNIT_BYTES: usize = 1 << 20;
/// A connection yields its thread after it has read or decoded this many bytes. The limit on the
/// records of one batch has the same purpose. Either amount of work takes a few milliseconds.
pub(crate) const TURN_BYTES: usize = 2 << 20;
const TURN_RECORDS: usize = 1 << 15;
/// How many times faster a batch's checksum is verified than its records are decoded.
const CRC_SPEEDUP: usize = 4;
/// Memory overhead of one append, in addition to its records.
const APPEND_BYTES: usize = 512;
/// Minimum size of an append whose CRC is computed early, on the thread that serves the Kafka
/// connection. The leader later adds a header, and must adjust that CRC. For a smaller append,
/// computing the CRC from scratch is cheaper than the adjustment.
const EARLY_CRC_BYTES: usize = 8 << 10;
/// For this long after a batch has failed, a gap in the producer's sequence numbers is reported as
/// a leader change, so that the producer resends its batches.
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
}
