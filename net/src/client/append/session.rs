//! Client side of an append session: the append groups (batches of records) in flight, and their
//! results.
//!
//! Invariants:
//! - the groups in flight have consecutive sequence numbers, starting with the oldest unanswered
//!   one;
//! - the groups before `next_unsent` were written to the current stream, and the others were not;
//! - `maybe_stored` is set when a node may have stored a group without answering, and is never
//!   cleared. It decides whether the outcome of a failure is *unknown* or *refused*;
//! - if the cluster has expired an idle session, its groups move to a newly opened one. That is
//!   safe only while no group is `maybe_stored`;
//! - a permanent refusal is kept in `rejected` until all earlier groups are answered. A node with a
//!   full disk refuses new groups at once, while earlier ones are still being written, and their
//!   acknowledgements must not be lost;
//! - a refusal ends the session. The groups behind it fail too, unless they belong to
//!   [separate calls](separate_calls).

mod separate_calls;

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use graven_frame::{Group, GroupHeaderSpec};
use graven_protocol::append::{Ack, Rejection, encode_prefix};
use graven_protocol::{ErrorCode, Failure, LeaderView, Outcome};
use tokio::sync::Notify;
use tokio::time::Instant;

pub(crate) use self::separate_calls::Leftovers;
use self::separate_calls::Loan;
use super::Waiter;
use super::batch::Batch;
use crate::client::AppendOptions;
use crate::client::calls;
use crate::client::streams::StreamMark;
use crate::framing::chunk_writer::ChunkBuffer;
use crate::lock::lock;

/// Maximum number of appends that a session has in flight. It must not exceed 512, the number of
/// answers that nodes remember per session to detect duplicates.
pub(crate) const WINDOW_GROUPS: usize = 256;
/// Maximum number of acknowledgements that are buffered until the user reads them.
const UNREAD_ACKS: usize = 1024;
/// Maximum number of times in a row that an expired session is replaced without getting an
/// acknowledgement. After that, the session's appends fail.
const RENEWALS_MAX: u32 = 3;

/// An append session. Shared by the user's calls, which add batches and await results, and by the
/// background task that sends the batches.
#[derive(Debug)]
pub(crate) struct Session {
    window_bytes: usize,
    state: Mutex<State>,
    /// Notified when an answer has arrived or the session has failed. Only the task that reads
    /// acknowledgements waits for it.
    answered: Notify,
    /// Notified when there may be room for another in-flight batch, or the session has failed. Only
    /// the task that adds batches waits for it.
    room: Notify,
    /// Notified when the session has ended. Only its borrower waits for it.
    ended: Notify,
}

#[derive(Debug)]
struct State {
    id: u64,
    next_sequence: u64,
    in_flight: VecDeque<InFlight>,
    bytes: usize,
    /// The number of appends that may be in flight. Each acknowledgement raises it, up to
    /// [`WINDOW_GROUPS`].
    window: usize,
    next_unsent: usize,
    /// The number of attempts on the current stream that have no answer yet.
    unanswered: usize,
    /// The highest sequence number with an attempt that was not definitely refused.
    last_in_doubt: u64,
    /// Set while the session is borrowed from the pool.
    loan: Option<Loan>,
    /// Whether the session is already in the sending task's queue, so that it is not queued twice.
    queued: bool,
    /// When the session was opened, or last got an answer.
    progress: Instant,
    failure: Option<Failure>,
    /// The first permanently refused append. Its failure is held back until all earlier appends are
    /// answered. The refused append and later ones are not resent.
    rejected: Option<Rejected>,
    /// Whether `next_ack` has already returned the session's failure. It returns the failure only
    /// once.
    failure_returned: bool,
    acks: VecDeque<Ack>,
    last_ack: Option<Ack>,
    unread: Unread,
    /// The user will add no more batches.
    finished: bool,
    /// The cluster has expired the session, and a replacement is being opened. Nothing is sent
    /// meanwhile.
    renewing: bool,
    /// How many times in a row the session has expired and been replaced, since the last
    /// acknowledgement.
    renewals: u32,
}

/// The number and the size of some appends.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    appends: usize,
    bytes: usize,
}

impl Load {
    pub(crate) fn with(self, batch: &Batch) -> Load {
        self.plus(Load { appends: 1, bytes: batch.len_bytes() })
    }

    pub(crate) fn plus(self, other: Load) -> Load {
        Load { appends: self.appends + other.appends, bytes: self.bytes + other.bytes }
    }

