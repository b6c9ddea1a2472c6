//! The unconditional appends of all callers, pipelined in shared sessions.
//!
//! A *lane* is a queue of appends and the session that sends them. The log has one, and all streams
//! share another. An append lines up when its future is first polled. It enters the session's
//! window at once if nothing is ahead of it, the window has room and the append stream is open.
//! Otherwise the lane's task admits it later, whether or not its caller still polls. From then on
//! it counts as sent. Before that, dropping its [`Ticket`] removes it. Appends that have waited
//! behind a full window are [merged](super::merged) when they are admitted.
//!
//! A node stores a session's appends in order, so a refusal makes the lane resend all appends
//! behind the refused one. Two rules limit that cost:
//!
//! - The window shrinks by half of the resent appends, and grows by one with each acknowledgement.
//! - The refused stream is *quarantined*: it gets a lane of its own, which starts with one append
//!   in flight. That window grows by at most a quarter with each round, and halves with each
//!   refusal. The stream returns to the shared lane when the window has its full size.
//!
//! A quarantine gives up the order between that stream's appends and the others. So a refusal that
//! delays no other append causes none.

mod backlog;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use graven_protocol::Failure;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::backlog::Backlog;
use super::Call;
use super::session::{Leftovers, Load, Session, WINDOW_GROUPS};
use super::sessions::Sessions;
use crate::client::calls::as_call;
use crate::client::connection::pool::ConnectionPool;
use crate::client::session_pool::Priority;
use crate::lock::lock;

/// Maximum number of quarantined streams, and so of their sessions. Further streams with refusals
/// stay in the shared lane.
const QUARANTINED_MAX: usize = 64;
const QUARANTINES: RangeInclusive<LaneId> = LaneId::Quarantine(0)..=LaneId::Quarantine(u64::MAX);

/// All lanes of a client.
#[derive(Debug)]
pub(crate) struct Lanes {
    pool: Arc<ConnectionPool>,
    sessions: Arc<Sessions>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    lanes: BTreeMap<LaneId, Lane>,
    next_ticket: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LaneId {
    Log,
    Streams,
    /// The lane of one stream, by the `fence` field of its appends.
    Quarantine(u64),
}

#[derive(Debug)]
struct Lane {
    backlog: Backlog,
    session: Option<Arc<Session>>,
    /// The number of appends that the next session may have in flight at first.
    window: usize,
    /// The last answer to one of the lane's earlier sessions.
    progress: Option<Instant>,
    /// Wakes the lane's task, which runs while the lane has a backlog or a session.
    task: Option<Arc<Notify>>,
}

/// The place of a queued append. Dropping it withdraws the append, unless that was sent.
#[derive(Debug)]
pub(crate) struct Ticket {
    lanes: Arc<Lanes>,
    stream: Option<u64>,
    number: u64,
    is_answered: bool,
}

/// What a lane's task does next.
enum Step {
    Continue,
    End,
    /// Waits for a new append, or for the end of the session.
    Idle(Arc<Session>, Arc<Notify>),
    AwaitRoom(Arc<Session>),
    /// Obtains what the first append lacks. Its timeout counts from `since`.
    Obtain {
        need: Need,
        first: u64,
        since: Instant,
    },
}

enum Need {
    Session { window: usize },
    Stream(Arc<Session>),
}

impl Lanes {
    pub(crate) fn new(pool: Arc<ConnectionPool>, sessions: Arc<Sessions>) -> Arc<Lanes> {
        Arc::new(Lanes { pool, sessions, state: Mutex::default() })
    }

    /// Sends or queues an append. Returns a ticket unless it counts as sent.
    pub(crate) fn submit(self: &Arc<Self>, mut call: Call) -> Result<Option<Ticket>, Failure> {
        // Checked under the lock, so that no append is queued after `abort`.
        let mut state = lock(&self.state);
        self.pool.runtime.check()?;

        let stream = call.stream();
        let id = state.lane_of(stream);
        if let Some(Lane { backlog, session: Some(session), .. }) = state.lanes.get(&id)
            && backlog.is_empty()
            && self.sessions.is_stream_open()
            && self.sessions.try_send(session, &mut call)
        {
            return Ok(None);
        }

        let number = state.take_ticket();
        let is_admitted =
            self.sessions.is_stream_open() && state.fits_full_window(id, &call, self.sessions.window_bytes);
        let lane = state.lane(id);
        let mut ticket = None;
        if is_admitted {
            lane.backlog.push_admitted(number, call);
        } else {
            lane.backlog.push_waiting(number, call);
            ticket = Some(Ticket { lanes: self.clone(), stream, number, is_answered: false });
        }

        self.wake(&mut state, id);
        Ok(ticket)
    }

