//! The hidden streams in which [scheduled](crate::features::scheduled) records wait. Stream lookups
//! for readers and clients do not return hidden streams.

use std::sync::Arc;

use graven_raft::Index;

use super::{Stream, Streams};
use crate::features::streams::schedule::hidden_name;
use crate::offsets::LogPosition;
use crate::shared_map::SharedSet;
use crate::shares::Usage;

/// Totals and indexes of all scheduled records that wait for delivery, as of the end of the log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Schedules {
    pub(crate) records: usize,
    pub(crate) bytes: u64,
    /// Number of waiting records that are charged to each client. A stream's scheduled records are
    /// all charged to the client that first scheduled records for it.
    pub(crate) by_owner: Usage,
    /// The internal streams in which scheduled records are waiting, as pairs of earliest due time
    /// and stream id.
    waiting: SharedSet<(u64, u64)>,
    /// The internal streams in which scheduled records are waiting, as pairs of the oldest record's
    /// log position and the stream id.
    by_place: SharedSet<(LogPosition, u64)>,
}

impl Schedules {
    pub(super) fn replace(&mut self, before: Option<&Stream>, after: Option<&Stream>) {
        let waits = |row: &&Stream| row.schedule().records > 0;
        if let Some(row) = before.filter(waits) {
            let schedule = row.schedule();
            self.records -= schedule.records as usize;
            self.bytes -= schedule.bytes;
            self.by_owner.remove(row.owner, schedule.records as usize);
            self.waiting.remove(&(schedule.next_due_ms, row.info.id));
            self.by_place.remove(&(row.mark().place, row.info.id));
        }
        if let Some(row) = after.filter(waits) {
            let schedule = row.schedule();
            self.records += schedule.records as usize;
            self.bytes += schedule.bytes;
            self.by_owner.add(row.owner, schedule.records as usize);
            self.waiting.insert((schedule.next_due_ms, row.info.id));
            self.by_place.insert((row.mark().place, row.info.id));
        }
    }
}

impl Streams {
    /// The hidden stream that holds the scheduled records for the stream `target`, including
    /// uncommitted changes.
    pub(crate) fn hidden_of(&self, target: u64) -> Option<&Arc<Stream>> {
        self.latest.named(&hidden_name(target))
    }

    pub(crate) fn committed_hidden_of(&self, target: u64) -> Option<&Arc<Stream>> {
        self.visible.named(&hidden_name(target))
    }

    /// Looks up a stream by id in the committed state. Unlike [`Streams::get`], also finds the
    /// internal streams that hold scheduled records.
    pub(crate) fn committed(&self, id: u64) -> Option<&Arc<Stream>> {
        self.visible.by_id.get(&id)
    }

    /// The internal streams in which scheduled records wait for delivery, ordered by their earliest
    /// due time. Includes uncommitted changes.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.waiting_from((0, 0))
    }

    /// The internal streams in which scheduled records wait for delivery ([`Streams::waiting`]),
    /// from `first` on. They are sorted by earliest delivery time and then id; `first` is such a
    /// pair.
    pub(crate) fn waiting_from(&self, first: (u64, u64)) -> impl Iterator<Item = &Arc<Stream>> {
        self.summary.schedules.waiting.range_from(&first).filter_map(|(_, id)| self.latest(*id))
    }

    /// Among the internal streams in which scheduled records wait for delivery
    /// ([`Streams::waiting`]), the one whose oldest record is earliest in the log.
    pub(crate) fn oldest_waiting(&self) -> Option<&Arc<Stream>> {
        self.latest(self.summary.schedules.by_place.first()?.1)
    }

    /// Marks the log entry `index` as not applied yet, so that a further command of the same entry
    /// can be applied.
    pub(crate) fn reopen(&mut self, index: Index) {
        self.noted = self.noted.min(index.previous());
    }
}
