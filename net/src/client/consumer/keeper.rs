//! The task of a consumer with a cursor. It stores the position, commits transactions, and holds
//! the lock. All of that goes on whether or not the program polls, and through every outage.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_protocol::positions::{CheckPosition, ReadSource};
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::topics::partition_name;
use graven_protocol::transactions::{Committed, Line};
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::health::{ConsumerState, Outage};
use super::progress::{Progress, Shared};
use super::reading::Reading;
use super::source::{Begin, Source, as_loss};
use crate::client::calls::runtime::vanished;
use crate::client::cursors::store::{CursorStore, Offsets, moved_cursor};
use crate::client::{RequestError, Session, Transaction};
use crate::lock::lock;

/// The pause between two moves of the cursor, unless the program commits.
const STORE_EVERY: Duration = Duration::from_millis(250);
/// The pause before another attempt during an outage.
const RETRY_AFTER: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Keeper {
    pub(super) source: Source,
    pub(super) shared: Arc<Shared>,
    pub(super) cursor: String,
    /// Locked for as long as a move or a transaction may change the cursor.
    pub(super) store: AsyncMutex<CursorStore>,
    /// The offsets at which this consumer has created the cursor, if it has.
    pub(super) created_at: Option<Offsets>,
    pub(super) is_manual: bool,
    pub(super) exclusive: Option<Exclusive>,
}

#[derive(Debug)]
pub(super) struct Exclusive {
    pub(super) lock: String,
    pub(super) ttl: Duration,
    pub(super) session: Mutex<Session>,
}

/// A call of `commit_with`.
#[derive(Debug)]
pub(super) struct Commit {
    pub(super) transaction: Transaction,
    pub(super) reply: oneshot::Sender<Result<Committed, Failure>>,
}

impl Keeper {
    /// Runs until an error ends the consumer, or until `commits` and `closing` are closed and the
    /// last position is stored. Storing it may take one timeout, and releasing the lock another.
    pub(super) async fn run(
        self,
        commits: mpsc::Receiver<Commit>,
        closing: oneshot::Receiver<()>,
    ) -> Result<(), Failure> {
        let pool = &self.source.client.inner.pool;
        let overdue = async {
            let _ = closing.await;
            sleep(pool.timeout).await;
        };
        let result = tokio::select! {
            result = self.keep_position(commits) => result,
            failure = self.keep_lock() => Err(failure),
            () = overdue => Err(pool.timed_out(true)),
        };
        let result = result.inspect_err(|failure| drop(self.shared.fail(failure.clone())));

        if let Some(exclusive) = &self.exclusive {
            self.end_tenure();
            let session = lock(&exclusive.session).clone();
            let _ = timeout(pool.timeout, session.end()).await;
        }
        result
    }

    async fn keep_position(&self, mut commits: mpsc::Receiver<Commit>) -> Result<(), Failure> {
        loop {
            let commit = tokio::select! {
                commit = commits.recv() => commit,
                () = self.store_is_due() => {
                    self.store_done().await?;
                    continue;
                }
            };

            self.store_done().await?;
            let Some(Commit { transaction, reply }) = commit else { return Ok(()) };
            match self.commit(transaction).await {
                Ok(answer) => drop(reply.send(answer)),
                Err(failure) => {
                    // The consumer ends before the reply, so that no later call can succeed.
                    self.shared.fail(failure.clone());
                    let _ = reply.send(Err(failure.clone()));
                    return Err(failure);
                }
            }
        }
    }

    async fn store_is_due(&self) {
        let _ = timeout(STORE_EVERY, self.shared.flush.notified()).await;
    }

    /// Moves the cursor past the records that are done.
    async fn store_done(&self) -> Result<(), Failure> {
        if self.shared.progress.borrow().is_stored() {
            return Ok(());
        }
        self.until_answered(|| async {
            let mut store = self.store.lock().await;
            self.shared.update(|progress| progress.is_storing = true);
            let stored = self.try_store(&mut store).await;
            self.shared.update(|progress| progress.is_storing = false);
            self.publish(&store);
            stored
        })
        .await
    }

    async fn try_store(&self, store: &mut CursorStore) -> Result<(), Failure> {
        let done = self.shared.progress.borrow().done();
        self.check_history().await?;

        loop {
            let Err(error) = store.store(&done).await else { return Ok(()) };

            // Cursor moves have no fencing token, so a previous holder's late move can succeed.
            let may_adopt = self.exclusive.is_some() && !self.is_manual && error.code() == ErrorCode::Conflict;
            let before = store.offsets();
            if may_adopt {
                self.reload(store).await?;
            }
            if store.offsets() == before {
                return Err(self.explain(error.into_failure()).await);
            }
        }
    }

    async fn check_history(&self) -> Result<(), Failure> {
        let last = self.shared.progress.borrow().last;
        self.source.check_history(last).await
    }

