//! The leader's checks of requests about a transactional id.
//!
//! A request waits in the fair queue of appends, and gets a log entry of its own. Each request is
//! therefore validated against tables that include all earlier requests.

use std::collections::BTreeMap;

use graven_frame::{Body, Frame, Group, HEADER_BYTES, HeaderSpec, Kind};
use graven_protocol::ErrorCode;

use super::entry::{Change, Changes, Staged};
use super::row::{Creator, EXHAUSTED_EPOCH, Open, Row, STREAM_BYTES, State, offsets_cost};
use super::table::{OPEN_BYTES_MAX, TransactionalIds};
use super::{Action, Claim, ID_BYTES_MAX, Refusal, STAGE_BYTES_MAX, StagedBatches};
use crate::append::proposals::Proposal;
use crate::clock::{cluster_time, timestamp};
use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::groups::commands::{check_commit, is_group_name};
use crate::features::groups::table::{COMMIT_TEXT_BYTES_MAX, Committed};
use crate::features::list::{OwnEntry, Tables};
use crate::features::producers::{self, ProducerBatch, ProducerEpoch, validate_sequence};
use crate::features::streams::table::{Stream, StreamAppend, StreamRefusal};
use crate::features::streams::tombstones::deletes_keys;
use crate::offsets::StreamOffset;
use crate::replica::Replica;
use crate::shares::{Capacity, Submitter};
use crate::space::Demand;
use crate::space::reserve::Purpose;

const CAPACITY: Capacity = Capacity { limit: OPEN_BYTES_MAX, of: "bytes for the state of open transactions" };
/// Limit on the size of a transaction's consumer offsets ([`Open::offsets_cost`]). They must fit
/// into the log entry that completes the commit, together with the records in that entry.
const OFFSETS_BYTES_MAX: usize = 2 << 20;

/// A request in the leader's queue.
#[derive(Debug)]
pub(crate) struct QueuedAction {
    claim: Claim,
    action: Action,
    /// If the request adds a consumer group's offsets to the transaction: a checksum of that
    /// group's members when the request arrived ([`members_crc`]).
    members: u32,
}

/// The log entry that a request about a transactional id results in, if any.
enum Logged {
    Nothing,
    Change(Change),
    Staged(Staged),
}

impl QueuedAction {
    /// The approximate size of the request's log entry.
    pub(crate) fn len_bytes(&self) -> usize {
        match &self.action {
            Action::Stage(groups) => groups.iter().map(|group| group.body().len()).sum(),
            Action::Offsets { group, offsets, .. } => offsets.iter().map(|(_, committed)| committed.cost(group)).sum(),
            _ => self.claim.id.len(),
        }
    }
}

/// The id under which a client's transaction requests wait in the leader's fair queue. One id per
/// client keeps the client's requests in order.
pub(super) fn flow_id(by: &Submitter) -> u64 {
    1 << 63 | u64::from(crc32fast::hash(by.name.as_bytes()))
}

impl Replica {
    /// Submits a request about a transactional id. The request is answered when its log entry is
    /// committed. The caller bounds the total size of queued requests.
    ///
    /// A request may add a consumer group's offsets to the transaction. It is refused if the
    /// group's members change before the request reaches the log. So if the caller has just checked
    /// the member's generation, accepted offsets precede the next rebalance, and later members see
    /// them.
    pub fn stage(&mut self, now: Now, request: RequestId, claim: Claim, action: Action) {
        let members = if let Action::Offsets { group, .. } = &action { members_crc(&self.tables, group) } else { 0 };
        let queued = QueuedAction { claim, action, members };

        let invalid = check_well_formed(&queued).err();
        let demand = if matches!(queued.action, Action::Stage(_)) {
            Demand::Deferred(queued.len_bytes())
        } else {
            Demand::Bookkeeping(HEADER_BYTES + queued.len_bytes())
        };
        let invalid = invalid.or_else(|| self.ctx.space.throttle(&queued.claim.by, demand, now.tick).err());

        match (self.ctx.refusal(), invalid) {
            (Some(Rejection::DiskFull), None) => self.stage_without_room(now, request, queued),
            (Some(rejection), _) | (None, Some(rejection)) => self.ctx.answer(request, Err(rejection)),
            (None, None) => self
                .proposals
                .push(flow_id(&queued.claim.by), Proposal::Alone(request, OwnEntry::Staged(Box::new(queued)))),
        }
        self.settle(now);
    }

