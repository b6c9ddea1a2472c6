//! Commits Kafka's transactions; see [`graven_replica::features::staged::copy`].
//!
//! A commit copies the staged batches into their streams, in parts. The client's request copies the
//! first part, which is usually the only one. A task on the leader copies the remaining parts, even
//! of a commit that an earlier leader began.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use graven_net::server::{ErrorCode, Failure};
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_replica::features::staged::copy::{Part, Progress};
use graven_replica::features::staged::{Action, Claim, ProducerEpoch, Refusal};
use graven_replica::workers::copier::{Copier, CopyError};
use graven_replica::{Rejection, Replica};
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, warn};

use super::POLL_EVERY;
use crate::context::staged_state::StagedState;
use crate::context::{NodeContext, ReplicatedLog, Storage};
use crate::disk::calls::with_permit;
use crate::requests::ask::{ask, inspect};

use crate::requests::write_error::WriteError;
use crate::service::Admitted;

/// Pause of the background task that copies committed Kafka transactions, after a round in which it
/// copied nothing.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of committed Kafka transactions whose batches the background task copies into their
/// streams concurrently. Each transaction is copied in parts, with one part in memory at a time.
const COPIES_MAX: usize = 4;
/// How long a request to commit a Kafka transaction waits for the leader's disk, and for the
/// transaction's batches to be copied into their streams. This is shorter than the timeouts of
/// Kafka's clients, so that the clients get an answer and retry.
const WAIT_MAX: Duration = Duration::from_secs(5);

impl Admitted {
    /// Commits the Kafka transaction of the transactional id `id`, by copying its batches into
    /// their streams. This is the transaction that is open when the future is first polled. Fails
    /// with [`Refusal::Busy`] if copying takes too long; the copy then continues in the background.
    pub fn commit_transaction<'a>(
        &'a self,
        id: &'a str,
        producer: ProducerEpoch,
    ) -> BoxFuture<'a, Result<(), WriteError>> {
        Box::pin(async move {
            let context = &self.node.context;
            let claim = self.claim(id)?;
            let deadline = Instant::now() + WAIT_MAX;
            let progress = || {
                let id = id.to_owned();
                inspect(&context.log, move |replica| replica.progress_of(&id))
            };
            let from = unconstrained(progress()).await?.for_client();
            let begun = from.begun;

            // Hold one of the caller's request slots while the batches read below are in memory.
            // The limit on concurrent requests then also limits the memory that commits use.
            let turn = context.clients.limits.turn(&self.caller).await;
            let (_, part) = read(&context.log, &context.storage, Copier::default(), from).await?;
            let part = part.map_err(|cause| unread(&context.storage, &cause))?;
            let is_last = part.is_last();
            ask(&context.log, move |replica, now, request| replica.copy(now, request, Some((claim, producer)), part))
                .await?;
            drop(turn);
            if is_last {
                return Ok(());
            }

            context.staged.decided.notify_one();
            while Instant::now() < deadline {
                sleep(POLL_EVERY).await;
                let id = id.to_owned();
                if inspect(&context.log, move |replica| replica.transactional_ids().has_finished(&id, begun)).await? {
                    return Ok(());
                }
            }
            Err(Rejection::from(Refusal::Busy).into())
        })
    }
}

/// Reads the next part of a Kafka transaction's batches from the log, where they are staged until
/// the commit copies them into their streams. Starts at the position `from`. First waits until the
/// log entries with these batches are readable on this node.
async fn read(
    log: &ReplicatedLog,
    storage: &Storage,
    mut copier: Copier,
    from: Progress,
) -> Result<(Copier, Result<Part, CopyError>), WriteError> {
    let last = from.last;
    if log.view.borrow().readable_index < last.0 {
        let mut view = log.view.clone();
        let is_readable = timeout(WAIT_MAX, view.wait_for(|view| view.readable_index >= last.0)).await.is_ok();
        if !is_readable {
            return Err(Rejection::from(Refusal::Busy).into());
        }
    }
    let reader = storage.reader.clone();
    let read = move || {
        let part = copier.read(&reader, &from);
        (copier, part)
    };
    Ok(with_permit(&storage.disk_reads.recent, read).await?)
}

/// Converts a failed read of staged batches to a client error. Also reports any log damage, which
/// makes this node transfer the leadership and repair its log.
fn unread(storage: &Storage, cause: &CopyError) -> Failure {
    if let CopyError::Damaged(index) = cause {
        storage.damage_reports.report(*index);
    }
    Failure::refused(ErrorCode::Unavailable, format!("this node cannot read the transaction: {cause}"))
}

/// Starts the task that finishes the commits of Kafka's transactions.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_copying(
        Arc::downgrade(&context.log),
        Arc::downgrade(&context.storage),
        Arc::clone(&context.staged),
    ));
}

/// Background task for Kafka transactions. While this node is the leader, the task copies the
/// remaining batches of committed transactions. On every node, it publishes the state of unfinished
/// transactions. It ends when the node shuts down.
async fn keep_copying(log: Weak<ReplicatedLog>, storage: Weak<Storage>, staged: Arc<StagedState>) {
    let mut copiers = HashMap::<String, Copier>::new();
    let mut last_warning = String::new();
    let mut has_copied = false;
    loop {
        if !has_copied {
            let _ = timeout(PAUSE, staged.decided.notified()).await;
        }
        let Some(log) = log.upgrade().filter(|log| !log.local.is_embedded) else { return };
        let Some(storage) = storage.upgrade() else { return };

        let copies = survey(&log, &staged).await.unwrap_or_default();
        let mut before = std::mem::take(&mut copiers);
        let copy = |from: Progress| copy_next(&log, &storage, before.remove(&from.id).unwrap_or_default(), from);
        let results = join_all(Vec::from_iter(copies.iter().cloned().map(copy))).await;

        let mut warning = String::new();
        for (Progress { id, .. }, result) in copies.into_iter().zip(results) {
            match result {
                Ok(copier) => {
                    copiers.insert(id, copier);
                }
                Err(failure) => {
                    warning = format!("cannot finish the commit of the Kafka transaction {id:?} yet: {failure}")
                }
            }
        }
        if !warning.is_empty() && warning != last_warning {
            warn!("{warning}");
        }
        has_copied = !copiers.is_empty();
        last_warning = warning;
    }
}

/// Publishes the state of unfinished transactions. Returns the transactions to copy next.
async fn survey(log: &ReplicatedLog, staged: &StagedState) -> Result<Vec<Progress>, Failure> {
    let survey = |replica: &Replica| {
        let copies = Vec::from_iter(replica.copies().take(COPIES_MAX));
        (replica.transactional_ids().summary(now_ms()), copies)
    };
    let (open, copies) = inspect(log, survey).await?;
    staged.set_open(open);
    Ok(copies)
}

/// Copies the next part of a transaction's staged batches into their streams, starting at the
/// position `from`.
async fn copy_next(log: &ReplicatedLog, storage: &Storage, copier: Copier, from: Progress) -> Result<Copier, Failure> {
    let id = from.id.clone();
    let begun = from.begun;
    let (copier, part) = read(log, storage, copier, from).await?;
    match part {
        Ok(part) => ask(log, move |replica, now, request| replica.copy(now, request, None, part)).await?,
        Err(cause @ CopyError::Lost(_)) => {
            error!("only a part of the Kafka transaction {id:?} is committed: {cause}");
            let claim = Claim { id, by: "".into(), is_restricted: false };
            ask(log, move |replica, now, request| replica.stage(now, request, claim, Action::Abandon(begun))).await?
        }
        Err(cause) => return Err(unread(storage, &cause)),
    };
    Ok(copier)
}
