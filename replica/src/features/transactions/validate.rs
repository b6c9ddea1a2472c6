//! The leader's handling of a transaction: queueing it, validating its steps, and proposing its log
//! entry.

use std::collections::HashSet;

use bytes::Bytes;
use graven_frame::{
    Body, FEATURE_COMMANDS, FEATURE_LARGE_META, Frame, Group, HEADER_BYTES, HeaderSpec, Kind, MAX_BODY_BYTES,
    combine_crc, encode_commands,
};
use graven_protocol::{ErrorCode, Failure};
use graven_raft::Index;

use super::entry::{Attempt, Stamp};
use super::outline::Outline;
use super::{Effects, Step, Transacted, Transaction};
use crate::append::idempotency_keys::has_key;
use crate::append::placed::Placed;
use crate::append::proposals::Proposal;
use crate::append::retries::{Write, check_retry};
use crate::append::sessions::Verdict;
use crate::clock::timestamp;
use crate::commands::queue::Leader;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::keys::commands as keys;
use crate::features::list::{OwnEntry, Tables};
use crate::features::scheduled::leader as scheduled;
use crate::features::streams::table::{StreamAppend, stream_of};
use crate::features::work::transaction::{self as cursors, CursorSteps};
use crate::offsets::{LogOffset, StreamOffset};
use crate::replica::Replica;
use crate::shares::Submitter;

/// A transaction in the leader's queue.
#[derive(Debug)]
pub(crate) struct QueuedTransaction {
    client: u64,
    by: Submitter,
    pub(crate) transaction: Transaction,
}

/// A transaction whose preconditions are met, but whose appends are not validated yet.
struct Validated {
    appends: Vec<(u32, Group)>,
    commands: Vec<Vec<u8>>,
    revision: u64,
}

impl Replica {
    /// Queues a transaction from `client`, in order with that client's appends. [`Replica::flush`]
    /// then proposes the transaction. The caller must limit the total size of the queued
    /// transactions.
    pub fn transact(&mut self, client: u64, request: RequestId, by: Submitter, transaction: Transaction) {
        let refusal = self.ctx.refusal();
        let checked = refusal.map_or_else(|| check_well_formed(&transaction.steps), Err);

        match (checked, transaction.attempt) {
            (Ok(()), _) => {
                let queued = Box::new(QueuedTransaction { client, by, transaction });
                self.proposals.push(client, Proposal::Alone(request, OwnEntry::Transaction(queued)));
            }
            (Err(Rejection::DiskFull), Some(attempt)) => {
                let answer = self
                    .result_without_room(&attempt.as_group())
                    .and_then(|stored| repeated(&transaction, attempt, &stored));
                self.ctx.answer(request, answer);
            }
            (Err(rejection), _) => self.ctx.answer(request, Err(rejection)),
        }
    }

    /// Proposes the log entry for a queued transaction, or refuses the transaction. Returns the
    /// entry's size, or 0 if no entry was proposed.
    pub(crate) fn propose_transaction(
        &mut self,
        now: Now,
        time_ms: u64,
        request: RequestId,
        queued: QueuedTransaction,
    ) -> usize {
        let last = self.ctx.log.last();
        let client = queued.client;
        let index = last.index.next();
        let spec = HeaderSpec {
            kind: Kind::COMMAND,
            term: self.ctx.core.term().0,
            index: index.0,
            base_offset: last.next_offset.0,
            count: 0,
            timestamp_ms: timestamp(&self.ctx, &self.reports, now),
        };

        let (frame, answer) = match self.draft_transaction(now, time_ms, spec, queued) {
            Ok((Some(frame), answer)) => (frame, answer),
            unlogged => {
                self.tables.streams.undo_from(index);
                assert!(self.tables.streams.ends_before(index), "a refused transaction has changed a stream");
                self.ctx.defer_answer(now, request, unlogged.map(|(_, answer)| answer));
                return 0;
            }
        };

        let header = *frame.header();
        let stamp = Stamp::of(&frame);
        if let Err(error) = self.propose_frame(now, frame, None) {
            self.tables.streams.undo_from(index);
            assert!(self.tables.streams.ends_before(index), "a refused transaction has changed a stream");
            self.ctx.answer(request, Err(self.ctx.not_proposed(&error)));
            return 0;
        }

        if let Some(stamp) = stamp {
            let group = stamp.attempt.as_group();
            self.sessions.append(&group, stamp.placed(&header));
            if has_key(&group) {
                self.proposals.key_shares.add(client, spec.timestamp_ms);
            }
        }
        self.stage_timer.closed(index, header.count, now.tick);
        self.ctx.replies.on_commit(index, request, answer);
        header.frame_len()
    }

