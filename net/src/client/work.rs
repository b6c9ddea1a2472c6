//! Work queues: the records of a stream, distributed over workers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::topic_work::{TakeFromTopic, TakeOrdered, TakenFromTopic};
use graven_protocol::topics::{became_topic, partition_name};
use graven_protocol::transactions::{Committed, Line};
use graven_protocol::work::{CursorName, FinishWork, Finished, Report, TakeWork, Terms, WorkRecord};
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::calls::Budget;
use super::{Inner, NamedStream, RequestError, Start, Transaction};
use crate::task::JoinHandle;

/// Settings of a work-queue worker ([`Work`]).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct WorkOptions {
    /// Where the cursor starts if it has to be created. The default is the beginning.
    pub start: Start,
    /// Maximum number of records that the worker takes at once, up to 1,000. The default is 1.
    pub batch: u32,
    /// How long records stay reserved for a worker that has died, before they are redelivered: 1 s
    /// to 1 h. The default is a minute.
    pub lease: Duration,
    /// After this many failed attempts, a record moves to the dead-letter stream `STREAM/failed`.
    /// The default is 12.
    pub attempts: u32,
    /// The redelivery delay after a record's first failure. The delay doubles with each further
    /// failure. The default is a second.
    pub retry: Duration,
    /// The worker's name, at most 100 bytes. Operators see the name next to the records that the
    /// worker holds.
    pub name: String,
    /// Whether a partition delivers a record only after all earlier records are finished. The first
    /// worker that takes records fixes this setting for the cursor. The default is `false`.
    pub ordered: bool,
}

impl Default for WorkOptions {
    fn default() -> WorkOptions {
        let Terms { max, lease_ms, attempts, retry_ms, .. } = Terms::default();
        WorkOptions {
            start: Start::Beginning,
            batch: max,
            lease: Duration::from_millis(lease_ms),
            attempts,
            retry: Duration::from_millis(retry_ms),
            name: "worker".to_owned(),
            ordered: false,
        }
    }
}

/// A worker of a work queue. All workers with the same cursor share the stream's records. Delivery
/// is at least once. Needs the role append.
///
/// ```no_run
/// # use graven_net::client::Client;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut work = client.stream("orders").work("billing").await?;
/// while let Some(task) = work.next().await {
///     let task = task?;
///     println!("{}: {:?}", task.id(), task.payload);
///     task.ack().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Work {
    inner: Arc<Inner>,
    cursor: CursorName,
    source: Source,
    terms: Terms,
    is_ordered: bool,
    is_full: bool,
}

/// Whether a worker's cursor refers to a single stream or to a whole topic.
#[derive(Debug)]
pub(super) enum Source {
    Stream(NamedStream),
    Topic,
}

impl Work {
    pub(super) fn new(inner: Arc<Inner>, cursor: CursorName, source: Source, options: &WorkOptions) -> Work {
        static WORKERS: AtomicU64 = AtomicU64::new(0);
        let WorkOptions { batch, lease, attempts, retry, name, .. } = options;
        let worker = format!("{name}-{}-{:08x}", WORKERS.fetch_add(1, Ordering::Relaxed), rand::random::<u32>());
        let terms = Terms {
            max: *batch,
            lease_ms: milliseconds(*lease),
            attempts: *attempts,
            retry_ms: milliseconds(*retry),
            worker,
            take: 1,
        };
        Work { inner, cursor, source, terms, is_ordered: options.ordered, is_full: false }
    }

    /// Whether the topic's work queue was full when this worker last asked for records. A full
    /// queue delivers no new records until some are finished. For a single stream, see
    /// [`StreamCursor::info`](super::StreamCursor::info).
    #[must_use]
    pub fn is_topic_full(&self) -> bool {
        self.is_full
    }

