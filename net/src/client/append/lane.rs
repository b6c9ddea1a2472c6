//! A *lane*: a queue of appends, and the window of the session that sends them. No I/O or clock.
//!
//! A node stores a session's appends in order, so a refusal or a timeout ends the window. The
//! appends that no node can store return to the front of the queue, and continue in another
//! session. To limit that cost, the number of appends in flight shrinks by half of the returned
//! ones, and grows by one with each acknowledgement.
//!
//! A lane is shared by independent calls, or has an [`Owner`]. An owned lane fails all later
//! appends with its first failure, so that what is stored is a prefix of what was sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use graven_protocol::append::Ack;
use graven_protocol::window::{APPENDS_MAX, Fate, Window};
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Append;
use super::byte_limit::ByteLimit;
use super::gathered::{Answer, Gathered, Load, OnDrop, Wakers};
use crate::client::calls::progress;

/// How many sessions in a row may turn out to have expired before the appends fail. Under extreme
/// load, new sessions expire at once.
const EXPIRIES_MAX: u32 = 4;
/// An append's deadline grows by one client timeout for each multiple of this size. With the
/// default timeout, that allows for links as slow as 4 Mbit/s.
const BYTES_PER_TIMEOUT: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct Lane {
    queue: VecDeque<Arc<Gathered>>,
    /// The newest queued append of each [target](Gathered::target), which calls may join.
    newest: BTreeMap<Option<u64>, Arc<Gathered>>,
    pub(super) window: Option<Window<Flight>>,
    /// The calls in the queue and in the window.
    pub(super) load: Load,
    /// The number of appends that may be in flight.
    pub(super) limit: usize,
    /// The appends that a quarantined lane has stored in its current round.
    pub(super) round: usize,
    /// The last answer to the lane, or to a call ahead of it; `None` before it has asked for a
    /// session.
    pub(super) progress: Option<Instant>,
    expiries: u32,
    pub(super) owner: Option<Owner>,
    /// Whether a task is obtaining a session. That task also watches the queue's timeout.
    pub(super) awaits_session: bool,
    /// Whether the lane is in the sending task's queue.
    pub(super) is_scheduled: bool,
}

/// An append in a window.
#[derive(Debug)]
pub(super) struct Flight {
    gathered: Arc<Gathered>,
    sent_at: Instant,
    /// The bytes that were in flight with this append.
    bytes_in_flight: usize,
}

/// The state of an appender, or of one conditional append.
#[derive(Debug, Default)]
pub(super) struct Owner {
    /// Notified when calls have been answered.
    pub(super) changed: Arc<Notify>,
    pub(super) stored_calls: u64,
    pub(super) last_ack: Option<Ack>,
    /// The failure of the first append that was not acknowledged.
    pub(super) failure: Option<Failure>,
    /// The failure of a call that has not reached the lane. The earlier calls go on.
    pub(super) unsent: Option<Failure>,
    pub(super) is_finished: bool,
    pub(super) is_dropped: bool,
}

/// What a refusal has done to a lane.
#[derive(Debug, Default)]
pub(super) struct Refusal {
    /// The stream that has caused the refusal, unless the cause concerns all appends.
    pub(super) stream: Option<u64>,
    pub(super) resent_appends: usize,
}

impl Lane {
    pub(super) fn new(limit: usize, owner: Option<Owner>) -> Lane {
        Lane {
            queue: VecDeque::new(),
            newest: BTreeMap::new(),
            window: None,
            load: Load::default(),
            limit,
            round: 0,
            progress: None,
            expiries: 0,
            owner,
            awaits_session: false,
            is_scheduled: false,
        }
    }

    /// Adds a call to the newest queued append of its target, if that takes it.
    pub(super) fn try_join(&mut self, append: &Append, on_drop: OnDrop) -> Option<Answer> {
        let newest = self.newest.get(&append.target()).filter(|_| append.options.is_plain())?;
        let call = newest.try_join(&append.batch)?;
        self.load.add(Load::of(&append.batch));
        Some(Answer::new(newest.clone(), call, on_drop))
    }

    /// Queues a call as a new append.
    pub(super) fn push(&mut self, append: Append, on_drop: OnDrop) -> Answer {
        if self.queue.len() == self.queue.capacity() {
            self.remove_abandoned();
        }

        let gathered = Gathered::new(append, progress());
        if let Some(older) = self.newest.insert(gathered.target(), gathered.clone()) {
            older.close(Instant::now());
        }
        self.adopt(gathered.clone());
        Answer::new(gathered, 0, on_drop)
    }

    /// Queues an append that calls cannot join.
    pub(super) fn adopt(&mut self, gathered: Arc<Gathered>) {
        self.load.add(gathered.load());
        self.queue.push_back(gathered);
    }