    /// Finds out why a move has not found its cursor or its offset: the stream was dropped or
    /// restored, or only the cursor was removed.
    async fn explain(&self, failure: Failure) -> Failure {
        if !matches!(failure.code, ErrorCode::NotFound | ErrorCode::OutOfRange) {
            return failure;
        }
        match self.until_answered(|| self.check_history()).await {
            Ok(()) if failure.code == ErrorCode::NotFound => moved_cursor(&self.cursor),
            Ok(()) => failure,
            Err(cause) => cause,
        }
    }

    fn publish(&self, store: &CursorStore) {
        self.shared.progress.send_modify(|progress| progress.on_stored(&store.offsets()));
    }

    /// Reads the cursor, and adopts the moves of other instances. Fails if the cursor was removed,
    /// or moved back after this consumer has read records. With `manual`, any foreign move fails
    /// while there are uncommitted deliveries.
    async fn reload(&self, store: &mut CursorStore) -> Result<(), Failure> {
        let found = self.source.load_cursor(&self.cursor).await?;
        let stored = store.offsets();

        let progress = self.shared.progress.borrow();
        let went_back = stored.iter().any(|(partition, offset)| found.get(partition) < Some(offset));
        let is_under_records = self.is_manual && progress.has_undone() && !store.explains(&found);
        if found.is_empty() || (progress.has_read() && went_back) || is_under_records {
            return Err(moved_cursor(&self.cursor));
        }

        store.adopt(&found);
        Ok(())
    }

    /// Commits `transaction` together with the moves past all deliveries. The outer error ends the
    /// consumer, and the inner one is a refusal of the program's own lines.
    async fn commit(&self, transaction: Transaction) -> Result<Result<Committed, Failure>, Failure> {
        let targets = self.shared.progress.borrow().undone();
        let first_own_line = u64::from(transaction.next_line());
        let mut lost_fence = None;
        let mut _outage = None;
        let mut checks_in_transaction = !targets.is_empty();

        loop {
            let fence = self.await_fence(lost_fence).await?;
            let mut store = self.store.lock().await;
            if !checks_in_transaction {
                self.until_answered(|| self.check_history()).await?;
            }

            let stored = store.offsets();
            let mut whole = transaction.clone().under_lock(fence);
            for (&partition, &next) in &targets {
                let read = stored.get(&partition).copied().unwrap_or(0)..next;
                whole = whole.advance(&partition_name(&self.source.name, partition), &self.cursor, read);
            }
            let read_line = Some(u64::from(whole.next_line()));
            if checks_in_transaction {
                whole = whole.with(self.read_line());
            }

            let committed = match self.source.client.inner.transact_until_settled(whole).await {
                Ok(committed) => committed,
                Err(failure) if failure.code == ErrorCode::SessionExpired && failure.outcome == Outcome::Unknown => {
                    if targets.is_empty() {
                        return Ok(Err(failure));
                    }
                    let Some(committed) = self.outcome_by_cursor(&store, &targets).await? else { continue };
                    committed
                }
                Err(failure) if failure.outcome == Outcome::Unknown => return Err(failure),
                // The next attempt checks the history again, which an outage may have changed.
                Err(failure) if self.source.client.inner.pool.is_outage(&failure) => {
                    drop(store);
                    _outage = Some(self.pause_for(failure).await);
                    continue;
                }
                // A leader of the previous release cannot decode the transaction.
                Err(Failure { code: ErrorCode::Usage, details, .. }) if checks_in_transaction && details.is_empty() => {
                    checks_in_transaction = false;
                    continue;
                }
                Err(failure) if failure.number("line") == read_line => {
                    return Err(self.explain(failure.without_line()).await);
                }
                Err(failure) if failure.number("line") < Some(first_own_line) => return Ok(Err(failure)),
                Err(failure) if failure.code == ErrorCode::Fenced => {
                    lost_fence = fence;
                    continue;
                }
                Err(failure) => return Err(self.explain(failure).await),
            };

            store.adopt(&targets);
            self.shared.update(Progress::mark_done);
            self.publish(&store);
            return Ok(Ok(committed));
        }
    }

    /// The line by which the leader makes the checks of [`Keeper::check_history`].
    fn read_line(&self) -> Line {
        let Source { name, id, .. } = &self.source;
        let source = if self.source.is_stream() {
            ReadSource::Stream(*id)
        } else {
            ReadSource::Set(StreamSet::Topic { name: name.to_string(), id: *id, offsets: Vec::new() })
        };

        let last = self.shared.progress.borrow().last;
        let last =
            last.map(|last| Box::new(CheckPosition { source, offset: last.offset, timestamp_ms: last.timestamp }));
        Line::Read { name: name.to_string(), id: *id, last }
    }

