//! The deletion of segment files, which another thread can carry out while the log is written.
//!
//! The writer does all that comes before: it syncs the log, and takes the files out of its index or
//! its pool. At most one deletion is pending, so files go in order, and each removal is durable
//! before the next one begins. A crash during a deletion leaves a file that is merely not needed.
//!
//! The writer waits for the pending deletion before it deletes or reuses another file, before it
//! gives the name of a deleted spare to a new one, and when it closes.

use std::io;
use std::sync::{Arc, OnceLock};

use crate::error::{AppendError, SegmentId};
use crate::format::segment_name;
use crate::storage::disk::{Disk, remove_if_there};
use crate::types::Counters;
use crate::writer::joint_release;
use crate::writer::log::Wal;

/// A pending deletion. It happens once, on the first thread that runs it or waits for it, and must
/// have ended before its log is dropped.
#[derive(Clone)]
pub struct Deletion<D> {
    disk: D,
    files: Obsolete,
    bytes: u64,
    outcome: Arc<OnceLock<Result<(), AppendError>>>,
}

/// The files of a deletion.
#[derive(Clone, Copy)]
pub(crate) enum Obsolete {
    /// A released segment without readers.
    Segment(u64),
    /// A released segment that readers may still map, and that must not be truncated.
    BorrowedSegment(u64),
    /// Segments that go together, after [`joint_release::begin`].
    Joint { first: u64, count: u64 },
    /// The last spare of the pool.
    Spare(u64),
}

impl<D: Disk> Deletion<D> {
    /// Durably removes the files. If that is a single file without readers, passes its last handle
    /// to `free`, which may free the space in steps.
    ///
    /// # Errors
    /// A disk error. It also closes the log, at the next sync.
    pub fn run(&self, free: impl FnOnce(D::File)) -> Result<(), AppendError> {
        let delete = || {
            let file = match self.files {
                Obsolete::Segment(id) => self.disk.open_for_deletion(&segment_name(id)).ok(),
                _ => None,
            };
            self.remove()?;

            if let Some(file) = file {
                free(file);
            }
            Ok(())
        };
        self.outcome.get_or_init(delete).clone()
    }

    fn wait(&self) -> Result<(), AppendError> {
        self.outcome.get_or_init(|| self.remove()).clone()
    }

    fn remove(&self) -> Result<(), AppendError> {
        match self.files {
            Obsolete::Joint { first, count } => {
                let kept = first + count;
                joint_release::remove_marked(&self.disk, first + 1..kept, kept).map_err(failed("remove", first))
            }
            Obsolete::Segment(id) | Obsolete::BorrowedSegment(id) | Obsolete::Spare(id) => {
                remove_if_there(&self.disk, &segment_name(id)).map_err(failed("remove", id))?;
                // After a power failure, a gap between two segments would look like damage.
                self.disk.sync_dir().map_err(failed("sync the directory for", id))?;
                Ok(())
            }
        }
    }
}

impl<D: Disk> Wal<D> {
    /// Whether [`Wal::begin_deletion`] has something to delete or to reuse.
    #[doc(hidden)]
    #[must_use]
    pub fn is_deletion_due(&self) -> bool {
        self.is_releasing() || (self.closed.is_none() && self.pool.has_unaffordable_spare())
    }

    /// Like [`Wal::release_step`], but leaves the removal of files to the caller. Also gives up a
    /// surplus spare if space is scarce. Waits for the previous deletion.
    ///
    /// # Errors
    /// The first error closes the log for good.
    #[doc(hidden)]
    pub fn begin_deletion(&mut self) -> Result<Option<Deletion<D>>, AppendError> {
        self.finish_deletion()?;
        if let Some(spare) = self.pool.take_unaffordable_spare() {
            self.plan_deletion(Obsolete::Spare(spare.id), spare.capacity);
        } else {
            self.release_oldest()?;
        }
        Ok(self.deletion.clone())
    }

    /// Waits for the pending deletion, if any, and counts its space as free.
    ///
    /// # Errors
    /// The first error closes the log for good.
    #[doc(hidden)]
    pub fn finish_deletion(&mut self) -> Result<(), AppendError> {
        self.check_open()?;
        let Some(deletion) = self.deletion.take() else { return Ok(()) };
        deletion.wait().inspect_err(|error| self.closed = Some(error.clone()))?;

        let segments = match deletion.files {
            Obsolete::Segment(_) | Obsolete::BorrowedSegment(_) => 1,
            Obsolete::Joint { count, .. } => count,
            Obsolete::Spare(_) => 0,
        };
        Counters::sub(&self.counters.segments, segments);
        Counters::sub(&self.counters.bytes_on_disk, deletion.bytes);
        Ok(())
    }

    /// Finishes the pending deletion if that needs no wait, so that its error closes the log.
    pub(crate) fn maybe_finish_deletion(&mut self) -> Result<(), AppendError> {
        let has_ended = self.deletion.as_ref().is_some_and(|deletion| deletion.outcome.get().is_some());
        if has_ended { self.finish_deletion() } else { Ok(()) }
    }

    /// Waits for the pending deletion if it is that of a spare. Call this before the pool gains or
    /// loses a file, because the ids of the spares have no gaps.
    pub(crate) fn finish_spare_deletion(&mut self) -> Result<(), AppendError> {
        let is_spare = self.deletion.as_ref().is_some_and(|deletion| matches!(deletion.files, Obsolete::Spare(_)));
        if is_spare { self.finish_deletion() } else { Ok(()) }
    }

    pub(crate) fn plan_deletion(&mut self, files: Obsolete, bytes: u64) {
        assert!(self.deletion.is_none(), "files are deleted in order");
        self.deletion = Some(Deletion { disk: self.disk.clone(), files, bytes, outcome: Arc::default() });
    }
}

fn failed(operation: &'static str, id: u64) -> impl FnOnce(io::Error) -> AppendError {
    move |cause| AppendError::Closed { operation, segment: SegmentId(id), at: 0, cause: Arc::new(cause) }
}
