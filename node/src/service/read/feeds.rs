//! The parts that all subscriptions share, whether they read the log, one stream or a set of
//! streams.

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{ErrorCode, Failure, FeedItem};
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_replica::{LogOffset, View};
use tokio::sync::{Semaphore, watch};

use crate::disk::calls::{ended, stopping, with_permit};

/// Interval between progress messages to an idle subscriber.
pub(crate) const PROGRESS_EVERY: Duration = Duration::from_secs(1);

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
        let permits = Arc::clone(permits);
        Reading(task::spawn(async move { with_permit(&permits, read).await }))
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

/// Waits until `source` changes, and then returns `None`. Returns `FeedItem::Progress` if a
/// progress message is due first, and `FeedItem::End` if the node stops. Cancel safe.
///
/// `next_offset` is a log offset or a stream offset, depending on the subscription.
pub(crate) async fn wait_for_change<T>(source: &mut watch::Receiver<T>, next_offset: u64) -> Option<FeedItem> {
    match tokio::time::timeout(PROGRESS_EVERY, source.changed()).await {
        Ok(Ok(())) => None,
        Ok(Err(_)) => Some(FeedItem::End(stopping())),
        Err(_) => Some(FeedItem::Progress { next_offset }),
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
