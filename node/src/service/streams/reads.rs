//! Reads of several streams at once, for readers that keep their own cursors.

use std::sync::Arc;

use graven_net::server::Failure;
use graven_replica::LogOffset;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::streams::directory::Entries;
use graven_wal::Age;

use super::feed::unread;
use crate::context::NodeContext;
use crate::disk::calls::{DiskReads, Waiter};
pub use crate::service::read::feeds::Reading;
use crate::service::read::feeds::check_not_diverged;

/// Access to the records of streams. This type does not check the caller's rights, because a read
/// needs the `Stream` object, which only authorized callers obtain.
#[derive(Debug, Clone)]
pub struct StreamReads {
    context: Arc<NodeContext>,
}

impl StreamReads {
    pub(crate) fn new(context: &Arc<NodeContext>) -> StreamReads {
        StreamReads { context: Arc::clone(context) }
    }

    /// The first offset of the whole log that is not trimmed.
    ///
    /// # Errors
    /// This node's log has diverged, so nothing may be read from it.
    pub fn first_offset(&self) -> Result<LogOffset, Failure> {
        let view = self.context.log.view.borrow();
        check_not_diverged(&view)?;
        Ok(LogOffset(view.first_offset))
    }

    /// Whether the log from `log_offset` on can be read without waiting for the disk.
    pub fn is_in_memory(&self, log_offset: LogOffset) -> bool {
        self.context.storage.is_in_memory(log_offset)
    }

    /// Returns a reader of log entries that runs on the calling thread; see
    /// [`StreamReads::is_in_memory`].
    pub fn entries(&self) -> Entries<'_> {
        Entries::new(&self.context.storage.records, LogOffset(self.context.log.view.borrow().first_offset))
    }

    /// Runs the closure `read` on the blocking pool. `log_offset` is the lowest log offset that the
    /// closure may read.
    pub fn spawn<T: Send + 'static>(
        &self,
        log_offset: LogOffset,
        read: impl FnOnce(&StreamReads) -> T + Send + 'static,
    ) -> Reading<T> {
        let DiskReads { recent, old } = &self.context.storage.disk_reads;
        let permits = if self.context.storage.reader.age_at(log_offset.0) == Age::Old { old } else { recent };
        let reads = self.clone();
        Reading::start(permits, move || read(&reads))
    }

    /// Runs `read`, which starts requests to the bucket but fails with `ObjectFault::Pending`
    /// instead of waiting for them.
    pub fn without_waiting<T>(&self, read: impl FnOnce() -> T) -> T {
        Waiter::Port.run(read)
    }

    /// Runs the closure `read` with a short timeout for its requests to the bucket.
    pub fn hurried<T>(&self, read: impl FnOnce() -> T) -> T {
        Waiter::Hurried.run(read)
    }

    /// Returns a future that completes the next time a request to the bucket ends. If this node has
    /// no bucket, the future never completes.
    pub fn bucket_answered(&self) -> impl Future<Output = ()> + use<> {
        let answers = self.context.bucket.answers();
        async move {
            let Some(mut answers) = answers else { return std::future::pending().await };
            // Cannot fail while a `StreamReads` exists.
            let _ = answers.changed().await;
        }
    }

    /// Converts a failed read of records to the error for the client. Also reports any log damage
    /// to the scrubber.
    pub fn failure(&self, error: &RecordReadError) -> Failure {
        unread(&self.context.storage, error)
    }
}
