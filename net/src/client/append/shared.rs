//! The [`Lanes`] of a client behind their lock, as callers and the sending task share them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use graven_protocol::{ErrorCode, Failure};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Append;
use super::gathered::Answer;
use super::lanes::{Effects, LaneId, Lanes};
use crate::client::calls::{as_call, progress};
use crate::client::connection::pool::ConnectionPool;
use crate::client::session_pool::{Priority, SessionPool};
use crate::lock::lock;

/// All unanswered appends of a client.
#[derive(Debug)]
pub(crate) struct Appends {
    pub(super) pool: Arc<ConnectionPool>,
    pub(crate) sessions: Arc<SessionPool>,
    lanes: Mutex<Lanes>,
    /// Wakes the sending task.
    pub(super) work: Notify,
    /// Wakes the task that checks timeouts, which sleeps while all lanes are idle.
    pub(super) unanswered: Notify,
    /// Makes the sending task open the append stream, although there is nothing to send.
    pub(super) is_expected: AtomicBool,
}

impl Appends {
    pub(crate) fn new(pool: Arc<ConnectionPool>, window_bytes: usize) -> Arc<Appends> {
        Arc::new(Appends {
            sessions: SessionPool::new(pool.clone()),
            lanes: Mutex::new(Lanes::new(window_bytes, pool.timeout)),
            pool,
            work: Notify::new(),
            unanswered: Notify::new(),
            is_expected: AtomicBool::new(false),
        })
    }

    /// Lines up a plain append. It is sent whether or not the caller polls the answer.
    pub(crate) fn submit(self: &Arc<Self>, append: Append) -> Result<Answer, Failure> {
        // Checked under the lock, so that no append is queued after the last abort.
        self.change(|lanes| self.pool.runtime.check().map(|()| lanes.submit(append)))
    }

    /// Whether every call is answered or withdrawn.
    pub(crate) fn is_idle(&self) -> bool {
        self.lanes().is_idle()
    }

    /// Opens the append stream now, so that it is ready when a session is.
    pub(super) fn expect_appends(&self) {
        self.is_expected.store(true, Ordering::Relaxed);
        self.work.notify_one();
    }

    /// The lanes, for calls that leave no effects.
    pub(super) fn lanes(&self) -> MutexGuard<'_, Lanes> {
        lock(&self.lanes)
    }

    /// Changes the lanes, and then carries out the effects.
    pub(super) fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut Lanes) -> T) -> T {
        let mut lanes = self.lanes();
        let result = change(&mut lanes);
        if !lanes.effects.is_empty() {
            let effects = std::mem::take(&mut lanes.effects);
            drop(lanes);
            self.carry_out(effects);
        }
        result
    }

    fn carry_out(self: &Arc<Self>, effects: Effects) {
        if effects.has_expired {
            self.sessions.on_expiry();
        }
        for (session, progress) in effects.idle_sessions {
            self.sessions.put(session, progress);
        }
        for (id, since) in effects.lacking_sessions {
            self.obtain_session(id, since);
        }

        if effects.has_work {
            self.work.notify_one();
            self.unanswered.notify_one();
        }
        effects.woken.into_iter().flatten().flatten().for_each(Waker::wake);
    }

    fn obtain_session(self: &Arc<Self>, id: LaneId, since: Instant) {
        let priority = if matches!(id, LaneId::Log | LaneId::Streams) { Priority::First } else { Priority::Last };
        let appends = self.clone();
        let obtain = async move {
            match appends.sessions.take(priority).await {
                Ok(session) => appends.change(|lanes| lanes.on_session(id, session, progress())),
                Err(failure) => {
                    let is_outage = matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout)
                        && appends.pool.fatal_leader_failure().is_none();
                    appends.change(|lanes| lanes.on_no_session(id, &failure, is_outage.then(progress)));
                }
            }
        };
        self.pool.runtime.spawn(as_call(since, obtain));
    }
}