    /// Validates a transaction. Returns its log entry, if an entry is needed, and the answer for
    /// the client. Validation applies the transaction's appends to the stream table, so the caller
    /// must undo them after an error.
    fn draft_transaction(
        &mut self,
        now: Now,
        time_ms: u64,
        spec: HeaderSpec,
        QueuedTransaction { client, by, transaction }: QueuedTransaction,
    ) -> Result<(Option<Frame>, Answer), Rejection> {
        let attempt = transaction.attempt;
        if let Some(attempt) = attempt
            && let Some(stored) = self.earlier_result(client, attempt, spec.timestamp_ms)?
        {
            return Ok((None, repeated(&transaction, attempt, &stored)?));
        }

        let steps = match &transaction.outline {
            Some(outline) => outline.digest(&self.tables.streams),
            None => transaction.steps.len() as u32,
        };
        let demand = transaction.demand(&self.tables.streams);
        let Replica { ctx, tables, features, .. } = self;
        let counts_idle_time = features.idle_time.is_counted(tables);
        let leader = Leader { ctx, tables, features, now, time_ms, counts_idle_time };
        let Validated { appends, mut commands, revision } = validate(&leader, &by, transaction)?;
        if let Some(attempt) = attempt {
            commands.insert(0, Stamp { attempt, revision, steps }.encode());
        }

        let mut effects = Effects { appended: Vec::with_capacity(appends.len()), revision };
        if appends.is_empty() && commands.is_empty() {
            return Ok((None, Answer::of(Transacted::Committed(effects))));
        }

        let section = encode_commands(&commands);
        let bytes = appends.iter().map(|(_, group)| group.body().len()).sum::<usize>() + section.len();
        if bytes > MAX_BODY_BYTES {
            return Err(Rejection::refused(ErrorCode::TooLarge, "the transaction does not fit into a log entry"));
        }
        self.ctx.space.throttle(&by, demand, now.tick)?;
        self.ctx.admit(demand, HEADER_BYTES + bytes)?;

        let frame = self.seal_transaction(spec, appends, section, &mut effects)?;
        Ok((Some(frame), Answer::of(Transacted::Committed(effects))))
    }

    /// Applies `appends` to their streams, and builds the log entry from the appends and the
    /// encoded command `section`.
    fn seal_transaction(
        &mut self,
        mut spec: HeaderSpec,
        appends: Vec<(u32, Group)>,
        section: Bytes,
        effects: &mut Effects,
    ) -> Result<Frame, Rejection> {
        let mut features = FEATURE_COMMANDS;
        let mut chunks = Vec::new();
        let mut crc = 0;
        for (line, group) in appends {
            let admitted = append(&mut self.tables, &group, spec, effects);
            let group = admitted.map_err(|cause| cause.at_line(line))?;
            spec.kind = Kind::Records;
            spec.count += group.header().count;
            if group.has_large_meta() {
                features |= FEATURE_LARGE_META;
            }
            crc = combine_crc(crc, group.crc(), group.body().len());
            chunks.extend_from_slice(group.body().chunks());
        }

        crc = combine_crc(crc, crc32fast::hash(&section), section.len());
        chunks.push(section);
        Ok(Frame::seal_requiring(features, spec, self.ctx.log.last().chain, Body::from_chunks(chunks), crc))
    }

