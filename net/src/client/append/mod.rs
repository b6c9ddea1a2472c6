//! [`Client::append`] and its variants. All clones of a client share their append sessions.

pub(crate) mod appender;
pub(crate) mod batch;
pub(crate) mod scheduled;
pub(crate) mod session;
pub(crate) mod stream;
pub(crate) mod topic_writer;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use graven_protocol::append::Ack;
use graven_protocol::record_meta::{LARGE_META_LEVEL, check_large_meta};
use graven_protocol::{ErrorCode, Failure, Outcome, Request, Response};
use tokio::sync::{Mutex as AsyncMutex, oneshot};
use tokio::time::Instant;

use self::batch::{Batch, IntoBatch};
use self::session::{Conditions, Session, Waiter, is_log_condition};
use super::streams::StreamMark;
use super::{AppendError, Appender, Client, Inner, unexpected};

/// Conditions under which the leader accepts an append. The default sets no conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendOptions {
    /// Append only if the first record gets this offset. Otherwise the append fails with `conflict`
    /// and the detail `next_offset`.
    pub expect: Option<u64>,
    /// A fencing token, at least 1. The append fails with `fenced` if a higher token was used
    /// before.
    pub fence: Option<u64>,
}

/// An append session that concurrent `append` calls share. The calls queue on a mutex that guards
/// the session, which keeps their appends in order.
#[derive(Debug, Default)]
pub(super) struct SharedSession {
    session: Option<Arc<Session>>,
    /// When and why the last attempt to open a session failed. `append` calls that were already
    /// waiting at that time return the same failure instead of trying again.
    failed: Option<(Instant, Failure)>,
}

impl Client {
    /// Appends `records` as one batch: all or none are stored, with consecutive offsets.
    ///
    /// Returns when the batch is committed and fsynced on a majority. Records may be empty. Each
    /// has at most `ClientConfig::max_record_bytes`, and the batch at most 16 MiB. Calls on
    /// clones of one client are pipelined in their order. After a leader change the batch is sent
    /// again, and stored once.
    ///
    /// # Errors
    /// See [`AppendError::code`] and [`AppendError::outcome`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not an append that was sent.
    pub async fn append(&self, records: impl IntoBatch) -> Result<Ack, AppendError> {
        self.append_with(records, AppendOptions::default()).await
    }

    /// [`Client::append`] with conditions. A client sends its conditional appends one at a time.
    ///
    /// # Errors
    /// As [`Client::append`]. The outcome of `conflict` and `fenced` is always *refused*.
    ///
    /// # Cancel safety
    /// As [`Client::append`].
    pub async fn append_with(&self, records: impl IntoBatch, options: AppendOptions) -> Result<Ack, AppendError> {
        let batch = records.into_batch().check(self.max_record_bytes())?;
        let appended = if options == AppendOptions::default() {
            self.inner.append_together(&self.inner.plain, batch, Conditions::default()).await
        } else {
            self.inner.append_conditional(batch, options).await
        };
        Ok(appended?)
    }

    /// Opens an appender, which pipelines batches in a session of its own.
    ///
    /// # Errors
    /// No leader was reached within the timeout, or the client may not append.
    pub async fn appender(&self) -> Result<Appender, AppendError> {
        let session = self.inner.open_session().await?;
        Ok(Appender::new(self.inner.clone(), session, None))
    }
}

impl Inner {
    pub(super) async fn open_session(&self) -> Result<Arc<Session>, Failure> {
        self.sessions.expect_appends();
        match self.pool.ask_leader(&Request::OpenSession).await {
            Ok(Response::SessionOpened { session }) => {
                let session = Arc::new(Session::new(session, self.window_bytes));
                self.sessions.add(&session);
                Ok(session)
            }
            Ok(other) => Err(unexpected(&other)),
            // The append is reported as refused: no records were sent, even though the session may
            // have been opened.
            Err(failure) => Err(Failure { outcome: Outcome::Refused, ..failure }),
        }
    }

