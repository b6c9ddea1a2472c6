//! The append sessions that are in use, as the task that [sends](super::stream) them sees them.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_protocol::Failure;
use graven_protocol::append::{Ack, Rejection};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::Call;
use super::merged::Room;
use super::session::{Leftovers, Session, Verdict};
use crate::client::connection::pool::ConnectionPool;
use crate::client::session_pool::{Priority, SessionPool};
use crate::framing::chunk_writer::ChunkBuffer;
use crate::lock::lock;

/// A client's sessions by id, and the queues through which its background task serves them.
#[derive(Debug)]
pub(crate) struct Sessions {
    pool: Arc<ConnectionPool>,
    pub(crate) idle: Arc<SessionPool>,
    pub(super) window_bytes: usize,
    by_id: Mutex<HashMap<u64, Arc<Session>>>,
    /// The sessions that have unsent appends, served round-robin.
    unsent: Mutex<VecDeque<Arc<Session>>>,
    /// Wakes the sending task when a session has unsent appends.
    pub(super) work: Notify,
    /// Makes the sending task open the append stream, although no session has unsent appends.
    pub(super) is_expected: AtomicBool,
    /// Whether the append stream is open, or is being replaced without a failure.
    is_open: AtomicBool,
    has_opened: Notify,
    /// Wakes the task that checks timeouts, which sleeps while no append is in flight.
    pub(super) in_flight: Notify,
    /// Sessions that wait for a new id: see [`Verdict::Renew`].
    expired: Mutex<Vec<Arc<Session>>>,
    has_expired: Notify,
}

impl Sessions {
    pub(crate) fn new(pool: Arc<ConnectionPool>, window_bytes: usize) -> Arc<Sessions> {
        Arc::new(Sessions {
            idle: SessionPool::new(pool.clone()),
            pool,
            window_bytes,
            by_id: Mutex::default(),
            unsent: Mutex::default(),
            work: Notify::new(),
            is_expected: AtomicBool::new(false),
            is_open: AtomicBool::new(false),
            has_opened: Notify::new(),
            in_flight: Notify::new(),
            expired: Mutex::default(),
            has_expired: Notify::new(),
        })
    }

    /// Opens a session for an appender.
    pub(crate) async fn open(&self) -> Result<Arc<Session>, Failure> {
        self.expect_appends();
        self.add(Session::new(self.pool.open_session().await?, self.window_bytes))
    }

    /// Takes a session from the pool, for at first `window` calls in flight.
    pub(crate) async fn borrow(&self, priority: Priority, window: usize) -> Result<Arc<Session>, Failure> {
        if !self.is_stream_open() {
            self.expect_appends();
        }
        self.add(Session::borrowed(self.idle.take(priority).await?, self.window_bytes, window))
    }

    fn add(&self, session: Session) -> Result<Arc<Session>, Failure> {
        let session = Arc::new(session);
        let mut sessions = lock(&self.by_id);
        if sessions.len() == sessions.capacity() {
            sessions.retain(|_, session| !session.is_over());
        }
        sessions.insert(session.id(), session.clone());
        drop(sessions);

        // If the runtime ends after this check, it fails all sessions that were added.
        self.pool.runtime.check().map(|()| session)
    }

    /// Returns a borrowed session that has ended. It reaches the pool once all its attempts are
    /// answered.
    pub(crate) fn give_back(&self, session: &Session) -> Leftovers {
        let leftovers = session.take_leftovers();
        session.finish();
        self.maybe_recycle(&mut lock(&self.by_id), session);
        leftovers
    }

    fn maybe_recycle(&self, by_id: &mut HashMap<u64, Arc<Session>>, session: &Session) {
        if let Some(idle) = session.maybe_end_loan() {
            by_id.remove(&idle.id);
            self.idle.put(idle, session.progress());
        }
    }

    /// Moves the records and the waiter of `call` into the window of `session`. Returns `false` if
    /// the window is full, or the session has ended.
    pub(crate) fn try_send(&self, session: &Arc<Session>, call: &mut Call) -> bool {
        let Some(must_announce) = session.try_push_call(call) else { return false };
        if must_announce {
            self.announce(session);
        }
        true
    }

    /// Like [`Sessions::try_send`], for the result of `merge`: see [`Session::try_push_merged`].
    pub(crate) fn try_send_merged(&self, session: &Arc<Session>, merge: impl FnOnce(Room) -> Option<Call>) -> bool {
        let Some(must_announce) = session.try_push_merged(merge) else { return false };
        if must_announce {
            self.announce(session);
        }
        true
    }

