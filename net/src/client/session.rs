//! Client side of an append session: the groups in flight, and their results.
//!
//! Invariants:
//! - the groups in flight have consecutive sequence numbers, starting with the oldest unanswered
//!   one;
//! - the groups before `next_unsent` were written to the current stream, and the others were not;
//! - `maybe_stored` is set when a node may have stored a group without answering, and is never
//!   cleared. It decides whether the outcome of a failure is *unknown* or *refused*;
//! - a session that expired while idle is renewed: its groups move to a new session. That is safe
//!   only while no group is `maybe_stored`;
//! - a permanent refusal is kept in `rejected` until all earlier groups are answered. A node with a
//!   full disk refuses new groups at once, while earlier ones are still being written, and their
//!   acknowledgements must not be lost.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use graven_frame::{Group, GroupHeaderSpec};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::AppendOptions;
use super::batch::Batch;
use super::streams::StreamMark;
use crate::chunk_writer::ChunkBuffer;
use crate::lock::lock;
use crate::protocol::append::{Ack, Rejection, encode_prefix};
use crate::protocol::{ErrorCode, Failure, LeaderView, Outcome};

/// Maximum number of groups of a session in flight. To detect duplicates, nodes remember the last
/// 512 answers.
pub(super) const WINDOW_GROUPS: usize = 256;
/// Maximum number of acknowledgements that the user has not read.
const UNREAD_ACKS: usize = 1024;
/// Maximum number of consecutive renewals of a session.
const RENEWALS_MAX: u32 = 3;

/// A session, shared by its user, the task that sends its groups, and the calls that wait for
/// answers.
#[derive(Debug)]
pub(super) struct Session {
    window_bytes: usize,
    state: Mutex<State>,
    /// Notified when an answer has arrived or the session has failed. Only the reader of
    /// acknowledgements waits for it.
    answered: Notify,
    /// Notified when the window has room or the session has failed. Only the sender waits for it.
    room: Notify,
}

#[derive(Debug)]
struct State {
    id: u64,
    next_sequence: u64,
    in_flight: VecDeque<InFlight>,
    bytes: usize,
    next_unsent: usize,
    /// Whether the session is in the queue of the sending task.
    queued: bool,
    progress: Instant,
    failure: Option<Failure>,
    /// The first permanently refused group, while earlier ones are unanswered. Neither it nor later
    /// ones are resent.
    rejected: Option<(u64, Failure)>,
    /// Whether `next_ack` has returned the failure.
    failure_returned: bool,
    acks: VecDeque<Ack>,
    last_ack: Option<Ack>,
    unread: Unread,
    /// The user sends no more groups.
    finished: bool,
    /// The session has expired, and a new one is being opened. Nothing is sent meanwhile.
    renewing: bool,
    /// Renewals since the last acknowledgement.
    renewals: u32,
}

/// Policy for acknowledgements that the user does not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unread {
    /// Drop the oldest ones.
    DropOldest,
    /// Block the sender, because another task reads them.
    Block,
}

/// Conditions and target stream of an append group.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Conditions<'a> {
    expect: Option<u64>,
    fence: Option<u64>,
    stream: Option<&'a StreamMark>,
}

impl<'a> Conditions<'a> {
    pub(super) fn of(options: AppendOptions, stream: Option<&'a StreamMark>) -> Conditions<'a> {
        Conditions { expect: options.expect, fence: options.fence, stream }
    }

    /// Adds the stream's header to the group's first record, if the group is for a stream.
    fn mark(&self, group: Group) -> Group {
        let Some((fence, mut head)) = self.stream.map(|stream| stream.seal(self.fence)) else { return group };
        head.extend(group.records().next().map(|first| first.meta()).unwrap_or_default());
        group.with_first_meta(&head, Some(fence))
    }
}

/// Whether the code is for a failed condition on the state of the log. Nodes check these conditions
/// after they have looked for an earlier copy of the group.
pub(super) fn is_log_condition(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Conflict | ErrorCode::Fenced | ErrorCode::NotFound | ErrorCode::Closed)
}

