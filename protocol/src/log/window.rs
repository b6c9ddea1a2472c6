//! The appends that a writer has in flight in one session. No I/O, lock or clock.
//!
//! A node stores a session's appends in the order of their sequence numbers, each at most once. An
//! *attempt* is one transmission of an append. An attempt that was not refused may be stored at any
//! later time, even after a newer attempt was refused: the network can delay it. Invariants:
//!
//! - the appends have consecutive sequence numbers, and keep their number and records;
//! - an append is [refused](Fate::Refused) only if no attempt of it, or of an unanswered append
//!   before it, can be stored;
//! - a sequence number is [used again](Window::unused_sequence) only if no attempt with that number
//!   or a later one can be stored.
//!
//! Source: Raft thesis 6.3.

use std::collections::VecDeque;

use graven_frame::{Group, GroupHeader, GroupHeaderSpec};

use crate::append::{Ack, Rejection};
use crate::{ErrorCode, Failure, Outcome};

/// Maximum number of appends in a window. Nodes remember twice as many results for each session, so
/// every retry finds its result.
pub const APPENDS_MAX: usize = 256;

/// The unanswered appends of one session. `T` is whatever waits for an append's answer.
#[derive(Debug)]
pub struct Window<T> {
    session: u64,
    /// The sequence number of the oldest append, or of the next one if there is none.
    first_sequence: u64,
    flights: VecDeque<Flight<T>>,
    bytes: usize,
    /// The number of appends, from the oldest on, that need no attempt before the next rewind.
    written: usize,
    /// The number of attempts since the last rewind that have no answer yet.
    awaited: usize,
    last_written: u64,
    /// The highest sequence number with an attempt that has ended without a refusal.
    last_in_doubt: u64,
    /// The earliest permanent refusal, and its sequence number. A full disk refuses new appends at
    /// once, while earlier ones are still being written.
    refusal: Option<(u64, Failure)>,
    must_rewind: bool,
}

#[derive(Debug)]
struct Flight<T> {
    group: Group,
    waiter: T,
    is_awaited: bool,
    /// Whether an attempt that is no longer awaited may be stored, now or later.
    is_in_doubt: bool,
    ack: Option<Ack>,
}

/// What has become of an append when its window is [closed](Window::close).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The append was acknowledged.
    Stored(Ack),
    /// The append may be stored, now or later.
    Unknown,
    /// The append is not stored and never will be, so it may be sent in another session.
    Refused,
}

impl<T> Window<T> {
    /// An empty window that continues `session` with `next_sequence`, which is 1 in a new session.
    #[must_use]
    pub fn new(session: u64, next_sequence: u64) -> Window<T> {
        Window {
            session,
            first_sequence: next_sequence,
            flights: VecDeque::new(),
            bytes: 0,
            written: 0,
            awaited: 0,
            last_written: 0,
            last_in_doubt: 0,
            refusal: None,
            must_rewind: false,
        }
    }

    /// Adds an append, while there is [room](Window::room). `seal` gets the session and the
    /// sequence number to encode it with.
    pub fn push(&mut self, waiter: T, seal: impl FnOnce(GroupHeaderSpec) -> Group) {
        debug_assert!(self.room() > 0, "the window is full");
        let sequence = Some(self.next_sequence());
        let group = seal(GroupHeaderSpec { session: Some(self.session), sequence, ..GroupHeaderSpec::default() });

        self.bytes += group.body().len();
        self.flights.push_back(Flight { group, waiter, is_awaited: false, is_in_doubt: false, ack: None });
    }

    /// The next append to write, which from now on may be stored. Write them in this order.
    pub fn next_attempt(&mut self) -> Option<(&Group, &T)> {
        while self.flights.get(self.written).is_some_and(|flight| flight.ack.is_some()) {
            self.written += 1;
        }

        let sequence = self.first_sequence + self.written as u64;
        if self.must_rewind || self.is_behind_refusal(sequence) {
            return None;
        }

        let flight = self.flights.get_mut(self.written)?;
        flight.is_awaited = true;
        self.written += 1;
        self.awaited += 1;
        self.last_written = self.last_written.max(sequence);
        Some((&flight.group, &flight.waiter))
    }

    /// Takes the answer to an attempt since the last [rewind](Window::rewind).
    pub fn on_answer(&mut self, sequence: u64, result: Result<Ack, Rejection>) {
        let is_refused = result.as_ref().is_err_and(refuses_attempt);
        self.awaited = self.awaited.saturating_sub(1);
        if !is_refused {
            self.last_in_doubt = self.last_in_doubt.max(sequence);
        }

        let is_behind_refusal = self.is_behind_refusal(sequence);
        let position = sequence.checked_sub(self.first_sequence).and_then(|position| usize::try_from(position).ok());
        let Some(flight) = position.and_then(|position| self.flights.get_mut(position)) else { return };
        flight.is_awaited = false;
        flight.is_in_doubt |= !is_refused;

        match result {
            Ok(ack) => flight.ack = Some(ack),
            Err(_) if is_behind_refusal => {}
            Err(Rejection::Failed(failure)) => {
                if is_refused && refuses_all_attempts(flight.group.header(), &failure) {
                    flight.is_in_doubt = false;
                }
                self.refusal = Some((sequence, failure));
            }
            Err(_) => self.must_rewind = true,
        }
    }

