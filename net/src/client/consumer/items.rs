//! A manual consumer for `graven read --cursor`, which prints whole items, and learns only later
//! and on another thread which records the next program has received.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::positions::RecordId;

use super::KeeperHandle;
use super::progress::Shared;
use crate::client::{ConsumeError, Records};

/// The cursor of a consumer whose items the program reads itself. Public only for the `graven`
/// command.
#[doc(hidden)]
#[derive(Debug)]
pub struct ItemCursor {
    pub(super) marks: CursorMarks,
    pub(super) keeper: KeeperHandle,
}

/// Tells an [`ItemCursor`] how far it may move. Public only for the `graven` command.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct CursorMarks(pub(super) Arc<Shared>);

impl ItemCursor {
    #[must_use]
    pub fn marks(&self) -> CursorMarks {
        self.marks.clone()
    }

    /// Resolves when the cursor cannot be moved any more. Cancel safe.
    pub async fn failed(&self) -> ConsumeError {
        self.marks.0.await_failure().await.into()
    }

    /// Like [`Consumer::close`](super::Consumer::close).
    pub async fn close(self) -> Result<(), ConsumeError> {
        Ok(self.keeper.close().await?)
    }
}

impl CursorMarks {
    /// Notes records before they are handled, so that the cursor moves only in their history.
    pub fn on_records(&self, records: &Records) {
        let last = RecordId { offset: records.last(), timestamp: records.frame.header().timestamp_ms };
        self.0.update(|progress| progress.last = Some(last));
    }

    /// Has the cursor moved now to the offset that `done` gives for each partition.
    pub fn commit(&self, done: &BTreeMap<u32, u64>) {
        self.0.update(|progress| {
            for (&partition, &next) in done {
                progress.pass(partition, next);
            }
            progress.mark_done();
        });
        self.0.flush.notify_one();
    }
}
