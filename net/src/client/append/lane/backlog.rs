//! The appends that wait in a lane.

use std::collections::{BTreeMap, VecDeque};

use crate::client::append::Call;

/// Calls in the order of sending, each with a ticket number.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Calls that count as sent, and so are never withdrawn. They were in a window, or are held
    /// back only because of a refusal.
    admitted: VecDeque<(u64, Call)>,
    /// One entry for each caller that still waits.
    waiting: BTreeMap<u64, Call>,
}

impl Backlog {
    pub(super) fn push_waiting(&mut self, ticket: u64, call: Call) {
        self.waiting.insert(ticket, call);
    }

    /// Only while no call is waiting.
    pub(super) fn push_admitted(&mut self, ticket: u64, call: Call) {
        self.admitted.push_back((ticket, call));
    }

    /// Puts a call ahead of all others.
    pub(super) fn push_resend(&mut self, ticket: u64, call: Call) {
        self.admitted.push_front((ticket, call));
    }

    pub(super) fn withdraw(&mut self, ticket: u64) {
        self.waiting.remove(&ticket);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.admitted.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn admitted(&self) -> impl Iterator<Item = &Call> {
        self.admitted.iter().map(|(_, call)| call)
    }

    pub(super) fn first(&mut self) -> Option<(u64, &mut Call)> {
        match self.admitted.front_mut() {
            Some((ticket, call)) => Some((*ticket, call)),
            None => self.waiting.iter_mut().next().map(|(ticket, call)| (*ticket, call)),
        }
    }

    pub(super) fn pop(&mut self) -> Option<Call> {
        self.admitted.pop_front().or_else(|| self.waiting.pop_first()).map(|(_, call)| call)
    }

    /// Removes and returns the calls that append to `stream`.
    pub(super) fn take_stream(&mut self, stream: u64) -> Backlog {
        let is_taken = |(_, call): &(u64, Call)| call.stream() == Some(stream);
        let mut taken = Backlog::default();
        (taken.admitted, self.admitted) = std::mem::take(&mut self.admitted).into_iter().partition(is_taken);
        (taken.waiting, self.waiting) = std::mem::take(&mut self.waiting).into_iter().partition(is_taken);
        taken
    }

    pub(super) fn merge(&mut self, other: Backlog) {
        self.admitted.extend(other.admitted);
        self.waiting.extend(other.waiting);
    }
}
