//! [`Client::append`] and its variants. All clones of a client share their append sessions.

pub(crate) mod appender;
pub(crate) mod batch;
mod byte_limit;
pub(crate) mod cached_id;
pub(crate) mod conditional;
mod gathered;
mod lane;
mod lanes;
mod owned_lane;
mod partitions;
pub(crate) mod scheduled;
pub(crate) mod shared;
pub(crate) mod stream;
pub(crate) mod topic_writer;

use graven_protocol::append::Ack;
use graven_protocol::{ErrorCode, Failure};

use self::appender::Target;
use self::batch::{Batch, IntoBatch};
use self::gathered::Answer;
use super::streams::StreamMark;
use super::{AppendError, Appender, Client, Inner};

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
    pub(crate) fn is_plain(self) -> bool {
        self == AppendOptions::default()
    }
}

/// The records of one call, and where they go.
#[derive(Debug)]
pub(crate) struct Append {
    batch: Batch,
    options: AppendOptions,
    stream: Option<StreamMark>,
}

impl Append {
    /// Validates an append of a [checked](Batch::check) batch to `stream`, or else to the log.
    pub(crate) fn new(batch: Batch, options: AppendOptions, stream: Option<StreamMark>) -> Result<Append, Failure> {
        if options.fence == Some(0) {
            return Err(Failure::refused(ErrorCode::Usage, "a fencing token must be at least 1"));
        }
        if let Some(stream) = &stream {
            stream.check(&batch, options)?;
        }
        Ok(Append { batch, options, stream })
    }

    /// The id of the stream; `None` for the log.
    fn target(&self) -> Option<u64> {
        self.stream.as_ref().map(|stream| stream.id)
    }
}

impl Client {
    /// Appends `records` as one batch: all or none are stored, with consecutive offsets.
    ///
    /// Returns when the batch is committed and fsynced on a majority. Records may be empty. Each
    /// has at most `ClientConfig::max_record_bytes`, and the batch at most 16 MiB. Concurrent
    /// calls on clones of one client share requests, and are stored in their order. After a leader
    /// change the batch is sent again, and stored once.
    ///
    /// # Errors
    /// See [`AppendError::code`] and [`AppendError::outcome`].
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an append that was not sent, and frees its records. It does
    /// not stop one that was sent. The first poll sends the append, unless it must wait for a
    /// session, for the connection to the leader, or for room among the appends in flight.
    pub async fn append(&self, records: impl IntoBatch) -> Result<Ack, AppendError> {
        let answer = self.inner.appends.submit(self.checked(records.into_batch(), AppendOptions::default())?)?;
        Ok(self.inner.acknowledged(answer).await?)
    }

    /// [`Client::append`] with conditions. A conditional append to the log runs alone: after the
    /// client's earlier conditional appends, and before its later ones.
    ///
    /// # Errors
    /// As [`Client::append`]. The outcome of `conflict` and `fenced` is *refused*, unless an
    /// earlier attempt went unanswered and its condition may still come true: an expected offset
    /// beyond the end, or a fence that an admin may lower.
    ///
    /// # Cancel safety
    /// As [`Client::append`], but a conditional append is sent some time after the first poll.
    pub async fn append_with(&self, records: impl IntoBatch, options: AppendOptions) -> Result<Ack, AppendError> {
        if options.is_plain() {
            return self.append(records).await;
        }

        let append = self.checked(records.into_batch(), options)?;
        let inner = self.inner.clone();
        let turn = inner.conditional.line_up(None);
        Ok(self.inner.pool.call(Box::pin(async move { turn.await.append(&inner, append).await })).await?)
    }

    /// Opens an [`Appender`] for the log.
    ///
    /// # Errors
    /// No leader was reached within the timeout, or the client may not append.
    pub async fn appender(&self) -> Result<Appender, AppendError> {
        Appender::open(&self.inner, Target::Log).await
    }

    fn checked(&self, batch: Batch, options: AppendOptions) -> Result<Append, Failure> {
        Append::new(batch.check(self.max_record_bytes())?, options, None)
    }
}

impl Inner {
    pub(super) async fn acknowledged(&self, answer: Answer) -> Result<Ack, Failure> {
        self.pool.runtime.result_of(answer).await?
    }
}