    /// Removes the queued appends for which `is_taken` holds.
    pub(super) fn take_queued(&mut self, is_taken: impl Fn(&Gathered) -> bool) -> VecDeque<Arc<Gathered>> {
        let (taken, kept) = std::mem::take(&mut self.queue).into_iter().partition(|gathered| is_taken(gathered));
        self.queue = kept;
        self.newest.retain(|_, gathered| !is_taken(gathered));

        taken.iter().for_each(|gathered: &Arc<Gathered>| self.load.subtract(gathered.load()));
        taken
    }

    pub(super) fn remove_abandoned(&mut self) {
        self.take_queued(Gathered::is_abandoned);
    }

    /// Makes later calls begin new appends.
    pub(super) fn close_batches(&mut self, now: Instant) {
        std::mem::take(&mut self.newest).values().for_each(|gathered| gathered.close(now));
    }

    /// Moves queued appends into the window while that has room.
    pub(super) fn fill_window(&mut self, max_bytes: usize, now: Instant) {
        let Some(window) = &mut self.window else { return };
        while window.room() > 0
            && window.len() < self.limit
            && window.bytes() < max_bytes
            && let Some(gathered) = self.queue.pop_front()
        {
            if self.newest.get(&gathered.target()).is_some_and(|newest| Arc::ptr_eq(newest, &gathered)) {
                self.newest.remove(&gathered.target());
            }
            let Some(batch) = gathered.take_records(now) else {
                self.load.subtract(gathered.load());
                continue;
            };

            let bytes_in_flight = window.bytes() + batch.len_bytes();
            let flight = Flight { gathered: gathered.clone(), sent_at: now, bytes_in_flight };
            window.push(flight, |spec| gathered.encode(batch, spec));
        }
    }

    /// Answers the oldest appends that are acknowledged. Returns their number.
    pub(super) fn deliver(&mut self, byte_limit: &mut ByteLimit, now: Instant, woken: &mut Vec<Wakers>) -> usize {
        let mut appends = 0;
        while let Some((flight, ack)) = self.window.as_mut().and_then(Window::pop_stored) {
            byte_limit.on_ack(flight.bytes_in_flight, now - flight.sent_at);
            self.answer(&flight.gathered, Ok(ack), woken);
            self.progress = Some(now);
            self.expiries = 0;
            appends += 1;
        }
        appends
    }

    /// Handles the permanent `failure` of the oldest append in `window`, the lane's former window.
    pub(super) fn on_failure(
        &mut self,
        window: &mut Window<Flight>,
        failure: &Failure,
        woken: &mut Vec<Wakers>,
    ) -> Refusal {
        let sent_appends = window.len();
        let returned = self.close_window(window, failure, woken);

        let is_first_unknown = returned.len() < sent_appends;
        let is_renewable = failure.code == ErrorCode::SessionExpired && self.expiries < EXPIRIES_MAX;
        self.expiries = if is_renewable { self.expiries + 1 } else { 0 };
        if is_first_unknown || is_renewable {
            self.requeue(returned, woken);
            return Refusal::default();
        }

        let target = returned.first().and_then(|first| first.target());
        let concerns_target = matches!(failure.code, ErrorCode::NotFound | ErrorCode::Closed | ErrorCode::Forbidden);
        let concerns_all =
            matches!(failure.code, ErrorCode::DiskFull | ErrorCode::SessionExpired | ErrorCode::Unavailable);

        let mut resent = Vec::new();
        for (position, gathered) in returned.into_iter().enumerate() {
            let is_concerned = concerns_all || (concerns_target && gathered.target() == target);
            // A tight disk still takes the calls that have only tombstones.
            let may_differ = !is_concerned || (failure.code == ErrorCode::DiskFull && gathered.has_tombstone());

            if position > 0 && !is_concerned {
                resent.push(gathered);
            } else if may_differ && gathered.load().calls > 1 {
                resent.extend(self.split(&gathered, woken));
            } else {
                self.answer(&gathered, Err(refused(failure)), woken);
            }
        }

        let refusal = Refusal { stream: target.filter(|_| !concerns_all), resent_appends: resent.len() };
        self.requeue(resent, woken);
        refusal
    }

    /// Whether the oldest append in the window has made no progress for `timeout`.
    pub(super) fn is_window_overdue(&self, now: Instant, timeout: Duration) -> bool {
        let Some(window) = &self.window else { return false };
        let Some((group, oldest)) = window.appends().next() else { return false };

        // A large append shows no progress until all of it has reached a majority.
        let sent_bytes = if window.may_store_oldest() { group.body().len() } else { 0 };
        let timeout = timeout.saturating_mul(1 + (sent_bytes / BYTES_PER_TIMEOUT) as u32);
        now.duration_since(self.since(&oldest.gathered)) >= timeout
    }

    /// Closes `window`, the lane's former window. The appends that may be stored get `failure`, and
    /// the others return to the queue.
    pub(super) fn give_up(&mut self, mut window: Window<Flight>, failure: &Failure, woken: &mut Vec<Wakers>) {
        let returned = self.close_window(&mut window, failure, woken);
        self.requeue(returned, woken);
    }

