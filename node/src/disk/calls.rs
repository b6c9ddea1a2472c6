//! Blocking disk calls, made on behalf of threads that must not block.

use std::cell::{Cell, RefCell};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_net::lock::lock;
use graven_net::server::{ErrorCode, Failure};
use graven_net::task;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;

/// Maximum number of concurrent disk reads, each of which occupies a thread. Enough to keep a disk
/// busy; further reads queue.
pub(crate) const READS_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct DiskReads {
    /// Semaphore that limits concurrent reads of old log segments, meaning all before the most
    /// recently sealed segment.
    pub(crate) old: Arc<Semaphore>,
    /// A separate semaphore for reads of the most recently sealed log segment, so that subscribers
    /// near the log's end do not queue behind readers of old data.
    pub(crate) recent: Arc<Semaphore>,
}

impl Default for DiskReads {
    fn default() -> DiskReads {
        let permits = || Arc::new(Semaphore::new(READS_MAX));
        DiskReads { old: permits(), recent: permits() }
    }
}

/// Runs blocking `work` on another thread, once one of `permits` is free.
///
/// # Cancel safety
/// If the future is dropped after `work` has started, `work` runs on and its result is lost.
pub(crate) async fn with_permit<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let permit = Arc::clone(permits).acquire_owned().await;
    task::spawn_blocking(move || holding(permit.ok(), work)).await.map_err(ended)
}

/// Runs `work` on the current thread, which is one of the blocking pool, with this `permit`.
pub(crate) fn holding<T>(permit: Option<OwnedSemaphorePermit>, work: impl FnOnce() -> T) -> T {
    PERMIT.set(permit);
    WAITER.set(Waiter::Reader);
    let _reading = Reading;
    work()
}

/// What the current thread is doing. This decides how long the thread may wait for a read from the
/// bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A thread that must not wait, such as one that serves connections. It starts requests to the
    /// bucket, but does not wait for their responses.
    Port,
    /// A thread that runs a blocking read for [`with_permit`].
    Reader,
    /// A reader that opens a subscription.
    Opening,
    /// A reader that has other work to do, or a fallback result. It waits with a short timeout, and
    /// not at all while the bucket is known to hang.
    Hurried,
    /// The archive thread.
    Archive,
}

thread_local! {
    pub(crate) static WAITER: Cell<Waiter> = const { Cell::new(Waiter::Port) };
    static PERMIT: RefCell<Option<OwnedSemaphorePermit>> = const { RefCell::new(None) };
}

/// A guard that releases the permit of [`with_permit`] when the work ends or panics.
struct Reading;

impl Drop for Reading {
    fn drop(&mut self) {
        release_permit();
        WAITER.set(Waiter::Port);
    }
}

impl Waiter {
    /// Runs `work` with the current thread's kind set to `self`. A `Port` thread keeps its kind,
    /// because it must never wait.
    pub(crate) fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let before = WAITER.get();
        WAITER.set(if before == Waiter::Port { before } else { self });
        let result = work();
        WAITER.set(before);
        result
    }
}

/// Releases this thread's permit for disk reads early, so that waiting for the bucket does not
/// delay other disk reads. The returned `Waiter` decides how long this thread may wait for the
/// bucket.
pub(crate) fn release_permit() -> Waiter {
    drop(PERMIT.take());
    WAITER.get()
}

/// Converts a join error to a failure if the runtime is shutting down; propagates a panic.
pub(crate) fn ended(cause: JoinError) -> Failure {
    match cause.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => stopping(),
    }
}

/// The error that ends a subscription because the node is stopping.
pub(crate) fn stopping() -> Failure {
    Failure::refused(ErrorCode::Unavailable, "the node is stopping; continue at another one")
}

/// Runs `work` on a thread of its own and waits at most `timeout`, so that a hung disk cannot keep
/// the process from ending. `None` means that `work` is still running; its thread ends with the
/// process.
///
/// If no thread can be started, `work` runs on the caller's thread, without a timeout.
pub fn with_timeout<T: Send + 'static>(timeout: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (done, is_done) = sync_channel(1);
    let work = Arc::new(Mutex::new(Some(work)));
    let take = |work: &Mutex<Option<_>>| lock(work).take();

    let for_thread = Arc::clone(&work);
    let run = move || {
        if let Some(work) = take(&for_thread) {
            // The send fails if the caller has already timed out.
            let _ = done.send(work());
        }
    };
    match std::thread::Builder::new().name("graven-ending".to_owned()).spawn(run) {
        Ok(_) => is_done.recv_timeout(timeout).ok(),
        Err(_) => take(&work).map(|work| work()),
    }
}

/// Bytes available to this process on the filesystem of `dir`.
pub fn free_bytes(dir: &std::path::Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The size of the file system that has `dir`.
pub(crate) fn size_bytes(dir: &std::path::Path) -> Option<u64> {
    rustix::fs::statvfs(dir).ok().map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_hangs_is_left_behind() {
        assert_eq!(with_timeout(Duration::from_secs(60), || 7), Some(7));
        let (_kept, never) = sync_channel::<()>(1);
        assert_eq!(with_timeout(Duration::from_millis(10), move || never.recv()), None);
    }
}
