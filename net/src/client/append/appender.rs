//! Pipelined appends: many batches in flight in one session, acknowledged in order.

use std::sync::Arc;

use graven_protocol::append::Ack;

use super::batch::{Batch, IntoBatch};
use super::session::{Conditions, Session, Unread};
use crate::client::streams::StreamMark;
use crate::client::{AppendError, AppendOptions, Inner, NamedStream};

/// Appends batches without waiting for each acknowledgement. Made by
/// [`Client::appender`](crate::client::Client::appender).
///
/// At most 256 batches and [`window_bytes`](crate::client::ClientConfig::window_bytes) are in
/// flight. After a leader change or a lost connection the appender resends unacknowledged batches.
/// If that succeeds within the timeout, every batch is stored exactly once. After an error the
/// appender is closed, and all batches after the failed one were refused.
///
/// The appender keeps the last 1024 acknowledgements that were not read. Use [`Appender::split`] to
/// read all of them in another task. Dropping the appender does not stop batches in flight;
/// [`Appender::finish`] waits for them.
#[derive(Debug)]
pub struct Appender {
    sending: Sending,
}

/// The sending state of an [`Appender`] or an [`AppendSender`]. Dropping it ends the append
/// session.
#[derive(Debug)]
struct Sending {
    inner: Arc<Inner>,
    session: Arc<Session>,
    stream: Option<StreamMark>,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.session.finish();
    }
}

impl Sending {
    async fn send(&self, batch: impl IntoBatch, options: AppendOptions) -> Result<(), AppendError> {
        self.send_to(self.stream.as_ref(), batch.into_batch(), options).await
    }

    async fn send_to(
        &self,
        stream: Option<&StreamMark>,
        batch: Batch,
        options: AppendOptions,
    ) -> Result<(), AppendError> {
        let mut batch = batch.check(self.inner.max_record_bytes())?;
        match stream {
            Some(stream) => stream.check(&batch, options)?,
            None => options.check()?,
        }
        let conditions = Conditions::of(options, stream);
        if self.session.push(&mut batch, conditions).await? {
            self.inner.sessions.announce(&self.session);
        }
        Ok(())
    }
}

impl Appender {
    pub(crate) fn new(inner: Arc<Inner>, session: Arc<Session>, stream: Option<StreamMark>) -> Appender {
        Appender { sending: Sending { inner, session, stream } }
    }

    /// Sends a batch without waiting for its acknowledgement. Waits only while the limit on batches
    /// or bytes in flight is reached.
    ///
    /// # Errors
    /// Any error means that this batch was not sent. If the batch is too large or empty, the
    /// appender remains usable. If an earlier batch has failed, the appender is closed.
    ///
    /// # Cancel safety
    /// If the future is dropped while it waits, the batch was not sent.
    pub async fn send(&mut self, batch: impl IntoBatch) -> Result<(), AppendError> {
        self.sending.send(batch, AppendOptions::default()).await
    }

    /// [`Appender::send`] with an expected offset or a fencing token. A failed condition closes the
    /// appender.
    ///
    /// # Errors
    /// As [`Appender::send`].
    pub async fn send_with(&mut self, batch: impl IntoBatch, options: AppendOptions) -> Result<(), AppendError> {
        self.sending.send(batch, options).await
    }

    /// The next acknowledgement, in the order of sending; `None` when nothing is in flight. An
    /// error is returned once.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next_ack(&mut self) -> Option<Result<Ack, AppendError>> {
        self.sending.session.next_ack().await.map(|ack| ack.map_err(AppendError::from))
    }

    /// The number of batches that were passed to `send` and are not acknowledged yet; at most 256.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.sending.session.in_flight()
    }

    /// Waits until all batches are acknowledged, and returns the last acknowledgement.
    ///
    /// # Errors
    /// The error that closed the appender. Batches that were acknowledged before are stored.
    pub async fn finish(self) -> Result<Option<Ack>, AppendError> {
        Ok(self.sending.session.drained().await?)
    }

    /// Splits the appender, so that one task can send while another one reads all acknowledgements.
    ///
    /// The sending half waits while more than 1024 acknowledgements are unread.
    #[must_use]
    pub fn split(self) -> (AppendSender, AckStream) {
        let session = self.sending.session.clone();
        session.set_unread(Unread::Block);
        let inner = self.sending.inner.clone();
        (AppendSender { sending: self.sending }, AckStream { _inner: inner, session })
    }
}

/// The sending half of an [`Appender`]. Dropping it ends the [`AckStream`].
#[derive(Debug)]
pub struct AppendSender {
    sending: Sending,
}

impl AppendSender {
    /// Sends a batch, like [`Appender::send`]. Also waits while 1024 acknowledgements are unread.
    ///
    /// # Errors
    /// As [`Appender::send`].
    pub async fn send(&mut self, batch: impl IntoBatch) -> Result<(), AppendError> {
        self.sending.send(batch, AppendOptions::default()).await
    }

    /// Sends a batch with an expected offset or a fencing token, like [`Appender::send_with`].
    ///
    /// # Errors
    /// As [`Appender::send`].
    pub async fn send_with(&mut self, batch: impl IntoBatch, options: AppendOptions) -> Result<(), AppendError> {
        self.sending.send(batch, options).await
    }

    /// Sends a batch to the named stream `stream`, instead of the stream or log for which the
    /// appender was opened. Batches stay in order across all streams, and one failure closes the
    /// whole appender.
    ///
    /// # Errors
    /// As [`Appender::send`].
    pub async fn send_to(
        &mut self,
        stream: &NamedStream,
        batch: Batch,
        options: AppendOptions,
    ) -> Result<(), AppendError> {
        let batch = batch.check(self.sending.inner.max_record_bytes())?;
        self.sending.send_to(Some(&stream.mark(&batch, options).await?), batch, options).await
    }

    /// The number of batches that were passed to `send` and are not acknowledged yet; at most 256.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.sending.session.in_flight()
    }
}

/// The acknowledgements of an [`Appender`], in the order of sending.
#[derive(Debug)]
pub struct AckStream {
    /// Keeps the client's connections open.
    _inner: Arc<Inner>,
    session: Arc<Session>,
}

impl AckStream {
    /// The next acknowledgement. `None` after an error, or once the sender is dropped and all its
    /// batches are acknowledged.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Ack, AppendError>> {
        self.session.next_ack().await.map(|ack| ack.map_err(AppendError::from))
    }
}

impl Drop for AckStream {
    fn drop(&mut self) {
        // Nobody reads acknowledgements any more, so unread acknowledgements must not block the
        // sender.
        self.session.set_unread(Unread::DropOldest);
    }
}