    /// The result that is stored for the sequence number or idempotency key of `attempt`; `None` if
    /// a new write may use it.
    pub(crate) fn earlier_result(
        &mut self,
        client: u64,
        attempt: Attempt,
        now_ms: u64,
    ) -> Result<Option<Placed>, Rejection> {
        let group = attempt.as_group();
        match self.sessions.validate_at(&group, 0, now_ms) {
            Verdict::Accept if has_key(&group) => {
                self.proposals.key_shares.check(client, self.sessions.keys().held(now_ms), now_ms)?;
                Ok(None)
            }
            Verdict::Accept => Ok(None),
            Verdict::Duplicate(placed) => Ok(Some(placed)),
            Verdict::Expired => Err(Rejection::SessionExpired),
            Verdict::Gap { expected } => Err(Rejection::Gap { expected }),
            Verdict::KeyReused => Err(Rejection::KeyReused),
            Verdict::TooManyKeys => Err(Rejection::TooManyKeys),
            Verdict::Conflict { .. } | Verdict::Fenced { .. } => Err(Rejection::Malformed),
        }
    }
}

/// Answers a transaction for whose `attempt` the session table has the result `stored`.
fn repeated(transaction: &Transaction, attempt: Attempt, stored: &Placed) -> Result<Answer, Rejection> {
    let digests = transaction.outline.as_ref().map(Outline::digests).unwrap_or_default();
    check_retry(&attempt.as_group(), Write::Transaction { digests }, stored)?;
    Ok(Answer::of(if stored.count > 0 { Transacted::Repeated(stored.index) } else { Transacted::Cancelled }))
}

/// Validates the transaction's steps as far as possible without reading the replicated tables.
fn check_well_formed(steps: &[(u32, Step)]) -> Result<(), Rejection> {
    let mut named_keys = HashSet::new();
    let mut named_cursors = HashSet::new();
    let mut schedules = false;
    let twice = |what: &str, name: &str| {
        let message = format!("the {what} {name:?} is named twice; nothing was changed");
        Err(Failure::refused(ErrorCode::Usage, message).with(what, name).into())
    };

    for (line, step) in steps {
        let checked = match step {
            Step::Append(group) => {
                let header = group.header();
                let is_plain = header.session.is_none() && header.expected_offset.is_none();
                if is_plain && stream_of(header.fence).is_some() { Ok(()) } else { Err(Rejection::Malformed) }
            }
            Step::Key(request) if !named_keys.insert(&request.change.key) => twice("key", &request.change.key),
            Step::Key(request) => keys::check(&request.change),
            Step::Revision { key, .. } if !named_keys.insert(key) => twice("key", key),
            Step::Revision { key, .. } => keys::check(&crate::features::keys::table::KeyChange::new(key.clone(), None)),
            Step::Advance { cursor, .. } | Step::Ack { cursor, .. } if !named_cursors.insert(cursor) => {
                twice("cursor", &cursor.1)
            }
            Step::Advance { cursor, .. } => crate::features::names::check_name(&cursor.1),
            Step::Ack { cursor, offsets, .. } => cursors::validate_ack(&cursor.1, offsets),
            Step::Schedule(_) if std::mem::replace(&mut schedules, true) => Err(Rejection::refused(
                ErrorCode::Usage,
                "a transaction schedules records at most once: for one target and one time",
            )),
            Step::Stream { .. } | Step::Lock(_) | Step::Refuse(_) | Step::Schedule(_) => Ok(()),
        };
        checked.map_err(|cause| cause.at_line(*line))?;
    }
    Ok(())
}

