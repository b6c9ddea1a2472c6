//! The requests of transactional producers, except `Produce`. The leader answers each request after
//! its log entry is committed; the rules are in [`graven_replica::features::staged`].
//!
//! A producer initialises once, and sends the other requests for each transaction:
//!
//! | request | handler | effect |
//! |---|---|---|
//! | `InitProducerId` | [`init_producer`] | assigns an id and an epoch; fences older producers |
//! | `AddPartitionsToTxn` | [`add_partitions`] | begins a transaction, unless one is open |
//! | `AddOffsetsToTxn` | [`add_offsets`] | the same |
//! | `TxnOffsetCommit` | [`commit_offsets`] | adds a consumer group's offsets |
//! | `EndTxn` | [`end`] | commits or aborts |
//!
//! A handler decodes its request from `from`, and encodes its response into `to`. A refusal is an
//! error [`Code`] in the response, whereas a handler's `Err` closes the connection.

pub(crate) mod end_order;

use std::io;

use graven_net::tls::Access;
use graven_replica::features::groups::commands::is_group_name;
use graven_replica::features::staged::table::Listed;
use graven_replica::features::staged::{Action, ID_BYTES_MAX, ProducerEpoch};

use super::apis::Api;
use super::errors::Code;
use super::groups::{Claim, Group};
use super::wire::{ByTopic, Decoded, Reader, Writer};
use crate::connection::session::Session;
use crate::groups::commits;
use crate::groups::coordinator::led_term;
use crate::groups::membership::read_claim;

/// Kafka's id and epoch for "no producer". Both are -1 on the wire.
const NO_PRODUCER: ProducerEpoch = ProducerEpoch { id: u64::MAX, epoch: u16::MAX };
/// The member fields that are assumed when a producer's offset commit names no member of the
/// consumer group.
const NO_MEMBER: Claim<'static> = Claim { generation: -1, member: "", instance: None };
/// The transaction states that Kafka defines.
const KAFKA_STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// Reads a producer id and an epoch. Negative values match no producer.
fn read_producer(from: &mut Reader<'_>) -> Decoded<ProducerEpoch> {
    Ok(ProducerEpoch { id: from.i64()?.cast_unsigned(), epoch: from.i16()?.cast_unsigned() })
}

/// Checks that this node can serve the caller's requests about the transactional id `id`. Returns
/// the term in which this node leads.
fn check_coordinator(session: &Session, id: &str) -> Result<u64, Code> {
    if session.service.may_write().is_err() {
        Err(Code::TransactionalIdAuthorizationFailed)
    } else if !(1..=ID_BYTES_MAX).contains(&id.len()) {
        Err(Code::InvalidRequest)
    } else {
        led_term(&session.port.node).ok_or(Code::NotCoordinator)
    }
}

/// Begins a transaction, unless the producer has one open.
async fn begin(session: &Session, id: &str, producer: ProducerEpoch) -> Result<(), Code> {
    check_coordinator(session, id)?;
    let begun = session.service.change_transaction(id, Action::Begin(producer)).await;
    begun.map(drop).map_err(|error| Code::of_transaction(&error))
}

/// Replaces the error code `PRODUCER_FENCED` with an older code if the response's API version is
/// below `since`. `since` is the version that introduced `PRODUCER_FENCED`.
fn downgrade_fenced_before(since: i16, to: &Writer) -> impl Fn(Code) -> Code + use<> {
    let is_known = to.version >= since;
    move |code| if code == Code::ProducerFenced && !is_known { Code::InvalidProducerEpoch } else { code }
}

