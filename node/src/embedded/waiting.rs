//! The batches whose callers wait for the state machine's responses.
//!
//! A batch is found by its offset once the leader has answered. A follower may apply a batch
//! earlier than that, so a batch that is sent through a session is also found by its sequence
//! number.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use graven_frame::Frame;
use graven_net::lock::lock;
use graven_replica::LogOffset;

use super::batches::Unanswered;
use super::state_machine::NodeError;

/// Identifies an append that is sent through a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AppendId {
    pub(super) session: u64,
    pub(super) sequence: u64,
}

/// The waiting batches of one node. Each is answered once, by whoever removes it.
#[derive(Debug)]
pub(super) struct Waiting<R>(Mutex<Table<R>>);

#[derive(Debug)]
struct Table<R> {
    /// The first offset that the machine has not applied; `None` once the machine has stopped.
    next: Option<LogOffset>,
    by_offset: BTreeMap<LogOffset, Unanswered<R>>,
    by_id: BTreeMap<AppendId, Unanswered<R>>,
}

impl<R> Waiting<R> {
    pub(super) fn new(next: LogOffset) -> Waiting<R> {
        Waiting(Mutex::new(Table { next: Some(next), by_offset: BTreeMap::new(), by_id: BTreeMap::new() }))
    }

    fn table(&self) -> MutexGuard<'_, Table<R>> {
        lock(&self.0)
    }

    /// Adds a committed batch whose first record has the offset `first`. The state machine must not
    /// have applied the batch yet.
    pub(super) fn insert_committed(&self, first: LogOffset, batch: Unanswered<R>) {
        self.table().insert_committed(first, batch);
    }

    /// Adds a batch that is about to be sent to the leader as the append `id`.
    pub(super) fn insert_sent(&self, id: AppendId, batch: Unanswered<R>) {
        let mut table = self.table();
        if table.next.is_some() {
            table.by_id.insert(id, batch);
        }
    }

    /// Records the leader's answer that the append `id` is committed, with its first record at the
    /// offset `first`.
    pub(super) fn on_committed(&self, id: AppendId, first: LogOffset) {
        let mut table = self.table();
        if let Some(batch) = table.by_id.remove(&id) {
            table.insert_committed(first, batch);
        }
    }

    /// Fails the append `id`, unless the machine has applied it.
    pub(super) fn fail(&self, id: AppendId, error: &NodeError) {
        let batch = self.table().by_id.remove(&id);
        if let Some(batch) = batch {
            batch.fail(error);
        }
    }

    /// Answers the callers of the batches in `frame`. `responses` has one item per applied record.
    /// If it is shorter than the frame, the frame's first records were skipped.
    pub(super) fn on_applied(&self, frame: &Frame, mut responses: impl ExactSizeIterator<Item = R>) {
        let applied = self.table().remove_applied(frame);

        let mut offset = LogOffset(frame.next_offset()) - responses.len() as u64;
        for (first, batch) in applied {
            responses.by_ref().take((first - offset) as usize).for_each(drop);
            offset = first + batch.callers.records() as u64;
            batch.into_callers().answer(&mut responses);
        }
    }

    /// Called after a snapshot was restored up to offset `next`. Fails the callers that wait for
    /// earlier records: this node will not apply those records, so it has no responses for them.
    pub(super) fn on_restored(&self, next: LogOffset) {
        let skipped = self.table().advance(next);
        for batch in skipped.into_values() {
            batch.fail(&NodeError::Skipped);
        }
    }

    /// Tells all present and later callers that the node has stopped.
    pub(super) fn close(&self) {
        *self.table() = Table { next: None, by_offset: BTreeMap::new(), by_id: BTreeMap::new() };
    }
}

impl<R> Table<R> {
    fn insert_committed(&mut self, first: LogOffset, batch: Unanswered<R>) {
        batch.callers.on_committed(first);
        match self.next {
            Some(next) if first < next => batch.fail(&NodeError::Skipped),
            Some(_) => drop(self.by_offset.insert(first, batch)),
            None => {}
        }
    }

    fn remove_applied(&mut self, frame: &Frame) -> BTreeMap<LogOffset, Unanswered<R>> {
        if !self.by_id.is_empty() {
            let mut first = LogOffset(frame.header().base_offset);
            for (header, _) in frame.group_starts().flatten() {
                let id = header.session.zip(header.sequence).map(|(session, sequence)| AppendId { session, sequence });
                if let Some(batch) = id.and_then(|id| self.by_id.remove(&id)) {
                    self.insert_committed(first, batch);
                }
                first += u64::from(header.count);
            }
        }
        self.advance(LogOffset(frame.next_offset()))
    }

    /// Advances the applied offset to `next`. Removes and returns the batches that begin before
    /// `next`.
    fn advance(&mut self, next: LogOffset) -> BTreeMap<LogOffset, Unanswered<R>> {
        self.next = self.next.map(|before| before.max(next));
        let later = self.by_offset.split_off(&next);
        std::mem::replace(&mut self.by_offset, later)
    }
}
