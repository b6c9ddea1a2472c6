//! The end of a client whose last clone was dropped.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::Inner;
use super::connection::pool::ConnectionPool;

/// How often a dropped client looks whether its last work is done.
const POLL: Duration = Duration::from_millis(10);

/// Ends a client's tasks and connections when it is dropped.
struct Closer {
    tasks: Vec<AbortHandle>,
    pool: Arc<ConnectionPool>,
}

impl Drop for Inner {
    /// Closes the connections once the ends of sessions and the appends that were sent are
    /// answered, or else after the timeout.
    fn drop(&mut self) {
        let closer = Closer { tasks: std::mem::take(&mut self.tasks), pool: self.pool.clone() };

        let appends = self.appends.clone();
        let leases = self.leases.clone();
        let pool = self.pool.clone();
        let is_done = move || (leases.is_idle() && appends.is_idle()) || pool.fatal_failure().is_some();
        if is_done() {
            return;
        }

        // A runtime that has ended drops this task, and so closes the client at once.
        self.pool.runtime.spawn(async move {
            let done = async move {
                while !is_done() {
                    sleep(POLL).await;
                }
            };
            let _ = timeout(closer.pool.timeout, done).await;
            drop(closer);
        });
    }
}

impl Drop for Closer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        self.pool.close();
    }
}
