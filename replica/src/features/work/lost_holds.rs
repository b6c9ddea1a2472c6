//! Remembers the records that workers have lost, so that a late acknowledgement is told so.
//!
//! A cursor has only the newest hold of each unfinished record. Once the record has gone to another
//! worker or to the dead letters, its cursor cannot tell a late acknowledgement from a repeated
//! one. This memory can. It changes only answers, so it is in no checkpoint: a node that starts
//! knows the losses since its checkpoint.

use graven_protocol::work::Report;

use super::queue::{Clock, WorkQueue};
use super::table::{Applied, CursorChange, CursorCommand};
use crate::offsets::StreamOffset;
use crate::shared_map::SharedMap;

/// Maximum number of lost records. Those of the oldest holds are forgotten first.
const LOST_MAX: usize = 65_536;

/// A record that a worker has lost, and the hold under which the worker had it.
pub(super) type LostRecord = (u64, StreamOffset);

/// The id of the stream of each lost record. The ids of holds are unique among all cursors.
#[derive(Debug, Clone, Default)]
pub struct LostHolds(SharedMap<LostRecord, u64>);

impl LostHolds {
    pub(super) fn add(&mut self, stream: u64, records: Vec<LostRecord>) {
        if records.is_empty() {
            return;
        }
        for record in records {
            self.0.insert(record, stream);
        }

        let excess = self.0.len().saturating_sub(LOST_MAX);
        let forgotten = Vec::from_iter(self.0.iter().take(excess).map(|(record, _)| *record));
        for record in forgotten {
            self.0.remove(&record);
        }
    }

    /// The id of the stream in which `hold` has lost records.
    #[must_use]
    pub fn stream_of(&self, hold: u64) -> Option<u64> {
        self.of(hold).next().map(|(_, stream)| stream)
    }

    fn of(&self, hold: u64) -> impl Iterator<Item = (StreamOffset, u64)> {
        let later = self.0.range_from(std::ops::Bound::Included(&(hold, StreamOffset::ZERO)));
        later.take_while(move |((of, _), _)| *of == hold).map(|((_, offset), stream)| (*offset, *stream))
    }

    /// If `command` is an acknowledgement, adds the lost records that it names to `foreign`.
    /// `queue` is the cursor after the command.
    pub(super) fn complete_ack(&self, command: &CursorCommand, queue: &WorkQueue, now_ms: u64, foreign: &mut Vec<u64>) {
        let CursorChange::Report { hold, offsets, report: Report::Ack } = &command.change else { return };
        let is_named = |offset: &StreamOffset| offsets.is_empty() || offsets.contains(offset);
        let gone = self.of(*hold).filter(|(_, stream)| *stream == command.key.0).map(|(offset, _)| offset);

        // An acknowledgement of the whole hold passes over the records whose lease has been ended.
        let unfinished = queue.unfinished.of_hold(*hold).take_while(|_| offsets.is_empty());
        let ended = unfinished.filter(|(_, delivery)| delivery.is_forfeited(now_ms));

        foreign.extend(gone.filter(is_named).chain(ended.map(|(offset, _)| offset)).map(|offset| offset.0));
        foreign.sort_unstable();
        foreign.dedup();
    }
}

impl CursorCommand {
    /// Like [`CursorCommand::run`], and also returns the records that the command takes from their
    /// workers.
    pub(super) fn run_noting_losses(
        &self,
        row: &mut Option<WorkQueue>,
        clock: &mut Clock<'_>,
    ) -> Option<(Applied, Vec<LostRecord>)> {
        let may_take = matches!(
            self.change,
            CursorChange::Take { .. } | CursorChange::TakeIsolating { .. } | CursorChange::Moved(_)
        );
        let before = row.as_ref().filter(|_| may_take).map(|queue| queue.unfinished.records().clone());

        let applied = self.run(row, clock)?;
        let (Some(before), Some(queue)) = (before, row) else { return Some((applied, Vec::new())) };

        let changed = before.not_shared_with(queue.unfinished.records());
        let forfeited = changed.filter(|(_, delivery)| delivery.is_forfeited(clock.now_ms));
        let mut lost = Vec::from_iter(forfeited.map(|(offset, delivery)| (delivery.hold, *offset)));
        lost.retain(|(hold, offset)| queue.unfinished.get(offset).is_none_or(|delivery| delivery.hold != *hold));
        Some((applied, lost))
    }
}
