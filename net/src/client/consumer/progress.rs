//! The state that a consumer shares with its keeper.
//!
//! A record is first *delivered*, then *done*, and then *stored* in the cursor. A *tenure* is a
//! period in which the consumer holds its lock. A consumer without a lock has only one tenure.

use std::sync::Mutex;

use graven_protocol::Failure;
use graven_protocol::positions::RecordId;
use tokio::sync::{Notify, watch};

use super::Delivery;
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
    /// Indexed by partition. The log or a single stream is partition 0.
    partitions: Vec<Partition>,
    /// The partitions with deliveries that are not done.
    undone: Vec<u32>,
    /// Whether the keeper is moving the cursor.
    pub(super) is_storing: bool,
    /// The last delivered record.
    pub(super) last: Option<RecordId>,
    /// The number of the present tenure. Only the `Reading` with this number may deliver records.
    pub(super) tenure: u64,
    /// The fencing token of the lock, once this tenure's position is known.
    pub(super) fence: Option<u64>,
    /// The error that has ended the consumer.
    pub(super) failure: Option<Failure>,
}

/// The offset after the records of one partition that have reached each stage, or 0.
#[derive(Debug, Clone, Copy, Default)]
struct Partition {
    delivered: u64,
    done: u64,
    stored: u64,
}

/// Whether delivering a record marks the earlier deliveries as done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Earlier {
    AreDone,
    Stay,
}

impl Shared {
    /// Changes the progress without waking anybody.
    #[inline]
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

    pub(super) async fn await_failure(&self) -> Failure {
        let mut changes = self.progress.subscribe();
        loop {
            if let Some(failure) = &changes.borrow_and_update().failure {
                return failure.clone();
            }
            // Cannot fail, because `self` has the sender.
            let _ = changes.changed().await;
        }
    }
}

impl Progress {
    #[inline]
    pub(super) fn deliver(&mut self, delivery: &Delivery, earlier: Earlier) {
        let (number, next) = delivery.passed;
        self.last = Some(delivery.position().0);

        if earlier == Earlier::AreDone {
            // The usual case, in which the same partition is undone before and after.
            if self.undone == [number]
                && let partition = &mut self.partitions[number as usize]
                && next > partition.delivered.max(partition.stored)
            {
                partition.done = std::mem::replace(&mut partition.delivered, next);
                return;
            }
            self.mark_done();
        }
        self.pass(number, next);
    }

    /// Notes that all records of a partition before the offset `next` are delivered or skipped.
    #[inline]
    pub(super) fn pass(&mut self, number: u32, next: u64) {
        let partition = self.partition(number);
        if next > partition.delivered.max(partition.stored) {
            let was_done = std::mem::replace(&mut partition.delivered, next) == partition.done;
            if was_done {
                self.undone.push(number);
            }
        }
    }

    #[inline]
    pub(super) fn mark_done(&mut self) {
        while let Some(number) = self.undone.pop() {
            let partition = &mut self.partitions[number as usize];
            partition.done = partition.delivered;
        }
    }

    /// Notes that the cursor is at `offsets`.
    pub(super) fn on_stored(&mut self, offsets: &Offsets) {
        for (&number, &offset) in offsets {
            self.partition(number).stored = offset;
        }
    }

    pub(super) fn has_undone(&self) -> bool {
        !self.undone.is_empty()
    }

    pub(super) fn has_read(&self) -> bool {
        self.partitions.iter().any(|partition| partition.delivered > 0)
    }

    pub(super) fn is_stored(&self) -> bool {
        self.partitions.iter().all(|partition| partition.stored >= partition.done)
    }

    /// The offset after the deliveries, in each partition with deliveries that are not done.
    pub(super) fn undone(&self) -> Offsets {
        self.undone.iter().map(|&number| (number, self.partitions[number as usize].delivered)).collect()
    }

    pub(super) fn done(&self) -> Offsets {
        (0..).zip(self.partitions.iter().map(|partition| partition.done)).collect()
    }

    /// The later of the consumer's own position and the cursor, in each partition.
    pub(super) fn resume_at(&self) -> Offsets {
        (0..).zip(self.partitions.iter().map(|partition| partition.delivered.max(partition.stored))).collect()
    }

    #[inline]
    fn partition(&mut self, number: u32) -> &mut Partition {
        let index = number as usize;
        if index >= self.partitions.len() {
            self.partitions.resize(index + 1, Partition::default());
        }
        &mut self.partitions[index]
    }
}
