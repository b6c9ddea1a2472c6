//! The client's idle append sessions, which appends and transactions borrow.
//!
//! Sessions are scarce: all clients of one name may open 1,536 at once, and then 64 a second. So a
//! client opens one at a time, and a waiting call takes the first one that is opened or returned.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use graven_protocol::{ErrorCode, Failure, Outcome, Request, Response};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout_at};

use super::calls::runtime::vanished;
use super::calls::{as_call, note_progress, progress};
use super::connection::pool::ConnectionPool;
use super::unexpected;
use crate::lock::lock;

/// Maximum number of idle sessions: more than the client's lanes, conditional appends and
/// transactions use at once. Each appender adds one at its end.
const IDLE_MAX: usize = 256;

/// The sessions without a write in flight, and the calls that wait for one. Each borrower limits
/// its own calls, which bounds their list.
#[derive(Debug)]
pub(crate) struct SessionPool {
    connections: Arc<ConnectionPool>,
    state: Mutex<State>,
    /// Held while a session is being opened.
    opening: Arc<AsyncMutex<()>>,
}

#[derive(Debug)]
struct State {
    idle: Vec<IdleSession>,
    waiters: VecDeque<oneshot::Sender<IdleSession>>,
    /// The time of the latest answer in any session that was opened or returned.
    progress: Instant,
}

/// A session in which no delayed write can take `next_sequence`, or a later number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IdleSession {
    pub(crate) id: u64,
    pub(crate) next_sequence: u64,
}

impl IdleSession {
    pub(crate) fn after_one_write(self) -> IdleSession {
        IdleSession { next_sequence: self.next_sequence + 1, ..self }
    }
}

/// A waiter's claim on a session. A waiter that is cancelled after it got a session passes it on.
struct Claim<'a> {
    pool: &'a SessionPool,
    receiver: oneshot::Receiver<IdleSession>,
}

/// A borrower's place among the waiters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// For a session that many calls will share.
    First,
    Last,
}

impl SessionPool {
    pub(crate) fn new(connections: Arc<ConnectionPool>) -> Arc<SessionPool> {
        let state = State { idle: Vec::new(), waiters: VecDeque::new(), progress: Instant::now() };
        Arc::new(SessionPool { connections, state: Mutex::new(state), opening: Arc::default() })
    }

    /// Waits for a session, until the deadline of the current call. A failure is always *refused*.
    pub(crate) async fn take(self: &Arc<Self>, priority: Priority) -> Result<IdleSession, Failure> {
        let mut claim = {
            let mut state = lock(&self.state);
            if let Some(session) = state.idle.pop() {
                return Ok(session);
            }

            let (waiter, receiver) = oneshot::channel();
            state.waiters.retain(|waiter| !waiter.is_closed());
            match priority {
                Priority::First => state.waiters.push_front(waiter),
                Priority::Last => state.waiters.push_back(waiter),
            }
            Claim { pool: self, receiver }
        };

        loop {
            let opened = tokio::select! {
                biased;
                Ok(session) = &mut claim.receiver => {
                    note_progress(lock(&self.state).progress);
                    return Ok(session);
                }
                opened = self.open_in_turn() => opened,
            };

            note_progress(lock(&self.state).progress);
            if let Err(failure) = opened
                && !self.may_retry(&failure)
            {
                return Err(failure);
            }
        }
    }

    /// Hands `session` to the first waiter, or keeps it. The timeouts of all waiters then count
    /// from the session's last `progress`.
    pub(crate) fn put(&self, session: IdleSession, progress: Instant) {
        let mut state = lock(&self.state);
        state.progress = state.progress.max(progress);

        while let Some(waiter) = state.waiters.pop_front() {
            if waiter.send(session).is_ok() {
                return;
            }
        }
        if state.idle.len() == IDLE_MAX {
            state.idle.remove(0);
        }
        state.idle.push(session);
    }

    /// Forgets the idle sessions after a borrowed one has expired. They were unused for even
    /// longer, so they have probably expired too.
    pub(crate) fn on_expiry(&self) {
        lock(&self.state).idle.clear();
    }

    fn may_retry(&self, failure: &Failure) -> bool {
        matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout)
            && self.connections.fatal_leader_failure().is_none()
            && Instant::now() < self.connections.deadline()
    }

    /// Opens one session for the first waiter. The request runs in a task of its own, so that its
    /// session is not lost if this caller gets another one first.
    async fn open_in_turn(self: &Arc<Self>) -> Result<(), Failure> {
        let guard = timeout_at(self.connections.deadline(), self.opening.clone().lock_owned()).await;
        let guard = guard.map_err(|_| self.connections.timed_out(false))?;

        let opening = self.connections.runtime.spawn(as_call(progress(), self.clone().open(guard)));
        opening.await.unwrap_or_else(|_| Err(vanished(Outcome::Refused)))
    }

    async fn open(self: Arc<Self>, _turn: OwnedMutexGuard<()>) -> Result<(), Failure> {
        let id = self.connections.open_session().await?;
        self.put(IdleSession { id, next_sequence: 1 }, Instant::now());
        Ok(())
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(session) = self.receiver.try_recv() {
            self.pool.put(session, progress());
        }
    }
}

impl ConnectionPool {
    /// Opens a session, and returns its id. A failure is *refused*: the session may have been
    /// opened, but nothing was written in it.
    pub(crate) async fn open_session(self: &Arc<Self>) -> Result<u64, Failure> {
        let failure = match self.ask_leader(&Request::OpenSession).await {
            Ok(Response::SessionOpened { session }) => return Ok(session),
            Ok(other) => unexpected(&other),
            Err(failure) => failure,
        };
        Err(Failure { outcome: Outcome::Refused, ..failure })
    }
}
