//! Tracks which records printed by `graven read --cursor` have reached the program that reads
//! stdout.
//!
//! A record that is still in a pipe or socket is lost if that program dies. So a record counts as
//! delivered only when all its bytes are written, and the kernel reports that they were read.

use std::collections::VecDeque;
use std::fs::File;
use std::sync::{Mutex, MutexGuard};

use graven_net::lock::lock;

use crate::out::warn;
use crate::records::read::backlog::{Backlog, Unread, Writes};

/// The largest write to a pipe that POSIX guarantees to be atomic.
const PIPE_BUF: usize = 4096;

/// Tracks which printed records the reader of stdout has consumed. Shared by the thread that prints
/// and the task that advances the cursor.
#[derive(Debug)]
pub(crate) struct Delivered {
    /// `None` if written output counts as delivered.
    backlog: Option<Backlog>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Bytes written to stdout so far.
    written: u64,
    /// Bytes handed to writes so far.
    expected: u64,
    /// Whether stdout's reader is gone, and no further record can count as delivered.
    is_discarded: bool,
    /// The records that stdout's reader has not consumed yet.
    ends: VecDeque<RecordEnd>,
    /// The offset after the last record that stdout's reader has consumed; 0 if there is none.
    offset: u64,
}

#[derive(Debug, Clone, Copy)]
struct RecordEnd {
    /// The byte position in the output at which the record ends.
    position: u64,
    /// The record's offset plus one.
    next_offset: u64,
}

impl Delivered {
    pub(crate) fn new(stdout: &File) -> Delivered {
        let backlog = Backlog::of(stdout).unwrap_or_else(|_| {
            warn(
                "cannot tell what the next program has read from this kind of stdout, so the cursor passes records \
                 once they are written; print into a pipe or a file to avoid that",
            );
            None
        });
        Delivered { backlog, progress: Mutex::default() }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    /// Maximum size of one write to stdout. Writes to a pipe must be atomic. Otherwise the pipe
    /// could hold bytes that were not yet reported to `wrote`, and the progress of stdout's reader
    /// would be underestimated.
    pub(crate) fn write_bytes_max(&self) -> usize {
        if self.backlog.is_some() { PIPE_BUF } else { usize::MAX }
    }

    /// Registers the records in a buffer of `bytes` that is about to be written. Each item is a
    /// record's end position in that buffer, and its record offset plus one.
    pub(crate) fn expect(&self, bytes: usize, ends: impl Iterator<Item = (usize, u64)>) {
        // Call `offset` for its side effect: it removes delivered records from `ends`, which keeps
        // that queue small.
        self.offset();
        let progress = &mut *self.progress();
        // After a failed write, `expected` must stay ahead of `written` for good.
        progress.expected += bytes as u64;
        for (end, next_offset) in ends {
            progress.ends.push_back(RecordEnd { position: progress.written + end as u64, next_offset });
        }
    }

    pub(crate) fn wrote(&self, bytes: usize) {
        self.progress().written += bytes as u64;
    }

    /// The offset after the last record that stdout's reader has consumed. The cursor may advance
    /// to this offset.
    pub(crate) fn offset(&self) -> u64 {
        let mut progress = self.progress();
        let writes = if progress.written == progress.expected { Writes::Complete } else { Writes::Incomplete };
        let measured = self.backlog.as_ref().map_or(Ok(Unread::AtMost(0)), |backlog| backlog.measure(writes));
        progress.is_discarded = matches!(measured, Ok(Unread::Discarded));
        let Ok(Unread::AtMost(unread)) = measured else { return progress.offset };

        // A concurrent write can only make this estimate too low, which is safe.
        let consumed = progress.written.saturating_sub(unread);

        while let Some(&end) = progress.ends.front()
            && end.position <= consumed
        {
            progress.ends.pop_front();
            progress.offset = progress.offset.max(end.next_offset);
        }
        progress.offset
    }

    /// Whether the program that reads stdout has consumed all printed records, or never will.
    pub(crate) fn is_complete(&self) -> bool {
        self.offset();
        let progress = self.progress();
        progress.ends.is_empty() || progress.is_discarded
    }
}
