//! The requests of transactional producers, except `Produce`. The leader answers each request after
//! its log entry is committed; the rules are in [`graven_replica::staged`].

use std::io;

use graven_net::tls::Access;
use graven_protocol::transactions::TRANSACTIONS_LEVEL;
use graven_replica::groups::commands::is_group_name;
use graven_replica::staged::table::Listed;
use graven_replica::staged::{Action, ID_BYTES_MAX, ProducerEpoch};

use super::apis::Api;
use super::commits;
use super::coordinator::led_term;
use super::errors::Code;
use super::groups::Claim;
use super::membership::read_claim;
use super::session::Session;
use super::wire::{Decoded, Reader, Writer};

/// Whether all nodes support transactions. Until they do, clients are told that transactions are
/// unsupported.
pub(crate) fn are_enabled(session: &Session) -> bool {
    session.port.node.members().borrow().feature_level >= TRANSACTIONS_LEVEL
}

/// Reads a producer id and an epoch. Negative values match no producer.
fn read_producer(from: &mut Reader<'_>) -> Decoded<ProducerEpoch> {
    Ok(ProducerEpoch { id: from.i64()?.cast_unsigned(), epoch: from.i16()?.cast_unsigned() })
}

/// Checks that this node can serve the caller's requests about the transactional id `id`. Returns
/// the term in which this node leads.
fn check(session: &Session, id: &str) -> Result<u64, Code> {
    if !are_enabled(session) {
        Err(Code::UnsupportedVersion)
    } else if session.service.may_write().is_err() {
        Err(Code::TransactionalIdAuthorizationFailed)
    } else if !(1..=ID_BYTES_MAX).contains(&id.len()) {
        Err(Code::InvalidRequest)
    } else {
        led_term(&session.port.node).ok_or(Code::NotCoordinator)
    }
}

async fn begin(session: &Session, id: &str, producer: ProducerEpoch) -> Result<(), Code> {
    check(session, id)?;
    let begun = session.service.change_transaction(id, Action::Begin(producer)).await;
    begun.map(drop).map_err(|failure| Code::of_transaction(&failure))
}

/// Replaces the error code `PRODUCER_FENCED` with an older code if the response's API version is
/// below `since`. `since` is the version that introduced `PRODUCER_FENCED`.
fn fenced_since(since: i16, to: &Writer) -> impl Fn(Code) -> Code + use<> {
    let is_known = to.version >= since;
    move |code| if code == Code::ProducerFenced && !is_known { Code::InvalidProducerEpoch } else { code }
}

/// Answers `InitProducerId`. A producer that is idempotent but not transactional gets a random id,
/// which needs no log entry.
pub(crate) async fn init_producer(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = from.nullable_string()?;
    let timeout_ms = from.i32()?;
    let current = from.since(3, read_producer)?;

    let fresh_id = rand::random::<u64>() >> 2;
    let producer = match id {
        Some(id) => init_transactional(session, id, timeout_ms, current, fresh_id).await,
        None if session.service.may_write().is_err() => Err(Code::ClusterAuthorizationFailed),
        None => Ok(ProducerEpoch { id: fresh_id, epoch: 0 }),
    };
    let producer = producer.map_err(fenced_since(4, to));

    let (id, epoch) = producer.map_or((-1, -1), |producer| (producer.id.cast_signed(), producer.epoch.cast_signed()));
    to.throttle_since(0).code(&producer).i64(id).i16(epoch);
    Ok(())
}

async fn init_transactional(
    session: &Session,
    id: &str,
    timeout_ms: i32,
    current: Option<ProducerEpoch>,
    fresh_id: u64,
) -> Result<ProducerEpoch, Code> {
    check(session, id)?;
    let timeout_max_ms = session.port.node.config().limits.transaction_timeout.as_millis();
    let timeout_ms = u32::try_from(timeout_ms).ok().filter(|ms| (1..=timeout_max_ms).contains(&u128::from(*ms)));
    let timeout_ms = timeout_ms.ok_or(Code::InvalidTransactionTimeout)?;
    if current.is_some_and(|current| (current.id == u64::MAX) != (current.epoch == u16::MAX)) {
        return Err(Code::InvalidRequest);
    }

    let init = Action::Init { timeout_ms, current: current.filter(|current| current.id != u64::MAX), fresh_id };
    let answer = session.service.change_transaction(id, init).await;
    answer.and_then(|answer| answer.typed()).map_err(|failure| Code::of_transaction(&failure))
}