    /// Handles a request on a full disk. An abort may use the reserved space, because an open
    /// transaction prevents the deletion of old log segments.
    fn stage_without_room(&mut self, now: Now, request: RequestId, queued: QueuedAction) {
        let is_open = self.tables.transactional_ids.latest().get(&queued.claim.id).and_then(Row::open).is_some();
        let aborts = match queued.action {
            Action::Init { .. } => is_open,
            Action::Abort(_) | Action::Abandon(_) => true,
            Action::Begin(_) | Action::Stage(_) | Action::Offsets { .. } => false,
        };

        // On a full disk, only a limited number of commands may use the reserved space. Count the
        // abort as one of them. If none are left, the transaction stays open until its deadline.
        // Aborts at the deadline take less space, because many share one log entry.
        let Claim { id, by, .. } = &queued.claim;
        let is_granted =
            aborts && self.ctx.reserve.spend(by, Purpose::Others, id.len(), self.ctx.config.checkpoint_bytes).is_ok();
        match cluster_time(&self.ctx, &self.reports, now) {
            Some(time_ms) if is_granted => {
                self.propose_staged(now, time_ms, request, queued);
                self.drain_core(now);
            }
            _ => self.ctx.answer(request, Err(Rejection::DiskFull)),
        }
    }

    /// Proposes the entry of a request, or answers the request directly if it needs no entry.
    /// Returns the entry's size.
    pub(crate) fn propose_staged(&mut self, now: Now, time_ms: u64, request: RequestId, queued: QueuedAction) -> usize {
        let last = self.ctx.log.last();
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let QueuedAction { claim, action, members } = queued;

        let validator = Validator { ctx: &self.ctx, tables: &self.tables, claim: &claim };
        let (kind, (body, crc), answer) = match validator.validate(action, members, timestamp_ms) {
            Ok((Logged::Staged(staged), answer)) => (Kind::Staged, staged.encode(), answer),
            Ok((Logged::Change(change), answer)) => {
                let body = Changes::of(&claim.id, change, time_ms).encode();
                let crc = crc32fast::hash(&body);
                let kind = if self.ctx.no_room().is_some() { Kind::RESERVE_COMMAND } else { Kind::COMMAND };
                (kind, (Body::from_chunks(vec![body.into()]), crc), answer)
            }
            unlogged => {
                self.ctx.defer_answer(now, request, unlogged.map(|(_, answer)| answer));
                return 0;
            }
        };

        let term = self.ctx.core.term().0;
        let index = last.index.next();
        let spec = HeaderSpec { kind, term, index: index.0, base_offset: last.next_offset.0, count: 0, timestamp_ms };
        let frame = Frame::seal(spec, last.chain, body, crc);
        let bytes = frame.encoded_len();
        if let Err(error) = self.propose_frame(now, frame, None) {
            self.ctx.answer(request, Err(self.ctx.not_proposed(&error)));
            return 0;
        }

        self.ctx.replies.on_commit(index, request, answer);
        bytes
    }

    /// The transactional ids, as of the last entry that is committed and durable here.
    #[must_use]
    pub fn transactional_ids(&self) -> &TransactionalIds {
        self.tables.transactional_ids.visible()
    }
}

/// Validates a request, as far as that is possible without the table of transactional ids.
fn check_well_formed(QueuedAction { claim, action, .. }: &QueuedAction) -> Result<(), Rejection> {
    let (code, why) = match action {
        _ if !(1..=ID_BYTES_MAX).contains(&claim.id.len()) => {
            (ErrorCode::Usage, format!("a transactional id has 1 to {ID_BYTES_MAX} bytes"))
        }
        Action::Stage(groups) if groups.iter().map(|group| group.body().len() + 8).sum::<usize>() > STAGE_BYTES_MAX => {
            (ErrorCode::TooLarge, format!("a batch of a transaction has at most {STAGE_BYTES_MAX} bytes"))
        }
        Action::Offsets { group, offsets, .. }
            if !is_group_name(group)
                || offsets.iter().any(|(_, committed)| committed.text.len() > COMMIT_TEXT_BYTES_MAX) =>
        {
            (ErrorCode::Usage, "the name of the group is invalid, or the text of an offset is too long".to_owned())
        }
        _ => return Ok(()),
    };
    Err(Rejection::refused(code, why))
}

/// A checksum of the members and the generation of a group, including uncommitted changes.
fn members_crc(tables: &Tables, group: &str) -> u32 {
    tables.stream_cursors.latest().groups().get(group).map_or(0, |group| crc32fast::hash(&group.members))
}

