//! The streams that requests on this node are using. `service/streams/ttl.rs` keeps them from
//! expiring.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_net::lock::lock;

/// The streams that are in use, or were since the last [`StreamUses::take`], by id.
#[derive(Debug, Default)]
pub(crate) struct StreamUses(Mutex<HashMap<u64, Use>>);

#[derive(Debug, Default)]
struct Use {
    /// Each open request holds one more reference.
    requests: Arc<()>,
    is_taken: bool,
}

/// One request's use of a stream, which ends when this guard is dropped.
#[derive(Debug)]
pub struct InUse {
    _request: Arc<()>,
}

/// Which of the lasting uses [`StreamUses::take`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lasting {
    All,
    New,
}

impl StreamUses {
    /// Begins a use of the stream `id`. The stream must exist, which bounds the size of the map.
    pub(crate) fn begin(&self, id: u64) -> InUse {
        InUse { _request: Arc::clone(&lock(&self.0).entry(id).or_default().requests) }
    }

    /// Returns the streams whose use has ended since the last call, and those still in use.
    pub(crate) fn take(&self, lasting: Lasting) -> Vec<u64> {
        let mut ids = Vec::new();
        lock(&self.0).retain(|id, used| {
            let is_open = Arc::strong_count(&used.requests) > 1;
            if !is_open || !used.is_taken || lasting == Lasting::All {
                ids.push(*id);
            }
            used.is_taken = true;
            is_open
        });
        ids
    }
}
