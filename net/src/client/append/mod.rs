//! [`Client::append`] and its variants. All clones of a client share their append sessions.

pub(crate) mod appender;
pub(crate) mod batch;
pub(crate) mod cached_id;
pub(crate) mod conditional;
pub(crate) mod lane;
pub(crate) mod merged;
pub(crate) mod scheduled;
pub(crate) mod session;
pub(crate) mod sessions;
pub(crate) mod stream;
pub(crate) mod topic_writer;

use graven_frame::GroupHeader;
use graven_protocol::append::Ack;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::batch::{Batch, IntoBatch};
use self::lane::Ticket;
use self::merged::Merged;
use super::calls::progress;
use super::calls::runtime::vanished;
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

impl Append {
    /// An append whose records were already encoded under `header`. They have their stream's
    /// header, and `fence` identifies that stream.
    fn resent(batch: Batch, header: &GroupHeader) -> Append {
        Append { batch, options: AppendOptions { expect: header.expected_offset, fence: header.fence }, stream: None }
    }
}

/// An append that is not in a session's window, and the way to its caller.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) append: Append,
    pub(crate) waiter: Option<Waiter>,
    /// The last progress of the call before it was queued.
    pub(crate) since: Instant,
}

impl Call {
    pub(crate) fn new(append: Append) -> (Call, Answer) {
        let (sender, receiver) = oneshot::channel();
        (Call { append, waiter: Some(Waiter::One(sender)), since: progress() }, Answer { receiver, ticket: None })
    }

    /// The `fence` field that identifies the stream of an unconditional append; `None` for the log.
    pub(crate) fn stream(&self) -> Option<u64> {
        self.append.stream.as_ref().map(StreamMark::fence_field).or(self.append.options.fence)
    }

    pub(crate) fn fail(self, failure: Failure) {
        if let Some(waiter) = self.waiter {
            waiter.send(Err(failure));
        }
    }
}

/// Where the answer to an append goes.
#[derive(Debug)]
pub(crate) enum Waiter {
    One(oneshot::Sender<Result<Ack, Failure>>),
    Merged(Box<Merged>),
}

impl Waiter {
    pub(crate) fn send(self, answer: Result<Ack, Failure>) {
        match self {
            // The send fails only if the call was cancelled.
            Waiter::One(sender) => drop(sender.send(answer)),
            Waiter::Merged(merged) => merged.answer(&answer),
        }
    }
}

/// Receives the answer to an append. Dropping it withdraws an append that was not sent.
#[derive(Debug)]
pub(crate) struct Answer {
    receiver: oneshot::Receiver<Result<Ack, Failure>>,
    ticket: Option<Ticket>,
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
    /// Dropping the future withdraws an append that was not sent, and frees its records. It does
    /// not stop one that was sent. The first poll sends the append, unless it must wait for a
    /// session, for the connection to the leader, or for room among the appends in flight.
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
    /// As [`Client::append`], but a conditional append is sent some time after the first poll.
    pub async fn append_with(&self, records: impl IntoBatch, options: AppendOptions) -> Result<Ack, AppendError> {
        let batch = records.into_batch().check(self.max_record_bytes())?;
        let append = Append { batch, options, stream: None };
        let answer = if options == AppendOptions::default() {
            self.inner.submit(append)?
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
        let session = self.inner.sessions.open().await?;
        Ok(Appender::new(self.inner.clone(), session, None))
    }
}

impl Inner {
    /// Lines up an unconditional append.
    pub(super) fn submit(&self, append: Append) -> Result<Answer, Failure> {
        let (call, answer) = Call::new(append);
        Ok(Answer { ticket: self.lanes.submit(call)?, ..answer })
    }

    pub(super) async fn acknowledged(&self, mut answer: Answer) -> Result<Ack, Failure> {
        let received = self.pool.runtime.result_of(&mut answer.receiver).await?;
        if let Some(ticket) = &mut answer.ticket {
            ticket.on_answer();
        }
        received.unwrap_or_else(|_| Err(vanished(Outcome::Unknown)))
    }
}
