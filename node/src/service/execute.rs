//! The trait that each [operation](super::operations) implements.

use std::sync::Arc;

use graven_net::server::Caller;
use graven_protocol::operation::Operation;

use crate::context::NodeContext;
use crate::refused::Refused;

/// The server-side implementation of a client operation.
pub(crate) trait Execute: Operation {
    /// Whether `execute` checks the names that the caller uses. Otherwise the operation is refused
    /// to all callers that are restricted to some names.
    const CHECKS_SCOPE: bool = false;

    /// The audit log's description of the operation; `None` if it is reversible or routine.
    fn change(&self) -> Option<Change> {
        None
    }

    /// Executes the operation on this node. The caller's role is checked already.
    fn execute(
        self,
        context: &Arc<NodeContext>,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Reply, Refused>> + Send;
}

/// A change for the audit log: its kind, such as `trim`, and what it applies to.
pub(crate) type Change = (&'static str, Target);

#[derive(Debug)]
pub(crate) enum Target {
    /// The log's records before this offset.
    Log(u64),
    /// A stream: its id, the offset before which it is trimmed, and text to append to its name.
    Stream(u64, Option<u64>, String),
    Other(String),
}