/// Answers `InitProducerId`. A producer that is idempotent but not transactional gets a random id,
/// which needs no log entry.
pub(crate) async fn init_producer(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = from.nullable_string()?;
    let timeout_ms = from.i32()?;
    let current = from.since(3, read_producer)?;

    // Kafka's producer ids are signed, and must not be negative.
    let fresh_id = rand::random::<u64>() >> 2;
    let producer = match id {
        Some(id) => init_transactional(session, id, timeout_ms, current, fresh_id).await,
        None if session.service.may_write().is_err() => Err(Code::ClusterAuthorizationFailed),
        None => Ok(ProducerEpoch { id: fresh_id, epoch: 0 }),
    };
    let producer = producer.map_err(downgrade_fenced_before(4, to));

    let ProducerEpoch { id, epoch } = producer.unwrap_or(NO_PRODUCER);
    to.throttle_since(0).code(&producer).i64(id.cast_signed()).i16(epoch.cast_signed());
    Ok(())
}

/// Begins a new epoch of the transactional id `id`. `current` is the id and epoch that the producer
/// has used so far, if it sent them.
async fn init_transactional(
    session: &Session,
    id: &str,
    timeout_ms: i32,
    current: Option<ProducerEpoch>,
    fresh_id: u64,
) -> Result<ProducerEpoch, Code> {
    check_coordinator(session, id)?;

    let timeout_max_ms = session.port.node.config().limits.transaction_timeout.as_millis();
    let timeout_ms = u32::try_from(timeout_ms).ok().filter(|ms| (1..=timeout_max_ms).contains(&u128::from(*ms)));
    let timeout_ms = timeout_ms.ok_or(Code::InvalidTransactionTimeout)?;

    // A producer sends both its id and its epoch, or neither.
    if current.is_some_and(|current| (current.id == NO_PRODUCER.id) != (current.epoch == NO_PRODUCER.epoch)) {
        return Err(Code::InvalidRequest);
    }

    let current = current.filter(|current| current.id != NO_PRODUCER.id);
    let init = Action::Init { timeout_ms, current, fresh_id };
    let answer = session.service.change_transaction(id, init).await;
    answer.and_then(|answer| Ok(answer.typed()?)).map_err(|error| Code::of_transaction(&error))
}

/// Answers `AddPartitionsToTxn`. The partitions are validated but not stored, because graven writes
/// no transaction markers into partitions.
pub(crate) async fn add_partitions(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = from.string()?;
    let producer = read_producer(from)?;
    let mut topics = from.topics(|_| Ok(Ok(())))?;

    let mut outcome = check_coordinator(session, id).map(drop);
    if outcome.is_ok() {
        outcome = check_partitions(session, &mut topics).await;
    }
    if outcome.is_ok() {
        outcome = begin(session, id, producer).await.map_err(downgrade_fenced_before(2, to));
    }

    // A refused partition reports its own error, and the others `OPERATION_NOT_ATTEMPTED`. Any
    // other outcome applies to all partitions.
    let has_refused_partition = outcome == Err(Code::OperationNotAttempted);
    to.throttle_since(0).topics(topics, |to, partition| {
        let reported = if has_refused_partition { partition.and(outcome) } else { outcome };
        to.code(&reported)
    });
    Ok(())
}

/// Checks that each partition exists and that the caller may write to it. Stores each partition's
/// result in `topics`, and returns the result for the whole request.
async fn check_partitions(session: &Session, topics: &mut ByTopic<'_, Result<(), Code>>) -> Result<(), Code> {
    let mut lookup = session.lookup();
    let mut outcome = Ok(());
    for (name, partitions) in topics {
        for (number, result) in partitions {
            *result = lookup.find(name, *number, Access::Write).await.map(drop).map_err(Code::from);
            outcome = match *result {
                Err(Code::NotLeaderOrFollower) => Err(Code::NotCoordinator),
                Err(_) => outcome.and(Err(Code::OperationNotAttempted)),
                Ok(()) => outcome,
            };
        }
    }
    outcome
}

/// Answers Kafka's `AddOffsetsToTxn` request.
pub(crate) async fn add_offsets(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = from.string()?;
    let producer = read_producer(from)?;
    let group = from.string()?;

    let outcome = if is_group_name(group) { begin(session, id, producer).await } else { Err(Code::InvalidGroupId) };
    let outcome = outcome.map_err(downgrade_fenced_before(2, to));
    to.throttle_since(0).code(&outcome);
    Ok(())
}