    /// Waits for the next task. Returns `None` when the stream is closed and all its records are
    /// acknowledged. After `unavailable` or `timeout`, this method can be called again. `not_found`
    /// means that the cursor or the stream was deleted. `conflict` with the detail `ordered` means
    /// that [`WorkOptions::ordered`] does not match the cursor. `conflict` with the detail
    /// `partitions` means that the stream has become a topic of several partitions.
    ///
    /// # Cancel safety
    /// If a call is cancelled after it has taken records, the next call returns them.
    pub async fn next(&mut self) -> Option<Result<Task, RequestError>> {
        loop {
            match self.take(true).await {
                Ok((None, false)) => {}
                Ok((task, _)) => return task.map(Ok),
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Returns a task if records are available. If `waits` is set, waits up to a second for
    /// records. Also returns whether the stream is closed and all its records are acknowledged.
    ///
    /// # Errors
    /// As [`Work::next`].
    pub async fn take(&mut self, waits: bool) -> Result<(Option<Task>, bool), RequestError> {
        if let Source::Stream(stream) = &self.source {
            stream.check_one_stream_lazily().await.map_err(|failure| self.explain(failure))?;
        }

        let mut asked = Instant::now();
        let lease = Duration::from_millis(self.terms.lease_ms);
        let mut reply = self.ask(waits).await?;
        // The worker measures the lease from when it sent the request. If a slow reply has used up
        // much of the lease, the request is repeated, which renews the lease.
        if !reply.taken.records.is_empty() && asked.elapsed() > lease / 4 {
            asked = Instant::now();
            reply = self.ask(false).await?;
        }

        let TakenFromTopic { partition, taken, is_full } = reply;
        self.is_full = is_full;
        if let Source::Stream(stream) = &self.source
            && taken.is_drained
        {
            stream.check_one_stream().await.map_err(|failure| self.explain(failure))?;
        }
        if taken.records.is_empty() {
            return Ok((None, taken.is_drained));
        }

        self.terms.take += 1;
        let offsets = taken.records.iter().map(|record| record.offset).collect();
        let mut cursor = self.cursor.clone();
        cursor.stream = partition_name(&cursor.stream, partition);
        let hold = Hold { inner: self.inner.clone(), cursor, number: taken.hold, offsets };

        let (alive, lost) = watch::channel(());
        let extender = self.inner.pool.runtime.spawn(hold.clone().extend(asked, lease, alive));
        let is_reported = AtomicBool::new(false);
        Ok((Some(Task { records: taken.records, partition, hold, is_reported, extender, lost }), false))
    }

    /// Turns the refusal of a topic's name into the failure of a worker that began with a stream.
    fn explain(&self, failure: Failure) -> Failure {
        match failure.number("partitions") {
            Some(partitions) => became_topic(&self.cursor.stream, partitions as u32),
            None => failure,
        }
    }

    fn ask(&self, waits: bool) -> BoxFuture<'_, Result<TakenFromTopic, Failure>> {
        Box::pin(async move {
            let inner = &self.inner;
            let request = TakeWork { cursor: self.cursor.clone(), terms: self.terms.clone(), waits };
            let budget = if waits { Budget::Waiting } else { Budget::Short };
            match self.source {
                Source::Stream(_) if self.is_ordered => inner.run_on(budget, &TakeOrdered::Stream(request)).await,
                Source::Topic if self.is_ordered => inner.run_on(budget, &TakeOrdered::Topic(request)).await,
                Source::Stream(_) => {
                    Ok(TakenFromTopic { taken: inner.run_on(budget, &request).await?, ..TakenFromTopic::default() })
                }
                Source::Topic => inner.run_on(budget, &TakeFromTopic(request)).await,
            }
        })
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Debug, Clone)]
struct Hold {
    inner: Arc<Inner>,
    cursor: CursorName,
    number: u64,
    offsets: Vec<u64>,
}

impl Hold {
    fn report(&self, report: Report) -> BoxFuture<'_, Result<Finished, Failure>> {
        Box::pin(async move {
            let cursor = self.cursor.clone();
            let offsets = self.offsets.clone();
            let budget = if matches!(report, Report::Extend(_)) { Budget::Urgent } else { Budget::Short };
            self.inner.run_on(budget, &FinishWork { cursor, hold: self.number, offsets, report }).await
        })
    }

    /// Renews the lease on the taken records after each third of its duration, counting from
    /// `renewed`. Stops when the worker holds no more records, or only a tenth of the lease
    /// remains. Stopping drops `_alive`, which signals that the lease is lost.
    async fn extend(self, mut renewed: Instant, lease: Duration, _alive: watch::Sender<()>) {
        let mut next = renewed + lease / 3;
        loop {
            let attempt = async {
                sleep_until(next).await;
                // Each renewal attempt has a short timeout, so that there is time for a retry if
                // the leader is dead.
                let asked = Instant::now();
                (asked, timeout_at(asked + lease / 3, self.report(Report::Extend(milliseconds(lease)))).await)
            };

            match timeout_at(renewed + lease / 10 * 9, attempt).await {
                Ok((asked, Ok(Ok(finished)))) if !finished.held.is_empty() => {
                    renewed = asked;
                    next = asked + lease / 3;
                }
                Ok((_, Ok(Err(failure)))) if failure.code == ErrorCode::NotFound => return,
                Ok((_, Ok(Err(_)) | Err(_))) => next = Instant::now() + lease / 50,
                Ok((_, Ok(Ok(_)))) | Err(_) => return,
            }
        }
    }
}

/// Records that a worker has taken from a work queue. Their lease is extended in the background.
/// Dropping the `Task` returns the records to the queue; during a panic, that counts as a failed
/// attempt. Dereferences to the first record.
#[derive(Debug)]
pub struct Task {
    records: Vec<WorkRecord>,
    partition: u32,
    hold: Hold,
    is_reported: AtomicBool,
    extender: JoinHandle<()>,
    lost: watch::Receiver<()>,
}

impl std::ops::Deref for Task {
    type Target = WorkRecord;

