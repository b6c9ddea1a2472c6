//! The trait that each [operation](crate::service::operations) implements.

use std::sync::Arc;

use graven_net::server::Caller;
use graven_protocol::operation::Operation;
use graven_replica::{LogOffset, StreamOffset};

use crate::context::NodeContext;
use crate::requests::refused::Refused;

/// The server-side implementation of a client operation.
pub(crate) trait Execute: Operation {
    /// Whether `execute` itself checks the caller's rights to the stream, key and lock names in the
    /// request. If this is false, the operation is refused to every caller that is restricted to
    /// certain names.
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

/// The description of a change in the audit log.
pub(crate) struct Change {
    /// The kind of change, such as `trim`.
    pub(crate) what: &'static str,
    pub(crate) target: Target,
}

impl Change {
    pub(crate) fn new(what: &'static str, target: Target) -> Change {
        Change { what, target }
    }
}

/// What an audited operation changes: the log, a stream, or something else that is given as text.
#[derive(Debug)]
pub(crate) enum Target {
    /// The change affects the log's records before this offset.
    Log(LogOffset),
    Stream {
        id: u64,
        /// The offset up to which the stream is trimmed.
        before: Option<StreamOffset>,
        /// Text that follows the stream's name in the audit event.
        suffix: String,
    },
    Other(String),
}
