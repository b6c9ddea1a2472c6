//! The leader's queue of appends and session requests.
//!
//! Appends that arrive while the leader's last write is in flight are queued, and form the next log
//! entries when that write completes. So a single append on an idle disk is written immediately,
//! and a thousand concurrent ones share a sync. [`super::group_commit`] decides whether appends
//! wait longer to share an entry, and [`super::append_window`] limits the bytes in flight.

use graven_frame::{Body, FEATURE_LARGE_META, Frame, Group, GroupHeader, HEADER_BYTES, HeaderSpec, Kind, combine_crc};
use graven_protocol::locks::LOCK_BIT;
use graven_protocol::tables::SHARED_SESSIONS_LEVEL;
use graven_raft::Tick;

use super::append_window::AppendWindow;
use super::fair_queue::FairQueue;
use super::group_commit::GroupCommit;
use super::idempotency_keys::has_key;
use super::key_shares::KeyShares;
use super::pending_replies::Ready;
use super::sessions::{Eviction, Sessions, Verdict, encode_open, session_id};
use crate::commands::Queues;
use crate::context::Context;
use crate::effect::{Answer, Rejection, RequestId};
use crate::entry::placed;
use crate::locks::table::Locks;
use crate::space::Demand;
use crate::staged::{self, table::TransactionalIds};
use crate::streams::table::{StreamAppend, Streams, stream_of};
use crate::topics::producers::{Batch, ProducerJudge, Producers};
use crate::transactions::judge::Queued;

/// Size limit of an entry that batches several appends. It is a quarter of the bytes that may be in
/// flight to a follower, so that several entries can be pipelined.
const FRAME_BYTES: usize = 256 << 10;
/// Limit on the total size of the log entries in one disk write. Larger writes would delay the next
/// appends more than necessary.
const ROUND_BYTES: usize = 1 << 20;
/// Limit on the bytes that are proposed but not yet committed and durable on this node. The limit
/// is reached when followers or the local disk are slow.
///
/// The limit equals four disk writes of maximum size, which is enough to keep all followers busy. A
/// higher limit would cost memory and reserved disk space: on a disk that fills up, a trim entry
/// must still fit after these bytes.
const TAIL_BYTES_MAX: usize = 4 << 20;
/// A stricter limit on the uncommitted bytes, which applies before the leader proposes an append
/// larger than [`TAIL_BYTES_MAX`]. A disk that does not report itself full has room for one such
/// append, but not for that append plus the usual amount of uncommitted bytes.
const TAIL_BEFORE_LARGE_BYTES: usize = 64 << 10;

/// The tables that appends are validated against. They include the effects of uncommitted entries.
type AppendTables<'a> = (&'a mut Sessions, &'a mut Streams, &'a Locks, &'a Producers, &'a TransactionalIds);

/// A request that may become part of a log entry.
#[derive(Debug)]
pub(crate) enum Proposal {
    Append(RequestId, Group),
    /// A request to open a session. The number is the client's tag, which becomes part of the
    /// session id.
    Session(RequestId, u32),
    Transaction(RequestId, Box<Queued>),
    Staged(RequestId, Box<staged::judge::Queued>),
}

impl Proposal {
    fn request(self) -> RequestId {
        let (Proposal::Append(request, _)
        | Proposal::Session(request, _)
        | Proposal::Transaction(request, _)
        | Proposal::Staged(request, _)) = self;
        request
    }
}

/// Requests that are not in the log yet. The queue has no limit of its own; the replica's caller
/// bounds the total size.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: FairQueue<Proposal>,
    /// Queued commands for the replicated tables. They get log entries of their own, in the same
    /// disk write as the appends.
    pub(crate) commands: Queues,
    group_commit: GroupCommit,
    pub(crate) key_shares: KeyShares,
    pub(crate) window: AppendWindow,
}

