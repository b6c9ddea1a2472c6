//! Ends a repair without all entries: gives up entries that no node has, or the whole repair.

use crate::disk::Disk;
use crate::repair::error::{RepairError, io_of};
use crate::repair::survey::entry_of;
use crate::repair::{Laid, LogRepair, examine, lay_out, remove_unfinished};

impl<D: Disk> LogRepair<D> {
    /// Notes that entries up to `index` are committed, according to a checkpoint. They will not be
    /// given up, and the marker will include them if they are lost with the end of the log.
    pub fn note_committed(&mut self, index: u64) {
        self.known_commit = self.known_commit.max(index);
        self.laid.highest.0 = self.laid.highest.0.max(index);
    }

    /// Treats the hole returned by [`LogRepair::wanted`], and everything after it, as a damaged end
    /// of the log. [`LogRepair::cut_tail`] can cut it when the holes before it are complete. This
    /// changes no files. Afterwards the holes have new numbers, and entries of earlier ones may be
    /// needed again.
    ///
    /// Call it only if every other node has said that it does not have the entries. Then no
    /// majority has them, so they were never committed, and a leader would replace them. The marker
    /// written by the cut keeps this node from voting until a leader has sent it enough entries, so
    /// a wrong answer of a node does no harm.
    ///
    /// # Errors
    /// [`RepairError::NoTail`] if `hole` is not the wanted one, or has entries known to be
    /// committed; disk errors.
    pub fn give_up(&mut self, hole: usize) -> Result<(), RepairError> {
        let Some(wanted) = self.wanted().filter(|wanted| wanted.hole == hole) else { return Err(RepairError::NoTail) };
        let first = self.laid.holes[wanted.hole].first;
        if first <= self.known_commit || first <= self.base.index {
            return Err(RepairError::NoTail);
        }
        let tolerant = &self.tolerant;
        let mut found = examine(tolerant, &self.options, self.origin)?;
        if !found.sequence.end_before(first, &|run, index| entry_of(tolerant, run, index))? {
            return Err(RepairError::NoTail);
        }
        let laid = lay_out(tolerant, found, self.options.segment_bytes);
        let highest = (self.laid.highest.0.max(laid.highest.0), self.laid.highest.1.max(laid.highest.1));
        self.laid = Laid { highest, prepared: std::mem::take(&mut self.laid.prepared), ..laid };
        Ok(())
    }

    /// Ends the repair with incomplete holes, and removes unfinished replacements. Segments that
    /// were repaired stay.
    ///
    /// # Errors
    /// Disk errors. Remaining files are removed when the log is opened.
    pub fn abandon(self) -> Result<(), RepairError> {
        drop(self.laid);
        remove_unfinished(self.tolerant.inner()).map_err(io_of("remove an unfinished replacement from", 0))
    }
}
