//! Requests to the replica, on their way to the protocol thread.

use std::fmt;

use graven_replica::{Answer, Now, Rejection, Replica, RequestId};
use tokio::sync::oneshot;

/// A client's request to the replica. The replica answers either immediately, or when the request's
/// log entry is committed.
pub(crate) struct ReplicaRequest {
    /// The closure that the protocol thread runs to submit the request to the replica.
    pub(crate) start: Box<Start>,
    pub(crate) reply: oneshot::Sender<Result<Answer, Rejection>>,
}

type Start = dyn FnOnce(&mut Replica, Now, RequestId) + Send;

impl ReplicaRequest {
    pub(crate) fn new(
        start: impl FnOnce(&mut Replica, Now, RequestId) + Send + 'static,
    ) -> (ReplicaRequest, oneshot::Receiver<Result<Answer, Rejection>>) {
        let (reply, answer) = oneshot::channel();
        (ReplicaRequest { start: Box::new(start), reply }, answer)
    }
}

impl fmt::Debug for ReplicaRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplicaRequest")
    }
}