    /// Refuses the queued appends that have made no progress for `timeout`.
    pub(super) fn refuse_overdue(
        &mut self,
        now: Instant,
        timeout: Duration,
        failure: impl Fn() -> Failure,
        woken: &mut Vec<Wakers>,
    ) {
        let is_overdue = |gathered: &&Arc<Gathered>| now.duration_since(self.since(gathered)) >= timeout;
        let overdue = self.queue.iter().take_while(is_overdue).count();
        if overdue > 0 {
            self.refuse_first(overdue, &failure(), woken);
        }
    }

    pub(super) fn refuse_queued(&mut self, failure: &Failure, woken: &mut Vec<Wakers>) {
        self.refuse_first(self.queue.len(), failure, woken);
    }

    /// When the timeout of the first queued append has started.
    pub(super) fn queued_since(&self) -> Option<Instant> {
        self.queue.front().map(|first| self.since(first))
    }

    pub(super) fn has_in_flight(&self) -> bool {
        self.window.as_ref().is_some_and(|window| !window.is_empty())
    }

    /// Whether every call is answered or withdrawn.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_in_flight() && self.queue.iter().all(|gathered| gathered.is_abandoned())
    }

    pub(super) fn grow(&mut self, appends: usize) {
        self.limit = APPENDS_MAX.min(self.limit + appends);
    }

    fn since(&self, gathered: &Gathered) -> Instant {
        let since = gathered.since();
        self.progress.map_or(since, |progress| progress.max(since))
    }

    /// Answers the appends in `window` that are or may be stored, and returns the others.
    fn close_window(
        &mut self,
        window: &mut Window<Flight>,
        failure: &Failure,
        woken: &mut Vec<Wakers>,
    ) -> Vec<Arc<Gathered>> {
        let groups = Vec::from_iter(window.appends().map(|(group, _)| group.clone()));
        let mut returned = Vec::new();
        for ((Flight { gathered, .. }, fate), group) in window.close().into_iter().zip(groups) {
            match fate {
                Fate::Stored(ack) => self.answer(&gathered, Ok(ack), woken),
                Fate::Unknown => {
                    self.answer(&gathered, Err(Failure { outcome: Outcome::Unknown, ..failure.clone() }), woken);
                }
                Fate::Refused => {
                    gathered.restore(&group);
                    returned.push(gathered);
                }
            }
        }
        returned
    }

    fn split(&mut self, gathered: &Gathered, woken: &mut Vec<Wakers>) -> Vec<Arc<Gathered>> {
        let (singles, wakers) = gathered.split();
        woken.push(wakers);
        self.load.subtract(gathered.load());
        singles.iter().for_each(|single| self.load.add(single.load()));
        singles
    }

    /// Puts appends from the window ahead of the queued ones.
    fn requeue(&mut self, returned: Vec<Arc<Gathered>>, woken: &mut Vec<Wakers>) {
        returned.into_iter().rev().for_each(|gathered| self.queue.push_front(gathered));
        if let Some(failure) = self.owner.as_ref().and_then(|owner| owner.failure.clone()) {
            self.refuse_queued(&failure, woken);
        }
    }

    /// Refuses the first `count` queued appends. An owned lane refuses all.
    fn refuse_first(&mut self, count: usize, failure: &Failure, woken: &mut Vec<Wakers>) {
        self.close_batches(Instant::now());
        let count = if self.owner.is_some() { self.queue.len() } else { count };
        for gathered in Vec::from_iter(self.queue.drain(..count)) {
            self.answer(&gathered, Err(refused(failure)), woken);
        }
    }

    fn answer(&mut self, gathered: &Gathered, mut answer: Result<Ack, Failure>, woken: &mut Vec<Wakers>) {
        let load = gathered.load();
        self.load.subtract(load);

        if let Some(owner) = &mut self.owner {
            match (&answer, &owner.failure) {
                (Ok(ack), None) => {
                    owner.stored_calls += load.calls as u64;
                    owner.last_ack = gathered.last_share(*ack);
                }
                (Err(failure), None) => owner.failure = Some(failure.clone()),
                (Err(Failure { outcome: Outcome::Refused, .. }), Some(first)) => answer = Err(refused_behind(first)),
                (_, Some(_)) => {}
            }
            owner.changed.notify_waiters();
        }
        woken.push(gathered.answer(answer));
    }
}

/// `failure`, for an append that is not stored.
pub(super) fn refused(failure: &Failure) -> Failure {
    Failure { outcome: Outcome::Refused, ..failure.clone() }
}

/// The failure of a call whose lane was closed by `first`, the failure of another call.
pub(super) fn refused_behind(first: &Failure) -> Failure {
    let message = format!("this batch is not stored, because another send has closed the appender: {}", first.message);
    Failure { message, ..refused(first) }
}