    /// Whether a window with this load can take `batch`. An empty window takes a batch of any size.
    pub(crate) fn has_room(self, batch: &Batch, window: usize, window_bytes: usize) -> bool {
        self.appends < window && (self.bytes == 0 || self.bytes + batch.len_bytes() <= window_bytes)
    }
}

/// An append that a node has refused permanently.
#[derive(Debug, Clone)]
struct Rejected {
    sequence: u64,
    failure: Failure,
}

/// What happens when the buffer of unread acknowledgements is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unread {
    /// Discard the oldest acknowledgement for each new one.
    DropOldest,
    /// Make `push` wait until another task has read an acknowledgement.
    Block,
}

/// What an append carries besides its records: expected offset, fencing token, and named stream.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Conditions<'a> {
    expect: Option<u64>,
    fence: Option<u64>,
    stream: Option<&'a StreamMark>,
}

impl<'a> Conditions<'a> {
    pub(crate) fn of(options: AppendOptions, stream: Option<&'a StreamMark>) -> Conditions<'a> {
        Conditions { expect: options.expect, fence: options.fence, stream }
    }

    /// If the append goes to a named stream, sets the stream's id in `group` and prepends the
    /// stream header to the first record's metadata. Other appends are returned unchanged.
    fn mark(&self, group: Group) -> Group {
        let Some(stream) = self.stream else { return group };
        let mut head = stream.head(self.fence);
        head.extend(group.records().next().map(|first| first.meta()).unwrap_or_default());
        group.with_first_meta(&head, Some(stream.fence_field()))
    }
}

/// Whether `code` means that a condition of the append failed, such as its expected offset. Such an
/// append is certainly not stored. Had an earlier attempt stored it, the node would have
/// acknowledged it as a duplicate before checking the conditions.
fn is_log_condition(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::NotFound | ErrorCode::Closed)
}

/// Whether `rejection` proves that this attempt of an append was not stored.
fn is_definite(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::NotLeader(_) | Rejection::Again | Rejection::Gap { .. } => true,
        Rejection::Failed(failure) => failure.outcome == Outcome::Refused,
        _ => false,
    }
}

#[derive(Debug)]
struct InFlight {
    group: Group,
    /// The last progress of the append's call before it entered the session.
    since: Instant,
    sent: bool,
    maybe_stored: bool,
    ack: Option<Ack>,
    waiter: Option<Waiter>,
}

impl InFlight {
    /// Whether a node may have received this append, in the current attempt or in an earlier one.
    fn may_have_arrived(&self) -> bool {
        self.sent || self.maybe_stored
    }
}

/// What the sending task must do with the append stream after a node has answered an append.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Keep using the stream.
    Continue,
    /// Abandon the append stream, and resend the unanswered appends to the leader.
    NotLeader(LeaderView),
    /// Abandon the stream, and resend all unanswered appends in order on a new one.
    Resend,
    /// Open a new session, because the cluster has expired this idle one.
    Renew,
    /// Forget the idle sessions, because the cluster has expired this borrowed one.
    Expired,
    /// Return the session to the pool if it can: it has ended, and all its attempts are answered.
    Ended,
}

/// An append's deadline grows by one client timeout for each multiple of this size. With the
/// default timeout, that allows for links as slow as 4 Mbit/s.
const BYTES_PER_TIMEOUT: usize = 4 << 20;

