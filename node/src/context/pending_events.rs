//! The changes on this node whose audit events are not committed yet.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of changes whose events are not committed yet.
const PENDING_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct PendingEvents(Arc<Semaphore>);

impl Default for PendingEvents {
    fn default() -> PendingEvents {
        PendingEvents(Arc::new(Semaphore::new(PENDING_MAX)))
    }
}

impl PendingEvents {
    /// Counts an event until the permit is dropped; `None` if too many are pending.
    pub(crate) fn add(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.available_permits() == PENDING_MAX
    }
}