impl ProposalQueue {
    pub(crate) fn push(&mut self, client: u64, proposal: Proposal) {
        let bytes = match &proposal {
            Proposal::Append(_, group) => {
                self.window.arrives(client);
                group.body().len()
            }
            Proposal::Session(..) => 0,
            Proposal::Transaction(_, queued) => {
                self.window.arrives(client);
                queued.transaction.len_bytes()
            }
            Proposal::Staged(_, queued) => {
                self.window.arrives(client);
                queued.len_bytes()
            }
        };
        self.queue.push(client, proposal, bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len() + self.commands.len()
    }

    pub(crate) fn committed(&mut self, now: Tick, index: u64) {
        self.group_commit.committed(now, index, self.len());
    }

    pub(crate) fn deposed(&mut self) {
        self.window.forget();
        self.group_commit = GroupCommit::default();
    }

    pub(crate) fn drain_requests(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.queue.drain().map(Proposal::request).chain(self.commands.drain())
    }

    /// Removes all queued requests because the disk is full. Only the commands that may use the
    /// disk's reserved space stay queued.
    pub(crate) fn drain_without_room(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.queue.drain().map(Proposal::request).chain(self.commands.drain_without_room())
    }

    /// Whether the queued requests should wait for more requests to share their disk write. This
    /// method also updates the group-commit timers, so call it before
    /// [`ProposalQueue::may_propose`].
    pub(crate) fn gathers(&mut self, now: Tick) -> bool {
        self.window.look(now);
        let waiting = self.len();
        self.group_commit.count(now, waiting);
        // If the queued appends already fill a log entry, waiting for more appends gains nothing.
        waiting > 0 && self.queue.bytes() < self.frame_bytes(now) && self.group_commit.holds()
    }

    /// The time at which the queued requests are proposed even if no further request arrives.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        let rests_until = self.window.rests_until().filter(|_| self.queue.len() > 0);
        rests_until.into_iter().chain(self.group_commit.deadline().filter(|_| self.len() > 0)).min()
    }

    fn frame_bytes(&self, now: Tick) -> usize {
        self.round_bytes(now).min(FRAME_BYTES)
    }

    fn round_bytes(&self, now: Tick) -> usize {
        self.window.limit(now).map_or(ROUND_BYTES, |limit| limit.min(ROUND_BYTES))
    }

    /// Whether the next queued request may join the current disk write. The write has `proposed`
    /// bytes so far, of which `appended` are from appends.
    pub(crate) fn is_next_due(&self, ctx: &Context, now: Tick, proposed: usize, appended: usize) -> bool {
        proposed < self.round_bytes(now)
            && self.queue.ahead().is_some_and(|next| self.window.is_due(now, next, appended))
            && (appended == 0 || !self.is_next_large())
            && self.may_propose(ctx, now, proposed)
    }

    fn is_next_large(&self) -> bool {
        self.queue.ahead().is_some_and(|next| next.bytes > TAIL_BYTES_MAX)
    }

    /// Whether leadership, disk and flow control allow another entry. `proposed` is the size of the
    /// current disk write so far.
    pub(crate) fn may_propose(&self, ctx: &Context, now: Tick, proposed: usize) -> bool {
        let writing = proposed == 0 && ctx.disk.is_writing();
        let most = if self.is_next_large() { proposed + TAIL_BEFORE_LARGE_BYTES } else { TAIL_BYTES_MAX };
        let tail_max = self.window.limit_for(now, self.queue.ahead()).map_or(most, |limit| limit.min(most));
        let keeps_pace = !ctx.disk.is_backed_up() && ctx.core.free_disks_keep_up();
        ctx.leads() && !writing && ctx.log.tail_bytes() < tail_max && keeps_pace
    }

    /// Removes and returns the next queued request if it is a transaction or a staged batch. Such a
    /// request gets a log entry of its own.
    pub(crate) fn next_transaction(&mut self) -> Option<Proposal> {
        let (Proposal::Transaction(..) | Proposal::Staged(..)) = self.queue.front()? else { return None };
        self.queue.pop()
    }

    /// Builds the next entry from queued proposals, with the timestamp `timestamp_ms`. Validates
    /// appends against the sessions, streams and locks, including uncommitted changes, and updates
    /// the sessions and streams.
    pub(crate) fn next_entry(
        &mut self,
        ctx: &Context,
        tables: AppendTables<'_>,
        now: Tick,
        timestamp_ms: u64,
    ) -> Draft {
        let last = ctx.log.last();
        let (index, term) = (last.index + 1, ctx.core.term().0);
        let client = self.queue.ahead().map_or(0, |next| next.client);
        let mut draft = Draft {
            spec: HeaderSpec {
                kind: Kind::Records,
                term,
                index,
                base_offset: last.next_offset,
                count: 0,
                timestamp_ms,
            },
            client,
            chunks: Vec::new(),
            bytes: 0,
            crc: 0,
            features: 0,
            replies: Vec::new(),
            judged: Vec::new(),
        };
        if let Some(Proposal::Session(..)) = self.queue.front() {
            if let Some(Proposal::Session(request, tag)) = self.queue.pop() {
                draft.spec.kind = Kind::Session;
                let has_share = tag > 0 && ctx.feature_level() >= SHARED_SESSIONS_LEVEL;
                let rule = if has_share { Eviction::ByCaller } else { Eviction::Global };
                let session = session_id(index, tag);
                let body = encode_open(tag, rule);
                draft.crc = crc32fast::hash(&body);
                draft.chunks.extend((!body.is_empty()).then(|| body.into()));
                tables.0.open_as(index, session, rule);
                draft.replies.push((request, Answer::SessionOpened { session }));
            }
        } else {
            let max_bytes = self.frame_bytes(now);
            draft.gather((&mut self.queue, &mut self.key_shares), tables, max_bytes, ctx);
        }
        draft
    }

