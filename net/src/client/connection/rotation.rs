//! The choice of the next node for a subscription or a watch that has lost its node.

use std::collections::BTreeSet;
use std::time::Duration;

use graven_protocol::{ErrorCode, Failure};
use tokio::time::Instant;

/// Tries each node once before it tries any node again. Begin a new one when a node has accepted.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
    tried: BTreeSet<String>,
    pub(crate) last: String,
    /// The first refusal by a node that was at its limit, and its time.
    limit: Option<(Instant, String)>,
    /// Whether every node that answers was tried.
    is_complete: bool,
}

impl Rotation {
    pub(crate) fn avoids(&self, node: &str) -> bool {
        self.tried.contains(node)
    }

    pub(crate) fn on_attempt(&mut self, node: &str) {
        if self.avoids(node) {
            self.is_complete = true;
            self.tried.clear();
        }
        self.tried.insert(node.to_owned());
        node.clone_into(&mut self.last);
    }

    pub(crate) fn on_failure(&mut self, message: &str) {
        // On the wire, only the message tells this refusal from other causes of `unavailable`.
        if self.limit.is_none() && message.contains("limits.connections") {
            self.limit = Some((Instant::now(), message.to_owned()));
        }
    }

    /// Fails if a node was at its limit `patience` ago, and no node has accepted since.
    pub(crate) fn check_limit(&self, patience: Duration) -> Result<(), Failure> {
        match &self.limit {
            Some((since, message)) if self.is_complete && since.elapsed() >= patience => {
                Err(Failure::refused(ErrorCode::Unavailable, format!("no node has room: {message}")))
            }
            _ => Ok(()),
        }
    }
}
