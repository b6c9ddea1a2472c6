//! The handle to a lane of one's own, whose appends are stored in order up to the first failure.

use std::sync::Arc;

use graven_protocol::append::Ack;
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Append;
use super::gathered::{Answer, OnDrop};
use super::lane::{Lane, Owner, refused, refused_behind};
use super::lanes::{LaneId, Lanes};
use super::shared::Appends;
use crate::client::calls::progress;
use crate::client::session_pool::IdleSession;

/// Dropping this value stops none of the lane's appends.
#[derive(Debug)]
pub(super) struct OwnedLane {
    appends: Arc<Appends>,
    id: LaneId,
    changed: Arc<Notify>,
}

impl OwnedLane {
    pub(super) fn open(appends: &Arc<Appends>, session: IdleSession) -> OwnedLane {
        let owner = Owner::default();
        let changed = owner.changed.clone();
        let id = appends.change(|lanes| lanes.open_owned(owner, session, progress()));
        OwnedLane { appends: appends.clone(), id, changed }
    }

    /// Queues `append` as soon as the lane has room.
    pub(super) fn send(&self, append: Append, on_drop: OnDrop) -> impl Future<Output = Result<Answer, Failure>> {
        let mut append = Some(append);
        self.wait_for(move |lanes| {
            let max_bytes = lanes.max_bytes();
            let lane = lanes.lane(self.id);
            if let Err(failure) = self.check_open(lane) {
                return Some(Err(failure));
            }

            let append = append.take_if(|_| lane.load.bytes < max_bytes)?;
            Some(Ok(lanes.add(self.id, append, on_drop)))
        })
    }

    /// Waits until the calls so far are stored. Returns the lane's last acknowledgement.
    pub(super) async fn flush(&self) -> Result<Option<Ack>, Failure> {
        let (calls, earlier_failure) = {
            let mut lanes = self.appends.lanes();
            let lane = lanes.lane(self.id);
            // Otherwise a later call could be stored, and counted, before an earlier one.
            lane.close_batches(Instant::now());
            let unanswered = lane.load.calls as u64;
            let Owner { stored_calls, failure, unsent, .. } = owner(lane);
            (*stored_calls + unanswered, failure.clone().or_else(|| unsent.clone()))
        };

        let stored = self.wait_for(|lanes| match owner(lanes.lane(self.id)) {
            owner if owner.stored_calls >= calls => Some(Ok(owner.last_ack)),
            owner => owner.failure.clone().map(Err),
        });
        let last_ack = stored.await?;
        earlier_failure.map_or(Ok(last_ack), Err)
    }

    /// Notes that a call has failed before it reached the lane, and returns its error. Later calls
    /// are refused too, unless the call itself was invalid.
    pub(super) fn on_unsent(&self, failure: &Failure) -> Failure {
        if !matches!(failure.code, ErrorCode::Usage | ErrorCode::TooLarge) {
            owner(self.appends.lanes().lane(self.id)).unsent.get_or_insert_with(|| refused(failure));
            self.changed.notify_waiters();
        }
        refused(failure)
    }

    /// Keeps later calls from overtaking earlier ones to other targets.
    pub(super) fn close_batches(&self) {
        self.appends.lanes().lane(self.id).close_batches(Instant::now());
    }

    /// Refuses all later calls.
    pub(super) fn finish(&self) {
        owner(self.appends.lanes().lane(self.id)).is_finished = true;
        self.changed.notify_waiters();
    }

    pub(super) fn unanswered_calls(&self) -> usize {
        self.appends.lanes().lane(self.id).load.calls
    }

    fn check_open(&self, lane: &mut Lane) -> Result<(), Failure> {
        match owner(lane) {
            Owner { failure: Some(failure), .. } | Owner { unsent: Some(failure), .. } => Err(refused_behind(failure)),
            Owner { is_finished: true, .. } => Err(Failure::refused(ErrorCode::Closed, "the appender was finished")),
            _ => self.appends.pool.runtime.check(),
        }
    }

    /// Repeats `attempt` after each change of the lane, until it has a result.
    async fn wait_for<T>(&self, mut attempt: impl FnMut(&mut Lanes) -> Option<T>) -> T {
        if let Some(result) = self.appends.change(&mut attempt) {
            return result;
        }
        loop {
            let changed = self.changed.notified();
            if let Some(result) = self.appends.change(&mut attempt) {
                return result;
            }
            changed.await;
        }
    }
}

impl Drop for OwnedLane {
    fn drop(&mut self) {
        self.appends.change(|lanes| {
            owner(lanes.lane(self.id)).is_dropped = true;
            lanes.update(self.id);
        });
    }
}

fn owner(lane: &mut Lane) -> &mut Owner {
    lane.owner.as_mut().expect("the lane was opened with an owner")
}
