//! [`Client::append`] and its variants. All clones of a client share their append sessions.

pub(crate) mod appender;
pub(crate) mod batch;
pub(crate) mod conditional;
pub(crate) mod lane;
pub(crate) mod scheduled;
pub(crate) mod session;
pub(crate) mod stream;
pub(crate) mod topic_writer;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use graven_protocol::append::Ack;
use graven_protocol::record_meta::{LARGE_META_LEVEL, check_large_meta};
use graven_protocol::{ErrorCode, Failure, Outcome, Request, Response};
use tokio::sync::oneshot;

use self::batch::{Batch, IntoBatch};
use self::session::{Conditions, Session};
use super::calls::runtime::vanished;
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

impl AppendOptions {
    /// Validates the conditions of an append to the log.
    fn check(self) -> Result<(), Failure> {
        if self.fence == Some(0) {
            return Err(Failure::refused(ErrorCode::Usage, "a fencing token must be at least 1"));
        }
        Ok(())
    }
}

/// The records of one call, and where they go.
#[derive(Debug)]
pub(crate) struct Append {
    pub(crate) batch: Batch,
    pub(crate) options: AppendOptions,
    pub(crate) stream: Option<StreamMark>,
}

/// Receives the answer to an append. Dropping it withdraws an append that was not sent.
pub(crate) type Answer = oneshot::Receiver<Result<Ack, Failure>>;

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
    /// Dropping the future stops the waiting, not an append that was sent. An append that was not
    /// sent yet is withdrawn.
    pub async fn append(&self, records: impl IntoBatch) -> Result<Ack, AppendError> {
        self.append_with(records, AppendOptions::default()).await
    }

    /// [`Client::append`] with conditions. A conditional append to the log runs alone: after the
    /// client's earlier conditional appends, and before its later ones.
    ///
    /// # Errors
    /// As [`Client::append`]. The outcome of `conflict` and `fenced` is always *refused*.
    ///
    /// # Cancel safety
    /// As [`Client::append`].
    pub async fn append_with(&self, records: impl IntoBatch, options: AppendOptions) -> Result<Ack, AppendError> {
        let batch = records.into_batch().check(self.max_record_bytes())?;
        let append = Append { batch, options, stream: None };
        let answer = if options == AppendOptions::default() {
            self.inner.plain.submit(&self.inner, append)?
        } else {
            options.check()?;
            let inner = self.inner.clone();
            let turn = inner.conditional.line_up(None);
            self.inner.pool.call(Box::pin(async move { turn.await.submit(&inner, append).await })).await?
        };
        Ok(self.inner.acknowledged(answer).await?)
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
                // If the runtime ends after this check, it fails all sessions that were added.
                self.pool.runtime.check().map(|()| session)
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
        if self.is_meta_allowed(batch, conditions) {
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

    /// Whether [`Inner::check_meta`] would pass without a request.
    fn is_meta_allowed(&self, batch: &Batch, conditions: Conditions<'_>) -> bool {
        !batch.has_large_meta(|| conditions.head_bytes())
            || self.feature_level.load(Ordering::Relaxed) >= LARGE_META_LEVEL
    }

    pub(super) async fn acknowledged(&self, answer: Answer) -> Result<Ack, Failure> {
        self.pool.runtime.result_of(answer).await?.unwrap_or_else(|_| Err(vanished(Outcome::Unknown)))
    }
}
