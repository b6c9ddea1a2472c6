//! Two lists: the leader's command queues, and the kinds of request that need a log entry of their
//! own.

use crate::commands::Queues;
use crate::features::audit::commands::AuditQueue;
use crate::features::cursors::commands::CursorQueue;
use crate::features::groups::commands::GroupQueue;
use crate::features::keys::commands::KeyQueue;
use crate::features::locks::commands::LockQueue;
use crate::features::staged::validate::QueuedAction;
use crate::features::streams::commands::StreamQueue;
use crate::features::transactions::validate::QueuedTransaction;
use crate::features::work::commands::StreamCursorQueue;

impl Default for Queues {
    fn default() -> Queues {
        Queues(vec![
            Box::<CursorQueue>::default(),
            // The lock queue comes before the key queue, so that one disk write both ends a lease
            // and deletes the keys that are bound to that lease.
            Box::<LockQueue>::default(),
            Box::<KeyQueue>::default(),
            Box::<StreamQueue>::default(),
            Box::<StreamCursorQueue>::default(),
            Box::<GroupQueue>::default(),
            Box::<AuditQueue>::default(),
        ])
    }
}

/// A request that waits in order with its client's appends, but gets a log entry of its own.
#[derive(Debug)]
pub(crate) enum OwnEntry {
    Transaction(Box<QueuedTransaction>),
    Staged(Box<QueuedAction>),
}

impl OwnEntry {
    pub(crate) fn len_bytes(&self) -> usize {
        match self {
            OwnEntry::Transaction(queued) => queued.transaction.len_bytes(),
            OwnEntry::Staged(queued) => queued.len_bytes(),
        }
    }
}