/// Answers `AddPartitionsToTxn`. The partitions are validated but not stored, because graven writes
/// no transaction markers into partitions.
pub(crate) async fn add_partitions(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = from.string()?;
    let producer = read_producer(from)?;
    let mut topics = from.topics(|_| Ok(Ok(())))?;

    let mut done = check(session, id).map(drop);
    let mut lookup = session.lookup();
    if done.is_ok() {
        for (name, partitions) in &mut topics {
            for (number, found) in partitions {
                *found = lookup.find(name, *number, Access::Write).await.map(drop).map_err(Code::from);
                done = match *found {
                    Err(Code::NotLeaderOrFollower) => Err(Code::NotCoordinator),
                    Err(_) => done.and(Err(Code::OperationNotAttempted)),
                    Ok(()) => done,
                };
            }
        }
    }
    if done.is_ok() {
        done = begin(session, id, producer).await.map_err(fenced_since(2, to));
    }

    let has_failed_partition = done == Err(Code::OperationNotAttempted);
    to.throttle_since(0)
        .topics(topics, |to, found| to.code(&if has_failed_partition { found.and(done) } else { done }));
    Ok(())
}

/// Answers Kafka's `AddOffsetsToTxn` request.
pub(crate) async fn add_offsets(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let id = from.string()?;
    let producer = read_producer(from)?;
    let group = from.string()?;
    let done = if is_group_name(group) { begin(session, id, producer).await } else { Err(Code::InvalidGroupId) };
    let done = done.map_err(fenced_since(2, to));
    to.throttle_since(0).code(&done);
    Ok(())
}

/// Answers Kafka's `TxnOffsetCommit` request.
pub(crate) async fn commit_offsets(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> io::Result<()> {
    let id = from.string()?;
    let group = from.string()?;
    let producer = read_producer(from)?;
    let claim =
        from.since(3, |from| read_claim(from, 3))?.unwrap_or(Claim { generation: -1, member: "", instance: None });
    let topics = commits::read_offsets(from, 2)?;

    let check_member = |members: &mut super::groups::Group, now| members.check_transactional_commit(claim, now);
    let (topics, done) = commits::check_offsets(session, group, topics, &check_member).await;

    // Do not `await` between the checks and submitting the request, or a rebalance could come in
    // between.
    let offsets = commits::accepted(&topics);
    let mut done = check(session, id).and_then(|term| done.map(|()| term));
    if let Ok(term) = done {
        session.port.end_order.admit(session.accepted, term, Api::TxnOffsetCommit, producer)?;
        let action = Action::Offsets { producer, group: group.to_owned(), offsets };
        let staged = session.service.change_transaction(id, action).await;
        done = staged.and(Ok(term)).map_err(|failure| Code::of_refusal(&failure).unwrap_or(Code::of_group(&failure)));
    }

    let done = done.map_err(fenced_since(i16::MAX, to));
    to.throttle_since(0).topics(topics, |to, found| to.code(&done.and(found)));
    Ok(())
}

/// Answers Kafka's `EndTxn` request, which commits or aborts a transaction.
pub(crate) async fn end(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> io::Result<()> {
    let id = from.string()?;
    let producer = read_producer(from)?;
    let commits = from.bool()?;

    let mut done = check(session, id);
    if let Ok(term) = done {
        session.port.end_order.admit(session.accepted, term, Api::EndTxn, producer)?;
        let ended = if commits {
            session.service.commit_transaction(id, producer).await
        } else {
            session.service.change_transaction(id, Action::Abort(producer)).await.map(drop)
        };
        done = ended.and(Ok(term)).map_err(|failure| Code::of_transaction(&failure));
    }

    let done = done.map_err(fenced_since(2, to));
    to.throttle_since(0).code(&done);
    Ok(())
}

/// Answers `ListTransactions`. The response also reports any state names in the request's filter
/// that Kafka does not define.
pub(crate) async fn list(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let known = "Empty Ongoing PrepareCommit PrepareAbort CompleteCommit CompleteAbort Dead PrepareEpochFence";
    let mut states = from.values(Reader::string)?;
    let mut producers = from.values(Reader::i64)?;
    let longer_than_ms = from.since(1, Reader::i64)?.and_then(|ms| u64::try_from(ms).ok());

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
    let unknown = Vec::from_iter(states.iter().filter(|state| known.split(' ').all(|known| known != **state)));
    to.throttle_since(0).code(&all).values(unknown, |to, state| to.string(state));
    to.array(listed, |to, listed| to.string(&listed.id).i64(listed.producer_id.cast_signed()).string(listed.state));
    Ok(())
}
