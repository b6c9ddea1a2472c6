//! The parts that all subscriptions share, whether they read the log, one stream or a set of
//! streams.

use std::sync::Arc;

use graven_net::server::{ErrorCode, Failure, FeedItem};
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_replica::{LogOffset, View};
use tokio::sync::Semaphore;

use crate::disk::calls::{ended, holding, with_permit};

/// A reader's own cursor in the log, in a stream or in a set of streams. It has no timers: see
/// [`Wait`](super::wait::Wait). Both futures must be cancel safe.
pub(crate) trait Source {
    /// Reads the next item, which may wait for the disk. `None` if there is nothing new.
    async fn read(&mut self, max_bytes: usize) -> Result<Option<FeedItem>, Failure>;

    /// Waits until there may be something new since the last read.
    async fn changed(&mut self) -> Result<(), Failure>;

    /// The offset before which the reader has all records: a stream offset if the source is one
    /// stream, and otherwise a log offset.
    fn next_offset(&self) -> u64;

    /// Whether the source has other live readers.
    fn is_shared(&self) -> bool {
        false
    }
}

/// A read on the blocking pool. Dropping this handle cancels the read, unless the read has already
/// started.
#[derive(Debug)]
pub struct Reading<T>(JoinHandle<Result<T, Failure>>);

impl<T: 'static> Reading<T> {
    /// Runs `read` in the background, as soon as one of `permits` is free.
    pub(crate) fn start(permits: &Arc<Semaphore>, read: impl FnOnce() -> T + Send + 'static) -> Reading<T>
    where
        T: Send,
    {
        // A task would begin only when the caller yields, which a reader that reads ahead does
        // after it has sent its last batch.
        if let Ok(permit) = Arc::clone(permits).try_acquire_owned() {
            return Reading(task::spawn_blocking(move || Ok(holding(Some(permit), read))));
        }

        let permits = Arc::clone(permits);
        Reading::of(async move { with_permit(&permits, read).await })
    }

    /// Runs `read` in a task, so that it goes on while its reader gets a heartbeat.
    pub(crate) fn of(read: impl Future<Output = Result<T, Failure>> + Send + 'static) -> Reading<T>
    where
        T: Send,
    {
        Reading(task::spawn(read))
    }

    /// Waits for the result. Cancel safe, but must not be called again after it has returned.
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn result(&mut self) -> Result<T, Failure> {
        (&mut self.0).await.map_err(ended)?
    }
}

impl<T> Drop for Reading<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Fails if this node's log has diverged, because nothing may be read from such a log.
pub(crate) fn check_not_diverged(view: &View) -> Result<(), Failure> {
    if view.diverged {
        let message = "this node's log differs from the others'; read from another node";
        return Err(Failure::refused(ErrorCode::Damaged, message));
    }
    Ok(())
}

/// Fails if the start offset `from` is beyond `next_offset`, the end of the log.
pub(crate) fn check_within_log(from: LogOffset, next_offset: LogOffset) -> Result<(), Failure> {
    if from > next_offset {
        let message = format!("offset {from} is beyond the end; the next record gets offset {next_offset}");
        return Err(Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next_offset.0));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_read_begins_although_its_caller_does_not_yield() {
        let (begun, has_begun) = std::sync::mpsc::channel();
        let _reading = Reading::start(&Arc::new(Semaphore::new(1)), move || begun.send(()));
        assert_eq!(has_begun.recv_timeout(Duration::from_secs(60)), Ok(()));
    }
}
