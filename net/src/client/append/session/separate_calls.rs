//! Takes one call's append out of a session that it shares with other calls: when the call is
//! cancelled, refused or overdue.

use graven_protocol::{ErrorCode, Failure};
use tokio::time::Instant;

use super::{InFlight, State, Verdict, is_log_condition};

impl State {
    /// Removes the appends of cancelled calls that were never sent. Returns whether there were any.
    pub(super) fn withdraw_cancelled(&mut self) -> bool {
        let Some(at) = self.in_flight.range(self.next_unsent..).position(InFlight::is_withdrawn) else { return false };

        // Appends are written in order, so no node has seen the sequence numbers from `first` on.
        let first = self.next_unsent + at;
        let mut unsent = self.in_flight.split_off(first);
        self.next_sequence -= unsent.len() as u64;
        unsent.retain(|flight| !flight.is_withdrawn());
        self.in_flight.append(&mut unsent);
        self.renumber_from(first);
        true
    }

    /// Refuses the oldest append, and lets the appends of other calls continue. None of those was
    /// stored, because a node stores a session's appends in order.
    pub(super) fn refuse_first(&mut self, failure: Failure) -> Verdict {
        let first = &self.in_flight[0];
        let stream = first.group.header().fence;
        let concerns_stream = matches!(failure.code, ErrorCode::NotFound | ErrorCode::Closed | ErrorCode::Forbidden);
        // A sequence number can be used again only if no other attempt with it may still arrive.
        let keeps_session = self.in_flight.len() == 1 && !first.maybe_stored && is_log_condition(failure.code);

        for (position, flight) in std::mem::take(&mut self.in_flight).into_iter().enumerate() {
            if position > 0 && !(concerns_stream && flight.group.header().fence == stream) {
                self.in_flight.push_back(InFlight { sent: false, maybe_stored: false, ..flight });
            } else if let Some(waiter) = flight.waiter {
                self.bytes -= flight.group.body().len();
                let _ = waiter.send(Err(failure.clone()));
            }
        }
        self.rejected = None;
        self.next_unsent = 0;
        self.renewals = 0;

        if keeps_session {
            self.next_sequence -= 1;
        } else if self.in_flight.is_empty() {
            self.failure = Some(failure);
        } else {
            self.renewing = true;
            return Verdict::Renew;
        }
        Verdict::Continue
    }

    /// Gives up on the session after its oldest append has timed out. Only appends that no node may
    /// have stored, and that are not overdue themselves, continue in a new session.
    pub(super) fn expire_calls(
        &mut self,
        is_overdue: impl Fn(Instant) -> bool,
        sent: &Failure,
        unsent: Failure,
    ) -> Verdict {
        let mut rejected = self.rejected.take();
        for flight in std::mem::take(&mut self.in_flight) {
            let refusal = rejected.take_if(|rejected| Some(rejected.sequence) == flight.group.header().sequence);
            let answer = match (flight.ack, refusal) {
                (Some(ack), _) => Ok(ack),
                _ if flight.may_have_arrived() => Err(sent.clone()),
                (None, Some(refusal)) => Err(refusal.failure),
                _ if is_overdue(flight.since) => Err(unsent.clone()),
                _ => {
                    self.in_flight.push_back(flight);
                    continue;
                }
            };

            self.bytes -= flight.group.body().len();
            if let Some(waiter) = flight.waiter {
                let _ = waiter.send(answer);
            }
        }

        self.next_unsent = 0;
        if self.in_flight.is_empty() {
            self.failure = Some(unsent);
        } else if !std::mem::replace(&mut self.renewing, true) {
            return Verdict::Renew;
        }
        Verdict::Continue
    }
}
