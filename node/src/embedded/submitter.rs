//! Forwards the embedding application's records to the leader. The application may submit records
//! on any node. One task sends them all through one append session.
//!
//! The task keeps a window of appends in flight. After a temporary failure it waits for the
//! remaining answers, and then resends everything unanswered in order; the leader recognizes what
//! it has stored already. Any other failure ends the session, because it leaves a gap in the
//! sequence numbers. An append is never resent in another session, which could store it twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use graven_frame::{Group, GroupHeaderSpec};
use graven_net::lock::lock;
use graven_net::server::{ErrorCode, Failure, Outcome};
use graven_net::task;
use graven_protocol::reason::Reason;
use graven_replica::LogOffset;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::batches::{Batches, ProposalBatch, ProposalLimits, RecordParts, Reply};
use super::state_machine::NodeError;
use super::waiting::{AppendId, Waiting};
use crate::requests::write_error::WriteError;
use crate::service::LeaderLink;

/// Maximum span of sequence numbers from the oldest to the newest unanswered append. The leader
/// remembers twice this many results per session.
const WINDOW: u64 = 256;
/// Pending submissions fail if no leader confirms any of them for this long.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The handle through which the embedding program queues records for submission.
pub(super) struct Submitter<R>(Arc<Queue<R>>);

struct Queue<R> {
    /// The batches that wait to be sent; `None` once the node has stopped.
    batches: Mutex<Option<Batches<R>>>,
    filled: Notify,
}

impl<R> Queue<R> {
    fn batches(&self) -> MutexGuard<'_, Option<Batches<R>>> {
        lock(&self.batches)
    }

    fn take(&self, max: usize) -> Vec<ProposalBatch<R>> {
        self.batches().as_mut().map_or_else(Vec::new, |batches| batches.take(max))
    }

    /// Resolves when there is a batch. Cancel-safe.
    async fn filled(&self) {
        while self.batches().as_ref().is_none_or(Batches::is_empty) {
            self.filled.notified().await;
        }
    }
}

impl<R: Send + 'static> Submitter<R> {
    /// Starts the task that sends queued records to the leader. The task ends when the node stops.
    pub(super) fn start(link: Box<dyn LeaderLink>, limits: ProposalLimits, waiting: Arc<Waiting<R>>) -> Submitter<R> {
        let queue = Arc::new(Queue { batches: Mutex::new(Some(Batches::new(limits))), filled: Notify::new() });
        let sender = Sender { link, queue: Arc::clone(&queue), waiting };
        task::spawn(async move {
            tokio::select! {
                biased;
                () = sender.link.stopped() => {}
                () = sender.run() => {}
            }
        });
        Submitter(queue)
    }

    pub(super) async fn submit(&self, (meta, payload): (Bytes, Bytes)) -> Result<R, NodeError> {
        let (reply, responded) = oneshot::channel();
        self.push(&[(&meta, &payload)], Reply::One(reply))?;
        drop((meta, payload));
        responded.await.unwrap_or(Err(NodeError::Stopped))
    }

    pub(super) async fn submit_batch(&self, records: Vec<(Bytes, Bytes)>) -> Result<Vec<R>, NodeError> {
        if records.is_empty() {
            return Ok(Vec::new());
        }

        let (reply, responded) = oneshot::channel();
        let parts: Vec<RecordParts<'_>> = records.iter().map(|(meta, payload)| (&meta[..], &payload[..])).collect();
        self.push(&parts, Reply::Many(records.len(), reply))?;
        drop(records);
        responded.await.unwrap_or(Err(NodeError::Stopped))
    }

    fn push(&self, records: &[RecordParts<'_>], reply: Reply<R>) -> Result<(), NodeError> {
        let mut guard = self.0.batches();
        let batches = guard.as_mut().ok_or(NodeError::Stopped)?;
        let was_empty = batches.is_empty();
        batches.push(records, reply)?;
        drop(guard);

        if was_empty {
            self.0.filled.notify_one();
        }
        Ok(())
    }
}

/// The background task that takes batches from the queue and sends them to the leader.
struct Sender<R> {
    link: Box<dyn LeaderLink>,
    queue: Arc<Queue<R>>,
    waiting: Arc<Waiting<R>>,
}

impl<R> Drop for Sender<R> {
    fn drop(&mut self) {
        *self.queue.batches() = None;
    }
}

impl<R> Sender<R> {
    async fn run(&self) {
        loop {
            self.queue.filled().await;
            match self.open_session().await {
                Ok(id) => Session::new(self, id).run().await,
                Err(failure) => self.refuse_queued(failure),
            }
        }
    }

    async fn open_session(&self) -> Result<u64, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.link.open_session().await {
                Err(failure) if lacks_leader(&failure) && Instant::now() < deadline => self.link.pause().await,
                opened => return opened,
            }
        }
    }

    fn refuse_queued(&self, failure: Failure) {
        let error = Failure { outcome: Outcome::Refused, ..failure }.into();
        for batch in self.queue.take(usize::MAX) {
            batch.callers.fail(&error);
        }
    }
}

/// The sequence number of an append, and the offset of its first record.
type AppendResult = (u64, Result<LogOffset, WriteError>);