    /// Tells flow control and group commit about the entry just proposed at `index`. The entry's
    /// bytes are charged to `client`.
    pub(crate) fn proposed(&mut self, index: u64, (client, bytes): (u64, usize), appends: usize, now: Tick) {
        self.window.proposed(index, (client, bytes), now);
        self.group_commit.closed(index, appends);
    }

    /// Records that the log entry at `index` contains table commands. `requests` is the number of
    /// client requests behind those commands.
    pub(crate) fn proposed_commands(&mut self, index: u64, requests: usize) {
        if requests > 0 {
            self.group_commit.closed(index, requests);
        }
    }
}

pub(crate) struct Draft {
    pub(crate) spec: HeaderSpec,
    /// The client that is charged for this log entry's bytes: the client at the front of the fair
    /// queue.
    pub(crate) client: u64,
    chunks: Vec<bytes::Bytes>,
    bytes: usize,
    crc: u32,
    /// The feature bits that the appends in this log entry require.
    features: u32,
    /// Answers to send when the entry is committed.
    pub(crate) replies: Vec<(RequestId, Answer)>,
    /// Answers to requests that were checked but add nothing to the entry: duplicates and
    /// rejections.
    pub(crate) judged: Vec<Ready>,
}

impl Draft {
    /// Encodes the log entry as a frame. `chain` is the log's running hash after the previous
    /// entry.
    pub(crate) fn seal(&mut self, chain: graven_frame::Chain) -> Frame {
        let body = Body::from_chunks(std::mem::take(&mut self.chunks));
        Frame::seal_requiring(self.features, self.spec, chain, body, self.crc)
    }

    fn take(&mut self, group: &Group) {
        self.crc = if self.bytes == 0 { group.crc() } else { combine_crc(self.crc, group.crc(), group.body().len()) };
        self.bytes += group.body().len();
        self.spec.count += group.header().count;
        if group.has_large_meta() {
            self.features |= FEATURE_LARGE_META;
        }
        self.chunks.extend(group.body().chunks().iter().cloned());
    }