    fn deref(&self) -> &WorkRecord {
        &self.records[0]
    }
}

impl Task {
    /// The task's records in ascending offset order. There is at least one.
    #[must_use]
    pub fn records(&self) -> &[WorkRecord] {
        &self.records
    }

    /// The partition of the records; 0 unless the worker is from a
    /// [`TopicCursor`](super::TopicCursor). Offsets and ids are unique only within a partition.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Resolves when the lease on the task's records cannot be extended. Another worker may get the
    /// records soon, so this worker should stop processing them.
    pub async fn lost(&self) {
        let _ = self.lost.clone().changed().await;
    }

    /// Acknowledges the records, so that they are not redelivered.
    ///
    /// # Errors
    /// `conflict` if another worker has since taken some of the records; the others are
    /// acknowledged. Otherwise as [`Work::next`].
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. The records are then redelivered, at the
    /// latest when their lease ends.
    pub async fn ack(self) -> Result<(), RequestError> {
        self.finish(Report::Ack).await
    }

    /// Commits `transaction` and acknowledges the records in one log entry, so that the result of
    /// each record is stored exactly once. If the transaction is refused, the caller can still call
    /// `fail` or `release` on the task.
    ///
    /// # Errors
    /// `conflict` with the detail `offsets` if records are acknowledged already, or another worker
    /// has since taken them. Otherwise as [`Client::transact`](super::Client::transact).
    pub async fn ack_with(&self, transaction: Transaction) -> Result<Committed, RequestError> {
        let Hold { inner, cursor, number, offsets } = &self.hold;
        let ack = Line::Ack { cursor: cursor.clone(), hold: *number, offsets: offsets.clone() };
        let committed = inner.transact(transaction.with(ack)).await?;
        self.is_reported.store(true, Ordering::Relaxed);
        self.extender.abort();
        Ok(committed)
    }

    /// Reports a failed attempt. The records are redelivered after a delay, one at a time.
    ///
    /// # Errors
    /// As [`Task::ack`].
    pub async fn fail(self, error: impl Into<String>) -> Result<(), RequestError> {
        self.finish(Report::Fail(error.into())).await
    }

    /// Returns the records to the queue after `delay`, without counting an attempt.
    ///
    /// # Errors
    /// As [`Task::ack`].
    pub async fn release(self, delay: Duration) -> Result<(), RequestError> {
        self.finish(Report::Release(milliseconds(delay))).await
    }

    async fn finish(self, report: Report) -> Result<(), RequestError> {
        if self.is_reported.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let Some(first) = self.hold.report(report).await?.foreign.first().copied() else { return Ok(()) };
        let message = format!("record {first} was taken from this worker: its lease ended, or the cursor was changed");
        Err(Failure::refused(ErrorCode::Conflict, message).with("offset", first).into())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.extender.abort();
        if *self.is_reported.get_mut() {
            return;
        }

        // The report is best effort. Without it, the records are redelivered when their lease ends.
        let report =
            if std::thread::panicking() { Report::Fail("the worker panicked".to_owned()) } else { Report::Release(0) };
        let hold = self.hold.clone();
        self.hold.inner.pool.runtime.spawn(async move { hold.report(report).await });
    }
}