struct Session<'a, R> {
    sender: &'a Sender<R>,
    id: u64,
    next_sequence: u64,
    /// The appends that no leader has confirmed, by sequence number.
    unconfirmed: BTreeMap<u64, Unconfirmed>,
    in_flight: FuturesUnordered<BoxFuture<'static, AppendResult>>,
    /// The most significant failure since the appends were last sent. A permanent failure outranks
    /// a temporary one. A gap ranks lowest, because it only means that an earlier append has not
    /// reached the leader.
    failure: Option<WriteError>,
    /// The start of the timeout: when an append was last confirmed, or sent while no other append
    /// was unconfirmed.
    progress_at: Instant,
}

struct Unconfirmed {
    group: Group,
    /// The number of attempts to send this append that were not refused, and so may have stored it.
    open_attempts: u32,
}

impl<'a, R> Session<'a, R> {
    fn new(sender: &'a Sender<R>, id: u64) -> Session<'a, R> {
        Session {
            sender,
            id,
            next_sequence: 1,
            unconfirmed: BTreeMap::new(),
            in_flight: FuturesUnordered::new(),
            failure: None,
            progress_at: Instant::now(),
        }
    }

    async fn run(mut self) {
        let mut timer = std::pin::pin!(tokio::time::sleep(TIMEOUT));
        let failure = loop {
            if self.in_flight.is_empty()
                && let Some(failure) = self.failure.take()
            {
                if !is_temporary(&failure) || self.progress_at.elapsed() >= TIMEOUT {
                    break failure;
                }
                self.resend().await;
            }

            let room = self.room();
            tokio::select! {
                biased;
                Some(answer) = self.in_flight.next() => self.on_answer(answer),
                () = self.sender.queue.filled(), if room > 0 => self.send_queued(room).await,
                () = &mut timer, if !self.unconfirmed.is_empty() => {
                    if self.progress_at.elapsed() >= TIMEOUT {
                        break timed_out().into();
                    }
                    timer.as_mut().reset(self.progress_at + TIMEOUT);
                }
            }
        };
        self.end(failure);
    }

    /// How many more appends may be sent now.
    fn room(&self) -> usize {
        let oldest = self.unconfirmed.keys().next().copied().unwrap_or(self.next_sequence);
        if self.failure.is_some() { 0 } else { (oldest + WINDOW - self.next_sequence) as usize }
    }

    async fn send_queued(&mut self, room: usize) {
        if self.unconfirmed.is_empty() {
            self.progress_at = Instant::now();
        }

        // Yield first, so that other tasks that are ready to run can add their records to the
        // batch.
        tokio::task::yield_now().await;
        for ProposalBatch { mut builder, callers, .. } in self.sender.queue.take(room) {
            let sequence = self.next_sequence;
            self.next_sequence += 1;
            self.sender.waiting.insert_sent(AppendId { session: self.id, sequence }, callers);

            let spec = GroupHeaderSpec { session: Some(self.id), sequence: Some(sequence), ..Default::default() };
            self.unconfirmed.insert(sequence, Unconfirmed { group: builder.finish(spec), open_attempts: 0 });
            self.send(sequence).await;
        }
    }

    async fn resend(&mut self) {
        self.sender.link.pause().await;
        for sequence in Vec::from_iter(self.unconfirmed.keys().copied()) {
            self.send(sequence).await;
        }
    }

    async fn send(&mut self, sequence: u64) {
        let Some(append) = self.unconfirmed.get_mut(&sequence) else { return };
        append.open_attempts += 1;
        let answered = self.sender.link.send(append.group.clone()).await;
        self.in_flight.push(Box::pin(answered.map(move |result| (sequence, result))));
    }

    fn on_answer(&mut self, (sequence, result): AppendResult) {
        let error = match result {
            Ok(first) => {
                self.unconfirmed.remove(&sequence);
                self.progress_at = Instant::now();
                return self.sender.waiting.on_committed(AppendId { session: self.id, sequence }, first);
            }
            Err(error) => error,
        };

        if let Some(append) = self.unconfirmed.get_mut(&sequence).filter(|_| error.failure.outcome == Outcome::Refused)
        {
            append.open_attempts -= 1;
        }
        let rank = |error: &WriteError| (!is_temporary(error), !is_gap(error));
        if self.failure.as_ref().is_none_or(|earlier| rank(&error) > rank(earlier)) {
            self.failure = Some(error);
        }
    }

    /// Ends the session, and fails its unconfirmed appends. If `cause` is temporary, no leader
    /// was reached in time, and the batches that are still queued fail too.
    fn end(self, cause: WriteError) {
        for (sequence, append) in self.unconfirmed {
            let outcome = if append.open_attempts > 0 { Outcome::Unknown } else { Outcome::Refused };
            let error = Failure { outcome, ..cause.failure.clone() }.into();
            self.sender.waiting.fail(AppendId { session: self.id, sequence }, &error);
        }
        if is_temporary(&cause) {
            self.sender.refuse_queued(cause.failure);
        }
    }
}

/// Whether a retry of an append may succeed.
fn is_temporary(error: &WriteError) -> bool {
    is_gap(error) || lacks_leader(&error.failure)
}

/// Whether an earlier append of the session has not reached the leader.
fn is_gap(error: &WriteError) -> bool {
    matches!(error.reason, Reason::Gap { .. })
}

fn lacks_leader(failure: &Failure) -> bool {
    matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout)
}

fn timed_out() -> Failure {
    let message = format!("no leader confirmed the record within {} s; see `graven status`", TIMEOUT.as_secs());
    Failure::unknown(ErrorCode::Timeout, message)
}

#[cfg(test)]
mod tests;