    /// Queues a session that has unsent appends, and wakes both the sending task and the task that
    /// checks timeouts.
    pub(crate) fn announce(&self, session: &Arc<Session>) {
        lock(&self.unsent).push_back(session.clone());
        self.work.notify_one();
        self.in_flight.notify_one();
    }

    pub(super) fn expect_appends(&self) {
        self.is_expected.store(true, Ordering::Relaxed);
        self.work.notify_one();
    }

    pub(crate) fn is_stream_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Waits for the append stream, until the deadline of the current call.
    pub(crate) async fn stream_opened(&self) -> Result<(), Failure> {
        loop {
            let opened = self.has_opened.notified();
            if self.is_stream_open() {
                return Ok(());
            }
            if let Some(failure) = self.pool.fatal_leader_failure() {
                return Err(failure);
            }
            self.pool.check_deadline()?;

            self.expect_appends();
            let _ = timeout_at(self.pool.deadline().min(Instant::now() + REOPEN_INTERVAL), opened).await;
        }
    }

    pub(super) fn on_stream_opened(&self) {
        self.is_open.store(true, Ordering::Release);
        self.has_opened.notify_waiters();
    }

    pub(super) fn on_stream_lost(&self) {
        self.is_open.store(false, Ordering::Release);
    }

    /// Fills `out` with about [`WRITE_BYTES`] of unsent appends, taken from the sessions in
    /// round-robin order.
    pub(super) fn collect(&self, out: &mut ChunkBuffer) {
        let mut budget = WRITE_BYTES;
        while budget > 0 {
            let Some(session) = lock(&self.unsent).pop_front() else { return };
            if session.take_unsent(&mut budget, out) {
                lock(&self.unsent).push_back(session);
            }
        }
    }

    /// Passes an answer to its session. An answer for a session that was dropped is ignored.
    pub(super) fn on_answer(&self, id: u64, sequence: u64, result: Result<Ack, Rejection>) -> Verdict {
        let mut by_id = lock(&self.by_id);
        let Some(session) = by_id.get(&id) else { return Verdict::Continue };

        let verdict = session.on_answer(sequence, result);
        match verdict {
            Verdict::Renew => self.queue_renewal(session),
            Verdict::Expired => self.idle.on_expiry(),
            Verdict::Ended => {
                let session = session.clone();
                self.maybe_recycle(&mut by_id, &session);
            }
            Verdict::Continue | Verdict::NotLeader(_) | Verdict::Resend => {}
        }
        verdict
    }

    /// Marks all unanswered appends as unsent, so that they are resent on the next stream.
    pub(super) fn rewind(&self) {
        let mut ready = lock(&self.unsent);
        ready.clear();
        ready.extend(lock(&self.by_id).values().filter(|session| session.rewind()).cloned());
    }

    pub(super) fn queue_renewal(&self, session: &Arc<Session>) {
        lock(&self.expired).push(session.clone());
        self.has_expired.notify_one();
    }

    /// Waits for a session that needs a new id.
    pub(super) async fn next_expired(&self) -> Arc<Session> {
        loop {
            if let Some(session) = lock(&self.expired).pop() {
                return session;
            }
            self.has_expired.notified().await;
        }
    }

    pub(super) fn renew(&self, session: &Arc<Session>, id: u64) {
        let mut sessions = lock(&self.by_id);
        sessions.remove(&session.id());
        session.renew(id);
        sessions.insert(id, session.clone());
        drop(sessions);
        self.announce(session);
    }

    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        lock(&self.by_id).values().cloned().collect()
    }

    pub(super) fn abort(&self, failure: &Failure) {
        self.all().into_iter().for_each(|session| session.abort(failure.clone()));
    }

    /// Whether an append was written to the current stream and is not answered yet.
    pub(super) fn has_sent(&self) -> bool {
        lock(&self.by_id).values().any(|session| session.has_sent())
    }

    pub(super) fn has_work(&self) -> bool {
        !lock(&self.unsent).is_empty()
    }

    /// Whether every append has its answer.
    pub(crate) fn is_idle(&self) -> bool {
        lock(&self.by_id).values().all(|session| session.is_idle())
    }
}

/// Bytes of appends per write to the stream: small enough to be fair between sessions, and large
/// enough to fill the flow-control window in a few writes.
const WRITE_BYTES: usize = 256 << 10;
/// How often a waiting call repeats its request for the append stream, which the sending task
/// drops while no leader is known.
const REOPEN_INTERVAL: Duration = Duration::from_millis(50);
