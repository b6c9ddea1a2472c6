//! Which records of `graven read --cursor` the next program has received.
//!
//! A record that is still in the pipe is lost if that program dies. So a record counts as delivered
//! only when all its bytes are written, and the kernel reports that they have left the pipe.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use super::cursor::AnyCursor;
use super::error::{CliResult, ErrorCode, Failure};

const COMMIT_EVERY: Duration = Duration::from_millis(250);
/// POSIX writes this much to a pipe at once or not at all.
const PIPE_BUF: usize = 4096;

/// The progress of stdout, shared by the thread that writes and the task that commits.
#[derive(Debug)]
pub(super) struct Delivered {
    /// Stdout, if it is a pipe.
    pipe: Option<File>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Bytes written to stdout so far.
    written: u64,
    /// For each undelivered record: its end in the output, and the offset after it.
    ends: VecDeque<(u64, u64)>,
    /// The offset after the last delivered record.
    offset: u64,
}

impl Delivered {
    /// Tracks the output to `stdout`, which begins with the record `offset`.
    pub(super) fn new(stdout: &File, offset: u64) -> Delivered {
        let is_pipe = stdout.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo());
        let pipe = is_pipe.then(|| stdout.try_clone().ok()).flatten();
        Delivered { pipe, progress: Mutex::new(Progress { offset, ..Progress::default() }) }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The largest write that keeps the count of written bytes exact while the pipe is full.
    pub(super) fn write_bytes_max(&self) -> usize {
        if self.pipe.is_some() { PIPE_BUF } else { usize::MAX }
    }

    /// Announces records that are about to be written: each one's end within the next bytes, and
    /// the offset after it.
    pub(super) fn expect(&self, ends: impl Iterator<Item = (usize, u64)>) {
        // Forgets delivered records, which bounds the queue.
        self.offset();
        let progress = &mut *self.progress();
        progress.ends.extend(ends.map(|(end, offset)| (progress.written + end as u64, offset)));
    }

    pub(super) fn wrote(&self, bytes: usize) {
        self.progress().written += bytes as u64;
    }

    /// The offset after the last delivered record.
    fn offset(&self) -> u64 {
        let mut progress = self.progress();
        // A write that is not counted yet makes the result too low, never too high.
        let unread = self.pipe.as_ref().map_or(0, |pipe| rustix::io::ioctl_fionread(pipe).unwrap_or(u64::MAX));
        let taken = progress.written.saturating_sub(unread);
        while let Some((_, offset)) = progress.ends.front().copied().filter(|(end, _)| *end <= taken) {
            progress.ends.pop_front();
            progress.offset = progress.offset.max(offset);
        }
        progress.offset
    }

    /// Whether the next program has taken all records.
    pub(super) fn is_complete(&self) -> bool {
        self.offset();
        self.progress().ends.is_empty()
    }
}

/// Commits delivered records to `cursor`, which is at `committed`: four times a second, and a last
/// time when `end` resolves.
pub(super) async fn keep_committed(
    cursor: AnyCursor,
    mut committed: u64,
    delivered: Arc<Delivered>,
    mut end: oneshot::Receiver<()>,
) -> CliResult {
    // A move whose outcome is unknown is repeated unchanged, because the cursor may be at either
    // end.
    let mut unsure = None;
    let mut is_last = false;
    loop {
        is_last = is_last || tokio::time::timeout(COMMIT_EVERY, &mut end).await.is_ok();
        let offset = unsure.unwrap_or_else(|| delivered.offset());
        match if offset > committed { cursor.commit(committed, offset).await } else { Ok(()) } {
            Ok(()) => (committed, unsure) = (offset, None),
            Err(Failure::Error(error))
                if !is_last && matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) =>
            {
                unsure = Some(offset)
            }
            Err(failure) => return Err(failure),
        }
        if is_last && committed >= delivered.offset() {
            return Ok(());
        }
    }
}