    /// Whether no lane has an append that is queued or unanswered.
    pub(crate) fn is_idle(&self) -> bool {
        let is_idle = |lane: &Lane| lane.backlog.is_empty() && lane.session.as_deref().is_none_or(Session::is_idle);
        lock(&self.state).lanes.values().all(is_idle)
    }

    /// Fails all queued appends.
    pub(crate) fn abort(&self, failure: &Failure) {
        let lanes = std::mem::take(&mut lock(&self.state).lanes);
        for mut lane in lanes.into_values() {
            while let Some(call) = lane.backlog.pop() {
                call.fail(failure.clone());
            }
        }
    }

    fn wake(self: &Arc<Self>, state: &mut State, id: LaneId) {
        let lane = state.lane(id);
        match &lane.task {
            Some(task) => task.notify_one(),
            None => {
                lane.task = Some(Arc::default());
                self.pool.runtime.spawn(self.clone().serve(id));
            }
        }
    }

    /// The task of one lane.
    async fn serve(self: Arc<Self>, id: LaneId) {
        loop {
            match self.next_step(id) {
                Step::Continue => {}
                Step::End => return,
                Step::Idle(session, work) => tokio::select! {
                    () = work.notified() => {}
                    () = session.ended() => {}
                },
                Step::AwaitRoom(session) => session.room_changed().await,
                Step::Obtain { need, first, since } => {
                    if let Err(failure) = as_call(since, self.obtain(id, need)).await {
                        self.refuse(id, first, failure);
                    }
                }
            }
        }
    }

    /// Admits the lane's first append if that is possible, or says what to wait for.
    fn next_step(self: &Arc<Self>, id: LaneId) -> Step {
        let mut state = lock(&self.state);
        let ended = state.lanes.get_mut(&id).and_then(|lane| lane.session.take_if(|session| session.has_ended()));
        if let Some(session) = ended {
            self.requeue(&mut state, id, self.sessions.give_back(&session));
        }

        let Some(lane) = state.lanes.get_mut(&id) else { return Step::End };
        let step = self.admit_first(lane);
        match (&step, id) {
            (Step::End, _) => lane.task = None,
            // A quarantined stream returns its session after each round, so that the others get
            // their turn while sessions are scarce.
            (Step::Idle(session, _) | Step::AwaitRoom(session), LaneId::Quarantine(_)) => session.finish(),
            _ => {}
        }
        step
    }

    fn admit_first(&self, lane: &mut Lane) -> Step {
        let Some((first, call)) = lane.backlog.first() else {
            return match (&lane.session, &lane.task) {
                (Some(session), Some(work)) => Step::Idle(session.clone(), work.clone()),
                _ => Step::End,
            };
        };

        let answered = lane.progress.max(lane.session.as_deref().map(Session::progress));
        let since = answered.unwrap_or(call.since).max(call.since);
        if since.elapsed() >= self.pool.timeout {
            if let Some(call) = lane.backlog.pop() {
                call.fail(self.pool.timed_out(false));
            }
            return Step::Continue;
        }

        let need = match &lane.session {
            None => Need::Session { window: lane.window },
            Some(session) if !self.sessions.is_stream_open() => Need::Stream(session.clone()),
            Some(session) => return self.send_first(&mut lane.backlog, session),
        };
        lane.backlog.on_interruption();
        Step::Obtain { need, first, since }
    }

    fn send_first(&self, backlog: &mut Backlog, session: &Arc<Session>) -> Step {
        if self.sessions.try_send_merged(session, |room| backlog.pop_merged(room)) {
            return Step::Continue;
        }
        if backlog.first().is_some_and(|(_, call)| self.sessions.try_send(session, call)) {
            backlog.pop();
            return Step::Continue;
        }

        backlog.on_full_window();
        Step::AwaitRoom(session.clone())
    }

    async fn obtain(&self, id: LaneId, need: Need) -> Result<(), Failure> {
        match need {
            Need::Session { window } => {
                let priority = if matches!(id, LaneId::Quarantine(_)) { Priority::Last } else { Priority::First };
                let session = self.sessions.borrow(priority, window).await?;
                if let Some(lane) = lock(&self.state).lanes.get_mut(&id) {
                    lane.session = Some(session);
                }
                Ok(())
            }
            Need::Stream(session) => tokio::select! {
                opened = self.sessions.stream_opened() => opened,
                () = session.ended() => Ok(()),
            },
        }
    }

