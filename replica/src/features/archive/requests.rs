//! The replica's inputs and outputs for the archiver.

use std::sync::Arc;

use super::holders::{self, ArchiveReport, ArchiveTask};
use super::table::FileList;
use crate::background::Deferred;
use crate::effect::Now;
use crate::offsets::LogOffset;
use crate::replica::Replica;

impl Replica {
    /// The list of archive files, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn archive(&self) -> &Arc<FileList> {
        self.tables.archive.visible().list()
    }

    /// The next task for the thread that maintains the archive's files. If `until` is given, a
    /// leader may plan to archive the log up to that offset. Building the task then takes time
    /// linear in the number of streams.
    #[must_use]
    pub fn archive_task(&self, until: Option<LogOffset>) -> ArchiveTask {
        self.deferred_archive_task(until)()
    }

    /// Like [`Replica::archive_task`], but returns a closure that builds the task. The work that is
    /// linear in the number of streams is done in the closure, so it can run on another thread.
    #[must_use]
    pub fn deferred_archive_task(&self, until: Option<LogOffset>) -> Deferred<ArchiveTask> {
        ArchiveTask::deferred(&self.ctx, &self.tables, until)
    }

    /// Handles the result of
    /// [`Archiver::round`](crate::workers::archive::archiver::Archiver::round).
    pub fn archive_kept(&mut self, now: Now, mut report: ArchiveReport) {
        self.reports.set_archive(std::mem::take(&mut report.held));
        self.checkpoints.needs_no_log_before(report.front);
        self.ctx.space.archive_bytes = report.local_bytes;

        let removals = holders::removals(&self.tables, &report);
        if let Some(entry) = holders::offer(&self.ctx, &self.tables, report) {
            let are_removals_logged = match removals {
                Some(removals) => self.propose(now, removals).is_ok(),
                None => true,
            };
            if are_removals_logged {
                // If the proposal fails, the next leader will plan the same change to the archive
                // again.
                let _ = self.propose(now, entry);
            }
        }
        self.settle(now);
    }
}
