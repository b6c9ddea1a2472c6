//! All [lanes](super::lane) of a client: which one an append takes, and which sessions they hold.
//! Inputs change the state, and leave [`Effects`] for the caller.
//!
//! Plain appends to the log share one lane, and those to streams share another. A stream whose
//! refusal has delayed other calls is *quarantined*: it gets a lane of its own, which starts with
//! one append in flight. That lane sends in rounds, and returns its session after each, so that
//! others get their turn while sessions are scarce. Its limit grows by a quarter of each round, and
//! halves with each refusal. The stream returns to the shared lane when the limit has its full
//! size.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use graven_frame::Group;
use graven_protocol::append::{Ack, Rejection};
use graven_protocol::window::{APPENDS_MAX, Window};
use graven_protocol::{ErrorCode, Failure};
use tokio::time::Instant;

use super::Append;
use super::byte_limit::ByteLimit;
use super::gathered::{Answer, OnDrop, Wakers};
use super::lane::{Flight, Lane, Owner};
use crate::client::session_pool::IdleSession;

/// Maximum number of quarantined streams, and so of their sessions. Further streams with refusals
/// stay in the shared lane.
const QUARANTINED_MAX: usize = 64;
const QUARANTINES: RangeInclusive<LaneId> = LaneId::Quarantine(0)..=LaneId::Quarantine(u64::MAX);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LaneId {
    Log,
    Streams,
    /// The lane of one stream, by the stream's id.
    Quarantine(u64),
    Owned(u64),
}

#[derive(Debug)]
pub(super) struct Lanes {
    lanes: BTreeMap<LaneId, Lane>,
    by_session: HashMap<u64, LaneId>,
    /// Closed windows, by session, with their last progress. Their sessions return to the pool if
    /// the remaining attempts are refused too.
    retired: HashMap<u64, (Window<Flight>, Instant)>,
    /// The lanes that have something to send, served round-robin.
    scheduled: VecDeque<LaneId>,
    byte_limit: ByteLimit,
    timeout: Duration,
    last_owned: u64,
    /// Whether the append stream is open, or is being replaced without a failure.
    pub(super) is_stream_open: bool,
    /// The number of calls so far.
    pub(super) calls: u64,
    pub(super) effects: Effects,
}

/// What the caller does after it has released the lock, in this order.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// A session has expired, so the idle ones probably have too.
    pub(super) has_expired: bool,
    /// Sessions for the pool, each with its last progress.
    pub(super) idle_sessions: Vec<(IdleSession, Instant)>,
    /// Lanes that need a session, each with the start of its timeout.
    pub(super) lacking_sessions: Vec<(LaneId, Instant)>,
    pub(super) has_work: bool,
    pub(super) woken: Vec<Wakers>,
}

impl Effects {
    pub(super) fn is_empty(&self) -> bool {
        let Effects { has_expired, idle_sessions, lacking_sessions, has_work, woken } = self;
        !has_expired && idle_sessions.is_empty() && lacking_sessions.is_empty() && !has_work && woken.is_empty()
    }
}

impl Lanes {
    pub(super) fn new(window_bytes: usize, timeout: Duration) -> Lanes {
        Lanes {
            lanes: BTreeMap::new(),
            by_session: HashMap::new(),
            retired: HashMap::new(),
            scheduled: VecDeque::new(),
            byte_limit: ByteLimit::new(window_bytes),
            timeout,
            last_owned: 0,
            is_stream_open: false,
            calls: 0,
            effects: Effects::default(),
        }
    }

    /// Adds a plain append to its shared lane. It counts as sent if only the sending task's turn,
    /// or another call's refusal, can delay it.
    pub(super) fn submit(&mut self, append: Append) -> Answer {
        let id = match append.target() {
            None => LaneId::Log,
            Some(stream) if self.lanes.contains_key(&LaneId::Quarantine(stream)) => LaneId::Quarantine(stream),
            Some(_) => LaneId::Streams,
        };

        let lane = self.lanes.entry(id).or_insert_with(|| Lane::new(APPENDS_MAX, None));
        let has_sent = lane.progress.is_some();
        // All quarantined streams share one limit, which bounds the records of cancelled calls.
        let bytes = match id {
            LaneId::Quarantine(_) => self.lanes.range(QUARANTINES).map(|(_, lane)| lane.load.bytes).sum(),
            _ => lane.load.bytes,
        };

        let is_sent = self.is_stream_open && has_sent && bytes < self.byte_limit.bytes();
        self.add(id, append, if is_sent { OnDrop::Send } else { OnDrop::Withdraw })
    }

