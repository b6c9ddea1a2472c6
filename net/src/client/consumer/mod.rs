//! Consumers: subscriptions that keep their position, outlast outages, and report every loss.
//!
//! [`Consumer::next`] reads the subscription directly. A consumer with a cursor also has a task,
//! the [keeper], which moves the cursor, commits transactions and holds the lock.

mod builder;
mod delivery;
pub(super) mod health;
mod items;
mod keeper;
mod progress;
mod reading;
mod source;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use graven_protocol::stream_sets::partition_of;
use graven_protocol::transactions::Committed;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::sync::{mpsc, oneshot, watch};

pub use self::builder::ConsumerBuilder;
pub use self::delivery::{Delivery, Position};
pub use self::health::ConsumerState;
pub use self::items::{CursorMarks, ItemCursor};
use self::keeper::{Commit, Keeper};
use self::progress::{Earlier, Progress, Shared};
use self::reading::Reading;
use self::source::{Kind, Source, as_loss};
use self::turns::Turns;
use super::calls::runtime::vanished;
use super::{ConsumeError, Item, Transaction};
use crate::lock::lock;
use crate::task::JoinHandle;

/// Delivers the records of the log, a stream or a topic in order, and at least once across
/// restarts. It waits out every outage, and reports every loss as an error.
///
/// ```no_run
/// # use graven_net::client::Client;
/// # fn bill(order: &[u8]) -> std::io::Result<()> { Ok(()) }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut orders = client.stream("orders").consumer().cursor("billing").await?;
/// while let Some(record) = orders.next().await? {
///     bill(&record.payload)?;
/// }
/// # Ok(())
/// # }
/// ```
///
/// A record is *done* when the program polls for the next one, or commits. The cursor moves past
/// such records up to four times a second, and once more when the consumer is
/// [closed](Consumer::close). So a record whose handler fails is delivered again after a restart.
///
/// A consumer is not a `Stream`, because an adapter that buffers would mark records as done too
/// early. For parallel work, use a [work queue](super::Work).
#[derive(Debug)]
pub struct Consumer {
    source: Source,
    shared: Arc<Shared>,
    changes: watch::Receiver<Progress>,
    /// `None` while the consumer stands by, and after an error.
    reading: Option<Reading>,
    /// Set if the consumer has a cursor.
    keeper: Option<KeeperHandle>,
    /// A `commit_with` that has not returned, perhaps because it was cancelled.
    pending: Option<PendingCommit>,
    /// Whether a `commit_with` was refused, and its deliveries are still not committed.
    has_refused_commit: bool,
    turns: Turns,
}

#[derive(Debug)]
struct PendingCommit {
    transaction: Transaction,
    answer: oneshot::Receiver<Result<Committed, Failure>>,
}

#[derive(Debug)]
struct KeeperHandle {
    is_manual: bool,
    /// Dropping the channels tells the keeper to finish.
    channels: Option<KeeperChannels>,
    task: JoinHandle<Result<(), Failure>>,
}

#[derive(Debug)]
struct KeeperChannels {
    /// Holds one commit, because `commit_with` awaits the previous answer before it sends.
    commits: mpsc::Sender<Commit>,
    _close: oneshot::Sender<()>,
}

impl KeeperHandle {
    /// Lets the keeper store the last position, and waits for it.
    async fn close(self) -> Result<(), Failure> {
        drop(self.channels);
        self.task.await.unwrap_or_else(|_| Err(vanished(Outcome::Unknown)))
    }
}

impl Consumer {
    fn new(source: Source, shared: Arc<Shared>, reading: Option<Reading>) -> Consumer {
        Consumer {
            source,
            changes: shared.progress.subscribe(),
            shared,
            reading,
            keeper: None,
            pending: None,
            has_refused_commit: false,
            turns: Turns::new(),
        }
    }

    fn with_keeper(mut self, keeper: Keeper) -> Consumer {
        let (commits, queued) = mpsc::channel(1);
        let (close, closing) = oneshot::channel();
        let is_manual = keeper.is_manual;

        let task = self.source.client.inner.pool.runtime.spawn(keeper.run(queued, closing));
        let channels = Some(KeeperChannels { commits, _close: close });
        self.keeper = Some(KeeperHandle { is_manual, channels, task });
        self
    }