    /// Gives up waiting for the answers to all attempts, as after a lost connection. The unanswered
    /// appends are then written again.
    pub fn rewind(&mut self) {
        for flight in &mut self.flights {
            flight.is_in_doubt |= std::mem::take(&mut flight.is_awaited);
        }
        if std::mem::take(&mut self.awaited) > 0 {
            self.last_in_doubt = self.last_in_doubt.max(self.last_written);
        }

        self.written = 0;
        self.must_rewind = false;
    }

    /// Removes the oldest append, if it is acknowledged.
    pub fn pop_stored(&mut self) -> Option<(T, Ack)> {
        let ack = self.flights.front()?.ack?;
        let flight = self.flights.pop_front()?;

        self.first_sequence += 1;
        self.bytes -= flight.group.body().len();
        self.written = self.written.saturating_sub(1);
        Some((flight.waiter, ack))
    }

    /// Removes all appends, in order. The window takes no further ones, but still counts answers.
    pub fn close(&mut self) -> Vec<(T, Fate)> {
        let mut is_blocked = false;
        let mut fates = Vec::with_capacity(self.flights.len());
        for flight in self.flights.drain(..) {
            is_blocked |= !flight.may_be_stored();
            let fate = match flight.ack {
                Some(ack) => Fate::Stored(ack),
                None if is_blocked => Fate::Refused,
                None => Fate::Unknown,
            };
            fates.push((flight.waiter, fate));
        }

        self.bytes = 0;
        self.written = 0;
        fates
    }

    /// Whether a node has rejected an attempt for a temporary reason. Nothing more is written
    /// before the next [rewind](Window::rewind).
    #[must_use]
    pub fn must_rewind(&self) -> bool {
        self.must_rewind
    }

    /// Why the oldest append has failed permanently. The window must then be closed.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        self.refusal.as_ref().filter(|(sequence, _)| *sequence == self.first_sequence).map(|(_, failure)| failure)
    }

    /// The sequence number with which another window may continue the session, if it may.
    #[must_use]
    pub fn unused_sequence(&self) -> Option<u64> {
        let is_settled = self.flights.is_empty() && self.awaited == 0;
        (is_settled && self.last_in_doubt < self.first_sequence).then_some(self.first_sequence)
    }

    /// How many more appends the window takes now.
    #[must_use]
    pub fn room(&self) -> usize {
        if self.must_rewind || self.refusal.is_some() { 0 } else { APPENDS_MAX - self.flights.len() }
    }

    /// Whether an attempt since the last rewind has no answer yet.
    #[must_use]
    pub fn is_awaiting(&self) -> bool {
        self.awaited > 0
    }

    /// Whether the oldest append may be stored, now or later, even without another attempt.
    #[must_use]
    pub fn may_store_oldest(&self) -> bool {
        self.flights.front().is_some_and(Flight::may_be_stored)
    }

    /// The appends and their waiters, oldest first.
    pub fn appends(&self) -> impl DoubleEndedIterator<Item = (&Group, &T)> + ExactSizeIterator {
        self.flights.iter().map(|flight| (&flight.group, &flight.waiter))
    }

    /// The session's id.
    #[must_use]
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The sequence number that the next append gets.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.first_sequence + self.flights.len() as u64
    }

    /// The number of appends.
    #[must_use]
    pub fn len(&self) -> usize {
        self.flights.len()
    }

    /// Whether the window has no append.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.flights.is_empty()
    }

    /// The encoded size of all appends.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn is_behind_refusal(&self, sequence: u64) -> bool {
        self.refusal.as_ref().is_some_and(|(refused, _)| sequence >= *refused)
    }
}

impl<T> Flight<T> {
    fn may_be_stored(&self) -> bool {
        self.is_awaited || self.is_in_doubt
    }
}

/// Whether `rejection` proves that the attempt which it answers is not stored.
fn refuses_attempt(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::NotLeader(_) | Rejection::Again | Rejection::Gap { .. } => true,
        Rejection::Failed(failure) => failure.outcome == Outcome::Refused,
        Rejection::Unsure => false,
    }
}

/// Whether `failure` also rules out the append's other attempts. Nodes check conditions only after
/// they have looked for a duplicate, so none of those is stored yet. A delayed one stays out only
/// if the condition can never hold again.
fn refuses_all_attempts(header: &GroupHeader, failure: &Failure) -> bool {
    match (failure.code, failure.number("next_offset")) {
        // A stream that was dropped or closed stays so.
        (ErrorCode::NotFound | ErrorCode::Closed, _) => true,
        // The end may still reach an offset that lies ahead.
        (ErrorCode::Conflict, Some(next_offset)) => header.expected_offset.is_some_and(|offset| offset < next_offset),
        // The records do not fit the stream's content type, which never changes.
        (ErrorCode::Conflict, None) => true,
        // A lost lock is never held again under its token, but an admin may lower the log's fence.
        (ErrorCode::Fenced, _) => failure.number("fence").is_none(),
        _ => false,
    }
}
