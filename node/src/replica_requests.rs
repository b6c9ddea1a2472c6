//! Requests to the replica, on their way to the protocol thread.

use std::fmt;

use graven_replica::{Answer, Now, Rejection, Replica, RequestId};
use tokio::sync::oneshot;

/// A request that the replica answers at once, or when an entry is committed.
pub(crate) struct ReplicaRequest {
    /// Run by the protocol thread to submit the request to the replica.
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
