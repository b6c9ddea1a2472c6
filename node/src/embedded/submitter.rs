//! Forwards the embedding application's records to the leader. The application may submit records
//! on any node. One task sends them all through one append session.
//!
//! The task keeps a [`Window`] of appends in flight. After a temporary failure it waits for the
//! remaining answers, and then resends everything unanswered in order; the leader recognizes what
//! it has stored already. Any other failure ends the session, because it leaves a gap in the
//! sequence numbers. An append is never resent in another session, which could store it twice.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use graven_net::lock::lock;
use graven_net::server::{Ack, ErrorCode, Failure, Outcome, Rejection};
use graven_net::task;
use graven_protocol::reason::Reason;
use graven_protocol::window::{Fate, Window};
use graven_replica::LogOffset;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::answers::{Proposal, Share};
use super::batches::{Batches, ProposalBatch, ProposalLimits, RecordParts};
use super::state_machine::NodeError;
use super::waiting::{AppendId, Waiting};
use crate::requests::write_error::WriteError;
use crate::service::LeaderLink;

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

    #[inline]
    pub(super) fn submit(&self, meta: &[u8], payload: &[u8]) -> Result<Proposal<R>, NodeError> {
        self.push(&[(meta, payload)]).map(Proposal)
    }

    pub(super) async fn submit_batch(&self, records: Vec<(Bytes, Bytes)>) -> Result<Vec<R>, NodeError> {
        if records.is_empty() {
            return Ok(Vec::new());
        }

        let parts: Vec<RecordParts<'_>> = records.iter().map(|(meta, payload)| (&meta[..], &payload[..])).collect();
        let share = self.push(&parts)?;
        drop(records);
        share.responses().await
    }

    #[inline]
    fn push(&self, records: &[RecordParts<'_>]) -> Result<Share<R>, NodeError> {
        let mut guard = self.0.batches();
        let batches = guard.as_mut().ok_or(NodeError::Stopped)?;
        let was_empty = batches.is_empty();
        let share = batches.push(records)?;
        drop(guard);

        if was_empty {
            self.0.filled.notify_one();
        }
        Ok(share)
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
            batch.unanswered.fail(&error);
        }
    }
}

/// The sequence number of an append, and the offset of its first record.
type AppendResult = (u64, Result<LogOffset, WriteError>);

struct Session<'a, R> {
    sender: &'a Sender<R>,
    window: Window<AppendId>,
    in_flight: FuturesUnordered<BoxFuture<'static, AppendResult>>,
    /// Why no leader has taken the appends since the last confirmation.
    obstacle: Option<Failure>,
    /// The start of the timeout: when an append was last confirmed, or sent while no other append
    /// was unconfirmed.
    progress_at: Instant,
}

impl<'a, R> Session<'a, R> {
    fn new(sender: &'a Sender<R>, id: u64) -> Session<'a, R> {
        Session {
            sender,
            window: Window::new(id, 1),
            in_flight: FuturesUnordered::new(),
            obstacle: None,
            progress_at: Instant::now(),
        }
    }

    async fn run(mut self) {
        let mut timer = std::pin::pin!(tokio::time::sleep(TIMEOUT));
        loop {
            if let Some(failure) = self.window.failure().cloned() {
                return self.fail_unconfirmed(&failure);
            }
            if self.in_flight.is_empty() && self.window.must_rewind() {
                if self.progress_at.elapsed() >= TIMEOUT {
                    return self.time_out();
                }
                self.sender.link.pause().await;
                self.window.rewind();
                self.send().await;
            }

            tokio::select! {
                biased;
                Some(answer) = self.in_flight.next() => self.on_answer(answer),
                () = self.sender.queue.filled(), if self.window.room() > 0 => self.send_queued().await,
                () = &mut timer, if !self.window.is_empty() => {
                    if self.progress_at.elapsed() >= TIMEOUT {
                        return self.time_out();
                    }
                    timer.as_mut().reset(self.progress_at + TIMEOUT);
                }
            }
        }
    }

    async fn send_queued(&mut self) {
        if self.window.is_empty() {
            self.progress_at = Instant::now();
        }

        // Yield first, so that other tasks that are ready to run can add their records to the
        // batch.
        tokio::task::yield_now().await;
        for ProposalBatch { mut builder, unanswered, .. } in self.sender.queue.take(self.window.room()) {
            let id = AppendId { session: self.window.session(), sequence: self.window.next_sequence() };
            self.sender.waiting.insert_sent(id, unanswered);
            self.window.push(id, |spec| builder.finish(spec));
        }
        self.send().await;
    }

    async fn send(&mut self) {
        while let Some((group, &AppendId { sequence, .. })) = self.window.next_attempt() {
            let answered = self.sender.link.send(group.clone()).await;
            self.in_flight.push(Box::pin(answered.map(move |result| (sequence, result))));
        }
    }

    fn on_answer(&mut self, (sequence, result): AppendResult) {
        match &result {
            Ok(_) => {
                self.obstacle = None;
                self.progress_at = Instant::now();
            }
            Err(error) if lacks_leader(&error.failure) => self.obstacle = Some(error.failure.clone()),
            Err(_) => {}
        }

        // The callers need only the first offset.
        let ack = |first: LogOffset| Ack { first: first.0, last: first.0, records: 1, term: 0, timestamp: 0 };
        self.window.on_answer(sequence, result.map(ack).map_err(rejection_of));
        while let Some((id, ack)) = self.window.pop_stored() {
            self.sender.waiting.on_committed(id, LogOffset(ack.first));
        }
    }

    /// Ends the session because no leader was reached in time. The queued batches fail too.
    fn time_out(mut self) {
        let failure = self.obstacle.take().unwrap_or_else(timed_out);
        self.fail_unconfirmed(&failure);
        self.sender.refuse_queued(failure);
    }

    fn fail_unconfirmed(&mut self, failure: &Failure) {
        let waiting = &self.sender.waiting;
        for (id, fate) in self.window.close() {
            match fate {
                Fate::Stored(ack) => waiting.on_committed(id, LogOffset(ack.first)),
                Fate::Unknown => waiting.fail(id, &Failure { outcome: Outcome::Unknown, ..failure.clone() }.into()),
                Fate::Refused => waiting.fail(id, &Failure { outcome: Outcome::Refused, ..failure.clone() }.into()),
            }
        }
    }
}

fn rejection_of(WriteError { failure, reason, .. }: WriteError) -> Rejection {
    match (reason, failure.outcome) {
        (Reason::Gap { expected }, _) => Rejection::Gap { expected },
        _ if !lacks_leader(&failure) => Rejection::Failed(failure),
        (_, Outcome::Refused) => Rejection::Again,
        _ => Rejection::Unsure,
    }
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