impl Session {
    pub(crate) fn new(id: u64, window_bytes: usize) -> Session {
        Session {
            window_bytes,
            state: Mutex::new(State {
                id,
                next_sequence: 1,
                in_flight: VecDeque::new(),
                bytes: 0,
                window: WINDOW_GROUPS,
                next_unsent: 0,
                unanswered: 0,
                last_in_doubt: 0,
                loan: None,
                queued: false,
                progress: calls::progress(),
                failure: None,
                rejected: None,
                failure_returned: false,
                acks: VecDeque::new(),
                last_ack: None,
                unread: Unread::DropOldest,
                finished: false,
                renewing: false,
                renewals: 0,
            }),
            answered: Notify::new(),
            room: Notify::new(),
            ended: Notify::new(),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        lock(&self.state).id
    }

    /// Switches to the newly opened session `id`, which replaces the expired one. The appends in
    /// flight are renumbered from 1, and marked for resending.
    pub(crate) fn renew(&self, id: u64) {
        let mut state = lock(&self.state);
        state.id = id;
        state.renumber();
        state.next_unsent = 0;
        state.unanswered = 0;
        state.last_in_doubt = 0;
        state.queued = true;
        state.renewing = false;
        state.renewals += 1;
    }

    /// Queues a batch for sending. Waits first if too many batches or bytes are in flight. Returns
    /// whether the caller must add the session to the sending task's queue.
    ///
    /// # Cancel safety
    /// If the future is dropped while it waits, the batch was not added.
    pub(crate) async fn push(&self, batch: &mut Batch, conditions: Conditions<'_>) -> Result<bool, Failure> {
        loop {
            {
                let mut state = lock(&self.state);
                if let Some(failure) = state.closed_by() {
                    return Err(refused_after(failure));
                }
                if state.has_room(batch, self.window_bytes) {
                    return Ok(state.enqueue(batch, conditions, None, Instant::now()));
                }
            }
            self.room_changed().await;
        }
    }

    /// Resolves when there may be room for another batch, or the session has ended.
    pub(crate) async fn room_changed(&self) {
        self.room.notified().await;
    }

    /// Moves unsent appends to `out` until `budget` bytes are used up. Returns whether unsent
    /// appends remain.
    pub(crate) fn take_unsent(&self, budget: &mut usize, out: &mut ChunkBuffer) -> bool {
        let mut state = lock(&self.state);
        let end = state.sendable();
        while *budget > 0
            && let at = state.next_unsent
            && at < end
            && let Some(flight) = state.in_flight.get_mut(at)
        {
            flight.sent = true;
            *budget = budget.saturating_sub(flight.group.body().len());
            out.push_copy(&encode_prefix(flight.group.body().len(), flight.group.crc()));
            flight.group.body().chunks().iter().for_each(|chunk| out.push(chunk));
            state.next_unsent += 1;
            state.unanswered += 1;
        }

        let more = state.next_unsent < end;
        state.queued = more;
        more
    }

    /// Applies a node's answer to the append with this sequence number. Returns what the sending
    /// task must do next.
    pub(crate) fn on_answer(&self, sequence: u64, result: Result<Ack, Rejection>) -> Verdict {
        let mut state = lock(&self.state);
        let verdict = match state.on_answer(sequence, result) {
            Verdict::Continue if state.has_ended() && state.unanswered == 0 => Verdict::Ended,
            verdict => verdict,
        };
        self.wake(state);
        verdict
    }

    /// Marks all appends as unsent after the append stream was lost. Appends that were already
    /// written to that stream are flagged `maybe_stored`. Returns whether there is anything to
    /// send.
    pub(crate) fn rewind(&self) -> bool {
        let mut state = lock(&self.state);
        for flight in &mut state.in_flight {
            flight.maybe_stored |= flight.sent;
            flight.sent = false;
        }

        if std::mem::take(&mut state.unanswered) > 0 {
            state.last_in_doubt = state.next_sequence - 1;
        }

        state.next_unsent = 0;
        state.queued = !state.in_flight.is_empty();
        state.queued
    }

    /// Fails appends if the oldest one has made no progress for `timeout`.
    pub(crate) fn expire(&self, now: Instant, timeout: Duration, last_error: impl FnOnce() -> String) {
        let mut state = lock(&self.state);
        let Some(oldest) = state.in_flight.front() else { return };

        // Allow more time for a large append that was sent. It shows no progress until all of it
        // has reached a majority.
        let sent_bytes = if oldest.may_have_arrived() { oldest.group.body().len() } else { 0 };
        let timeout = timeout.saturating_mul(1 + (sent_bytes / BYTES_PER_TIMEOUT) as u32);
        if now.duration_since(state.progress.max(oldest.since)) < timeout {
            return;
        }

        let waited = timeout.as_secs_f32();
        let sent = Failure::unknown(
            ErrorCode::Timeout,
            format!("append was not acknowledged within {waited} s; it may have happened"),
        );
        let unsent = Failure::refused(
            ErrorCode::Unavailable,
            format!("no leader was reached within {waited} s: {}", last_error()),
        );

        if state.loan.is_some() {
            state.expire_calls(&sent, unsent);
        } else if let Some(Rejected { sequence, failure }) = state.rejected.take() {
            // An append was refused, but earlier appends were never answered. Their outcome is
            // therefore unknown.
            let at = state.position(sequence).unwrap_or(0);
            state.fail(at, Failure { outcome: Outcome::Unknown, ..failure });
        } else if state.in_flight.iter().any(InFlight::may_have_arrived) {
            state.fail(0, sent);
        } else {
            state.fail(0, unsent);
        }
        self.wake(state);
    }

    /// Fails the session and all appends in flight. The outcome becomes unknown if any of those
    /// appends was sent.
    pub(crate) fn abort(&self, failure: Failure) {
        let mut state = lock(&self.state);
        let failure = if state.in_flight.iter().any(InFlight::may_have_arrived) {
            Failure { outcome: Outcome::Unknown, ..failure }
        } else {
            failure
        };

        let displaced = state.loan.as_mut().map(|loan| std::mem::take(&mut loan.displaced));
        for waiter in displaced.into_iter().flatten().filter_map(|flight| flight.waiter) {
            waiter.send(Err(refused_after(&failure)));
        }

        state.fail(0, failure);
        self.wake(state);
    }

    /// Waits for the next acknowledgement, in order. A failure is returned only once. Returns
    /// `None` when nothing is in flight. If the appender was split, `None` is returned only after
    /// the sending half has finished.
    pub(crate) async fn next_ack(&self) -> Option<Result<Ack, Failure>> {
        loop {
            {
                let mut state = lock(&self.state);
                if let Some(ack) = state.acks.pop_front() {
                    drop(state);
                    self.room.notify_one();
                    return Some(Ok(ack));
                }
                if let Some(failure) = state.failure.clone() {
                    let returned = std::mem::replace(&mut state.failure_returned, true);
                    return (!returned).then_some(Err(failure));
                }
                if state.in_flight.is_empty() && (state.finished || state.unread == Unread::DropOldest) {
                    return None;
                }
            }
            self.answered.notified().await;
        }
    }

    /// Waits until nothing is in flight. Returns the last acknowledgement, or the failure.
    pub(crate) async fn drained(&self) -> Result<Option<Ack>, Failure> {
        loop {
            {
                let state = lock(&self.state);
                if let Some(failure) = &state.failure {
                    return Err(failure.clone());
                }
                if state.in_flight.is_empty() {
                    return Ok(state.last_ack);
                }
            }
            self.answered.notified().await;
        }
    }

    /// Resolves when the session has failed, or is finished and has nothing in flight.
    pub(crate) async fn ended(&self) {
        while !self.has_ended() {
            self.ended.notified().await;
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        lock(&self.state).has_ended()
    }

    /// Whether every append has its answer.
    pub(crate) fn is_idle(&self) -> bool {
        lock(&self.state).is_idle()
    }

    pub(crate) fn load(&self) -> Load {
        lock(&self.state).load()
    }

    pub(crate) fn in_flight(&self) -> usize {
        lock(&self.state).in_flight.len()
    }

    /// Whether an append was written to the current stream and is not answered yet.
    pub(crate) fn has_sent(&self) -> bool {
        lock(&self.state).in_flight.iter().any(|flight| flight.sent && flight.ack.is_none())
    }

    /// When the session was opened, or last got an answer.
    pub(crate) fn progress(&self) -> Instant {
        lock(&self.state).progress
    }

    pub(crate) fn set_unread(&self, unread: Unread) {
        lock(&self.state).unread = unread;
        self.room.notify_one();
    }

    /// Records that the user will add no more batches, and wakes the reader of acknowledgements.
    pub(crate) fn finish(&self) {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.finished, true) {
            self.wake(state);
        }
    }

    /// Whether the session can be removed: the user adds no more batches, and no answer is due.
    pub(crate) fn is_over(&self) -> bool {
        let state = lock(&self.state);
        state.finished && state.is_idle() && state.unanswered == 0
    }

    fn wake(&self, state: MutexGuard<'_, State>) {
        let has_ended = state.has_ended();
        drop(state);

        if has_ended {
            self.ended.notify_one();
        }
        self.answered.notify_one();
        self.room.notify_one();
    }
}

impl State {
    fn has_room(&self, batch: &Batch, window_bytes: usize) -> bool {
        let has_room_for_ack = self.unread == Unread::DropOldest || self.acks.len() < UNREAD_ACKS;
        has_room_for_ack && self.load().has_room(batch, self.window, window_bytes)
    }