    /// Adds an append to the existing lane `id`.
    pub(super) fn add(&mut self, id: LaneId, append: Append, on_drop: OnDrop) -> Answer {
        self.calls += 1;
        let lane = self.lane(id);
        if let Some(answer) = lane.try_join(&append, on_drop) {
            return answer;
        }

        let answer = lane.push(append, on_drop);
        // Also for a lane that is still scheduled, because the task for timeouts may be asleep.
        self.effects.has_work = true;
        self.update(id);
        answer
    }

    /// Creates a lane that lasts until its owner is dropped and its appends are answered.
    pub(super) fn open_owned(&mut self, owner: Owner, session: IdleSession, progress: Instant) -> LaneId {
        self.last_owned += 1;
        let id = LaneId::Owned(self.last_owned);
        self.lanes.insert(id, Lane::new(APPENDS_MAX, Some(owner)));
        self.on_session(id, session, progress);
        id
    }

    /// Gives a lane the session that it has asked for.
    pub(super) fn on_session(&mut self, id: LaneId, session: IdleSession, progress: Instant) {
        let Some(lane) = self.lanes.get_mut(&id).filter(|lane| lane.window.is_none()) else {
            return self.effects.idle_sessions.push((session, progress));
        };

        lane.awaits_session = false;
        lane.progress = lane.progress.max(Some(progress));
        lane.window = Some(Window::new(session.id, session.next_sequence));
        self.by_session.insert(session.id, id);
        self.update(id);
    }

    /// Handles a lane's failure to get a session. After an outage, which has lasted since
    /// `outage_since`, the appends that have time left wait on.
    pub(super) fn on_no_session(&mut self, id: LaneId, failure: &Failure, outage_since: Option<Instant>) {
        let Some(lane) = self.lanes.get_mut(&id).filter(|lane| lane.window.is_none()) else { return };
        lane.awaits_session = false;

        if outage_since.is_some() {
            lane.progress = lane.progress.max(outage_since);
            lane.refuse_overdue(Instant::now(), self.timeout, || failure.clone(), &mut self.effects.woken);
        } else {
            lane.refuse_queued(failure, &mut self.effects.woken);
        }
        self.update(id);
    }

    /// Adds about `budget` bytes of appends to `out`, which must then be written in order.
    pub(super) fn take_attempts(&mut self, mut budget: usize, now: Instant, out: &mut Vec<Group>) {
        while budget > 0
            && let Some(id) = self.scheduled.pop_front()
        {
            let Some(lane) = self.lanes.get_mut(&id) else { continue };
            if !(matches!(id, LaneId::Quarantine(_)) && lane.has_in_flight()) {
                lane.fill_window(self.byte_limit.bytes(), now);
            }

            while budget > 0
                && let Some((group, _)) = lane.window.as_mut().and_then(Window::next_attempt)
            {
                budget = budget.saturating_sub(group.body().len());
                out.push(group.clone());
            }

            lane.is_scheduled = budget == 0;
            if lane.is_scheduled {
                self.scheduled.push_back(id);
            } else if lane.is_idle() {
                self.update(id);
            }
        }
    }