    /// Validates queued appends in order, and adds the accepted ones to the log entry, up to `most`
    /// bytes.
    fn gather(
        &mut self,
        (queue, key_shares): (&mut FairQueue<Proposal>, &mut KeyShares),
        (sessions, streams, locks, producers, ids): AppendTables<'_>,
        most: usize,
        ctx: &Context,
    ) {
        let level = ctx.feature_level();
        let mut producers = ProducerJudge::new(producers);
        while let Some(Proposal::Append(_, group)) = queue.front() {
            if self.bytes > 0 && self.bytes + group.body().len() > most {
                return;
            }
            let client = queue.ahead().map_or(0, |next| next.client);
            let Some(Proposal::Append(request, group)) = queue.pop() else { return };
            let HeaderSpec { index, term, timestamp_ms, base_offset, count, .. } = self.spec;
            let at = base_offset + u64::from(count);
            // An append to a stream uses offsets within that stream, both for its expected offset
            // and in the answer to the client.
            let stream = stream_of(group.header().fence);
            let (row, record) = (stream.and_then(|id| streams.latest(id)), group.first_record());
            let first = row.map_or(at, |row| row.info.next_offset);
            let meta = record.borrowed_meta();
            let mut append = StreamAppend::decode(group.header(), &record, &meta);
            let is_misnamed = row.is_some_and(|row| append.is_none_or(|append| append.head.name != row.info.name));
            // If the append's stream name does not match its stream id, reveal nothing about that
            // stream's producers.
            let has_producers = !is_misnamed && row.is_some_and(|row| !row.info.is_dropped);
            let is_hidden = row.is_some_and(|row| row.is_hidden());
            let batch = append.as_ref().filter(|_| has_producers).and_then(Batch::of);
            if let Some(verdict) = batch.and_then(|batch| producers.judge(&batch).transpose()) {
                let stored = |first| Answer::Appended(placed(group.header(), index, first, term, timestamp_ms));
                self.judged.push((request, verdict.map(stored).map_err(Rejection::from)));
                continue;
            }
            let frame_len = HEADER_BYTES + self.bytes + group.body().len();
            let answer = match sessions.judge_at(group.header(), first, timestamp_ms) {
                Verdict::Accept if let Err(rejection) = admit_append(ctx, append.as_ref(), frame_len) => Err(rejection),
                Verdict::Accept if is_hidden => Err(Rejection::StreamGone),
                Verdict::Accept if !is_held(group.header(), locks) => Err(Rejection::LockLost),
                Verdict::Accept if append.is_some_and(|it| it.head.closes && ids.has_batches_for(it.id)) => {
                    Err(staged::keeps_open())
                }
                Verdict::Accept
                    if has_key(group.header())
                        && let Err(failure) =
                            key_shares.check(client, sessions.keys().held(timestamp_ms), timestamp_ms) =>
                {
                    Err(failure.into())
                }
                Verdict::Accept => {
                    let admit = |_| {
                        streams.admit(
                            append.as_mut().ok_or(Rejection::Malformed)?,
                            &group,
                            locks,
                            (level, timestamp_ms),
                        )
                    };
                    let admitted = match stream.map(admit).transpose() {
                        Ok(admitted) => admitted,
                        Err(rejection) => {
                            self.judged.push((request, Err(rejection)));
                            continue;
                        }
                    };
                    if let Some(append) = &append {
                        streams.append(index, append, at, timestamp_ms);
                    }
                    let group = admitted.as_ref().unwrap_or(&group);
                    let placed = placed(group.header(), index, first, term, timestamp_ms);
                    sessions.append(group.header(), placed);
                    batch.into_iter().for_each(|batch| producers.accept(batch, first));
                    if has_key(group.header()) {
                        key_shares.add(client, timestamp_ms);
                    }
                    self.take(group);
                    self.replies.push((request, Answer::Appended(placed)));
                    continue;
                }
                Verdict::Duplicate(placed) => Ok(Answer::Appended(placed)),
                Verdict::Expired => Err(Rejection::SessionExpired),
                Verdict::Gap { expected } => Err(Rejection::Gap { expected }),
                // If the append's stream name does not match its stream id, do not reveal that
                // stream's length.
                Verdict::Conflict { .. } if is_misnamed => Err(Rejection::Malformed),
                Verdict::Conflict { next_offset } => Err(Rejection::Conflict { next_offset }),
                Verdict::Fenced { fence } => Err(Rejection::Fenced { fence }),
                Verdict::KeyReused => Err(Rejection::KeyReused),
                Verdict::TooManyKeys => Err(Rejection::TooManyKeys),
            };
            self.judged.push((request, answer));
        }
    }
}

/// Checks the disk space for an append that would make its entry `frame_len` bytes long.
#[inline]
fn admit_append(ctx: &Context, append: Option<&StreamAppend<'_>>, frame_len: usize) -> Result<(), Rejection> {
    match ctx.admit(Demand::Data(frame_len), frame_len) {
        // A queue cannot pass a failed record until its dead letter is stored.
        Err(_)
            if append.is_some_and(|append| append.head.producer.is_some() && append.head.name.ends_with("/failed")) =>
        {
            ctx.admit(Demand::Output(frame_len), frame_len)
        }
        verdict => verdict,
    }
}

/// Whether the lock that the append depends on is still held. The append names that lock by its
/// fencing token. Returns `true` if the append names no lock.
fn is_held(group: &GroupHeader, locks: &Locks) -> bool {
    let fence = group.fence.filter(|fence| fence & LOCK_BIT != 0);
    fence.is_none_or(|fence| locks.is_held(fence & !LOCK_BIT))
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec, MAX_META_BYTES};
    use graven_protocol::record_meta::LARGE_META_LEVEL;
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::testing::{START, TestNode};

    #[test]
    fn large_metadata_needs_its_feature_level_and_marks_its_entry() {
        for (level, features) in [(LARGE_META_LEVEL - 1, &[0][..]), (LARGE_META_LEVEL, &[FEATURE_LARGE_META, 0])] {
            let mut node = TestNode::start_at_level(&SimDisk::new(1), 1, START, level);
            for size in [MAX_META_BYTES + 1, MAX_META_BYTES] {
                let mut builder = GroupBuilder::new();
                builder.push(&vec![1; size], b"").expect("within the format's limits");
                node.replica.append(RequestId(1), builder.finish(GroupHeaderSpec::default()));
                node.replica.flush(node.now);
                node.settle();
                node.pass(10);
            }
            let entries = node.written.iter().filter(|entry| entry.kind == Kind::Records);
            assert_eq!(entries.map(|entry| entry.required_features).collect::<Vec<_>>(), features, "level {level}");
        }
    }
}