/// Looks up the state of the transactional id whose transaction `producer` wants to commit or
/// abort. If the producer is unknown, for example because the id has expired, the error is
/// `WrongState`, which Kafka clients handle better than `UnknownProducer`.
pub(super) fn row_to_end<'a>(
    ids: &'a TransactionalIds,
    claim: &Claim,
    producer: ProducerEpoch,
) -> Result<&'a Row, Refusal> {
    match row_of(ids, claim, producer) {
        Err(Refusal::UnknownProducer) => Err(Refusal::WrongState),
        found => found,
    }
}

fn row_of<'a>(ids: &'a TransactionalIds, claim: &Claim, producer: ProducerEpoch) -> Result<&'a Row, Refusal> {
    let row = ids.get(&claim.id).ok_or(Refusal::UnknownProducer)?;
    row.check_claim(claim)?;
    row.check_producer(producer)?;
    Ok(row)
}

struct Validator<'a> {
    ctx: &'a Context,
    tables: &'a Tables,
    claim: &'a Claim,
}

/// The batches of one request that were accepted so far.
#[derive(Default)]
struct Accepted {
    batches: Vec<(StreamOffset, Group)>,
    /// By stream id: the transaction's sequence numbers and record count, including the accepted
    /// batches.
    streams: BTreeMap<u64, (producers::Row, u64)>,
    bytes: usize,
    /// Bytes that the accepted batches add to the table of transactional ids.
    growth: usize,
}