    /// Refuses record metadata above 64 KiB unless the cluster's feature level shows that all nodes
    /// support it. An older node would close the connection instead of refusing, and leave the
    /// append's outcome unknown.
    pub(super) async fn check_meta(&self, batch: &Batch, conditions: Conditions<'_>) -> Result<(), Failure> {
        let is_large = batch.has_large_meta(|| conditions.head_bytes());
        if !is_large || self.feature_level.load(Ordering::Relaxed) >= LARGE_META_LEVEL {
            return Ok(());
        }

        let level = match self.pool.ask_leader(&Request::NodeStatus).await {
            Ok(Response::NodeStatus(report)) => report.status.feature_level.unwrap_or(0),
            Ok(other) => return Err(unexpected(&other)),
            Err(failure) => return Err(Failure { outcome: Outcome::Refused, ..failure }),
        };
        self.feature_level.store(level, Ordering::Relaxed);
        check_large_meta(level)
    }

    /// Returns the append session in `shared`. Opens a new session first if there is none, or if it
    /// has failed. `called` is when the caller started to wait. If an attempt to open a session has
    /// failed since then, that failure is returned without another attempt.
    async fn shared_session(&self, shared: &mut SharedSession, called: Instant) -> Result<Arc<Session>, Failure> {
        if let Some(session) = &shared.session {
            if session.is_open() {
                return Ok(session.clone());
            }
            session.finish();
            self.sessions.remove(session);
            shared.session = None;
        }

        if let Some((failed_at, failure)) = &shared.failed
            && *failed_at > called
        {
            return Err(failure.clone());
        }

        match self.open_session().await {
            Ok(session) => Ok(shared.session.insert(session).clone()),
            Err(failure) => {
                shared.failed = Some((Instant::now(), failure.clone()));
                Err(failure)
            }
        }
    }

    /// Appends through the session in `shared`, pipelined with other calls.
    async fn append_together(
        &self,
        shared: &AsyncMutex<SharedSession>,
        mut batch: Batch,
        conditions: Conditions<'_>,
    ) -> Result<Ack, Failure> {
        let called = Instant::now();
        let answer = {
            let mut shared = shared.lock().await;
            self.check_meta(&batch, conditions).await?;

            let (mut waiter, answer) = waiter();
            loop {
                let session = self.shared_session(&mut shared, called).await?;
                // `push` fails if another call's failure closed the session while this call waited.
                // The batch was not sent then, so it is retried in a new session.
                let Ok(must_announce) = session.push(&mut batch, conditions, &mut waiter).await else { continue };
                if must_announce {
                    self.sessions.announce(&session);
                }
                break answer;
            }
        };

        answer.await.unwrap_or_else(|_| Err(closed()))
    }

    async fn append_conditional(&self, batch: Batch, options: AppendOptions) -> Result<Ack, Failure> {
        self.append_alone(batch, Conditions::of(options, None)).await
    }

    pub(super) async fn append_to_stream(
        &self,
        batch: Batch,
        options: AppendOptions,
        stream: &StreamMark,
    ) -> Result<Ack, Failure> {
        let conditions = Conditions::of(options, Some(stream));
        if options != AppendOptions::default() {
            return self.append_alone(batch, conditions).await;
        }

        match self.append_together(&self.of_streams, batch.copy(), conditions).await {
            // Appends to different named streams share one session, and one refused append fails
            // all later ones. So this refusal may be meant for an earlier append. Retry this append
            // on its own, to learn its real result.
            Err(failure) if is_log_condition(failure.code) && failure.outcome == Outcome::Refused => {
                self.append_alone(batch, conditions).await
            }
            answer => answer,
        }
    }

    /// Appends with nothing else in flight in the session. Conditional appends need this, because a
    /// refused append would also fail all those pipelined after it.
    async fn append_alone(&self, mut batch: Batch, conditions: Conditions<'_>) -> Result<Ack, Failure> {
        let called = Instant::now();
        let mut shared = self.conditional.lock().await;
        self.check_meta(&batch, conditions).await?;
        let session = self.shared_session(&mut shared, called).await?;

        let (mut waiter, answer) = waiter();
        let sequence = session.next_sequence();
        if session.push(&mut batch, conditions, &mut waiter).await? {
            self.sessions.announce(&session);
        }

        let answer = answer.await.unwrap_or_else(|_| Err(closed()));
        if let Err(failure) = &answer
            && is_log_condition(failure.code)
        {
            session.reopen(sequence);
        }
        answer
    }
}

fn waiter() -> (Option<Waiter>, oneshot::Receiver<Result<Ack, Failure>>) {
    let (waiter, answer) = oneshot::channel();
    (Some(waiter), answer)
}

fn closed() -> Failure {
    Failure::unknown(ErrorCode::Unavailable, "the client was closed")
}