    /// Fails the lane's first append, unless the one with the number `ticket` was withdrawn.
    fn refuse(&self, id: LaneId, ticket: u64, failure: Failure) {
        let mut state = lock(&self.state);
        if let Some(lane) = state.lanes.get_mut(&id)
            && lane.backlog.first().is_some_and(|(first, _)| first == ticket)
            && let Some(call) = lane.backlog.pop()
        {
            call.fail(failure);
        }
    }

    /// Takes back the appends of a session that has ended, and begins or ends a quarantine.
    fn requeue(self: &Arc<Self>, state: &mut State, id: LaneId, leftovers: Leftovers) {
        let has_delayed_others = !leftovers.calls.is_empty() || leftovers.window < WINDOW_GROUPS;
        for call in leftovers.calls.into_iter().rev() {
            let number = state.take_ticket();
            state.lane(id).backlog.push_resend(number, call);
        }
        let lane = state.lane(id);
        lane.window = match id {
            LaneId::Quarantine(_) if leftovers.refused_stream.is_some() => lane.window.div_ceil(2),
            LaneId::Quarantine(_) => leftovers.window.min(lane.window + lane.window.div_ceil(4)),
            LaneId::Log | LaneId::Streams => leftovers.window,
        };
        lane.progress = lane.progress.max(Some(leftovers.progress));

        let (stream, target) = match (id, leftovers.refused_stream) {
            (LaneId::Streams, Some(stream)) if has_delayed_others => (stream, LaneId::Quarantine(stream)),
            (LaneId::Quarantine(stream), None) if lane.window == WINDOW_GROUPS => (stream, LaneId::Streams),
            _ => return,
        };
        if target != LaneId::Streams && !state.make_room_in_quarantine() {
            return;
        }

        let moved = state.lane(id).backlog.take_stream(stream);
        if target == LaneId::Streams {
            state.lanes.remove(&id);
        }

        let lane = state.lane(target);
        lane.backlog.merge(moved);
        lane.progress = lane.progress.max(Some(leftovers.progress));
        self.wake(state, target);
    }
}

impl State {
    /// Whether only an earlier refusal or expiry keeps `call` from being sent at once. Another
    /// call's fate must not decide whether dropping this one withdraws it. All quarantined streams
    /// share one such window, which bounds the records of cancelled calls.
    fn fits_full_window(&self, id: LaneId, call: &Call, window_bytes: usize) -> bool {
        let has_sent = |lane: &Lane| lane.session.is_some() || lane.progress.is_some();
        if !self.lanes.get(&id).is_some_and(|lane| has_sent(lane) && !lane.backlog.has_waiting()) {
            return false;
        }

        let sharing = if let LaneId::Quarantine(_) = id { QUARANTINES } else { id..=id };
        let mut load = Load::default();
        for (_, lane) in self.lanes.range(sharing) {
            let in_flight = lane.session.as_deref().map(Session::load).unwrap_or_default();
            load = lane.backlog.admitted().fold(load.plus(in_flight), |load, call| load.with(&call.append.batch));
        }
        load.has_room(&call.append.batch, WINDOW_GROUPS, window_bytes)
    }

    fn lane_of(&self, stream: Option<u64>) -> LaneId {
        match stream {
            None => LaneId::Log,
            Some(stream) if self.lanes.contains_key(&LaneId::Quarantine(stream)) => LaneId::Quarantine(stream),
            Some(_) => LaneId::Streams,
        }
    }

    /// The lane with this id, which is created if necessary.
    fn lane(&mut self, id: LaneId) -> &mut Lane {
        let window = if matches!(id, LaneId::Quarantine(_)) { 1 } else { WINDOW_GROUPS };
        let new = || Lane { backlog: Backlog::default(), session: None, window, progress: None, task: None };
        self.lanes.entry(id).or_insert_with(new)
    }

    fn take_ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket
    }

    /// Returns whether another stream can be quarantined. At the limit, releases an idle one.
    fn make_room_in_quarantine(&mut self) -> bool {
        let mut quarantined = self.lanes.range(QUARANTINES);
        if quarantined.clone().count() < QUARANTINED_MAX {
            return true;
        }

        let Some((&idle, _)) = quarantined.find(|(_, lane)| lane.task.is_none()) else { return false };
        self.lanes.remove(&idle);
        true
    }
}

impl Ticket {
    /// Notes that there is nothing to withdraw, which saves taking the lock of all lanes.
    pub(super) fn on_answer(&mut self) {
        self.is_answered = true;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }

        let mut state = lock(&self.lanes.state);
        let id = state.lane_of(self.stream);
        if let Some(lane) = state.lanes.get_mut(&id) {
            lane.backlog.withdraw(self.number);
        }
    }
}