    fn load(&self) -> Load {
        Load { appends: self.in_flight.len(), bytes: self.bytes }
    }

    fn has_ended(&self) -> bool {
        self.failure.is_some() || (self.finished && self.in_flight.is_empty())
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.loan.as_ref().is_none_or(|loan| loan.displaced.is_empty())
    }

    /// Adds an append. Returns whether the session must be added to the sending task's queue.
    fn enqueue(
        &mut self,
        batch: &mut Batch,
        conditions: Conditions<'_>,
        waiter: Option<Waiter>,
        since: Instant,
    ) -> bool {
        let spec = GroupHeaderSpec {
            session: Some(self.id),
            sequence: Some(self.next_sequence),
            expected_offset: conditions.expect,
            fence: conditions.fence.filter(|_| conditions.stream.is_none()),
        };
        let group = conditions.mark(batch.seal(spec));

        // Computes and caches the checksum here, to keep that work off the sending task, which all
        // sessions share.
        let _ = group.crc();

        self.next_sequence += 1;
        self.bytes += group.body().len();
        self.in_flight.push_back(InFlight { group, since, sent: false, maybe_stored: false, ack: None, waiter });
        !std::mem::replace(&mut self.queued, true)
    }

    /// Gives the appends in flight the session's id, and the sequence numbers from 1 on.
    fn renumber(&mut self) {
        self.next_sequence = 1;
        for flight in &mut self.in_flight {
            let header = *flight.group.header();
            let spec = GroupHeaderSpec {
                session: Some(self.id),
                sequence: Some(self.next_sequence),
                expected_offset: header.expected_offset,
                fence: header.fence,
            };
            flight.group = Batch::of_group(&flight.group).seal(spec);
            self.next_sequence += 1;
        }
        self.bytes = self.in_flight.iter().map(|flight| flight.group.body().len()).sum();
    }