/// Answers Kafka's `TxnOffsetCommit` request.
pub(crate) async fn commit_offsets(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> io::Result<()> {
    let id = from.string()?;
    let group = from.string()?;
    let producer = read_producer(from)?;
    let claim = from.since(3, |from| read_claim(from, 3))?.unwrap_or(NO_MEMBER);
    let topics = commits::read_offsets(from, 2)?;

    let check_member = |members: &mut Group, now| members.check_transactional_commit(claim, now);
    let (topics, group_check) = commits::check_offsets(session, group, topics, &check_member).await;

    // Do not `await` between the checks and submitting the request, or a rebalance could come in
    // between.
    let offsets = commits::accepted(&topics);
    let mut outcome = check_coordinator(session, id).and_then(|term| group_check.map(|()| term));
    if let Ok(term) = outcome {
        session.port.end_order.admit(session.accepted, term, Api::TxnOffsetCommit, producer)?;
        let action = Action::Offsets { producer, group: group.to_owned(), offsets };
        let staged = session.service.change_transaction(id, action).await;
        outcome = staged
            .and(Ok(term))
            .map_err(|error| error.transaction.map_or(Code::of_commit(&error.failure), Code::of_refusal));
    }

    // No version of the `TxnOffsetCommit` response supports `PRODUCER_FENCED`, so always send
    // `INVALID_PRODUCER_EPOCH` instead.
    let outcome = outcome.map_err(downgrade_fenced_before(i16::MAX, to));
    to.throttle_since(0).topics(topics, |to, partition| to.code(&outcome.and(partition)));
    Ok(())
}

/// Answers Kafka's `EndTxn` request, which commits or aborts a transaction.
pub(crate) async fn end(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> io::Result<()> {
    let id = from.string()?;
    let producer = read_producer(from)?;
    let is_commit = from.bool()?;

    let mut outcome = check_coordinator(session, id);
    if let Ok(term) = outcome {
        session.port.end_order.admit(session.accepted, term, Api::EndTxn, producer)?;
        let ended = if is_commit {
            session.service.commit_transaction(id, producer).await
        } else {
            session.service.change_transaction(id, Action::Abort(producer)).await.map(drop)
        };
        outcome = ended.and(Ok(term)).map_err(|error| Code::of_transaction(&error));
    }

    let outcome = outcome.map_err(downgrade_fenced_before(2, to));
    to.throttle_since(0).code(&outcome);
    Ok(())
}

/// Answers `ListTransactions`. The response also reports any state names in the request's filter
/// that Kafka does not define.
pub(crate) async fn list(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut states = from.values(Reader::string)?;
    let mut producers = from.values(Reader::i64)?;
    let longer_than_ms = from.since(1, Reader::i64)?.and_then(|ms| u64::try_from(ms).ok());

    // An empty filter matches every transaction.
    states.sort_unstable();
    states.dedup();
    producers.sort_unstable();
    let is_wanted = |listed: &&Listed| {
        (states.is_empty() || states.binary_search(&listed.state).is_ok())
            && (producers.is_empty() || producers.binary_search(&listed.producer_id.cast_signed()).is_ok())
            && longer_than_ms.is_none_or(|ms| listed.open_ms.is_some_and(|open_ms| open_ms > ms))
    };

    let all = session.service.transactional_ids().await.map_err(|_| Code::CoordinatorNotAvailable);
    let listed = Vec::from_iter(all.iter().flatten().filter(is_wanted));
    let unknown = Vec::from_iter(states.iter().filter(|state| !KAFKA_STATES.contains(state)));

    to.throttle_since(0).code(&all).values(unknown, |to, state| to.string(state));
    to.array(listed, |to, listed| to.string(&listed.id).i64(listed.producer_id.cast_signed()).string(listed.state));
    Ok(())
}
