//! A session that is borrowed from the pool, for the appends of separate calls.
//!
//! Such a session ends when one of its appends is refused or overdue. The other calls must not fail
//! with it, so it hands back those that no node can store, and its borrower sends them again.

use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::time::Instant;

use super::{Conditions, InFlight, Session, State, WINDOW_GROUPS};
use crate::client::append::batch::Batch;
use crate::client::append::merged::Room;
use crate::client::append::{Append, Call, Waiter};
use crate::client::session_pool::IdleSession;
use crate::lock::lock;

/// The state of a session that only a borrowed one has.
#[derive(Debug, Default)]
pub(super) struct Loan {
    /// Appends that no node can store under their sequence numbers, in their order.
    pub(super) displaced: Vec<InFlight>,
    /// The `fence` field of the append to a stream whose refusal has ended the session.
    refused_stream: Option<u64>,
    /// The sequence number that a refusal has left unused.
    refused_sequence: Option<u64>,
    /// Whether the session's id is back in the pool.
    has_ended: bool,
}

/// What a borrower gets back from a session that has ended.
#[derive(Debug)]
pub(crate) struct Leftovers {
    /// The calls to send again, in their order.
    pub(crate) calls: Vec<Call>,
    pub(crate) refused_stream: Option<u64>,
    /// The number of appends that the session allowed in flight at its end.
    pub(crate) window: usize,
    pub(crate) progress: Instant,
}

impl Session {
    /// A session that continues `idle`, with at first `window` appends in flight.
    pub(crate) fn borrowed(idle: IdleSession, window_bytes: usize, window: usize) -> Session {
        let session = Session::new(idle.id, window_bytes);
        let mut state = lock(&session.state);
        state.next_sequence = idle.next_sequence;
        state.window = window;
        state.loan = Some(Loan::default());
        drop(state);
        session
    }

    /// Like [`Session::push`], for a call that has a waiter. Returns `None` instead of waiting or
    /// failing.
    pub(crate) fn try_push_call(&self, call: &mut Call) -> Option<bool> {
        let mut state = lock(&self.state);
        let has_room = state.takes_calls() && state.has_room(&call.append.batch, self.window_bytes);
        has_room.then(|| state.enqueue_call(call))
    }

    /// Like [`Session::try_push_call`], for a merged append. `merge` gets the room in the window. A
    /// window that a refusal has shrunk takes no merged append, because another refusal would make
    /// the client resend too many calls.
    pub(crate) fn try_push_merged(&self, merge: impl FnOnce(Room) -> Option<Call>) -> Option<bool> {
        let mut state = lock(&self.state);
        if !state.takes_calls() || state.window < WINDOW_GROUPS || state.in_flight.len() >= WINDOW_GROUPS {
            return None;
        }

        let merged_calls = state.in_flight.iter().map(InFlight::merged_calls).sum();
        let mut call = merge(Room::new(self.window_bytes.saturating_sub(state.bytes), merged_calls))?;
        Some(state.enqueue_call(&mut call))
    }

    /// Takes the calls that must be sent again. Only after the session has [ended](Session::ended).
    pub(crate) fn take_leftovers(&self) -> Leftovers {
        let mut state = lock(&self.state);
        let (displaced, refused_stream) = match &mut state.loan {
            Some(loan) => (std::mem::take(&mut loan.displaced), loan.refused_stream),
            None => (Vec::new(), None),
        };

        let calls = displaced.into_iter().flat_map(InFlight::into_calls).collect();
        Leftovers { calls, refused_stream, window: state.window, progress: state.progress }
    }

    /// Ends the loan, if the borrower has finished and no attempt with an unused sequence number
    /// can still be stored. Such an attempt would be taken for the next borrower's append.
    pub(crate) fn maybe_end_loan(&self) -> Option<IdleSession> {
        let mut state = lock(&self.state);
        if !state.finished || state.unanswered > 0 || !state.is_idle() {
            return None;
        }

        let unused = state.failure.is_none().then_some(state.next_sequence);
        let next_sequence = state.loan.as_ref().filter(|loan| !loan.has_ended)?.refused_sequence.or(unused)?;
        if state.last_in_doubt >= next_sequence {
            return None;
        }

        state.loan.as_mut()?.has_ended = true;
        Some(IdleSession { id: state.id, next_sequence })
    }
}

