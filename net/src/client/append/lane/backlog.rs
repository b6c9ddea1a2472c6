//! The appends that wait in a lane.

use std::collections::{BTreeMap, VecDeque};

use crate::client::append::Call;
use crate::client::append::merged::{self, Room};

/// Calls in the order of sending, each with a ticket number.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Calls that count as sent, and so are never withdrawn. They were in a window, or are held
    /// back only because of a refusal.
    admitted: VecDeque<(u64, Call)>,
    /// One entry for each caller that still waits.
    waiting: BTreeMap<u64, Call>,
    /// Whether the calls in `waiting` have had to wait for room in the current session's window.
    is_behind_full_window: bool,
}

impl Backlog {
    pub(super) fn push_waiting(&mut self, ticket: u64, call: Call) {
        if self.waiting.is_empty() {
            self.is_behind_full_window = false;
        }
        self.waiting.insert(ticket, call);
    }

    pub(super) fn on_full_window(&mut self) {
        self.is_behind_full_window = true;
    }

    /// Notes that the calls now wait for something other than room, such as a new session.
    pub(super) fn on_interruption(&mut self) {
        self.is_behind_full_window = false;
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

    /// Removes and merges the first calls, if two or more can share an append within `room`.
    /// Admitted calls are never merged, so that each gets its own answer after a refusal.
    pub(super) fn pop_merged(&mut self, room: Room) -> Option<Call> {
        if !self.is_behind_full_window || !self.admitted.is_empty() {
            return None;
        }

        let count = merged::count_mergeable(self.waiting.values(), room);
        if count < 2 {
            return None;
        }
        merged::merge((0..count).filter_map(|_| self.pop()).collect())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::append::{Append, AppendOptions};
    use crate::client::streams::StreamMark;

    const ROOM_BYTES: usize = 4 << 20;

    fn call(stream_id: u64, bytes: usize) -> Call {
        let batch = [vec![0; bytes]].into_iter().collect();
        let stream = Some(StreamMark { id: stream_id, name: "name".into() });
        Call::new(Append { batch, options: AppendOptions::default(), stream }).0
    }

    fn waiting(calls: impl IntoIterator<Item = Call>) -> Backlog {
        let mut backlog = Backlog::default();
        for (ticket, call) in (0..).zip(calls) {
            backlog.push_waiting(ticket, call);
        }
        backlog
    }

    /// Empties the backlog. Returns the number of records in each append.
    fn admit_all(backlog: &mut Backlog, room_bytes: usize) -> Vec<usize> {
        let appends = std::iter::from_fn(|| backlog.pop_merged(Room::new(room_bytes, 0)).or_else(|| backlog.pop()));
        appends.map(|call| call.append.batch.len()).collect()
    }

    #[test]
    fn only_calls_behind_a_full_window_are_merged() {
        let mut backlog = waiting([call(1, 10), call(1, 10), call(1, 10)]);
        backlog.on_full_window();
        backlog.withdraw(1);
        assert_eq!(admit_all(&mut backlog, ROOM_BYTES), [2]);

        backlog.push_waiting(3, call(1, 10));
        backlog.push_waiting(4, call(1, 10));
        assert_eq!(admit_all(&mut backlog, ROOM_BYTES), [1, 1]);
    }

    #[test]
    fn a_merged_append_has_one_target_and_a_bounded_size() {
        let calls = || [1, 1, 2, 2, 2, 2, 2].map(|stream_id| call(stream_id, 20_000));
        for (room_bytes, expected) in [(ROOM_BYTES, &[2, 3, 2][..]), (50_000, &[2, 2, 2, 1])] {
            let mut backlog = waiting(calls());
            backlog.on_full_window();
            assert_eq!(admit_all(&mut backlog, room_bytes), expected);
        }
    }

    #[test]
    fn a_window_holds_a_bounded_number_of_merged_calls() {
        let mut backlog = waiting((0..10).map(|_| call(1, 10)));
        backlog.on_full_window();

        let merged = backlog.pop_merged(Room::new(ROOM_BYTES, 4093)).expect("room for three");
        assert_eq!(merged.append.batch.len(), 3);
        assert!(backlog.pop_merged(Room::new(ROOM_BYTES, 4096)).is_none());
    }

    #[test]
    fn calls_that_are_resent_stay_separate_and_ahead() {
        let mut backlog = waiting([call(1, 10), call(1, 10), call(1, 10)]);
        backlog.on_full_window();
        backlog.push_resend(3, call(1, 10));
        backlog.push_resend(4, call(1, 10));
        assert_eq!(admit_all(&mut backlog, ROOM_BYTES), [1, 1, 3]);
    }
}