    /// Takes a node's answer. Returns whether the append stream must be replaced.
    pub(super) fn on_answer(
        &mut self,
        session: u64,
        sequence: u64,
        result: Result<Ack, Rejection>,
        now: Instant,
    ) -> bool {
        let Some(&id) = self.by_session.get(&session) else {
            if let Some((mut window, progress)) = self.retired.remove(&session) {
                window.on_answer(sequence, result);
                self.retire(window, progress);
            }
            return false;
        };

        let Some(lane) = self.lanes.get_mut(&id) else { return false };
        let Some(window) = &mut lane.window else { return false };
        window.on_answer(sequence, result);
        let must_rewind = window.must_rewind();

        let stored = lane.deliver(&mut self.byte_limit, now, &mut self.effects.woken);
        if let Some(failure) = lane.window.as_ref().and_then(Window::failure).cloned() {
            self.on_failure(id, &failure, now);
        } else if let LaneId::Quarantine(stream) = id {
            lane.round += stored;
            self.maybe_end_round(stream, now);
        } else {
            lane.grow(stored);
        }

        self.update(id);
        must_rewind
    }

    /// Prepares all unanswered appends for the next append stream.
    pub(super) fn rewind(&mut self) {
        self.retired.clear();
        self.scheduled.clear();
        self.byte_limit.on_new_path();

        for (id, lane) in &mut self.lanes {
            if let Some(window) = &mut lane.window {
                window.rewind();
            }
            lane.is_scheduled = !lane.is_idle();
            if lane.is_scheduled {
                self.scheduled.push_back(*id);
            }
        }
    }

    /// Fails the appends that have made no progress for the timeout. Those that were not sent get
    /// the failure of `unsent`.
    pub(super) fn expire(&mut self, now: Instant, unsent: impl Fn() -> Failure) {
        let waited = self.timeout.as_secs_f32();
        let message = format!("append was not acknowledged within {waited} s; it may have happened");
        let sent = Failure::unknown(ErrorCode::Timeout, message);

        for id in Vec::from_iter(self.lanes.keys().copied()) {
            let Some(lane) = self.lanes.get_mut(&id) else { continue };
            lane.close_batches(now);
            lane.remove_abandoned();

            if lane.is_window_overdue(now, self.timeout)
                && let Some(window) = lane.window.take()
            {
                self.by_session.remove(&window.session());
                lane.give_up(window, &sent, &mut self.effects.woken);
            }
            if !lane.has_in_flight() && !lane.awaits_session {
                lane.refuse_overdue(now, self.timeout, &unsent, &mut self.effects.woken);
            }
            self.update(id);
        }
    }

    /// Fails all appends, and forgets all sessions.
    pub(super) fn abort(&mut self, failure: &Failure) {
        self.by_session.clear();
        for id in Vec::from_iter(self.lanes.keys().copied()) {
            let Some(lane) = self.lanes.get_mut(&id) else { continue };
            if let Some(window) = lane.window.take() {
                lane.give_up(window, failure, &mut self.effects.woken);
            }
            lane.refuse_queued(failure, &mut self.effects.woken);
            self.update(id);
        }
    }

    /// Draws the consequences of a change of the lane `id`, if that still exists.
    pub(super) fn update(&mut self, id: LaneId) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        if lane.is_idle() {
            let is_dropped = lane.owner.as_ref().is_some_and(|owner| owner.is_dropped);
            if is_dropped || matches!(id, LaneId::Quarantine(_)) {
                self.return_session(id);
            }
            if is_dropped {
                self.lanes.remove(&id);
            }
            return;
        }

