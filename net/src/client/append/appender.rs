//! The ordered producer: many sends in flight, each with an answer of its own.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use graven_protocol::append::Ack;
use tokio::task::coop::consume_budget;

use super::Append;
use super::batch::{Batch, IntoBatch};
use super::gathered::{Answer, OnDrop};
use super::owned_lane::OwnedLane;
use crate::client::session_pool::IdleSession;
use crate::client::streams::StreamMark;
use crate::client::{AppendError, AppendOptions, Inner, NamedStream, TopicWriter};
use crate::task;

/// Appends in order, without waiting for each acknowledgement. Made by
/// [`Client::appender`](crate::client::Client::appender), [`NamedStream::appender`] and
/// [`Client::topic_appender`](crate::client::Client::topic_appender).
///
/// ```no_run
/// # use graven_net::client::Client;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let orders = client.stream("orders").appender().await?;
/// let first = orders.send(["apples"]).await?;
/// orders.send(["debit", "credit"]).await?;
/// println!("stored at {}", first.await?.first);
/// orders.finish().await?;
/// # Ok(())
/// # }
/// ```
///
/// Small sends share requests, so there is no need to batch by hand. After a leader change or a
/// lost connection, the appender sends again what is unanswered, and the cluster stores it once.
///
/// The appender closes when a send fails, so what is stored is a prefix of what was sent. For a
/// topic, order and prefix hold in each partition. Clones share one order. Dropping the appender
/// stops nothing; [`Appender::finish`] waits for the answers.
#[derive(Debug, Clone)]
pub struct Appender {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    lane: OwnedLane,
    target: Target,
    inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) enum Target {
    Log,
    /// A stream, and its mark once it is known to exist.
    Stream(NamedStream, OnceLock<StreamMark>),
    Topic(TopicWriter),
}

/// The answer to one [send](Appender::send). Dropping it withdraws nothing.
#[derive(Debug)]
pub struct Sent {
    answer: Answer,
    partition: u32,
}

impl Appender {
    pub(crate) async fn open(inner: &Arc<Inner>, target: Target) -> Result<Appender, AppendError> {
        inner.appends.expect_appends();
        let session = IdleSession { id: inner.pool.open_session().await?, next_sequence: 1 };
        let lane = OwnedLane::open(&inner.appends, session);
        Ok(Appender { shared: Arc::new(Shared { lane, target, inner: inner.clone() }) })
    }

    /// Sends `batch`, which is stored whole or not at all, after all earlier sends. Waits only
    /// while the [window](crate::client::ClientConfig::window_bytes) is full. The result is a
    /// future of the acknowledgement, which may be ignored.
    ///
    /// A topic's appender chooses the partition by key, as [`TopicWriter`] does. Records without a
    /// key go with the other records of their send. After a pause, it also waits for the current
    /// number of partitions.
    ///
    /// # Errors
    /// Any error means that this batch was not sent. The appender stays open after `usage` and
    /// `too_large`, such as for an empty batch or keys of several partitions. A closed appender
    /// returns the code of the error that has closed it, or `closed` after [`Appender::finish`].
    ///
    /// # Cancel safety
    /// If the future is dropped while it waits, the batch was not sent.
    pub async fn send(&self, batch: impl IntoBatch) -> Result<Sent, AppendError> {
        self.send_with(batch, AppendOptions::default()).await
    }

    /// [`Appender::send`] with an expected offset or a fencing token. For a topic, the offset is
    /// that of the send's partition. A failed condition closes the appender. A send with a
    /// condition has a request of its own.
    ///
    /// # Errors
    /// As [`Appender::send`].
    pub async fn send_with(&self, batch: impl IntoBatch, options: AppendOptions) -> Result<Sent, AppendError> {
        let batch = batch.into_batch().check(self.shared.inner.max_record_bytes())?;
        // A loop of sends that never have to wait must still let the sending task run.
        consume_budget().await;

        let unsent = |failure| self.shared.lane.on_unsent(&failure);
        let (partition, stream) = match &self.shared.target {
            Target::Log => (0, None),
            Target::Stream(stream, mark) => {
                let mark = match mark.get() {
                    Some(mark) => mark,
                    None => {
                        let opened = task::boxed(stream.mark(&batch, options)).await.map_err(unsent)?;
                        mark.get_or_init(|| opened)
                    }
                };
                (stream.partition_number(), Some(mark.clone()))
            }
            Target::Topic(topic) => {
                let (partition, mark) = topic.partitions(&batch, options).await.map_err(unsent)?.only_one(&batch)?;
                (partition, Some(mark))
            }
        };
        let answer = self.shared.lane.send(Append::new(batch, options, stream)?, OnDrop::Send).await?;
        Ok(Sent { answer, partition })
    }

    /// Like [`Appender::send_with`], but makes one send for each partition that gets records, and
    /// passes each to `on_sent`. The calls keep their order across partitions too. Public only for
    /// the `graven` command.
    #[doc(hidden)]
    pub async fn send_divided(
        &self,
        batch: Batch,
        options: AppendOptions,
        mut on_sent: impl FnMut(Sent),
    ) -> Result<(), AppendError> {
        let Target::Topic(topic) = &self.shared.target else {
            return self.send_with(batch, options).await.map(on_sent);
        };

        let batch = batch.check(self.shared.inner.max_record_bytes())?;
        let unsent = |failure| self.shared.lane.on_unsent(&failure);
        let partitions = topic.partitions(&batch, options).await.map_err(unsent)?;
        if partitions.marks.len() > 1 {
            self.shared.lane.close_batches();
        }

        for (partition, mark, part) in partitions.divide(batch) {
            let answer = self.shared.lane.send(Append::new(part, options, Some(mark))?, OnDrop::Send).await?;
            on_sent(Sent { answer, partition });
        }
        Ok(())
    }

    /// Waits until all earlier sends are stored.
    ///
    /// # Errors
    /// The error that has closed the appender.
    pub async fn flush(&self) -> Result<(), AppendError> {
        Ok(self.shared.lane.flush().await.map(drop)?)
    }

    /// Closes the appender and all its clones, and waits until all sends are stored. Returns the
    /// last acknowledgement.
    ///
    /// # Errors
    /// As [`Appender::flush`]. The sends that were acknowledged before the error are stored.
    pub async fn finish(self) -> Result<Option<Ack>, AppendError> {
        self.shared.lane.finish();
        Ok(self.shared.lane.flush().await?)
    }

    /// The number of sends that have no answer yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.shared.lane.unanswered_calls()
    }
}

impl Sent {
    /// The partition that gets the records; 0 for the log, and for a stream that is no partition.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.partition
    }
}

impl Future for Sent {
    type Output = Result<Ack, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.answer).poll(context).map_err(AppendError::from)
    }
}