    /// Marks the earlier deliveries as done, and waits for the next record. Returns `None` only at
    /// the end of a closed stream, once the position is stored. With
    /// [`manual`](ConsumerBuilder::manual), it neither marks nor stores anything.
    ///
    /// # Errors
    /// An error ends the consumer, and each later call repeats it:
    ///
    /// - `trimmed` for any loss, unless the consumer [accepts](ConsumerBuilder::skip_trimmed) it;
    /// - `not_found` if the stream or topic was dropped;
    /// - `conflict` if something else has moved the cursor, if the position is from before a
    ///   restore or from an earlier stream of that name, or if the stream has become a topic;
    /// - `forbidden`, `unauthenticated` or `damaged`.
    ///
    /// After a refused [`Consumer::commit_with`] it fails with `usage`, but only until a commit has
    /// succeeded.
    ///
    /// # Cancel safety
    /// Dropping the future loses no record.
    pub async fn next(&mut self) -> Result<Option<Delivery>, ConsumeError> {
        let turn = self.turns.overdue();
        if turn.is_none() && self.pending.is_none() && !self.has_refused_commit {
            let is_manual = self.is_manual();
            if let Some(delivery) = self.try_deliver(if is_manual { Earlier::Stay } else { Earlier::AreDone }) {
                return Ok(Some(delivery));
            }
        }

        self.settle_cancelled_commit().await?;
        if self.has_refused_commit {
            let message = "`commit_with` was refused, and a later commit would pass its records without their results; \
                call it again, or call `commit` to pass them";
            return Err(usage(message).into());
        }
        self.maybe_mark_done();

        if let Some(elapsed) = turn {
            self.give_turn(elapsed).await;
        }
        let delivery = self.await_record().await;
        self.turns.on_turn();
        delivery.map_err(|failure| self.fail(failure))
    }

    /// Like [`Consumer::next`], but also returns further records that have arrived, up to `max` in
    /// all. Waits for one. The result is empty only at the end of a closed stream.
    ///
    /// # Errors
    /// As [`Consumer::next`]; `usage` if `max` is 0.
    ///
    /// # Cancel safety
    /// As [`Consumer::next`].
    pub async fn next_batch(&mut self, max: usize) -> Result<Vec<Delivery>, ConsumeError> {
        if max == 0 {
            return Err(usage("a batch needs room for at least one record").into());
        }
        let Some(first) = self.next().await? else { return Ok(Vec::new()) };

        let mut batch = vec![first];
        while batch.len() < max {
            if let Some(delivery) = self.try_deliver(Earlier::Stay) {
                batch.push(delivery);
            } else if !self.skip_heartbeat() {
                break;
            }
        }
        Ok(batch)
    }

    /// Marks all deliveries as done, and returns once the cursor has passed them. Waits out an
    /// outage.
    ///
    /// # Errors
    /// As [`Consumer::next`]; `usage` without a cursor.
    ///
    /// # Cancel safety
    /// Once the future was polled, dropping it stops the waiting, not the move.
    pub async fn commit(&mut self) -> Result<(), ConsumeError> {
        if self.keeper.is_none() {
            return Err(usage("`commit` needs a cursor").into());
        }
        self.settle_cancelled_commit().await?;

        self.shared.update(Progress::mark_done);
        self.has_refused_commit = false;
        self.await_stored().await.map_err(|failure| self.fail(failure))
    }

    /// Commits `transaction` together with the cursor's move past all deliveries, so that the
    /// results of each record are stored exactly once. Needs [`manual`](ConsumerBuilder::manual).
    ///
    /// It waits out an outage. If the consumer has lost its lock, it waits until it has the lock
    /// again, or until a successor has moved the cursor. The stream's id is checked just before the
    /// transaction, so a stream that is dropped and created again in that moment goes unnoticed.
    ///
    /// # Errors
    /// If a line of `transaction` is refused, as [`Client::transact`](super::Client::transact). The
    /// deliveries then stay uncommitted, and `next` fails until this call or [`Consumer::commit`]
    /// has committed them. Otherwise as [`Consumer::next`]; `usage` without `manual`, and for the
    /// whole log, whose cursors no transaction can move.
    ///
    /// # Cancel safety
    /// Once the future was polled, dropping it does not stop the transaction. Calling this again
    /// with an equal transaction continues to wait for it, and another transaction is refused with
    /// `usage`. Any other call first waits for it, and ends the consumer if it was refused.
    pub async fn commit_with(&mut self, transaction: Transaction) -> Result<Committed, ConsumeError> {
        let committed = self.try_commit_with(transaction).await;
        self.has_refused_commit = committed.is_err() && self.keeper.is_some() && self.changes.borrow().has_undone();
        committed
    }

