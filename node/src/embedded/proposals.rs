//! Proposals, which only the leader takes: they go straight to its protocol thread.

use std::sync::{Arc, Mutex, MutexGuard};

use graven_frame::{Group, GroupHeaderSpec};
use graven_net::lock::lock;
use graven_replica::append::sessions::Placed;
use graven_replica::{LogOffset, Rejection};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use super::answers::Proposal;
use super::batches::{Batches, ProposalBatch, ProposalLimits};
use super::state_machine::NodeError;
use super::waiting::Waiting;
use crate::requests::input::{Input, PendingAppend};
use crate::requests::refused::client_error;

/// Gathers proposals until the protocol thread collects them.
pub(super) struct Proposer<R> {
    inputs: mpsc::Sender<Input>,
    shared: Arc<Shared<R>>,
}

struct Shared<R> {
    /// The batches that the protocol thread has not taken yet. While there are any, exactly one
    /// message to that thread is pending: a [`Collector`], which takes them all.
    batches: Mutex<Batches<R>>,
    waiting: Arc<Waiting<R>>,
}

impl<R> Shared<R> {
    fn batches(&self) -> MutexGuard<'_, Batches<R>> {
        lock(&self.batches)
    }
}

impl<R: Send + 'static> Proposer<R> {
    pub(super) fn new(inputs: mpsc::Sender<Input>, limits: ProposalLimits, waiting: Arc<Waiting<R>>) -> Proposer<R> {
        Proposer { inputs, shared: Arc::new(Shared { batches: Mutex::new(Batches::new(limits)), waiting }) }
    }

    pub(super) fn propose(&self, meta: &[u8], payload: &[u8]) -> Result<Proposal<R>, NodeError> {
        let mut batches = self.shared.batches();
        let room = batches.is_empty().then(|| self.inputs.try_reserve()).transpose();
        let room = room.map_err(|error| match error {
            TrySendError::Full(()) => NodeError::Busy,
            TrySendError::Closed(()) => NodeError::Stopped,
        })?;

        let share = batches.push(&[(meta, payload)])?;
        drop(batches);

        if let Some(room) = room {
            let collector = Collector(Some(Arc::clone(&self.shared)));
            room.send(Input::Proposals(Box::new(move || collector.collect())));
            // If the queue was closed after the slot was reserved, the message stays in the queue
            // and is never run or dropped. So create another `Collector` and drop it: its
            // destructor fails all waiting proposals.
            if self.inputs.is_closed() {
                drop(Collector(Some(Arc::clone(&self.shared))));
            }
        }
        Ok(Proposal(share))
    }
}

/// Runs on the protocol thread and takes all waiting batches. If the collector is dropped because
/// that thread has ended, the batches' callers get the error that the node has stopped.
struct Collector<R>(Option<Arc<Shared<R>>>);

impl<R: Send + 'static> Collector<R> {
    fn collect(mut self) -> Vec<(Group, PendingAppend)> {
        let Some(shared) = self.0.take() else { return Vec::new() };
        let batches = shared.batches().take(usize::MAX);
        batches.into_iter().map(|batch| append_of(batch, Arc::clone(&shared.waiting))).collect()
    }
}

impl<R> Drop for Collector<R> {
    fn drop(&mut self) {
        if let Some(shared) = self.0.take() {
            let batches = shared.batches().take(usize::MAX);
            drop(batches);
        }
    }
}

fn append_of<R: Send + 'static>(batch: ProposalBatch<R>, waiting: Arc<Waiting<R>>) -> (Group, PendingAppend) {
    let ProposalBatch { mut builder, unanswered, .. } = batch;
    // This callback adds the callers to `waiting`. The protocol thread runs it before publishing
    // the commit, so the state machine's thread finds the callers when it applies their records.
    let on_answer = move |answer: Result<Placed, Rejection>| match answer {
        // A proposal names no stream, so `first` is a log offset.
        Ok(placed) => waiting.insert_committed(LogOffset(placed.first), unanswered),
        Err(rejection) => unanswered.fail(&client_error(rejection).into()),
    };
    (builder.finish(GroupHeaderSpec::default()), PendingAppend::local(Box::new(on_answer)))
}