        let Some(since) = lane.queued_since() else { return };
        if lane.window.is_none() && !std::mem::replace(&mut lane.awaits_session, true) {
            self.effects.lacking_sessions.push((id, since));
        }
        if !std::mem::replace(&mut lane.is_scheduled, true) {
            self.scheduled.push_back(id);
            self.effects.has_work = true;
        }
    }

    /// # Panics
    /// If there is no such lane. An owned lane lasts as long as its owner.
    pub(super) fn lane(&mut self, id: LaneId) -> &mut Lane {
        self.lanes.get_mut(&id).expect("the lane exists")
    }

    /// The memory that the calls of one lane may take before further ones must wait.
    pub(super) fn max_bytes(&self) -> usize {
        self.byte_limit.bytes()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.scheduled.is_empty()
    }

    /// Whether the next lane to be served has several unanswered calls, or another lane waits too.
    pub(super) fn has_concurrent_calls(&self) -> bool {
        let next = self.scheduled.front().and_then(|id| self.lanes.get(id));
        self.scheduled.len() > 1 || next.is_some_and(|lane| lane.load.calls > 1)
    }

    /// Whether an append was written to the current stream and is not answered yet.
    pub(super) fn is_awaiting(&self) -> bool {
        self.lanes.values().any(|lane| lane.window.as_ref().is_some_and(Window::is_awaiting))
    }

    /// Whether every call is answered or withdrawn.
    pub(super) fn is_idle(&self) -> bool {
        self.lanes.values().all(Lane::is_idle)
    }

    fn on_failure(&mut self, id: LaneId, failure: &Failure, now: Instant) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        let Some(mut window) = lane.window.take() else { return };
        self.by_session.remove(&window.session());
        self.effects.has_expired |= failure.code == ErrorCode::SessionExpired;

        lane.progress = Some(now);
        lane.round = 0;
        let refusal = lane.on_failure(&mut window, failure, &mut self.effects.woken);
        let has_delayed_others = refusal.resent_appends > 0 || lane.limit < APPENDS_MAX;
        lane.limit = match id {
            LaneId::Quarantine(_) if refusal.stream.is_some() => lane.limit.div_ceil(2),
            _ => lane.limit.saturating_sub(refusal.resent_appends.div_ceil(2)).max(1),
        };

        // After these two, the fault may lie with the session, such as one of an earlier identity.
        if !matches!(failure.code, ErrorCode::SessionExpired | ErrorCode::Forbidden) {
            self.retire(window, now);
        }

        if let Some(stream) = refusal.stream.filter(|_| id == LaneId::Streams && has_delayed_others)
            && self.make_room_in_quarantine()
        {
            self.lanes.insert(LaneId::Quarantine(stream), Lane::new(1, None));
            self.move_stream(stream, id, LaneId::Quarantine(stream), now);
        }
    }

    fn maybe_end_round(&mut self, stream: u64, now: Instant) {
        let id = LaneId::Quarantine(stream);
        let lane = self.lane(id);
        if lane.has_in_flight() {
            return;
        }

        let round = std::mem::take(&mut lane.round);
        lane.grow(round.div_ceil(4));
        let has_recovered = lane.limit == APPENDS_MAX;
        self.return_session(id);

        if has_recovered {
            self.move_stream(stream, id, LaneId::Streams, now);
            self.lanes.remove(&id);
        }
    }

    /// Moves the queued appends of `stream`, which has none in flight, between two existing lanes.
    fn move_stream(&mut self, stream: u64, from: LaneId, to: LaneId, now: Instant) {
        let source = self.lane(from);
        source.close_batches(now);
        let moved = source.take_queued(|gathered| gathered.target() == Some(stream));

        let destination = self.lane(to);
        destination.progress = Some(now);
        moved.into_iter().for_each(|gathered| destination.adopt(gathered));
        self.update(to);
    }

    /// Returns whether another stream can be quarantined. At the limit, releases an idle one.
    fn make_room_in_quarantine(&mut self) -> bool {
        let mut quarantined = self.lanes.range(QUARANTINES);
        if quarantined.clone().count() < QUARANTINED_MAX {
            return true;
        }

        let Some((&idle, _)) = quarantined.find(|(_, lane)| lane.is_idle()) else { return false };
        self.return_session(idle);
        self.lanes.remove(&idle);
        true
    }

    /// Takes the session from a lane that has nothing in flight.
    fn return_session(&mut self, id: LaneId) {
        let lane = self.lane(id);
        if let Some((window, progress)) = lane.window.take().zip(lane.progress) {
            self.by_session.remove(&window.session());
            self.retire(window, progress);
        }
    }

    fn retire(&mut self, window: Window<Flight>, progress: Instant) {
        let id = window.session();
        if let Some(next_sequence) = window.unused_sequence() {
            self.effects.idle_sessions.push((IdleSession { id, next_sequence }, progress));
        } else if window.is_awaiting() {
            self.retired.insert(id, (window, progress));
        }
    }
}

#[cfg(test)]
mod tests;