    fn on_answer(&mut self, sequence: u64, result: Result<Ack, Rejection>) -> Verdict {
        self.unanswered = self.unanswered.saturating_sub(1);
        if !result.as_ref().is_err_and(is_definite) {
            self.last_in_doubt = self.last_in_doubt.max(sequence);
        }

        let Some(at) = self.position(sequence).filter(|_| !self.renewing) else { return Verdict::Continue };
        if self.rejected.as_ref().is_some_and(|rejected| sequence > rejected.sequence) {
            // The answer is ignored: an earlier append was refused permanently, and the node
            // refuses all later appends.
            return Verdict::Continue;
        }

        match result {
            Ok(ack) => {
                self.in_flight[at].ack = Some(ack);
                self.renewals = 0;
                self.progress = Instant::now();
                self.deliver();
                self.maybe_fail();
                Verdict::Continue
            }
            Err(Rejection::NotLeader(view)) => {
                self.mark_not_stored(at);
                Verdict::NotLeader(view)
            }
            Err(Rejection::Again | Rejection::Gap { .. }) => {
                self.mark_not_stored(at);
                Verdict::Resend
            }
            Err(Rejection::Failed(failure))
                if failure.code == ErrorCode::SessionExpired && at == 0 && self.may_renew() =>
            {
                // A borrower takes another session instead. If even an unused one has expired, the
                // session renews itself, which bounds the number of attempts.
                if self.loan.is_some() && sequence > 1 {
                    self.displace_all(failure);
                    return Verdict::Expired;
                }
                self.renewing = true;
                self.in_flight.iter_mut().for_each(|flight| flight.sent = false);
                Verdict::Renew
            }
            Err(Rejection::Failed(failure)) => {
                self.reject(at, sequence, failure);
                Verdict::Continue
            }
            // The append may or may not be stored: the node answered `Unsure`, or another rejection
            // that leaves the outcome unknown.
            Err(_) => Verdict::Resend,
        }
    }

    /// The failure that keeps the session from accepting more batches, if there is one.
    fn closed_by(&self) -> Option<&Failure> {
        self.failure.as_ref().or(self.rejected.as_ref().map(|rejected| &rejected.failure))
    }

    /// Whether the appends of an expired session may move to a new session. They may not if a node
    /// may have stored one of them, because the new session would not detect the duplicate. The
    /// number of replacements is limited, because under extreme load new sessions expire at once.
    fn may_renew(&self) -> bool {
        self.renewals < RENEWALS_MAX && self.in_flight.iter().all(|flight| !flight.maybe_stored)
    }

    /// The number of in-flight appends that may be sent, which excludes a permanently refused
    /// append and all later ones. 0 while an expired session is being replaced.
    fn sendable(&self) -> usize {
        if self.renewing {
            return 0;
        }
        let rejected = self.rejected.as_ref().and_then(|rejected| self.position(rejected.sequence));
        rejected.unwrap_or(self.in_flight.len())
    }

