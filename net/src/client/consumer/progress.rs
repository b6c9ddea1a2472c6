//! The state that a consumer shares with its keeper.
//!
//! A record is first *delivered*, then *done*, and then *stored* in the cursor. A *tenure* is a
//! period in which the consumer holds its lock. A consumer without a lock has only one tenure.

use std::sync::Mutex;

use graven_protocol::Failure;
use graven_protocol::positions::RecordId;
use tokio::sync::{Notify, watch};

use super::reading::Reading;
use crate::client::cursors::store::Offsets;

#[derive(Debug, Default)]
pub(super) struct Shared {
    /// Deliveries change the progress without waking the receivers. All other changes wake them.
    pub(super) progress: watch::Sender<Progress>,
    /// The `Reading` that the keeper has opened for a new tenure, until the consumer takes it.
    pub(super) next_reading: Mutex<Option<Reading>>,
    /// Makes the keeper store the position now.
    pub(super) flush: Notify,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The partitions with deliveries that are not done.
    pub(super) delivered: Offsets,
    pub(super) done: Offsets,
    pub(super) stored: Offsets,
    /// The last delivered record.
    pub(super) last: Option<RecordId>,
    /// The number of the present tenure. Only the `Reading` with this number may deliver records.
    pub(super) tenure: u64,
    /// The fencing token of the lock, once this tenure's position is known.
    pub(super) fence: Option<u64>,
    /// The error that has ended the consumer.
    pub(super) failure: Option<Failure>,
}

impl Shared {
    /// Changes the progress without waking anybody.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Progress) -> T) -> T {
        let mut result = None;
        self.progress.send_if_modified(|progress| {
            result = Some(change(progress));
            false
        });
        result.expect("the sender has called the closure")
    }

    /// Ends the consumer. Returns the earlier error if it has ended already.
    pub(super) fn fail(&self, failure: Failure) -> Failure {
        let first = self.update(|progress| progress.failure.get_or_insert(failure).clone());
        self.progress.send_modify(|_| {});
        first
    }
}

impl Progress {
    /// Notes that all records of `partition` before the offset `next` are delivered or skipped.
    pub(super) fn pass(&mut self, partition: u32, next: u64) {
        let position = self.delivered.get(&partition).or(self.done.get(&partition)).copied();
        if position.max(self.stored.get(&partition).copied()) < Some(next) {
            self.delivered.insert(partition, next);
        }
    }

    pub(super) fn mark_done(&mut self) {
        while let Some((partition, next)) = self.delivered.pop_first() {
            self.done.insert(partition, next);
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        self.done.iter().all(|(partition, next)| self.stored.get(partition).copied().unwrap_or(0) >= *next)
    }

    /// The later of the consumer's own position and the cursor, in each partition.
    pub(super) fn resume_at(&self) -> Offsets {
        let mut offsets = self.stored.clone();
        for (&partition, &next) in self.done.iter().chain(&self.delivered) {
            offsets.entry(partition).and_modify(|offset| *offset = next.max(*offset)).or_insert(next);
        }
        offsets
    }
}