    async fn try_commit_with(&mut self, transaction: Transaction) -> Result<Committed, ConsumeError> {
        if !self.is_manual() {
            return Err(usage("`commit_with` needs a cursor, and the option `manual`").into());
        }
        if self.source.kind == Kind::Log {
            return Err(usage("no transaction can move a cursor of the whole log; consume a stream or a topic").into());
        }

        // If a cancelled call is still pending, no record was delivered since. A second transaction
        // would then store the results of the same records again.
        let is_retry = self.pending.as_ref().map(|pending| pending.transaction.has_same_lines(&transaction));
        if is_retry == Some(true) {
            return Ok(self.await_commit().await?);
        }
        self.settle_cancelled_commit().await?;
        if is_retry == Some(false) {
            return Err(usage("a cancelled `commit_with` has committed these records with another transaction").into());
        }

        let (reply, answer) = oneshot::channel();
        if let Some(channels) = self.keeper.as_ref().and_then(|keeper| keeper.channels.as_ref()) {
            // This fails only if the keeper has ended. `await_commit` then finds `reply` dropped.
            let _ = channels.commits.try_send(Commit { transaction: transaction.clone(), reply });
        }
        self.pending = Some(PendingCommit { transaction, answer });
        Ok(self.await_commit().await?)
    }

    /// Stores the position after the records that are done, and releases the lock. The last
    /// delivery is not done, unless the program has committed it. Dropping a consumer begins the
    /// same in the background, but that needs the runtime to go on: call this before `main`
    /// returns.
    ///
    /// # Errors
    /// `timeout` if the position was not stored within the client's timeout; otherwise the error
    /// with which storing has failed.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not the work.
    pub async fn close(self) -> Result<(), ConsumeError> {
        let Consumer { keeper, reading, .. } = self;
        drop(reading);
        let Some(keeper) = keeper else { return Ok(()) };
        Ok(keeper.close().await?)
    }