    /// Records that `in_flight[at]`, which has the number `sequence`, was refused permanently. Only
    /// the earliest refusal is kept.
    fn reject(&mut self, at: usize, sequence: u64, mut failure: Failure) {
        // If an earlier attempt may have stored this append, a refusal of the retry does not prove
        // that the append is not in the log. A failed condition does prove it, because nodes check
        // conditions only after looking for a duplicate.
        if !is_log_condition(failure.code) && self.in_flight[at].maybe_stored {
            failure.outcome = Outcome::Unknown;
        }

        // After an unknown outcome, the later appends may be stored too.
        let is_unknown = failure.outcome == Outcome::Unknown;
        for flight in self.in_flight.range_mut(at..) {
            flight.maybe_stored |= std::mem::take(&mut flight.sent) && is_unknown;
        }

        if self.rejected.as_ref().is_none_or(|rejected| sequence < rejected.sequence) {
            self.rejected = Some(Rejected { sequence, failure });
        }
        self.maybe_fail();
    }

    /// Reports a permanent refusal, once all earlier appends are answered.
    fn maybe_fail(&mut self) {
        let is_due = |rejected: &&Rejected| self.position(rejected.sequence).is_none_or(|at| at == 0);
        let Some(Rejected { failure, .. }) = self.rejected.as_ref().filter(is_due).cloned() else { return };
        self.progress = Instant::now();

        if self.loan.is_some() && failure.outcome == Outcome::Refused && !self.in_flight.is_empty() {
            self.refuse_first(failure);
        } else {
            self.fail(0, failure);
        }
    }

    fn position(&self, sequence: u64) -> Option<usize> {
        let first = self.in_flight.front()?.group.header().sequence?;
        let at = usize::try_from(sequence.checked_sub(first)?).ok()?;
        (at < self.in_flight.len()).then_some(at)
    }

    /// Marks `in_flight[at]` and all later appends as not stored by the current attempt.
    ///
    /// If an earlier attempt may have stored `in_flight[at]`, the later appends may have been
    /// stored after it. They are then not marked, and their outcome remains unknown.
    fn mark_not_stored(&mut self, at: usize) {
        let was_never_stored = !self.in_flight[at].maybe_stored;
        self.in_flight[at].sent = false;
        if was_never_stored {
            self.in_flight.range_mut(at..).for_each(|flight| flight.sent = false);
        }
    }

    /// Hands acknowledgements to the user in order, up to the oldest unanswered append.
    fn deliver(&mut self) {
        while let Some(ack) = self.in_flight.front().and_then(|flight| flight.ack) {
            let Some(flight) = self.in_flight.pop_front() else { return };
            self.bytes -= flight.group.body().len();
            self.next_unsent = self.next_unsent.saturating_sub(1);
            self.last_ack = Some(ack);
            self.window = WINDOW_GROUPS.min(self.window + 1);

            match flight.waiter {
                Some(waiter) => waiter.send(Ok(ack)),
                None => {
                    if self.acks.len() >= UNREAD_ACKS && self.unread == Unread::DropOldest {
                        self.acks.pop_front();
                    }
                    self.acks.push_back(ack);
                }
            }
        }
    }

    /// Fails the session and every append in flight. If `failure` is a refusal, the appends from
    /// index `at` on are reported as refused. The outcome is *unknown* for any other append that
    /// was ever sent.
    fn fail(&mut self, at: usize, failure: Failure) {
        for (position, flight) in std::mem::take(&mut self.in_flight).into_iter().enumerate() {
            let unknown = flight.may_have_arrived();
            // A node stores a session's appends in order, so it stores no append that follows a
            // refused append.
            let outcome = match failure.outcome {
                Outcome::Refused if position >= at => Outcome::Refused,
                _ if unknown => Outcome::Unknown,
                _ => Outcome::Refused,
            };
            if let Some(waiter) = flight.waiter {
                let lost = || Failure { outcome, ..failure.clone() };
                waiter.send(flight.ack.ok_or_else(lost));
            }
        }

        self.bytes = 0;
        self.next_unsent = 0;
        self.failure.get_or_insert(failure);
    }
}

/// The failure of a batch that was never sent, because the session had already failed.
fn refused_after(failure: &Failure) -> Failure {
    Failure { outcome: Outcome::Refused, ..failure.clone() }
}

#[cfg(test)]
mod tests;