/// Checks all of the transaction's preconditions against the replicated tables, including
/// uncommitted changes. Also encodes the transaction's commands for the tables.
fn validate(leader: &Leader<'_>, by: &Submitter, transaction: Transaction) -> Result<Validated, Rejection> {
    let Transaction { mut steps, extension, .. } = transaction;
    let mut extra_commands =
        extension.map(|extension| extension.validate(leader, &mut steps)).transpose()?.unwrap_or_default();

    let tables = leader.tables;
    let mut cursors = CursorSteps::new(leader);
    let mut appends = Vec::new();
    let mut changes = Vec::new();
    for (line, step) in steps {
        let checked = match step {
            Step::Append(group) => {
                appends.push((line, group));
                Ok(())
            }
            Step::Stream { id, next_offset } => check_stream(tables, id, next_offset),
            Step::Key(request) => {
                let checked = check_revision(tables, &request.change.key, request.expected);
                changes.push(request);
                checked
            }
            Step::Revision { key, revision } => check_revision(tables, &key, Some(revision)),
            Step::Advance { cursor, offset, expected, by_admin } => {
                cursors.advance(by, cursor, expected, offset, by_admin)
            }
            Step::Ack { cursor, hold, offsets } => cursors.ack(by, cursor, hold, offsets),
            Step::Lock(fence) if tables.locks.latest().is_held(fence) => Ok(()),
            Step::Lock(_) => Err(Rejection::LockLost),
            Step::Schedule(scheduling) => {
                let (group, command) = scheduled::admit(leader, by, scheduling).map_err(|cause| cause.at_line(line))?;
                appends.push((line, group));
                extra_commands.push(command);
                Ok(())
            }
            Step::Refuse(failure) => return Err(failure.into()),
        };
        checked.map_err(|cause| cause.at_line(line))?;
    }

    let (revision, changed) = keys::validate_alone(tables, by, changes)?;
    let commands = changed.into_iter().chain(cursors.into_command()).chain(extra_commands).collect();
    Ok(Validated { appends, commands, revision })
}

fn check_stream(tables: &Tables, id: u64, expected: Option<StreamOffset>) -> Result<(), Rejection> {
    let stream = tables.streams.latest(id).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
    let name = &stream.info.name;
    let next_offset = stream.next_offset();
    let Some(expected) = expected.filter(|expected| *expected != next_offset) else { return Ok(()) };

    let message = format!("the stream {name:?} ends at offset {next_offset}, not at {expected}; nothing was changed");
    Err(Failure::refused(ErrorCode::Conflict, message).with("next_offset", next_offset.0).into())
}

fn check_revision(tables: &Tables, key: &str, expected: Option<u64>) -> Result<(), Rejection> {
    let revision = tables.keys.latest().get(key).map_or(0, |found| found.revision);
    match expected {
        Some(expected) if expected != revision => Err(keys::conflict(key, revision).into()),
        _ => Ok(()),
    }
}

/// Validates one append of the transaction, and applies the append to its stream. `spec` describes
/// the transaction's log entry as built so far. Returns the append in the form in which it is
/// logged.
fn append(tables: &mut Tables, group: &Group, spec: HeaderSpec, effects: &mut Effects) -> Result<Group, Rejection> {
    let Tables { streams, locks, .. } = tables;
    let first = group.first_record();
    let meta = first.borrowed_meta();
    let mut append = StreamAppend::decode(group.header(), &first, &meta).ok_or(Rejection::Malformed)?;
    let admitted = streams.admit(&mut append, group, locks.latest(), spec.timestamp_ms)?;

    let offset = streams.latest(append.id).map_or(StreamOffset::ZERO, |stream| stream.next_offset());
    effects.appended.push((append.head.name.to_owned(), offset..offset + u64::from(append.count)));
    let at = LogOffset(spec.base_offset) + u64::from(spec.count);
    streams.append(Index(spec.index), &append, at, spec.timestamp_ms);
    Ok(admitted)
}