    /// Finds out whether a transaction has committed, after its session has expired.
    async fn outcome_by_cursor(&self, store: &CursorStore, targets: &Offsets) -> Result<Option<Committed>, Failure> {
        let unknown = |failure| Failure { outcome: Outcome::Unknown, ..failure };
        let found = self.until_answered(|| self.source.load_cursor(&self.cursor)).await.map_err(unknown)?;

        if targets.iter().all(|(partition, next)| found.get(partition) == Some(next)) {
            let mut committed = Committed::default();
            committed.repeated = true;
            return Ok(Some(committed));
        }
        if store.explains(&found) { Ok(None) } else { Err(unknown(moved_cursor(&self.cursor))) }
    }

    /// Returns the fencing token for a transaction, if the consumer is exclusive. Waits for a token
    /// other than `lost`, and fails if a successor moves the cursor meanwhile.
    async fn await_fence(&self, lost: Option<u64>) -> Result<Option<u64>, Failure> {
        while self.exclusive.is_some() {
            let fence = self.shared.progress.borrow().fence;
            if fence.is_some() && fence != lost {
                return Ok(fence);
            }

            let found = self.until_answered(|| self.source.load_cursor(&self.cursor)).await?;
            if !self.store.lock().await.explains(&found) {
                return Err(moved_cursor(&self.cursor));
            }
            sleep(RETRY_AFTER).await;
        }
        Ok(None)
    }

    /// Takes the lock, and takes it again if its session expires. Ends only with a lasting error.
    async fn keep_lock(&self) -> Failure {
        let Some(exclusive) = &self.exclusive else { return std::future::pending().await };
        loop {
            let session = lock(&exclusive.session).clone();
            let failure = tokio::select! {
                Err(failure) = self.hold(&session, &exclusive.lock) => Some(failure),
                () = session.lost() => None,
            };
            if let Some(failure) = failure.filter(|failure| failure.code != ErrorCode::SessionExpired) {
                self.end_tenure();
                return failure;
            }

            // The consumer is no standby until it has a session in which to wait for the lock.
            let expired = format!("the session of the lock {:?} has expired", exclusive.lock);
            let _outage = self.source.health.outage(Failure::refused(ErrorCode::SessionExpired, expired));
            self.end_tenure();

            let open = || async { self.source.client.session(exclusive.ttl).await.map_err(RequestError::into_failure) };
            match self.until_answered(open).await {
                Ok(session) => *lock(&exclusive.session) = session,
                Err(failure) => return failure,
            }
        }
    }

    /// Runs one tenure: waits for the lock, gives the consumer a `Reading`, and keeps the lock.
    async fn hold(&self, session: &Session, name: &str) -> Result<(), Failure> {
        let held = loop {
            match session.lock(name).await.map_err(RequestError::into_failure) {
                // The wait for the lock can be long, so a short request finds the outage's end.
                Err(failure) if self.source.client.inner.pool.is_outage(&failure) => {
                    let _outage = self.pause_for(failure).await;
                    self.until_answered(|| self.source.load_cursor(&self.cursor)).await?;
                }
                held => break held?,
            }
        };

        self.until_answered(|| async {
            let mut store = self.store.lock().await;
            self.reload(&mut store).await?;
            self.publish(&store);
            Ok(())
        })
        .await?;

        let offsets = self.shared.progress.borrow().resume_at();
        let last = self.shared.progress.borrow().last;
        let is_first = self.created_at.as_ref() == Some(&offsets);
        let begin = || if is_first { Begin::Created(&offsets) } else { Begin::Resumed { offsets: &offsets, last } };
        let subscription = self.until_answered(|| self.source.subscribe(begin())).await.map_err(as_loss)?;

        let tenure = self.shared.progress.borrow().tenure;
        *lock(&self.shared.next_reading) = Some(Reading::new(subscription, tenure, Some(session.deadline())));
        self.source.health.set(ConsumerState::CatchingUp);
        self.shared.progress.send_modify(|progress| progress.fence = Some(held.fence()));
        std::future::pending().await
    }

    fn end_tenure(&self) {
        self.shared.progress.send_modify(|progress| {
            progress.tenure += 1;
            progress.fence = None;
        });
        *lock(&self.shared.next_reading) = None;
        self.source.health.set(ConsumerState::Standby);
    }

    /// Repeats `request` through an outage.
    async fn until_answered<T, F>(&self, request: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut _outage = None;
        loop {
            match request().await {
                Err(failure) if self.source.client.inner.pool.is_outage(&failure) => {
                    _outage = Some(self.pause_for(failure).await);
                }
                answer => return answer,
            }
        }
    }

    /// Shows an outage, and waits before the next attempt.
    async fn pause_for(&self, cause: Failure) -> Outage {
        let outage = self.source.health.outage(cause);
        sleep(RETRY_AFTER).await;
        outage
    }
}

impl Drop for Keeper {
    /// Ends the calls that wait for this task, if its runtime has ended.
    fn drop(&mut self) {
        self.shared.fail(vanished(Outcome::Unknown));
    }
}