    /// The consumer's state, for health checks and logs. It becomes `Live` only while the program
    /// polls, and says nothing once [`Consumer::next`] has reported an error or the end.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<ConsumerState> {
        self.source.health.subscribe()
    }

    fn is_manual(&self) -> bool {
        self.keeper.as_ref().is_some_and(|keeper| keeper.is_manual)
    }

    fn maybe_mark_done(&self) {
        if !self.is_manual() {
            self.shared.update(Progress::mark_done);
        }
    }

    /// Lets the client's tasks run, after the program has run for `elapsed`. A move of the cursor
    /// takes several round trips, so it gets up to a tenth of that time.
    async fn give_turn(&mut self, elapsed: Duration) {
        // Noted first, so that a call that is cancelled here does not make the next one yield
        // again.
        self.turns.on_turn();
        tokio::task::yield_now().await;
        if self.changes.borrow().is_storing {
            let _ = tokio::time::timeout(elapsed / 10, self.changes.wait_for(|progress| !progress.is_storing)).await;
        }
    }

    async fn await_record(&mut self) -> Result<Option<Delivery>, Failure> {
        loop {
            self.changes.mark_unchanged();
            self.check()?;
            if let Some(delivery) = self.try_deliver(Earlier::Stay) {
                return Ok(Some(delivery));
            }

            let Some(reading) = &mut self.reading else {
                self.reading = lock(&self.shared.next_reading).take();
                if self.reading.is_none() {
                    // Cannot fail, because `shared` has the sender.
                    let _ = self.changes.changed().await;
                }
                continue;
            };

            let item = tokio::select! {
                biased;
                item = reading.next_item() => item,
                _ = self.changes.changed() => continue,
            };
            match item {
                Some(Ok(Item::Records(records))) => reading.decode(records, &self.source),
                Some(Ok(item)) => self.on_item(item),
                Some(Err(error)) => return Err(as_loss(error.into_failure())),
                None if self.is_manual() || self.keeper.is_none() => return Ok(None),
                None => return self.await_stored().await.map(|()| None),
            }
        }
    }

    /// Takes the next record, if it has arrived and the consumer has not failed. Drops
    /// `self.reading` if the lock was lost.
    #[inline(always)]
    fn try_deliver(&mut self, earlier: Earlier) -> Option<Delivery> {
        let reading = self.reading.as_mut()?;
        let delivery = reading.take(&self.source);

        // Check the tenure and record the delivery in one update. Otherwise the keeper could begin
        // the next tenure in between, at a position before this record.
        let is_current = !reading.has_expired()
            && self.shared.update(|progress| {
                let is_current = progress.tenure == reading.tenure && progress.failure.is_none();
                if is_current && let Some(delivery) = &delivery {
                    progress.deliver(delivery, earlier);
                }
                is_current
            });

        if !is_current {
            self.reading = None;
            return None;
        }
        delivery
    }

    /// Skips the next item if it only reports progress, and returns whether it did. A node sends
    /// such an item after each live entry, which must not end a batch. Unlike
    /// [`Consumer::on_item`], this marks nothing as done.
    fn skip_heartbeat(&mut self) -> bool {
        let Some(item) = self.reading.as_mut().and_then(Reading::take_heartbeat) else { return false };
        if matches!(item, Item::CaughtUp { .. }) {
            self.source.health.on_caught_up();
        }
        true
    }

    /// Handles an item without records.
    fn on_item(&mut self, item: Item) {
        let Some(reading) = &self.reading else { return };
        // Only the log's cursor passes gaps. If a stream's cursor left offset 0 without a record, a
        // restart would wrongly report the tombstones in that gap as missed.
        let in_log = |next| (self.source.kind == Kind::Log).then_some((0, next));

        let passed = match item {
            Item::Progress { next_offset } => in_log(next_offset),
            Item::CaughtUp { next_offset } => {
                self.source.health.on_caught_up();
                in_log(next_offset)
            }
            // The subscription has failed instead, if these are losses that the consumer refuses.
            Item::Trimmed { to, .. } => Some((0, to)),
            Item::StreamTrimmed { stream, to } => Some((partition_of(&self.source.name, &stream), to)),
            // `await_record` decodes records, and a consumer never asks for a snapshot.
            Item::Records(_) | Item::Snapshot(_) => None,
        };

        if let Some((partition, next)) = passed {
            self.shared.update(|progress| {
                if progress.tenure == reading.tenure {
                    progress.pass(partition, next);
                }
            });
            self.maybe_mark_done();
        }
    }

    async fn await_stored(&mut self) -> Result<(), Failure> {
        self.shared.flush.notify_one();
        // Cannot fail, because `shared` has the sender.
        let _ = self.changes.wait_for(|progress| progress.is_stored() || progress.failure.is_some()).await;
        self.check()
    }

    async fn await_commit(&mut self) -> Result<Committed, Failure> {
        let Some(pending) = &mut self.pending else { return Ok(Committed::default()) };
        let answer = (&mut pending.answer).await;
        self.pending = None;
        if let Ok(answer) = answer {
            self.has_refused_commit &= answer.is_err();
            return answer;
        }

        // The keeper has ended, perhaps while the transaction was in flight.
        Err(Failure { outcome: Outcome::Unknown, ..self.shared.await_failure().await })
    }

    /// Waits for a `commit_with` that was cancelled. Its refusal ends the consumer, because a later
    /// commit would otherwise move the cursor past records whose results were never stored.
    async fn settle_cancelled_commit(&mut self) -> Result<(), ConsumeError> {
        match self.await_commit().await.and_then(|_| self.check()) {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.fail(failure)),
        }
    }

    fn check(&self) -> Result<(), Failure> {
        self.changes.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Ends the consumer. The keeper still stores the position, and releases the lock.
    fn fail(&mut self, failure: Failure) -> ConsumeError {
        let first = self.shared.fail(failure);
        self.reading = None;
        if let Some(keeper) = &mut self.keeper {
            keeper.channels = None;
        }
        first.into()
    }
}

fn usage(message: &str) -> Failure {
    Failure::refused(ErrorCode::Usage, message)
}
