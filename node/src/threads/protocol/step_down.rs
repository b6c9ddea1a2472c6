//! The leadership transfer of a node that shuts down.

use std::time::{Duration, Instant};

use graven_replica::{Answer, Now, Rejection};
use tokio::sync::oneshot;
use tracing::info;

use super::Protocol;
use crate::requests::input::ReplicaRequest;

/// A leadership transfer in progress, started because the node is shutting down.
pub(super) struct SteppingDown {
    pub(super) until: Instant,
    answer: oneshot::Receiver<Result<Answer, Rejection>>,
    done: oneshot::Sender<()>,
}

impl Protocol {
    /// Transfers the leadership to the most up-to-date voter, so that clients need not wait for an
    /// election timeout.
    pub(super) fn step_down(&mut self, now: Now, done: oneshot::Sender<()>) {
        let Some(successor) = self.replica.core().best_follower() else {
            // No leadership transfer is possible: either this node is not the leader, or there is
            // no other live voter.
            let _ = done.send(());
            return;
        };

        if self.replica.core().transferring().is_none() {
            info!("this node hands the leadership over, because it is stopping");
        }
        let (request, answer) =
            ReplicaRequest::new(move |replica, now, request| replica.transfer(now, request, successor));
        self.start_request(now, request);
        self.stepping_down = Some(SteppingDown { until: Instant::now() + STEP_DOWN_MAX, answer, done });
    }

    /// If the node is waiting for a leadership transfer before shutting down, ends that wait once
    /// the transfer has finished or timed out. Losing the leadership is not enough: the successor
    /// may need this node's vote, and this node's clients should learn who leads.
    pub(super) fn maybe_stepped_down(&mut self) {
        let Some(stepping) = &mut self.stepping_down else { return };
        let answered = !matches!(stepping.answer.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        if (answered || Instant::now() >= stepping.until)
            && let Some(stepping) = self.stepping_down.take()
        {
            let _ = stepping.done.send(());
        }
    }
}

/// How long a stopping leader waits for a successor.
const STEP_DOWN_MAX: Duration = Duration::from_secs(3);
