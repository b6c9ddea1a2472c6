//! Ways to end a repair that cannot get all missing entries: truncating the log before them, or
//! abandoning the repair.

use crate::repair::error::{RepairError, io_of};
use crate::repair::survey::entry_of;
use crate::repair::{LogRepair, RepairState, examine, initial_state, remove_unfinished};
use crate::storage::disk::Disk;

impl<D: Disk> LogRepair<D> {
    /// Tells the repair that entries up to `index` are committed, as known from a checkpoint.
    /// [`LogRepair::give_up`] then refuses to drop those entries. If they were lost in damage at
    /// the end of the log, the `recovering` marker file records the loss.
    pub fn note_committed(&mut self, index: u64) {
        self.known_commit = self.known_commit.max(index);
        self.state.highest.index = self.state.highest.index.max(index);
    }

    /// Gives up on fetching the entries that [`LogRepair::wanted`] returns. Those entries and all
    /// later ones then count as the damaged end of the log, which [`LogRepair::cut_tail`]
    /// truncates. Changes no files. Afterwards the positions in [`LogRepair::holes`] change, and
    /// entries supplied earlier may be needed again.
    ///
    /// Call this method only if every other node has reported that it lacks the entries, so that
    /// the entries cannot have been committed. Even if a report was wrong, this node cannot help
    /// elect a leader that lacks committed entries. After the truncation, a marker file keeps the
    /// node from voting until a leader has brought it up to date.
    ///
    /// # Errors
    /// [`RepairError::NoTail`] if `hole` is not the hole that is currently wanted, or has entries
    /// known to be committed; disk errors.
    pub fn give_up(&mut self, hole: usize) -> Result<(), RepairError> {
        let Some(wanted) = self.wanted().filter(|wanted| wanted.hole == hole) else { return Err(RepairError::NoTail) };
        let first = self.state.holes[wanted.hole].first;
        if first <= self.known_commit || first <= self.base.index {
            return Err(RepairError::NoTail);
        }

        let tolerant = &self.tolerant;
        let mut found = examine(tolerant, &self.options, self.origin)?;
        if !found.sequence.end_before(first, &|run, index| entry_of(tolerant, run, index))? {
            return Err(RepairError::NoTail);
        }

        let state = initial_state(tolerant, found, self.options.segment_bytes);
        let highest = self.state.highest.merge(state.highest);
        self.state = RepairState { highest, prepared: std::mem::take(&mut self.state.prepared), ..state };
        Ok(())
    }

    /// Aborts the repair and removes its unfinished replacement files. Segments that were already
    /// replaced stay repaired.
    ///
    /// # Errors
    /// Disk errors. Remaining files are removed when the log is opened.
    pub fn abandon(self) -> Result<(), RepairError> {
        drop(self.state);
        remove_unfinished(self.tolerant.inner()).map_err(io_of("remove an unfinished replacement from", 0))
    }
}
