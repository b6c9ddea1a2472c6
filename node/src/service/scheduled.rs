//! Scheduled records: the task that appends them to their streams when they are due. The rules for
//! scheduled records are in [`graven_replica::features::scheduled`], and clients schedule records
//! through [transactions](super::transactions).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use graven_net::server::Failure;
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_raft::Role;
use graven_replica::features::scheduled::deliveries::DeliveryInput;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::archive::remote::ObjectFault;
use graven_replica::workers::mover::{Mover, Plan};
use tokio::time::sleep;
use tracing::{debug, warn};

use super::streams::feed::unread;
use crate::context::{NodeContext, ReplicatedLog, Storage};
use crate::disk::calls::{Waiter, with_permit};
use crate::requests::ask::ask;

/// Pause between two checks for due records, while any record is due soon. A scheduled record may
/// be delivered late by about this much.
const PAUSE: Duration = Duration::from_millis(100);
/// Pause between two checks for due records, while no record is due soon. A newly scheduled record
/// is noticed within this time.
const IDLE_PAUSE: Duration = Duration::from_millis(400);
/// A record counts as due soon if it is due within this many milliseconds. The value leaves a
/// margin for a node whose clock is somewhat behind.
const SOON_MS: u64 = 5_000;

/// Starts the task that delivers scheduled records.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_moving(Arc::downgrade(&context.log), Arc::downgrade(&context.storage)));
}

/// Background task that tracks the scheduled records on this node. While this node is the leader,
/// the task appends due records to their streams. It ends when the node shuts down.
async fn keep_moving(log: Weak<ReplicatedLog>, storage: Weak<Storage>) {
    let mut rounds = Rounds::default();
    let mut pause = PAUSE;
    loop {
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let Some(log) = log.upgrade().filter(|log| !log.local.is_embedded) else { return };
        let Some(storage) = storage.upgrade() else { return };

        // A failure is routine: leadership has moved, or the stream was dropped.
        pause = rounds.run(&log, &storage).await.unwrap_or_else(|failure| {
            debug!("cannot move scheduled records now: {failure}");
            PAUSE
        });
    }
}

#[derive(Default)]
struct Rounds {
    mover: Mover,
    /// The last read error that was logged.
    warning: Option<String>,
}

impl Rounds {
    /// Runs one round of delivering due scheduled records. Returns the pause before the next round.
    async fn run(&mut self, log: &ReplicatedLog, storage: &Storage) -> Result<Duration, Failure> {
        let survey = ask(log, |replica, now, request| replica.survey_schedules(now, request)).await?;
        let survey = survey.typed::<DeliveryInput>()?;
        if survey.is_empty() {
            *self = Rounds::default();
            return Ok(IDLE_PAUSE);
        }

        // Wait until the log entries up to `survey.index` are readable on this node. They are
        // already committed, so only the local sync may be missing.
        if log.view.clone().wait_for(|view| view.readable_index >= survey.index.0).await.is_err() {
            return Ok(PAUSE);
        }

        // Poll less often while nothing is due soon, because each round spends time on every stream
        // that has scheduled records.
        let pause = if survey.has_work_by(now_ms() + SOON_MS) { PAUSE } else { IDLE_PAUSE };

        let mut mover = std::mem::take(&mut self.mover);
        let reader = storage.records.clone();
        let plan = move || (Waiter::Hurried.run(|| mover.plan(&reader, &survey)), mover);
        let (Plan { moves, has_more, error }, mover) = with_permit(&storage.disk_reads.recent, plan).await?;
        self.mover = mover;

        let leads = log.view.borrow().role == Role::Leader;
        let warning = match error {
            Some(RecordReadError::Bucket(ObjectFault::Pending)) => self.warning.clone(),
            error => error.map(|error| unread(storage, &error).message).filter(|_| leads),
        };
        if let Some(warning) = warning.as_ref().filter(|_| warning != self.warning) {
            warn!("cannot read scheduled records: {warning}");
        }
        self.warning = warning;

        let submit = |step| ask(log, move |replica, now, request| replica.move_scheduled(now, request, step));
        for answer in join_all(Vec::from_iter(moves.into_iter().map(submit))).await {
            answer?;
        }
        Ok(if has_more { Duration::ZERO } else { pause })
    }
}
