//! The unconditional appends of all callers, pipelined in one session.
//!
//! An append lines up when its future is first polled. If nothing is ahead of it and the session's
//! window has room, it enters the window at once. Otherwise the lane's task admits it later,
//! whether or not its caller still polls. The queue has one entry for each waiting call; that of a
//! cancelled call is discarded when it reaches the front.

use std::sync::{Arc, Mutex};

use graven_protocol::Failure;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::session::{Conditions, Session, Waiter};
use super::{Answer, Append};
use crate::client::Inner;
use crate::client::calls::{as_call, note_progress, progress};
use crate::lock::lock;

#[derive(Debug, Default)]
pub(crate) struct Lane(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    session: Option<Arc<Session>>,
    /// Set while the lane's task runs.
    queue: Option<mpsc::UnboundedSender<Queued>>,
}

#[derive(Debug)]
struct Queued {
    append: Append,
    waiter: Option<Waiter>,
    since: Instant,
}

impl Lane {
    pub(crate) fn submit(self: &Arc<Lane>, inner: &Arc<Inner>, mut append: Append) -> Result<Answer, Failure> {
        inner.pool.runtime.check()?;
        let (waiter, answer) = oneshot::channel();
        let mut waiter = Some(waiter);
        let conditions = Conditions::of(append.options, append.stream.as_ref());

        let mut state = lock(&self.0);
        if let State { session: Some(session), queue: None } = &*state
            && inner.is_meta_allowed(&append.batch, conditions)
            && let Ok(Some(must_announce)) = session.try_push(&mut append.batch, conditions, &mut waiter)
        {
            if must_announce {
                inner.sessions.announce(session);
            }
            return Ok(answer);
        }

        let queue = state.queue.get_or_insert_with(|| {
            let (queue, queued) = mpsc::unbounded_channel();
            inner.pool.runtime.spawn(self.clone().admit_all(inner.clone(), queued));
            queue
        });
        // If the task has vanished, the waiter is dropped, which fails the call.
        let _ = queue.send(Queued { append, waiter, since: progress() });
        Ok(answer)
    }

    /// The lane's task. It ends when the queue is empty.
    async fn admit_all(self: Arc<Lane>, inner: Arc<Inner>, mut queue: mpsc::UnboundedReceiver<Queued>) {
        while let Some(Queued { append, mut waiter, since }) = self.pop(&mut queue) {
            let is_cancelled = waiter.as_ref().is_none_or(Waiter::is_closed);
            if !is_cancelled
                && let Err(failure) = as_call(since, self.admit(&inner, append, &mut waiter)).await
                && let Some(waiter) = waiter
            {
                let _ = waiter.send(Err(failure));
            }
        }
    }

    fn pop(&self, queue: &mut mpsc::UnboundedReceiver<Queued>) -> Option<Queued> {
        let mut state = lock(&self.0);
        queue.try_recv().inspect_err(|_| state.queue = None).ok()
    }

    /// Waits for room in the session, and replaces a session that has failed.
    async fn admit(&self, inner: &Inner, mut append: Append, waiter: &mut Option<Waiter>) -> Result<(), Failure> {
        let conditions = Conditions::of(append.options, append.stream.as_ref());
        loop {
            let session = lock(&self.0).session.clone();
            if let Some(session) = session {
                note_progress(session.progress());
                inner.pool.check_deadline()?;
                inner.check_meta(&append.batch, conditions).await?;
                if let Ok(must_announce) = session.push(&mut append.batch, conditions, waiter).await {
                    if must_announce {
                        inner.sessions.announce(&session);
                    }
                    return Ok(());
                }

                note_progress(session.progress());
                inner.sessions.remove(&session);
            }

            let opened = inner.open_session().await?;
            lock(&self.0).session = Some(opened);
        }
    }
}