pub(super) type Waiter = oneshot::Sender<Result<Ack, Failure>>;

#[derive(Debug)]
struct InFlight {
    group: Group,
    sent: bool,
    maybe_stored: bool,
    ack: Option<Ack>,
    waiter: Option<Waiter>,
}

/// How an answer affects the stream on which it arrived.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The stream remains usable.
    Continue,
    /// The node is not the leader.
    NotLeader(LeaderView),
    /// Groups must be resent, in order, on another stream.
    Resend,
    /// The session expired while idle, and needs a new id.
    Renew,
}

impl Session {
    pub(super) fn new(id: u64, window_bytes: usize) -> Session {
        Session {
            window_bytes,
            state: Mutex::new(State {
                id,
                next_sequence: 1,
                in_flight: VecDeque::new(),
                bytes: 0,
                next_unsent: 0,
                queued: false,
                progress: Instant::now(),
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
        }
    }

    pub(super) fn id(&self) -> u64 {
        lock(&self.state).id
    }

    /// Moves all groups in flight to the new session `id`.
    pub(super) fn renew(&self, id: u64) {
        let mut state = lock(&self.state);
        let state = &mut *state;
        for (sequence, flight) in (1..).zip(&mut state.in_flight) {
            let header = *flight.group.header();
            let spec = GroupHeaderSpec {
                session: Some(id),
                sequence: Some(sequence),
                expected_offset: header.expected_offset,
                fence: header.fence,
            };
            flight.group = Batch::of_group(&flight.group).seal(spec);
        }
        state.id = id;
        state.bytes = state.in_flight.iter().map(|flight| flight.group.body().len()).sum();
        state.next_sequence = state.in_flight.len() as u64 + 1;
        state.next_unsent = 0;
        state.queued = true;
        state.renewing = false;
        state.renewals += 1;
    }

    /// Adds a batch to the groups in flight, after waiting for room. Returns whether the sending
    /// task must be notified.
    ///
    /// # Cancel safety
    /// If the future is dropped while it waits, the batch was not added.
    pub(super) async fn push(
        &self,
        batch: &mut Batch,
        conditions: Conditions<'_>,
        waiter: &mut Option<Waiter>,
    ) -> Result<bool, Failure> {
        loop {
            {
                let mut state = lock(&self.state);
                if let Some(failure) = state.closed_by() {
                    return Err(refused_after(failure));
                }
                if state.has_room(batch.len_bytes(), self.window_bytes) {
                    let spec = GroupHeaderSpec {
                        session: Some(state.id),
                        sequence: Some(state.next_sequence),
                        expected_offset: conditions.expect,
                        fence: conditions.fence.filter(|_| conditions.stream.is_none()),
                    };
                    let group = conditions.mark(batch.seal(spec));
                    // Computes the checksum here and caches it: other sessions wait for the sending
                    // task.
                    let _ = group.crc();
                    return Ok(state.launch(InFlight {
                        group,
                        sent: false,
                        maybe_stored: false,
                        ack: None,
                        waiter: waiter.take(),
                    }));
                }
            }
            self.room.notified().await;
        }
    }

    /// Copies unsent groups of about `budget` bytes to `out`. Returns whether there are more.
    pub(super) fn take_unsent(&self, budget: &mut usize, out: &mut ChunkBuffer) -> bool {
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
        }
        let more = state.next_unsent < end;
        state.queued = more;
        more
    }

    /// Processes the answer to the group with this sequence number.
    pub(super) fn on_answer(&self, sequence: u64, result: Result<Ack, Rejection>) -> Verdict {
        let mut state = lock(&self.state);
        let Some(at) = state.position(sequence).filter(|_| !state.renewing) else { return Verdict::Continue };
        if state.rejected.as_ref().is_some_and(|(rejected, _)| sequence > *rejected) {
            // An earlier group was refused permanently. This refusal is a consequence of the gap.
            return Verdict::Continue;
        }
        let rejection = match result {
            Ok(ack) => {
                state.in_flight[at].ack = Some(ack);
                state.renewals = 0;
                state.progress = Instant::now();
                state.deliver();
                state.maybe_fail();
                drop(state);
                self.wake();
                return Verdict::Continue;
            }
            Err(rejection) => rejection,
        };
        match rejection {
            Rejection::NotLeader(view) => {
                state.mark_not_stored(at);
                Verdict::NotLeader(view)
            }
            Rejection::Again | Rejection::Gap { .. } => {
                state.mark_not_stored(at);
                Verdict::Resend
            }
            Rejection::Unsure => Verdict::Resend,
            Rejection::Failed(failure) if failure.code == ErrorCode::SessionExpired && at == 0 && state.may_renew() => {
                state.renewing = true;
                state.in_flight.iter_mut().for_each(|flight| flight.sent = false);
                Verdict::Renew
            }
            Rejection::Failed(mut failure) => {
                // An earlier copy of the group may be stored: nodes look for duplicates before they
                // check the conditions of `is_log_condition`, but after all other checks.
                if !is_log_condition(failure.code) && state.in_flight[at].maybe_stored {
                    failure.outcome = Outcome::Unknown;
                }
                state.in_flight.range_mut(at..).for_each(|flight| flight.sent = false);
                state.reject(sequence, failure);
                drop(state);
                self.wake();
                Verdict::Continue
            }
        }
    }

    /// Marks all groups as unsent after the stream was lost. Those that were written to it without
    /// an answer may be stored. Returns whether there are groups to send.
    pub(super) fn rewind(&self) -> bool {
        let mut state = lock(&self.state);
        for flight in &mut state.in_flight {
            flight.maybe_stored |= flight.sent;
            flight.sent = false;
        }
        state.next_unsent = 0;
        state.queued = !state.in_flight.is_empty();
        state.queued
    }

    /// Fails the session if no answer has arrived within `timeout`.
    pub(super) fn expire(&self, now: Instant, timeout: Duration, last_error: impl FnOnce() -> String) {
        let mut state = lock(&self.state);
        if state.in_flight.is_empty() || now.duration_since(state.progress) < timeout {
            return;
        }
        if let Some((sequence, failure)) = state.rejected.take() {
            // The groups before the refused one were never answered.
            let at = state.position(sequence).unwrap_or(0);
            state.fail(at, Failure { outcome: Outcome::Unknown, ..failure });
            drop(state);
            return self.wake();
        }
        let waited = timeout.as_secs_f32();
        let failure = if state.in_flight.iter().any(|flight| flight.sent || flight.maybe_stored) {
            let message = format!("append was not acknowledged within {waited} s; it may have happened");
            Failure::unknown(ErrorCode::Timeout, message)
        } else {
            let message = format!("no leader was reached within {waited} s: {}", last_error());
            Failure::refused(ErrorCode::Unavailable, message)
        };
        state.fail(0, failure);
        drop(state);
        self.wake();
    }

    /// Fails the session and all groups in flight.
    pub(super) fn abort(&self, failure: Failure) {
        let mut state = lock(&self.state);
        let failure = if state.in_flight.iter().any(|flight| flight.sent || flight.maybe_stored) {
            Failure { outcome: Outcome::Unknown, ..failure }
        } else {
            failure
        };
        state.fail(0, failure);
        drop(state);
        self.wake();
    }

    /// Frees the sequence number of a refused group, if no other group is in flight. Returns
    /// whether the session is open.
    pub(super) fn reopen(&self, sequence: u64) -> bool {
        let mut state = lock(&self.state);
        let clean = state.failure.as_ref().is_some_and(|failure| failure.outcome == Outcome::Refused);
        if clean && state.in_flight.is_empty() && state.next_sequence == sequence + 1 {
            (state.failure, state.rejected, state.next_sequence) = (None, None, sequence);
        }
        state.failure.is_none()
    }

    /// The next acknowledgement in order; `None` when nothing is in flight and, with
    /// [`Unread::Block`], the user sends no more. A failure is returned once.
    pub(super) async fn next_ack(&self) -> Option<Result<Ack, Failure>> {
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
    pub(super) async fn drained(&self) -> Result<Option<Ack>, Failure> {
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

    pub(super) fn in_flight(&self) -> usize {
        lock(&self.state).in_flight.len()
    }

    /// Whether an answer is outstanding.
    pub(super) fn has_sent(&self) -> bool {
        lock(&self.state).in_flight.iter().any(|flight| flight.sent && flight.ack.is_none())
    }

    pub(super) fn next_sequence(&self) -> u64 {
        lock(&self.state).next_sequence
    }

    pub(super) fn is_open(&self) -> bool {
        lock(&self.state).closed_by().is_none()
    }

    pub(super) fn set_unread(&self, unread: Unread) {
        lock(&self.state).unread = unread;
        self.room.notify_one();
    }

    /// Records that the user sends no more groups.
    pub(super) fn finish(&self) {
        lock(&self.state).finished = true;
        self.answered.notify_one();
    }

    /// Whether the session can be removed: the user sends no more groups, and none is in flight.
    pub(super) fn is_over(&self) -> bool {
        let state = lock(&self.state);
        state.finished && state.in_flight.is_empty()
    }

    fn wake(&self) {
        self.answered.notify_one();
        self.room.notify_one();
    }
}

impl State {
    fn has_room(&self, bytes: usize, window_bytes: usize) -> bool {
        let unread = self.unread == Unread::DropOldest || self.acks.len() < UNREAD_ACKS;
        // A batch larger than the window is sent alone.
        unread && self.in_flight.len() < WINDOW_GROUPS && (self.bytes == 0 || self.bytes + bytes <= window_bytes)
    }

    fn launch(&mut self, flight: InFlight) -> bool {
        if self.in_flight.is_empty() {
            self.progress = Instant::now();
        }
        self.next_sequence += 1;
        self.bytes += flight.group.body().len();
        self.in_flight.push_back(flight);
        !std::mem::replace(&mut self.queued, true)
    }

    /// The failure because of which no group can be added.
    fn closed_by(&self) -> Option<&Failure> {
        self.failure.as_ref().or(self.rejected.as_ref().map(|(_, failure)| failure))
    }

    /// Whether the session can be renewed, because no node may have stored a group in flight. A
    /// limited number of times: only under extreme load do new sessions expire at once.
    fn may_renew(&self) -> bool {
        self.renewals < RENEWALS_MAX && self.in_flight.iter().all(|flight| !flight.maybe_stored)
    }

    /// Number of groups that may be sent: those before a refused one.
    fn sendable(&self) -> usize {
        if self.renewing {
            return 0;
        }
        let rejected = self.rejected.as_ref().and_then(|(sequence, _)| self.position(*sequence));
        rejected.unwrap_or(self.in_flight.len())
    }

    /// Records the permanent refusal of a group.
    fn reject(&mut self, sequence: u64, failure: Failure) {
        if self.rejected.as_ref().is_none_or(|(rejected, _)| sequence < *rejected) {
            self.rejected = Some((sequence, failure));
        }
        self.maybe_fail();
    }

    /// Fails the session once all groups before the refused one are answered.
    fn maybe_fail(&mut self) {
        if let Some((sequence, failure)) = self.rejected.clone()
            && self.position(sequence).is_none_or(|at| at == 0)
        {
            self.fail(0, failure);
        }
    }

    fn position(&self, sequence: u64) -> Option<usize> {
        let first = self.in_flight.front()?.group.header().sequence?;
        let at = usize::try_from(sequence.checked_sub(first)?).ok()?;
        (at < self.in_flight.len()).then_some(at)
    }

    /// Records the temporary refusal of the group at `at`. The node also refuses the later groups
    /// on the stream, because of the gap, unless it had stored an earlier copy of this one.
    fn mark_not_stored(&mut self, at: usize) {
        let sure = !self.in_flight[at].maybe_stored;
        self.in_flight[at].sent = false;
        if sure {
            self.in_flight.range_mut(at..).for_each(|flight| flight.sent = false);
        }
    }

    /// Delivers the acknowledgements at the front of the window.
    fn deliver(&mut self) {
        while let Some(ack) = self.in_flight.front().and_then(|flight| flight.ack) {
            let Some(flight) = self.in_flight.pop_front() else { return };
            self.bytes -= flight.group.body().len();
            self.next_unsent = self.next_unsent.saturating_sub(1);
            self.last_ack = Some(ack);
            match flight.waiter {
                // Fails if the caller no longer waits.
                Some(waiter) => drop(waiter.send(Ok(ack))),
                None => {
                    if self.acks.len() >= UNREAD_ACKS && self.unread == Unread::DropOldest {
                        self.acks.pop_front();
                    }
                    self.acks.push_back(ack);
                }
            }
        }
    }

    /// Fails the session. The group at `at` and all later ones were refused. Earlier unanswered
    /// ones are *unknown* if they were sent.
    fn fail(&mut self, at: usize, failure: Failure) {
        for (position, flight) in std::mem::take(&mut self.in_flight).into_iter().enumerate() {
            let unknown = flight.sent || flight.maybe_stored;
            // Groups after a refused one are refused because of the gap.
            let outcome = match failure.outcome {
                Outcome::Refused if position >= at => Outcome::Refused,
                _ if unknown => Outcome::Unknown,
                _ => Outcome::Refused,
            };
            if let Some(waiter) = flight.waiter {
                let lost = || Failure { outcome, ..failure.clone() };
                drop(waiter.send(flight.ack.ok_or_else(lost)));
            }
        }
        (self.bytes, self.next_unsent) = (0, 0);
        self.failure.get_or_insert(failure);
    }
}

/// The failure of a batch that was never sent, because the session had already failed.
fn refused_after(failure: &Failure) -> Failure {
    Failure { outcome: Outcome::Refused, ..failure.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn session_with(groups: usize) -> Session {
        let session = Session::new(7, 1 << 20);
        for number in 0..groups {
            let mut batch = [number.to_string()].into_iter().collect::<Batch>();
            session.push(&mut batch, Conditions::default(), &mut None).await.unwrap();
        }
        session.take_unsent(&mut (1 << 20), &mut ChunkBuffer::default());
        session
    }

    fn ack(first: u64) -> Ack {
        Ack { first, last: first, records: 1, term: 1, timestamp: 0 }
    }

    fn disk_full() -> Result<Ack, Rejection> {
        Err(Rejection::Failed(Failure::refused(ErrorCode::DiskFull, "full")))
    }

    /// A node with a full disk refuses new groups at once, while earlier ones are still being
    /// written.
    #[tokio::test]
    async fn refusal_that_overtakes_acknowledgements_waits_for_them() {
        let session = session_with(4).await;
        assert_eq!(session.on_answer(3, disk_full()), Verdict::Continue);
        assert_eq!(session.on_answer(4, Err(Rejection::Gap { expected: 3 })), Verdict::Continue);
        assert!(!session.is_open(), "no more groups are accepted");
        assert_eq!(session.in_flight(), 4);
        session.on_answer(1, Ok(ack(10)));
        session.on_answer(2, Ok(ack(11)));
        assert_eq!(session.next_ack().await, Some(Ok(ack(10))));
        assert_eq!(session.next_ack().await, Some(Ok(ack(11))));
        let failure = session.next_ack().await.unwrap().unwrap_err();
        assert_eq!((failure.code, failure.outcome), (ErrorCode::DiskFull, Outcome::Refused));
        assert_eq!(session.next_ack().await, None);
    }

    #[tokio::test]
    async fn refusal_after_unanswered_groups_is_unknown() {
        let session = session_with(2).await;
        session.on_answer(2, disk_full());
        assert!(session.rewind(), "the first is sent again");
        let mut out = ChunkBuffer::default();
        assert!(!session.take_unsent(&mut (1 << 20), &mut out), "the refused one is not");
        session.expire(Instant::now() + Duration::from_secs(60), Duration::from_secs(10), String::new);
        let failure = session.next_ack().await.unwrap().unwrap_err();
        assert_eq!((failure.code, failure.outcome), (ErrorCode::DiskFull, Outcome::Unknown));
    }
}