impl Validator<'_> {
    fn ids(&self) -> &TransactionalIds {
        self.tables.transactional_ids.latest()
    }

    fn validate(&self, action: Action, members: u32, timestamp_ms: u64) -> Result<(Logged, Answer), Rejection> {
        let ids = self.ids();
        let claim = self.claim;
        let is_abandoned = matches!(action, Action::Abandon(_));
        let change = match action {
            Action::Init { timeout_ms, current, fresh_id } => return self.init(timeout_ms, current, fresh_id),
            Action::Stage(groups) => return Ok(self.stage(groups, timestamp_ms)),
            Action::Begin(producer) => match row_of(ids, claim, producer)? {
                Row { state: State::Open(_), .. } => None,
                row => {
                    self.check_growth(row, row.cost(&claim.id))?;
                    Some(Change::Begin)
                }
            },
            Action::Offsets { producer, group, offsets } => {
                let row = row_of(ids, claim, producer)?;
                if members != members_crc(self.tables, &group) {
                    return Err(Refusal::Rebalanced.into());
                }
                self.check_offsets(row, &group, &offsets)?;
                (!offsets.is_empty()).then_some(Change::Offsets { group, offsets })
            }
            Action::Abort(producer) => match row_to_end(ids, claim, producer)?.state {
                State::Open(_) => Some(Change::Abort),
                State::Aborted => None,
                State::Empty | State::Committed => return Err(Refusal::WrongState.into()),
            },
            Action::Abandon(begun) => {
                ids.get(&claim.id).and_then(Row::open).filter(|open| open.begun == begun).map(|_| Change::Abort)
            }
        };

        let is_copying = ids.get(&claim.id).is_some_and(Row::is_copying);
        assert!(!is_copying || is_abandoned || change.is_none(), "a transaction would change while it is copied");
        Ok((change.map_or(Logged::Nothing, Logged::Change), Answer::of(())))
    }

    fn init(
        &self,
        timeout_ms: u32,
        current: Option<ProducerEpoch>,
        fresh_id: u64,
    ) -> Result<(Logged, Answer), Rejection> {
        let mut producer = ProducerEpoch { id: fresh_id, epoch: 0 };
        if let Some(row) = self.ids().get(&self.claim.id) {
            row.check_claim(self.claim)?;
            let is_repeated = current.is_some() && current == row.previous;
            if is_repeated && row.producer.epoch < EXHAUSTED_EPOCH {
                return Ok((Logged::Nothing, Answer::of(row.producer)));
            }
            if !is_repeated && current.is_some_and(|current| row.check_producer(current).is_err()) {
                return Err(Refusal::Fenced.into());
            }
            if row.producer.epoch < EXHAUSTED_EPOCH - 1 {
                producer = ProducerEpoch { id: row.producer.id, epoch: row.producer.epoch + 1 };
            }
        }

        assert!(!self.ids().get(&self.claim.id).is_some_and(Row::is_copying), "a copy would be aborted");
        let change = Change::Init { creator: Creator::of(self.claim), producer, previous: current, timeout_ms };
        Ok((Logged::Change(change), Answer::of(producer)))
    }

    fn check_offsets(&self, row: &Row, group: &str, offsets: &[(u64, Committed)]) -> Result<(), Rejection> {
        let open = row.open().ok_or(Refusal::WrongState)?;
        let growth = offsets_cost(group, &mut offsets.iter().map(|(_, committed)| committed));
        if open.offsets_cost() + growth > OFFSETS_BYTES_MAX {
            return Err(Rejection::refused(ErrorCode::TooLarge, "the offsets of the transaction are too large"));
        }
        check_commit(self.tables, &self.claim.by, group, offsets.to_vec())?;
        self.check_growth(row, growth)
    }

    /// Fails if adding `bytes` to the table of transactional ids would exceed the limit for open
    /// transactions, or the quota of the client that owns `row`.
    fn check_growth(&self, row: &Row, bytes: usize) -> Result<(), Rejection> {
        let ids = self.ids();
        let used = ids.open_bytes + bytes;
        if used > CAPACITY.limit {
            let message = "too many transactions are open, or they have too many partitions and offsets";
            return Err(Rejection::refused(ErrorCode::Conflict, message));
        }
        Ok(CAPACITY.admit(&self.claim.by, used, ids.open_usage.of(row.creator.owner) + bytes)?)
    }

    fn stage(&self, groups: Vec<Group>, timestamp_ms: u64) -> (Logged, Answer) {
        let mut accepted = Accepted::default();
        let offsets = groups.into_iter().map(|group| self.stage_one(group, &mut accepted)).collect();
        let answer = Answer::of(StagedBatches { offsets, timestamp_ms });
        match self.ids().get(&self.claim.id).and_then(Row::open) {
            Some(open) if !accepted.batches.is_empty() => {
                let staged = Staged { id: self.claim.id.clone(), previous: open.last, batches: accepted.batches };
                (Logged::Staged(staged), answer)
            }
            _ => (Logged::Nothing, answer),
        }
    }

    /// Adds a batch to `accepted`, unless it is a duplicate. Returns the offset to report to its
    /// producer.
    fn stage_one(&self, group: Group, accepted: &mut Accepted) -> Result<StreamOffset, Rejection> {
        let batch = ProducerBatch::of_group(&group).ok_or(Rejection::Malformed)?;
        let row = row_of(self.ids(), self.claim, batch.producer().ok_or(Rejection::Malformed)?)?;
        let stream = self.stream_of(&group)?;

        let id = batch.stream();
        let open = row.open();
        let logged = || {
            let count = open.and_then(|open: &Open| open.counts.get(&id)).copied().unwrap_or(0);
            row.sequences.get(&id).map(|sequences| (*sequences, count))
        };
        let known = accepted.streams.get(&id).copied().or_else(logged);
        let verdict = validate_sequence(known.as_ref().map(|(sequences, _)| sequences), &batch, false);
        if let Ok(Some(offset)) = verdict {
            return Ok(offset);
        }

        if open.is_none() {
            return Err(Refusal::WrongState.into());
        }
        verdict?;
        if stream.info.is_closed {
            return Err(Rejection::Stream(StreamRefusal::Closed));
        }

        let growth = if known.is_none() { STREAM_BYTES } else { 0 };
        let bytes = accepted.bytes + group.body().len();
        if growth > 0 {
            self.check_growth(row, accepted.growth + growth)?;
        }
        let frame_len = HEADER_BYTES + ID_BYTES_MAX + bytes;
        match self.ctx.admit(Demand::Deferred(bytes), frame_len) {
            Err(_) if deletes_keys(&self.tables.streams, &group) => {
                self.ctx.admit(Demand::DeferredTombstones(bytes), frame_len)?;
            }
            admitted => admitted?,
        }

        let (mut sequences, count) = known.unwrap_or_default();
        let offset = stream.next_offset() + count;
        sequences.add(&batch.at(offset));
        accepted.streams.insert(id, (sequences, count + u64::from(batch.count())));
        accepted.batches.push((offset, group));
        accepted.bytes = bytes;
        accepted.growth += growth;
        Ok(offset)
    }

    /// The stream that a batch is addressed to. Fails if the batch is malformed.
    fn stream_of(&self, group: &Group) -> Result<&Stream, Rejection> {
        let first = group.first_record();
        let meta = first.borrowed_meta();
        let append = StreamAppend::decode(group.header(), &first, &meta).ok_or(Rejection::Malformed)?;
        let stream = self.tables.streams.latest(append.id).filter(|stream| !stream.info.is_dropped);
        let stream = stream.ok_or(Rejection::StreamGone)?;

        // A commit must not fail, so a staged batch may not carry any precondition.
        let head = append.head;
        let has_option = group.header().session.is_some() || group.header().expected_offset.is_some();
        if has_option || head.name != stream.info.name || head.closes || head.lock > 0 || !head.order.is_empty() {
            return Err(Rejection::Malformed);
        }
        Ok(stream)
    }
}
