//! Lets the guard process renew the lock's session when `graven lock` cannot.
//!
//! The guard may be unable to kill a process, for example a process of another user. Without the
//! renewal, that process would run at the same time as the next holder of the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use graven_net::task;
use graven_net::task::JoinHandle;
use tokio::sync::watch;

use super::super::{Global, context};

/// A task that renews a session until [`SessionKeepAlive::end`].
#[derive(Debug)]
pub(super) struct SessionKeepAlive {
    ending: watch::Sender<bool>,
    is_over: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl SessionKeepAlive {
    pub(super) fn begin(global: &Global, session: u64, ttl: Duration) -> SessionKeepAlive {
        let (ending, wants_end) = watch::channel(false);
        let is_over = Arc::new(AtomicBool::new(false));
        let mut global = global.clone();
        global.timeout = global.timeout.min(ttl.max(MIN_TIMEOUT));
        let task = task::spawn(keep_renewing(global, session, ttl, wants_end, Arc::clone(&is_over)));
        SessionKeepAlive { ending, is_over, task }
    }

    /// Whether the cluster has ended the session, so that other clients may have acquired the
    /// session's locks.
    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Stops renewing and ends the session, so that the next lock holder need not wait for the
    /// session to expire.
    pub(super) async fn end(self) {
        self.ending.send_replace(true);
        let _ = tokio::time::timeout(END_WITHIN, self.task).await;
    }
}

async fn keep_renewing(
    global: Global,
    session: u64,
    ttl: Duration,
    mut ending: watch::Receiver<bool>,
    is_over: Arc<AtomicBool>,
) {
    let mut client = None;
    loop {
        if client.is_none() {
            client = context::connect(&global).await.ok();
        }

        let mut pause = RETRY_INTERVAL;
        if let Some(client) = &client {
            if *ending.borrow_and_update() {
                if client.end_session(session).await.is_ok() {
                    return;
                }
            } else {
                match client.renew_session(session).await {
                    Ok(true) => pause = ttl / 3,
                    Ok(false) => return is_over.store(true, Ordering::Relaxed),
                    Err(_) => {}
                }
            }
        }
        let _ = tokio::time::timeout(pause, ending.changed()).await;
    }
}

/// The client timeout is derived from the session's time to live, but is never less than this.
/// Connecting can take this long on a busy machine.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to reach the cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for the cluster to confirm the end of the session. An unconfirmed session simply
/// expires.
const END_WITHIN: Duration = Duration::from_secs(3);