impl State {
    fn takes_calls(&self) -> bool {
        !self.finished && self.closed_by().is_none()
    }

    fn enqueue_call(&mut self, call: &mut Call) -> bool {
        let Call { append, waiter, since } = call;
        let conditions = Conditions::of(append.options, append.stream.as_ref());
        self.enqueue(&mut append.batch, conditions, waiter.take(), *since)
    }

    /// Ends the session after a definite refusal of its oldest append. None of the others is
    /// stored, because a node stores a session's appends in order. If the oldest append is merged,
    /// its calls are handed back too, because the refusal may concern only one of them.
    pub(super) fn refuse_first(&mut self, failure: Failure) {
        let Some(first) = self.in_flight.front().map(|flight| *flight.group.header()) else { return };
        let concerns_stream = matches!(failure.code, ErrorCode::NotFound | ErrorCode::Closed | ErrorCode::Forbidden);
        let concerns_all =
            matches!(failure.code, ErrorCode::DiskFull | ErrorCode::SessionExpired | ErrorCode::Unavailable);

        let is_refused = |flight: &InFlight| {
            let header = flight.group.header();
            let is_concerned = concerns_all || (concerns_stream && header.fence == first.fence);
            if flight.is_merged() {
                // A tight disk still takes the calls that have only tombstones.
                is_concerned && failure.code != ErrorCode::DiskFull
            } else {
                is_concerned || header.sequence == first.sequence
            }
        };
        let (refused, displaced): (Vec<_>, Vec<_>) = self.in_flight.drain(..).partition(is_refused);
        self.window = self.window.saturating_sub(displaced.len().div_ceil(2)).max(1);

        // After these two, the fault may lie with the session, such as one of an earlier identity.
        let is_usable = !matches!(failure.code, ErrorCode::SessionExpired | ErrorCode::Forbidden);
        self.loan = Some(Loan {
            displaced,
            refused_stream: first.fence.filter(|_| !concerns_all),
            refused_sequence: first.sequence.filter(|_| is_usable),
            has_ended: false,
        });

        self.in_flight = refused.into();
        self.fail(0, failure);
    }

    /// Ends a session that the cluster has expired, and hands back all its appends. Only while no
    /// node may have stored one of them.
    pub(super) fn displace_all(&mut self, failure: Failure) {
        let displaced = self.in_flight.drain(..).collect();
        self.loan = Some(Loan { displaced, ..Loan::default() });
        self.fail(0, failure);
    }

    /// Ends the session after its oldest append has timed out. Hands back the appends that no node
    /// may have stored. Their borrower refuses those that are overdue themselves.
    pub(super) fn expire_calls(&mut self, sent: &Failure, unsent: Failure) {
        let mut rejected = self.rejected.take();
        let mut displaced = Vec::new();

        for (position, flight) in self.in_flight.drain(..).enumerate() {
            let refusal = rejected.take_if(|rejected| Some(rejected.sequence) == flight.group.header().sequence);
            let answer = match (flight.ack, refusal) {
                (Some(ack), _) => Ok(ack),
                _ if flight.may_have_arrived() => Err(sent.clone()),
                (None, Some(refusal)) if !flight.is_merged() => Err(refusal.failure),
                _ if position == 0 && !flight.is_merged() => Err(unsent.clone()),
                _ => {
                    displaced.push(flight);
                    continue;
                }
            };
            if let Some(waiter) = flight.waiter {
                waiter.send(answer);
            }
        }

        self.loan = Some(Loan { displaced, ..Loan::default() });
        self.fail(0, Failure { outcome: Outcome::Refused, ..unsent });
    }
}

impl InFlight {
    fn is_merged(&self) -> bool {
        self.merged_calls() > 0
    }

    fn merged_calls(&self) -> usize {
        if let Some(Waiter::Merged(merged)) = &self.waiter { merged.calls() } else { 0 }
    }

    fn into_calls(self) -> Vec<Call> {
        if let Some(Waiter::Merged(merged)) = self.waiter {
            return merged.split(&self.group);
        }

        let append = Append::resent(Batch::of_group(&self.group), self.group.header());
        vec![Call { append, waiter: self.waiter, since: self.since }]
    }
}
